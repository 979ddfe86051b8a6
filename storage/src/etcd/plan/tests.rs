//! Migrates random histories, with compactions, interruptions and restarts at any point.

use proptest::prelude::*;

use super::*;
use crate::{
    Command, Rejected,
    apply::{
        StateMachine,
        tests::{machine, options, put},
    },
    auth::AuthChange,
    bbolt::Reader,
    command::{AlarmKind, Compact, DeleteRange, Put, Range, Txn, TxnOp},
    etcd::{AuthTables, read_auth, read_compact_revision, tests::backup_bytes},
    migration::*,
    types::KeyRange,
};

fn apply(target: &mut StateMachine, step: &Step) -> Result<(), Rejected> {
    let mut parts = step.to_parts(PART_BYTES_MAX).into_iter();
    parts.try_for_each(|part| target.apply_one(Command::Migrate(Box::new(part))).outcome.map(drop))
}

fn begin() -> StateMachine {
    let mut target = machine();
    apply(&mut target, &Step::Begin { source_id: 7 }).unwrap();
    target
}

fn pairs(machine: &StateMachine) -> Vec<KeyValue> {
    let all = Range { key: "\0".into(), range_end: "\0".into(), ..Range::default() };
    machine.range(&all).unwrap().unwrap().kvs
}

fn restart(target: &mut StateMachine) {
    while target.compact_step(3).unwrap() {}
    if let Some(flush) = target.begin_flush() {
        flush.write(&**target.engine()).unwrap();
    }
    *target = StateMachine::open(target.engine().clone(), options()).unwrap();
}

/// Applies the first `steps_max` steps of a snapshot.
fn load(source: &mut StateMachine, target: &mut StateMachine, mut steps_max: usize) {
    let reader = Reader::open(backup_bytes(source)).unwrap();
    apply(target, &Step::Users(read_auth(&reader).unwrap())).unwrap();
    let mut stale = Vec::new();
    if read_compact_revision(&reader).unwrap() > target.revision() {
        let retained = RetainedKeys::read(&reader).unwrap();
        stale.extend(pairs(target).into_iter().map(|kv| kv.key).filter(|k| !retained.contains(k)));
    }
    plan(&reader, target.revision(), stale, |step| {
        // A response may be lost.
        (0..2).for_each(|_| apply(target, &step).unwrap());
        steps_max -= 1;
        steps_max > 0
    })
    .unwrap();
}

fn follow(source: &StateMachine, target: &mut StateMachine) {
    let all = KeyRange { key: "\0".into(), end: "\0".into() };
    while (source.compact_revision()..source.revision()).contains(&target.revision()) {
        let mut batcher = Batcher::new(target.revision());
        let page = source.history(&all, target.revision() + 1, 5, false).unwrap().unwrap();
        page.events.into_iter().for_each(|event| batcher.push(event.kv, None));
        apply(target, &batcher.take(source.compact_revision())).unwrap();
    }
}

#[derive(Clone, Debug)]
enum Op {
    Source(Command),
    CompactAllBut(i64),
    Load { steps_max: usize },
    Follow,
    Restart,
}

fn op() -> impl Strategy<Value = Op> {
    let key = || (0..12_u8).prop_map(|key| Bytes::from(vec![b'a' + key]));
    let size = prop_oneof![4 => Just(3), 1 => Just(600 << 10)];
    let put = (key(), size, 0..3_i64)
        .prop_map(|(key, size, lease)| Put {
            key,
            value: vec![1; size].into(),
            lease,
            ..Put::default()
        })
        .boxed();
    let delete = (key(), key())
        .prop_map(|(key, range_end)| DeleteRange { key, range_end, prev_kv: false })
        .boxed();
    let txn_op =
        prop_oneof![put.clone().prop_map(TxnOp::Put), delete.clone().prop_map(TxnOp::DeleteRange)];
    let txn =
        prop::collection::vec(txn_op, 1..4).prop_map(|success| Txn { success, ..Txn::default() });
    let command = prop_oneof![
        6 => put.prop_map(Command::Put),
        2 => delete.prop_map(Command::DeleteRange),
        2 => txn.prop_map(Command::Txn),
        2 => (1..3_i64, 5..9_i64).prop_map(|(id, ttl_s)| Command::LeaseGrant { id, ttl_s }),
        1 => (1..3_i64).prop_map(|id| Command::LeaseRevoke { id }),
        1 => "[ab]".prop_map(|name| Command::Auth(AuthChange::RoleAdd { name })),
        1 => "[ab]".prop_map(|name| Command::Auth(AuthChange::RoleDelete { name })),
    ];
    prop_oneof![
        12 => command.prop_map(Op::Source),
        1 => (0..4_i64).prop_map(Op::CompactAllBut),
        1 => (1..3_usize).prop_map(|steps_max| Op::Load { steps_max }),
        1 => Just(Op::Follow),
        1 => Just(Op::Restart),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]

    #[test]
    fn target_ends_equal_to_the_source(ops in prop::collection::vec(op(), 0..70)) {
        let (mut source, mut target) = (machine(), begin());
        for op in ops {
            match op {
                Op::Source(command) => drop(source.apply_one(command)),
                Op::CompactAllBut(kept) => {
                    let revision = (source.revision() - kept).max(1);
                    source.apply_one(Command::Compact(Compact { revision }));
                }
                Op::Load { steps_max } => load(&mut source, &mut target, steps_max),
                Op::Follow => follow(&source, &mut target),
                Op::Restart => restart(&mut target),
            }
        }
        load(&mut source, &mut target, usize::MAX);
        let leases = source.leases().into_iter().map(|lease| (lease.id, lease.ttl_s)).collect();
        let revision = source.revision();
        apply(&mut target, &Step::Open { fence: 0, revision, auth: (source.auth_revision(), false), term: 9, leases }).unwrap();
        for _ in 0..2 {
            prop_assert_eq!(target.hash_kv(0).unwrap(), source.hash_kv(0).unwrap());
            prop_assert!(pairs(&target) == pairs(&source));
            prop_assert_eq!((target.leases(), target.roles()), (source.leases(), source.roles()));
            prop_assert_eq!([1, 2].map(|id| target.lease_keys(id)), [1, 2].map(|id| source.lease_keys(id)));
            prop_assert_eq!(target.term_offset().load(std::sync::atomic::Ordering::Acquire), 9);
            restart(&mut target);
        }
    }
}

#[test]
fn only_a_new_store_migrates_and_only_from_one_source() {
    let mut used = machine();
    used.apply_one(Command::Put(put("a", "b")));
    assert!(apply(&mut used, &Step::Begin { source_id: 7 }).is_err());
    assert!(apply(&mut begin(), &Step::Begin { source_id: 8 }).is_err());
    assert!(apply(&mut machine(), &Step::Fence).is_err());
}

#[test]
fn rejects_clients_until_a_cutover_that_was_not_fenced() {
    let mut target = begin();
    let writes = [
        Command::Put(put("a", "b")),
        Command::LeaseGrant { id: 1, ttl_s: 5 },
        Command::Compact(Compact { revision: 1 }),
        Command::Auth(AuthChange::RoleAdd { name: "a".into() }),
    ];
    let open = |fence, users| Step::Open {
        fence,
        revision: 1,
        auth: (users, false),
        term: 2,
        leases: Vec::new(),
    };
    apply(&mut target, &Step::Fence).unwrap();
    assert!(apply(&mut target, &open(0, 1)).is_err() && apply(&mut target, &open(1, 2)).is_err());
    for write in writes.clone() {
        assert_eq!(target.apply_one(write).outcome, Err(Rejected::Migrating));
    }
    assert_eq!(target.alarms(), [(0, AlarmKind::Migrating)]);
    apply(&mut target, &open(1, 1)).unwrap();
    assert!(writes.into_iter().all(|write| target.apply_one(write).outcome.is_ok()));
    assert_eq!(target.alarms(), []);
}

fn change(mod_revision: Revision, sub: u32, bytes: usize) -> Change {
    let (key, value) = ("k".into(), vec![0; bytes].into());
    Change {
        sub,
        kv: KeyValue { key, value, create_revision: 2, mod_revision, version: 1, lease: 0 },
    }
}

#[test]
fn malformed_changes_change_nothing() {
    let mut target = begin();
    for bad in
        [change(2, 0, 1), change(3, 1 << 31, 1), change(i64::MAX, 0, 1), change(3, 0, 11 << 20)]
    {
        let changes = vec![change(2, 0, 1), bad];
        assert!(
            apply(&mut target, &Step::Changes { after: 1, changes, compact_revision: -1 }).is_err()
        );
        assert_eq!((target.revision(), pairs(&target)), (1, Vec::new()));
    }
}

#[test]
fn users_cannot_multiply_a_large_role() {
    use crate::etcd::{Permission, Role, User};
    let permission =
        |key: u32| Permission { kind: 0, key: key.to_be_bytes().into(), range_end: Vec::new() };
    let roles = vec![Role { name: b"r".into(), permissions: (0..2000).map(permission).collect() }];
    let user = |name: u32| User {
        name: name.to_string().into(),
        roles: vec!["r".into()],
        ..User::default()
    };
    let tables = |users| AuthTables {
        users: (0..users).map(user).collect(),
        roles: roles.clone(),
        ..AuthTables::default()
    };
    assert!(apply(&mut begin(), &Step::Users(tables(2))).is_ok());
    assert!(apply(&mut begin(), &Step::Users(tables(600))).is_err());
}

#[test]
fn parts_survive_a_restart_and_a_snapshot() {
    let changes = vec![change(2, 0, 3 << 20)];
    let mut target = begin();
    for part in (Step::Changes { after: 1, changes, compact_revision: -1 }).to_parts(PART_BYTES_MAX)
    {
        assert_eq!(target.revision(), 1);
        target.apply_one(Command::Migrate(Box::new(part))).outcome.unwrap();
        restart(&mut target);
        let (mut export, engine) = (target.export(), machine().engine().clone());
        let mut importer = crate::snapshot::Importer::new(engine.clone()).unwrap();
        while let Some(chunk) = export.next_chunk(&target).unwrap() {
            importer.add_chunk(&chunk).unwrap();
        }
        importer.finish().unwrap();
        target = StateMachine::open(engine, options()).unwrap();
    }
    assert_eq!(pairs(&target), [change(2, 0, 3 << 20).kv]);
}

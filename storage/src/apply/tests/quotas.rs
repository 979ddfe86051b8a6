//! Quotas of prefixes, and the space that they leave to other writers.

use proptest::{collection::vec, prelude::*};

use super::*;
use crate::{
    auth::Permission,
    quota::{QUOTAS_MAX, Quota, Usage},
    snapshot::Importer,
};

fn set(prefix: &str, bytes_max: u64, keys_max: u64) -> Command {
    Command::SetQuota(Box::new(Quota::Prefix { prefix: b(prefix), bytes_max, keys_max }))
}

fn usage(machine: &StateMachine) -> Option<Usage> {
    machine.quotas().first().map(|(_, usage)| *usage)
}

#[test]
fn history_counts_until_it_is_compacted() {
    let mut machine = machine();
    machine.put("a/1", "replaced before the quota");
    machine.put("a/1", "1");
    machine.apply_ok(set("a/", 2 * 260, 1));
    assert_eq!(usage(&machine), Some(Usage { bytes: 260, keys: 1 }));
    let new_key = machine.apply_err(Command::Put(put("a/2", "")));
    assert_eq!(new_key, Rejected::KeyQuota { prefix: "a/".into(), keys_max: 1 });
    machine.put("a/1", "2");
    let copy = Command::Put(Put { ignore_value: true, ..put("a/1", "") });
    let full = Rejected::ByteQuota { prefix: "a/".into(), bytes_max: 520 };
    assert_eq!(machine.apply_err(copy.clone()), full);
    let both = [put("b", ""), put("a/1", "")].map(TxnOp::Put).to_vec();
    let nested = TxnOp::Txn(Txn { success: both.clone(), ..Txn::default() });
    assert_eq!(
        machine.apply_err(Command::Txn(Txn { success: vec![nested], ..Txn::default() })),
        full
    );
    assert!(machine.txn(vec![], vec![], both).succeeded, "only the chosen branch counts");
    machine.put("a", "outside");
    machine.apply_ok(Command::Compact(Compact { revision: machine.revision() }));
    machine.apply_ok(copy);
    machine.delete("a/1", "");
    assert_eq!(usage(&machine), Some(Usage { bytes: 2 * 260 + 259, keys: 0 }));
    machine.apply_ok(set("a/", 0, 0));
    assert_eq!(usage(&machine), None);
}

#[test]
fn rejects_overlapping_and_excess_quotas() {
    let mut machine = machine();
    machine.apply_ok(set("a/b/", 1, 0));
    let is_invalid = |rejected| matches!(rejected, Rejected::InvalidQuota { .. });
    for prefix in ["", "a", "a/b/c", &"x".repeat(1025)] {
        assert!(is_invalid(machine.apply_err(set(prefix, 1, 0))), "{prefix}");
    }
    (1..QUOTAS_MAX).for_each(|i| drop(machine.apply_ok(set(&format!("{i}/"), 1, 0))));
    assert!(is_invalid(machine.apply_err(set("z", 1, 0))));
    machine.apply_ok(set("a/b/", 2, 0));
}

#[test]
fn writers_with_a_quota_cannot_raise_the_alarm() {
    let caller = Caller::User { name: "u".into(), auth_revision: 1 };
    let as_user = |command| Command::As { caller: caller.clone(), command: Box::new(command) };
    fill_and_delete("a/", &std::convert::identity, &as_user);
    // Only the user's quota applies here.
    fill_and_delete("c/", &as_user, &as_user);
}

fn fill_and_delete(
    prefix: &str,
    as_writer: &dyn Fn(Command) -> Command,
    as_user: &dyn Fn(Command) -> Command,
) {
    const STORE_BYTES: u64 = 1 << 20;
    let options = Options { quota_bytes: STORE_BYTES.cast_signed(), ..options() };
    let mut machine = StateMachine::open(Arc::new(MemoryEngine::default()), options).unwrap();
    machine.apply_ok(Command::raise_cluster_version(4));
    machine.apply_ok(set("a/", u64::MAX, 0));
    let user = Quota::User { name: "u".into(), requests_per_s_max: 1 };
    let limit_user = Command::SetQuota(Box::new(user));
    if prefix != "a/" {
        machine.apply_ok(limit_user.clone());
    }
    let propose = |machine: &mut StateMachine, mut commands: Vec<Command>| {
        machine.admit(&mut QuotaLedger::default(), 1, &mut commands);
        commands.into_iter().map(|it| machine.apply_one(it).outcome).last().unwrap().map(drop)
    };
    // Deleting a long key takes as much space as writing it.
    let long_key = |i| as_writer(Command::Put(put(&format!("{prefix}{i:04000}"), "")));
    for round in 0..50 {
        let _ = propose(&mut machine, (50 * round..50 * (round + 1)).map(long_key).collect());
    }
    assert_eq!(propose(&mut machine, vec![long_key(0)]), Err(Rejected::SpaceReserved));
    machine.delete(prefix, "d");
    assert!(machine.size_in_use_bytes() > STORE_BYTES * 3 / 4);
    machine.apply_ok(limit_user);
    let other = Command::Put(put("b", &"x".repeat(115_000)));
    assert_eq!(propose(&mut machine, vec![as_user(other.clone())]), Err(Rejected::SpaceReserved));
    assert_eq!(propose(&mut machine, vec![other]), Ok(()));
    assert_eq!(machine.alarms(), []);
}

#[test]
fn leases_of_a_user_who_writes_only_below_quotas_leave_the_reserve() {
    // The user's permission, where 0 is to read, and whether all keys that it may write have a quota.
    for (kind, key, end, is_tenant) in [
        (1, "b1", "b2", true),
        (1, "b1/key", "", true),
        (1, "b1/key", "b3", true),
        (0, "a", "\0", true),
        (1, "b1", "b3\0", false),
        (1, "b", "b2", false),
        (1, "b2", "\0", false),
    ] {
        let options = Options { quota_bytes: 64 << 10, ..options() };
        let mut machine = StateMachine::open(Arc::new(MemoryEngine::default()), options).unwrap();
        machine.apply_ok(Command::raise_cluster_version(4));
        machine.apply_ok(set("b1", 1, 0));
        machine.apply_ok(set("b2", 1, 0));
        let permission = Some(Permission { kind, key: b(key), range_end: b(end) });
        for change in [
            AuthChange::UserAdd { name: "u".into(), password: None },
            AuthChange::RoleAdd { name: "r".into() },
            AuthChange::RoleGrantPermission { name: "r".into(), permission },
            AuthChange::UserGrantRole { user: "u".into(), role: "r".into() },
        ] {
            machine.apply_ok(Command::Auth(change));
        }
        let caller = Caller::User { name: "u".into(), auth_revision: u64::MAX };
        let rejected = (1..10_000).find_map(|id| {
            let command = Box::new(Command::LeaseGrant { id, ttl_s: 1000 });
            let mut commands = [Command::As { caller: caller.clone(), command }];
            machine.admit(&mut QuotaLedger::default(), 1, &mut commands);
            let [command] = commands;
            machine.apply_one(command).outcome.err()
        });
        let expected = if is_tenant { Rejected::SpaceReserved } else { Rejected::NoSpace };
        assert_eq!(rejected, Some(expected), "{key:?} to {end:?}");
        assert_eq!(machine.alarms().is_empty(), is_tenant);
    }
}

#[test]
fn deleting_the_small_keys_of_each_block_gains_no_space() {
    let options = Options { quota_bytes: 1 << 20, ..options() };
    let mut machine = StateMachine::open(Arc::new(MemoryEngine::default()), options).unwrap();
    machine.apply_ok(Command::raise_cluster_version(4));
    machine.apply_ok(set("a/", u64::MAX, 0));
    let rounds = (0..1000).take_while(|round| {
        let small = (0..11).map(|i| put(&format!("a/small/{i}"), ""));
        let large = (0..4).map(|i| put(&format!("a/{round}/{i}"), &"x".repeat(1900)));
        let success = small.chain(large).map(TxnOp::Put).collect();
        let mut commands = [Command::Txn(Txn { success, ..Txn::default() })];
        machine.admit(&mut QuotaLedger::default(), 1, &mut commands);
        let [command] = commands;
        let is_written = machine.apply_one(command).outcome.is_ok();
        let _ = machine.apply_one(Command::Compact(Compact { revision: machine.revision() }));
        while machine.compact_step(usize::MAX).unwrap() {}
        is_written
    });
    assert!((100..(1 << 20) / (4 * 1900)).contains(&rounds.count()));
}

fn from_snapshot(machine: &mut StateMachine) -> StateMachine {
    let engine = Arc::new(MemoryEngine::default());
    let (mut export, mut importer) = (machine.export(), Importer::new(engine.clone()).unwrap());
    while let Some(chunk) = export.next_chunk(machine).unwrap() {
        importer.add_chunk(&chunk).unwrap();
    }
    importer.finish().unwrap();
    StateMachine::open(engine, options()).unwrap()
}

proptest! {
    /// Members that disagree on the usage would apply different writes.
    #[test]
    fn usage_is_equal_after_pruning_a_restart_or_a_snapshot(
        steps in vec((0..12_u8, 0..6_usize, 0..300_usize), 1..80),
    ) {
        let engine = Arc::new(MemoryEngine::default());
        // Without a cache or events, values are evicted and deletes take their other path.
        let small = || Options { cache_bytes: 0, events_max: 1, ..options() };
        let mut restarted = StateMachine::open(engine.clone(), small()).unwrap();
        let mut steady = machine();
        for (action, key, size) in steps {
            let key = ["a", "a/", "a/1", "a/2", "a/3", "a0"][key];
            let write = put(key, &"x".repeat(size));
            let command = match action {
                0 => set("a/", 20 * size as u64, size as u64 % 4),
                1 => Command::DeleteRange(delete(key, "b")),
                2 => {
                    let success = vec![TxnOp::DeleteRange(delete(key, "\0")), TxnOp::Put(write)];
                    Command::Txn(Txn { success, ..Txn::default() })
                }
                3 => Command::Compact(Compact { revision: steady.revision() - size as i64 % 3 }),
                4 => Command::LeaseGrant { id: 1, ttl_s: 1 },
                5 => Command::LeaseRevoke { id: 1 },
                6 => Command::Put(Put { lease: 1, ..write }),
                7 => Command::Put(Put { ignore_value: true, ..put(key, "") }),
                _ => Command::Put(write),
            };
            prop_assert_eq!(restarted.apply_one(command.clone()), steady.apply_one(command));
            restarted.compact_step(1 + size % 5).unwrap();
            restarted.flush(&*engine);
            if size % 3 == 0 {
                restarted = StateMachine::open(engine.clone(), small()).unwrap();
            }
            prop_assert_eq!(restarted.quotas(), steady.quotas());
        }
        prop_assert_eq!(from_snapshot(&mut steady).quotas(), steady.quotas());
        let _ = steady.apply_one(Command::Compact(Compact { revision: steady.revision() }));
        let kvs = steady.get(&range("a/", "a0")).kvs;
        let bytes = kvs.iter().map(|kv| 256 + (kv.key.len() + kv.value.len()) as u64).sum();
        let live = Usage { bytes, keys: kvs.len() as u64 };
        prop_assert_eq!(usage(&steady).unwrap_or(live), live);
    }
}

//! The quota, the size of users and roles, and deletes that exceed the event ring.

use super::*;
use crate::auth::{AUTH_BYTES_MAX, Permission};

/// Returns a machine with a quota of 100,000 bytes at this cluster version.
fn with_quota(version: u16) -> StateMachine {
    let options = Options { quota_bytes: 100_000, ..options() };
    let mut machine = StateMachine::open(Arc::new(MemoryEngine::default()), options).unwrap();
    machine.apply_ok(Command::raise_cluster_version(version));
    machine
}

/// Admits each command as a batch of the same round, and returns how many pass.
fn admitted(machine: &StateMachine, commands: Vec<Command>) -> usize {
    let mut ledger = QuotaLedger::default();
    let passes = |command| !machine.admit(&mut ledger, 1, &mut [command]);
    commands.into_iter().map(passes).filter(|&passes| passes).count()
}

#[test]
fn quota_counts_every_kind_of_unapplied_write() {
    let value = "v".repeat(30_000);
    let large = Command::Put(put("k", &value));
    let copy = Put { ignore_value: true, ..put("k", "") };
    let txn = |op| Txn { failure: vec![op], ..Txn::default() };
    let nested = Command::Txn(txn(TxnOp::Txn(txn(TxnOp::Put(copy.clone())))));
    let fenced = Box::new(Command::InTerm { term: 1, command: Box::new(large.clone()) });
    let v2_set = |key: String| {
        let op = v2::Op::Set { dir: false, value: b(&value) };
        let write = v2::Write { key: key.into(), op, expires_ns: None, refresh: false, now_ns: 0 };
        Command::V2(Box::new(v2::Change::Write(write)))
    };
    let deep_key = format!("/{}{}", "k".repeat(1000), "/a".repeat(50));
    for (name, rest, want) in [
        ("puts", large.clone(), 3),
        ("wrapped puts", Command::As { caller: Caller::System, command: fenced }, 3),
        ("copies of the unapplied value", Command::Put(copy.clone()), 3),
        ("copies in a nested transaction", nested, 3),
        ("v2 writes have their own quota", v2_set("/k".into()), 4),
        ("parents of a v2 key", v2_set(deep_key), 1),
        ("deletes", Command::DeleteRange(delete("k", "")), 10),
    ] {
        let commands = [vec![large.clone()], vec![rest; 9]].concat();
        assert_eq!(admitted(&with_quota(3), commands.clone()), want, "{name}");
        assert_eq!(admitted(&with_quota(2), commands), 10, "{name} at version 2");
    }
    let mut machine = with_quota(3);
    machine.put("k", &value);
    assert_eq!(admitted(&machine, vec![Command::Put(copy); 9]), 2);
    for id in 1..1100 {
        machine.apply_ok(Command::LeaseGrant { id, ttl_s: 1 });
    }
    assert!(machine.is_over_quota(1), "leases take space");
}

#[test]
fn auth_limit_starts_at_version_3_and_survives_a_restart() {
    let engine = Arc::new(MemoryEngine::default());
    let mut machine = StateMachine::open(engine.clone(), options()).unwrap();
    let add = |name: &str| Command::Auth(AuthChange::RoleAdd { name: name.into() });
    let permission = Some(Permission { key: vec![1; AUTH_BYTES_MAX].into(), ..Default::default() });
    machine.apply_ok(Command::raise_cluster_version(2));
    machine.apply_ok(add("a"));
    machine
        .apply_ok(Command::Auth(AuthChange::RoleGrantPermission { name: "a".into(), permission }));
    machine.apply_ok(Command::raise_cluster_version(3));
    assert_eq!(machine.apply_err(add("b")), Rejected::AuthTooLarge);
    machine.flush(&*engine);
    let mut machine = StateMachine::open(engine, options()).unwrap();
    assert_eq!(machine.apply_err(add("b")), Rejected::AuthTooLarge);
    machine.apply_ok(Command::Auth(AuthChange::RoleDelete { name: "a".into() }));
    machine.apply_ok(add("b"));
}

/// Which path a delete takes depends on a local option, so the results must be equal.
#[test]
fn large_deletes_build_no_events_and_match_small_ones() {
    const KEYS: usize = 1000;
    let range = DeleteRange { prev_kv: true, ..delete("k1", "k8") };
    let ops = [
        TxnOp::Put(put("a", "")),
        TxnOp::DeleteRange(range.clone()),
        TxnOp::DeleteRange(delete("k", "\0")),
        TxnOp::Put(put("b", "")),
    ];
    let txn = Command::Txn(Txn { success: ops.into(), ..Txn::default() });
    for command in [Command::DeleteRange(range), txn, Command::LeaseRevoke { id: 1 }] {
        let [large, small] = [10, 2 * KEYS].map(|events_max| {
            let options = Options { events_max, ..options() };
            let mut machine = StateMachine::open(Arc::new(MemoryEngine::new()), options).unwrap();
            let _listener = machine.listen();
            machine.apply_ok(Command::LeaseGrant { id: 1, ttl_s: 1 });
            for number in 0..KEYS {
                let lease = i64::from(number % 2 == 0);
                machine.apply_ok(Command::Put(Put { lease, ..put(&format!("k{number}"), "v") }));
            }
            machine.delete("k20", "");
            let applied = machine.apply_one(command.clone());
            assert!(machine.store.ring.capacity() <= 2 * events_max, "{command:?}");
            let buffered = machine.recent_events(applied.revision, KEYS);
            assert_eq!(buffered.is_some(), events_max > KEYS);
            let sizes = (machine.live_keys_count(), machine.cached_bytes(), machine.counters());
            (
                applied,
                machine.hash_kv(0).unwrap(),
                machine.get(&all()),
                machine.lease_keys(1),
                sizes,
            )
        });
        assert_eq!(large, small, "{command:?}");
    }
}

#[test]
fn delete_limit_counts_the_live_keys_of_a_branch() {
    let mut machine = with_quota(3);
    for key in ["a1", "a2", "b1", "b2", "b3"] {
        machine.put(key, "");
    }
    machine.apply_ok(Command::DeleteRange(delete("b3", "")));
    let op = |key, end| TxnOp::DeleteRange(delete(key, end));
    let txn = |success, failure| Txn { success, failure, ..Txn::default() };
    let nested = TxnOp::Txn(txn(Vec::new(), vec![op("b", "c")]));
    let all = Command::DeleteRange(delete("a", "c"));
    for (name, command, keys) in [
        ("range", all.clone(), 4),
        ("wrapped", Command::As { caller: Caller::System, command: Box::new(all) }, 4),
        ("one branch", Command::Txn(txn(vec![op("a", "b"), op("b1", "")], Vec::new())), 3),
        ("both branches", Command::Txn(txn(vec![op("a1", "")], vec![op("b", "c")])), 2),
        ("nested", Command::Txn(txn(vec![nested, op("a", "b")], Vec::new())), 4),
    ] {
        assert_eq!(machine.check_delete_limit(&command, keys), Ok(()), "{name}");
        let rejected = machine.check_delete_limit(&command, keys - 1);
        assert_eq!(rejected, Err(Rejected::DeleteTooLarge), "{name}");
    }
}

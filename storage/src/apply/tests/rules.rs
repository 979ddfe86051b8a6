//! One test per keyspace rule. The rules follow the observed behavior of etcd 3.5.1, or of later
//! releases where they differ.

use super::*;

const EQUAL: i32 = 0;
const GREATER: i32 = 1;
const LESS: i32 = 2;
const NOT_EQUAL: i32 = 3;

#[test]
fn new_store_starts_at_revision_1() {
    let mut machine = machine();
    assert_eq!((machine.revision(), machine.compact_revision()), (1, -1));
    assert_eq!(machine.put("a", "1"), Response::Put(PutResponse { revision: 2, prev_kv: None }));
    assert_eq!(machine.revision(), 2);
}

#[test]
fn version_counts_writes_and_resets_on_delete() {
    let mut machine = machine();
    machine.put("k", "1");
    machine.put("k", "2");
    let kv = machine.get(&range("k", "")).kvs.remove(0);
    assert_eq!((kv.create_revision, kv.mod_revision, kv.version), (2, 3, 2));
    machine.delete("k", "");
    machine.put("k", "3");
    let kv = machine.get(&range("k", "")).kvs.remove(0);
    assert_eq!((kv.create_revision, kv.mod_revision, kv.version), (5, 5, 1));
}

#[test]
fn empty_delete_does_not_bump_revision() {
    let mut machine = abc_machine();
    let empty = DeleteRangeResponse { revision: 4, deleted: 0, prev_kvs: vec![] };
    for (key, end) in [("x", ""), ("x", "z"), ("c", "a"), ("d", "\0")] {
        assert_eq!(machine.delete(key, end), Response::DeleteRange(empty.clone()), "{key} {end}");
    }
    let Response::DeleteRange(response) = machine.delete("a", "c") else { panic!() };
    assert_eq!((response.revision, response.deleted), (5, 2));
}

#[test]
fn prev_kv_returns_full_previous_version() {
    let mut machine = machine();
    machine.apply_ok(Command::LeaseGrant { id: 7, ttl_s: 10 });
    let with_prev = |value: &str| Command::Put(Put { prev_kv: true, ..put("k", value) });
    machine.apply_ok(Command::Put(Put { lease: 7, ..put("k", "1") }));
    let Response::Put(response) = machine.apply_ok(with_prev("2")) else { panic!() };
    let prev = response.prev_kv.unwrap();
    assert_eq!((format_kv(&prev).as_str(), prev.lease, prev.version), ("k=1@2", 7, 1));
    let Response::Put(response) =
        machine.apply_ok(Command::Put(Put { prev_kv: true, ..put("new", "") }))
    else {
        panic!()
    };
    assert_eq!(response.prev_kv, None);
    let Response::DeleteRange(response) =
        machine.apply_ok(Command::DeleteRange(DeleteRange { prev_kv: true, ..delete("a", "z") }))
    else {
        panic!()
    };
    let prevs: Vec<_> = response.prev_kvs.iter().map(format_kv).collect();
    assert_eq!(prevs, ["k=2@3", "new=@4"]);
}

#[test]
fn ignore_value_and_ignore_lease_keep_existing_fields() {
    let mut machine = machine();
    machine.apply_ok(Command::LeaseGrant { id: 7, ttl_s: 10 });
    machine.apply_ok(Command::LeaseGrant { id: 8, ttl_s: 10 });
    let ignore_value = Put { ignore_value: true, ..put("k", "") };
    let ignore_lease = Put { ignore_lease: true, ..put("k", "new") };
    assert_eq!(machine.apply_err(Command::Put(ignore_value.clone())), Rejected::KeyNotFound);
    assert_eq!(machine.apply_err(Command::Put(ignore_lease.clone())), Rejected::KeyNotFound);
    let unknown = Put { lease: 99, ..ignore_value.clone() };
    assert_eq!(
        machine.apply_err(Command::Put(unknown)),
        Rejected::LeaseNotFound,
        "lease before key"
    );

    machine.apply_ok(Command::Put(Put { lease: 7, ..put("k", "v") }));
    machine.apply_ok(Command::Put(ignore_lease));
    let kv = machine.get(&range("k", "")).kvs.remove(0);
    assert_eq!((format_kv(&kv).as_str(), kv.lease), ("k=new@3", 7));
    machine.apply_ok(Command::Put(Put { lease: 8, ..ignore_value.clone() }));
    let kv = machine.get(&range("k", "")).kvs.remove(0);
    assert_eq!((format_kv(&kv).as_str(), kv.lease), ("k=new@4", 8));
    machine.apply_ok(Command::Put(ignore_value));
    let kv = machine.get(&range("k", "")).kvs.remove(0);
    assert_eq!((format_kv(&kv).as_str(), kv.lease), ("k=new@5", 0), "the lease is detached");
    assert!(machine.lease_keys(7).is_empty() && machine.lease_keys(8).is_empty());
}

#[test]
fn compares_follow_etcd_on_present_and_missing_keys() {
    use CompareTarget::{Create, Lease, Mod, Unknown, Value, Version};
    let mut machine = machine();
    machine.put("k", "l");
    machine.put("k", "m");
    let cases = [
        ("version equal", compare("k", Version(2), EQUAL), true),
        ("create equal", compare("k", Create(2), EQUAL), true),
        ("mod equal", compare("k", Mod(3), EQUAL), true),
        ("lease equal", compare("k", Lease(0), EQUAL), true),
        ("value equal", compare("k", Value(b("m")), EQUAL), true),
        ("value greater", compare("k", Value(b("l")), GREATER), true),
        ("value less", compare("k", Value(b("l")), LESS), false),
        ("value not equal", compare("k", Value(b("m")), NOT_EQUAL), false),
        ("mod less", compare("k", Mod(4), LESS), true),
        ("unknown result is true", compare("k", Mod(9), 77), true),
        ("unknown target compares 0 with 0", compare("k", Unknown, EQUAL), true),
        ("unknown target is not greater", compare("k", Unknown, GREATER), false),
        ("missing key: numbers are 0", compare("no", Version(0), EQUAL), true),
        ("missing key: mod below 1", compare("no", Mod(1), LESS), true),
        ("missing key: value equal is false", compare("no", Value(b("")), EQUAL), false),
        ("missing key: value not equal is false", compare("no", Value(b("x")), NOT_EQUAL), false),
        ("missing key: value, unknown result", compare("no", Value(b("x")), 77), false),
    ];
    for (name, compare, want) in cases {
        assert_eq!(machine.txn(vec![compare], vec![], vec![]).succeeded, want, "{name}");
    }
    assert_eq!(machine.revision(), 3, "compares do not bump the revision");
}

#[test]
fn range_compare_requires_all_keys_to_match() {
    let mut machine = abc_machine();
    let range_compare = |key: &str, end: &str, target: CompareTarget, result| Compare {
        range_end: b(end),
        ..compare(key, target, result)
    };
    let version = CompareTarget::Version;
    let cases = [
        ("all match", range_compare("a", "d", version(1), EQUAL), true),
        ("from key", range_compare("b", "\0", version(2), LESS), true),
        (
            "one key does not match",
            range_compare("a", "\0", CompareTarget::Value(b("a")), GREATER),
            false,
        ),
        ("empty range acts as a missing key", range_compare("x", "z", version(0), EQUAL), true),
        (
            "empty range has no value",
            range_compare("x", "z", CompareTarget::Value(b("")), NOT_EQUAL),
            false,
        ),
        ("an inverted range is empty", range_compare("c", "a", version(0), EQUAL), true),
    ];
    for (name, compare, want) in cases {
        assert_eq!(machine.txn(vec![compare], vec![], vec![]).succeeded, want, "{name}");
    }
}

#[test]
fn operations_share_one_revision_and_see_earlier_ones() {
    let mut machine = machine();
    machine.put("a", "0");
    let txn_response = machine.txn(
        vec![],
        vec![
            TxnOp::DeleteRange(delete("none", "")),
            TxnOp::Range(range("a", "")),
            TxnOp::Put(put("a", "1")),
            TxnOp::Range(range("a", "")),
            TxnOp::Range(Range { revision: 2, ..range("a", "") }),
            TxnOp::DeleteRange(delete("none", "")),
            TxnOp::Put(put("b", "1")),
        ],
        vec![],
    );
    let formatted: Vec<String> = txn_response
        .responses
        .iter()
        .map(|response| match response {
            TxnOpResponse::Put(put) => format!("{}", put.revision),
            TxnOpResponse::DeleteRange(delete) => format!("{}", delete.revision),
            TxnOpResponse::Range(range) => {
                format!("{} {}", range.revision, format_kv(&range.kvs[0]))
            }
            TxnOpResponse::Txn(_) => String::new(),
        })
        .collect();
    // Nested headers report the old revision until the first write.
    assert_eq!(formatted, ["2", "2 a=0@2", "3", "3 a=1@3", "3 a=0@2", "3", "3"]);
    assert_eq!(machine.get_formatted(&all()), ["a=1@3", "b=1@3"]);
}

#[test]
fn nested_compares_see_state_before_txn() {
    let mut machine = machine();
    let child = Txn {
        compare: vec![compare("a", CompareTarget::Version(0), EQUAL)],
        success: vec![TxnOp::Put(put("then", "1"))],
        failure: vec![TxnOp::Put(put("else", "1"))],
    };
    let response = machine.txn(vec![], vec![TxnOp::Put(put("a", "1")), TxnOp::Txn(child)], vec![]);
    let TxnOpResponse::Txn(nested) = &response.responses[1] else { panic!() };
    assert!(nested.succeeded);
    assert_eq!(machine.get_formatted(&all()), ["a=1@2", "then=1@2"]);
}

#[test]
fn failing_operation_aborts_whole_txn() {
    let mut machine = machine();
    machine.put("k", "1");
    machine.put("k", "2");
    let put_op = |put: Put| TxnOp::Put(put);
    let range_at = |revision| TxnOp::Range(Range { revision, ..range("k", "") });
    let missing_lease = Put { lease: 9, ..put("x", "") };
    let missing_key = Put { ignore_value: true, ..put("x", "") };
    let both = Put { lease: 9, ..missing_key.clone() };
    let future = Rejected::FutureRevision;
    let cases = [
        ("missing lease", put_op(missing_lease.clone()), Rejected::LeaseNotFound),
        ("missing key", put_op(missing_key.clone()), Rejected::KeyNotFound),
        ("key before lease", put_op(both), Rejected::KeyNotFound),
        ("future revision", range_at(99), future.clone()),
        ("the transaction's own revision", range_at(4), future.clone()),
        ("minus two is compacted", range_at(-2), Rejected::Compacted { compact_revision: -1 }),
        ("an empty operation", TxnOp::Empty, Rejected::KeyNotFound),
    ];
    for (name, op, want) in cases {
        let success = vec![TxnOp::Put(put("first", "1")), op.clone()];
        let txn = Txn { success, ..Txn::default() };
        assert_eq!(machine.apply_err(Command::Txn(txn)), want, "{name}");
        let child = Txn { success: vec![op.clone()], ..Txn::default() };
        let txn = Txn {
            success: vec![TxnOp::Put(put("first", "1")), TxnOp::Txn(child)],
            ..Txn::default()
        };
        assert_eq!(machine.apply_err(Command::Txn(txn)), want, "{name}, nested");
        let txn = Txn { failure: vec![op], ..Txn::default() };
        assert!(machine.apply_one(Command::Txn(txn)).outcome.is_ok(), "{name}, branch not taken");
    }
    let txn = Txn { success: vec![range_at(99), put_op(missing_lease)], ..Txn::default() };
    assert_eq!(machine.apply_err(Command::Txn(txn)), Rejected::LeaseNotFound, "puts before ranges");
    // Revision -1 reads the current state until the first compaction.
    assert_eq!(machine.txn(vec![], vec![range_at(-1)], vec![]).responses.len(), 1);
    machine.apply_ok(Command::Compact(Compact { revision: 0 }));
    let txn = Txn { success: vec![range_at(-1)], ..Txn::default() };
    let compacted = Rejected::Compacted { compact_revision: 0 };
    assert_eq!(machine.apply_err(Command::Txn(txn.clone())), compacted);
    assert_eq!(machine.read_txn(&txn).unwrap(), Err(compacted));
}

#[test]
fn rejects_ignore_value_on_key_deleted_in_same_txn() {
    let mut machine = machine();
    machine.put("k", "1");
    let put_ignore_value = TxnOp::Put(Put { ignore_value: true, ..put("k", "") });
    let clear = TxnOp::DeleteRange(delete("a", "\0"));
    let txn = |success| Command::Txn(Txn { success, ..Txn::default() });
    assert_eq!(
        machine.apply_err(txn(vec![clear.clone(), put_ignore_value.clone()])),
        Rejected::KeyNotFound
    );
    let child = |op: &TxnOp| TxnOp::Txn(Txn { success: vec![op.clone()], ..Txn::default() });
    assert_eq!(
        machine.apply_err(txn(vec![child(&clear), child(&put_ignore_value)])),
        Rejected::KeyNotFound
    );
    machine.apply_ok(txn(vec![put_ignore_value, clear]));
    assert_eq!(machine.revision(), 3);
}

#[test]
fn open_ended_delete_and_put_run_in_order() {
    let mut machine = machine();
    machine.put("b", "0");
    let response = machine.txn(
        vec![],
        vec![TxnOp::DeleteRange(delete("a", "\0")), TxnOp::Put(put("b", "2"))],
        vec![],
    );
    assert_eq!(response.responses.len(), 2);
    let kv = machine.get(&range("b", "")).kvs.remove(0);
    assert_eq!((format_kv(&kv).as_str(), kv.create_revision, kv.version), ("b=2@3", 3, 1));
    let events: Vec<_> =
        machine.recent_events(3, 9).unwrap().iter().map(|event| format_event(event)).collect();
    assert_eq!(events, ["delete b=@3 was b=0@2", "put b=2@3"]);
}

#[test]
fn buffers_events_only_with_listeners() {
    let engine = Arc::new(MemoryEngine::default());
    let mut machine = StateMachine::open(engine.clone(), options()).unwrap();
    machine.put("a", "1");
    assert!(machine.recent_events(2, 9).is_none(), "no listener was registered");
    assert!(machine.recent_events(3, 9).unwrap().is_empty());
    let listeners = [machine.listen(), machine.listen()];
    machine.put("a", "2");
    machine.delete("a", "");
    assert_eq!(machine.recent_events(3, 9).unwrap().len(), 2);
    // Listeners survive a snapshot install.
    let new = StateMachine::open(Arc::new(MemoryEngine::default()), options()).unwrap();
    machine.replace(new, engine);
    machine.put("a", "3");
    assert_eq!(machine.recent_events(2, 9).unwrap().len(), 1);
    drop(listeners);
    machine.put("a", "4");
    assert!(machine.recent_events(3, 9).is_none());
}

#[test]
fn prev_kv_skips_changes_in_same_revision() {
    let mut machine = machine();
    machine.put("b", "0");
    let child = |op| TxnOp::Txn(Txn { success: vec![op], ..Txn::default() });
    let ops = vec![
        child(TxnOp::Put(put("b", "1"))),
        child(TxnOp::Put(put("c", "1"))),
        child(TxnOp::DeleteRange(delete("a", "z"))),
    ];
    machine.txn(vec![], ops, vec![]);
    let events: Vec<_> =
        machine.recent_events(3, 9).unwrap().iter().map(|event| format_event(event)).collect();
    let want = ["put b=1@3 was b=0@2", "put c=1@3", "delete b=@3 was b=0@2", "delete c=@3"];
    assert_eq!(events, want);
    assert_eq!(machine.get_formatted(&Range { revision: 2, ..all() }), ["b=0@2"]);
    assert_eq!(machine.get(&all()).count, 0);
    let everything = KeyRange { key: b("\0"), end: b("\0") };
    let page = machine.history(&everything, 3, 9, true).unwrap().unwrap();
    assert_eq!(page.events.iter().map(format_event).collect::<Vec<_>>(), want);
}

#[test]
fn rejects_nesting_beyond_limit() {
    let mut machine = machine();
    let mut txn = Txn { success: vec![TxnOp::Put(put("k", "v"))], ..Txn::default() };
    for _ in 1..txn::TXN_DEPTH_MAX {
        txn = Txn { success: vec![TxnOp::Txn(txn)], ..Txn::default() };
    }
    machine.apply_ok(Command::Txn(txn.clone()));
    let deeper = Txn { success: vec![TxnOp::Txn(txn)], ..Txn::default() };
    assert_eq!(machine.apply_err(Command::Txn(deeper)), Rejected::TooManyOps);
}

#[test]
fn leases_track_keys_and_delete_them_on_revoke() {
    let mut machine = machine();
    let grant = |id| Command::LeaseGrant { id, ttl_s: 60 };
    assert_eq!(machine.apply_ok(grant(7)), Response::LeaseGrant { id: 7, ttl_s: 60 });
    assert_eq!(machine.apply_err(grant(7)), Rejected::LeaseExists);
    machine.apply_ok(grant(-8));
    assert_eq!(machine.revision(), 1, "grants do not bump the revision");
    let put_with_lease = |key: &str, lease| Command::Put(Put { lease, ..put(key, "v") });
    assert_eq!(machine.apply_err(put_with_lease("x", 9)), Rejected::LeaseNotFound);
    for key in ["c", "a", "b"] {
        machine.apply_ok(put_with_lease(key, 7));
    }
    assert_eq!(machine.lease_keys(7), [b("a"), b("b"), b("c")]);
    machine.apply_ok(put_with_lease("b", -8));
    machine.put("c", "detached");
    assert_eq!((machine.lease_keys(7), machine.lease_keys(-8)), (vec![b("a")], vec![b("b")]));
    machine.apply_ok(put_with_lease("z", 7));
    machine.apply_ok(put_with_lease("y", 7));
    machine.delete("z", "");
    let before = machine.revision();
    assert_eq!(machine.apply_one(Command::LeaseRevoke { id: 7 }).revision, before + 1);
    let events: Vec<_> = (machine.recent_events(before + 1, 9).unwrap().iter())
        .map(|event| format_event(event))
        .collect();
    assert_eq!(events, ["delete a=@10 was a=v@3", "delete y=@10 was y=v@8"]);
    assert_eq!(machine.apply_err(Command::LeaseRevoke { id: 7 }), Rejected::LeaseNotFound);
    machine.delete("b", "");
    let before = machine.revision();
    assert_eq!(machine.apply_one(Command::LeaseRevoke { id: -8 }).revision, before, "no keys left");
    assert_eq!(machine.leases(), []);
}

#[test]
fn checkpoint_sets_remaining_ttl_and_zero_resets_it() {
    let mut machine = machine();
    machine.apply_ok(Command::LeaseGrant { id: 1, ttl_s: 600 });
    let checkpoint = |remaining_s| Command::LeaseCheckpoint { remaining_s, term: 1 };
    machine.apply_ok(checkpoint(vec![(1, 300), (2, 5)]));
    let lease = crate::lease::LeaseInfo { id: 1, ttl_s: 600, remaining_s: 300 };
    assert_eq!(machine.lease(1), Some(lease.clone()));
    assert_eq!(machine.lease(2), None);
    machine.apply_ok(checkpoint(vec![(1, 0)]));
    assert_eq!(machine.lease(1), Some(crate::lease::LeaseInfo { remaining_s: 600, ..lease }));
}

#[test]
fn alarms_are_reported_and_block_writes() {
    let mut machine = machine();
    let change = |action, alarm| Command::Alarm { action, member_id: 5, alarm };
    let (activate, deactivate) = (AlarmAction::Activate, AlarmAction::Deactivate);
    let no_space = AlarmKind::NoSpace;
    assert_eq!(machine.apply_ok(change(deactivate, no_space)), Response::Alarm(vec![]));
    for _ in 0..2 {
        let raised = Response::Alarm(vec![(5, no_space)]);
        assert_eq!(machine.apply_ok(change(activate, no_space)), raised);
    }
    assert_eq!(machine.alarms(), [(5, no_space)]);

    let txn = |success, failure| Command::Txn(Txn { compare: vec![], success, failure });
    let put_op = || TxnOp::Put(put("k", "v"));
    let nested = TxnOp::Txn(Txn { success: vec![put_op()], ..Txn::default() });
    for (name, command) in [
        ("put", Command::Put(put("k", "v"))),
        ("put with an unknown lease", Command::Put(Put { lease: 9, ..put("k", "v") })),
        ("grant", Command::LeaseGrant { id: 1, ttl_s: 5 }),
        ("put in the branch not taken", txn(vec![], vec![put_op()])),
        ("nested put", txn(vec![nested], vec![])),
    ] {
        assert_eq!(machine.apply_err(command), Rejected::NoSpace, "{name}");
    }
    machine.delete("k", "");
    machine.apply_ok(txn(vec![TxnOp::Range(all()), TxnOp::DeleteRange(delete("k", ""))], vec![]));
    machine.apply_ok(Command::Compact(Compact { revision: 1 }));

    machine.apply_ok(change(activate, AlarmKind::Corrupt));
    for (name, command) in [
        ("put", Command::Put(put("k", "v"))),
        ("delete", Command::DeleteRange(delete("k", ""))),
        ("txn", txn(vec![], vec![])),
        ("compact", Command::Compact(Compact { revision: 1 })),
        ("grant", Command::LeaseGrant { id: 1, ttl_s: 5 }),
        ("revoke", Command::LeaseRevoke { id: 1 }),
    ] {
        assert_eq!(machine.apply_err(command), Rejected::Corrupt, "{name}");
    }
    machine.apply_ok(change(deactivate, AlarmKind::Corrupt));
    machine.apply_ok(change(deactivate, no_space));
    machine.put("k", "v");
}

#[test]
fn tombstone_at_compact_revision_is_visible_to_watchers() {
    let everything = KeyRange { key: b("\0"), end: b("\0") };
    for prune in [false, true] {
        let mut machine = machine();
        machine.put("a", "1");
        machine.put("b", "1");
        machine.delete("a", "");
        machine.apply_ok(Command::Compact(Compact { revision: 4 }));
        while prune && machine.compact_step(1).unwrap() {}
        let page = machine.history(&everything, 4, 9, true).unwrap().unwrap();
        let events: Vec<_> = page.events.iter().map(format_event).collect();
        assert_eq!(events, ["delete a=@4"], "the previous version is compacted");
        let live = machine.recent_events(3, 9).unwrap();
        let live: Vec<_> = live.iter().map(|event| format_event(event)).collect();
        assert_eq!(
            live,
            ["put b=1@3", "delete a=@4 was a=1@2"],
            "listeners still see compacted events"
        );
        let rejected = machine.history(&everything, 3, 9, true).unwrap();
        assert_eq!(rejected, Err(Rejected::Compacted { compact_revision: 4 }));

        machine.put("c", "1");
        machine.apply_ok(Command::Compact(Compact { revision: 5 }));
        while prune && machine.compact_step(1).unwrap() {}
        let page = machine.history(&everything, 5, 9, true).unwrap().unwrap();
        assert_eq!(page.events.iter().map(format_event).collect::<Vec<_>>(), ["put c=1@5"]);
        assert_eq!(machine.keys_count(), if prune { 2 } else { 3 });
    }
}

#[test]
fn stores_attributes_per_member() {
    let mut machine = machine();
    let attributes =
        MemberAttributes { name: "one".into(), client_urls: vec!["http://x:1".into()] };
    machine.apply_ok(Command::MemberAttributes {
        member_id: 3,
        name: attributes.name.clone(),
        client_urls: attributes.client_urls.clone(),
    });
    assert_eq!(machine.member_attributes(3), Some(&attributes));
    assert_eq!(machine.member_attributes(4), None);
}

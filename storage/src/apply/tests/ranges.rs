//! Range requests: bounds, sorting, limits and revisions.

use super::*;

#[test]
fn range_end_selects_single_key_interval_or_open_range() {
    let machine = abc_machine();
    let cases: [(&str, &str, &[&str]); 7] = [
        ("a", "", &["a=a@2"]),
        ("x", "", &[]),
        ("a", "c", &["a=a@2", "b=b@3"]),
        ("b", "\0", &["b=b@3", "c=c@4"]),
        ("c", "a", &[]),
        ("b", "b", &[]),
        ("\0", "\0", &["a=a@2", "b=b@3", "c=c@4"]),
    ];
    for (key, end, want) in cases {
        assert_eq!(machine.get_formatted(&range(key, end)), want, "{key} {end}");
    }
}

#[test]
fn limit_sets_more_and_preserves_count() {
    let machine = abc_machine();
    for (limit, kvs, more) in
        [(0, 3, false), (-1, 3, false), (2, 2, true), (3, 3, false), (i64::MAX, 3, false)]
    {
        let response = machine.get(&Range { limit, ..all() });
        assert_eq!(
            (response.kvs.len(), response.more, response.count),
            (kvs, more, 3),
            "limit {limit}"
        );
    }
}

#[test]
fn count_ignores_filters_and_limit() {
    let mut machine = abc_machine();
    machine.put("a", "again");
    let cases = [
        ("min mod", Range { min_mod_revision: 4, ..all() }, vec!["a=again@5", "c=c@4"]),
        ("max mod", Range { max_mod_revision: 4, ..all() }, vec!["b=b@3", "c=c@4"]),
        ("min create", Range { min_create_revision: 3, ..all() }, vec!["b=b@3", "c=c@4"]),
        ("max create", Range { max_create_revision: 2, ..all() }, vec!["a=again@5"]),
        ("filter, then limit", Range { min_mod_revision: 4, limit: 1, ..all() }, vec!["a=again@5"]),
        ("count only", Range { count_only: true, limit: 1, ..all() }, vec![]),
    ];
    for (name, range, want) in cases {
        assert_eq!(machine.get_formatted(&range), want, "{name}");
        let response = machine.get(&range);
        assert_eq!((response.count, response.revision), (3, 5), "{name}");
        assert_eq!(response.more, name == "filter, then limit", "{name}");
    }
}

#[test]
fn sorts_by_every_target_and_direction() {
    let mut machine = machine();
    for (key, value) in [("c", "1"), ("a", "3"), ("b", "2"), ("a", "0"), ("c", "9"), ("c", "5")] {
        machine.put(key, value);
    }
    // a: create 3 mod 5 version 2; b: 4, 4, 1; c: 2, 7, 3.
    let cases = [
        (0, 0, "abc"),
        (1, 0, "abc"),
        (2, 0, "cba"),
        (1, 1, "bac"),
        (2, 1, "cab"),
        (1, 2, "cab"),
        (2, 2, "bac"),
        (1, 3, "bac"),
        (2, 3, "cab"),
        (1, 4, "abc"),
        (2, 4, "cba"),
        (0, 3, "bac"),
    ];
    for (sort_order, sort_target, want) in cases {
        for keys_only in [false, true] {
            let response = machine.get(&Range { sort_order, sort_target, keys_only, ..all() });
            let keys: String = response
                .kvs
                .iter()
                .map(|kv| String::from_utf8_lossy(&kv.key).into_owned())
                .collect();
            assert_eq!(keys, want, "order {sort_order} target {sort_target}");
            assert!(response.kvs.iter().all(|kv| kv.value.is_empty() == keys_only));
        }
    }
}

#[test]
fn sort_target_without_order_sorts_only_fetched_keys() {
    let mut machine = abc_machine();
    machine.put("d", "d");
    machine.put("a", "again");
    let by_mod = Range { sort_target: 3, ..all() };
    assert_eq!(machine.get_formatted(&by_mod), ["b=b@3", "c=c@4", "d=d@5", "a=again@6"]);
    // Without an order, `limit + 1` pairs are fetched by key, sorted and truncated. With one, all
    // are sorted.
    let response = machine.get(&Range { limit: 1, ..by_mod.clone() });
    assert_eq!(
        (format_kv(&response.kvs[0]).as_str(), response.more, response.count),
        ("b=b@3", true, 4)
    );
    let descending = Range { limit: 3, sort_order: 2, ..by_mod };
    assert_eq!(machine.get_formatted(&descending), ["a=again@6", "d=d@5", "c=c@4"]);
}

#[test]
fn rejects_unknown_sort_options() {
    let machine = abc_machine();
    for (sort_order, sort_target) in [(3, 0), (-1, 0), (0, 5), (1, -1)] {
        let response = machine.range(&Range { sort_order, sort_target, ..all() }).unwrap();
        assert_eq!(response, Err(Rejected::InvalidSortOption));
    }
}

#[test]
fn keys_only_keeps_every_other_field() {
    let mut machine = machine();
    machine.apply_ok(Command::LeaseGrant { id: 7, ttl_s: 10 });
    machine.apply_ok(Command::Put(Put { lease: 7, ..put("k", "v") }));
    let kv = machine.get(&Range { keys_only: true, ..range("k", "") }).kvs.remove(0);
    let want = KeyValue {
        key: b("k"),
        create_revision: 2,
        mod_revision: 2,
        version: 1,
        lease: 7,
        ..KeyValue::default()
    };
    assert_eq!(kv, want);
}

#[test]
fn historical_read_reports_current_revision() {
    let mut machine = machine();
    machine.put("k", "1");
    machine.put("k", "2");
    machine.delete("k", "");
    machine.put("k", "3");
    let range_at = |revision| Range { revision, ..range("k", "") };
    let cases: [(Revision, &[&str]); 7] = [
        (0, &["k=3@5"]),
        (-7, &["k=3@5"]),
        (1, &[]),
        (2, &["k=1@2"]),
        (3, &["k=2@3"]),
        (4, &[]),
        (5, &["k=3@5"]),
    ];
    for (revision, want) in cases {
        assert_eq!(machine.get_formatted(&range_at(revision)), want, "at {revision}");
        assert_eq!(machine.get(&range_at(revision)).revision, 5);
        let count = machine.get(&Range { count_only: true, ..range_at(revision) }).count;
        assert_eq!(count, want.len() as i64, "count at {revision}");
    }
    assert_eq!(machine.range(&range_at(6)).unwrap(), Err(Rejected::FutureRevision));
}

#[test]
fn rejects_reads_below_compact_revision() {
    let mut machine = machine();
    for value in ["1", "2", "3"] {
        machine.put("k", value);
    }
    let compact = |revision| Command::Compact(Compact { revision });
    assert_eq!(machine.apply_err(compact(5)), Rejected::FutureRevision);
    assert_eq!(machine.apply_err(compact(-1)), Rejected::Compacted { compact_revision: -1 });
    assert_eq!(machine.apply_ok(compact(0)), Response::Done, "0 succeeds once on a fresh store");
    assert_eq!(machine.apply_err(compact(0)), Rejected::Compacted { compact_revision: 0 });
    assert_eq!(machine.apply_ok(compact(3)), Response::Done);
    assert_eq!(machine.apply_err(compact(3)), Rejected::Compacted { compact_revision: 3 });
    while machine.compact_step(1).unwrap() {}
    let range_at = |revision| Range { revision, ..range("k", "") };
    let rejected = Rejected::Compacted { compact_revision: 3 };
    assert_eq!(machine.range(&range_at(2)).unwrap(), Err(rejected));
    assert_eq!(machine.get_formatted(&range_at(3)), ["k=2@3"]);
    assert_eq!(machine.get_formatted(&range_at(0)), ["k=3@4"]);
}

#[test]
fn paged_range_matches_full_range() {
    let mut machine = machine();
    for key in 0..25 {
        machine.put(&format!("k{key:02}"), "v");
    }
    machine.delete("k03", "");
    let keys = KeyRange { key: b("k"), end: b("l") };
    let mut pairs = Vec::new();
    let mut from = Bytes::new();
    loop {
        let page = machine.range_page(&keys, 26, &from, 7).unwrap().unwrap();
        assert!(page.kvs.len() <= 7);
        pairs.extend(page.kvs);
        match page.next {
            Some(next) => from = next,
            None => break,
        }
    }
    assert_eq!(pairs, machine.get(&Range { revision: 26, ..range("k", "l") }).kvs);
    let single_key = KeyRange { key: b("k07"), end: Bytes::new() };
    let page = machine.range_page(&single_key, 0, b"", 7).unwrap().unwrap();
    assert_eq!((page.kvs.len(), page.next), (1, None));
}

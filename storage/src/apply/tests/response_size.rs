//! Response size limits for transactions and for deletes with `prev_kv`. Sources: etcd 3.6.14
//! (transaction cost ignored nested operations); etcd issues 12342 and 12678 (memory use of large
//! reads).

use proptest::prelude::*;

use super::*;
use crate::mvcc::response_size::{TXN_RESPONSE_BYTES_MAX, may_be_large};

/// Fixed overhead counted per key-value pair.
const PAIR_BYTES: u64 = 160;

fn read(range: Range) -> TxnOp {
    TxnOp::Range(range)
}

fn nested(depth: usize, op: TxnOp) -> TxnOp {
    (0..depth).fold(op, |op, _| TxnOp::Txn(Txn { success: vec![op], ..Txn::default() }))
}

/// Creates a state machine with `keys` flushed values of `bytes` each. Values beyond `cache_bytes`
/// exist only in the engine.
fn populated_machine(cache_bytes: u64, keys: usize, bytes: usize) -> StateMachine {
    let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::default());
    let options = Options { cache_bytes, ..options() };
    let mut machine = StateMachine::open(engine.clone(), options).unwrap();
    for key in 0..keys {
        let value = Bytes::from(vec![b'v'; bytes]);
        machine.apply_ok(Command::Put(Put {
            key: b(&format!("k{key:03}")),
            value,
            ..Put::default()
        }));
        machine.flush(&*engine);
    }
    machine
}

#[test]
fn rejects_oversized_txn_response_deterministically() {
    // With 3 MiB of data, 85 full reads fit in 256 MiB and 86 do not.
    let (keys, bytes) = (48, 64 << 10);
    let reads_max = usize::try_from(TXN_RESPONSE_BYTES_MAX).unwrap() / (keys * (bytes + 4 + 160));
    let put = TxnOp::Put(put("new", "1"));
    let txn = |reads: usize, depth: usize| {
        let mut success: Vec<_> =
            (0..reads).map(|_| nested(depth, read(range("k", "l")))).collect();
        success.push(put.clone());
        Txn { success, ..Txn::default() }
    };
    // The result must not depend on the cache size.
    for cache_bytes in [0, 1 << 20, 1 << 30] {
        let mut machine = populated_machine(cache_bytes, keys, bytes);
        for (reads, depth, fits) in [
            (reads_max, 0, true),
            (reads_max + 1, 0, false),
            (reads_max, 3, true),
            (reads_max + 1, 3, false),
        ] {
            let context = format!("{reads} reads, {depth} deep, {cache_bytes} bytes in memory");
            let txn = txn(reads, depth);
            assert_eq!(machine.txn_response_bytes(&txn).unwrap().is_ok(), fits, "{context}");
            if fits {
                assert!(machine.apply_one(Command::Txn(txn)).outcome.is_ok(), "{context}");
            } else {
                assert_eq!(
                    machine.apply_err(Command::Txn(txn)),
                    Rejected::ResponseTooLarge,
                    "{context}"
                );
            }
        }
        // The limit also applies to read-only transactions, which bypass the log.
        let txn = Txn { success: vec![read(all()); reads_max + 1], ..Txn::default() };
        assert_eq!(machine.read_txn(&txn).unwrap(), Err(Rejected::ResponseTooLarge));
        // The branch not taken and count-only ranges do not count toward the limit.
        let not_taken =
            Txn { success: vec![], failure: vec![read(all()); reads_max + 1], ..Txn::default() };
        assert!(machine.read_txn(&not_taken).unwrap().is_ok());
        let count = Range { count_only: true, ..all() };
        let counts = Txn { success: vec![read(count); 3 * reads_max], ..Txn::default() };
        assert!(machine.read_txn(&counts).unwrap().is_ok());
    }
}

#[test]
fn prev_kvs_count_toward_txn_response_limit() {
    let (keys, bytes) = (48, 64 << 10);
    let reads_max = usize::try_from(TXN_RESPONSE_BYTES_MAX).unwrap() / (keys * (bytes + 4 + 160));
    let delete_op = |prev_kv| TxnOp::DeleteRange(DeleteRange { prev_kv, ..delete("k", "l") });
    for cache_bytes in [0, 1 << 30] {
        let mut machine = populated_machine(cache_bytes, keys, bytes);
        let txn = |reads: usize, extra_op: TxnOp| {
            let mut success = vec![read(range("k", "l")); reads];
            success.push(nested(2, extra_op));
            Txn { success, ..Txn::default() }
        };
        let revision = machine.revision();
        let rejected = [
            txn(reads_max, delete_op(true)),
            txn(reads_max, TxnOp::Put(Put { prev_kv: true, ..put("k000", "new") })),
        ];
        for txn in rejected {
            // With the reads just under the limit, one more pair exceeds it.
            let mut txn = txn;
            txn.success.insert(0, read(Range { limit: 37, ..range("k", "l") }));
            assert_eq!(machine.apply_err(Command::Txn(txn)), Rejected::ResponseTooLarge);
        }
        assert_eq!(machine.revision(), revision, "a rejected transaction must not change state");
        assert!(machine.apply_one(Command::Txn(txn(reads_max, delete_op(false)))).outcome.is_ok());
    }
}

#[test]
fn delete_with_oversized_response_deletes_nothing() {
    // Just above 256 MiB.
    let mut machine = populated_machine(0, 257, 1 << 20);
    let delete_op =
        |key, end| Command::DeleteRange(DeleteRange { prev_kv: true, ..delete(key, end) });
    let revision = machine.revision();
    assert_eq!(machine.apply_err(delete_op("k", "l")), Rejected::ResponseTooLarge);
    assert_eq!(machine.revision(), revision, "a rejected delete must not remove keys");
    let Response::DeleteRange(part) = machine.apply_ok(delete_op("k000", "k002")) else { panic!() };
    assert_eq!((part.deleted, part.prev_kvs.len()), (2, 2));
    // Without `prev_kv` there is no limit.
    let Response::DeleteRange(rest) = machine.apply_ok(Command::DeleteRange(delete("k", "l")))
    else {
        panic!()
    };
    assert_eq!((rest.deleted, rest.prev_kvs.len()), (255, 0));
}

#[test]
fn only_range_or_multi_key_reads_may_be_large() {
    let single = || read(range("k", ""));
    let is_large = |success: Vec<TxnOp>, failure: Vec<TxnOp>| {
        may_be_large(&Txn { success, failure, ..Txn::default() })
    };
    assert!(!is_large(vec![TxnOp::Put(put("k", "v"))], vec![single()]));
    assert!(is_large(vec![TxnOp::Put(Put { prev_kv: true, ..put("k", "v") })], vec![single()]));
    assert!(!is_large(vec![TxnOp::DeleteRange(delete("k", "l"))], vec![single()]));
    let delete_op = DeleteRange { prev_kv: true, ..delete("k", "l") };
    assert!(is_large(vec![TxnOp::DeleteRange(delete_op)], vec![]));
    assert!(!is_large(vec![read(Range { count_only: true, ..all() })], vec![]));
    assert!(is_large(vec![single()], vec![single()]));
    assert!(is_large(vec![nested(5, read(all()))], vec![]));
    assert!(is_large(vec![], vec![nested(3, single()), single()]));
}

fn any_range() -> impl Strategy<Value = Range> {
    let keys = || prop::sample::select(vec!["a", "b", "c", "d", "\0"]);
    let ends = prop::sample::select(vec!["", "", "b", "c", "e", "\0"]);
    (keys(), ends, 0..4_i64, 0..9_i64, 0..3_i32, 0..5_i32, any::<bool>(), 0..6_i64).prop_map(
        |(key, end, limit, revision, sort_order, sort_target, keys_only, min_mod_revision)| Range {
            limit,
            revision,
            sort_order,
            sort_target,
            keys_only,
            min_mod_revision: min_mod_revision.saturating_sub(3),
            ..range(key, end)
        },
    )
}

/// Creates a state machine with a few flushed values of different sizes, some overwritten or
/// deleted.
fn small_machine(cache_bytes: u64) -> StateMachine {
    let engine: Arc<dyn Engine> = Arc::new(MemoryEngine::default());
    let mut machine =
        StateMachine::open(engine.clone(), Options { cache_bytes, ..options() }).unwrap();
    for (key, length) in [("a", 1), ("b", 50), ("a", 30), ("c", 0), ("d", 70), ("b", 9)] {
        machine.put(key, &"v".repeat(length));
        machine.flush(&*engine);
    }
    machine.delete("c", "");
    machine
}

proptest! {
    /// The estimate matches the response for any options, past revisions and uncached values.
    #[test]
    fn txn_estimate_matches_response(
        ranges in prop::collection::vec(any_range(), 1..4),
        cache_bytes in prop::sample::select(vec![0_u64, 60, 1 << 20]),
    ) {
        let machine = small_machine(cache_bytes);
        let success: Vec<_> = ranges.into_iter().map(read).collect();
        let txn = Txn { success, ..Txn::default() };
        let Ok(txn_response) = machine.read_txn(&txn).unwrap() else { return Ok(()) };
        let mut want = 0;
        for response in txn_response.responses {
            let TxnOpResponse::Range(response) = response else { panic!("{response:?}") };
            for kv in response.kvs {
                want += PAIR_BYTES + (kv.key.len() + kv.value.len()) as u64;
            }
        }
        prop_assert_eq!(machine.txn_response_bytes(&txn).unwrap(), Ok(want));
    }

    #[test]
    fn delete_estimate_matches_response(
        key in prop::sample::select(vec!["a", "b", "c", "\0"]),
        end in prop::sample::select(vec!["", "b", "c", "e", "\0"]),
        cache_bytes in prop::sample::select(vec![0_u64, 60, 1 << 20]),
        in_txn in any::<bool>(),
    ) {
        let mut machine = small_machine(cache_bytes);
        let delete = DeleteRange { prev_kv: true, ..delete(key, end) };
        let txn = Txn { success: vec![TxnOp::DeleteRange(delete.clone())], ..Txn::default() };
        let estimate = if in_txn {
            machine.txn_response_bytes(&txn).unwrap()
        } else {
            machine.delete_response_bytes(&delete).unwrap()
        };
        let Response::DeleteRange(response) = machine.apply_ok(Command::DeleteRange(delete)) else { panic!() };
        let pairs = response.prev_kvs.iter();
        let want = pairs.map(|kv| PAIR_BYTES + (kv.key.len() + kv.value.len()) as u64).sum();
        // A single-key delete cannot exceed the limit, so it is not measured.
        prop_assert_eq!(estimate, Ok(if end.is_empty() && !in_txn { 0 } else { want }));
    }
}

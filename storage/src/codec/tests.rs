use bytes::Bytes;
use proptest::prelude::*;
use serde::{Deserialize, Serialize};

use super::*;
use crate::command::{Command, Put, Txn, TxnOp};

#[test]
fn encoding_is_stable() {
    // Golden bytes: changing them changes the on-disk format.
    let put = Command::Put(Put {
        key: Bytes::from_static(b"k"),
        value: Bytes::from_static(b"vv"),
        lease: -2,
        prev_kv: true,
        ..Put::default()
    });
    assert_eq!(encode(&put), [1, 0, 1, b'k', 2, b'v', b'v', 3, 1, 0, 0]);
    assert_eq!(encode(&(300_u32, Some("ä"))), [1, 251, 44, 1, 1, 2, 0xc3, 0xa4]);
}

#[test]
fn rejects_invalid_input() {
    let cases: [(&str, &[u8], &str); 6] = [
        ("empty", &[], "empty record"),
        ("other format", &[9, 0], "unknown record format 9, this version reads 1"),
        ("truncated", &[1, 5, b'a'], "malformed record: unexpected end of input"),
        ("trailing bytes", &[1, 1, b'a', 7, 7], "2 trailing bytes after record"),
        ("not UTF-8", &[1, 1, 0xff], "malformed record: "),
        ("huge length", &[1, 253, 255, 255, 255, 255, 255, 255, 255, 127], "malformed record: "),
    ];
    for (name, bytes, want) in cases {
        let error = decode::<String>(bytes).unwrap_err().to_string();
        assert!(error.starts_with(want), "{name}: {error}");
    }
    assert_eq!(
        decode_limited::<String>(&[1, 1, b'a'], 2),
        Err(Error::TooLong { len: 3, limit: 2 })
    );
}

/// CVE-2020-15106, for stored records and peer messages.
#[test]
fn a_forged_length_allocates_nothing() {
    // The length prefix is 2^62. Allocating that much would abort the process.
    let forged = [1, 253, 0, 0, 0, 0, 0, 0, 0, 0x40];
    assert!(decode::<String>(&forged).is_err());
    assert!(decode::<Bytes>(&forged).is_err());
    assert!(decode::<Vec<u64>>(&forged).is_err());
    assert!(decode::<Vec<[u64; 32]>>(&forged).is_err());
    assert!(decode::<std::collections::BTreeMap<u64, String>>(&forged).is_err());
}

#[test]
fn limits_nesting_depth() {
    fn nested(levels: usize) -> Command {
        let mut txn = Txn::default();
        for _ in 0..levels {
            txn = Txn { success: vec![TxnOp::Txn(txn)], ..Txn::default() };
        }
        Command::Txn(txn)
    }
    let valid = nested(40);
    assert_eq!(decode::<Command>(&encode(&valid)).unwrap(), valid);
    // Forged by hand: 100,000 levels of "no compares, one success, a transaction".
    let mut forged = vec![FORMAT, 2];
    for _ in 0..100_000 {
        forged.extend_from_slice(&[0, 1, 3]);
    }
    let error = decode::<Command>(&forged).unwrap_err().to_string();
    assert_eq!(error, "malformed record: nested deeper than 256 levels");
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Sample {
    Unit,
    New(i64),
    Tuple(u8, String),
    Struct { maybe: Option<Bytes>, list: Vec<u32>, map: std::collections::BTreeMap<String, u64> },
}

fn any_sample() -> impl Strategy<Value = Sample> {
    prop_oneof![
        Just(Sample::Unit),
        any::<i64>().prop_map(Sample::New),
        (any::<u8>(), ".{0,20}").prop_map(|(a, b)| Sample::Tuple(a, b)),
        (
            proptest::option::of(proptest::collection::vec(any::<u8>(), 0..300)),
            proptest::collection::vec(any::<u32>(), 0..20),
            proptest::collection::btree_map(".{0,5}", any::<u64>(), 0..5),
        )
            .prop_map(|(maybe, list, map)| Sample::Struct {
                maybe: maybe.map(Bytes::from),
                list,
                map
            }),
    ]
}

proptest! {
    #[test]
    fn round_trips_all_variant_kinds(value in proptest::collection::vec(any_sample(), 0..10)) {
        let encoded = encode(&value);
        prop_assert_eq!(decode::<Vec<Sample>>(&encoded).unwrap(), value);
    }

    #[test]
    fn arbitrary_bytes_never_panic(mut bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
        let _ = decode::<Command>(&bytes);
        let _ = decode::<Vec<Sample>>(&bytes);
        if let Some(first) = bytes.first_mut() {
            *first = FORMAT;
            let _ = decode::<Command>(&bytes);
            let _ = decode::<Vec<Sample>>(&bytes);
        }
    }
}

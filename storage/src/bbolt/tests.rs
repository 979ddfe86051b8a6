use std::{collections::BTreeMap, io::Cursor};

use proptest::prelude::*;

use super::*;

type Buckets = BTreeMap<Vec<u8>, BTreeMap<Vec<u8>, Vec<u8>>>;

fn write(buckets: &Buckets) -> Vec<u8> {
    let mut writer = Writer::new(Cursor::new(Vec::new())).unwrap();
    for (name, pairs) in buckets {
        writer.bucket(name).unwrap();
        for (key, value) in pairs {
            writer.put(key, value).unwrap();
        }
    }
    let (out, size) = writer.finish().unwrap();
    let bytes = out.into_inner();
    assert_eq!(bytes.len() as u64, size);
    bytes
}

fn read(bytes: Vec<u8>) -> Result<Buckets, Error> {
    let reader = Reader::open(bytes)?;
    let mut buckets = Buckets::new();
    let mut current = Vec::new();
    reader.walk(|item| {
        match item {
            Item::Bucket(name) => {
                current = name.to_vec();
                buckets.insert(current.clone(), BTreeMap::new());
            }
            Item::Pair(key, value) => {
                buckets.entry(current.clone()).or_default().insert(key.to_vec(), value.to_vec());
            }
        }
        Ok::<_, Error>(true)
    })?;
    Ok(buckets)
}

fn numbered_pairs(count: u64, value: impl Fn(u64) -> Vec<u8>) -> BTreeMap<Vec<u8>, Vec<u8>> {
    (0..count).map(|i| (i.to_be_bytes().to_vec(), value(i))).collect()
}

fn sample() -> Buckets {
    Buckets::from([
        (b"a".to_vec(), BTreeMap::new()),
        (b"key".to_vec(), numbered_pairs(3000, |i| vec![7; usize::try_from(i % 200).unwrap()])),
        (
            b"large".to_vec(),
            numbered_pairs(5, |i| [1].repeat(20_000 * usize::try_from(i).unwrap())),
        ),
        (b"one".to_vec(), numbered_pairs(1, |_| vec![])),
    ])
}

#[test]
fn round_trips_trees_of_any_depth() {
    for count in [0, 1, 2, 30, 250, 251, 252, 253, 254, 1000, 40_000, 100_000] {
        let buckets = Buckets::from([(b"key".to_vec(), numbered_pairs(count, |_| b"v".to_vec()))]);
        assert!(read(write(&buckets)).unwrap() == buckets, "{count} pairs");
    }
    assert_eq!(read(write(&sample())).unwrap(), sample());
    assert_eq!(read(write(&Buckets::new())).unwrap(), Buckets::new());
    // Long keys: few children fit into a branch page, or none does.
    for len in [700, 1500, 5000] {
        let pairs = (0..100_u64).map(|i| {
            let mut key = vec![b'k'; len];
            key.extend_from_slice(&i.to_be_bytes());
            (key, vec![0; 2000])
        });
        let buckets = Buckets::from([(b"key".to_vec(), pairs.collect())]);
        assert!(read(write(&buckets)).unwrap() == buckets, "keys of {len} bytes");
    }
}

#[test]
fn no_branch_page_has_a_single_child() {
    for count in (1..2200).step_by(7).chain([100_000]) {
        let bytes =
            write(&Buckets::from([(b"key".to_vec(), numbered_pairs(count, |_| vec![0; 600]))]));
        let mut offset = 0;
        while offset < bytes.len() {
            let header = page::Header::decode(&bytes[offset..]).unwrap();
            assert!(
                header.flags != page::BRANCH || header.count > 1,
                "{count} pairs, byte {offset}"
            );
            offset += 4096 * (header.overflow as usize + 1);
        }
    }
}

#[test]
fn tolerates_one_corrupt_meta_page_but_not_two() {
    for meta_offset in [0, 4096] {
        let mut bytes = write(&sample());
        bytes[meta_offset + 30] ^= 1;
        assert_eq!(read(bytes).unwrap(), sample(), "meta at {meta_offset}");
    }
    let mut bytes = write(&sample());
    bytes[30] ^= 1;
    bytes[4096 + 30] ^= 1;
    assert!(matches!(read(bytes), Err(Error::NotADatabase(_))));
}

#[test]
fn reports_truncated_file() {
    let mut bytes = write(&sample());
    bytes.truncate(bytes.len() - 4096);
    assert!(matches!(read(bytes), Err(Error::Truncated { .. })));
    assert!(matches!(read(vec![0; 9000]), Err(Error::NotADatabase(_))));
    assert!(matches!(read(Vec::new()), Err(Error::NotADatabase(_))));
}

#[test]
fn rejects_page_cycle() {
    let buckets = Buckets::from([(b"key".to_vec(), numbered_pairs(5000, |_| vec![9; 100]))]);
    let good = write(&buckets);
    let branch = (0..good.len())
        .step_by(4096)
        .find(|&offset| page::Header::decode(&good[offset..]).unwrap().flags == page::BRANCH)
        .unwrap();
    let mut bytes = good;
    bytes[branch + 24..branch + 32].copy_from_slice(&(branch as u64 / 4096).to_le_bytes());
    assert!(matches!(read(bytes), Err(Error::Corrupt { .. })));
}

#[test]
fn rejects_out_of_order_keys_and_buckets() {
    let mut writer = Writer::new(Cursor::new(Vec::new())).unwrap();
    assert!(writer.put(b"k", b"").is_err(), "outside of any bucket");
    writer.bucket(b"b").unwrap();
    writer.put(b"k", b"").unwrap();
    assert!(writer.put(b"k", b"").is_err());
    let mut writer = Writer::new(Cursor::new(Vec::new())).unwrap();
    writer.bucket(b"b").unwrap();
    assert!(writer.bucket(b"a").is_err());
}

proptest! {
    #[test]
    fn corrupt_files_never_panic(
        flips in proptest::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 1..12),
        truncate_at in proptest::option::of(any::<prop::sample::Index>()),
    ) {
        let mut bytes = write(&sample());
        for (offset, byte) in flips {
            let offset = offset.index(bytes.len());
            bytes[offset] = byte;
        }
        if let Some(truncate_at) = truncate_at {
            bytes.truncate(truncate_at.index(bytes.len()));
        }
        let _ = read(bytes);
    }

    #[test]
    fn corrupt_page_headers_and_tables_never_panic(
        flips in proptest::collection::vec((any::<prop::sample::Index>(), 0_usize..64, any::<u8>()), 1..6),
    ) {
        let mut bytes = write(&sample());
        for (page, offset, byte) in flips {
            let page = page.index(bytes.len() / 4096);
            bytes[page * 4096 + offset] = byte;
        }
        let _ = read(bytes);
    }

    #[test]
    fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..9000)) {
        let _ = read(bytes);
    }
}

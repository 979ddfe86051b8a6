use std::sync::Arc;

use super::*;
use crate::{
    apply::{
        StateMachine,
        tests::{machine, options, put},
    },
    command::Command,
    engine::MemoryEngine,
};

fn chunks() -> Vec<Vec<u8>> {
    let mut machine = machine();
    machine.apply_one(Command::LeaseGrant { id: -3, ttl_s: 60 });
    for i in 0..3000 {
        machine.apply_one(Command::Put(put(&format!("key{}", i % 1000), &"v".repeat(1000))));
    }
    let mut export = machine.export();
    let mut chunks = Vec::new();
    while let Some(chunk) = export.next_chunk(&machine).unwrap() {
        chunks.push(chunk);
    }
    chunks
}

fn import(chunks: &[Vec<u8>]) -> Result<Header, Error> {
    let mut importer = Importer::new(Arc::new(MemoryEngine::default()))?;
    for chunk in chunks {
        importer.add_chunk(chunk)?;
    }
    importer.finish()
}

/// etcd 3.6.14: the snapshot size limit was too high to have any effect.
#[test]
fn chunks_are_bounded_and_start_with_header() {
    let chunks = chunks();
    assert!(chunks.len() > 4);
    assert!(chunks.iter().all(|chunk| chunk.len() < 2 * CHUNK_BYTES_TARGET));
    let header = Header::from_chunk(&chunks[0]).unwrap();
    assert_eq!((header.revision, header.compact_revision), (3001, -1));
    assert_eq!(import(&chunks).unwrap(), header);
    assert!(Header::from_chunk(&chunks[1]).is_err());
}

#[test]
fn rejects_corrupt_truncated_or_reordered_snapshot() {
    let good = chunks();
    let flip = |chunk: usize, offset: usize| {
        let mut bad = good.clone();
        let offset = offset % bad[chunk].len();
        bad[chunk][offset] ^= 0x10;
        bad
    };
    let mut cases = vec![("missing trailer", good[..good.len() - 1].to_vec())];
    for (name, chunk, offset) in [
        ("kind", 1, 0),
        ("sequence", 1, 2),
        ("checksum", 1, 6),
        ("payload", 1, 5000),
        ("header", 0, 12),
        ("trailer", good.len() - 1, 10),
    ] {
        cases.push((name, flip(chunk, offset)));
    }
    let mut truncated = good.clone();
    truncated[1].truncate(900);
    cases.push(("truncated chunk", truncated));
    let mut shuffled = good.clone();
    shuffled.swap(1, 2);
    cases.push(("shuffled", shuffled));
    let mut missing = good.clone();
    missing.remove(2);
    cases.push(("missing", missing));
    let mut extra = good.clone();
    extra.push(good[good.len() - 1].clone());
    cases.push(("chunk after trailer", extra));
    cases.push(("empty", vec![]));
    for (name, chunks) in cases {
        assert!(matches!(import(&chunks), Err(Error::Corrupt { .. })), "{name}");
    }
}

#[test]
fn open_detects_interrupted_import() {
    let chunks = chunks();
    for count in 0..chunks.len() {
        let engine = Arc::new(MemoryEngine::default());
        let mut importer = Importer::new(engine.clone()).unwrap();
        for chunk in &chunks[..count] {
            importer.add_chunk(chunk).unwrap();
        }
        drop(importer);
        engine.crash();
        assert!(StateMachine::open(engine, options()).is_err(), "after {count} chunks");
    }
}

#[test]
fn only_the_same_history_continues_an_import() {
    let filled = |value: &str| {
        let mut machine = crate::apply::tests::machine();
        machine.apply_one(crate::Command::Put(crate::apply::tests::put("k", value)));
        machine
    };
    let mut first = filled("one");
    let mut importer = Importer::new(Arc::new(MemoryEngine::new())).unwrap();
    let mut export = first.export();
    export.resume(&first, None);
    while let Some(chunk) = export.next_chunk(&first).unwrap() {
        importer.add_chunk(&chunk).unwrap();
    }
    for (value, want) in [("one", true), ("two", false)] {
        let mut other = filled(value);
        assert_eq!(other.export().resume(&other, importer.progress().as_ref()), want);
    }
}

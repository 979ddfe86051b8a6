//! Tests of reads that race with a flush.

use super::*;
use crate::engine::{MemoryEngine, WriteBatch};

/// An engine that writes a batch immediately after a block lookup, the worst case for a reader.
#[derive(Debug)]
struct RacingEngine {
    engine: MemoryEngine,
    batch: Mutex<Option<WriteBatch>>,
}

impl Engine for RacingEngine {
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, Error> {
        self.engine.get(key)
    }
    fn scan(
        &self,
        range: (Bound<&[u8]>, Bound<&[u8]>),
        limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, Error> {
        self.engine.scan(range, limit)
    }
    fn last_at_or_below(&self, key: &[u8]) -> Result<Option<(Bytes, Bytes)>, Error> {
        let result = self.engine.last_at_or_below(key);
        match self.batch.lock().unwrap().take() {
            Some(batch) => self.engine.write(batch).and(result),
            None => result,
        }
    }
    fn write(&self, batch: WriteBatch) -> Result<(), Error> {
        self.engine.write(batch)
    }
    fn sync(&self) -> Result<(), Error> {
        self.engine.sync()
    }
    fn size_bytes(&self) -> Result<u64, Error> {
        self.engine.size_bytes()
    }
    fn clear(&self) -> Result<(), Error> {
        self.engine.clear()
    }
}

/// Builds a block with a put at each revision.
fn block(revisions: std::ops::Range<i64>) -> Block {
    let mut builder = BlockBuilder::default();
    for main in revisions {
        builder.push(ChangeRef { rev: Rev { main, sub: 0 }, key: b"k", ..ChangeRef::default() });
    }
    builder.take().unwrap()
}

fn row(block: &Block) -> (Vec<u8>, Option<Vec<u8>>) {
    (rev_key(keys::HISTORY, block.first()), Some(block.bytes().to_vec()))
}

fn writes(writes: Vec<(Vec<u8>, Option<Vec<u8>>)>) -> WriteBatch {
    WriteBatch {
        writes: writes.into_iter().map(|(key, row)| (key, row.map(Bytes::from))).collect(),
    }
}

/// Compaction merges adjacent blocks while a reader moves from one to the next.
#[test]
fn merge_between_lookups_skips_no_changes() {
    for (has_third, has_sealed) in [(true, false), (false, false), (false, true)] {
        let [first, second, third] = [block(1..10), block(20..30), block(30..40)];
        let merged = block(5..30);
        let delete = |block: &Block| (rev_key(keys::HISTORY, block.first()), None);
        let merge_batch = writes(vec![delete(&first), delete(&second), row(&merged)]);
        let engine =
            RacingEngine { engine: MemoryEngine::new(), batch: Mutex::new(Some(merge_batch)) };
        engine.write(writes([&first, &second].map(row).into())).unwrap();
        if has_third {
            engine.write(writes(vec![row(&third)])).unwrap();
        }
        let mut history = History::new(Arc::new(engine));
        if has_sealed {
            let rev = Rev { main: 50, sub: 0 };
            history.push(ChangeRef { rev, key: b"k", ..ChangeRef::default() });
            history.seal();
        }
        history.is_rewriting = true;
        // Everything up to 9 was read from the first block.
        let next = history.next_block(Rev { main: 9, sub: 1 }).unwrap().unwrap();
        assert_eq!((next.first(), next.last()), (merged.first(), merged.last()));
    }
}

/// A scan can see the later keys of a batch without the earlier ones, because sled iterates page by
/// page without a snapshot.
#[test]
fn partially_visible_flush_skips_no_changes() {
    let engine = Arc::new(MemoryEngine::new());
    let mut history = History::new(engine.clone());
    let mut revision = 0;
    let mut fill = |history: &mut History, blocks: usize| {
        let before = history.sealed.len();
        while history.sealed.len() < before + blocks {
            revision += 1;
            let rev = Rev { main: revision, sub: 0 };
            history.push(ChangeRef { rev, key: b"k", value: &[7; 500], ..ChangeRef::default() });
        }
        revision
    };
    let write = |blocks: &[Arc<Block>]| {
        let rows = blocks.iter().map(|block| row(block));
        engine.write(writes(rows.collect())).unwrap();
    };
    let scan_all = |history: &History| {
        let mut seen = Vec::new();
        let visit = |change: ChangeRef<'_>| {
            seen.push(change.rev.main);
            Ok(true)
        };
        history.scan(Rev::default(), visit).unwrap();
        seen
    };
    fill(&mut history, 3);
    let stored = history.begin_flush();
    write(&stored);
    history.end_flush(stored.len());
    let last = fill(&mut history, 4);
    let all: Vec<i64> = (1..=last).collect();
    let flushing = history.begin_flush();
    for part in [&flushing[2..3], &flushing[1..], &flushing[..]] {
        write(part);
        assert_eq!(scan_all(&history), all, "{} of {}", part.len(), flushing.len());
    }
    history.end_flush(flushing.len());
    assert_eq!(scan_all(&history), all, "flushed");
}

//! Checks what a start reads of a large store, and that the scrub finds what it has skipped.

use std::{fs, path::Path, sync::Arc};

use anyhow::{Context as _, Result};
use bytes::Bytes;
use tripod_storage::{
    Command, Error,
    apply::{LastApplied, Options, StateMachine},
    command::{Put, Range},
    engine::{DiskEngine, DiskOptions, Engine},
};

const KEYS: u64 = 8_000;
const VALUE_BYTES: u64 = 1_500;

fn open(dir: &Path) -> Result<(Arc<DiskEngine>, StateMachine), Error> {
    let options = DiskOptions { segment_bytes: 64 << 10, has_memory_index: true };
    let engine = Arc::new(DiskEngine::open_with(dir, options)?);
    Ok((engine.clone(), StateMachine::open(engine, Options::default())?))
}

/// Fills a store, and returns its hash.
fn fill(dir: &Path) -> Result<u32> {
    let (engine, mut machine) = open(dir)?;
    for index in 0..KEYS {
        let put = Put::new(format!("key{index}"), format!("{index:>1500}"));
        machine.apply(LastApplied { index, payload: Bytes::new() }, vec![Command::Put(put)])?;
        if let Some(flush) = (index % 8 == 7).then(|| machine.begin_flush()).flatten() {
            flush.write(&*engine)?;
            machine.end_flush(flush);
        }
    }
    engine.sync()?;
    Ok(machine.hash_kv(0)??.0)
}

/// Opens the store, and returns it with the bytes that this thread has read for that.
fn measured_open(dir: &Path) -> Result<(Arc<DiskEngine>, StateMachine, u64)> {
    let read_bytes = || -> Result<u64> {
        let counters = fs::read_to_string("/proc/thread-self/io")?;
        Ok(counters.split_whitespace().nth(1).context("no rchar")?.parse()?)
    };
    let before = read_bytes()?;
    let (engine, machine) = open(dir)?;
    Ok((engine, machine, read_bytes()? - before))
}

/// Returns the errors of a whole pass.
fn scrub(engine: &DiskEngine) -> Vec<Error> {
    let steps = std::iter::successors(engine.scrub(0), |step| engine.scrub(step.next));
    steps.filter_map(|step| step.error).collect()
}

fn flip(path: &Path, offset: usize) -> Result<()> {
    let mut bytes = fs::read(path)?;
    bytes[offset] ^= 1;
    Ok(fs::write(path, bytes)?)
}

#[test]
fn start_skips_old_values_and_caches_them_later() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let hash = fill(dir.path())?;
    let (_engine, mut machine, bytes) = measured_open(dir.path())?;
    assert!(bytes < KEYS * VALUE_BYTES / 7, "{bytes} bytes were read");
    assert_eq!(machine.hash_kv(0)??.0, hash);
    assert!(machine.cached_bytes() < KEYS * VALUE_BYTES / 10);
    while let Some(blocks) = machine.cold_blocks()? {
        machine.warm(&blocks);
    }
    assert!(machine.cached_bytes() > KEYS * VALUE_BYTES);
    let range = Range { key: "key7".into(), ..Range::default() };
    assert_eq!(machine.range(&range)??.kvs[0].value.trim_ascii(), b"7");
    Ok(())
}

#[test]
fn digests_are_only_a_cache() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let hash = fill(dir.path())?;
    let digest = |sequence: u64| dir.path().join(format!("{sequence:016x}.digest"));
    for sequence in (1..150).step_by(3) {
        flip(&digest(sequence), 3 * usize::try_from(sequence)?)?;
        fs::rename(digest(sequence + 1), digest(sequence + 2))?;
    }
    let (engine, machine, bytes) = measured_open(dir.path())?;
    assert!(bytes > KEYS * VALUE_BYTES / 2, "{bytes} bytes were read");
    assert_eq!((machine.hash_kv(0)??.0, scrub(&engine).len()), (hash, 0));
    drop((engine, machine));
    assert!(measured_open(dir.path())?.2 < KEYS * VALUE_BYTES / 7, "the scrub writes them again");
    Ok(())
}

#[test]
fn start_fails_once_a_scrub_or_a_read_has_found_corruption() -> Result<()> {
    for is_scrubbed in [true, false] {
        let dir = tempfile::tempdir()?;
        fill(dir.path())?;
        flip(&dir.path().join("0000000000000009.wal"), 9_000)?;
        let (engine, machine) = open(dir.path())?;
        let found = if is_scrubbed { scrub(&engine).pop() } else { machine.hash_kv(0).err() };
        drop((engine, machine));
        for error in [found, open(dir.path()).err()] {
            let error = error.context("the corruption went unnoticed")?;
            assert!(error.is_corruption() && error.to_string().contains("09.wal"), "{error}");
        }
    }
    Ok(())
}

//! Checks that flushed history does not stay in memory.
//!
//! This test has its own binary because it measures the resident size of the process.

use std::{fs, path::Path, sync::Arc};

use anyhow::{Context as _, Result};
use bytes::Bytes;
use tripod_storage::{
    Command,
    apply::{LastApplied, Options, StateMachine},
    command::Put,
    engine::{DiskEngine, Engine},
};

const KEYS: u64 = 1_000;
const PUTS: u64 = 128_000;
const VALUE_BYTES: usize = 1_000;
/// Puts per entry, and entries per flush of about 4 MB.
const BATCH: u64 = 100;
const ENTRIES_PER_FLUSH: u64 = 40;
/// Memory limit for 1 MB of values, 128 MB of history on disk, recent events and the store index.
/// sled's unused metrics add 21 MB unless its feature flag disables them.
const RESIDENT_MB_MAX: u64 = 64;

fn resident_mb() -> Result<u64> {
    let statm = fs::read_to_string("/proc/self/statm")?;
    let pages: u64 = statm.split(' ').nth(1).context("no second field")?.parse()?;
    Ok((pages * 4096) >> 20)
}

fn open(dir: &Path) -> Result<(Arc<DiskEngine>, StateMachine)> {
    let engine = Arc::new(DiskEngine::open(dir)?);
    let machine = StateMachine::open(engine.clone(), Options::default())?;
    Ok((engine, machine))
}

fn flush(engine: &DiskEngine, machine: &mut StateMachine) -> Result<()> {
    if let Some(flush) = machine.begin_flush() {
        flush.write(engine)?;
        machine.end_flush(flush);
    }
    Ok(())
}

fn put(number: u64) -> Command {
    Command::Put(Put {
        key: (number % KEYS).to_be_bytes().to_vec().into(),
        value: Bytes::from(vec![number.to_le_bytes()[0]; VALUE_BYTES]),
        ..Put::default()
    })
}

#[test]
fn history_is_not_resident_after_write_or_open() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let (engine, mut machine) = open(dir.path())?;
    for entry in 0..PUTS / BATCH {
        let commands = (0..BATCH).map(|i| put(entry * BATCH + i)).collect();
        machine.apply(LastApplied { index: entry + 1, payload: Bytes::new() }, commands)?;
        if entry % ENTRIES_PER_FLUSH == 0 {
            flush(&engine, &mut machine)?;
        }
    }
    flush(&engine, &mut machine)?;
    engine.sync()?;
    let after_writes = resident_mb()?;
    assert!(after_writes <= RESIDENT_MB_MAX, "{after_writes} MB after the writes");
    let revision = machine.revision();
    drop((machine, engine));

    let (_engine, machine) = open(dir.path())?;
    assert_eq!(machine.revision(), revision);
    let after_open = resident_mb()?;
    assert!(after_open <= RESIDENT_MB_MAX, "{after_open} MB after opening");
    Ok(())
}

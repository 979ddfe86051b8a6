//! Checks that a batch with many keys takes little memory. Compacting a long history writes one,
//! with a deletion vector for each block.
//!
//! This test has its own binary because it measures the peak resident size of the process.

use anyhow::{Context as _, Result};
use bytes::Bytes;
use tripod_storage::engine::{DiskEngine, Engine as _, WriteBatch};

const KEYS: u64 = 20_000;
const PEAK_MB_MAX: u64 = 40;

fn peak_resident_mb() -> Result<u64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find(|line| line.starts_with("VmHWM")).context("no VmHWM")?;
    Ok(line.split_whitespace().nth(1).context("no value")?.parse::<u64>()? >> 10)
}

#[test]
fn batch_with_many_keys_takes_little_memory() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let engine = DiskEngine::open(dir.path())?;
    let mut batch = WriteBatch::default();
    for number in 0..KEYS {
        batch.put(number.to_be_bytes().to_vec(), Bytes::from_static(b"v"));
    }
    engine.write(batch)?;
    let peak = peak_resident_mb()?;
    assert!(peak <= PEAK_MB_MAX, "{peak} MB at the peak");
    assert!(engine.get(&(KEYS - 1).to_be_bytes())?.is_some());
    Ok(())
}

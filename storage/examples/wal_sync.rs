//! Measures WAL write and sync latency on a disk: `wal_sync [dir] [batches]`.
//!
//! Writes batches of 16 KB (16 entries of 1000 bytes) and of one 256-byte entry, each followed by
//! `sync`, to the first segment, to preallocated segments and to recycled segments. The baseline
//! appends the same bytes to a plain file with fdatasync.
#![expect(clippy::print_stdout, reason = "benchmarks print their results")]
#![expect(clippy::disallowed_methods, reason = "benchmarks need the clock")]

use std::{error::Error, fs, io::Write as _, path::Path, time::Instant};

use tripod_storage::log::{Wal, WalOptions};

/// Prints the mean and percentiles of `micros`.
fn print_latencies(label: &str, mut micros: Vec<u128>) {
    micros.sort_unstable();
    let quantile =
        |permille: usize| micros.get(micros.len() * permille / 1000).copied().unwrap_or(0);
    let mean = micros.iter().sum::<u128>() / micros.len().max(1) as u128;
    println!(
        "{label:<44} mean {mean:>6} us, p50 {:>6}, p90 {:>6}, p99 {:>6}, max {:>7}",
        quantile(500),
        quantile(900),
        quantile(990),
        micros.last().copied().unwrap_or(0)
    );
}

struct Workload {
    wal: Wal,
    index: u64,
}

impl Workload {
    fn write_batches(
        &mut self,
        batches: usize,
        entries: u64,
        entry: &[u8],
        purge: bool,
    ) -> Result<Vec<u128>, Box<dyn Error>> {
        let mut micros = Vec::with_capacity(batches);
        for batch in 0..batches {
            let start = Instant::now();
            for _ in 0..entries {
                self.index += 1;
                self.wal.append(self.index, &[entry])?;
            }
            self.wal.sync()?;
            micros.push(start.elapsed().as_micros());
            if purge && batch % 1000 == 999 {
                self.wal.purge_to(self.index - 10, b"id")?;
                self.wal.sync()?;
            }
        }
        Ok(micros)
    }
}

fn append_to_file(dir: &Path, batches: usize, bytes: usize) -> Result<Vec<u128>, Box<dyn Error>> {
    let mut file = fs::File::create(dir.join("growing"))?;
    let batch = vec![7; bytes];
    let mut micros = Vec::with_capacity(batches);
    for _ in 0..batches {
        let start = Instant::now();
        file.write_all(&batch)?;
        file.sync_data()?;
        micros.push(start.elapsed().as_micros());
    }
    fs::remove_file(dir.join("growing"))?;
    Ok(micros)
}

fn main() -> Result<(), Box<dyn Error>> {
    let mut args = std::env::args().skip(1);
    let parent = args.next().unwrap_or_else(|| ".".to_owned());
    let batches = args.next().map_or(Ok(3000), |batches| batches.parse::<usize>())?;
    let dir = tempfile::tempdir_in(parent)?;
    let start = Instant::now();
    let wal = Wal::open(&dir.path().join("wal"), WalOptions::default())?;
    println!("a new log with a segment of 64 MB: {} ms", start.elapsed().as_millis());
    let mut workload = Workload { wal, index: 0 };
    let (entry, small) = ([7; 1000], [7; 256]);
    print_latencies("16 KB, first segment", workload.write_batches(batches, 16, &entry, false)?);
    print_latencies(
        "16 KB appended to a growing file",
        append_to_file(dir.path(), batches, 16 << 10)?,
    );
    print_latencies("one entry of 256 bytes", workload.write_batches(batches, 1, &small, false)?);
    print_latencies(
        "256 bytes appended to a growing file",
        append_to_file(dir.path(), batches, 256)?,
    );
    print_latencies(
        "16 KB, preallocated segments",
        workload.write_batches(3 * batches, 16, &entry, false)?,
    );
    print_latencies(
        "16 KB, purged and recycled every 16 MB",
        workload.write_batches(5 * batches, 16, &entry, true)?,
    );
    let bytes = workload.wal.size_bytes();
    drop(workload);
    let start = Instant::now();
    let wal = Wal::open(&dir.path().join("wal"), WalOptions::default())?;
    println!("reopened: {} MB of files, {} ms", bytes >> 20, start.elapsed().as_millis());
    drop(wal);
    Ok(())
}

//! Describes the machine on which a comparison ran.

use std::{
    fs::{self, File},
    io::Write,
    path::Path,
    process::Command,
    thread,
    time::{Instant, SystemTime, UNIX_EPOCH},
};

use serde::Serialize;

use super::Side;
use crate::stats::median;

/// Number of fdatasync calls to time.
const SYNC_SAMPLES: usize = 200;
/// Bytes written before each sync: one page, as for a small WAL record.
const SYNC_BYTES: usize = 4096;

/// Hardware, software versions and start time of a run.
#[derive(Clone, Debug, Serialize)]
pub struct Environment {
    /// Seconds since the Unix epoch.
    pub unix_time: u64,
    /// Start time as a UTC date.
    pub date: String,
    /// Number of cores available to this process.
    pub cores: usize,
    /// CPU model.
    pub cpu: String,
    /// Total system memory in bytes.
    pub memory_bytes: Option<u64>,
    /// Kernel release.
    pub kernel: String,
    /// One-minute load average at the start. Results are noisy if it exceeds the core count.
    pub load_average: Option<f64>,
    /// Device and type of the file system holding the data directories.
    pub disk: String,
    /// Median fdatasync latency after a 4 KiB append on that file system, in microseconds.
    pub fdatasync_us: Option<f64>,
    /// Version reported by each side.
    pub versions: Vec<(String, String)>,
    /// Random seed for keys and values.
    pub seed: u64,
    /// The command that was run.
    pub command: String,
}

impl Environment {
    pub(super) fn read(dir: &Path, sides: &[Side], seed: u64) -> Self {
        let unix_time =
            SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
        let file = |path: &str| fs::read_to_string(path).unwrap_or_default();
        let field = |text: &str, name: &str| {
            let line = text.lines().find_map(|line| line.strip_prefix(name));
            line.map(|rest| rest.trim_start_matches([':', ' ', '\t']).trim().to_owned())
        };
        let memory_kb = field(&file("/proc/meminfo"), "MemTotal")
            .and_then(|text| text.trim_end_matches(" kB").trim().parse::<u64>().ok());
        Self {
            unix_time,
            date: format_date(unix_time),
            cores: thread::available_parallelism().map_or(1, usize::from),
            cpu: field(&file("/proc/cpuinfo"), "model name").unwrap_or_default(),
            memory_bytes: memory_kb.map(|kb| kb * 1024),
            kernel: file("/proc/sys/kernel/osrelease").trim().to_owned(),
            load_average: file("/proc/loadavg").split(' ').next().and_then(|t| t.parse().ok()),
            disk: describe_disk(dir),
            fdatasync_us: fdatasync_us(dir),
            versions: sides.iter().map(|side| (side.name.into(), query_version(side))).collect(),
            seed,
            command: std::env::args_os()
                .map(tripod_common::text::shell_quote)
                .collect::<Vec<_>>()
                .join(" "),
        }
    }

    /// Returns whether the file system is in memory, where syncs are free and results do not
    /// represent a real disk.
    pub fn is_memory_backed(&self) -> bool {
        self.disk.contains("tmpfs") || self.disk.contains("ramfs")
    }
}

fn query_version(side: &Side) -> String {
    let output = Command::new(&side.binary).arg("--version").output();
    let text = output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned());
    let lines: Vec<String> =
        text.unwrap_or_default().lines().take(3).map(|line| line.trim().to_owned()).collect();
    if lines.is_empty() { "unknown".into() } else { lines.join(", ") }
}

/// Returns the device and type of the file system containing `dir`.
fn describe_disk(dir: &Path) -> String {
    let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    let _ = fs::create_dir_all(dir);
    let dir = dir.canonicalize().unwrap_or_else(|_| dir.to_owned());
    let mut best: Option<(usize, String)> = None;
    for line in mounts.lines() {
        let mut words = line.split(' ');
        let (Some(device), Some(mount_point), Some(kind)) =
            (words.next(), words.next(), words.next())
        else {
            continue;
        };
        if dir.starts_with(mount_point)
            && best.as_ref().is_none_or(|(length, _)| mount_point.len() >= *length)
        {
            best = Some((mount_point.len(), format!("{device} {kind}")));
        }
    }
    // A chroot may have no mount entry, so fall back to the file system type.
    best.map_or_else(|| filesystem_type(dir.as_path()), |(_, text)| text)
}

fn filesystem_type(dir: &Path) -> String {
    let output = Command::new("stat").args(["-f", "-c", "%T"]).arg(dir).output();
    let text = output.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned());
    text.ok().filter(|text| !text.is_empty()).unwrap_or_else(|| "unknown".into())
}

fn fdatasync_us(dir: &Path) -> Option<f64> {
    let path = dir.join(format!("sync-probe-{}", std::process::id()));
    let probe = || -> std::io::Result<Vec<f64>> {
        let mut file = File::create(&path)?;
        let mut times = Vec::with_capacity(SYNC_SAMPLES);
        for _ in 0..SYNC_SAMPLES {
            file.write_all(&[0x5a; SYNC_BYTES])?;
            let start = Instant::now();
            file.sync_data()?;
            times.push(start.elapsed().as_secs_f64() * 1e6);
        }
        Ok(times)
    };
    let times = probe();
    let _ = fs::remove_file(&path);
    median(&times.ok()?)
}

/// Formats a Unix timestamp as `YYYY-MM-DD hh:mm UTC` (proleptic Gregorian calendar).
fn format_date(unix_time: u64) -> String {
    let seconds = i64::try_from(unix_time).unwrap_or(i64::MAX);
    let time = jiff::Timestamp::from_second(seconds).unwrap_or(jiff::Timestamp::MAX);
    time.strftime("%Y-%m-%d %H:%M UTC").to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_dates() {
        let cases = [
            (0, "1970-01-01 00:00 UTC"),
            (951_782_400, "2000-02-29 00:00 UTC"),
            (1_709_251_199, "2024-02-29 23:59 UTC"),
            (1_735_689_600, "2025-01-01 00:00 UTC"),
            (4_102_444_799, "2099-12-31 23:59 UTC"),
        ];
        for (time, want) in cases {
            assert_eq!(format_date(time), want);
        }
    }

    #[test]
    fn reads_environment() {
        let dir = tempfile::tempdir().unwrap();
        let environment = Environment::read(dir.path(), &[], 7);
        assert!(environment.cores > 0 && !environment.kernel.is_empty());
        assert!(environment.fdatasync_us.is_some_and(|us| us > 0.0));
        assert_ne!(environment.disk, "unknown");
        assert_ne!(filesystem_type(dir.path()), "unknown");
    }
}

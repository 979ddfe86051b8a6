//! Process metrics from `/proc`. They are omitted on systems without it.

use std::fs;

use super::text::TextEncoder;

/// Clock ticks per second (`USER_HZ`), which is fixed in the Linux ABI.
const TICKS_PER_S: f64 = 100.0;

/// Process statistics. A value that could not be read is `None`.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Process {
    pub(super) cpu_s: Option<f64>,
    pub(super) started_unix_s: Option<f64>,
    pub(super) resident_bytes: Option<u64>,
    pub(super) virtual_bytes: Option<u64>,
    pub(super) virtual_max_bytes: Option<u64>,
    pub(super) fds_open: Option<u64>,
    pub(super) fds_max: Option<u64>,
    pub(super) threads: Option<u64>,
}

impl Process {
    /// Reads the current values.
    pub(super) fn read() -> Self {
        let text =
            |name: &str| fs::read_to_string(format!("/proc/self/{name}")).unwrap_or_default();
        let (stat, status, limits) = (text("stat"), text("status"), text("limits"));
        let system = fs::read_to_string("/proc/stat").unwrap_or_default();
        let boot = line_value(&system, "btime ").and_then(|value| value.parse::<f64>().ok());
        let times = Times::parse(&stat);
        // Exclude the descriptor used for the listing itself.
        let fds = fs::read_dir("/proc/self/fd").map(|list| list.count().saturating_sub(1));
        Self {
            cpu_s: times.map(|times| times.cpu_s),
            started_unix_s: times.zip(boot).map(|(times, boot)| boot + times.started_s),
            resident_bytes: kilobytes(&status, "VmRSS:"),
            virtual_bytes: kilobytes(&status, "VmSize:"),
            virtual_max_bytes: limit(&limits, "Max address space"),
            fds_open: fds.ok().and_then(|count| u64::try_from(count).ok()),
            fds_max: limit(&limits, "Max open files"),
            threads: line_value(&status, "Threads:").and_then(|value| value.parse().ok()),
        }
    }
}

/// Returns CPU seconds summed by thread name.
pub(super) fn thread_cpu_s() -> Vec<(String, f64)> {
    let mut threads = std::collections::BTreeMap::new();
    let Ok(tasks) = fs::read_dir("/proc/self/task") else { return Vec::new() };
    for task in tasks.flatten() {
        // Skip threads that have exited in the meantime.
        let Ok(stat) = fs::read_to_string(task.path().join("stat")) else { continue };
        if let Some((times, name)) = Times::parse(&stat).zip(thread_name(&stat)) {
            *threads.entry(name.to_owned()).or_insert(0.0) += times.cpu_s;
        }
    }
    threads.into_iter().collect()
}

/// Extracts the name in parentheses, which may itself contain parentheses.
fn thread_name(stat: &str) -> Option<&str> {
    let (_, rest) = stat.split_once('(')?;
    Some(rest.rsplit_once(')')?.0)
}

#[derive(Clone, Copy, Debug, PartialEq)]
struct Times {
    cpu_s: f64,
    /// Start time in seconds since boot.
    started_s: f64,
}

impl Times {
    /// Parses a `stat` line. Field indexes start after the name.
    fn parse(stat: &str) -> Option<Self> {
        let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_ascii_whitespace().collect();
        let number = |index: usize| fields.get(index)?.parse::<f64>().ok();
        let (user, system, started) = (number(11)?, number(12)?, number(19)?);
        Some(Self { cpu_s: (user + system) / TICKS_PER_S, started_s: started / TICKS_PER_S })
    }
}

/// Returns the rest of the first line that starts with `name`.
fn line_value<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(name)).map(str::trim)
}

fn kilobytes(status: &str, name: &str) -> Option<u64> {
    let value = line_value(status, name)?.strip_suffix("kB")?;
    Some(value.trim().parse::<u64>().ok()? * 1024)
}

/// Returns the soft limit `name`, or `u64::MAX` if it is unlimited.
fn limit(limits: &str, name: &str) -> Option<u64> {
    match line_value(limits, name)?.split_ascii_whitespace().next()? {
        "unlimited" => Some(u64::MAX),
        number => number.parse().ok(),
    }
}

/// Writes the standard Prometheus process metrics and per-thread CPU time.
pub(super) fn families(text: &mut TextEncoder) {
    let process = Process::read();
    let mut number = |name, kind, help, value: Option<String>| {
        if let Some(value) = value {
            text.family(name, kind, help).sample(&[], value);
        }
    };
    let integer = |value: Option<u64>| value.map(|value| value.to_string());
    let float = |value: Option<f64>| value.map(|value| value.to_string());
    number(
        "process_cpu_seconds_total",
        "counter",
        "CPU time of the process.",
        float(process.cpu_s),
    );
    number(
        "process_start_time_seconds",
        "gauge",
        "Process start time in Unix seconds.",
        float(process.started_unix_s),
    );
    number(
        "process_resident_memory_bytes",
        "gauge",
        "Resident memory.",
        integer(process.resident_bytes),
    );
    number(
        "process_virtual_memory_bytes",
        "gauge",
        "Virtual memory.",
        integer(process.virtual_bytes),
    );
    number(
        "process_virtual_memory_max_bytes",
        "gauge",
        "Virtual memory limit, or 2^64-1 if unlimited.",
        integer(process.virtual_max_bytes),
    );
    number("process_open_fds", "gauge", "Open file descriptors.", integer(process.fds_open));
    number("process_max_fds", "gauge", "Limit of open file descriptors.", integer(process.fds_max));
    number("os_fd_used", "gauge", "Open file descriptors.", integer(process.fds_open));
    number("os_fd_limit", "gauge", "Limit of open file descriptors.", integer(process.fds_max));
    number("tripod_threads", "gauge", "Threads of the process.", integer(process.threads));
    let threads = thread_cpu_s();
    if !threads.is_empty() {
        let mut family = text.family(
            "tripod_thread_cpu_seconds_total",
            "counter",
            "CPU time, summed by thread name.",
        );
        for (name, cpu_s) in &threads {
            family.sample(&[("thread", name)], cpu_s);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_stat_with_parentheses_in_name() {
        let stat = "42 (a) b (c) S 1 2 3 4 5 6 7 8 9 10 150 50 13 14 15 16 17 18 3000 20 21";
        assert_eq!(Times::parse(stat), Some(Times { cpu_s: 2.0, started_s: 30.0 }));
        assert_eq!(thread_name(stat), Some("a) b (c"));
        assert_eq!(Times::parse("42 (a) S 1"), None);
    }

    #[test]
    fn parses_limits_and_sizes() {
        let limits = "Limit  Soft Limit  Hard Limit  Units\nMax open files   1024   4096   files\nMax address space  unlimited  unlimited  bytes\n";
        assert_eq!(limit(limits, "Max open files"), Some(1024));
        assert_eq!(limit(limits, "Max address space"), Some(u64::MAX));
        assert_eq!(limit(limits, "Max locked memory"), None);
        assert_eq!(kilobytes("VmSize:\t  10 kB\nVmRSS:\t 2 kB\n", "VmRSS:"), Some(2048));
        assert_eq!(kilobytes("VmRSS:\t 2\n", "VmRSS:"), None);
    }
}

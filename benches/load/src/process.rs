//! Reads process CPU time and memory usage from `/proc`.
//!
//! See proc(5). All functions return `None` on systems other than Linux.

use std::{fs, time::Duration};

use serde::Serialize;

/// Clock ticks per second in `/proc/PID/stat`. `USER_HZ` is 100 on all current architectures,
/// regardless of the kernel's timer frequency.
const TICKS_PER_SECOND: u64 = 100;

/// Memory usage of a process, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub(crate) struct Memory {
    /// Total resident set size.
    pub(crate) resident_bytes: u64,
    /// Anonymous (not file-backed) resident memory.
    pub(crate) anonymous_bytes: u64,
    /// Peak resident set size.
    pub(crate) peak_bytes: u64,
}

/// Returns the user and system time of a process, including exited threads, with 10 ms resolution.
pub(crate) fn cpu_time(pid: u32) -> Option<Duration> {
    parse_stat(&fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)
}

fn parse_stat(stat: &str) -> Option<Duration> {
    // The parenthesized command name may contain any character, so count fields from its end.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let ticks = fields.get(11)?.parse::<u64>().ok()? + fields.get(12)?.parse::<u64>().ok()?;
    Some(Duration::from_millis(ticks * (1000 / TICKS_PER_SECOND)))
}

/// Returns the CPU time of the calling thread, with nanosecond resolution.
pub(crate) fn thread_cpu_time() -> Option<Duration> {
    let text = fs::read_to_string("/proc/thread-self/schedstat").ok()?;
    Some(Duration::from_nanos(text.split_whitespace().next()?.parse().ok()?))
}

/// Returns the memory usage of a process.
pub(crate) fn memory_usage(pid: u32) -> Option<Memory> {
    parse_status(&fs::read_to_string(format!("/proc/{pid}/status")).ok()?)
}

fn parse_status(status: &str) -> Option<Memory> {
    let bytes = |name: &str| -> Option<u64> {
        let line = status.lines().find_map(|line| line.strip_prefix(name))?;
        Some(line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok()? * 1024)
    };
    Some(Memory {
        resident_bytes: bytes("VmRSS:")?,
        anonymous_bytes: bytes("RssAnon:")?,
        peak_bytes: bytes("VmHWM:")?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_stat_with_parentheses_in_command() {
        let stat = "12 (a) b (c) S 1 12 12 0 -1 4194560 100 0 0 0 250 50 0 0 20 0 9 0 1 2 3";
        assert_eq!(parse_stat(stat), Some(Duration::from_secs(3)));
        assert_eq!(parse_stat("12 (a"), None);
    }

    #[test]
    fn parses_status_as_bytes() {
        let status = "Name:\tx\nVmHWM:\t  300 kB\nVmRSS:\t     200 kB\nRssAnon:\t 100 kB\n";
        let want =
            Memory { resident_bytes: 204_800, anonymous_bytes: 102_400, peak_bytes: 307_200 };
        assert_eq!(parse_status(status), Some(want));
        assert_eq!(parse_status("Name:\tx\n"), None);
    }

    #[test]
    fn reads_current_process() {
        assert!(cpu_time(std::process::id()).is_some());
        assert!(memory_usage(std::process::id()).is_some_and(|m| m.resident_bytes > 100_000));
        assert!(thread_cpu_time().is_some());
    }
}

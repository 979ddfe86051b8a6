//! `check perf` and `check datascale`: run etcd's standard workloads against a cluster.
//!
//! The workloads, pass criteria and messages match etcdctl. The progress bar is written to stderr.
//! Source: observed behavior of etcdctl 3.5.1.

mod load;
mod memory;

use std::time::Duration;

use clap::{Args, Subcommand};
use tripod::etcd::proto::etcdserverpb::{
    CompactionRequest, DefragmentRequest, DeleteRangeRequest, RangeRequest,
};

use self::load::Outcome;
use super::{
    Session,
    args::GlobalFlags,
    client::{Client, Retry},
    exit::{BAD_FEATURE, Exit, FAILED, INVALID_INPUT},
};

/// Bytes per megabyte, as defined by etcdctl.
const MEGABYTE: f64 = 1024.0 * 1024.0;
/// Maximum passing put latency, in seconds.
const SLOWEST_MAX_S: f64 = 0.5;
/// Maximum passing latency standard deviation, in seconds.
const STDDEV_MAX_S: f64 = 0.1;
/// Throughput must exceed this fraction of the target rate.
const RATE_RATIO_MIN: f64 = 0.9;

#[derive(Debug, Subcommand)]
pub(super) enum CheckCommand {
    /// Check the cluster's write throughput and latency
    Perf {
        #[command(flatten)]
        args: CheckArgs,
        /// Prefix of the keys written
        #[arg(long, default_value = "/etcdctl-check-perf/")]
        prefix: String,
        /// Duration of the workload
        #[arg(long, default_value_t = 60, hide = true, value_name = "SECONDS")]
        seconds: u64,
    },
    /// Measure how much memory a data set uses on the first endpoint
    Datascale {
        #[command(flatten)]
        args: CheckArgs,
        /// Prefix of the keys written
        #[arg(long, default_value = "/etcdctl-check-datascale/")]
        prefix: String,
        /// Override the workload's number of keys
        #[arg(long, hide = true, value_name = "N")]
        keys: Option<u64>,
    },
}

/// Flags shared by both checks.
#[derive(Debug, Args)]
pub(super) struct CheckArgs {
    /// Workload size: s (small), m (medium), l (large) or xl (xLarge)
    #[arg(long, default_value = "s")]
    load: String,
    /// Compact to the latest revision after the check
    #[arg(long)]
    auto_compact: bool,
    /// Defragment the endpoints after the check
    #[arg(long)]
    auto_defrag: bool,
}

impl CheckArgs {
    /// Returns the entry of `sizes` selected by `--load`.
    fn select_size<T: Copy>(&self, sizes: [T; 4]) -> Result<T, Exit> {
        let index = match self.load.as_str() {
            "s" | "small" => 0,
            "m" | "medium" => 1,
            "l" | "large" => 2,
            "xl" | "xLarge" => 3,
            other => return Err(Exit::new(BAD_FEATURE, format!("unknown load option {other}"))),
        };
        Ok(sizes[index])
    }
}

/// Runs a `check` subcommand.
pub(super) async fn run(
    session: &Session,
    global: &GlobalFlags,
    command: CheckCommand,
) -> Result<(), Exit> {
    match command {
        CheckCommand::Perf { args, prefix, seconds } => {
            let (rate, clients) =
                args.select_size([(150, 50), (1000, 200), (8000, 500), (15_000, 1000)])?;
            if !is_empty(&session.client, &prefix).await? {
                let text = format!(
                    "prefix {prefix:?} has keys. Delete with 'etcdctl del --prefix {prefix}' first"
                );
                return Err(Exit::new(INVALID_INPUT, text));
            }
            let load = load::Load {
                prefix: &prefix,
                clients,
                key_bytes: 256,
                value_bytes: 1024,
                pace: load::Pace::Rate { per_s: rate, duration: Duration::from_secs(seconds) },
            };
            let outcome = load::put(session, global, &load).await?;
            clean_up(session, global, &args, &prefix).await?;
            let (text, passed) = perf_report(&outcome, f64::from(rate));
            super::write(text.as_bytes())?;
            if passed { Ok(()) } else { Err(Exit::silent(FAILED)) }
        }
        CheckCommand::Datascale { args, prefix, keys } => {
            let sizes = [(10_000, 50), (100_000, 200), (1_000_000, 500), (3_000_000, 1000)];
            let (default_count, clients) = args.select_size(sizes)?;
            let count = keys.unwrap_or(default_count);
            if !is_empty(&session.client, &prefix).await? {
                let text = format!(
                    "prefix {prefix:?} has keys. Delete with etcdctl del --prefix {prefix} first"
                );
                return Err(Exit::new(INVALID_INPUT, text));
            }
            let unreadable = |when: &str| {
                let text = format!(
                    "FAIL: Could not read process_resident_memory_bytes {when} the put operations.\n"
                );
                super::write(text.as_bytes()).and(Err(Exit::silent(FAILED)))
            };
            let endpoint = global.endpoints.first().map_or("", String::as_str);
            let Some(before) = memory::resident_bytes(global, endpoint).await? else {
                return unreadable("before");
            };
            let text = format!(
                "Start data scale check for work load [{count} key-value pairs, 1024 bytes per \
                 key-value, {clients} concurrent clients].\n"
            );
            super::write(text.as_bytes())?;
            let load = load::Load {
                prefix: &prefix,
                clients,
                key_bytes: 512,
                value_bytes: 512,
                pace: load::Pace::Count(count),
            };
            let outcome = load::put(session, global, &load).await?;
            let after = memory::resident_bytes(global, endpoint).await?;
            clean_up(session, global, &args, &prefix).await?;
            let Some(after) = after else { return unreadable("after") };
            let (text, passed) = datascale_report(&outcome, (after - before) / MEGABYTE);
            super::write(text.as_bytes())?;
            if passed { Ok(()) } else { Err(Exit::silent(FAILED)) }
        }
    }
}

/// Formats the workload's errors, if any.
fn format_errors(outcome: &Outcome) -> Option<String> {
    if outcome.errors.is_empty() {
        return None;
    }
    let lines = outcome.errors.iter().map(|(error, n)| format!("FAIL: ERROR({error}) -> {n}\n"));
    Some(format!("FAIL: too many errors\n{}", lines.collect::<String>()))
}

/// Returns etcdctl's report for a target of `rate` puts per second, and whether the check passed.
fn perf_report(outcome: &Outcome, rate: f64) -> (String, bool) {
    let errors = format_errors(outcome);
    let throughput = outcome.throughput();
    let (slowest, stddev) = (outcome.slowest_s(), outcome.stddev_s());
    // etcdctl prints the next higher integer.
    let rounded = throughput.floor() + 1.0;
    let checks = [
        if throughput / rate <= RATE_RATIO_MIN {
            Err(format!("FAIL: Throughput too low: {rounded} writes/s\n"))
        } else {
            Ok(format!("PASS: Throughput is {rounded} writes/s\n"))
        },
        if slowest > SLOWEST_MAX_S {
            Err(format!("Slowest request took too long: {slowest:.6}s\n"))
        } else {
            Ok(format!("PASS: Slowest request took {slowest:.6}s\n"))
        },
        if stddev > STDDEV_MAX_S {
            Err(format!("Stddev too high: {stddev:.6}s\n"))
        } else {
            Ok(format!("PASS: Stddev is {stddev:.6}s\n"))
        },
    ];
    let passed = errors.is_none() && checks.iter().all(Result::is_ok);
    let mut text = errors.unwrap_or_default();
    for Ok(line) | Err(line) in checks {
        text.push_str(&line);
    }
    text.push_str(if passed { "PASS\n" } else { "FAIL\n" });
    (text, passed)
}

/// Returns etcdctl's memory usage report, and whether the check passed.
fn datascale_report(outcome: &Outcome, megabytes: f64) -> (String, bool) {
    match format_errors(outcome) {
        Some(text) => (text, false),
        None => (format!("PASS: Approximate system memory used : {megabytes:.2} MB.\n"), true),
    }
}

/// Returns whether no key has the given prefix.
async fn is_empty(client: &Client, prefix: &str) -> Result<bool, Exit> {
    let request = RangeRequest {
        key: prefix.to_owned().into(),
        range_end: prefix_end(prefix).into(),
        limit: 1,
        ..RangeRequest::default()
    };
    let response = client.call(Retry::Allowed, &request).await?;
    Ok(response.count == 0)
}

/// Deletes the workload's keys, then compacts and defragments if requested.
async fn clean_up(
    session: &Session,
    global: &GlobalFlags,
    args: &CheckArgs,
    prefix: &str,
) -> Result<(), Exit> {
    let request = DeleteRangeRequest {
        key: prefix.to_owned().into(),
        range_end: prefix_end(prefix).into(),
        prev_kv: false,
    };
    let deleted = session.client.call(Retry::Never, &request).await?;
    let revision = deleted.header.map_or(0, |header| header.revision);
    if args.auto_compact {
        super::write(format!("Compacting with revision {revision}\n").as_bytes())?;
        let request = CompactionRequest { revision, physical: true };
        session.client.call(Retry::Never, &request).await?;
        super::write(format!("Compacted with revision {revision}\n").as_bytes())?;
    }
    if args.auto_defrag {
        for endpoint in &global.endpoints {
            super::write(format!("Defragmenting {endpoint:?}\n").as_bytes())?;
            let client = session.client.for_endpoint(global, endpoint)?;
            client.call(Retry::Never, &DefragmentRequest {}).await?;
            super::write(format!("Defragmented {endpoint:?}\n").as_bytes())?;
        }
    }
    Ok(())
}

/// Returns the range end for `prefix`, or `\0` (unbounded) if it has no successor.
fn prefix_end(prefix: &str) -> Vec<u8> {
    let mut end = prefix.as_bytes().to_vec();
    while let Some(last) = end.pop() {
        if let Some(next) = last.checked_add(1) {
            end.push(next);
            return end;
        }
    }
    vec![0]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn outcome(millis: &[u64], seconds: u64, errors: &[&str]) -> Outcome {
        let mut outcome = Outcome::default();
        for &latency_ms in millis {
            outcome.add(Duration::from_millis(latency_ms), None);
        }
        for error in errors {
            outcome.add(Duration::ZERO, Some((*error).to_owned()));
        }
        outcome.elapsed = Duration::from_secs(seconds);
        outcome
    }

    #[test]
    fn reports_match_etcdctl() {
        let good = outcome(&[10; 150], 1, &[]);
        let want = "PASS: Throughput is 151 writes/s\nPASS: Slowest request took 0.010000s\n\
                    PASS: Stddev is 0.000000s\nPASS\n";
        assert_eq!(perf_report(&good, 150.0), (want.to_owned(), true));
        let slow = outcome(&[1, 900], 1, &["boom", "boom"]);
        let want = "FAIL: too many errors\nFAIL: ERROR(boom) -> 2\n\
                    FAIL: Throughput too low: 3 writes/s\n\
                    Slowest request took too long: 0.900000s\nStddev too high: 0.449500s\nFAIL\n";
        assert_eq!(perf_report(&slow, 150.0), (want.to_owned(), false));
        let memory = "PASS: Approximate system memory used : 48.67 MB.\n";
        assert_eq!(datascale_report(&good, 48.671), (memory.to_owned(), true));
        assert!(!datascale_report(&slow, 1.0).1);
    }

    #[test]
    fn computes_prefix_end() {
        let cases: [(&str, &[u8]); 3] = [("/a/", b"/a0"), ("a", b"b"), ("", &[0])];
        for (prefix, want) in cases {
            assert_eq!(prefix_end(prefix), want, "{prefix}");
        }
    }
}

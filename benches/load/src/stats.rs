//! Latency and failure statistics, and the summary of a run.

use std::{collections::BTreeMap, time::Duration};

use hdrhistogram::Histogram;
use serde::Serialize;

use super::{
    plan::{Op, Plan, Protocol},
    verify::Verification,
    wire::{Failure, Outcome},
};

/// Largest recordable latency. Higher values are clamped.
const LATENCY_NS_MAX: u64 = 120_000_000_000;
/// Significant digits of the latency histogram.
const LATENCY_DIGITS: u8 = 3;
/// Maximum number of distinct failure kinds. Further kinds are counted as "other".
const FAILURE_KINDS_MAX: usize = 32;

/// Statistics collected by one thread.
#[derive(Debug)]
pub(crate) struct ThreadStats {
    /// Latency of successful measured requests, in nanoseconds.
    latency: Histogram<u64>,
    /// Measured requests that succeeded.
    pub(crate) succeeded: u64,
    /// Requests that failed at any time, by kind: count and an example.
    failures: BTreeMap<String, (u64, String)>,
    /// Reads whose response was too short to contain a value.
    pub(crate) short_reads: u64,
    /// Number of connections lost.
    pub(crate) connections_lost: u64,
}

impl Default for ThreadStats {
    fn default() -> Self {
        let latency = Histogram::new_with_bounds(1_000, LATENCY_NS_MAX, LATENCY_DIGITS)
            .expect("histogram bounds are valid");
        Self {
            latency,
            succeeded: 0,
            failures: BTreeMap::new(),
            short_reads: 0,
            connections_lost: 0,
        }
    }
}

impl ThreadStats {
    /// Records a successful request within the measurement window.
    pub(crate) fn record_success(&mut self, latency: Duration) {
        self.succeeded += 1;
        self.latency.saturating_record(u64::try_from(latency.as_nanos()).unwrap_or(LATENCY_NS_MAX));
    }

    /// Records `outcome` if it is a failure.
    pub(crate) fn record_outcome(&mut self, outcome: &Outcome) {
        if let Err(failure) = outcome {
            let kind = match failure.as_ref() {
                Failure::Grpc(code, _) => format!("grpc-status {code}"),
                Failure::Http(status, _) => format!("HTTP status {status}"),
                Failure::Reset(code) => format!("stream reset {code}"),
                Failure::MissingStatus => "no status".into(),
            };
            self.record_failure(kind, 1, failure);
        }
    }

    /// Records `count` failures of the given kind.
    pub(crate) fn record_failure(&mut self, kind: String, count: u64, example: &impl ToString) {
        let full = self.failures.len() >= FAILURE_KINDS_MAX && !self.failures.contains_key(&kind);
        let kind = if full { "other".into() } else { kind };
        let entry = self.failures.entry(kind).or_insert_with(|| (0, example.to_string()));
        entry.0 += count;
    }

    /// Merges another thread's statistics into these.
    pub(crate) fn merge(&mut self, other: Self) {
        self.latency.add(&other.latency).expect("all histograms have the same bounds");
        self.succeeded += other.succeeded;
        self.short_reads += other.short_reads;
        self.connections_lost += other.connections_lost;
        for (kind, (count, example)) in other.failures {
            self.record_failure(kind, count, &example);
        }
    }

    fn failure_counts(&self) -> Vec<FailureCount> {
        self.failures
            .iter()
            .map(|(kind, (count, example))| FailureCount {
                kind: kind.clone(),
                count: *count,
                example: example.clone(),
            })
            .collect()
    }

    /// Returns the latency percentiles of successful requests.
    pub(crate) fn latencies(&self) -> Latency {
        let us = |ns: u64| Duration::from_nanos(ns).as_secs_f64() * 1e6;
        let percentile = |quantile| us(self.latency.value_at_quantile(quantile));
        Latency {
            p50: percentile(0.5),
            p90: percentile(0.9),
            p99: percentile(0.99),
            p99_9: percentile(0.999),
            max: us(self.latency.max()),
            mean: self.latency.mean() / 1e3,
        }
    }
}

/// Failures of one kind.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct FailureCount {
    /// The failure kind.
    pub kind: String,
    /// Number of occurrences.
    pub count: u64,
    /// Message of the first occurrence.
    pub example: String,
}

/// Latencies of successful requests in microseconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
#[expect(missing_docs, reason = "the field names are self-explanatory")]
pub struct Latency {
    pub p50: f64,
    pub p90: f64,
    pub p99: f64,
    pub p99_9: f64,
    pub max: f64,
    pub mean: f64,
}

/// The results of a run.
#[derive(Clone, Debug, Serialize)]
pub struct Summary {
    /// The benchmarked operation.
    pub op: Op,
    /// Client protocol.
    pub protocol: Protocol,
    /// Target endpoints.
    pub endpoints: Vec<String>,
    /// Number of clients, each with one request in flight.
    pub clients: usize,
    /// Number of connections.
    pub connections: usize,
    /// Number of load generator threads.
    pub threads: usize,
    /// Number of keys.
    pub key_space: u64,
    /// Size of a value in bytes.
    pub value_bytes: usize,
    /// Whether keys were sequential.
    pub sequential: bool,
    /// Random seed for keys and values.
    pub seed: u64,
    /// Length of the measurement window in seconds.
    pub seconds: f64,
    /// Requests that succeeded in the window.
    pub requests: u64,
    /// Successful requests per second.
    pub per_second: f64,
    /// Latency of successful requests, in microseconds.
    pub latency_us: Latency,
    /// Requests that failed, warm-up included.
    pub failed: u64,
    /// Failures by kind.
    pub failures: Vec<FailureCount>,
    /// Reads whose response was too short to contain a value.
    pub short_reads: u64,
    /// Number of connections lost.
    pub connections_lost: u64,
    /// CPU time of the load threads per request in microseconds, if the OS reports it.
    pub client_cpu_us_per_request: Option<f64>,
    /// Result of reading back the written data.
    pub verification: Option<Verification>,
}

impl Summary {
    /// Builds a summary from the merged thread statistics.
    pub(crate) fn new(
        plan: &Plan,
        stats: &ThreadStats,
        window: Duration,
        cpu: Option<Duration>,
    ) -> Self {
        let seconds = window.as_secs_f64();
        #[expect(clippy::cast_precision_loss, reason = "counts are far below 2^52")]
        let requests = stats.succeeded as f64;
        let failures = stats.failure_counts();
        Self {
            op: plan.op,
            protocol: plan.protocol,
            endpoints: plan.endpoints.clone(),
            clients: plan.clients,
            connections: plan.connection_count(),
            threads: plan.thread_count(),
            key_space: plan.key_space,
            value_bytes: plan.value_bytes,
            sequential: plan.sequential,
            seed: plan.seed,
            seconds,
            requests: stats.succeeded,
            per_second: if seconds > 0.0 { requests / seconds } else { 0.0 },
            latency_us: stats.latencies(),
            failed: failures.iter().map(|f| f.count).sum(),
            failures,
            short_reads: stats.short_reads,
            connections_lost: stats.connections_lost,
            client_cpu_us_per_request: cpu
                .filter(|_| stats.succeeded > 0)
                .map(|cpu| cpu.as_secs_f64() * 1e6 / requests),
            verification: None,
        }
    }

    /// Returns whether the run had no problems that make its results unreliable.
    pub fn is_clean(&self) -> bool {
        self.failed == 0
            && self.short_reads == 0
            && self.connections_lost == 0
            && self.verification.as_ref().is_none_or(|v| v.mismatches == 0)
    }

    /// Describes each problem that keeps the run from being [clean](Self::is_clean).
    pub fn problems(&self) -> Vec<String> {
        let mut problems: Vec<String> = self
            .failures
            .iter()
            .map(|FailureCount { kind, count, example }| format!("{count} x {kind} ({example})"))
            .collect();
        if self.short_reads > 0 {
            problems.push(format!("{} reads found no value", self.short_reads));
        }
        if self.connections_lost > 0 {
            problems.push(format!("{} connections lost", self.connections_lost));
        }
        if let Some(verified) = self.verification.as_ref().filter(|v| v.mismatches > 0) {
            let example = verified.example.as_deref().unwrap_or_default();
            problems.push(format!("{} wrong values read back ({example})", verified.mismatches));
        }
        problems
    }
}

/// Returns the median of the finite values, averaging the middle two for an even count.
pub(crate) fn median(values: &[f64]) -> Option<f64> {
    let mut sorted: Vec<f64> = values.iter().copied().filter(|v| v.is_finite()).collect();
    sorted.sort_by(f64::total_cmp);
    let middle = sorted.len() / 2;
    match sorted.len() {
        0 => None,
        n if n % 2 == 1 => Some(sorted[middle]),
        _ => Some(f64::midpoint(sorted[middle - 1], sorted[middle])),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn median_of_odd_even_and_no_values() {
        let cases: [(&[f64], Option<f64>); 5] = [
            (&[], None),
            (&[3.0], Some(3.0)),
            (&[9.0, 1.0, 5.0], Some(5.0)),
            (&[4.0, 1.0, 2.0, 100.0], Some(3.0)),
            (&[f64::NAN, 2.0], Some(2.0)),
        ];
        for (values, want) in cases {
            assert_eq!(median(values), want, "{values:?}");
        }
    }

    #[test]
    fn summarizes_merged_stats() {
        let (mut a, mut b) = (ThreadStats::default(), ThreadStats::default());
        for ms in 1..=500 {
            a.record_success(Duration::from_millis(ms));
            b.record_success(Duration::from_millis(500 + ms));
        }
        b.record_outcome(&Err(Box::new(Failure::Grpc(14, "first".into()))));
        a.record_outcome(&Err(Box::new(Failure::Grpc(14, "second".into()))));
        a.record_outcome(&Err(Box::new(Failure::Reset(7))));
        a.record_outcome(&Ok(()));
        a.merge(b);
        let summary = Summary::new(
            &Plan::default(),
            &a,
            Duration::from_secs(2),
            Some(Duration::from_millis(5)),
        );
        let assert_close =
            |got: f64, want: f64| assert!((got - want).abs() < want * 0.002, "{got} {want}");
        assert_close(summary.latency_us.p50, 500_000.0);
        assert_close(summary.latency_us.p90, 900_000.0);
        assert_close(summary.latency_us.p99_9, 999_000.0);
        assert_close(summary.latency_us.max, 1_000_000.0);
        assert_close(summary.per_second, 500.0);
        assert_close(summary.client_cpu_us_per_request.unwrap(), 5.0);
        assert_eq!(summary.failed, 3);
        assert_eq!(
            (summary.failures[0].count, summary.failures[0].kind.as_str()),
            (2, "grpc-status 14")
        );
        assert!(!summary.is_clean());
    }

    #[test]
    fn failure_kinds_are_bounded() {
        let mut stats = ThreadStats::default();
        for code in 0..1000 {
            stats.record_outcome(&Err(Box::new(Failure::Reset(code))));
        }
        let failed = stats.failure_counts();
        assert!(failed.len() <= FAILURE_KINDS_MAX + 1);
        assert_eq!(failed.iter().map(|f| f.count).sum::<u64>(), 1000);
    }
}

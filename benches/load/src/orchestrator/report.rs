//! The results of one run, and the comparison of two sizes.

use std::{fmt::Write as _, time::Duration};

use tripod_common::table;

use super::probes::{CREATE, GET, Probes};

/// Resolution of the CPU time in `/proc`. A shorter phase counts as this long.
const CPU_TICK: Duration = Duration::from_millis(10);

fn ms(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}

/// Returns a percentile of ascending latencies, in milliseconds.
fn percentile(latencies: &[Duration], percent: usize) -> f64 {
    let rank = (latencies.len() * percent).div_ceil(100);
    ms(latencies.get(rank.saturating_sub(1)).copied().unwrap_or_default())
}

/// The server's CPU time for one kind of change.
#[derive(Clone, Copy, Debug)]
pub struct Cost {
    /// What changed, such as "node update".
    pub change: &'static str,
    /// Number of changes.
    pub count: usize,
    /// CPU time from the first change until the server was idle. `None` without `/proc`.
    pub cpu: Option<Duration>,
}

impl Cost {
    /// Returns the CPU time per change in milliseconds.
    fn each_ms(&self) -> Option<f64> {
        Some(ms(self.cpu?.max(CPU_TICK)) / self.count as f64)
    }

    pub(super) fn format_ms(&self) -> String {
        self.each_ms().map_or_else(|| "-".to_owned(), |ms| format!("{ms:.3}"))
    }
}

/// Benchmark results.
#[derive(Debug)]
pub struct Report {
    /// Number of nodes.
    pub nodes: usize,
    /// Number of pods in Deployments.
    pub pods: usize,
    /// Time until all pods were bound.
    pub bound: Duration,
    /// Time until all pods were running.
    pub running: Duration,
    /// Time from the start of a leadership transfer until the new leader had bound a pod.
    pub takeover: Duration,
    /// CPU time by kind of change.
    pub costs: Vec<Cost>,
    /// How often the server ended a node's watch.
    pub watch_restarts: usize,
    /// The member's final and peak resident memory, in bytes.
    pub memory: Option<(u64, u64)>,
    pub(super) probes: Probes,
}

impl Report {
    /// Returns the probe with the highest p99 latency, and that latency in milliseconds.
    #[must_use]
    pub fn slowest(&self) -> (&'static str, f64) {
        let p99 = self.probes.0.iter().map(|(operation, all)| (*operation, percentile(all, 99)));
        p99.max_by(|a, b| a.1.total_cmp(&b.1)).unwrap_or_default()
    }

    /// Formats the report as text.
    #[must_use]
    pub fn to_text(&self) -> String {
        let cost = |cost: &Cost| vec![cost.change.into(), cost.count.to_string(), cost.format_ms()];
        let costs: Vec<Vec<String>> = self.costs.iter().map(cost).collect();
        let latency = |(operation, all): (&&str, &Vec<Duration>)| {
            let percentiles = [50, 99, 100].map(|at| format!("{:.1}", percentile(all, at)));
            [(*operation).to_owned(), all.len().to_string()]
                .into_iter()
                .chain(percentiles)
                .collect()
        };
        let latencies: Vec<Vec<String>> = self.probes.0.iter().map(latency).collect();
        let single = [GET, CREATE].into_iter().filter_map(|operation| self.probes.0.get(operation));
        let mut text = format!(
            "{} pods on {} nodes\n\n{}\n\n{}\n\n\
             all bound after {:.2} s ({:.0} pods/s), all running after {:.2} s\n\
             single-object API p99: {:.1} ms; node watches restarted: {}\n\
             a new leader binds a pod after {:.2} s\n",
            self.pods,
            self.nodes,
            table::table(&["change", "count", "server CPU ms each"], &costs),
            table::table(
                &["API call under load", "requests", "p50 ms", "p99 ms", "max ms"],
                &latencies
            ),
            self.bound.as_secs_f64(),
            self.pods as f64 / self.bound.as_secs_f64(),
            self.running.as_secs_f64(),
            single.map(|all| percentile(all, 99)).fold(0.0, f64::max),
            self.watch_restarts,
            self.takeover.as_secs_f64(),
        );
        if let Some((resident, peak)) = self.memory {
            let _ =
                writeln!(text, "server: {} MB resident, {} MB peak", resident >> 20, peak >> 20);
        }
        text
    }
}

/// Compares the CPU time per change at two cluster sizes.
#[derive(Clone, Copy, Debug)]
pub struct Scaling<'a> {
    /// The run on the smaller cluster.
    pub small: &'a Report,
    /// The run on the larger cluster.
    pub large: &'a Report,
}

impl Scaling<'_> {
    fn ratios(&self) -> impl Iterator<Item = (&Cost, &Cost, f64)> {
        let pairs = self.small.costs.iter().zip(&self.large.costs);
        pairs.filter_map(|(small, large)| Some((small, large, large.each_ms()? / small.each_ms()?)))
    }

    /// Returns the change whose cost grew most and its ratio, or `None` if CPU time is unknown.
    #[must_use]
    pub fn worst(&self) -> Option<(&'static str, f64)> {
        let ratios = self.ratios().map(|(small, _, ratio)| (small.change, ratio));
        ratios.max_by(|a, b| a.1.total_cmp(&b.1))
    }

    /// Formats the ratios as a table.
    #[must_use]
    pub fn to_text(&self) -> String {
        let row = |(small, large, ratio): (&Cost, &Cost, f64)| {
            vec![small.change.into(), small.format_ms(), large.format_ms(), format!("{ratio:.2}")]
        };
        let [small, large] = [self.small, self.large].map(|run| format!("{} nodes", run.nodes));
        let rows: Vec<Vec<String>> = self.ratios().map(row).collect();
        table::table(&["server CPU ms per", &small, &large, "ratio"], &rows)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratios_compare_cpu_time_per_change() {
        let report = |costs: [(usize, u64); 2]| {
            let cost = |(change, (count, ms))| Cost {
                change,
                count,
                cpu: Some(Duration::from_millis(ms)),
            };
            Report {
                nodes: 1,
                pods: 1,
                bound: Duration::ZERO,
                running: Duration::ZERO,
                takeover: Duration::ZERO,
                costs: ["pod", "Service"].into_iter().zip(costs).map(cost).collect(),
                watch_restarts: 0,
                memory: None,
                probes: Probes::default(),
            }
        };
        let small = report([(100, 1000), (10, 1000)]);
        let large = report([(1000, 15_000), (10, 3000)]);
        assert_eq!(Scaling { small: &small, large: &large }.worst(), Some(("Service", 3.0)));
    }
}

//! Aggregates samples into medians and ratios and formats the report.

use serde::Serialize;
use tripod_common::table;

use super::{
    Comparison, Environment, Sample,
    rows::{Group, Row, RowOp},
};
use crate::{output::format_thousands, stats::median};

/// Index of the baseline's samples in [`RowResult::sides`].
const BASELINE: usize = 0;
/// Index of the candidate's samples.
const CANDIDATE: usize = 1;

/// The outcome of a comparison.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// The environment of the run.
    pub environment: Environment,
    /// Name of the baseline: etcd or an earlier build.
    pub reference: &'static str,
    /// Number of rounds requested.
    pub rounds: usize,
    /// Seconds measured per load row.
    pub seconds: f64,
    /// Results by row.
    pub rows: Vec<RowResult>,
}

/// One row with all its samples.
#[derive(Clone, Debug, Serialize)]
pub struct RowResult {
    /// The benchmark configuration.
    #[serde(flatten)]
    pub row: Row,
    /// Unit of the values.
    pub unit: &'static str,
    /// Whether a larger value is better.
    #[serde(rename = "more_is_better")]
    pub higher_is_better: bool,
    /// Statistics for the baseline and the candidate, in that order.
    pub sides: [SideStats; 2],
    /// Median, minimum and maximum of the per-round candidate / baseline ratios.
    pub ratio: Option<[f64; 3]>,
    /// The same ratios for server CPU time per request. On a shared machine this is more reliable
    /// than throughput, because it excludes other processes.
    pub server_cpu_ratio: Option<[f64; 3]>,
}

/// Statistics for one side of a row.
#[derive(Clone, Debug, Default, Serialize)]
pub struct SideStats {
    /// Median of the values.
    pub median: Option<f64>,
    /// Median of the median latencies, in microseconds.
    pub p50_us: Option<f64>,
    /// Median of the 99th percentiles, in microseconds.
    pub p99_us: Option<f64>,
    /// Median server CPU time per request, in microseconds.
    pub server_cpu_us: Option<f64>,
    /// Median load generator CPU time per request, in microseconds.
    pub client_cpu_us: Option<f64>,
    /// Medians of the additional metrics, by name.
    #[serde(rename = "more")]
    pub extra_metrics: Vec<(&'static str, f64)>,
    /// Number of samples with problems.
    #[serde(rename = "faulty")]
    pub unreliable: usize,
    /// All samples.
    pub samples: Vec<Sample>,
}

impl SideStats {
    fn add(&mut self, sample: Sample) {
        self.samples.push(sample);
        let median_by = |value: &dyn Fn(&Sample) -> Option<f64>| {
            median(&self.samples.iter().filter_map(value).collect::<Vec<_>>())
        };
        self.median = median_by(&|s| Some(s.value));
        self.p50_us = median_by(&|s| s.p50_us);
        self.p99_us = median_by(&|s| s.p99_us);
        self.server_cpu_us = median_by(&|s| s.server_cpu_us);
        self.client_cpu_us = median_by(&|s| s.client_cpu_us);
        let names: Vec<&'static str> = self
            .samples
            .first()
            .map(|s| s.extra_metrics.iter().map(|m| m.0).collect())
            .unwrap_or_default();
        let find_metric =
            |s: &Sample, name| s.extra_metrics.iter().find(|m| m.0 == name).map(|m| m.1);
        self.extra_metrics = names
            .into_iter()
            .filter_map(|name| Some((name, median_by(&|s| find_metric(s, name))?)))
            .collect();
        self.unreliable = self.samples.iter().filter(|s| !s.problems.is_empty()).count();
    }
}

impl Report {
    pub(super) fn new(
        environment: Environment,
        comparison: &Comparison,
        reference: &'static str,
        groups: &[Group],
    ) -> Self {
        let empty_result = |row: &Row| {
            let (unit, higher_is_better) = row.op.unit();
            RowResult {
                row: row.clone(),
                unit,
                higher_is_better,
                sides: Default::default(),
                ratio: None,
                server_cpu_ratio: None,
            }
        };
        Self {
            environment,
            reference,
            rounds: comparison.rounds,
            seconds: comparison.duration.as_secs_f64(),
            rows: groups.iter().flat_map(|group| &group.rows).map(empty_result).collect(),
        }
    }

    pub(super) fn add(&mut self, row: &Row, side: usize, sample: Sample) {
        let Some(result) = self.rows.iter_mut().find(|result| result.row == *row) else { return };
        result.sides[side].add(sample);
        let [baseline, candidate] = &result.sides;
        let per_round =
            |metric: fn(&Sample) -> f64| ratio(&baseline.samples, &candidate.samples, metric);
        (result.ratio, result.server_cpu_ratio) =
            (per_round(|s| s.value), per_round(|s| s.server_cpu_us.unwrap_or(f64::NAN)));
    }

    /// Returns the problems of all samples, one per line.
    pub fn problems(&self) -> Vec<String> {
        let mut problems = vec![];
        for result in &self.rows {
            for (side, name) in result.sides.iter().zip([self.reference, "candidate"]) {
                for sample in &side.samples {
                    problems.extend(sample.problems.iter().map(|problem| {
                        format!(
                            "{}: {name}, round {}: {problem}",
                            title(&result.row),
                            sample.round + 1
                        )
                    }));
                }
            }
        }
        problems
    }

    /// Formats the report as text.
    pub fn to_text(&self) -> String {
        let environment = &self.environment;
        let mut text = format!(
            "{}: {} cores ({}), kernel {}, {}, fdatasync {} us, load average {}\n",
            environment.date,
            environment.cores,
            environment.cpu,
            environment.kernel,
            environment.disk,
            format_number(environment.fdatasync_us, 0),
            format_number(environment.load_average, 2),
        );
        for (side, version) in &environment.versions {
            text.push_str(&format!("{side}: {version}\n"));
        }
        text.push_str(&format!(
            "{} round(s) of {} s, medians; ratio = candidate / {}, median (min-max)\n\
             command: {}\n",
            self.rounds, self.seconds, self.reference, environment.command
        ));
        if environment.is_memory_backed() {
            text.push_str(
                "WARNING: the data directory is on an in-memory file system, so fsync is free\n",
            );
        }
        for part in
            [self.load_table(), self.memory_table(), self.watch_table()].into_iter().flatten()
        {
            text.push('\n');
            text.push_str(&part);
            text.push('\n');
        }
        let problems = self.problems();
        if !problems.is_empty() {
            text.push_str(&format!(
                "\nPROBLEMS: the following results are unreliable\n{}\n",
                problems.join("\n")
            ));
        }
        text.pop();
        text
    }

    fn filter_rows(&self, filter: impl Fn(RowOp) -> bool) -> Vec<&RowResult> {
        self.rows.iter().filter(|result| filter(result.row.op)).collect()
    }

    fn load_table(&self) -> Option<String> {
        let results = self.filter_rows(|op| op.load_op().is_some());
        let reference_header = |label: &str| format!("{label}{}", self.reference);
        let [p50, p99, server, client] =
            ["p50 ms ", "p99 ms ", "server us ", "client us "].map(reference_header);
        let rate = format!("{}/s", self.reference);
        let header = [
            "members",
            "clients",
            "protocol",
            "op",
            &rate,
            "candidate/s",
            "ratio",
            "",
            &p50,
            "cand.",
            &p99,
            "cand.",
            &server,
            "cand.",
            "ratio",
            &client,
            "cand.",
            "problems",
        ];
        let row = |result: &&RowResult| {
            let [baseline, candidate] = &result.sides;
            let ms = |us: Option<f64>| format_number(us.map(|us| us / 1e3), 2);
            vec![
                result.row.members.to_string(),
                result.row.clients.to_string(),
                value_name(result.row.protocol),
                value_name(result.row.op),
                baseline.median.map_or("-".into(), format_thousands),
                candidate.median.map_or("-".into(), format_thousands),
                format_number(result.ratio.map(|r| r[0]), 2),
                format_range(result.ratio),
                ms(baseline.p50_us),
                ms(candidate.p50_us),
                ms(baseline.p99_us),
                ms(candidate.p99_us),
                format_number(baseline.server_cpu_us, 1),
                format_number(candidate.server_cpu_us, 1),
                format_number(result.server_cpu_ratio.map(|r| r[0]), 2),
                format_number(baseline.client_cpu_us, 1),
                format_number(candidate.client_cpu_us, 1),
                (baseline.unreliable + candidate.unreliable).to_string(),
            ]
        };
        (!results.is_empty())
            .then(|| table::table(&header, &results.iter().map(row).collect::<Vec<_>>()))
    }

    fn memory_table(&self) -> Option<String> {
        let results = self.filter_rows(|op| op == RowOp::Memory);
        let header = ["memory after writes", self.reference, "candidate", "ratio", ""];
        let mb = |bytes: Option<f64>| format_number(bytes.map(|b| b / 1e6), 1);
        let mut rows = vec![];
        for result in &results {
            rows.push(vec![
                "resident MB".into(),
                mb(result.sides[BASELINE].median),
                mb(result.sides[CANDIDATE].median),
                format_number(result.ratio.map(|r| r[0]), 2),
                format_range(result.ratio),
            ]);
            rows.extend(extra_rows(
                result,
                &[
                    ("anonymous_bytes", "anonymous MB", 1e6, 1),
                    ("peak_bytes", "peak MB", 1e6, 1),
                    ("puts_per_second", "puts per second", 1.0, 0),
                ],
            ));
        }
        (!results.is_empty()).then(|| table::table(&header, &rows))
    }

    fn watch_table(&self) -> Option<String> {
        let results = self.filter_rows(|op| op == RowOp::Watch);
        let header = ["watch fan-out", self.reference, "candidate", "ratio", ""];
        let mut rows = vec![];
        for result in &results {
            rows.push(vec![
                "delivery CPU us per event".into(),
                format_number(result.sides[BASELINE].median, 2),
                format_number(result.sides[CANDIDATE].median, 2),
                format_number(result.ratio.map(|r| r[0]), 2),
                format_range(result.ratio),
            ]);
            rows.extend(extra_rows(
                result,
                &[
                    ("watchers", "watchers", 1.0, 0),
                    ("streams", "streams", 1.0, 0),
                    ("keys", "keys (1 put/s each)", 1.0, 0),
                    ("delivered_per_second", "events per second", 1.0, 0),
                    ("server_cpu_percent", "server CPU % of a core", 1.0, 1),
                    (
                        "server_cpu_percent_without_watchers",
                        "server CPU % without watchers",
                        1.0,
                        1,
                    ),
                ],
            ));
            let ms = |us: Option<f64>| format_number(us.map(|us| us / 1e3), 2);
            for (name, metric) in [
                ("delivery p50 ms", (|s| s.p50_us) as fn(&SideStats) -> Option<f64>),
                ("delivery p99 ms", |s| s.p99_us),
            ] {
                let [baseline, candidate] = &result.sides;
                rows.push(vec![
                    name.into(),
                    ms(metric(baseline)),
                    ms(metric(candidate)),
                    String::new(),
                    String::new(),
                ]);
            }
        }
        (!results.is_empty()).then(|| table::table(&header, &rows))
    }
}

fn extra_rows(result: &RowResult, names: &[(&str, &str, f64, usize)]) -> Vec<Vec<String>> {
    let metric = |side: usize, name: &str| {
        result.sides[side].extra_metrics.iter().find(|entry| entry.0 == name).map(|entry| entry.1)
    };
    names
        .iter()
        .map(|&(name, title, scale, digits)| {
            let format_side =
                |side| format_number(metric(side, name).map(|value| value / scale), digits);
            vec![
                title.into(),
                format_side(BASELINE),
                format_side(CANDIDATE),
                String::new(),
                String::new(),
            ]
        })
        .collect()
}

/// Returns the median, minimum and maximum of the per-round ratios.
fn ratio(
    baseline: &[Sample],
    candidate: &[Sample],
    metric: fn(&Sample) -> f64,
) -> Option<[f64; 3]> {
    let ratios: Vec<f64> = baseline
        .iter()
        .filter_map(|e| {
            candidate.iter().find(|c| c.round == e.round).map(|c| metric(c) / metric(e))
        })
        .filter(|ratio| ratio.is_finite())
        .collect();
    let min = ratios.iter().copied().reduce(f64::min)?;
    let max = ratios.iter().copied().reduce(f64::max)?;
    Some([median(&ratios)?, min, max])
}

fn format_range(ratio: Option<[f64; 3]>) -> String {
    ratio.map_or(String::new(), |[_, low, high]| format!("({low:.2}-{high:.2})"))
}

fn format_number(value: Option<f64>, digits: usize) -> String {
    value.filter(|v| v.is_finite()).map_or("-".into(), |v| format!("{v:.digits$}"))
}

pub(super) fn value_name(value: impl clap::ValueEnum) -> String {
    value.to_possible_value().map(|v| v.get_name().to_owned()).unwrap_or_default()
}

fn title(row: &Row) -> String {
    format!(
        "members={},clients={},op={},protocol={}",
        row.members,
        row.clients,
        value_name(row.op),
        value_name(row.protocol)
    )
}

/// Formats a sample for progress output.
pub(super) fn format_sample(row: &Row, sample: &Sample) -> String {
    let (unit, _) = row.op.unit();
    let problem =
        sample.problems.first().map(|problem| format!(" PROBLEM {problem}")).unwrap_or_default();
    format!(
        "{} {}: {:.1} {unit}{problem}",
        value_name(row.protocol),
        value_name(row.op),
        sample.value
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample(round: usize, value: f64) -> Sample {
        Sample { round, value, ..Sample::default() }
    }

    #[test]
    fn ratio_pairs_samples_by_round() {
        let baseline = [sample(0, 100.0), sample(1, 50.0), sample(2, 10.0)];
        let candidate = [sample(2, 40.0), sample(0, 200.0), sample(1, 150.0)];
        assert_eq!(ratio(&baseline, &candidate, |s| s.value), Some([3.0, 2.0, 4.0]));
        assert_eq!(ratio(&baseline, &[], |s| s.value), None);
        assert_eq!(ratio(&[sample(0, 0.0)], &[sample(0, 1.0)], |s| s.value), None);
    }

    #[test]
    fn add_updates_medians_and_problem_count() {
        let mut stats = SideStats::default();
        for (round, value) in [30.0, 10.0, 20.0].into_iter().enumerate() {
            let extra_metrics = vec![("peak_bytes", value * 2.0)];
            let problems = if round == 1 { vec!["x".to_owned()] } else { vec![] };
            stats.add(Sample {
                p50_us: Some(value),
                extra_metrics,
                problems,
                ..sample(round, value)
            });
        }
        assert_eq!((stats.median, stats.p50_us, stats.p99_us), (Some(20.0), Some(20.0), None));
        assert_eq!((stats.extra_metrics, stats.unreliable), (vec![("peak_bytes", 40.0)], 1));
    }
}

//! Latency measurements that tests print and `benches/latency` checks against its thresholds.

use std::time::Duration;

/// Prints a measurement. It has no effect on the result of the test.
pub fn report(metric: &str, value: Duration) {
    eprintln!("latency: {metric} = {:.6} s", value.as_secs_f64());
}

/// Returns every value of `metric` in the output of a test.
pub fn parse(output: &str, metric: &str) -> Vec<Duration> {
    let prefix = format!("latency: {metric} = ");
    let seconds = |line: &str| line.strip_prefix(&prefix)?.strip_suffix(" s")?.parse().ok();
    output.lines().filter_map(seconds).map(Duration::from_secs_f64).collect()
}

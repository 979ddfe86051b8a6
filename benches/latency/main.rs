//! Checks latency thresholds: `cargo bench --bench latency [FILTER]`.
//!
//! The scenarios are integration tests, which print measurements but assert only outcomes. This
//! benchmark runs them one at a time and fails if a measurement is missing or too high. It also
//! compares failover times with etcd. Run it as root on an idle machine, after `scripts/setup.sh`.

#![expect(clippy::print_stdout, reason = "the report goes to stdout")]

mod leader_faults;

use std::{env, process::Command, time::Duration};

use anyhow::{Context as _, Result, ensure};
use tripod_test_support::{binary::repository, latency, namespaces};

/// A metric and its limit in milliseconds.
type Threshold = (&'static str, u64);

/// Latency of a well-behaved client while other clients overload the member.
const PROBE_P99: Threshold = ("probe p99", 3_000);
const PROBE_MAX: Threshold = ("probe max", 10_000);

/// Test tier, test name filter and thresholds.
const SCENARIOS: &[(&str, &str, &[Threshold])] = &[
    ("api", "linearizability_checker::checks_100k", &[("check", 10_000)]),
    ("api", "malformed_input::", &[("probe max", 10_000)]),
    // One randomized election timeout and a vote. A split vote costs one more election.
    (
        "cluster",
        "failover::writes_resume_after_leader_kill",
        &[("outage median", 3_000), ("outage max", 5_000)],
    ),
    ("cluster", "failover::leader_transfers_leadership", &[("outage median", 900)]),
    ("cluster", "kubernetes_api::change_reaches_thousands", &[("delivery", 10_000)]),
    ("cluster", "membership::member_is_healthy_after", &[("time to healthy", 5_000)]),
    ("cluster", "membership::moved_member_serves", &[("time to healthy", 5_000)]),
    ("cluster", "rollout::", &[("rollout stall", 3_000)]),
    ("compat", "kubectl::kubectl_checks_pass", &[("quick start", 20_000)]),
    ("scale", "floods::login_flood", &[("put p95", 1_000)]),
    ("scale", "floods::half_open_handshakes", &[("handshake max", 2_000)]),
    // 94 ms is the worst put latency measured on etcd with the same large readers.
    ("scale", "ranges::", &[PROBE_P99, PROBE_MAX, ("put median", 94), ("event median", 94)]),
    ("scale", "requests::", &[PROBE_P99, PROBE_MAX, ("rejection", 5_000)]),
    ("scale", "watchers::", &[PROBE_P99, PROBE_MAX, ("put max", 10_000)]),
    ("scale", "connections::", &[PROBE_P99, PROBE_MAX]),
    ("scale", "leases::", &[PROBE_P99, PROBE_MAX]),
    ("scale", "peers::", &[PROBE_P99, PROBE_MAX]),
    ("scale", "quota::", &[PROBE_P99, PROBE_MAX]),
    ("scale", "slow_clients::", &[PROBE_P99, PROBE_MAX]),
    // Less than two inter-site round trips of 30 ms.
    ("system", "centers::site_durable_write", &[("site write", 60)]),
    ("system", "centers::survives_center_loss", &[("RTO", 3_000), ("RTO above plan", 1_500)]),
];

fn main() -> Result<()> {
    if namespaces::is_inside() {
        return leader_faults::compare_with_etcd();
    }
    let filter = env::args().skip(1).find(|arg| !arg.starts_with('-')).unwrap_or_default();
    let mut results = Vec::new();
    for &(tier, tests, thresholds) in SCENARIOS {
        if tests.contains(&filter) {
            results.push(check(tier, tests, thresholds).context(tests));
        }
    }
    if "leader_faults".contains(&filter) {
        results.push(leader_faults::compare_with_etcd().context("leader_faults"));
    }
    ensure!(!results.is_empty(), "no scenario matches {filter:?}");
    let errors: Vec<_> =
        results.into_iter().filter_map(Result::err).map(|error| format!("{error:#}")).collect();
    ensure!(errors.is_empty(), "{}", errors.join("\n"));
    Ok(())
}

/// Runs one scenario and prints the worst value of each metric.
fn check(tier: &str, tests: &str, thresholds: &[Threshold]) -> Result<()> {
    println!("{tier} {tests}");
    let output = run_tests(tier, tests)?;
    let mut exceeded = Vec::new();
    for &(metric, limit_ms) in thresholds {
        let worst = latency::parse(&output, metric).into_iter().max();
        let worst = worst.with_context(|| format!("no test reported {metric:?}"))?;
        let limit = Duration::from_millis(limit_ms);
        println!("  {metric:16} {worst:>10.1?}  (limit {limit:?})");
        if worst > limit {
            exceeded.push(metric);
        }
    }
    ensure!(exceeded.is_empty(), "over the limit: {}", exceeded.join(", "));
    Ok(())
}

/// Builds and runs tests with the profile of this benchmark, and returns their stderr.
fn run_tests(tier: &str, tests: &str) -> Result<String> {
    let profile = if cfg!(debug_assertions) { "dev" } else { "bench" };
    let mut cargo = Command::new(env!("CARGO"));
    cargo.current_dir(repository());
    cargo.args(["test", "--workspace", "--profile", profile, "--test", tier, "--", tests]);
    cargo.args(["--nocapture", "--test-threads=1"]);
    // Build scripts track these variables, so inheriting them would trigger a rebuild.
    for (name, _) in env::vars() {
        if ["CARGO_PKG_", "CARGO_MANIFEST_", "OUT_DIR"].iter().any(|start| name.starts_with(start))
        {
            cargo.env_remove(name);
        }
    }
    let output = cargo.output().context("cannot run cargo")?;
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    ensure!(output.status.success(), "tests failed:\n{stderr}");
    Ok(stderr)
}

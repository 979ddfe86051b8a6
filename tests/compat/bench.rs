//! Runs `tripod bench compare` against etcd.

use std::{path::Path, process::Command, time::Duration};

use tripod_bench::{
    Progress,
    compare::{self, Comparison},
    watch::WatchPlan,
};
use tripod_test_support::binary::ServerBinary;

/// Runs a short comparison of etcd with itself for the scenarios that match `only`.
fn compare_etcd_with_itself(only: &str, dir: &Path) -> compare::Report {
    let etcd = ServerBinary::reference().expect("etcd is missing: run scripts/setup.sh").path;
    let comparison = Comparison {
        candidate: vec![etcd.display().to_string(), "{flags}".into()],
        etcd,
        baseline: None,
        rounds: 1,
        filter: only.parse().expect("valid filter"),
        duration: Duration::from_millis(300),
        warmup: Duration::from_millis(100),
        key_space: 300,
        value_bytes: 256,
        seed: 1,
        threads: 2,
        memory_puts: 2_000,
        watch: WatchPlan { watchers: 200, keys: 20, seconds: 1, ..WatchPlan::default() },
        dir: dir.to_owned(),
        start_timeout: Duration::from_secs(60),
        tls: false,
    };
    compare::run(&comparison, &mut Progress::hidden()).expect("comparison failed")
}

#[test]
fn etcd_self_comparison_succeeds_and_cleans_up() {
    let dir = tempfile::tempdir().unwrap();
    let report = compare_etcd_with_itself("members=1,clients=8", dir.path());
    assert_eq!(report.problems(), Vec::<String>::new());
    // Three operations over two protocols, memory, watch.
    assert_eq!(report.rows.len(), 8);
    for line in &report.rows {
        for side in &line.sides {
            assert_eq!(side.samples.len(), 1, "{:?}", line.row);
            assert!(side.median.is_some_and(|value| value >= 0.0), "{:?}", line.row);
        }
    }
    assert!(report.to_text().contains("Go Version"), "{}", report.to_text());
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "data directories are removed");
}

#[test]
fn three_member_comparison_verifies_writes() {
    let dir = tempfile::tempdir().unwrap();
    let only = "members=3,clients=30,op=put,op=mixed,op=txn,protocol=grpc";
    let report = compare_etcd_with_itself(only, dir.path());
    assert_eq!(report.problems(), Vec::<String>::new());
}

/// A short run of the README's command. Numbers from a debug build are meaningless, so they are not
/// checked.
#[test]
fn compare_command_reports_ratios() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let etcd = ServerBinary::reference()?.path;
    let output = Command::new(env!("CARGO_BIN_EXE_tripod"))
        .args(["bench", "compare", "--rounds", "2", "--duration", "0.3", "--warmup", "0.1"])
        .args(["--only", "members=3,clients=16,op=put,op=get", "--json", "--etcd"])
        .arg(etcd)
        .arg("--dir")
        .arg(dir.path())
        .output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    anyhow::ensure!(output.status.success(), "{}: {stderr}", output.status);
    let report: serde_json::Value = serde_json::from_slice(&output.stdout)?;
    let rows = report["rows"].as_array().expect("rows");
    assert_eq!(rows.len(), 4, "two operations over two protocols");
    for row in rows {
        let ratio = row["ratio"][0].as_f64();
        assert!(ratio.is_some_and(|ratio| ratio > 0.0), "{row}");
    }
    Ok(())
}

//! Runs the benchmark against etcd, Tripod and misbehaving servers.

use std::{
    io::{Read, Write},
    net::{TcpListener, TcpStream},
    path::Path,
    process::Command,
    thread,
    time::Duration,
};

use tripod::bench::{
    Op, Plan, Progress, Protocol, Stop, compare, compare::Comparison, load, watch::WatchPlan,
};

use crate::support::binary::ServerBinary;

/// Runs a short comparison of etcd with itself for the scenarios that match `only`.
fn compare_etcd_with_itself(only: &str, dir: &Path) -> compare::Report {
    let etcd = ServerBinary::reference().expect("etcd is missing: run scripts/setup.sh").path;
    let comparison = Comparison {
        candidate: vec![etcd.display().to_string(), "{flags}".into()],
        etcd,
        baseline: None,
        rounds: 1,
        filter: only.parse().expect("valid filter"),
        seconds: Duration::from_millis(300),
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
    assert_eq!(report.faults(), Vec::<String>::new());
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
    assert_eq!(report.faults(), Vec::<String>::new());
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

/// A small orchestrator benchmark must pass with generous thresholds and fail when one is exceeded.
#[test]
fn orchestrator_benchmark_enforces_thresholds() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let run = |extra: &[&str]| {
        let small =
            ["bench", "orchestrator", "--nodes=20", "--pods=200", "--templates=10", "--dir"];
        let mut command = Command::new(env!("CARGO_BIN_EXE_tripod"));
        command.args(small).arg(dir.path()).args(extra).output()
    };
    let good = run(&["--deadline=30", "--p99-max=5000"])?;
    let (stdout, stderr) = (String::from_utf8(good.stdout)?, String::from_utf8(good.stderr)?);
    anyhow::ensure!(good.status.success(), "{stderr}");
    anyhow::ensure!(stdout.contains("all running after") && stdout.contains("p99 ms"), "{stdout}");
    for (bound, reason) in
        [("--p99-max=0.001", "99 % were answered within"), ("--deadline=0.1", "pods run")]
    {
        let bad = run(&[bound])?;
        let stderr = String::from_utf8(bad.stderr)?;
        anyhow::ensure!(!bad.status.success() && stderr.contains(reason), "{bound}: {stderr}");
    }
    Ok(())
}

/// `--before` compares two builds to measure the cost of a change.
#[test]
fn compares_against_another_build() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let binary = env!("CARGO_BIN_EXE_tripod");
    let output = Command::new(binary)
        .args(["bench", "compare", "--rounds", "1", "--duration", "0.3", "--warmup", "0.1"])
        .args(["--only", "members=1,clients=16,op=put,protocol=grpc", "--before", binary, "--dir"])
        .arg(dir.path())
        .output()?;
    let (stdout, stderr) = (String::from_utf8(output.stdout)?, String::from_utf8(output.stderr)?);
    anyhow::ensure!(output.status.success() && stdout.contains("before/s"), "{stdout}{stderr}");
    Ok(())
}

/// Runs `serve` on a new thread for each connection. Returns `host:port`.
fn server(serve: fn(TcpStream)) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("an address").to_string();
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            thread::spawn(move || serve(stream));
        }
    });
    address
}

fn json_plan(endpoint: String, stop: Stop) -> Plan {
    Plan {
        endpoints: vec![endpoint],
        clients: 4,
        warmup: Duration::ZERO,
        stop,
        op: Op::Put,
        protocol: Protocol::Http,
        ..Plan::default()
    }
}

#[test]
fn failed_requests_count_toward_total() {
    let address = server(|mut stream| {
        let mut request = [0; 4096];
        while stream.read(&mut request).is_ok_and(|count| count > 0) {
            let response = b"HTTP/1.1 503 Service Unavailable\r\ncontent-length: 4\r\n\r\nbusy";
            if stream.write_all(response).is_err() {
                return;
            }
        }
    });
    let summary = load::run(&json_plan(address, Stop::Total(40)), &mut ()).unwrap().summary;
    assert_eq!(summary.requests, 0);
    // The total, plus the requests in flight when it was reached.
    assert!((40..=44).contains(&summary.failed), "{summary:?}");
    assert_eq!(summary.failures[0].example, "HTTP status 503: busy");
    assert!(!summary.is_clean());
}

#[test]
fn counts_lost_connections_and_reconnects() {
    let address = server(|mut stream| {
        let _ = stream.read(&mut [0; 4096]);
    });
    let plan = json_plan(address, Stop::After(Duration::from_millis(400)));
    let summary = load::run(&plan, &mut ()).unwrap().summary;
    assert!(summary.connections_lost > 4, "clients should reconnect: {summary:?}");
    assert_eq!(summary.failed, summary.connections_lost);
}

#[test]
fn fails_on_unreachable_endpoint() {
    let unused_address =
        TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
    let plan = json_plan(unused_address, Stop::Total(1));
    assert!(matches!(load::run(&plan, &mut ()), Err(load::LoadError::Connect { .. })));
}

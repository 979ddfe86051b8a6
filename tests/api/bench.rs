//! Runs `tripod bench` against Tripod and misbehaving servers.

use std::{
    io::{Read as _, Write as _},
    net::{TcpListener, TcpStream},
    process::Command,
    thread,
    time::Duration,
};

use tripod_bench::{Op, Plan, Protocol, StopCondition, load};
use tripod_test_support::port::Port;

/// A small orchestrator benchmark must pass with generous thresholds and fail when one is exceeded.
#[test]
fn orchestrator_benchmark_enforces_thresholds() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let run = |extra: &[&str]| {
        let base_args =
            ["bench", "orchestrator", "--nodes=30", "--pods=60", "--templates=10", "--dir"];
        let mut command = Command::new(env!("CARGO_BIN_EXE_tripod"));
        command.args(base_args).arg(dir.path()).args(extra).output()
    };
    let good = run(&["--deadline=120", "--p99-max=60000", "--ratio-max=1000"])?;
    let (stdout, stderr) = (String::from_utf8(good.stdout)?, String::from_utf8(good.stderr)?);
    anyhow::ensure!(good.status.success(), "{stderr}");
    anyhow::ensure!(stdout.contains("all running after") && stdout.contains("p99 ms"), "{stdout}");
    let ratios = stdout.split_once("server CPU ms per").map_or("", |(_, table)| table);
    for change in ["Service", "node update", "standalone pod", "replaced pod"] {
        anyhow::ensure!(ratios.contains(change), "{stdout}");
    }
    for (bound, reason) in
        [("--p99-max=0.001", "p99 latency of"), ("--deadline=0.1", "pods running")]
    {
        let bad = run(&[bound])?;
        let stderr = String::from_utf8(bad.stderr)?;
        anyhow::ensure!(!bad.status.success() && stderr.contains(reason), "{bound}: {stderr}");
    }
    Ok(())
}

/// `--baseline` compares two builds to measure the cost of a change.
#[test]
fn compares_against_another_build() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let binary = env!("CARGO_BIN_EXE_tripod");
    let output = Command::new(binary)
        .args(["bench", "compare", "--rounds", "1", "--duration", "0.3", "--warmup", "0.1"])
        .args([
            "--only",
            "members=1,clients=16,op=put,protocol=grpc",
            "--baseline",
            binary,
            "--dir",
        ])
        .arg(dir.path())
        .output()?;
    let (stdout, stderr) = (String::from_utf8(output.stdout)?, String::from_utf8(output.stderr)?);
    anyhow::ensure!(output.status.success() && stdout.contains("before/s"), "{stdout}{stderr}");
    Ok(())
}

/// Runs `serve` on a new thread for each connection. Returns `host:port`.
fn spawn_server(serve: fn(TcpStream)) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("an address").to_string();
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            thread::spawn(move || serve(stream));
        }
    });
    address
}

fn json_plan(endpoint: String, stop: StopCondition) -> Plan {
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
    let address = spawn_server(|mut stream| {
        let mut request = [0; 4096];
        while stream.read(&mut request).is_ok_and(|count| count > 0) {
            let response = b"HTTP/1.1 503 Service Unavailable\r\ncontent-length: 4\r\n\r\nbusy";
            if stream.write_all(response).is_err() {
                return;
            }
        }
    });
    let summary =
        load::run(&json_plan(address, StopCondition::Total(40)), &mut ()).unwrap().summary;
    assert_eq!(summary.requests, 0);
    // The total, plus the requests in flight when it was reached.
    assert!((40..=44).contains(&summary.failed), "{summary:?}");
    assert_eq!(summary.failures[0].example, "HTTP status 503: busy");
    assert!(!summary.is_clean());
}

#[test]
fn counts_lost_connections_and_reconnects() {
    let address = spawn_server(|mut stream| {
        let _ = stream.read(&mut [0; 4096]);
    });
    let plan = json_plan(address, StopCondition::After(Duration::from_millis(400)));
    let summary = load::run(&plan, &mut ()).unwrap().summary;
    assert!(summary.connections_lost > 4, "clients should reconnect: {summary:?}");
    assert_eq!(summary.failed, summary.connections_lost);
}

#[test]
fn fails_on_unreachable_endpoint() {
    let port = Port::claim().unwrap();
    let unused_address = format!("127.0.0.1:{}", port.number);
    let plan = json_plan(unused_address, StopCondition::Total(1));
    assert!(matches!(load::run(&plan, &mut ()), Err(load::LoadError::Connect { .. })));
}

#[test]
fn large_benchmark_runs_every_step() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let mut command = Command::new(env!("CARGO_BIN_EXE_tripod"));
    let arguments = ["bench", "large", "--keys=20000", "--defragment", "--deadline=60", "--dir"];
    let output = command.args(arguments).arg(dir.path()).output()?;
    let table = String::from_utf8_lossy(&output.stdout);
    anyhow::ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    for step in ["page", "compact", "defragment", "restart", "a new member", "backup", "restore"] {
        anyhow::ensure!(table.lines().any(|line| line.starts_with(step)), "no {step} in {table}");
    }
    Ok(())
}

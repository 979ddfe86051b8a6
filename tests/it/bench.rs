//! The benchmark against servers: the real etcd, ours, and ones that misbehave.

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

use crate::support::program::Program;

/// Compares the real etcd with itself, briefly, over every kind of row.
fn compare_etcd_with_itself(only: &str, dir: &Path) -> compare::Report {
    let etcd = Program::reference().expect("scripts/setup.sh has run").path;
    let comparison = Comparison {
        candidate: vec![etcd.display().to_string(), "{flags}".into()],
        etcd,
        before: None,
        rounds: 1,
        filter: only.parse().expect("a selection"),
        seconds: Duration::from_millis(300),
        warmup: Duration::from_millis(100),
        key_space: 300,
        value_bytes: 256,
        seed: 1,
        threads: 2,
        memory_puts: 2_000,
        watch: WatchPlan { watchers: 200, keys: 20, seconds: 1, ..WatchPlan::default() },
        dir: dir.to_owned(),
        start_deadline: Duration::from_secs(60),
        tls: false,
    };
    compare::run(&comparison, &mut Progress::hidden()).expect("both sides can be measured")
}

#[test]
fn etcd_compared_with_itself_is_clean_and_leaves_nothing_behind() {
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
    assert!(report.text().contains("Go Version"), "{}", report.text());
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "data directories are removed");
}

#[test]
fn three_members_hold_what_was_written_through_any_of_them() {
    let dir = tempfile::tempdir().unwrap();
    let only = "members=3,clients=30,op=put,op=mixed,op=txn,protocol=grpc";
    let report = compare_etcd_with_itself(only, dir.path());
    assert_eq!(report.faults(), Vec::<String>::new());
}

/// The command of the README, for a moment: figures of a debug build mean nothing.
#[test]
fn the_command_compares_the_real_etcd_with_ours() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let etcd = Program::reference()?.path;
    let output = Command::new(env!("CARGO_BIN_EXE_tripod"))
        .args(["bench", "compare", "--rounds", "2", "--duration", "0.3", "--warmup", "0.1"])
        .args(["--only", "members=3,clients=16,op=put,op=get", "--json", "--etcd"])
        .arg(etcd)
        .arg("--dir")
        .arg(dir.path())
        .output()?;
    let errors = String::from_utf8_lossy(&output.stderr);
    anyhow::ensure!(output.status.success(), "{}: {errors}", output.status);
    let report: serde_json::Value = serde_json::from_slice(&output.stdout)?;
    let rows = report["rows"].as_array().expect("rows");
    assert_eq!(rows.len(), 4, "two operations over two protocols");
    for row in rows {
        let ratio = row["ratio"][0].as_f64();
        assert!(ratio.is_some_and(|ratio| ratio > 0.0), "{row}");
    }
    Ok(())
}

/// The orchestrator's benchmark, small: it ends well in time, and badly where a bound does not hold.
#[test]
fn pods_start_in_time_or_the_benchmark_fails() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let run = |more: &[&str]| {
        let small =
            ["bench", "orchestrator", "--nodes=20", "--pods=200", "--templates=10", "--dir"];
        let mut command = Command::new(env!("CARGO_BIN_EXE_tripod"));
        command.args(small).arg(dir.path()).args(more).output()
    };
    let good = run(&["--deadline=30", "--p99-max=5000"])?;
    let (said, errors) = (String::from_utf8(good.stdout)?, String::from_utf8(good.stderr)?);
    anyhow::ensure!(good.status.success(), "{errors}");
    anyhow::ensure!(said.contains("all running after") && said.contains("p99 ms"), "{said}");
    for (bound, why) in
        [("--p99-max=0.001", "99 % were answered within"), ("--deadline=0.1", "pods run")]
    {
        let bad = run(&[bound])?;
        let errors = String::from_utf8(bad.stderr)?;
        anyhow::ensure!(!bad.status.success() && errors.contains(why), "{bound}: {errors}");
    }
    Ok(())
}

/// What a change costs: two builds in turn.
#[test]
fn another_build_takes_the_place_of_etcd() -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let ours = env!("CARGO_BIN_EXE_tripod");
    let output = Command::new(ours)
        .args(["bench", "compare", "--rounds", "1", "--duration", "0.3", "--warmup", "0.1"])
        .args(["--only", "members=1,clients=16,op=put,protocol=grpc", "--before", ours, "--dir"])
        .arg(dir.path())
        .output()?;
    let (said, errors) = (String::from_utf8(output.stdout)?, String::from_utf8(output.stderr)?);
    anyhow::ensure!(output.status.success() && said.contains("before/s"), "{said}{errors}");
    Ok(())
}

/// Serves each connection with `serve` on a thread of its own; returns `host:port`.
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
fn refusals_are_counted_and_end_a_run_by_total() {
    let address = server(|mut stream| {
        let mut request = [0; 4096];
        while stream.read(&mut request).is_ok_and(|count| count > 0) {
            let answer = b"HTTP/1.1 503 Service Unavailable\r\ncontent-length: 4\r\n\r\nbusy";
            if stream.write_all(answer).is_err() {
                return;
            }
        }
    });
    let summary = load::run(&json_plan(address, Stop::Total(40)), &mut ()).unwrap().summary;
    assert_eq!(summary.requests, 0);
    // The total, and what was in flight when it was reached.
    assert!((40..=44).contains(&summary.failed), "{summary:?}");
    assert_eq!(summary.failures[0].example, "HTTP status 503: busy");
    assert!(!summary.clean());
}

#[test]
fn lost_connections_are_counted_and_made_anew() {
    let address = server(|mut stream| {
        let _ = stream.read(&mut [0; 4096]);
    });
    let plan = json_plan(address, Stop::After(Duration::from_millis(400)));
    let summary = load::run(&plan, &mut ()).unwrap().summary;
    assert!(summary.connections_lost > 4, "each connection is lost again: {summary:?}");
    assert_eq!(summary.failed, summary.connections_lost);
}

#[test]
fn an_endpoint_that_is_not_there_is_an_error() {
    let free = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string();
    let plan = json_plan(free, Stop::Total(1));
    assert!(matches!(load::run(&plan, &mut ()), Err(load::LoadError::Connect { .. })));
}

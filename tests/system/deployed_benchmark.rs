//! Runs `benches/deployed.py` at its smallest size. Rates from a debug build are meaningless.

use std::{fs, process::Command};

use anyhow::{Context as _, Result, ensure};
use tripod_test_support::binary::{repository, tool, tripod};

/// The script's round-trip time to the remote center.
const INTER_SITE_RTT_MS: f64 = 30.0;
/// Position of `p50 ms` among the cells that follow the server's name.
const P50_CELL: usize = 2;

#[test]
fn reports_both_servers_and_protocols() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let chart = dir.path().join("chart.svg");
    let mut command = Command::new(repository().join("benches/deployed.py"));
    command.arg(tripod()).arg("--etcd").arg(tool("etcd")?);
    command.arg("--dir").arg(dir.path()).arg("--chart").arg(&chart);
    let output = command.args(["--clients=4", "--rounds=1", "--duration=1"]).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));

    let report = String::from_utf8(output.stdout)?;
    for protocol in ["HTTP+JSON", "gRPC"] {
        let p50_ms = |server: &str| -> Result<f64> {
            let start = format!("| {protocol} | 4 | {server} |");
            let row = report.lines().find_map(|line| line.strip_prefix(&start));
            let cell = row.and_then(|row| row.split('|').nth(P50_CELL));
            Ok(cell.with_context(|| format!("no {start} in {report}"))?.trim().parse()?)
        };
        ensure!(p50_ms("etcd")? > 0.0 && p50_ms("Tripod, quorum")? > 0.0, "{report}");
        ensure!(p50_ms("Tripod, site")? >= INTER_SITE_RTT_MS, "{report}");
    }
    assert_eq!(fs::read_to_string(chart)?.matches("<circle").count(), 6);
    Ok(())
}

//! Tests the README's quick start: three members in one process, stopped and restarted.

use std::process::Command;

use anyhow::{Context as _, Result};
use tripod::etcd::proto::etcdserverpb::{PutRequest, RangeRequest};
use tripod_test_support::{
    client::Client,
    dev::{Dev, TIMEOUT},
    wait::eventually,
};

/// Client port of the first member. The others add 20,000 and 30,000; each peer port is the client
/// port plus one.
const BASE_PORT: u16 = 2_690;

fn client(port_offset: u16) -> Client {
    Client::new(&format!("http://127.0.0.1:{}", BASE_PORT + port_offset))
}

async fn read(port_offset: u16) -> Result<Vec<u8>> {
    let range = RangeRequest { key: "dev".into(), ..Default::default() };
    let pairs = client(port_offset).kv().range(range).await?.into_inner().kvs;
    Ok(pairs.first().context("the key is missing")?.value.to_vec())
}

/// Requires `cargo build --examples`.
fn run_client_example() -> Result<()> {
    let binary = std::path::PathBuf::from(env!("CARGO_BIN_EXE_tripod"));
    let path = binary.parent().context("no target directory")?.join("examples/client");
    let output = Command::new(&path)
        .arg(format!("http://127.0.0.1:{BASE_PORT}"))
        .output()
        .with_context(|| format!("cannot run {}: cargo build --examples", path.display()))?;
    let stdout = String::from_utf8_lossy(&output.stdout);
    anyhow::ensure!(output.status.success(), "client example exited with {}", output.status);
    anyhow::ensure!(stdout.contains("hello = world"), "the client example printed {stdout}");
    Ok(())
}

#[tokio::test]
async fn default_command_runs_three_members_and_persists_data() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let output = dir.path().join("stdout");
    let dev = Dev::start(dir.path(), &output, BASE_PORT)?;
    let put = PutRequest { key: "dev".into(), value: "kept".into(), ..Default::default() };
    eventually("a first write", TIMEOUT, || {
        let put = put.clone();
        async { Ok(client(0).kv().put(put).await?) }
    })
    .await?;
    for port_offset in [0, 20_000, 30_000] {
        assert_eq!(read(port_offset).await?, b"kept", "member at {port_offset}");
    }
    run_client_example()?;
    dev.stop()?;
    assert!(
        dir.path().join("tripod-data/tripod1").is_dir(),
        "data directory differs from the README"
    );
    let other_port = Command::new(env!("CARGO_BIN_EXE_tripod"))
        .args(["--base-port", &(BASE_PORT + 10).to_string()])
        .current_dir(dir.path())
        .output()?;
    let stderr = String::from_utf8_lossy(&other_port.stderr);
    assert!(stderr.contains(&format!("created with --base-port {BASE_PORT}")), "{stderr}");
    let dev = Dev::start(dir.path(), &output, BASE_PORT)?;
    let value = eventually("the data after a restart", TIMEOUT, || read(20_000)).await?;
    assert_eq!(value, b"kept");
    dev.stop()
}

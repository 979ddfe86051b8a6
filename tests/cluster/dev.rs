//! Tests the README's quick start: three members in one process, stopped and restarted.

use std::{
    fs::File,
    path::Path,
    process::{Child, Command},
    time::Duration,
};

use anyhow::{Context as _, Result};
use rustix::process::{Pid, Signal, kill_process};
use tripod::etcd::proto::etcdserverpb::{PutRequest, RangeRequest};

use crate::support::{
    binary::tool,
    client::Client,
    wait::{eventually, eventually_blocking},
};

/// Client port of the first member. The others add 20,000 and 30,000; each peer port is the client
/// port plus one.
const BASE_PORT: u16 = 2_690;
/// Lowest base port that would put a member in Linux's ephemeral port range.
const BASE_PORT_END: u16 = 32_768 - 30_000;
/// Timeout for three members to elect a leader or to stop.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A running `tripod dev`, killed on drop.
pub(crate) struct Dev(Child);

impl Dev {
    /// Starts the process as in the README, but on other ports. Stdout is written to the file
    /// `output`.
    pub(crate) fn start(dir: &Path, output: &Path, base_port: u16) -> Result<Self> {
        anyhow::ensure!(
            base_port + 1 < BASE_PORT_END,
            "base port {base_port} reaches the ephemeral range"
        );
        let child = Command::new(env!("CARGO_BIN_EXE_tripod"))
            .args(["--base-port", &base_port.to_string()])
            .current_dir(dir)
            .stdout(File::create(output)?)
            .spawn()
            .context("failed to start tripod")?;
        Ok(Self(child))
    }

    /// Returns the process ID.
    pub(crate) fn id(&self) -> u32 {
        self.0.id()
    }

    /// Sends SIGINT and expects a clean exit.
    pub(crate) fn stop(mut self) -> Result<()> {
        let id = i32::try_from(self.0.id())?;
        kill_process(Pid::from_raw(id).context("invalid pid")?, Signal::INT)?;
        let status = eventually_blocking("process exits", TIMEOUT, || {
            self.0.try_wait()?.context("still running")
        })?;
        anyhow::ensure!(status.success(), "exited with {status}");
        Ok(())
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        // Errors mean the process has already exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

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

/// Runs each command suggested by the startup banner in a shell and returns the outputs.
fn run_suggested_commands(output: &Path) -> Result<Vec<String>> {
    let banner = std::fs::read_to_string(output)?;
    let (_, lines) = banner
        .split_once("Try:\n")
        .with_context(|| format!("banner suggests no commands: {banner}"))?;
    let tools = tool("etcdctl")?;
    let dir = tools.parent().context("no tools directory")?.display().to_string();
    let path = format!("{dir}:{}", std::env::var("PATH")?);
    lines
        .lines()
        .take_while(|line| !line.is_empty())
        .map(|line| {
            let output = Command::new("sh").args(["-c", line]).env("PATH", &path).output()?;
            let stderr = String::from_utf8_lossy(&output.stderr);
            anyhow::ensure!(output.status.success(), "{line}: {}: {stderr}", output.status);
            Ok(String::from_utf8(output.stdout)?)
        })
        .collect()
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
    let outputs = eventually_blocking("suggested commands succeed", TIMEOUT, || {
        run_suggested_commands(&output)
    })?;
    let [put, range, get] = &outputs[..] else {
        anyhow::bail!("expected three outputs: {outputs:?}")
    };
    assert!(put.contains("\"revision\"") && range.contains("\"value\":\"YmFy\""), "{outputs:?}");
    assert_eq!(get, "foo\nbar\n");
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
    assert!(stderr.contains(&format!("made with --base-port {BASE_PORT}")), "{stderr}");
    let dev = Dev::start(dir.path(), &output, BASE_PORT)?;
    let value = eventually("the data after a restart", TIMEOUT, || read(20_000)).await?;
    assert_eq!(value, b"kept");
    dev.stop()
}

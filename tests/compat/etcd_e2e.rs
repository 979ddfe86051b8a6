//! Runs the binary under the name `etcd` with the flags, URLs, log lines and signals that etcd's
//! end-to-end framework uses.

use std::{
    fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use rustix::process::{Pid, Signal, kill_process};
use tripod_test_support::{binary::tool, cluster::START_TIMEOUT, http::Http, port::Port, wait};

/// The only log line that the framework waits for at startup.
const READY: &str = "ready to serve client requests";
/// Interval between log checks.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Timeout for a signaled process to exit.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

struct Process {
    name: String,
    arguments: Vec<String>,
    binary: PathBuf,
    log: PathBuf,
    /// Number of log bytes written by earlier runs.
    log_offset: usize,
    child: Option<Child>,
    client: Port,
    _peer: Port,
}

impl Process {
    fn start(&mut self) -> Result<()> {
        self.log_offset = self.read_log().len();
        let log = fs::OpenOptions::new().create(true).append(true).open(&self.log)?;
        let child = Command::new(&self.binary)
            .args(&self.arguments)
            .env("ETCD_UNSUPPORTED_ARCH", "arm64")
            .env("ETCD_HEARTBEAT_INTERVAL", "50")
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()?;
        self.child = Some(child);
        Ok(())
    }

    fn read_log(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    fn await_line(&mut self, line: &str) -> Result<()> {
        let started = Instant::now();
        loop {
            let output = self.read_log();
            if output[self.log_offset..].contains(line) {
                return Ok(());
            }
            let child = self.child.as_mut().context("not started")?;
            let exit = child.try_wait()?;
            ensure!(exit.is_none(), "{} exited before logging {line:?}: {output}", self.name);
            ensure!(
                started.elapsed() < START_TIMEOUT,
                "{} never logged {line:?}: {output}",
                self.name
            );
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    fn signal(&mut self, signal: Signal) -> Result<()> {
        let mut child = self.child.take().context("not started")?;
        let pid = Pid::from_raw(i32::try_from(child.id())?).context("invalid pid")?;
        kill_process(pid, signal)?;
        let exit = wait::eventually_blocking("process exits", STOP_TIMEOUT, || {
            child.try_wait()?.context("still running")
        });
        if exit.is_err() {
            child.kill()?;
            child.wait()?;
        }
        exit.map(drop)
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            // Errors mean the process has already exited.
            drop(child.kill());
            drop(child.wait());
        }
    }
}

/// Links Tripod as `bin/etcd` next to the real `bin/etcdctl`.
fn install(dir: &Path) -> Result<PathBuf> {
    let bin = dir.join("bin");
    fs::create_dir(&bin)?;
    symlink(env!("CARGO_BIN_EXE_tripod"), bin.join("etcd"))?;
    symlink(tool("etcdctl")?, bin.join("etcdctl"))?;
    Ok(bin)
}

/// Prepares `size` members with the flags that the framework passes.
fn cluster(dir: &Path, bin: &Path, size: usize) -> Result<Vec<Process>> {
    let ports = (0..size)
        .map(|_| Ok((Port::claim()?, Port::claim()?)))
        .collect::<Result<Vec<(Port, Port)>>>()?;
    let url = |port: &Port| format!("http://localhost:{}", port.number);
    let cluster_entry =
        |(index, (_, peer)): (usize, &(Port, Port))| format!("test-{index}={}", url(peer));
    let initial = ports.iter().enumerate().map(cluster_entry).collect::<Vec<_>>().join(",");
    let process = |(index, (client, peer)): (usize, (Port, Port))| {
        let name = format!("test-{index}");
        let arguments = vec![
            format!("--name={name}"),
            format!("--listen-client-urls={}", url(&client)),
            format!("--advertise-client-urls={}", url(&client)),
            format!("--listen-peer-urls={}", url(&peer)),
            format!("--initial-advertise-peer-urls={}", url(&peer)),
            "--initial-cluster-token=new".to_owned(),
            format!("--data-dir={}", dir.join(&name).display()),
            "--snapshot-count=20".to_owned(),
            format!("--initial-cluster={initial}"),
            "--initial-cluster-state=new".to_owned(),
            "--quota-backend-bytes=100000000".to_owned(),
            "--strict-reconfig-check=false".to_owned(),
            "--experimental-watch-progress-notify-interval=100ms".to_owned(),
        ];
        let log = dir.join(format!("{name}.log"));
        let binary = bin.join("etcd");
        Process { name, arguments, binary, log, log_offset: 0, child: None, client, _peer: peer }
    };
    Ok(ports.into_iter().enumerate().map(process).collect())
}

/// Runs `etcdctl` as the framework does.
fn ctl(bin: &Path, members: &[Process], arguments: &[&str]) -> Result<String> {
    let endpoints: Vec<String> = members
        .iter()
        .filter(|member| member.child.is_some())
        .map(|member| format!("http://localhost:{}", member.client.number))
        .collect();
    let output = Command::new(bin.join("etcdctl"))
        .env("ETCDCTL_API", "3")
        .arg(format!("--endpoints={}", endpoints.join(",")))
        .arg("--dial-timeout=7s")
        .args(arguments)
        .output()?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    ensure!(output.status.success(), "etcdctl {arguments:?}: {}", text(&output.stderr));
    Ok(text(&output.stdout))
}

fn run_scenario(size: usize) -> Result<()> {
    let dir = tempfile::tempdir()?;
    let bin = install(dir.path())?;
    let version = Command::new(bin.join("etcd")).arg("--version").output()?;
    let version = String::from_utf8(version.stdout)?;
    ensure!(version.starts_with("etcd Version: 3.7."), "{version}");

    let mut members = cluster(dir.path(), &bin, size)?;
    for member in &mut members {
        member.start()?;
    }
    for member in &mut members {
        member.await_line(READY)?;
    }
    ensure!(ctl(&bin, &members, &["put", "foo", "bar"])? == "OK\n");
    ensure!(ctl(&bin, &members, &["get", "foo"])? == "foo\nbar\n");
    let listed = ctl(&bin, &members, &["member", "list"])?;
    ensure!(listed.lines().count() == size && listed.contains("started, test-0"), "{listed}");
    for member in &members {
        let health = Http::new(member.client.number).get("/health")?;
        ensure!(health.status == 200 && health.text().contains("\"health\":\"true\""));
    }
    // Individual tests in the framework wait for the log lines below.
    for index in 0..40 {
        ctl(&bin, &members, &["put", "churn", &index.to_string()])?;
    }
    ctl(&bin, &members, &["compaction", "20", "--physical"])?;
    for member in &mut members {
        member.await_line("finished scheduled compaction")?;
        member.await_line("saved snapshot")?;
    }
    // Rolling restart, first with SIGTERM and then with SIGKILL.
    for signal in [Signal::TERM, Signal::KILL] {
        for index in 0..size {
            members[index].signal(signal)?;
            if size > 1 {
                ensure!(ctl(&bin, &members, &["put", "foo", "without"])? == "OK\n");
            }
            members[index].start()?;
            members[index].await_line(READY)?;
        }
        let value = ctl(&bin, &members, &["get", "churn", "--print-value-only"])?;
        ensure!(value == "39\n", "{value}");
    }
    for member in &mut members {
        member.signal(Signal::TERM)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_member_works_with_etcd_e2e_conventions() -> Result<()> {
    tokio::task::spawn_blocking(|| run_scenario(1)).await?
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_members_work_with_etcd_e2e_conventions() -> Result<()> {
    tokio::task::spawn_blocking(|| run_scenario(3)).await?
}

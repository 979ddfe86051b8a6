//! Clusters of server processes on 127.0.0.1: start, signal, restart, and always clean up.

use std::{
    fs::{File, OpenOptions},
    io::{Read as _, Seek as _, SeekFrom},
    net::Ipv4Addr,
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tripod::encryption::KeyFile;
use tripod_net::tls::Connector;

use crate::{
    binary::ServerBinary, client::Client, concurrency::acquire_permit, http::Http,
    namespaces::NetNs, port::Port, wait,
};

/// Timeout for a start, including election and catch-up on a busy machine.
pub const START_TIMEOUT: Duration = Duration::from_secs(40);
/// Timeout for a graceful shutdown.
pub const STOP_TIMEOUT: Duration = Duration::from_secs(15);
/// Number of log bytes printed per member when a test fails.
const LOG_TAIL_BYTES: u64 = 6_000;

/// Configuration of a test cluster.
#[derive(Clone, Debug)]
pub struct Options {
    /// The server binary.
    pub binary: ServerBinary,
    /// Number of members.
    pub size: usize,
    /// Flags passed to every member in addition to its addresses.
    pub flags: Vec<String>,
    /// Parent of the data directories. Defaults to a temporary directory.
    pub data_root: Option<PathBuf>,
    /// Connector for the client ports. If set, both client and peer URLs use TLS.
    pub tls: Option<Arc<Connector>>,
    /// Open file limit of each member. Inherited by default.
    pub files_max: Option<u64>,
    /// One network namespace per member. If empty, all members share 127.0.0.1.
    pub namespaces: Vec<Arc<NetNs>>,
}

impl Options {
    /// `size` members of the server under test.
    pub fn candidate(size: usize) -> Result<Self> {
        Ok(Self::new(ServerBinary::candidate()?, size))
    }

    /// One member of real etcd.
    pub fn reference() -> Result<Self> {
        Ok(Self::new(ServerBinary::reference()?, 1))
    }

    /// One member of an older etcd.
    pub fn older_reference() -> Result<Self> {
        Ok(Self::new(ServerBinary::older_reference()?, 1))
    }

    fn new(binary: ServerBinary, size: usize) -> Self {
        Self {
            binary,
            size,
            flags: Vec::new(),
            data_root: None,
            tls: None,
            files_max: None,
            namespaces: Vec::new(),
        }
    }

    /// Adds a flag for all members.
    pub fn flag(mut self, flag: impl Into<String>) -> Self {
        self.flags.push(flag.into());
        self
    }
}

/// One member: its addresses, its data and, while it runs, its process.
#[derive(Debug)]
pub struct Member {
    /// Its name in `--initial-cluster`.
    pub name: String,
    /// Its data directory.
    pub data_dir: PathBuf,
    log_path: PathBuf,
    client_port: Port,
    peer_port: Port,
    child: Option<Child>,
    /// Set once the test has passed, so that the log is not printed on drop.
    quiet: bool,
    flags: Vec<String>,
    env: Vec<(String, String)>,
    binary: ServerBinary,
    tls: Option<Arc<Connector>>,
    files_max: Option<u64>,
    netns: Option<Arc<NetNs>>,
}

impl Member {
    /// Returns the client URL, with scheme `https` in a TLS cluster.
    pub fn client_url(&self) -> String {
        format!("{}://{}:{}", self.scheme(), self.host(), self.client_port.number)
    }

    /// Returns the peer URL.
    pub fn peer_url(&self) -> String {
        format!("{}://{}:{}", self.scheme(), self.host(), self.peer_port.number)
    }

    fn host(&self) -> Ipv4Addr {
        self.netns.as_ref().map_or(Ipv4Addr::LOCALHOST, |netns| netns.address())
    }

    /// Returns the member's network namespace.
    pub fn netns(&self) -> Result<&Arc<NetNs>> {
        self.netns.as_ref().context("member has no network namespace")
    }

    fn scheme(&self) -> &'static str {
        if self.tls.is_some() { "https" } else { "http" }
    }

    /// Port of `client_url`.
    pub fn client_port(&self) -> u16 {
        self.client_port.number
    }

    /// Port of `peer_url`.
    pub fn peer_port(&self) -> u16 {
        self.peer_port.number
    }

    /// Returns a gRPC client for this member.
    pub fn client(&self) -> Client {
        Client::new(&self.client_url())
    }

    /// Returns an HTTP client for this member.
    pub fn http(&self) -> Http {
        Http::with_host(self.host(), self.client_port.number)
    }

    /// True between a start and a stop or kill, whether or not it serves.
    pub fn is_started(&self) -> bool {
        self.child.is_some()
    }

    /// Process id while started.
    pub fn pid(&self) -> Result<u32> {
        Ok(self.child.as_ref().context("the member is not started")?.id())
    }

    /// Adds a flag for subsequent starts. The last occurrence of a flag wins.
    pub fn add_flag(&mut self, flag: impl Into<String>) {
        self.flags.push(flag.into());
    }

    /// Serves the Kubernetes API at `address` from the next start, with the cluster's encryption key.
    pub fn serve_kubernetes(&mut self, address: impl std::fmt::Display) -> Result<()> {
        let keys = self.log_path.with_file_name("encryption.keys");
        if !keys.exists() {
            KeyFile::generate(&keys)?;
        }
        self.add_flag(format!("--encryption-key-file={}", keys.display()));
        self.add_flag(format!("--orchestrator-listen={address}"));
        Ok(())
    }

    /// Removes a flag added by [`Member::add_flag`].
    pub fn remove_flag(&mut self, flag: &str) {
        self.flags.retain(|existing| existing != flag);
    }

    /// Picks a new peer port for subsequent starts.
    pub fn move_peer_port(&mut self) -> Result<()> {
        self.peer_port = Port::claim()?;
        Ok(())
    }

    /// Omits `--initial-cluster` from subsequent starts.
    pub fn clear_initial_cluster(&mut self) {
        self.flags.retain(|flag| !flag.starts_with("--initial-cluster="));
    }

    /// Sets an environment variable for subsequent starts.
    pub fn set_env(&mut self, name: &str, value: &str) {
        self.env.push((name.to_owned(), value.to_owned()));
    }

    /// Deletes the data directory of a stopped member.
    pub fn wipe(&self) -> Result<()> {
        ensure!(self.child.is_none(), "{} is running", self.name);
        Ok(std::fs::remove_dir_all(&self.data_dir)?)
    }

    /// Returns the member's output so far.
    pub fn log(&self) -> String {
        let bytes = std::fs::read(&self.log_path).unwrap_or_default();
        String::from_utf8_lossy(&bytes).into_owned()
    }

    /// Starts the process without waiting for it to serve.
    pub fn start(&mut self) -> Result<()> {
        self.start_under(&[])
    }

    /// Starts the process under a wrapper that execs it and so preserves the PID, such as `strace
    /// -D`.
    pub fn start_under(&mut self, wrapper_command: &[&str]) -> Result<()> {
        ensure!(self.child.is_none(), "{} is already started", self.name);
        let log = OpenOptions::new().create(true).append(true).open(&self.log_path)?;
        let mut command = self.binary.command_with_file_limit(self.files_max);
        if let Some((wrapper, arguments)) = wrapper_command.split_first() {
            let mut wrapped = Command::new(wrapper);
            wrapped.args(arguments).arg(command.get_program()).args(command.get_args());
            command = wrapped;
        }
        if let Some(netns) = &self.netns {
            command = netns.wrap(&command);
        }
        let child = command
            .arg(format!("--name={}", self.name))
            .arg(format!("--data-dir={}", self.data_dir.display()))
            .arg(format!("--listen-client-urls={}", self.client_url()))
            .arg(format!("--advertise-client-urls={}", self.client_url()))
            .arg(format!("--listen-peer-urls={}", self.peer_url()))
            .arg(format!("--initial-advertise-peer-urls={}", self.peer_url()))
            .args(&self.flags)
            .envs(self.env.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()
            .with_context(|| format!("cannot start {}", self.binary.path.display()))?;
        self.child = Some(child);
        Ok(())
    }

    /// Sends `signal` to the process.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        let raw = i32::try_from(self.pid()?)?;
        let pid = Pid::from_raw(raw).context("process ids are positive")?;
        Ok(kill_process(pid, signal)?)
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(&mut self) -> Result<()> {
        let mut child = self.child.take().context("the member is not started")?;
        child.kill()?;
        child.wait()?;
        Ok(())
    }

    /// Sends SIGTERM and waits up to [`STOP_TIMEOUT`] for the exit status.
    pub fn stop(&mut self) -> Result<ExitStatus> {
        self.signal(Signal::TERM)?;
        self.wait_exit(STOP_TIMEOUT)
    }

    /// Pauses the process with SIGSTOP.
    pub fn pause(&self) -> Result<()> {
        self.signal(Signal::STOP)
    }

    /// Resumes the process with SIGCONT.
    pub fn resume(&self) -> Result<()> {
        self.signal(Signal::CONT)
    }

    /// Waits for the process to exit.
    pub fn wait_exit(&mut self, timeout: Duration) -> Result<ExitStatus> {
        let name = self.name.clone();
        let child = self.child.as_mut().context("the member is not started")?;
        let description = format!("{name} exits");
        let status = wait::eventually_blocking(&description, timeout, || {
            child.try_wait()?.context("still running")
        })?;
        self.child = None;
        Ok(status)
    }

    /// Fails if the process has exited.
    pub fn check_running(&mut self) -> Result<()> {
        let name = self.name.clone();
        let child = self.child.as_mut().context("the member is not started")?;
        match child.try_wait()? {
            Some(status) => bail!("{name} exited unexpectedly: {status}"),
            None => Ok(()),
        }
    }

    /// Waits until `/health` passes, which requires a leader and a linearizable read.
    pub async fn wait_healthy(&mut self, timeout: Duration) -> Result<()> {
        let start = Instant::now();
        loop {
            self.check_running()?;
            let port = self.client_port.number;
            let http = self.http();
            let healthy = match &self.tls {
                Some(connector) => super::tls::is_healthy(connector, port).await,
                None => tokio::task::spawn_blocking(move || is_healthy(http)).await?,
            };
            if healthy {
                return Ok(());
            }
            ensure!(start.elapsed() < timeout, "{} is not healthy after {timeout:?}", self.name);
            tokio::time::sleep(Duration::from_millis(30)).await;
        }
    }

    fn log_tail(&self) -> String {
        let tail = || -> Result<String> {
            let mut file = File::open(&self.log_path)?;
            let from = file.metadata()?.len().saturating_sub(LOG_TAIL_BYTES);
            file.seek(SeekFrom::Start(from))?;
            let mut bytes = Vec::new();
            file.read_to_end(&mut bytes)?;
            Ok(String::from_utf8_lossy(&bytes).into_owned())
        };
        tail().unwrap_or_else(|error| format!("no log: {error}"))
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            // Errors mean the process has already exited.
            drop(child.kill());
            drop(child.wait());
        }
        if !self.quiet {
            eprintln!("---- last lines of {} ----\n{}", self.name, self.log_tail());
        }
    }
}

fn is_healthy(http: Http) -> bool {
    let response = http.timeout(Duration::from_secs(3)).get("/health");
    response.is_ok_and(|response| response.status == 200 && response.text().contains("true"))
}

/// A running cluster. Dropping it kills its processes and removes its data. Unless
/// [`Cluster::close`] was called, the test is assumed to have failed and the logs are printed.
#[derive(Debug)]
pub struct Cluster {
    /// The members, in the order of their names.
    pub members: Vec<Member>,
    options: Options,
    dir: TempDir,
}

impl Cluster {
    /// Starts all members and waits until each is healthy.
    pub async fn start(options: Options) -> Result<Self> {
        let mut cluster = Self::prepare(options)?;
        for member in &mut cluster.members {
            member.start()?;
        }
        cluster.wait_healthy().await?;
        Ok(cluster)
    }

    /// Configures the members without starting them.
    pub fn prepare(options: Options) -> Result<Self> {
        acquire_permit();
        let dir = tempfile::Builder::new().prefix("tripod-test-").tempdir()?;
        let data_root = options.data_root.clone().unwrap_or_else(|| dir.path().to_owned());
        let mut members = (0..options.size)
            .map(|index| build_member(index, &options, dir.path(), &data_root))
            .collect::<Result<Vec<_>>>()?;
        let initial_cluster: Vec<String> =
            members.iter().map(|member| format!("{}={}", member.name, member.peer_url())).collect();
        for member in &mut members {
            member.flags.insert(0, format!("--initial-cluster={}", initial_cluster.join(",")));
        }
        Ok(Self { members, options, dir })
    }

    /// Configures a new member to join the cluster, without starting it. Returns its index.
    pub fn prepare_member(&mut self) -> Result<usize> {
        let index = self.members.len();
        let data_root =
            self.options.data_root.clone().unwrap_or_else(|| self.dir.path().to_owned());
        let mut new_member = build_member(index, &self.options, self.dir.path(), &data_root)?;
        new_member.flags.push("--initial-cluster-state=existing".to_owned());
        self.members.push(new_member);
        let all: Vec<usize> = (0..=index).collect();
        self.set_initial_cluster(index, &all);
        Ok(index)
    }

    /// Sets `--initial-cluster` of member `index` to the members at `peer_indexes`.
    pub fn set_initial_cluster(&mut self, index: usize, peer_indexes: &[usize]) {
        let peers = peer_indexes.iter().map(|peer_index| &self.members[*peer_index]);
        let list: Vec<String> =
            peers.map(|member| format!("{}={}", member.name, member.peer_url())).collect();
        self.members[index].flags.push(format!("--initial-cluster={}", list.join(",")));
    }

    /// Finishes a passing test. Fails if a started member has exited unexpectedly.
    pub fn close(mut self) -> Result<()> {
        for member in self.members.iter_mut().filter(|member| member.is_started()) {
            member.check_running()?;
        }
        self.suppress_logs();
        Ok(())
    }

    /// Suppresses the logs on drop, for tests that report failures themselves.
    pub fn suppress_logs(&mut self) {
        for member in &mut self.members {
            member.quiet = true;
        }
    }

    /// Waits until every started member is healthy.
    pub async fn wait_healthy(&mut self) -> Result<()> {
        for member in self.members.iter_mut().filter(|member| member.is_started()) {
            member.wait_healthy(START_TIMEOUT).await?;
        }
        Ok(())
    }

    /// Starts every member that is down and waits until all are healthy.
    pub async fn start_stopped(&mut self) -> Result<()> {
        for member in self.members.iter_mut().filter(|member| !member.is_started()) {
            member.start()?;
        }
        self.wait_healthy().await
    }

    /// Client URLs of all members, comma separated.
    pub fn endpoints(&self) -> String {
        self.members.iter().map(Member::client_url).collect::<Vec<_>>().join(",")
    }

    /// Waits for a member to report itself as leader and returns its index.
    pub async fn leader(&self) -> Result<usize> {
        wait::eventually("a leader is known", START_TIMEOUT, || self.current_leader()).await
    }

    async fn current_leader(&self) -> Result<usize> {
        for (index, member) in self.members.iter().enumerate() {
            if !member.is_started() {
                continue;
            }
            let Ok(status) = member.client().status().await else { continue };
            let member_id = status.header.map_or(0, |header| header.member_id);
            if status.leader != 0 && status.leader == member_id {
                return Ok(index);
            }
        }
        bail!("no running member is the leader")
    }

    /// Waits until all members have applied `revision`, checks that their hashes match, and returns
    /// the hash.
    pub async fn wait_consistent(&self, revision: i64) -> Result<u32> {
        let mut first: Option<(String, u32)> = None;
        for member in &self.members {
            let client = member.client();
            let description = format!("{} serves HashKV at {revision}", member.name);
            let response = wait::eventually(&description, START_TIMEOUT, || async {
                client.hash_kv(revision).await
            })
            .await?;
            match &first {
                None => first = Some((member.name.clone(), response.hash)),
                Some((name, hash)) => ensure!(
                    *hash == response.hash,
                    "at revision {revision} {name} has hash {hash}, {} has {}",
                    member.name,
                    response.hash
                ),
            }
        }
        Ok(first.context("cluster has no members")?.1)
    }
}

fn build_member(index: usize, options: &Options, dir: &Path, data_root: &Path) -> Result<Member> {
    let name = format!("m{index}");
    let mut flags = vec!["--initial-cluster-token=tripod-test".to_owned()];
    flags.push("--initial-cluster-state=new".to_owned());
    flags.extend(options.flags.iter().cloned());
    Ok(Member {
        data_dir: data_root.join(&name),
        log_path: dir.join(format!("{name}.log")),
        client_port: Port::claim()?,
        peer_port: Port::claim()?,
        child: None,
        quiet: false,
        flags,
        env: Vec::new(),
        binary: options.binary.clone(),
        tls: options.tls.clone(),
        files_max: options.files_max,
        netns: options.namespaces.get(index).cloned(),
        name,
    })
}

//! Starts and stops server processes.
//!
//! Every process is registered with a [`Supervisor`] until it exits, and a signal handler kills all
//! registered processes. Each runs in its own process group, so Ctrl-C reaches only the benchmark,
//! which controls the shutdown order.

use std::{
    fs::{self, File},
    io,
    net::TcpListener,
    os::unix::process::CommandExt,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::{
    super::{plan::TlsConnectors, wire::Stream},
    certificates::Certificates,
};

/// Interval between health checks during startup.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Timeout of one health check.
const HEALTH_TIMEOUT: Duration = Duration::from_millis(500);
/// Maximum size of a health response.
const HEALTH_BYTES_MAX: u64 = 4096;
/// Number of log lines shown when a server fails to start.
const LOG_LINES: usize = 15;
/// Conventional shell exit code after SIGINT.
const EXIT_INTERRUPTED: i32 = 130;
/// Placeholder for the server flags in a command template.
const FLAGS_PLACEHOLDER: &str = "{flags}";

/// An error starting a server.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StartError {
    /// An I/O operation failed.
    #[error("failed to {action}")]
    Io {
        /// The operation that failed.
        action: String,
        /// The underlying error.
        source: io::Error,
    },
    /// The process exited or did not become healthy in time.
    #[error("{side} {reason}; last log lines:\n{log}")]
    Unhealthy {
        /// Name of the side.
        side: String,
        /// Description of the failure.
        reason: String,
        /// Last lines of its log.
        log: String,
    },
    /// The command template is empty.
    #[error("the candidate's command is empty")]
    EmptyCommand,
}

fn io_error(action: impl Into<String>) -> impl FnOnce(io::Error) -> StartError {
    let action = action.into();
    move |source| StartError::Io { action, source }
}

/// One of the two servers being compared.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Side {
    /// Name in the report.
    pub name: &'static str,
    /// Path to the executable.
    pub binary: PathBuf,
    /// Arguments; [`FLAGS_PLACEHOLDER`] expands to the server flags.
    arguments: Vec<String>,
}

impl Side {
    /// Creates the side that runs upstream etcd.
    pub(crate) fn etcd(path: &Path) -> Self {
        Self { name: "etcd", binary: path.to_owned(), arguments: vec![FLAGS_PLACEHOLDER.into()] }
    }

    /// Creates a side that runs another Tripod build.
    pub(crate) fn baseline(path: &Path) -> Self {
        let arguments = vec!["serve".into(), FLAGS_PLACEHOLDER.into()];
        Self { name: "before", binary: path.to_owned(), arguments }
    }

    /// Creates the candidate from its command line. The etcd flags replace `{flags}`, or are
    /// appended if it is absent.
    ///
    /// # Errors
    /// Fails if the command is empty.
    pub(crate) fn candidate(args: &[String]) -> Result<Self, StartError> {
        let (binary, arguments) = args.split_first().ok_or(StartError::EmptyCommand)?;
        let mut arguments = arguments.to_vec();
        if !arguments.iter().any(|arg| arg == FLAGS_PLACEHOLDER) {
            arguments.push(FLAGS_PLACEHOLDER.into());
        }
        Ok(Self { name: "candidate", binary: binary.into(), arguments })
    }

    fn command(&self, flags: &[String]) -> Command {
        let mut command = Command::new(&self.binary);
        for argument in &self.arguments {
            if argument == FLAGS_PLACEHOLDER {
                command.args(flags);
            } else {
                command.arg(argument);
            }
        }
        command
    }
}

/// Processes and directories to clean up.
#[derive(Debug, Default)]
struct Resources {
    children: Vec<Child>,
    dirs: Vec<PathBuf>,
}

impl Resources {
    fn clean_up(&mut self) {
        for child in &mut self.children {
            // The process may already have exited.
            let _ = child.kill();
            let _ = child.wait();
        }
        self.children.clear();
        for dir in self.dirs.drain(..) {
            let _ = fs::remove_dir_all(dir);
        }
    }
}

/// Kills child processes and removes their data on a termination signal.
#[derive(Clone, Debug)]
pub(crate) struct Supervisor {
    resources: Arc<Mutex<Resources>>,
}

impl Supervisor {
    /// Starts listening for SIGHUP, SIGINT and SIGTERM.
    pub(crate) fn new() -> Result<Self, StartError> {
        let resources = Arc::new(Mutex::new(Resources::default()));
        let shared = resources.clone();
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(io_error("listen for signals"))?;
        thread::Builder::new()
            .name("signals".into())
            .spawn(move || {
                if runtime.block_on(wait_for_signal()).is_ok() {
                    shared.lock().clean_up();
                    std::process::exit(EXIT_INTERRUPTED);
                }
            })
            .map_err(io_error("listen for signals"))?;
        Ok(Self { resources })
    }

    fn spawn(&self, command: &mut Command) -> io::Result<u32> {
        // Spawn under the lock so that the signal handler cannot miss the new process.
        let mut resources = self.resources.lock();
        let child = command.process_group(0).spawn()?;
        let pid = child.id();
        resources.children.push(child);
        Ok(pid)
    }

    /// Returns the exit status if the process has exited.
    fn exit_status(&self, pid: u32) -> Option<String> {
        let mut resources = self.resources.lock();
        let child = resources.children.iter_mut().find(|child| child.id() == pid)?;
        child.try_wait().ok().flatten().map(|status| status.to_string())
    }

    fn kill(&self, pid: u32) {
        let mut resources = self.resources.lock();
        if let Some(index) = resources.children.iter().position(|child| child.id() == pid) {
            let mut child = resources.children.swap_remove(index);
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    fn add_dir(&self, dir: &Path) {
        self.resources.lock().dirs.push(dir.to_owned());
    }

    fn remove_dir(&self, dir: &Path) {
        self.resources.lock().dirs.retain(|other| other != dir);
        let _ = fs::remove_dir_all(dir);
    }
}

async fn wait_for_signal() -> io::Result<()> {
    use tokio::signal::unix::{SignalKind, signal};
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    // `nohup` ignores SIGHUP, which is the lowest bit of this mask.
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let ignored = status
        .lines()
        .find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    let mut hangup = signal(SignalKind::hangup())?;
    tokio::select! {
        _ = hangup.recv(), if ignored.is_none_or(|mask| mask & 1 == 0) => {}
        _ = interrupt.recv() => {}
        _ = terminate.recv() => {}
    }
    Ok(())
}

/// A running cluster. Dropping it kills its processes and removes its data.
#[derive(Debug)]
pub(crate) struct Cluster {
    supervisor: Supervisor,
    dir: PathBuf,
    pids: Vec<u32>,
    /// The client port of each member, followed by the peer ports.
    ports: Vec<u16>,
    endpoints: Vec<String>,
    connectors: Option<TlsConnectors>,
}

impl Cluster {
    /// Starts a cluster on fresh data and waits until every member is healthy.
    pub(crate) fn start(
        supervisor: &Supervisor,
        side: &Side,
        members: usize,
        certificates: Option<&Certificates>,
        parent: &Path,
        timeout: Duration,
    ) -> Result<Self, StartError> {
        let mut cluster = Self::create(supervisor, side, members, certificates, parent)?;
        let (ports, tls) = (cluster.ports.clone(), certificates.map(Certificates::flags));
        let (client_ports, peer_ports) = ports.split_at(members);
        for member in 0..members {
            let tls = tls.as_deref().unwrap_or_default();
            cluster.spawn(
                side,
                member,
                &flags(&cluster.dir, member, client_ports, peer_ports, tls),
            )?;
        }
        cluster.wait_healthy(side, timeout)?;
        Ok(cluster)
    }

    /// Prepares the ports and the directory, without starting a member.
    pub(crate) fn create(
        supervisor: &Supervisor,
        side: &Side,
        members: usize,
        certificates: Option<&Certificates>,
        parent: &Path,
    ) -> Result<Self, StartError> {
        let ports = free_ports(members * 2).map_err(io_error("find free ports"))?;
        let dir = parent.join(format!("{}-{}", side.name, std::process::id()));
        // A killed run may have left stale data behind.
        let _ = fs::remove_dir_all(&dir);
        fs::create_dir_all(&dir).map_err(io_error(format!("create {}", dir.display())))?;
        supervisor.add_dir(&dir);
        Ok(Self {
            supervisor: supervisor.clone(),
            dir,
            pids: vec![],
            connectors: certificates.map(|certificates| certificates.connectors.clone()),
            endpoints: ports[..members].iter().map(|port| format!("127.0.0.1:{port}")).collect(),
            ports,
        })
    }

    /// Starts `member` of a plaintext cluster that has the first `members`. It replaces that member and
    /// all later ones, and joins unless it is the first.
    pub(crate) fn launch(
        &mut self,
        side: &Side,
        member: usize,
        members: usize,
        more: &[String],
    ) -> Result<(), StartError> {
        let (client_ports, peer_ports) = self.ports.split_at(self.endpoints.len());
        let mut flags = flags(&self.dir, member, client_ports, &peer_ports[..members], &[]);
        flags
            .iter_mut()
            .filter(|flag| member > 0 && *flag == "new")
            .for_each(|flag| *flag = "existing".into());
        self.pids.drain(member..).for_each(|pid| self.supervisor.kill(pid));
        self.spawn(side, member, &[&flags, more].concat())
    }

    pub(crate) fn kill(&self, member: usize) {
        self.supervisor.kill(self.pids[member]);
    }

    pub(crate) fn peer_url(&self, member: usize) -> String {
        format!("http://127.0.0.1:{}", self.ports[self.endpoints.len() + member])
    }

    fn spawn(&mut self, side: &Side, member: usize, flags: &[String]) -> Result<(), StartError> {
        let log = self.log_path(member);
        let file = File::create(&log).map_err(io_error(format!("create {}", log.display())))?;
        let stderr = file.try_clone().map_err(io_error("duplicate the log file handle"))?;
        let mut command = side.command(flags);
        command.stdin(Stdio::null()).stdout(file).stderr(stderr);
        let pid = self
            .supervisor
            .spawn(&mut command)
            .map_err(io_error(format!("start {}", side.binary.display())))?;
        self.pids.push(pid);
        Ok(())
    }

    /// Waits for the members that have been started.
    pub(crate) fn wait_healthy(&self, side: &Side, timeout: Duration) -> Result<(), StartError> {
        let deadline = Instant::now() + timeout;
        for (member, endpoint) in self.endpoints.iter().enumerate().take(self.pids.len()) {
            while !is_healthy(endpoint, self.connectors.as_ref()) {
                let exit_status = self.supervisor.exit_status(self.pids[member]);
                if exit_status.is_none() && Instant::now() < deadline {
                    thread::sleep(POLL_INTERVAL);
                    continue;
                }
                let reason = match exit_status {
                    Some(status) => format!("exited ({status}) before becoming healthy"),
                    None => format!("was not healthy after {} s", timeout.as_secs()),
                };
                let log = self.log_tail(member);
                return Err(StartError::Unhealthy { side: side.name.into(), reason, log });
            }
        }
        Ok(())
    }

    fn log_path(&self, member: usize) -> PathBuf {
        self.dir.join(format!("member-{member}.log"))
    }

    fn log_tail(&self, member: usize) -> String {
        let text = fs::read_to_string(self.log_path(member)).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(LOG_LINES)..].join("\n")
    }

    /// Returns the `host:port` of each member.
    pub(crate) fn endpoints(&self) -> &[String] {
        &self.endpoints
    }

    /// Returns a member's data directory.
    pub(crate) fn data_dir(&self, member: usize) -> PathBuf {
        self.dir.join(format!("m{member}"))
    }

    /// Returns the process IDs of the members.
    pub(crate) fn pids(&self) -> Vec<u32> {
        self.pids.clone()
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        for &pid in &self.pids {
            self.supervisor.kill(pid);
        }
        self.supervisor.remove_dir(&self.dir);
    }
}

/// Returns the etcd flags for a member. None of them weakens durability.
fn flags(
    dir: &Path,
    member: usize,
    client_ports: &[u16],
    peer_ports: &[u16],
    tls: &[String],
) -> Vec<String> {
    let name = |member: usize| format!("m{member}");
    let scheme = if tls.is_empty() { "http" } else { "https" };
    let url = |port: u16| format!("{scheme}://127.0.0.1:{port}");
    let cluster: Vec<String> = peer_ports
        .iter()
        .enumerate()
        .map(|(m, &port)| format!("{}={}", name(m), url(port)))
        .collect();
    let (client, peer) = (url(client_ports[member]), url(peer_ports[member]));
    let data = dir.join(name(member)).display().to_string();
    let pairs = [
        ("name", name(member)),
        ("data-dir", data),
        ("listen-client-urls", client.clone()),
        ("advertise-client-urls", client),
        ("listen-peer-urls", peer.clone()),
        ("initial-advertise-peer-urls", peer),
        ("initial-cluster", cluster.join(",")),
        ("initial-cluster-state", "new".into()),
        ("initial-cluster-token", "bench".into()),
        ("log-level", "error".into()),
    ];
    let pairs = pairs.into_iter().flat_map(|(name, value)| [format!("--{name}"), value]);
    pairs.chain(tls.iter().cloned()).collect()
}

/// Returns distinct ports that were free at the time of the call.
pub(crate) fn free_ports(count: usize) -> io::Result<Vec<u16>> {
    let listeners =
        (0..count).map(|_| TcpListener::bind("127.0.0.1:0")).collect::<io::Result<Vec<_>>>()?;
    listeners.iter().map(|listener| listener.local_addr().map(|address| address.port())).collect()
}

/// Returns whether `/health` reports the member as healthy.
fn is_healthy(endpoint: &str, connectors: Option<&TlsConnectors>) -> bool {
    let probe = async {
        let mut stream = Stream::connect(endpoint, connectors.map(|tls| &tls.http)).await?;
        let request =
            format!("GET /health HTTP/1.1\r\nhost: {endpoint}\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        stream.flush().await?;
        let mut response = String::new();
        // Accept a response that ends without a TLS `close_notify`.
        match stream.take(HEALTH_BYTES_MAX).read_to_string(&mut response).await {
            Err(error) if error.kind() != io::ErrorKind::UnexpectedEof => Err(error),
            _ => Ok(response),
        }
    };
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let response = runtime.and_then(|runtime| {
        runtime.block_on(async { tokio::time::timeout(HEALTH_TIMEOUT, probe).await? })
    });
    response.is_ok_and(|response| {
        let compact: String = response.split_whitespace().collect();
        compact.starts_with("HTTP/1.1200") && compact.contains("\"health\":\"true\"")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn candidate(command: &str) -> Result<Side, StartError> {
        Side::candidate(&command.split_whitespace().map(str::to_owned).collect::<Vec<_>>())
    }

    #[test]
    fn expands_flags_placeholder() {
        let line = |command: &str| {
            let side = candidate(command).unwrap();
            let built = side.command(&["--a".into(), "1".into()]);
            let args: Vec<_> = built.get_args().map(|a| a.to_string_lossy().into_owned()).collect();
            format!("{} {}", built.get_program().to_string_lossy(), args.join(" "))
        };
        assert_eq!(line("tripod serve"), "tripod serve --a 1");
        assert_eq!(line("nice -n 5 etcd {flags} --x"), "nice -n 5 etcd --a 1 --x");
        assert!(matches!(candidate("  "), Err(StartError::EmptyCommand)));
    }

    #[test]
    fn no_flag_weakens_durability() {
        let flags = flags(Path::new("/d"), 1, &[1, 2, 3], &[4, 5, 6], &[]);
        assert!(!flags.iter().any(|flag| flag.contains("unsafe")));
        let cluster = "m0=http://127.0.0.1:4,m1=http://127.0.0.1:5,m2=http://127.0.0.1:6";
        assert!(flags.contains(&cluster.to_owned()));
        assert!(flags.contains(&"http://127.0.0.1:2".to_owned()));
    }

    #[test]
    fn unhealthy_cluster_is_cleaned_up_and_reports_log() {
        let dir = tempfile::tempdir().unwrap();
        let supervisor = Supervisor { resources: Arc::default() };
        let script = dir.path().join("server.sh");
        fs::write(&script, "echo cannot bind\nexec sleep 600\n").unwrap();
        let side = candidate(&format!("sh {}", script.display())).unwrap();
        let result =
            Cluster::start(&supervisor, &side, 2, None, dir.path(), Duration::from_millis(300));
        let Err(StartError::Unhealthy { log, .. }) = result else { panic!("{result:?}") };
        assert_eq!(log, "cannot bind");
        assert!(supervisor.resources.lock().children.is_empty(), "no process is left");
        assert!(supervisor.resources.lock().dirs.is_empty(), "no data is left");
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "only the script is left");
    }

    #[test]
    fn detects_early_exit() {
        let dir = tempfile::tempdir().unwrap();
        let supervisor = Supervisor { resources: Arc::default() };
        let side = candidate("false").unwrap();
        let result =
            Cluster::start(&supervisor, &side, 1, None, dir.path(), Duration::from_secs(60));
        assert!(
            matches!(result, Err(StartError::Unhealthy { reason, .. }) if reason.contains("exited"))
        );
    }
}

//! Connects to a system containerd, or starts and supervises a managed one.
//!
//! Invariants:
//! - the agent signals only a containerd that runs with the configuration in its data directory;
//! - it starts none on a socket that is in use, or that a system containerd has served it on.

#[cfg(target_arch = "x86_64")]
mod pause;

use std::{
    ffi::OsStr,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    process::{ExitStatus, Stdio},
    time::Duration,
};

use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    net::UnixStream,
    process::{Child, Command},
    time::{Instant, sleep},
};

use crate::{
    Cni, Error, Options, cni,
    cri::{CriClient, CriError, proto},
    io_error,
};

/// Interval between warnings while the agent waits for containerd to respond.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between health checks of the managed containerd, and thus between restarts.
const SUPERVISION_INTERVAL: Duration = Duration::from_secs(1);
/// Consecutive health checks that may time out before the managed containerd is killed.
const TIMEOUTS_MAX: u32 = 3;
/// Timeout for importing the pause image, during which containerd is not supervised.
#[cfg(target_arch = "x86_64")]
const IMPORT_TIMEOUT: Duration = Duration::from_secs(60);
/// The sandbox (pause) image. Built in on x86-64.
#[cfg(target_arch = "x86_64")]
const PAUSE_IMAGE: &str = pause::IMAGE;
#[cfg(not(target_arch = "x86_64"))]
const PAUSE_IMAGE: &str = "registry.k8s.io/pause:3.10";

/// Hint appended to errors about missing dependencies.
const INSTALL_HINT: &str =
    "on Debian and Ubuntu: sudo apt install containerd runc containernetworking-plugins nftables";

/// Returns whether the containerd that the agent has connected to was started by an agent.
pub(crate) fn is_managed(options: &Options) -> bool {
    config_file(options).exists()
}

fn config_file(options: &Options) -> PathBuf {
    options.dir.join("containerd.toml")
}

/// Returns the file that names the socket of the system containerd that this node has used.
fn system_marker(options: &Options) -> PathBuf {
    options.dir.join("system-containerd")
}

/// Who listens on the socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Listener {
    Nobody,
    /// A containerd that an agent with this data directory has started.
    Managed(Pid),
    System,
}

/// Identifies the listener. This also works if it hangs, because the kernel accepts the connection.
async fn listener(options: &Options) -> Listener {
    let Ok(socket) = UnixStream::connect(&options.socket).await else { return Listener::Nobody };
    let pid = socket.peer_cred().ok().and_then(|peer| peer.pid()).and_then(Pid::from_raw);
    let Some(pid) = pid else { return Listener::System };
    let process = PathBuf::from(format!("/proc/{}", pid.as_raw_nonzero()));
    // The agent that started it may have had another path to the same data directory.
    let config = config_file(options);
    let resolved = config.canonicalize().ok();
    let is_config = |argument: &[u8]| {
        let path = Path::new(OsStr::from_bytes(argument));
        let is_same =
            |resolved| process.join("cwd").join(path).canonicalize().ok() == Some(resolved);
        path == config || resolved.clone().is_some_and(is_same)
    };
    let command = std::fs::read(process.join("cmdline"));
    match command.unwrap_or_default() {
        // The process is exiting.
        command if command.is_empty() => Listener::Nobody,
        command if command.split(|byte| *byte == 0).any(is_config) => Listener::Managed(pid),
        _ => Listener::System,
    }
}

/// Keeps the managed containerd running. Containers outlive it.
#[derive(Debug, Default)]
pub(crate) struct Supervisor {
    /// Whether containerd belongs to a service manager, which restarts it.
    is_system: bool,
    child: Option<Child>,
    /// Number of consecutive health checks that timed out.
    timeouts: u32,
}

/// Waits until containerd responds, and starts it if necessary.
///
/// # Errors
/// Fails if containerd cannot be started, exits at once, or does not serve the CRI.
pub(crate) async fn connect_or_start(options: &Options) -> Result<(CriClient, Supervisor), Error> {
    let runtime = CriClient::connect_lazy(&options.socket, options.pod_pids_max)
        .map_err(|error| Error::Preflight(error.to_string()))?;
    let (marker, socket) = (system_marker(options), options.socket.as_os_str().as_bytes());
    // A system containerd that is restarting, or starts after the agent, still owns the containers.
    let is_system = std::fs::read(&marker).is_ok_and(|known| known == socket);
    let mut supervisor = Supervisor { is_system, ..Supervisor::default() };
    let mut warned_at = Instant::now();
    let (version, listener) = loop {
        let error = match runtime.ping().await {
            Ok(version) => match listener(options).await {
                Listener::Nobody => CriError::from(tonic::Status::unavailable("it is exiting")),
                listener => break (version, listener),
            },
            Err(error) => error,
        };
        supervisor.check_startup(options, &error)?;
        supervisor.repair(options, &error).await?;
        if warned_at.elapsed() >= WARNING_INTERVAL {
            warned_at = Instant::now();
            let remedy = if supervisor.is_system {
                format!("start it, or delete {} to let the agent run its own", marker.display())
            } else {
                format!("see {}", log_file(options).display())
            };
            tracing::warn!(%error, "waiting for containerd; {remedy}");
        }
        sleep(POLL_INTERVAL).await;
    };
    supervisor.is_system = listener == Listener::System;
    if supervisor.is_system {
        crate::write_file(&marker, socket, 0o644)
            .map_err(io_error(format!("write {}", marker.display())))?;
        // The presence of this file tells the other modules that containerd is managed.
        let _ = std::fs::remove_file(config_file(options));
    } else if let Err(error) = import_pause_image(options).await {
        // Only a running agent can free a full disk, by evicting pods.
        let image = Some(proto::ImageSpec { image: PAUSE_IMAGE.to_owned() });
        let status = runtime.image_status(proto::ImageStatusRequest { image }).await;
        status.ok().and_then(|status| status.image).ok_or(error)?;
    }
    tracing::info!(
        runtime = version.runtime_name,
        version = version.runtime_version,
        is_managed = !supervisor.is_system,
        "connected to container runtime"
    );
    Ok((runtime, supervisor))
}

impl Supervisor {
    /// Fails if waiting cannot resolve the `error` of a health check at startup.
    fn check_startup(&mut self, options: &Options, error: &CriError) -> Result<(), Error> {
        let message = if error.code == tonic::Code::Unimplemented {
            format!(
                "the containerd at {} does not serve the CRI: remove \"cri\" from its \
                 disabled_plugins, or set --containerd to an unused path to run a separate one",
                options.socket.display()
            )
        } else if let Some(status) = self.exit_status() {
            format!("containerd ended with {status}; see {}", log_file(options).display())
        } else {
            return Ok(());
        };
        Err(Error::Preflight(message))
    }

    /// Returns how the child process ended, once.
    fn exit_status(&mut self) -> Option<ExitStatus> {
        let status = self.child.as_mut()?.try_wait().ok()??;
        self.child = None;
        Some(status)
    }

    /// Handles a failed health check: starts a managed containerd that has exited, and kills one
    /// that hangs.
    async fn repair(&mut self, options: &Options, error: &CriError) -> Result<(), Error> {
        // One that responds with an error is starting, which takes long with many containers.
        let has_timed_out = error.code == tonic::Code::DeadlineExceeded;
        self.timeouts = if has_timed_out { self.timeouts.saturating_add(1) } else { 0 };
        match listener(options).await {
            Listener::Nobody if !self.is_system && self.child.is_none() => {
                self.child = Some(spawn(options)?);
                tracing::info!(socket = %options.socket.display(), "started containerd");
            }
            Listener::Managed(pid) if self.timeouts >= TIMEOUTS_MAX => {
                tracing::warn!(%error, "containerd does not respond; killing it");
                self.timeouts = 0;
                kill_process(pid, Signal::KILL)
                    .map_err(|error| io_error("kill containerd")(error.into()))?;
            }
            _ => {}
        }
        Ok(())
    }

    /// Restarts the managed containerd whenever it exits or hangs. Never returns.
    pub(crate) async fn run(mut self, options: &Options, runtime: &CriClient) {
        if self.is_system {
            return std::future::pending().await;
        }
        let mut is_recovering = false;
        loop {
            sleep(SUPERVISION_INTERVAL).await;
            let health = runtime.ping().await;
            if let Some(status) = self.exit_status() {
                tracing::warn!(%status, "containerd exited");
            }
            let result = match &health {
                Err(error) => self.repair(options, error).await,
                // Its root directory may have been lost with it.
                Ok(_) if is_recovering => import_pause_image(options).await,
                Ok(_) => Ok(()),
            };
            if health.is_ok() {
                self.timeouts = 0;
            }
            is_recovering = health.is_err() || result.is_err();
            if let Err(error) = result {
                tracing::warn!(?error, "failed to restart containerd");
            }
        }
    }
}

#[cfg(target_arch = "x86_64")]
async fn import_pause_image(options: &Options) -> Result<(), Error> {
    let import = tokio::time::timeout(IMPORT_TIMEOUT, pause::import(&options.socket, &options.dir));
    import.await.map_err(|elapsed| io_error("import the pause image")(elapsed.into()))?
}

/// containerd pulls the image itself.
#[cfg(not(target_arch = "x86_64"))]
async fn import_pause_image(_options: &Options) -> Result<(), Error> {
    Ok(())
}

fn log_file(options: &Options) -> PathBuf {
    options.dir.join("containerd.log")
}

/// Starts the managed containerd.
fn spawn(options: &Options) -> Result<Child, Error> {
    let cni = cni::Dirs::managed(options);
    // containerd itself uses this plugin. A third party may install its plugins later.
    if options.cni != Cni::ThirdParty && !cni.plugins[0].join("loopback").exists() {
        let dir = cni.plugins[0].display();
        return Err(Error::Preflight(format!(
            "CNI plugins are not installed in {dir}; {INSTALL_HINT}"
        )));
    }
    let config = config_file(options);
    crate::write_file(&config, render_config(options, &cni).as_bytes(), 0o644)
        .map_err(io_error(format!("write {}", config.display())))?;
    let log = log_file(options);
    let log = std::fs::File::options()
        .create(true)
        .append(true)
        .open(&log)
        .map_err(io_error(format!("write {}", log.display())))?;
    let stderr = log.try_clone().map_err(io_error("write containerd's log"))?;
    Command::new("containerd")
        .arg("--config")
        .arg(&config)
        .stdin(Stdio::null())
        .stdout(log)
        .stderr(stderr)
        // Use a separate process group so that signals for the agent do not reach containerd.
        .process_group(0)
        .spawn()
        .map_err(|error| {
            Error::Preflight(format!("cannot start containerd ({error}); {INSTALL_HINT}"))
        })
}

/// Imports the images of an OCI or `docker save` archive into containerd.
pub(crate) async fn import_images(socket: &Path, archive: &Path) -> Result<(), Error> {
    let output = Command::new("ctr")
        .arg("--address")
        .arg(socket)
        .args(["--namespace", "k8s.io", "images", "import"])
        .arg(archive)
        .kill_on_drop(true)
        .output()
        .await
        .map_err(io_error("run ctr, which comes with containerd"))?;
    if output.status.success() {
        return Ok(());
    }
    let (archive, stderr) = (archive.display(), String::from_utf8_lossy(&output.stderr));
    Err(Error::Preflight(format!("failed to import {archive} into containerd: {}", stderr.trim())))
}

/// Renders the managed containerd's configuration. Containers cannot get a lower OOM score
/// adjustment than the agent.
fn render_config(options: &Options, cni: &cni::Dirs) -> String {
    let plugin_dir = cni.plugins[0].display();
    let dir = options.dir.display();
    let state = options.socket.parent().unwrap_or(&options.dir).join("state");
    format!(
        "version = 2\nroot = \"{dir}/containerd\"\nstate = \"{}\"\n\
         [grpc]\n  address = \"{}\"\n\
         [plugins.\"io.containerd.internal.v1.opt\"]\n  path = \"{dir}/opt\"\n\
         [plugins.\"io.containerd.grpc.v1.cri\"]\n  sandbox_image = \"{}\"\n  restrict_oom_score_adj = true\n\
         \x20 [plugins.\"io.containerd.grpc.v1.cri\".cni]\n    bin_dir = \"{plugin_dir}\"\n    conf_dir = \"{}\"\n\
         \x20 [plugins.\"io.containerd.grpc.v1.cri\".registry]\n    config_path = \"{}\"\n",
        state.display(),
        options.socket.display(),
        PAUSE_IMAGE,
        cni.config.display(),
        options.registries.display(),
    )
}

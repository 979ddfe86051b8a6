//! Connects to a running containerd or starts and supervises a managed instance.

#[cfg(target_arch = "x86_64")]
mod pause;

use std::{
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use tokio::{
    net::UnixStream,
    process::{Child, Command},
};

use crate::{
    Error, Options,
    cri::{CriClient, proto},
    io_error,
};

/// How long to wait for a newly started containerd to respond.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Interval between checks that the managed containerd is running, and thus between restarts.
const SUPERVISION_INTERVAL: Duration = Duration::from_secs(1);
/// The sandbox (pause) image. Built in on x86-64.
#[cfg(target_arch = "x86_64")]
const PAUSE_IMAGE: &str = pause::IMAGE;
#[cfg(not(target_arch = "x86_64"))]
const PAUSE_IMAGE: &str = "registry.k8s.io/pause:3.10";

/// Directories where distributions install CNI plugins.
const CNI_PLUGIN_DIRS: [&str; 3] = ["/usr/lib/cni", "/opt/cni/bin", "/usr/libexec/cni"];
/// Hint appended to errors about missing dependencies.
const INSTALL_HINT: &str =
    "on Debian and Ubuntu: sudo apt install containerd runc containernetworking-plugins nftables";

/// Returns the directory from which containerd reads its CNI configuration.
pub(crate) fn cni_config_dir(options: &Options, is_managed: bool) -> PathBuf {
    if is_managed { options.dir.join("cni") } else { PathBuf::from("/etc/cni/net.d") }
}

/// Connects to containerd, starting it if necessary. Also returns the child process if one was
/// started.
pub(crate) async fn connect_or_start(
    options: &Options,
) -> Result<(CriClient, Option<Child>), Error> {
    let runtime = CriClient::connect_lazy(&options.socket)
        .map_err(|error| Error::Preflight(error.to_string()))?;
    let version = proto::VersionRequest { version: "v1".to_owned() };
    if options.socket.exists()
        && let Ok(response) = runtime.version(version).await
    {
        tracing::info!(
            runtime = response.runtime_name,
            version = response.runtime_version,
            "connected to container runtime"
        );
        return Ok((runtime, None));
    }
    let child = start(options, &runtime).await?;
    Ok((runtime, Some(child)))
}

fn config_file(options: &Options) -> PathBuf {
    options.dir.join("containerd.toml")
}

/// Returns whether the process behind the socket was started by an earlier agent on this directory.
async fn is_inherited(options: &Options) -> bool {
    let Ok(socket) = UnixStream::connect(&options.socket).await else { return false };
    let Some(pid) = socket.peer_cred().ok().and_then(|peer| peer.pid()) else { return false };
    let (command, config) = (std::fs::read(format!("/proc/{pid}/cmdline")), config_file(options));
    command
        .is_ok_and(|it| it.split(|byte| *byte == 0).any(|it| it == config.as_os_str().as_bytes()))
}

/// Restarts the managed containerd whenever it exits; containers outlive it. A containerd that an
/// agent did not start is left to its service manager. Never returns.
pub(crate) async fn supervise(options: &Options, runtime: &CriClient, mut child: Option<Child>) {
    if child.is_none() && !is_inherited(options).await {
        return std::future::pending().await;
    }
    loop {
        if let Some(mut process) = child.take() {
            let status = process.wait().await.ok();
            tracing::warn!(?status, "containerd exited; restarting it");
        }
        tokio::time::sleep(SUPERVISION_INTERVAL).await;
        if UnixStream::connect(&options.socket).await.is_err() {
            let started = start(options, runtime).await;
            child = started
                .inspect_err(|error| tracing::warn!(%error, "failed to restart containerd"))
                .ok();
        }
    }
}

/// Starts the managed containerd and waits until it responds.
async fn start(options: &Options, runtime: &CriClient) -> Result<Child, Error> {
    let version = proto::VersionRequest { version: "v1".to_owned() };
    let plugin_dir = CNI_PLUGIN_DIRS.into_iter().find(|dir| Path::new(dir).join("bridge").exists());
    let plugin_dir = plugin_dir.ok_or_else(|| {
        Error::Preflight(format!("CNI plugins are not installed; {INSTALL_HINT}"))
    })?;
    let config = config_file(options);
    crate::write_file(&config, render_config(options, plugin_dir).as_bytes(), 0o644)
        .map_err(io_error(format!("write {}", config.display())))?;
    let log = options.dir.join("containerd.log");
    let log = std::fs::File::options()
        .create(true)
        .append(true)
        .open(&log)
        .map_err(io_error(format!("write {}", log.display())))?;
    let stderr = log.try_clone().map_err(io_error("write containerd's log"))?;
    let child = Command::new("containerd")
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
        })?;
    let ready = async {
        while runtime.version(version.clone()).await.is_err() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    if tokio::time::timeout(STARTUP_TIMEOUT, ready).await.is_err() {
        let log = options.dir.join("containerd.log");
        return Err(Error::Preflight(format!(
            "containerd did not become ready; see {}",
            log.display()
        )));
    }
    #[cfg(target_arch = "x86_64")]
    pause::import(&options.socket, &options.dir).await?;
    tracing::info!(socket = %options.socket.display(), "started containerd");
    Ok(child)
}

/// Imports the images of an OCI or `docker save` archive into containerd.
pub(crate) async fn import_images(socket: &Path, archive: &Path) -> Result<(), Error> {
    let output = Command::new("ctr")
        .arg("--address")
        .arg(socket)
        .args(["--namespace", "k8s.io", "images", "import"])
        .arg(archive)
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
fn render_config(options: &Options, plugin_dir: &str) -> String {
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
        cni_config_dir(options, true).display(),
        options.registries.display(),
    )
}

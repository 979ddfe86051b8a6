//! The control socket over which `tripod center drill`, `fail` and `heal` ask `tripod center up`
//! to inject and clear faults.
//!
//! `up` owns a drill's timer, so the center is restored even if the drill process dies.

use std::{
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, bail};
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader},
    net::{UnixListener, UnixStream},
};

/// Name of the socket in the deployment directory.
const SOCKET_FILE: &str = "up.sock";
/// Maximum size of a request or response.
const LINE_BYTES_MAX: u64 = 4_096;
/// Timeout for serving a request. It is short because members are not supervised in the meantime.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
/// How long the client waits for a response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// The fault to inject into a set of machines.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum FaultKind {
    /// Partition the machines from all others, also from the tiebreaker; their members and containers keep running
    Partition,
    /// Cut only their links to the other members; both sides still reach the tiebreaker
    CutLink,
    /// Pause the members, nodes and containers (SIGSTOP), leaving their connections open
    Pause,
    /// Cut the power: kill the members, nodes and containers, and drop their packets in flight
    Kill,
    /// Only transfer leadership out of the center, as before maintenance; also works on real
    /// deployments
    MoveLeader,
}

/// A request to `up`. A target is the name of a site, a center or a member.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::center) enum Request {
    /// Injects a fault that ends by itself.
    Drill { target: String, fault: FaultKind, seconds: u64 },
    /// Injects a fault that lasts until it is healed.
    Fail { target: String, fault: FaultKind },
    /// Clears the faults of a target, or all faults.
    Heal { target: Option<String> },
}

/// A description of the change, or the reason the request was rejected.
pub(super) type Response = Result<String, String>;

/// The listening socket. Its file is removed on drop.
pub(super) struct ControlSocket {
    listener: UnixListener,
    path: PathBuf,
}

impl Drop for ControlSocket {
    fn drop(&mut self) {
        // The file may already have been removed.
        let _ = std::fs::remove_file(&self.path);
    }
}

impl ControlSocket {
    /// Binds the socket in `dir`, replacing any stale socket file.
    pub(super) fn bind(dir: &Path) -> anyhow::Result<Self> {
        let path = dir.join(SOCKET_FILE);
        if path.exists() {
            std::fs::remove_file(&path)
                .with_context(|| format!("cannot remove {}", path.display()))?;
        }
        let listener = UnixListener::bind(&path);
        let listener = listener.with_context(|| format!("failed to bind {}", path.display()))?;
        Ok(Self { listener, path })
    }

    /// Accepts a connection. Cancel safe.
    pub(super) async fn accept(&self) -> io::Result<UnixStream> {
        Ok(self.listener.accept().await?.0)
    }

    /// Reads one request and responds with the result of `handler`.
    pub(super) async fn serve(
        accepted: io::Result<UnixStream>,
        handler: impl FnOnce(Request) -> Response,
    ) {
        let Ok(stream) = accepted else { return };
        let exchange = async {
            let mut stream = BufReader::new(stream);
            let request: Request = read_message(&mut stream).await?;
            let response = serde_json::to_string(&handler(request))? + "\n";
            stream.write_all(response.as_bytes()).await?;
            anyhow::Ok(())
        };
        // Ignore clients that disconnect or send an invalid request.
        let _ = tokio::time::timeout(REQUEST_TIMEOUT, exchange).await;
    }
}

/// Sends a request to the `up` process that manages `dir`, and returns its description of the
/// change.
///
/// # Errors
/// Fails if `up` is not running or rejects the request.
pub(in crate::center) async fn send(dir: &Path, request: &Request) -> anyhow::Result<String> {
    let exchange = async {
        let stream = UnixStream::connect(dir.join(SOCKET_FILE)).await.with_context(|| {
            format!("'tripod center up' is not running in {}; start it first", dir.display())
        })?;
        let mut stream = BufReader::new(stream);
        let request = serde_json::to_string(request)? + "\n";
        stream.write_all(request.as_bytes()).await?;
        read_message::<Response>(&mut stream).await
    };
    match tokio::time::timeout(RESPONSE_TIMEOUT, exchange)
        .await
        .context("timed out waiting for 'tripod center up'")??
    {
        Ok(change) => Ok(change),
        Err(reason) => bail!(reason),
    }
}

/// Checks that the `up` process that manages `dir` is still running.
///
/// # Errors
/// Fails if it has exited, which also stops its members.
pub(super) async fn check_running(dir: &Path) -> anyhow::Result<()> {
    let stream = UnixStream::connect(dir.join(SOCKET_FILE)).await;
    stream.map(drop).context("'tripod center up' has exited and its members have stopped")
}

async fn read_message<T: serde::de::DeserializeOwned>(
    stream: &mut BufReader<UnixStream>,
) -> anyhow::Result<T> {
    let mut line = String::new();
    stream.take(LINE_BYTES_MAX).read_line(&mut line).await?;
    Ok(serde_json::from_str(&line)?)
}

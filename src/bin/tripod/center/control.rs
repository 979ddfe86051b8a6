//! What `tripod center drill` asks of `tripod center up`: to take a center away, and to bring it back after a time.
//!
//! The time is kept by `up`, so a center comes back even if whoever asked has died.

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

/// The socket, in the folder of the members.
const SOCKET_FILE: &str = "up.sock";
/// Bytes of a request or an answer.
const LINE_BYTES_MAX: u64 = 4_096;
/// Time for a request to be written: nobody looks after the members meanwhile.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
/// Time for its answer.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// How a center is taken away.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(super) enum FaultKind {
    /// Its lines to all others are cut; its members run on
    #[value(alias = "cut")]
    #[serde(rename = "cut")]
    Partition,
    /// Its members stand still, with their connections open
    #[value(alias = "freeze")]
    #[serde(rename = "freeze")]
    Pause,
    /// Its members are killed
    Kill,
    /// Its leader hands over, as before maintenance, and nothing else happens; this works on real machines, too
    #[value(alias = "move")]
    #[serde(rename = "move")]
    MoveLeader,
}

/// Takes a center away.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Request {
    pub(super) center: String,
    #[serde(rename = "how")]
    pub(super) fault: FaultKind,
    pub(super) seconds: u64,
}

/// Why it was not done.
type Response = Result<(), String>;

/// Where requests arrive. The file goes with it.
pub(super) struct ControlSocket {
    listener: UnixListener,
    path: PathBuf,
}

impl Drop for ControlSocket {
    fn drop(&mut self) {
        // Gone already.
        let _ = std::fs::remove_file(&self.path);
    }
}

impl ControlSocket {
    /// # Errors
    /// The socket cannot be made.
    pub(super) fn bind(dir: &Path) -> anyhow::Result<Self> {
        let path = dir.join(SOCKET_FILE);
        if path.exists() {
            std::fs::remove_file(&path)
                .with_context(|| format!("cannot remove {}", path.display()))?;
        }
        let listener = UnixListener::bind(&path);
        let listener = listener.with_context(|| format!("cannot make {}", path.display()))?;
        Ok(Self { listener, path })
    }

    /// Somebody who asks. Cancel safe.
    pub(super) async fn accept(&self) -> io::Result<UnixStream> {
        Ok(self.listener.accept().await?.0)
    }

    /// Answers his request by `act`.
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
        // Whoever asked has gone, or was no drill.
        let _ = tokio::time::timeout(REQUEST_TIMEOUT, exchange).await;
    }
}

/// Asks the `up` that runs the members in `dir`.
///
/// # Errors
/// It does not run, or refuses.
pub(super) async fn send(dir: &Path, request: &Request) -> anyhow::Result<()> {
    let exchange = async {
        let stream = UnixStream::connect(dir.join(SOCKET_FILE)).await.with_context(|| {
            format!("no 'tripod center up' runs the members in {}: start it first", dir.display())
        })?;
        let mut stream = BufReader::new(stream);
        let request = serde_json::to_string(request)? + "\n";
        stream.write_all(request.as_bytes()).await?;
        read_message::<Response>(&mut stream).await
    };
    match tokio::time::timeout(RESPONSE_TIMEOUT, exchange)
        .await
        .context("'tripod center up' does not answer")??
    {
        Ok(()) => Ok(()),
        Err(reason) => bail!(reason),
    }
}

/// The `up` that runs the members in `dir` is still there.
///
/// # Errors
/// It has ended, and its members with it.
pub(super) async fn check_running(dir: &Path) -> anyhow::Result<()> {
    let stream = UnixStream::connect(dir.join(SOCKET_FILE)).await;
    stream.map(drop).context("'tripod center up' has ended, and all members with it")
}

async fn read_message<T: serde::de::DeserializeOwned>(
    stream: &mut BufReader<UnixStream>,
) -> anyhow::Result<T> {
    let mut line = String::new();
    stream.take(LINE_BYTES_MAX).read_line(&mut line).await?;
    Ok(serde_json::from_str(&line)?)
}

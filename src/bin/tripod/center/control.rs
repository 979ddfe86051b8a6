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
const FILE: &str = "up.sock";
/// Bytes of a request or an answer.
const LINE_BYTES_MAX: u64 = 4_096;
/// Time for a request to be written: nobody looks after the members meanwhile.
const REQUEST_TIMEOUT: Duration = Duration::from_millis(500);
/// Time for its answer.
const TIMEOUT: Duration = Duration::from_secs(5);

/// How a center is taken away.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub(super) enum How {
    /// Its lines to all others are cut; its members run on
    Cut,
    /// Its members stand still, with their connections open
    Freeze,
    /// Its members are killed
    Kill,
    /// Its leader hands over, as before maintenance, and nothing else happens; this works on real machines, too
    Move,
}

/// Takes a center away.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Request {
    pub(super) center: String,
    pub(super) how: How,
    pub(super) seconds: u64,
}

/// Why it was not done.
type Answer = Result<(), String>;

/// Where requests arrive. The file goes with it.
pub(super) struct Door {
    listener: UnixListener,
    path: PathBuf,
}

impl Drop for Door {
    fn drop(&mut self) {
        // Gone already.
        let _ = std::fs::remove_file(&self.path);
    }
}

impl Door {
    /// # Errors
    /// The socket cannot be made.
    pub(super) fn open(dir: &Path) -> anyhow::Result<Self> {
        let path = dir.join(FILE);
        if path.exists() {
            std::fs::remove_file(&path)
                .with_context(|| format!("cannot remove {}", path.display()))?;
        }
        let listener = UnixListener::bind(&path);
        let listener = listener.with_context(|| format!("cannot make {}", path.display()))?;
        Ok(Self { listener, path })
    }

    /// Somebody who asks. Cancel safe.
    pub(super) async fn asked(&self) -> io::Result<UnixStream> {
        Ok(self.listener.accept().await?.0)
    }

    /// Answers his request by `act`.
    pub(super) async fn answer(asked: io::Result<UnixStream>, act: impl FnOnce(Request) -> Answer) {
        let Ok(stream) = asked else { return };
        let serving = async {
            let mut stream = BufReader::new(stream);
            let request: Request = read(&mut stream).await?;
            let answer = serde_json::to_string(&act(request))? + "\n";
            stream.write_all(answer.as_bytes()).await?;
            anyhow::Ok(())
        };
        // Whoever asked has gone, or was no drill.
        let _ = tokio::time::timeout(REQUEST_TIMEOUT, serving).await;
    }
}

/// Asks the `up` that runs the members in `dir`.
///
/// # Errors
/// It does not run, or refuses.
pub(super) async fn ask(dir: &Path, request: &Request) -> anyhow::Result<()> {
    let asking = async {
        let stream = UnixStream::connect(dir.join(FILE)).await.with_context(|| {
            format!("no 'tripod center up' runs the members in {}: start it first", dir.display())
        })?;
        let mut stream = BufReader::new(stream);
        let request = serde_json::to_string(request)? + "\n";
        stream.write_all(request.as_bytes()).await?;
        read::<Answer>(&mut stream).await
    };
    match tokio::time::timeout(TIMEOUT, asking)
        .await
        .context("'tripod center up' does not answer")??
    {
        Ok(()) => Ok(()),
        Err(why) => bail!(why),
    }
}

/// The `up` that runs the members in `dir` is still there.
///
/// # Errors
/// It has ended, and its members with it.
pub(super) async fn check(dir: &Path) -> anyhow::Result<()> {
    let there = UnixStream::connect(dir.join(FILE)).await;
    there.map(drop).context("'tripod center up' has ended, and all members with it")
}

async fn read<T: serde::de::DeserializeOwned>(
    stream: &mut BufReader<UnixStream>,
) -> anyhow::Result<T> {
    let mut line = String::new();
    stream.take(LINE_BYTES_MAX).read_line(&mut line).await?;
    Ok(serde_json::from_str(&line)?)
}

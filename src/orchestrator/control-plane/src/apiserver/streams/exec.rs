//! Exec and attach: proxies channels between a client and an agent.

use bytes::Bytes;
use serde_json::Value;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::mpsc,
};
use tripod_kube_api::{meta::text, status::Status};

use super::{
    Chunk, frames,
    frames::{STATUS, STDERR, STDOUT},
};
use crate::apiserver::target::Query;

/// The channels requested by a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct StreamOptions {
    pub(super) stdin: bool,
    pub(super) stdout: bool,
    pub(super) stderr: bool,
    pub(super) tty: bool,
    /// Whether the protocol predates `v4`, which sends failures as plain text and nothing on
    /// success.
    pub(super) is_legacy: bool,
}

impl StreamOptions {
    pub(super) fn from_query(query: &Query) -> Result<Self, Status> {
        let [stdin, stdout, stderr, tty] =
            ["stdin", "stdout", "stderr", "tty"].map(|name| query.is_true(name));
        if !(stdin || stdout || stderr) {
            return Err(Status::bad_request(
                "you must specify at least 1 of stdin, stdout, stderr",
            ));
        }
        // A TTY merges stderr into stdout.
        Ok(Self { stdin, stdout, stderr: stderr && !tty, tty, is_legacy: false })
    }

    fn is_enabled(self, channel: u32) -> bool {
        match channel {
            STDOUT => self.stdout,
            STDERR => self.stderr,
            _ => true,
        }
    }

    /// Returns the number of SPDY streams the client opens, including status and, with a TTY,
    /// resize.
    pub(super) fn stream_count(self) -> usize {
        let options = [true, self.stdin, self.stdout, self.stderr, self.tty];
        options.into_iter().filter(|is_enabled| *is_enabled).count()
    }

    /// Returns the channel used for the initial ready message.
    pub(super) fn first_channel(self) -> u32 {
        [STDOUT, STDERR].into_iter().find(|channel| self.is_enabled(*channel)).unwrap_or(STATUS)
    }
}

/// Proxies until the command exits or the client disconnects, in which case the agent stops the
/// command.
pub(super) async fn proxy(
    tunnel: impl AsyncRead + AsyncWrite,
    options: StreamOptions,
    mut from_client: mpsc::Receiver<Chunk>,
    to_client: mpsc::Sender<Chunk>,
) {
    let (mut from_agent, mut to_agent) = tokio::io::split(tunnel);
    let input = async {
        while let Some(chunk) = from_client.recv().await {
            // Ignore write errors: a command that closed stdin can still produce output.
            let _ = frames::write(&mut to_agent, &chunk).await;
        }
    };
    let output = async {
        let mut status = None;
        while let Ok((channel, content)) = frames::read(&mut from_agent).await {
            if channel == STATUS {
                status = content;
            } else if options.is_enabled(channel)
                && to_client.send((channel, content)).await.is_err()
            {
                return;
            }
        }
        let connection_lost =
            || Status::internal("the connection to the node was lost").to_json().to_string().into();
        let status = status.unwrap_or_else(connection_lost);
        let status = if options.is_legacy { failure_message(&status) } else { Some(status) };
        if let Some(status) = status {
            let _ = to_client.send((STATUS, Some(status))).await;
        }
    };
    tokio::select! {
        () = input => {}
        () = output => {}
    }
}

/// Returns the message of a `Status`, or `None` on success.
fn failure_message(status: &[u8]) -> Option<Bytes> {
    let status: Value = serde_json::from_slice(status).unwrap_or_default();
    (text(&status, "status") != "Success").then(|| text(&status, "message").to_owned().into())
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncWriteExt as _, duplex};

    use super::*;
    use crate::apiserver::streams::frames::STDIN;

    const ALL: StreamOptions =
        StreamOptions { stdin: true, stdout: true, stderr: false, tty: false, is_legacy: false };

    #[test]
    fn parses_stream_options() {
        let options = |query| StreamOptions::from_query(&Query::parse(query));
        assert!(options("command=ls").is_err());
        let terminal = options("stdin=true&stdout=true&stderr=true&tty=true").unwrap();
        assert!(terminal.stdin && !terminal.stderr);
        assert_eq!(options("stderr=1").unwrap().first_channel(), STDERR);
        assert_eq!(options("stdin=1").unwrap().first_channel(), STATUS);
    }

    #[tokio::test]
    async fn proxies_between_client_and_agent() {
        let (tunnel, mut agent) = duplex(1024);
        let (inbound, from_client) = mpsc::channel(4);
        let (to_client, mut outbound) = mpsc::channel(4);
        let task = tokio::spawn(proxy(tunnel, ALL, from_client, to_client));
        inbound.send((STDIN, Some("in".into()))).await.unwrap();
        inbound.send((STDIN, None)).await.unwrap();
        assert_eq!(frames::read(&mut agent).await.unwrap(), (STDIN, Some("in".into())));
        assert_eq!(
            frames::read(&mut agent).await.unwrap(),
            (frames::CLOSE.into(), Some(Bytes::from_static(&[0])))
        );
        frames::write(&mut agent, &(STDERR, Some("not wanted".into()))).await.unwrap();
        frames::write(&mut agent, &(STDOUT, Some("out".into()))).await.unwrap();
        assert_eq!(outbound.recv().await, Some((STDOUT, Some("out".into()))));
        // Losing the node is reported to the client.
        agent.shutdown().await.unwrap();
        let (channel, status) = outbound.recv().await.unwrap();
        assert_eq!(channel, STATUS);
        assert!(failure_message(&status.unwrap()).unwrap().ends_with(b"was lost"));
        task.await.unwrap();
        assert_eq!(outbound.recv().await, None);
        assert_eq!(failure_message(br#"{"status":"Success"}"#), None);
    }
}

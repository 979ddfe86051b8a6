//! Exec and attach: joins the channels of a client with those of an agent.

use bytes::Bytes;
use serde_json::Value;
use tokio::sync::mpsc;
use tripod_kube_api::{meta::text, status::Status};

use super::{
    Piece, frames,
    frames::{STATUS, STDERR, STDOUT},
};
use crate::{apiserver::target::Query, tunnels::Opened};

/// Which channels a client wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Wanted {
    pub(super) stdin: bool,
    pub(super) stdout: bool,
    pub(super) stderr: bool,
    pub(super) tty: bool,
    /// The client is older than `v4`: how a command ended is a sentence to it, or nothing where all is well.
    pub(super) is_old: bool,
}

impl Wanted {
    pub(super) fn of(query: &Query) -> Result<Self, Status> {
        let [stdin, stdout, stderr, tty] =
            ["stdin", "stdout", "stderr", "tty"].map(|name| query.is_true(name));
        if !(stdin || stdout || stderr) {
            return Err(Status::bad_request(
                "you must specify at least 1 of stdin, stdout, stderr",
            ));
        }
        // A terminal has one output.
        Ok(Self { stdin, stdout, stderr: stderr && !tty, tty, is_old: false })
    }

    fn has(self, channel: u32) -> bool {
        match channel {
            STDOUT => self.stdout,
            STDERR => self.stderr,
            _ => true,
        }
    }

    /// Streams of a client that opens one for each channel: status and, with a terminal, its size come on their own.
    pub(super) fn streams(self) -> usize {
        let wanted = [true, self.stdin, self.stdout, self.stderr, self.tty];
        wanted.into_iter().filter(|is_wanted| *is_wanted).count()
    }

    /// The channel that a client hears of first.
    pub(super) fn first(self) -> u32 {
        [STDOUT, STDERR].into_iter().find(|channel| self.has(*channel)).unwrap_or(STATUS)
    }
}

/// Runs until the command has ended or the client has gone; the agent ends what then has no reader.
pub(super) async fn join(
    opened: Opened,
    wanted: Wanted,
    mut from_client: mpsc::Receiver<Piece>,
    to_client: mpsc::Sender<Piece>,
) {
    let (mut from_agent, mut to_agent) = tokio::io::split(opened);
    let input = async {
        while let Some(piece) = from_client.recv().await {
            // A command that reads no more can still say something.
            let _ = frames::write(&mut to_agent, &piece).await;
        }
    };
    let output = async {
        let mut status = None;
        while let Ok((channel, content)) = frames::read(&mut from_agent).await {
            if channel == STATUS {
                status = content;
            } else if wanted.has(channel) && to_client.send((channel, content)).await.is_err() {
                return;
            }
        }
        let lost =
            || Status::internal("the connection to the node was lost").object().to_string().into();
        let status = status.unwrap_or_else(lost);
        let status = if wanted.is_old { sentence(&status) } else { Some(status) };
        if let Some(status) = status {
            let _ = to_client.send((STATUS, Some(status))).await;
        }
    };
    tokio::select! {
        () = input => {}
        () = output => {}
    }
}

/// What is wrong, if anything.
fn sentence(status: &[u8]) -> Option<Bytes> {
    let status: Value = serde_json::from_slice(status).unwrap_or_default();
    (text(&status, "status") != "Success").then(|| text(&status, "message").to_owned().into())
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncWriteExt as _, BufReader, duplex};

    use super::*;
    use crate::apiserver::streams::frames::STDIN;

    const ALL: Wanted =
        Wanted { stdin: true, stdout: true, stderr: false, tty: false, is_old: false };

    #[test]
    fn a_client_says_what_it_wants() {
        let wanted = |query| Wanted::of(&Query::parse(query));
        assert!(wanted("command=ls").is_err());
        let terminal = wanted("stdin=true&stdout=true&stderr=true&tty=true").unwrap();
        assert!(terminal.stdin && !terminal.stderr);
        assert_eq!(wanted("stderr=1").unwrap().first(), STDERR);
        assert_eq!(wanted("stdin=1").unwrap().first(), STATUS);
    }

    #[tokio::test]
    async fn a_command_talks_with_its_client() {
        let (opened, mut agent) = duplex(1024);
        let (sent, from_client) = mpsc::channel(4);
        let (to_client, mut answers) = mpsc::channel(4);
        let joined = tokio::spawn(join(BufReader::new(opened), ALL, from_client, to_client));
        sent.send((STDIN, Some("in".into()))).await.unwrap();
        sent.send((STDIN, None)).await.unwrap();
        assert_eq!(frames::read(&mut agent).await.unwrap(), (STDIN, Some("in".into())));
        assert_eq!(
            frames::read(&mut agent).await.unwrap(),
            (frames::CLOSE.into(), Some(Bytes::from_static(&[0])))
        );
        frames::write(&mut agent, &(STDERR, Some("not wanted".into()))).await.unwrap();
        frames::write(&mut agent, &(STDOUT, Some("out".into()))).await.unwrap();
        assert_eq!(answers.recv().await, Some((STDOUT, Some("out".into()))));
        // The node is lost: the client hears of it.
        agent.shutdown().await.unwrap();
        let (channel, status) = answers.recv().await.unwrap();
        assert_eq!(channel, STATUS);
        assert!(sentence(&status.unwrap()).unwrap().ends_with(b"was lost"));
        joined.await.unwrap();
        assert_eq!(answers.recv().await, None);
        assert_eq!(sentence(br#"{"status":"Success"}"#), None);
    }
}

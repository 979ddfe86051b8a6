//! Ways to the nodes: each agent dials the members, so that no node has to listen.
//!
//! An agent keeps one connection to every member: its tunnel. A request goes there as a line of JSON that has an id. The
//! agent dials once more with that id, says in one line whether it can, and from then on that connection carries bytes.

use std::{collections::BTreeMap, time::Duration};

use parking_lot::Mutex;
use serde_json::Value;
use tokio::{
    io::{
        AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _,
        BufReader, DuplexStream, copy_bidirectional_with_sizes, duplex,
    },
    sync::{mpsc, oneshot, watch},
    time::timeout,
};
use tripod_kube_api::meta::text;

/// Time between two signs of life; an agent takes silence for the end.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// Time for a line to leave this machine.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// Time for an agent to find this member; it looks more often.
const TUNNEL_TIMEOUT: Duration = Duration::from_secs(6);
/// Time for an agent to dial and to say whether it can.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Requests that wait to be written to one tunnel.
const REQUESTS_MAX: usize = 64;
/// Longest first line of an agent, in bytes.
const LINE_BYTES_MAX: u64 = 64 << 10;
/// Bytes on their way through this member, in each direction of a stream.
const BUFFER_BYTES: usize = 64 << 10;

/// A connection to an agent that has said yes.
pub type TunnelStream = BufReader<DuplexStream>;

/// Why there is no connection to a container.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The agent does not answer.
    #[error("the agent of node {0} does not answer: it does not run, or cannot reach this member")]
    Unreachable(String),
    /// The agent says why it cannot.
    #[error("{0}")]
    Rejected(String),
}

#[derive(Debug, Default)]
struct State {
    /// The tunnel of each node, with its number.
    nodes: BTreeMap<String, (u64, mpsc::Sender<String>)>,
    /// Who waits for which connection, of which node.
    pending: BTreeMap<String, (String, oneshot::Sender<DuplexStream>)>,
}

/// The tunnels that end at this member.
#[derive(Debug, Default)]
pub struct Tunnels {
    state: Mutex<State>,
    /// How many tunnels have come so far.
    generations: watch::Sender<u64>,
}

/// The place of a tunnel among all; given up when dropped, if no newer one has taken it.
struct Registration<'a> {
    tunnels: &'a Tunnels,
    node: &'a str,
    generation: u64,
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        let mut state = self.tunnels.state.lock();
        if state.nodes.get(self.node).is_some_and(|(generation, _)| *generation == self.generation)
        {
            state.nodes.remove(self.node);
        }
    }
}

/// Somebody waits for a connection; when dropped, nobody does.
struct PendingGuard<'a> {
    tunnels: &'a Tunnels,
    id: &'a str,
}

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        self.tunnels.state.lock().pending.remove(self.id);
    }
}

impl Tunnels {
    /// Sends requests through a node's tunnel until it breaks or a newer one takes its place.
    pub async fn serve(&self, node: &str, io: impl AsyncRead + AsyncWrite + Unpin) {
        let (sender, mut requests) = mpsc::channel::<String>(REQUESTS_MAX);
        let mut generation = 0;
        self.generations.send_modify(|generations| {
            *generations += 1;
            generation = *generations;
            self.state.lock().nodes.insert(node.to_owned(), (generation, sender));
        });
        // Dropped before `requests`: who finds the tunnel can send.
        let _registration = Registration { tunnels: self, node, generation };
        tracing::debug!(node, "a node has a tunnel to this member");
        let (mut reader, mut writer) = tokio::io::split(io);
        let writing = async {
            loop {
                let line = match timeout(KEEPALIVE_INTERVAL, requests.recv()).await {
                    Ok(Some(line)) => line,
                    Ok(None) => return,
                    Err(_) => "\n".to_owned(),
                };
                let sending = async {
                    writer.write_all(line.as_bytes()).await?;
                    writer.flush().await
                };
                if !matches!(timeout(WRITE_TIMEOUT, sending).await, Ok(Ok(()))) {
                    return;
                }
            }
        };
        tokio::select! {
            () = writing => {}
            // An agent says nothing here: this is the end.
            _ = reader.read_u8() => {}
        }
    }

    /// Joins a connection that an agent has dialed with whoever waits for it; returns when both have ended.
    pub async fn deliver(&self, node: &str, id: &str, mut io: impl AsyncRead + AsyncWrite + Unpin) {
        let pending = {
            let mut state = self.state.lock();
            let is_expected =
                state.pending.get(id).is_some_and(|(expected_node, _)| expected_node == node);
            if is_expected { state.pending.remove(id) } else { None }
        };
        let Some((_, pending)) = pending else { return };
        // It may be wanted on another thread, where this connection cannot go.
        let (mut local, remote) = duplex(BUFFER_BYTES);
        if pending.send(remote).is_ok() {
            // However it ended, both ends are closed now.
            let _ = copy_bidirectional_with_sizes(&mut local, &mut io, BUFFER_BYTES, BUFFER_BYTES)
                .await;
        }
    }

    /// Has a node's agent open a stream; `id` names it and must be new.
    ///
    /// # Errors
    /// [`Error`], by the agent or about it.
    pub async fn open(
        &self,
        node: &str,
        id: &str,
        mut request: Value,
    ) -> Result<TunnelStream, Error> {
        let (sender, receiver) = oneshot::channel();
        self.state.lock().pending.insert(id.to_owned(), (node.to_owned(), sender));
        let _guard = PendingGuard { tunnels: self, id };
        request["id"] = id.into();
        let line = format!("{request}\n");
        let unreachable = || Error::Unreachable(node.to_owned());
        let send_request =
            async { while self.wait_for_tunnel(node).await.send(line.clone()).await.is_err() {} };
        timeout(TUNNEL_TIMEOUT, send_request).await.map_err(|_| unreachable())?;
        let read_response = async {
            let mut stream = BufReader::new(receiver.await.ok()?);
            let mut handshake = String::new();
            (&mut stream).take(LINE_BYTES_MAX).read_line(&mut handshake).await.ok()?;
            let response: Value = serde_json::from_str(&handshake).ok()?;
            Some((response, stream))
        };
        let result = timeout(RESPONSE_TIMEOUT, read_response).await.ok().flatten();
        let (response, stream) = result.ok_or_else(unreachable)?;
        match text(&response, "error") {
            "" => Ok(stream),
            reason => Err(Error::Rejected(reason.to_owned())),
        }
    }

    /// The way to a node, as soon as there is one.
    async fn wait_for_tunnel(&self, node: &str) -> mpsc::Sender<String> {
        let mut generations = self.generations.subscribe();
        loop {
            if let Some((_, tunnel)) = self.state.lock().nodes.get(node) {
                return tunnel.clone();
            }
            // Its sender lives as long as we do.
            let _ = generations.changed().await;
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::sync::Arc;

    use serde_json::json;

    use super::*;

    /// An agent at the other end of a tunnel: answers each request with a line, then with what it is sent.
    async fn agent(
        tunnels: Arc<Tunnels>,
        node: &'static str,
        io: DuplexStream,
        handshake: &'static str,
    ) {
        let mut lines = BufReader::new(io).lines();
        while let Ok(Some(line)) = lines.next_line().await {
            let Ok(request) = serde_json::from_str::<Value>(&line) else { continue };
            let (local, remote) = duplex(64);
            let (server, id) = (Arc::clone(&tunnels), text(&request, "id").to_owned());
            tokio::spawn(async move { server.deliver(node, &id, remote).await });
            let (mut reader, mut writer) = tokio::io::split(local);
            writer.write_all(handshake.as_bytes()).await.unwrap();
            tokio::spawn(async move {
                let _ = tokio::io::copy(&mut reader, &mut writer).await;
                let _ = writer.shutdown().await;
            });
        }
    }

    /// Connects such an agent.
    pub(crate) fn connect(tunnels: &Arc<Tunnels>, node: &'static str, handshake: &'static str) {
        let (local, remote) = duplex(1024);
        let server = Arc::clone(tunnels);
        tokio::spawn(async move { server.serve(node, remote).await });
        tokio::spawn(agent(Arc::clone(tunnels), node, local, handshake));
    }

    #[tokio::test]
    async fn relays_bytes_in_both_directions() {
        let tunnels = Arc::<Tunnels>::default();
        let client = Arc::clone(&tunnels);
        // The agent comes only after somebody asks for it.
        let opened =
            tokio::spawn(async move { client.open("n", "1", json!({ "kind": "log" })).await });
        while tunnels.state.lock().pending.is_empty() {
            tokio::task::yield_now().await;
        }
        connect(&tunnels, "n", "{}\n");
        let mut stream = opened.await.unwrap().unwrap();
        let payload = vec![7; 3 * BUFFER_BYTES];
        let (mut reader, mut writer) = tokio::io::split(&mut stream);
        let mut read = Vec::new();
        let sending = async {
            writer.write_all(&payload).await.unwrap();
            writer.shutdown().await.unwrap();
        };
        let (_, length) = tokio::join!(sending, reader.read_to_end(&mut read));
        assert!(length.is_ok() && read == payload);
    }

    #[tokio::test]
    async fn reports_errors_and_clears_pending_streams() {
        let tunnels = Arc::<Tunnels>::default();
        connect(&tunnels, "n", "{\"error\":\"no such container\"}\n");
        let error = tunnels.open("n", "1", json!({})).await.unwrap_err();
        assert_eq!(error, Error::Rejected("no such container".to_owned()));
        connect(&tunnels, "mad", "what?\n");
        let unreachable = tunnels.open("mad", "2", json!({})).await.unwrap_err();
        assert_eq!(unreachable, Error::Unreachable("mad".to_owned()));
        // A client that goes before the agent has come.
        assert!(
            timeout(Duration::from_millis(1), tunnels.open("other", "3", json!({}))).await.is_err()
        );
        assert!(tunnels.state.lock().pending.is_empty());
    }

    #[tokio::test]
    async fn new_tunnel_replaces_old() {
        let tunnels = Arc::<Tunnels>::default();
        let (_end, old) = duplex(64);
        let server = Arc::clone(&tunnels);
        let old = tokio::spawn(async move { server.serve("n", old).await });
        tunnels.wait_for_tunnel("n").await;
        connect(&tunnels, "n", "{}\n");
        old.await.unwrap();
        assert!(tunnels.open("n", "1", json!({})).await.is_ok());
    }

    #[tokio::test]
    async fn rejects_stream_from_other_node() {
        let tunnels = Arc::<Tunnels>::default();
        let (mut end, remote) = duplex(1024);
        let server = Arc::clone(&tunnels);
        tokio::spawn(async move { server.serve("n", remote).await });
        let client = Arc::clone(&tunnels);
        tokio::spawn(async move { client.open("n", "1", json!({})).await });
        assert_eq!(end.read_u8().await.unwrap(), b'{');
        let (mut local, foreign) = duplex(64);
        tunnels.deliver("thief", "1", foreign).await;
        assert_eq!(local.read(&mut [0]).await.unwrap(), 0, "it is closed");
        assert!(tunnels.state.lock().pending.contains_key("1"), "and its owner still waits");
    }
}

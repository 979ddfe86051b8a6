//! Reverse tunnels to the nodes. Agents dial the members, so nodes need no listening port.
//!
//! Each agent keeps one tunnel connection to every member. A member sends a request over it as a
//! JSON line with an ID. The agent then opens a new connection with that ID, sends a one-line
//! response, and uses the connection as a raw byte stream. In the other direction, the tunnel
//! carries the agent's usage reports.

use std::{
    collections::BTreeMap,
    io,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use parking_lot::Mutex;
use serde_json::Value;
use tokio::{
    io::{
        AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _,
        BufReader, DuplexStream, ReadBuf, copy_bidirectional_with_sizes, duplex,
    },
    sync::{mpsc, oneshot, watch},
    time::timeout,
};
use tripod_kube_api::{meta::text, usage::REPORT_BYTES_MAX};

/// Interval between keepalives. An agent considers a tunnel without them broken.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
/// Timeout for writing one line to a tunnel.
const WRITE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for an agent's tunnel. This exceeds the agent's reconnect interval.
const TUNNEL_TIMEOUT: Duration = Duration::from_secs(6);
/// How long to wait for an agent to dial back and respond.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Least time between two usage reports of a node, which bounds the work that it can cause.
const REPORT_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Maximum number of queued requests per tunnel.
const REQUESTS_MAX: usize = 64;
/// Maximum length of an agent's response line.
const LINE_BYTES_MAX: u64 = 64 << 10;
/// Buffer size for each direction of a stream.
const BUFFER_BYTES: usize = 64 << 10;
/// How long buffered data may take to reach the agent after its stream was dropped.
const LINGER_TIMEOUT: Duration = Duration::from_secs(3);

/// A byte stream to an agent that accepted the request. Dropping it closes the agent's connection.
#[derive(Debug)]
pub struct TunnelStream {
    io: BufReader<DuplexStream>,
    _open: oneshot::Sender<()>,
}

impl AsyncRead for TunnelStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_read(context, buffer)
    }
}

impl AsyncWrite for TunnelStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(context)
    }
}

/// A failure to open a stream to a container.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// The node's agent did not respond.
    #[error("agent of node {0} is not responding: it is not running or cannot reach this member")]
    Unreachable(String),
    /// The agent rejected the request with this message.
    #[error("{0}")]
    Rejected(String),
}

#[derive(Debug, Default)]
struct State {
    /// Each node's tunnel and its generation.
    nodes: BTreeMap<String, (u64, mpsc::Sender<String>)>,
    /// Streams waiting for the agent to dial back, by ID, with the expected node.
    pending: BTreeMap<String, (String, oneshot::Sender<TunnelStream>)>,
}

/// The agent tunnels connected to this member.
#[derive(Debug, Default)]
pub struct Tunnels {
    state: Mutex<State>,
    /// Incremented for every new tunnel.
    generations: watch::Sender<u64>,
}

/// Unregisters a tunnel on drop, unless a newer one has replaced it.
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

/// Removes a pending stream on drop.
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
    /// Forwards requests over a node's tunnel until it fails or is replaced. Calls `on_report` with
    /// each line that the agent sends.
    pub async fn serve(
        &self,
        node: &str,
        io: impl AsyncRead + AsyncWrite + Unpin,
        mut on_report: impl FnMut(&[u8]),
    ) {
        let (sender, mut requests) = mpsc::channel::<String>(REQUESTS_MAX);
        let mut generation = 0;
        self.generations.send_modify(|generations| {
            *generations += 1;
            generation = *generations;
            self.state.lock().nodes.insert(node.to_owned(), (generation, sender));
        });
        // Dropped before `requests`, so a registered tunnel always has an open channel.
        let _registration = Registration { tunnels: self, node, generation };
        tracing::debug!(node, "node tunnel connected");
        let (reader, mut writer) = tokio::io::split(io);
        let reading = async {
            let mut reader = BufReader::new(reader);
            loop {
                let mut line = Vec::new();
                let mut limited = (&mut reader).take(REPORT_BYTES_MAX as u64);
                if limited.read_until(b'\n', &mut line).await.is_err() || !line.ends_with(b"\n") {
                    return;
                }
                on_report(&line);
                // A closed tunnel must be noticed at once, so only more data waits.
                let earliest = tokio::time::Instant::now() + REPORT_INTERVAL_MIN;
                if reader.fill_buf().await.is_ok_and(|more| !more.is_empty()) {
                    tokio::time::sleep_until(earliest).await;
                }
            }
        };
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
            () = reading => {}
        }
    }

    /// Connects an agent's dial-back connection to the pending stream `id`. Returns when both sides
    /// are closed, or soon after the stream is dropped.
    pub async fn deliver(&self, node: &str, id: &str, mut io: impl AsyncRead + AsyncWrite + Unpin) {
        let pending = {
            let mut state = self.state.lock();
            let is_expected =
                state.pending.get(id).is_some_and(|(expected_node, _)| expected_node == node);
            if is_expected { state.pending.remove(id) } else { None }
        };
        let Some((_, pending)) = pending else { return };
        // The waiter may be on another thread, and `io` is not `Send`.
        let (mut local, remote) = duplex(BUFFER_BYTES);
        let (open, dropped) = oneshot::channel();
        if pending.send(TunnelStream { io: BufReader::new(remote), _open: open }).is_err() {
            return;
        }
        // A pod that neither reads nor closes must not keep buffers that no flow accounts for.
        let abandoned = async {
            let _ = dropped.await;
            tokio::time::sleep(LINGER_TIMEOUT).await;
        };
        tokio::select! {
            _ = copy_bidirectional_with_sizes(&mut local, &mut io, BUFFER_BYTES, BUFFER_BYTES) => {}
            () = abandoned => {}
        }
    }

    /// Requests a stream from a node's agent. `id` must be unique.
    ///
    /// # Errors
    /// Fails if the agent is unreachable or rejects the request.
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
            let mut stream = receiver.await.ok()?;
            let mut handshake = String::new();
            (&mut stream.io).take(LINE_BYTES_MAX).read_line(&mut handshake).await.ok()?;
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

    /// Returns whether `node` has a tunnel to this member.
    #[must_use]
    pub fn is_connected(&self, node: &str) -> bool {
        self.state.lock().nodes.contains_key(node)
    }

    /// Waits until `node` has a tunnel and returns its request sender.
    async fn wait_for_tunnel(&self, node: &str) -> mpsc::Sender<String> {
        let mut generations = self.generations.subscribe();
        loop {
            if let Some((_, tunnel)) = self.state.lock().nodes.get(node) {
                return tunnel.clone();
            }
            // The channel cannot close, because `self` owns the sender.
            let _ = generations.changed().await;
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::sync::Arc;

    use serde_json::json;

    use super::*;

    /// A fake agent that responds to each request with `handshake` and then echoes the stream.
    /// What follows the first line of `handshake` is sent once the stream has data.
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
            let (line, reply) = handshake.split_at(handshake.find('\n').unwrap() + 1);
            writer.write_all(line.as_bytes()).await.unwrap();
            tokio::spawn(async move {
                if !reply.is_empty() {
                    reader.read_u8().await.unwrap();
                    writer.write_all(reply.as_bytes()).await.unwrap();
                }
                let _ = tokio::io::copy(&mut reader, &mut writer).await;
                let _ = writer.shutdown().await;
            });
        }
    }

    /// Connects a fake agent.
    pub(crate) fn connect(tunnels: &Arc<Tunnels>, node: &'static str, handshake: &'static str) {
        let (local, remote) = duplex(1024);
        let server = Arc::clone(tunnels);
        tokio::spawn(async move { server.serve(node, remote, |_| {}).await });
        tokio::spawn(agent(Arc::clone(tunnels), node, local, handshake));
    }

    #[tokio::test]
    async fn relays_bytes_in_both_directions() {
        let tunnels = Arc::<Tunnels>::default();
        let client = Arc::clone(&tunnels);
        // The agent connects only after the stream was requested.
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
        // A client that gives up before the agent connects.
        assert!(
            timeout(Duration::from_millis(1), tunnels.open("other", "3", json!({}))).await.is_err()
        );
        assert!(tunnels.state.lock().pending.is_empty());
    }

    #[tokio::test]
    async fn dropped_stream_releases_a_connection_that_the_agent_keeps_open() {
        let tunnels = Tunnels::default();
        let (sender, receiver) = oneshot::channel();
        tunnels.state.lock().pending.insert("1".to_owned(), ("n".to_owned(), sender));
        let (_agent_io, remote) = duplex(64);
        let delivery = timeout(Duration::from_secs(60), tunnels.deliver("n", "1", remote));
        let (ended, ()) = tokio::join!(delivery, async { drop(receiver.await.unwrap()) });
        assert!(ended.is_ok());
    }

    #[tokio::test]
    async fn new_tunnel_replaces_old() {
        let tunnels = Arc::<Tunnels>::default();
        let (_agent_io, old) = duplex(64);
        let server = Arc::clone(&tunnels);
        let old = tokio::spawn(async move { server.serve("n", old, |_| {}).await });
        tunnels.wait_for_tunnel("n").await;
        connect(&tunnels, "n", "{}\n");
        old.await.unwrap();
        assert!(tunnels.open("n", "1", json!({})).await.is_ok());
    }

    #[tokio::test]
    async fn rejects_stream_from_other_node() {
        let tunnels = Arc::<Tunnels>::default();
        let (mut agent_io, remote) = duplex(1024);
        let server = Arc::clone(&tunnels);
        tokio::spawn(async move { server.serve("n", remote, |_| {}).await });
        let client = Arc::clone(&tunnels);
        tokio::spawn(async move { client.open("n", "1", json!({})).await });
        assert_eq!(agent_io.read_u8().await.unwrap(), b'{');
        let (mut local, foreign) = duplex(64);
        tunnels.deliver("thief", "1", foreign).await;
        assert_eq!(local.read(&mut [0]).await.unwrap(), 0, "the connection is closed");
        assert!(tunnels.state.lock().pending.contains_key("1"), "the stream is still pending");
    }
}

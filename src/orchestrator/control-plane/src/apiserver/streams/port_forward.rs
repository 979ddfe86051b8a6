//! Port-forward: multiplexes client connections to a pod's ports over one session.
//!
//! With SPDY, each connection has a data stream and an error stream. With the legacy websocket
//! protocol, each port has a single connection and a pair of channels.

use std::{collections::BTreeMap, sync::Arc};

use bytes::{Bytes, BytesMut};
use futures::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use serde_json::json;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    sync::mpsc,
};
use tripod_kube_api::status::Status;

use super::{
    CHUNK_BYTES, Chunk, QUEUED_CHUNKS_MAX,
    spdy::{self, Event},
    websocket,
};
use crate::{
    apiserver::{Duplex, flow_control::Flow, target::Query},
    settings::Environment,
    tunnels::{Error, Tunnels},
};

/// Maximum number of concurrent connections per session.
const CONNECTIONS_MAX: usize = 1024;
/// Buffers of one connection: its queue, the chunks in transit and its tunnel stream.
const CONNECTION_BUFFER_BYTES: usize = 512 << 10;
/// Maximum length of the ID that pairs the streams of a connection. Clients send a counter.
const REQUEST_ID_BYTES_MAX: usize = 64;

/// Parses the ports in a query, given as comma-separated or repeated parameters.
pub(super) fn parse_ports(query: &Query) -> Result<Vec<u16>, Status> {
    let values = query.all("ports").chain(query.all("port")).flat_map(|list| list.split(','));
    let port = |port: &str| match port.parse() {
        Ok(0) | Err(_) => Err(Status::bad_request(format!("{port:?} is not a port"))),
        Ok(port) => Ok(port),
    };
    let ports: Vec<u16> = values.map(port).collect::<Result<_, _>>()?;
    if ports.is_empty() || ports.len() > usize::from(u8::MAX / 2) {
        return Err(Status::bad_request(
            "query parameter \"ports\" is required and must list 1 to 127 ports",
        ));
    }
    Ok(ports)
}

/// A connection requested by the client.
struct Connection {
    port: u16,
    data: u32,
    error: u32,
    /// An empty chunk signals EOF. Dropping the sender aborts the connection.
    input: mpsc::Receiver<Bytes>,
}

/// Opens connections to one pod.
pub(super) struct Forwarder {
    pub(super) tunnels: Arc<Tunnels>,
    pub(super) env: Arc<dyn Environment>,
    pub(super) flow: Option<Arc<Flow>>,
    pub(super) node: String,
    pub(super) pod: String,
    pub(super) uid: String,
}

impl Forwarder {
    /// Proxies one connection, reports any error and closes both streams.
    async fn run(&self, connection: Connection, to_client: mpsc::Sender<Chunk>) {
        let Connection { port, data, error, input } = connection;
        if let Err(reason) = self.proxy(port, data, input, &to_client).await {
            let reason = format!(
                "error forwarding port {port} to pod {}, uid {}: {reason}",
                self.pod, self.uid
            );
            tracing::debug!(reason);
            let _ = to_client.send((error, Some(reason.into()))).await;
        }
        for stream in [data, error] {
            let _ = to_client.send((stream, None)).await;
        }
    }

    async fn proxy(
        &self,
        port: u16,
        data: u32,
        mut input: mpsc::Receiver<Bytes>,
        to_client: &mpsc::Sender<Chunk>,
    ) -> Result<(), Error> {
        let buffers = self.flow.as_ref().map(|flow| flow.reserve_buffers(CONNECTION_BUFFER_BYTES));
        let _buffers = buffers.transpose().map_err(|_| {
            Error::Rejected("too many open streams; close some and try again".to_owned())
        })?;
        let request = json!({ "kind": "portforward", "uid": self.uid, "port": port });
        let tunnel = self.tunnels.open(&self.node, &self.env.uid(), request).await?;
        let (mut from_pod, mut to_pod) = tokio::io::split(tunnel);
        let sending = async {
            while let Some(chunk) = input.recv().await {
                // Ignore write errors: a pod that stopped reading can still send data.
                let _ = if chunk.is_empty() {
                    to_pod.shutdown().await
                } else {
                    to_pod.write_all(&chunk).await
                };
            }
        };
        let receiving = async {
            loop {
                let mut chunk = BytesMut::with_capacity(CHUNK_BYTES);
                match from_pod.read_buf(&mut chunk).await {
                    Ok(1..) if to_client.send((data, Some(chunk.freeze()))).await.is_ok() => {}
                    _ => return,
                }
            }
        };
        tokio::select! {
            () = sending => {}
            () = receiving => {}
        }
        Ok(())
    }

    /// Serves a SPDY session until the client disconnects.
    pub(super) async fn serve_spdy(&self, io: impl AsyncRead + AsyncWrite + Unpin) {
        let (read_half, write_half) = tokio::io::split(io);
        let (replies, reply_rx) = mpsc::channel(QUEUED_CHUNKS_MAX);
        let (chunks, chunk_rx) = mpsc::channel(QUEUED_CHUNKS_MAX);
        let (connection_tx, mut connections) = mpsc::channel(QUEUED_CHUNKS_MAX);
        let Ok(reader) = spdy::Reader::new(read_half, replies) else { return };
        let connecting = async {
            let mut running = FuturesUnordered::new();
            loop {
                tokio::select! {
                    // A stream that the client has reset may still be connecting.
                    Some(connection) = connections.recv(), if running.len() < CONNECTIONS_MAX => {
                        running.push(self.run(connection, chunks.clone()));
                    }
                    Some(()) = running.next() => {}
                    else => return,
                }
            }
        };
        tokio::select! {
            () = dispatch(reader, connection_tx) => {}
            () = connecting => {}
            _ = spdy::write(write_half, reply_rx, chunk_rx) => {}
        }
    }

    /// Serves a SPDY session tunneled over a websocket.
    pub(super) async fn serve_spdy_over_websocket(&self, io: Box<dyn Duplex>) {
        let (local, remote) = tokio::io::duplex(2 * CHUNK_BYTES);
        tokio::select! {
            () = self.serve_spdy(local) => {}
            () = websocket::relay_bytes(io, remote) => {}
        }
    }

    /// Serves one connection per port over websocket channels until all are closed.
    pub(super) async fn serve_channels(
        &self,
        io: Box<dyn Duplex>,
        protocol: &'static str,
        ports: Vec<u16>,
    ) {
        let (inbound, mut from_client) = mpsc::channel::<Chunk>(QUEUED_CHUNKS_MAX);
        let (to_client, outbound) = mpsc::channel(QUEUED_CHUNKS_MAX);
        let mut inputs = Vec::new();
        let mut connections = Vec::new();
        for (port, data) in ports.into_iter().zip((0..).step_by(2)) {
            let (sender, input) = mpsc::channel(QUEUED_CHUNKS_MAX);
            inputs.push(sender);
            let (connection, to_client) =
                (Connection { port, data, error: data + 1, input }, to_client.clone());
            connections.push(async move {
                // The first message on each channel is the port number.
                for channel in [data, data + 1] {
                    let _ =
                        to_client.send((channel, Some(port.to_le_bytes().to_vec().into()))).await;
                }
                self.run(connection, to_client).await;
            });
        }
        drop(to_client);
        let demux = async {
            while let Some((channel, content)) = from_client.recv().await {
                let index = usize::try_from(channel / 2).ok().filter(|_| channel % 2 == 0);
                if let (Some(input), Some(content)) =
                    (index.and_then(|index| inputs.get(index)), content)
                    && !content.is_empty()
                {
                    let _ = input.send(content).await;
                }
            }
        };
        let proxying = async {
            tokio::select! {
                _ = join_all(connections) => {}
                () = demux => {}
            }
        };
        tokio::join!(proxying, websocket::relay(io, protocol, inbound, outbound));
    }
}

/// Accepts new connections and routes data to existing ones until the client disconnects.
async fn dispatch(
    mut reader: spdy::Reader<impl AsyncRead + Unpin>,
    connection_tx: mpsc::Sender<Connection>,
) {
    // Error streams waiting for their data stream, by request ID.
    let mut error_streams = BTreeMap::<String, u32>::new();
    let mut inputs = BTreeMap::<u32, mpsc::Sender<Bytes>>::new();
    while let Ok((stream, event)) = reader.next().await {
        match event {
            Event::Opened(headers) => {
                let header = |name: &str| headers.get(name).map(String::as_str).unwrap_or_default();
                inputs.retain(|_, input| !input.is_closed());
                if inputs.len() + error_streams.len() >= CONNECTIONS_MAX {
                    tracing::warn!(
                        "closing port-forward session: more than {CONNECTIONS_MAX} \
                         concurrent connections"
                    );
                    return;
                }
                if header("requestid").len() > REQUEST_ID_BYTES_MAX {
                    tracing::warn!("closing port-forward session: a request ID is too long");
                    return;
                }
                if header("streamtype") == "error" {
                    error_streams.insert(header("requestid").to_owned(), stream);
                } else if let Some(error) = error_streams.remove(header("requestid"))
                    && let Ok(port) = header("port").parse()
                {
                    let (sender, input) = mpsc::channel(QUEUED_CHUNKS_MAX);
                    inputs.insert(stream, sender);
                    if connection_tx
                        .send(Connection { port, data: stream, error, input })
                        .await
                        .is_err()
                    {
                        return;
                    }
                }
            }
            Event::Data(bytes) => {
                if let Some(input) = inputs.get(&stream) {
                    let _ = input.send(bytes).await;
                }
            }
            Event::Ended => {
                if let Some(input) = inputs.get(&stream) {
                    let _ = input.send(Bytes::new()).await;
                }
            }
            Event::Reset => drop(inputs.remove(&stream)),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::{SinkExt as _, StreamExt as _};
    use tokio_tungstenite::{
        WebSocketStream,
        tungstenite::{Message, protocol::Role},
    };

    use super::*;
    use crate::{
        apiserver::{FlowControl, flow_control::BUFFER_BYTES_MAX},
        settings::tests::FakeEnvironment,
        tunnels::tests::connect,
    };

    /// Returns a forwarder to a pod that echoes data or rejects connections, depending on
    /// `handshake`.
    fn forwarder(handshake: &'static str) -> Forwarder {
        let tunnels = Arc::<Tunnels>::default();
        connect(&tunnels, "n", handshake);
        let [node, pod, uid] = ["n", "web", "u"].map(str::to_owned);
        Forwarder { tunnels, env: Arc::new(FakeEnvironment::default()), flow: None, node, pod, uid }
    }

    #[test]
    fn parses_listed_and_repeated_ports() {
        let parse = |query| parse_ports(&Query::parse(query)).ok();
        assert_eq!(parse("ports=80,443&ports=8080"), Some(vec![80, 443, 8080]));
        assert_eq!(parse("port=80"), Some(vec![80]));
        assert_eq!((parse(""), parse("ports=0"), parse("ports=http")), (None, None, None));
    }

    #[tokio::test]
    async fn spdy_uses_stream_pair_per_connection() {
        for (handshake, stream, expected) in
            [("{}\n", 3, "hi"), ("{\"error\":\"closed\"}\n", 1, "closed")]
        {
            let (mut client, remote) = tokio::io::duplex(1024);
            let client_task = async {
                client.write_all(&spdy::tests::syn_stream_frames()).await.unwrap();
                client.write_all(&[0, 0, 0, 3, 1, 0, 0, 2, b'h', b'i']).await.unwrap();
                let (mut bytes, mut ended) = (BTreeMap::<u8, Vec<u8>>::new(), Vec::new());
                while ended.len() < 2 {
                    let mut head = [0; 8];
                    client.read_exact(&mut head).await.unwrap();
                    let mut content = vec![0; head[7].into()];
                    client.read_exact(&mut content).await.unwrap();
                    if head[0] == 0 {
                        bytes.entry(head[3]).or_default().extend(content);
                        ended.extend((head[4] == 1).then_some(head[3]));
                    }
                }
                drop(client);
                (bytes, ended)
            };
            let forwarder = forwarder(handshake);
            let ((bytes, ended), ()) = tokio::join!(client_task, forwarder.serve_spdy(remote));
            assert!(String::from_utf8_lossy(&bytes[&stream]).ends_with(expected), "{bytes:?}");
            assert_eq!(ended, [3, 1]);
        }
    }

    /// Returns whether `dispatch` reads all of `frames`, rather than closing the session.
    async fn accepts(frames: Vec<u8>) -> bool {
        let (replies, _reply_rx) = mpsc::channel(2 * CONNECTIONS_MAX);
        let (connection_tx, _connections) = mpsc::channel(CONNECTIONS_MAX);
        let sent = [frames, vec![0; 8]].concat();
        let mut unread = &sent[..];
        dispatch(spdy::Reader::new(&mut unread, replies).unwrap(), connection_tx).await;
        unread.is_empty()
    }

    #[tokio::test]
    async fn spdy_session_is_bounded_in_streams_and_request_ids() {
        let open = |ids: Vec<String>| {
            let headers =
                ids.iter().map(|id| vec![("streamtype", "error"), ("requestid", id.as_str())]);
            accepts(spdy::tests::open_streams(headers))
        };
        let numbers = |count: usize| (0..count).map(|id| id.to_string()).collect();
        assert!(open(numbers(CONNECTIONS_MAX)).await);
        assert!(!open(numbers(CONNECTIONS_MAX + 1)).await);
        assert!(open(vec!["1".repeat(REQUEST_ID_BYTES_MAX)]).await);
        assert!(!open(vec!["1".repeat(REQUEST_ID_BYTES_MAX + 1)]).await);
    }

    #[tokio::test]
    async fn connections_share_the_buffers_of_their_flow() {
        let flow = FlowControl::default().flow("a".to_owned());
        let _others = flow.reserve_buffers(BUFFER_BYTES_MAX - CONNECTION_BUFFER_BYTES).unwrap();
        let forwarder = Forwarder { flow: Some(flow), ..forwarder("{}\n") };
        let (to_client, _outbound) = mpsc::channel(1);
        let closed = || forwarder.proxy(80, 3, mpsc::channel(1).1, &to_client);
        let (_sender, input) = mpsc::channel(1);
        let mut open = Box::pin(forwarder.proxy(80, 1, input, &to_client));
        assert!(futures::FutureExt::now_or_never(&mut open).is_none());
        assert!(closed().await.unwrap_err().to_string().starts_with("too many open streams"));
        drop(open);
        assert_eq!(closed().await, Ok(()));
    }

    #[tokio::test]
    async fn websocket_uses_channel_pair_per_port() {
        let (local, remote) = tokio::io::duplex(1024);
        let client_task = async {
            let mut client = WebSocketStream::from_raw_socket(local, Role::Client, None).await;
            client.send(Message::binary(vec![2, b'h', b'i'])).await.unwrap();
            let mut received = BTreeMap::<u8, Vec<u8>>::new();
            while received.get(&2).is_none_or(|bytes| bytes.len() < 4) {
                let message = client.next().await.unwrap().unwrap().into_data();
                received.entry(message[0]).or_default().extend(&message[1..]);
            }
            received
        };
        let forwarder = forwarder("{}\n");
        let forwarding =
            forwarder.serve_channels(Box::new(remote), "v4.channel.k8s.io", vec![80, 443]);
        let (received, ()) = tokio::join!(client_task, forwarding);
        assert_eq!(received[&2], [187, 1, b'h', b'i'], "the port, then the echoed data");
    }
}

//! An in-memory network with seeded fault injection, for tests.
//!
//! Each connection has one pump task per direction. A pump can delay data, or hold it
//! during a partition and deliver it after healing, as TCP does.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf, duplex, split},
    net::{TcpListener, TcpStream},
    sync::watch,
};

use crate::{
    node::RaftNode,
    transport::{Lane, PeerCertificate, PeerIdentity, PeerStream, PeerTransport},
    types::{NodeId, Peer},
};

/// Buffer size per direction of a connection.
const PIPE_BYTES: usize = 256 << 10;

/// Bytes a pump moves at a time.
const PUMP_BYTES: usize = 64 << 10;

/// Scheme of this network's URLs.
const SCHEME: &str = "mem://";

/// The faults currently injected.
#[derive(Clone, Debug, Default)]
struct Faults {
    /// Blocked (from, to) pairs.
    blocked: BTreeSet<(NodeId, NodeId)>,
    /// Minimum and maximum delay per chunk.
    delay: (Duration, Duration),
    /// The further delay of each chunk that these members receive.
    inbound_delay: BTreeMap<NodeId, Duration>,
    /// Members whose connections break when they send a large message.
    fragile: BTreeSet<NodeId>,
}

/// The network of one test cluster.
#[derive(Debug)]
pub struct TestNetwork {
    nodes: Mutex<BTreeMap<NodeId, RaftNode>>,
    faults: watch::Sender<Faults>,
    random: Mutex<u64>,
    has_certificates: AtomicBool,
}

impl TestNetwork {
    /// Creates a fault-free network. `seed` determines any later random faults.
    pub fn new(seed: u64) -> Arc<Self> {
        Arc::new(Self {
            nodes: Mutex::default(),
            faults: watch::Sender::new(Faults::default()),
            random: Mutex::new(seed | 1),
            has_certificates: AtomicBool::new(false),
        })
    }

    /// Returns the [`Peer`] for member `id`.
    pub fn peer(id: NodeId) -> Peer {
        Peer::from_url(format!("{SCHEME}{id}"))
    }

    /// Returns the transport for member `from`.
    pub fn transport(self: &Arc<Self>, from: NodeId) -> Arc<dyn PeerTransport> {
        Arc::new(TestTransport { network: self.clone(), from })
    }

    /// Makes each member present a certificate for the host of its [`TestNetwork::peer`].
    pub fn use_certificates(&self) {
        self.has_certificates.store(true, Ordering::SeqCst);
    }

    /// Makes `node` reachable as member `id`.
    pub fn attach(&self, id: NodeId, node: RaftNode) {
        self.nodes.lock().insert(id, node);
    }

    /// Rejects new connections to member `id`. Existing connections stay open.
    pub fn detach(&self, id: NodeId) {
        self.nodes.lock().remove(&id);
    }

    /// Blocks all traffic between the members of `left` and those of `right`.
    pub fn partition(&self, left: &[NodeId], right: &[NodeId]) {
        self.faults.send_modify(|faults| {
            for &a in left {
                for &b in right {
                    faults.blocked.extend([(a, b), (b, a)]);
                }
            }
        });
    }

    /// Removes all partitions and delivers the held data.
    pub fn heal(&self) {
        self.faults.send_modify(|faults| faults.blocked.clear());
    }

    /// Breaks a connection whenever member `id` sends 64 KiB on it at once.
    pub fn break_large_messages(&self, id: NodeId) {
        self.faults.send_modify(|faults| faults.fragile.extend([id]));
    }

    /// Delays each chunk by a random time between `min` and `max`.
    pub fn set_delay(&self, min: Duration, max: Duration) {
        self.faults.send_modify(|faults| faults.delay = (min, max));
    }

    /// Delays each chunk that member `id` receives.
    pub fn set_inbound_delay(&self, id: NodeId, delay: Duration) {
        self.faults.send_modify(|faults| faults.inbound_delay.extend([(id, delay)]));
    }

    /// Returns the next number from an xorshift generator.
    fn random(&self) -> u64 {
        let mut state = self.random.lock();
        *state ^= *state << 13;
        *state ^= *state >> 7;
        *state ^= *state << 17;
        *state
    }

    fn delay(&self, (min, max): (Duration, Duration)) -> Duration {
        let spread = u64::try_from(max.saturating_sub(min).as_micros()).unwrap_or(0);
        if spread == 0 {
            return min;
        }
        min + Duration::from_micros(self.random() % spread)
    }
}

#[derive(Debug)]
struct Certificate(NodeId);

impl PeerCertificate for Certificate {
    fn is_valid_for(&self, host: &str) -> bool {
        host.parse() == Ok(self.0)
    }
}

#[derive(Debug)]
struct TestTransport {
    network: Arc<TestNetwork>,
    from: NodeId,
}

impl PeerTransport for TestTransport {
    fn connect<'a>(
        &'a self,
        urls: &'a [String],
        _lane: Lane,
    ) -> BoxFuture<'a, io::Result<Box<dyn PeerStream>>> {
        Box::pin(async move {
            let to = urls
                .iter()
                .find_map(|url| url.strip_prefix(SCHEME)?.parse::<NodeId>().ok())
                .ok_or(io::ErrorKind::AddrNotAvailable)?;
            let mut faults = self.network.faults.subscribe();
            let (outbound, inbound) = ((self.from, to), (to, self.from));
            let open = |faults: &Faults| {
                !faults.blocked.contains(&outbound) && !faults.blocked.contains(&inbound)
            };
            faults.wait_for(open).await.map_err(|_| io::ErrorKind::NotConnected)?;
            let node = self.network.nodes.lock().get(&to).cloned();
            let node = node.ok_or(io::ErrorKind::ConnectionRefused)?;
            let (local, local_pump) = duplex(PIPE_BYTES);
            let (remote, remote_pump) = duplex(PIPE_BYTES);
            let (local_read, local_write) = split(local_pump);
            let (remote_read, remote_write) = split(remote_pump);
            tokio::spawn(pump(self.network.clone(), outbound, local_read, remote_write));
            tokio::spawn(pump(self.network.clone(), inbound, remote_read, local_write));
            let has_certificate = self.network.has_certificates.load(Ordering::SeqCst);
            let certificate = has_certificate.then(|| Arc::new(Certificate(self.from)) as _);
            let identity = PeerIdentity { address: format!("{SCHEME}{}", self.from), certificate };
            let server = node.clone();
            node.spawn_on_consensus(move || {
                Box::pin(async move { server.serve_peer(Box::new(remote), identity).await })
            })
            .map_err(|_| io::ErrorKind::ConnectionRefused)?;
            Ok(Box::new(local) as Box<dyn PeerStream>)
        })
    }
}

/// Copies bytes in one direction until the connection closes.
async fn pump(
    network: Arc<TestNetwork>,
    direction: (NodeId, NodeId),
    mut from: ReadHalf<DuplexStream>,
    mut to: WriteHalf<DuplexStream>,
) {
    let mut faults = network.faults.subscribe();
    let mut buffer = vec![0; PUMP_BYTES];
    while let Ok(len @ 1..) = from.read(&mut buffer).await {
        let current = match faults.wait_for(|faults| !faults.blocked.contains(&direction)).await {
            Ok(faults) => faults.clone(),
            Err(_) => break,
        };
        if len == PUMP_BYTES && current.fragile.contains(&direction.0) {
            break;
        }
        let delay = network.delay(current.delay)
            + current.inbound_delay.get(&direction.1).copied().unwrap_or_default();
        if !delay.is_zero() {
            tokio::time::sleep(delay).await;
        }
        if to.write_all(&buffer[..len]).await.is_err() {
            break;
        }
    }
    // Signal EOF. The other end may already be closed.
    let _ = to.shutdown().await;
}

/// Plain TCP on the loopback interface, for tests and measurements. URLs are `tcp://host:port`.
#[derive(Debug, Default)]
pub struct TcpTransport;

impl PeerTransport for TcpTransport {
    fn connect<'a>(
        &'a self,
        urls: &'a [String],
        _lane: Lane,
    ) -> BoxFuture<'a, io::Result<Box<dyn PeerStream>>> {
        Box::pin(async move {
            let url = urls.first().and_then(|url| url.strip_prefix("tcp://"));
            let stream = TcpStream::connect(url.ok_or(io::ErrorKind::AddrNotAvailable)?).await?;
            stream.set_nodelay(true)?;
            Ok(Box::new(stream) as Box<dyn PeerStream>)
        })
    }
}

/// Serves peers that connect to `listener` on the consensus thread of `node`.
///
/// # Errors
/// [`crate::Error`] if the listener cannot be used or the member has stopped.
pub fn serve_tcp(node: &RaftNode, listener: std::net::TcpListener) -> Result<(), crate::Error> {
    listener
        .set_nonblocking(true)
        .map_err(|source| crate::Error::Io { action: "configure the listener".into(), source })?;
    let server = node.clone();
    node.spawn_on_consensus(move || {
        Box::pin(async move {
            let Ok(listener) = TcpListener::from_std(listener) else { return };
            while let Ok((stream, address)) = listener.accept().await {
                let identity = PeerIdentity { address: address.to_string(), certificate: None };
                // If the connection is already closed, the first read reports it.
                let _ = stream.set_nodelay(true);
                let server = server.clone();
                tokio::task::spawn_local(async move {
                    server.serve_peer(Box::new(stream), identity).await;
                });
            }
        })
    })
}

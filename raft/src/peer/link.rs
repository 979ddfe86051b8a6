//! Client side of peer connections: handshake, reconnection with bounded backoff, and deadlines.
//!
//! There are two kinds of connection. [`ExclusiveLink`] has one caller, which reads responses
//! itself to avoid a task switch (log entries, snapshots). [`SharedLink`] multiplexes concurrent
//! requests (votes, heartbeats, reads, forwarded proposals).

mod backoff;

use std::{
    collections::{BTreeMap, VecDeque},
    io,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use openraft::errors::{NetworkError, RPCError, Unreachable};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf},
    sync::{mpsc, oneshot},
    time::{Instant, timeout_at},
};

use self::backoff::{BACKOFF_MAX, Backoff};
use crate::{
    counters::Counters,
    fatal::{Failure, Fatal},
    metrics::{MeteredStream, PeerMetrics},
    peer::addresses::Addresses,
    transport::{Lane, PeerStream, PeerTransport},
    types::{NodeId, TypeConfig},
    versions::Versions,
    wire::{self, Frame, FrameReader, Hello, Malformed, Status, WELCOME_BYTES, Welcome},
};

/// From this round-trip time, it pays not to wait for one response before sending the next request.
pub(crate) const DISTANT_ROUND_TRIP: Duration = Duration::from_millis(5);

/// Timeout for connecting, including the handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// How fast requests are sent again on a link whose connections keep breaking. The pause after one
/// break is at most [`BACKOFF_MAX`].
const RESEND_BYTES_PER_S: u64 = 2 << 20;

/// Idle time after which an exclusive connection is reopened, because the peer closes idle
/// connections.
const IDLE_MAX: Duration = Duration::from_secs(120);

/// Maximum number of requests in flight on a shared connection.
const REQUESTS_MAX: usize = 1_024;

/// A failed peer request. The variant indicates whether the peer may have received it.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LinkError {
    /// The request was never sent.
    #[error("cannot reach peer: {0}")]
    NotSent(String),
    /// The connection failed or the deadline passed after the request was sent.
    #[error("no response from peer: {0}")]
    NoResponse(String),
}

/// Opens peer connections on behalf of this member.
#[derive(Clone, Debug)]
pub(crate) struct Dialer {
    pub(crate) transport: Arc<dyn PeerTransport>,
    pub(crate) addresses: Arc<Addresses>,
    pub(crate) cluster_id: u64,
    pub(crate) node_id: NodeId,
    pub(crate) counters: Arc<Counters>,
    pub(crate) versions: Arc<Versions>,
    pub(crate) fatal: Fatal,
}

/// The error kind determines how soon openraft retries.
impl From<LinkError> for RPCError<TypeConfig> {
    fn from(error: LinkError) -> Self {
        match error {
            LinkError::NotSent(_) => Self::Unreachable(Unreachable::new(&error)),
            LinkError::NoResponse(_) => Self::Network(NetworkError::new(&error)),
        }
    }
}

/// Converts a response decoding error to an RPC error.
pub(crate) fn malformed(error: &(impl std::error::Error + 'static)) -> RPCError<TypeConfig> {
    RPCError::Network(NetworkError::new(error))
}

/// The frames received from a peer.
pub(crate) type Frames = FrameReader<ReadHalf<Box<dyn PeerStream>>>;
type Halves = (Frames, WriteHalf<Box<dyn PeerStream>>);

impl Dialer {
    /// Fails while this member makes way for another leader.
    pub(super) fn check_not_silent(&self) -> Result<(), LinkError> {
        match self.counters.is_silent.load(Ordering::Relaxed) {
            true => Err(LinkError::NotSent("making way for another leader".into())),
            false => Ok(()),
        }
    }

    /// Counts a failed request to `target`.
    fn record_failure(&self, target: NodeId) {
        self.counters.peers.get(target).send_failures.fetch_add(1, Ordering::Relaxed);
    }

    /// Connects to the current address of `target`, unless it is backing off.
    async fn dial(
        &self,
        target: NodeId,
        lane: Lane,
        backoff: &mut Backoff,
    ) -> Result<Halves, LinkError> {
        let Some(address) = self.addresses.get(target) else {
            return Err(LinkError::NotSent("not a cluster member".into()));
        };
        backoff.start_attempt(&address)?;
        let urls = match &address.advertised {
            Some(advertised) if backoff.attempts.is_multiple_of(2) => advertised,
            _ => &address.urls,
        };
        match self.connect(target, urls, lane).await {
            Ok(halves) => {
                backoff.reset();
                Ok(halves)
            }
            Err(error) => {
                backoff.reason = error.to_string();
                Err(LinkError::NotSent(error.to_string()))
            }
        }
    }

    /// Connects to `target` and performs the handshake.
    pub(crate) async fn connect(
        &self,
        target: NodeId,
        urls: &[String],
        lane: Lane,
    ) -> io::Result<Halves> {
        let attempt = async {
            let stream = self.transport.connect(urls, lane).await?;
            let mut stream = MeteredStream::wrap(stream, self.counters.peers.get(target));
            let hello = Hello {
                versions: self.versions.range(),
                lane,
                cluster_id: self.cluster_id,
                from: self.node_id,
                to: target,
            };
            stream.write_all(&hello.encode()).await?;
            let mut welcome = [0; WELCOME_BYTES];
            stream.read_exact(&mut welcome).await?;
            let welcome = Welcome::decode(&welcome)?;
            if welcome.id == target && welcome.status != Status::WrongCluster {
                self.counters.peers.get(target).record_versions(welcome.versions);
            }
            match (welcome.status, welcome.id) {
                (Status::Accepted, id) if id == target => Ok(stream),
                (Status::Removed, _) => {
                    // Removal is permanent, and a peer reports it only after applying it.
                    self.fatal.report_failure(&Failure::Removed);
                    Err(io::Error::new(io::ErrorKind::ConnectionRefused, Failure::Removed))
                }
                _ => Err(wire::rejection_error(&hello, &welcome)),
            }
        };
        let stream = tokio::time::timeout(CONNECT_TIMEOUT, attempt)
            .await
            .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
        let (reader, writer) = tokio::io::split(stream);
        Ok((FrameReader::new(reader), writer))
    }
}

/// A connection with a single caller. A dropped or failed request closes it, so a response is never
/// matched to the wrong request.
pub(crate) struct ExclusiveLink {
    dialer: Dialer,
    target: NodeId,
    lane: Lane,
    connection: Option<(Halves, Instant)>,
    next_id: u64,
    backoff: Backoff,
}

impl ExclusiveLink {
    pub(crate) fn new(dialer: Dialer, target: NodeId, lane: Lane) -> Self {
        let backoff = Backoff::default();
        Self { dialer, target, lane, connection: None, next_id: 0, backoff }
    }

    /// Returns a handle for pipelined requests, whose responses arrive in order.
    pub(crate) fn pipeline(&mut self) -> Pipeline<'_> {
        Pipeline { link: self, halves: None, in_flight: VecDeque::new() }
    }

    /// Takes the cached connection, or dials a new one.
    async fn take_connection(&mut self, deadline: Instant) -> Result<Halves, LinkError> {
        if let Some((halves, last_used)) = self.connection.take()
            && last_used.elapsed() < IDLE_MAX
        {
            return Ok(halves);
        }
        let dial = self.dialer.dial(self.target, self.lane, &mut self.backoff);
        let timed_out = |_| LinkError::NotSent("deadline exceeded".into());
        timeout_at(deadline, dial).await.map_err(timed_out)?
    }
}

/// Pipelines requests on an [`ExclusiveLink`] and returns the connection whenever none is in
/// flight. Dropping the pipeline earlier closes the connection, so a response is never matched to
/// the wrong request.
pub(crate) struct Pipeline<'a> {
    link: &'a mut ExclusiveLink,
    /// Set while requests are in flight.
    halves: Option<Halves>,
    /// IDs and sizes of the requests in flight.
    in_flight: VecDeque<(u64, u64)>,
}

impl Pipeline<'_> {
    pub(crate) fn target(&self) -> NodeId {
        self.link.target
    }

    /// Sends a request. Not cancel safe: a partially written frame closes the connection.
    pub(crate) async fn send(
        &mut self,
        encode: impl FnOnce(u64) -> Result<BytesMut, Malformed>,
        deadline: Instant,
    ) -> Result<(), LinkError> {
        self.link.dialer.check_not_silent()?;
        let (reader, mut writer) = match self.halves.take() {
            Some(halves) => halves,
            None => {
                let connected = self.link.take_connection(deadline).await;
                connected.inspect_err(|_| self.link.dialer.record_failure(self.link.target))?
            }
        };
        self.link.next_id += 1;
        let id = self.link.next_id;
        let frame = encode(id).map_err(|error| LinkError::NotSent(error.to_string()))?;
        let sending = async {
            writer.write_all(&frame).await?;
            writer.flush().await
        };
        self.in_flight.push_back((id, frame.len() as u64));
        match timeout_at(deadline, sending).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => return Err(self.broken(&error.to_string())),
            Err(_) => return Err(self.abort("deadline exceeded")),
        }
        self.halves = Some((reader, writer));
        let sent = &self.link.dialer.counters.peer_bytes_sent;
        sent.fetch_add(frame.len() as u64, Ordering::Relaxed);
        Ok(())
    }

    /// Receives the response to the oldest request. Cancel safe.
    pub(crate) async fn recv(&mut self) -> Result<Bytes, LinkError> {
        let Some((reader, _)) = &mut self.halves else {
            return Err(self.abort("no request in flight"));
        };
        let reply = match reader.next().await {
            Ok(Some(reply)) => reply,
            Ok(None) => return Err(self.broken("the peer closed the connection")),
            Err(error) => return Err(self.broken(&error.to_string())),
        };
        let expected = self.in_flight.pop_front().map(|(id, _)| id);
        if reply.kind != wire::kind::REPLY || expected != Some(reply.id) {
            return Err(self.abort("unexpected response"));
        }
        let received = &self.link.dialer.counters.peer_bytes_received;
        received.fetch_add(reply.body.len() as u64, Ordering::Relaxed);
        if self.in_flight.is_empty() {
            self.link.connection = self.halves.take().map(|halves| (halves, Instant::now()));
        }
        Ok(reply.body)
    }

    /// Aborts because the network or the peer has ended the connection.
    fn broken(&mut self, reason: &str) -> LinkError {
        let (peer, now) = (self.link.dialer.counters.peers.get(self.link.target), Instant::now());
        peer.breaks.record(now);
        // Connecting succeeds every time, so nothing else limits how often a large entry is sent.
        if peer.breaks.unstable_since(now).is_some() {
            let lost: u64 = self.in_flight.iter().map(|(_, bytes)| bytes).sum();
            let pause = Duration::from_millis(lost * 1_000 / RESEND_BYTES_PER_S);
            self.link.backoff.retry_at = Some(now + pause.min(BACKOFF_MAX));
            "connections keep breaking".clone_into(&mut self.link.backoff.reason);
        }
        self.abort(reason)
    }

    /// Closes the connection and abandons all requests in flight.
    pub(crate) fn abort(&mut self, reason: &str) -> LinkError {
        self.halves = None;
        self.in_flight.clear();
        self.link.dialer.record_failure(self.link.target);
        LinkError::NoResponse(reason.to_owned())
    }
}

/// A connection that multiplexes concurrent requests. Clones share it.
#[derive(Clone)]
pub(crate) struct SharedLink {
    inner: Arc<SharedLinkInner>,
}

struct SharedLinkInner {
    dialer: Dialer,
    target: NodeId,
    lane: Lane,
    /// Also serializes dialing.
    connection: Arc<tokio::sync::Mutex<Connection>>,
    next_id: AtomicU64,
    is_spare: bool,
}

impl SharedLinkInner {
    fn spawn_connection(&self, (reader, writer): Halves) -> OpenConnection {
        let peer = (!self.is_spare).then(|| self.dialer.counters.peers.get(self.target));
        spawn_connection(reader, writer, peer)
    }
}

#[derive(Default)]
struct Connection {
    open: Option<OpenConnection>,
    /// The transport's credentials generation when `open` was dialed.
    generation: u64,
    /// Whether a replacement for `open` is being dialed.
    is_replacing: bool,
    backoff: Backoff,
}

#[derive(Clone)]
struct OpenConnection {
    frames: mpsc::Sender<BytesMut>,
    requests: Arc<Requests>,
}

#[derive(Default)]
struct Requests {
    pending: Mutex<BTreeMap<u64, oneshot::Sender<Frame>>>,
    /// Number of responses received, including those to abandoned requests.
    response_count: AtomicU64,
    broken: AtomicBool,
}

impl Requests {
    /// Marks the connection as broken and fails all pending requests.
    fn fail_all(&self) {
        self.broken.store(true, Ordering::SeqCst);
        self.pending.lock().clear();
    }
}

impl SharedLink {
    pub(crate) fn new(dialer: Dialer, target: NodeId, lane: Lane) -> Self {
        Self::create(dialer, target, lane, false)
    }

    /// Returns a link for probes only. Its breaks cost no write, and do not count as instability.
    pub(super) fn spare(dialer: Dialer, target: NodeId) -> Self {
        Self::create(dialer, target, Lane::Forward, true)
    }

    fn create(dialer: Dialer, target: NodeId, lane: Lane, is_spare: bool) -> Self {
        let inner = SharedLinkInner {
            dialer,
            target,
            lane,
            connection: Arc::default(),
            next_id: AtomicU64::new(1),
            is_spare,
        };
        Self { inner: Arc::new(inner) }
    }

    /// Sends the frame that `encode` builds for a request ID and waits for the response.
    pub(crate) async fn request(
        &self,
        encode: impl FnOnce(u64) -> Result<BytesMut, Malformed>,
        deadline: Instant,
    ) -> Result<Bytes, LinkError> {
        let response = self.attempt(encode, deadline).await;
        response.inspect_err(|_| self.inner.dialer.record_failure(self.inner.target))
    }

    async fn attempt(
        &self,
        encode: impl FnOnce(u64) -> Result<BytesMut, Malformed>,
        deadline: Instant,
    ) -> Result<Bytes, LinkError> {
        let open = match timeout_at(deadline, self.ensure_connected()).await {
            Ok(open) => open?,
            Err(_) => return Err(LinkError::NotSent("deadline exceeded".into())),
        };
        let id = self.inner.next_id.fetch_add(1, Ordering::Relaxed);
        let frame = encode(id).map_err(|error| LinkError::NotSent(error.to_string()))?;
        let sent = frame.len() as u64;
        let (sender, receiver) = oneshot::channel();
        let _guard = {
            let mut pending = open.requests.pending.lock();
            if pending.len() >= REQUESTS_MAX {
                return Err(LinkError::NotSent("too many requests in flight".into()));
            }
            pending.insert(id, sender);
            RequestGuard { requests: &open.requests, id }
        };
        if open.requests.broken.load(Ordering::SeqCst) {
            return Err(LinkError::NotSent("connection lost".into()));
        }
        match timeout_at(deadline, open.frames.send(frame)).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) => return Err(LinkError::NotSent("connection lost".into())),
            Err(_) => return Err(LinkError::NotSent("deadline exceeded".into())),
        }
        let reply = match timeout_at(deadline, receiver).await {
            Ok(Ok(reply)) => reply,
            Ok(Err(_)) => return Err(LinkError::NoResponse("connection lost".into())),
            Err(_) => return Err(LinkError::NoResponse("deadline exceeded".into())),
        };
        let counters = &self.inner.dialer.counters;
        counters.peer_bytes_sent.fetch_add(sent, Ordering::Relaxed);
        counters.peer_bytes_received.fetch_add(reply.body.len() as u64, Ordering::Relaxed);
        Ok(reply.body)
    }

    /// Returns whether the connection is established.
    pub(crate) fn is_open(&self) -> bool {
        self.response_count().is_some()
    }

    /// Returns the number of responses received on the connection, or `None` if it is not
    /// established.
    pub(crate) fn response_count(&self) -> Option<u64> {
        let connection = self.inner.connection.try_lock().ok()?;
        let requests = &connection.open.as_ref()?.requests;
        let is_broken = requests.broken.load(Ordering::SeqCst);
        (!is_broken).then(|| requests.response_count.load(Ordering::Relaxed))
    }

    /// Establishes the connection if necessary, without sending a request.
    pub(crate) async fn open(&self) -> Result<(), LinkError> {
        self.ensure_connected().await.map(drop)
    }

    async fn ensure_connected(&self) -> Result<OpenConnection, LinkError> {
        let mut connection = self.inner.connection.clone().lock_owned().await;
        let generation = self.inner.dialer.transport.credentials_generation();
        if let Some(open) = connection.open.clone()
            && !open.requests.broken.load(Ordering::SeqCst)
        {
            if connection.generation != generation && !connection.is_replacing {
                connection.is_replacing = true;
                tokio::spawn(self.clone().replace(generation));
            }
            return Ok(open);
        }
        (connection.open, connection.generation) = (None, generation);
        let inner = self.inner.clone();
        // Dial in a separate task: a long-distance handshake can outlast a heartbeat's timeout.
        let dialing = tokio::spawn(async move {
            let dial = inner.dialer.dial(inner.target, inner.lane, &mut connection.backoff);
            let open = inner.spawn_connection(dial.await?);
            connection.open = Some(open.clone());
            Ok::<_, LinkError>(open)
        });
        dialing.await.unwrap_or_else(|error| Err(LinkError::NotSent(error.to_string())))
    }

    /// Dials with new credentials while the old connection stays in use. That one closes after its
    /// last response, so no request is lost, and it is kept if the peer rejects the new credentials.
    async fn replace(self, generation: u64) {
        let SharedLinkInner { dialer, target, lane, connection, .. } = &*self.inner;
        let dialed = dialer.dial(*target, *lane, &mut Backoff::default()).await;
        if dialed.is_err() {
            tokio::time::sleep(BACKOFF_MAX).await;
        }
        let mut connection = connection.lock().await;
        connection.is_replacing = false;
        if let Ok(halves) = dialed {
            connection.open = Some(self.inner.spawn_connection(halves));
            connection.generation = generation;
        }
    }
}

/// Unregisters a pending request when its future is dropped.
struct RequestGuard<'a> {
    requests: &'a Requests,
    id: u64,
}

impl Drop for RequestGuard<'_> {
    fn drop(&mut self) {
        self.requests.pending.lock().remove(&self.id);
    }
}

/// Spawns the read and write loops of a shared connection. They exit when all handles are dropped
/// or the stream fails.
fn spawn_connection(
    mut reader: FrameReader<ReadHalf<Box<dyn PeerStream>>>,
    mut writer: WriteHalf<Box<dyn PeerStream>>,
    peer: Option<Arc<PeerMetrics>>,
) -> OpenConnection {
    let (frames, mut queue) = mpsc::channel::<BytesMut>(REQUESTS_MAX);
    let requests = Arc::<Requests>::default();
    let writing = async move {
        while let Some(frame) = queue.recv().await {
            if writer.write_all(&frame).await.is_err() || writer.flush().await.is_err() {
                return true;
            }
        }
        false
    };
    let reader_requests = requests.clone();
    let reading = async move {
        while let Ok(Some(frame)) = reader.next().await {
            reader_requests.response_count.fetch_add(1, Ordering::Relaxed);
            let waiter = reader_requests.pending.lock().remove(&frame.id);
            if let Some(waiter) = waiter {
                // The receiver may have been dropped.
                let _ = waiter.send(frame);
            }
        }
    };
    let task_requests = requests.clone();
    tokio::spawn(async move {
        // When either loop exits, the other is dropped and the stream closes.
        let is_broken = tokio::select! {
            is_broken = writing => is_broken,
            () = reading => true,
        };
        if let Some(peer) = peer.filter(|_| is_broken) {
            peer.breaks.record(Instant::now());
        }
        task_requests.fail_all();
    });
    OpenConnection { frames, requests }
}

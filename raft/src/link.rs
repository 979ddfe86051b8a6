//! Client side of peer connections: greeting, reconnecting with bounded backoff, deadlines.
//!
//! Two shapes: [`Exclusive`] carries one request at a time and reads the answer in the asking
//! task, without a task switch (log entries, snapshots); [`Shared`] carries many requests at a
//! time (votes, heartbeats, reads, forwarding).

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
use tripod_storage::codec;

use crate::{
    addresses::{Address, Addresses},
    counters::Counters,
    fatal::{Fatal, REMOVED},
    metrics::MeteredStream,
    transport::{Lane, PeerStream, PeerTransport},
    types::{NodeId, TypeConfig},
    wire::{self, Frame, FrameReader, Hello, Malformed, Status, WELCOME_BYTES, WIRE_VERSION},
};

/// Longest time to connect and greet.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// First and longest pause before connecting again.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// An exclusive connection unused for this long is made anew: the other side closes idle ones.
const IDLE_MAX: Duration = Duration::from_secs(120);

/// Requests under way on one shared connection.
const REQUESTS_MAX: usize = 1_024;

/// Why a request has no answer, and whether the peer may have seen it.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LinkError {
    /// It never left this member.
    #[error("cannot reach peer: {0}")]
    NotSent(String),
    /// The connection broke or the deadline passed after it was sent.
    #[error("no answer from peer: {0}")]
    NoResponse(String),
}

/// What every connection of this member says about itself.
#[derive(Clone, Debug)]
pub(crate) struct Dialer {
    pub(crate) transport: Arc<dyn PeerTransport>,
    pub(crate) addresses: Arc<Addresses>,
    pub(crate) cluster_id: u64,
    pub(crate) node_id: NodeId,
    pub(crate) counters: Arc<Counters>,
    pub(crate) fatal: Fatal,
}

/// Whether it was sent decides how soon openraft tries again.
impl From<LinkError> for RPCError<TypeConfig> {
    fn from(error: LinkError) -> Self {
        match error {
            LinkError::NotSent(_) => Self::Unreachable(Unreachable::new(&error)),
            LinkError::NoResponse(_) => Self::Network(NetworkError::new(&error)),
        }
    }
}

/// An answer that is none.
pub(crate) fn malformed(error: &codec::Error) -> RPCError<TypeConfig> {
    RPCError::Network(NetworkError::new(error))
}

/// What a peer sends.
pub(crate) type Frames = FrameReader<ReadHalf<Box<dyn PeerStream>>>;
type Halves = (Frames, WriteHalf<Box<dyn PeerStream>>);

impl Dialer {
    /// Counts a request to `target` that was not answered.
    fn record_failure(&self, target: NodeId) {
        self.counters.peers.get(target).send_failures.fetch_add(1, Ordering::Relaxed);
    }

    /// Connects to `target` where it is reached now, unless `backoff` says to wait.
    async fn dial(
        &self,
        target: NodeId,
        lane: Lane,
        backoff: &mut Backoff,
    ) -> Result<Halves, LinkError> {
        let Some(address) = self.addresses.get(target) else {
            return Err(LinkError::NotSent("it is no member".into()));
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

    /// Connects to `target` once, to hear what it has to say.
    pub(crate) async fn open_stream(&self, target: NodeId, lane: Lane) -> io::Result<Frames> {
        let address = self.addresses.get(target);
        let address = address.ok_or_else(|| io::Error::other("it is no member"))?;
        Ok(self.connect(target, &address.urls, lane).await?.0)
    }

    /// Connects to `target` and greets it.
    async fn connect(&self, target: NodeId, urls: &[String], lane: Lane) -> io::Result<Halves> {
        let attempt = async {
            let stream = self.transport.connect(urls, lane).await?;
            let mut stream = MeteredStream::wrap(stream, self.counters.peers.get(target));
            let hello = Hello {
                version: WIRE_VERSION,
                lane,
                cluster_id: self.cluster_id,
                from: self.node_id,
                to: target,
            };
            stream.write_all(&hello.encode()).await?;
            let mut welcome = [0; WELCOME_BYTES];
            stream.read_exact(&mut welcome).await?;
            match wire::decode_welcome(&welcome)? {
                (Status::Accepted, id) if id == target => Ok(stream),
                (Status::Removed, id) if id == target => {
                    // A removal is for ever, and only members that applied it say so.
                    self.fatal.report_message(REMOVED);
                    Err(io::Error::new(io::ErrorKind::ConnectionRefused, REMOVED))
                }
                (status, id) => Err(wire::rejection_error(status, id)),
            }
        };
        let stream = tokio::time::timeout(CONNECT_TIMEOUT, attempt)
            .await
            .map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
        let (reader, writer) = tokio::io::split(stream);
        Ok((FrameReader::new(reader), writer))
    }
}

/// Doubling pauses between attempts at one address. An attempt that is given up counts as failed.
#[derive(Debug, Default)]
struct Backoff {
    delay: Duration,
    retry_at: Option<Instant>,
    /// Edition of the address that was tried.
    generation: u64,
    /// Attempts at it in a row.
    attempts: u32,
    /// Why the last one failed.
    reason: String,
}

impl Backoff {
    /// Allows an attempt now, or says why not.
    fn start_attempt(&mut self, address: &Address) -> Result<(), LinkError> {
        if self.generation != address.generation {
            *self = Self { generation: address.generation, ..Self::default() };
        }
        let now = Instant::now();
        if self.retry_at.is_some_and(|retry_at| now < retry_at) {
            let reason =
                if self.reason.is_empty() { "an attempt is under way" } else { &self.reason };
            return Err(LinkError::NotSent(format!("{reason} (another attempt follows)")));
        }
        self.delay = (self.delay * 2).clamp(BACKOFF_MIN, BACKOFF_MAX);
        self.retry_at = Some(now + self.delay);
        self.attempts = self.attempts.wrapping_add(1);
        Ok(())
    }

    fn reset(&mut self) {
        *self = Self { generation: self.generation, ..Self::default() };
    }
}

/// One request at a time. A request that is dropped or fails takes the connection with it, so
/// that an answer never meets another request.
pub(crate) struct Exclusive {
    dialer: Dialer,
    target: NodeId,
    lane: Lane,
    connection: Option<(Halves, Instant)>,
    next_id: u64,
    backoff: Backoff,
}

impl Exclusive {
    pub(crate) fn new(dialer: Dialer, target: NodeId, lane: Lane) -> Self {
        let backoff = Backoff::default();
        Self { dialer, target, lane, connection: None, next_id: 0, backoff }
    }

    /// Sends the frame that `encode` makes for a request id and waits for its answer.
    pub(crate) async fn request(
        &mut self,
        encode: impl FnOnce(u64) -> Result<BytesMut, Malformed>,
        deadline: Instant,
    ) -> Result<Bytes, LinkError> {
        let mut pipeline = self.pipeline();
        pipeline.send(encode, deadline).await?;
        match timeout_at(deadline, pipeline.recv()).await {
            Ok(response) => response,
            Err(_) => Err(pipeline.abort("deadline passed")),
        }
    }

    /// For several requests at a time, answered in their order.
    pub(crate) fn pipeline(&mut self) -> Pipeline<'_> {
        Pipeline { link: self, halves: None, in_flight: VecDeque::new() }
    }

    /// Takes the connection out, making one first where there is none.
    async fn take_connection(&mut self, deadline: Instant) -> Result<Halves, LinkError> {
        if let Some((halves, last_used)) = self.connection.take()
            && last_used.elapsed() < IDLE_MAX
        {
            return Ok(halves);
        }
        let dial = self.dialer.dial(self.target, self.lane, &mut self.backoff);
        let timed_out = |_| LinkError::NotSent("deadline passed".into());
        timeout_at(deadline, dial).await.map_err(timed_out)?
    }
}

/// Several requests at a time on an [`Exclusive`] connection, which has it back whenever all are answered. Dropped before,
/// it takes the connection with it, so that an answer never meets another request.
pub(crate) struct Pipeline<'a> {
    link: &'a mut Exclusive,
    /// While requests are under way.
    halves: Option<Halves>,
    /// Ids of requests without an answer.
    in_flight: VecDeque<u64>,
}

impl Pipeline<'_> {
    /// Sends a request. Not cancel safe: a frame cut short ends the connection.
    pub(crate) async fn send(
        &mut self,
        encode: impl FnOnce(u64) -> Result<BytesMut, Malformed>,
        deadline: Instant,
    ) -> Result<(), LinkError> {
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
        match timeout_at(deadline, sending).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => return Err(self.abort(&error.to_string())),
            Err(_) => return Err(self.abort("deadline passed")),
        }
        self.halves = Some((reader, writer));
        self.in_flight.push_back(id);
        let sent = &self.link.dialer.counters.peer_bytes_sent;
        sent.fetch_add(frame.len() as u64, Ordering::Relaxed);
        Ok(())
    }

    /// The answer to the oldest request. Cancel safe.
    pub(crate) async fn recv(&mut self) -> Result<Bytes, LinkError> {
        let Some((reader, _)) = &mut self.halves else {
            return Err(self.abort("nothing was asked"));
        };
        let reply = match reader.next().await {
            Ok(Some(reply)) => reply,
            Ok(None) => return Err(self.abort("the peer closed the connection")),
            Err(error) => return Err(self.abort(&error.to_string())),
        };
        if reply.kind != wire::kind::REPLY || self.in_flight.pop_front() != Some(reply.id) {
            return Err(self.abort("unexpected answer"));
        }
        let received = &self.link.dialer.counters.peer_bytes_received;
        received.fetch_add(reply.body.len() as u64, Ordering::Relaxed);
        if self.in_flight.is_empty() {
            self.link.connection = self.halves.take().map(|halves| (halves, Instant::now()));
        }
        Ok(reply.body)
    }

    /// Ends the connection, and with it all that is under way.
    pub(crate) fn abort(&mut self, reason: &str) -> LinkError {
        self.halves = None;
        self.in_flight.clear();
        self.link.dialer.record_failure(self.link.target);
        LinkError::NoResponse(reason.to_owned())
    }
}

/// Many requests at a time. Clones share the connection.
#[derive(Clone)]
pub(crate) struct Shared {
    inner: Arc<SharedInner>,
}

struct SharedInner {
    dialer: Dialer,
    target: NodeId,
    lane: Lane,
    /// Also serializes dialing.
    connection: Arc<tokio::sync::Mutex<Connection>>,
    next_id: AtomicU64,
}

#[derive(Default)]
struct Connection {
    open: Option<OpenConnection>,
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
    /// Answers that came, also those that nobody waited for any more.
    response_count: AtomicU64,
    broken: AtomicBool,
}

impl Requests {
    /// No answer will come any more.
    fn fail_all(&self) {
        self.broken.store(true, Ordering::SeqCst);
        self.pending.lock().clear();
    }
}

impl Shared {
    pub(crate) fn new(dialer: Dialer, target: NodeId, lane: Lane) -> Self {
        let inner = SharedInner {
            dialer,
            target,
            lane,
            connection: Arc::default(),
            next_id: AtomicU64::new(1),
        };
        Self { inner: Arc::new(inner) }
    }

    /// Sends the frame that `encode` makes for a request id and waits for its answer.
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
            Err(_) => return Err(LinkError::NotSent("deadline passed".into())),
        };
        let id = self.inner.next_id.fetch_add(1, Ordering::Relaxed);
        let frame = encode(id).map_err(|error| LinkError::NotSent(error.to_string()))?;
        let sent = frame.len() as u64;
        let (sender, receiver) = oneshot::channel();
        let _guard = {
            let mut pending = open.requests.pending.lock();
            if pending.len() >= REQUESTS_MAX {
                return Err(LinkError::NotSent("too many requests under way".into()));
            }
            pending.insert(id, sender);
            RequestGuard { requests: &open.requests, id }
        };
        if open.requests.broken.load(Ordering::SeqCst) {
            return Err(LinkError::NotSent("connection broke".into()));
        }
        match timeout_at(deadline, open.frames.send(frame)).await {
            Ok(Ok(())) => {}
            Ok(Err(_)) => return Err(LinkError::NotSent("connection broke".into())),
            Err(_) => return Err(LinkError::NotSent("deadline passed".into())),
        }
        let reply = match timeout_at(deadline, receiver).await {
            Ok(Ok(reply)) => reply,
            Ok(Err(_)) => return Err(LinkError::NoResponse("connection broke".into())),
            Err(_) => return Err(LinkError::NoResponse("deadline passed".into())),
        };
        let counters = &self.inner.dialer.counters;
        counters.peer_bytes_sent.fetch_add(sent, Ordering::Relaxed);
        counters.peer_bytes_received.fetch_add(reply.body.len() as u64, Ordering::Relaxed);
        Ok(reply.body)
    }

    /// Whether a request would be sent without dialing first.
    pub(crate) fn is_open(&self) -> bool {
        self.response_count().is_some()
    }

    /// Number of answers that came over the connection; `None` where a request would dial first.
    pub(crate) fn response_count(&self) -> Option<u64> {
        let connection = self.inner.connection.try_lock().ok()?;
        let requests = &connection.open.as_ref()?.requests;
        let is_broken = requests.broken.load(Ordering::SeqCst);
        (!is_broken).then(|| requests.response_count.load(Ordering::Relaxed))
    }

    /// Dials where that is needed. Sends nothing.
    pub(crate) async fn open(&self) -> Result<(), LinkError> {
        self.ensure_connected().await.map(drop)
    }

    async fn ensure_connected(&self) -> Result<OpenConnection, LinkError> {
        let mut connection = self.inner.connection.clone().lock_owned().await;
        if let Some(open) = &connection.open
            && !open.requests.broken.load(Ordering::SeqCst)
        {
            return Ok(open.clone());
        }
        connection.open = None;
        let inner = self.inner.clone();
        // On its own: a heartbeat waits for less time than a greeting across the world takes.
        let dialing = tokio::spawn(async move {
            let dial = inner.dialer.dial(inner.target, inner.lane, &mut connection.backoff);
            let (reader, writer) = dial.await?;
            let open = spawn_connection(reader, writer);
            connection.open = Some(open.clone());
            Ok::<_, LinkError>(open)
        });
        dialing.await.unwrap_or_else(|error| Err(LinkError::NotSent(error.to_string())))
    }
}

/// Takes a request off the list when its asker is gone.
struct RequestGuard<'a> {
    requests: &'a Requests,
    id: u64,
}

impl Drop for RequestGuard<'_> {
    fn drop(&mut self) {
        self.requests.pending.lock().remove(&self.id);
    }
}

/// Spawns the two tasks of a shared connection. They end when every handle is gone or the
/// stream breaks.
fn spawn_connection(
    mut reader: FrameReader<ReadHalf<Box<dyn PeerStream>>>,
    mut writer: WriteHalf<Box<dyn PeerStream>>,
) -> OpenConnection {
    let (frames, mut queue) = mpsc::channel::<BytesMut>(REQUESTS_MAX);
    let requests = Arc::<Requests>::default();
    let writing = async move {
        while let Some(frame) = queue.recv().await {
            if writer.write_all(&frame).await.is_err() || writer.flush().await.is_err() {
                break;
            }
        }
    };
    let reader_requests = requests.clone();
    let reading = async move {
        while let Ok(Some(frame)) = reader.next().await {
            reader_requests.response_count.fetch_add(1, Ordering::Relaxed);
            let waiter = reader_requests.pending.lock().remove(&frame.id);
            if let Some(waiter) = waiter {
                // An asker that is gone needs no answer.
                let _ = waiter.send(frame);
            }
        }
    };
    let task_requests = requests.clone();
    tokio::spawn(async move {
        // Whichever ends first takes the other with it, and with it the stream.
        tokio::select! {
            () = writing => {}
            () = reading => {}
        }
        task_requests.fail_all();
    });
    OpenConnection { frames, requests }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_change_resets_backoff() {
        let address = |generation| Address { urls: Arc::default(), advertised: None, generation };
        let retry_at = Some(Instant::now() + Duration::from_secs(3_600));
        let mut backoff =
            Backoff { retry_at, delay: BACKOFF_MAX, generation: 1, ..Backoff::default() };
        backoff.start_attempt(&address(1)).unwrap_err();
        backoff.start_attempt(&address(2)).unwrap();
        assert_eq!(backoff.delay, BACKOFF_MIN);
    }
}

//! A connection and the clients multiplexed on it.

use std::{
    future::poll_fn,
    io,
    pin::Pin,
    rc::Rc,
    task::Poll,
    time::{Duration, Instant},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{
    LoadError,
    worker::{ClientGroup, Shared},
};
use crate::{
    plan::{Plan, Protocol},
    render::{Action, Rng, Stamp},
    verify::AckedWrites,
    wire::{Codec, Event, GrpcCodec, JsonCodec, Stream, WireError},
};

/// Timeout for connecting, including the handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay before reconnecting.
const RECONNECT_BACKOFF: Duration = Duration::from_millis(100);

/// Per-client state: the request generator and the acknowledged writes.
pub(super) struct Client {
    rng: Rng,
    sequence: u64,
    in_flight: Option<InFlight>,
    pub(super) acked: AckedWrites,
}

#[derive(Clone, Copy)]
struct InFlight {
    started: Instant,
    action: Action,
    stamp: Stamp,
}

impl Client {
    pub(super) fn new(plan: &Plan, number: usize) -> Self {
        let client = u32::try_from(number).unwrap_or(u32::MAX);
        let mut rng = Rng::new(plan.seed.wrapping_add(u64::from(client) << 32));
        rng.next();
        Self {
            rng,
            sequence: 0,
            in_flight: None,
            acked: AckedWrites { client, first: None, last: None },
        }
    }
}

/// A socket and its protocol codec.
pub(super) struct Connection {
    stream: Stream,
    codec: Codec,
    /// Number of output bytes already written.
    written: usize,
    endpoint: String,
}

/// The reason a connection failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConnectionError {
    #[error("connection closed by the server")]
    Eof,
    #[error("connection failed: {0}")]
    Io(#[from] io::Error),
    #[error(transparent)]
    Wire(#[from] WireError),
}

impl Connection {
    /// Connects and waits until requests may be sent.
    pub(super) async fn connect(plan: &Plan, connection: usize) -> Result<Self, LoadError> {
        let endpoint = plan.endpoints[connection % plan.endpoints.len()].clone();
        let attempt = Self::open(plan, &endpoint);
        let source = match tokio::time::timeout(CONNECT_TIMEOUT, attempt).await {
            Ok(Ok(conn)) => return Ok(conn),
            Ok(Err(ConnectionError::Io(error))) => error,
            Ok(Err(other)) => io::Error::other(other.to_string()),
            Err(_) => io::Error::new(io::ErrorKind::TimedOut, "handshake timed out"),
        };
        Err(LoadError::Connect { endpoint, source })
    }

    async fn open(plan: &Plan, endpoint: &str) -> Result<Self, ConnectionError> {
        let tls = plan.tls.as_ref().map(|tls| tls.for_protocol(plan.protocol));
        let stream = Stream::connect(endpoint, tls).await?;
        let codec = match plan.protocol {
            Protocol::Grpc => Codec::Grpc(Box::new(GrpcCodec::new(endpoint))),
            Protocol::Http => Codec::Json(Box::new(JsonCodec::new(endpoint))),
        };
        let mut conn = Self { stream, codec, written: 0, endpoint: endpoint.to_owned() };
        let mut input = vec![0; 4096];
        while !conn.codec.ready() {
            let count = conn.exchange(&mut input).await?;
            conn.codec.feed(&input[..count], &mut vec![])?;
        }
        Ok(conn)
    }

    /// Checks that the server allows `needed` concurrent requests.
    pub(super) fn check_slots(&self, needed: usize) -> Result<(), LoadError> {
        let allowed = self.codec.slots_max();
        if needed <= allowed {
            return Ok(());
        }
        Err(LoadError::TooManyStreams { endpoint: self.endpoint.clone(), allowed, needed })
    }

    /// Writes pending output, then reads into `input` and returns the number of bytes read.
    async fn exchange(&mut self, input: &mut [u8]) -> Result<usize, ConnectionError> {
        poll_fn(|context| {
            self.poll_write(context)?;
            let mut buffer = ReadBuf::new(input);
            match Pin::new(&mut self.stream).poll_read(context, &mut buffer)? {
                Poll::Pending => Poll::Pending,
                Poll::Ready(()) if buffer.filled().is_empty() => {
                    Poll::Ready(Err(ConnectionError::Eof))
                }
                Poll::Ready(()) => Poll::Ready(Ok(buffer.filled().len())),
            }
        })
        .await
    }

    fn poll_write(&mut self, context: &mut std::task::Context<'_>) -> Result<(), ConnectionError> {
        let output = self.codec.output();
        while self.written < output.len() {
            match Pin::new(&mut self.stream).poll_write(context, &output[self.written..])? {
                Poll::Ready(0) => return Err(ConnectionError::Eof),
                Poll::Ready(count) => self.written += count,
                Poll::Pending => return Ok(()),
            }
        }
        output.clear();
        self.written = 0;
        // TLS may have buffered output. The task is woken when the socket becomes writable.
        match Pin::new(&mut self.stream).poll_flush(context)? {
            Poll::Ready(()) | Poll::Pending => Ok(()),
        }
    }
}

/// Schedules the requests of one connection at a fixed rate.
struct Pacer {
    interval: Duration,
    due: Instant,
}

impl Pacer {
    fn new(plan: &Plan, now: Instant, connection: usize) -> Option<Self> {
        let connections = u32::try_from(plan.connection_count()).unwrap_or(u32::MAX);
        let interval = Duration::from_secs_f64(f64::from(connections) / plan.rate?);
        // Stagger the connections so that requests are evenly spaced overall.
        let offset = interval * u32::try_from(connection).unwrap_or(0) / connections;
        Some(Self { interval, due: now + offset })
    }
}

/// Drives a connection until the run ends, reconnecting on failure.
pub(super) async fn run(shared: Rc<Shared>, conn: Connection, group: ClientGroup) -> Vec<Client> {
    let ClientGroup { connection, mut clients } = group;
    let mut pacer = Pacer::new(&shared.plan, Instant::now(), connection);
    let mut conn = Some(conn);
    loop {
        if let Some(conn) = &mut conn {
            let Err(error) = drive(&shared, conn, &mut clients, &mut pacer).await else {
                return clients;
            };
            fail_in_flight(&shared, &mut clients, &error);
        }
        if shared.should_stop(Instant::now()) {
            return clients;
        }
        tokio::time::sleep(RECONNECT_BACKOFF).await;
        conn = match Connection::connect(&shared.plan, connection).await {
            Ok(conn) => Some(conn),
            Err(error) => {
                shared.stats.borrow_mut().record_failure("reconnect".into(), 1, &error);
                None
            }
        };
    }
}

/// Counts the requests of a broken connection as failed.
fn fail_in_flight(shared: &Shared, clients: &mut [Client], error: &ConnectionError) {
    let lost = clients.iter_mut().filter_map(|client| client.in_flight.take()).count();
    let lost = u64::try_from(lost).unwrap_or(u64::MAX);
    shared.in_flight.set(shared.in_flight.get() - lost);
    let mut stats = shared.stats.borrow_mut();
    stats.connections_lost += 1;
    if lost > 0 {
        stats.record_failure("connection lost".into(), lost, error);
    }
}

async fn drive(
    shared: &Shared,
    conn: &mut Connection,
    clients: &mut [Client],
    pacer: &mut Option<Pacer>,
) -> Result<(), ConnectionError> {
    let mut idle: Vec<usize> = (0..clients.len()).rev().collect();
    let mut events = vec![];
    let mut now = Instant::now();
    loop {
        let stopping = shared.should_stop(now);
        if !stopping {
            send_requests(shared, conn, clients, &mut idle, pacer, now);
        } else if idle.len() == clients.len() {
            return Ok(());
        }
        let deadline = if stopping || idle.is_empty() {
            None
        } else {
            pacer
                .as_ref()
                .map(|pacer| shared.stop_at().map_or(pacer.due, |stop| pacer.due.min(stop)))
        };
        let received = receive(shared, conn, deadline, &mut events).await;
        now = Instant::now();
        // Count the responses that arrived before any connection error.
        record_completions(shared, clients, &mut idle, &mut events, now);
        received?;
    }
}

/// Waits for input until `deadline` and parses it.
async fn receive(
    shared: &Shared,
    conn: &mut Connection,
    deadline: Option<Instant>,
    events: &mut Vec<Event>,
) -> Result<(), ConnectionError> {
    // The scratch buffer is shared by all connections, so it is borrowed only while polling.
    let exchange = poll_fn(|context| {
        conn.poll_write(context)?;
        let mut input = shared.input.borrow_mut();
        let mut buffer = ReadBuf::new(&mut input);
        match Pin::new(&mut conn.stream).poll_read(context, &mut buffer)? {
            Poll::Pending => Poll::Pending,
            Poll::Ready(()) if buffer.filled().is_empty() => Poll::Ready(Err(ConnectionError::Eof)),
            Poll::Ready(()) => {
                Poll::Ready(conn.codec.feed(buffer.filled(), events).map_err(ConnectionError::from))
            }
        }
    });
    match deadline {
        None => exchange.await,
        Some(deadline) => {
            tokio::time::timeout_at(deadline.into(), exchange).await.unwrap_or(Ok(()))
        }
    }
}

/// Sends a request for every idle client, subject to the rate limit.
fn send_requests(
    shared: &Shared,
    conn: &mut Connection,
    clients: &mut [Client],
    idle: &mut Vec<usize>,
    pacer: &mut Option<Pacer>,
    now: Instant,
) {
    let mut body = shared.body.borrow_mut();
    while !idle.is_empty() {
        let mut started = now;
        if let Some(pacer) = pacer {
            if pacer.due > now {
                return;
            }
            started = pacer.due;
            pacer.due += pacer.interval;
        }
        let Some(slot) = idle.pop() else { return };
        let client = &mut clients[slot];
        let action = shared.renderer.next_action(&mut client.rng);
        let key = shared.next_key().unwrap_or_else(|| client.rng.below(shared.plan.key_space));
        client.sequence += 1;
        let stamp = shared.renderer.stamp(key, client.sequence, client.acked.client);
        shared.renderer.write_body(&mut body, action, stamp);
        conn.codec.request(u32::try_from(slot).unwrap_or(u32::MAX), action.method(), &body);
        client.in_flight = Some(InFlight { started, action, stamp });
        shared.in_flight.set(shared.in_flight.get() + 1);
    }
}

/// Records completed requests.
fn record_completions(
    shared: &Shared,
    clients: &mut [Client],
    idle: &mut Vec<usize>,
    events: &mut Vec<Event>,
    now: Instant,
) {
    let mut count = 0;
    for event in events.drain(..) {
        let Event::Done { slot, received, outcome } = event else { continue };
        let Ok(slot) = usize::try_from(slot) else { continue };
        let Some(client) = clients.get_mut(slot) else { continue };
        let Some(request) = client.in_flight.take() else { continue };
        let ok = outcome.is_ok();
        // The response to a missed read contains only a header, which is shorter than any value.
        let short_read =
            ok && !request.action.writes() && received < shared.plan.value_bytes.max(1);
        if ok && request.action.writes() {
            client.acked.record(request.stamp);
        }
        let latency = now.saturating_duration_since(request.started);
        shared.complete(now, latency, &outcome, short_read);
        idle.push(slot);
        count += 1;
    }
    if count > 0 {
        shared.add_completed(count);
    }
}

//! Watch fan-out benchmark: the server's cost of delivering one write to many watchers.
//!
//! Each of a few keys is put once per second, evenly spaced, first without watchers and then with
//! them. The cost per delivery is the difference in server CPU time divided by the number of events
//! delivered. Every watcher must see every put to its key exactly once and in order.

use std::{
    cell::{Cell, RefCell},
    rc::Rc,
    time::{Duration, Instant},
};

use prost::{Message, bytes::Bytes};
use serde::Serialize;
use tokio::task::{JoinSet, LocalSet};
use tripod_proto::etcdserverpb::WatchResponse;

use super::{
    plan::{Plan, TlsConnectors},
    render::{Action, Renderer, Stamp, encode_field, key},
    rpc::{RpcError, Session, block_on},
    stats::{Latency, ThreadStats},
    wire::{Event, MESSAGE_PREFIX_BYTES, Method},
};

/// How long to wait for all watchers to be created.
const CREATE_TIMEOUT: Duration = Duration::from_secs(60);
/// Delay between the two phases.
const SETTLE_TIME: Duration = Duration::from_secs(1);
/// How long to wait for the last events.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(10);
/// Interval between progress checks.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Parameters of a fan-out run.
#[derive(Clone, Debug)]
pub struct WatchPlan {
    /// `host:port` of each endpoint. Connections are distributed round-robin.
    pub endpoints: Vec<String>,
    /// TLS connectors, or `None` for plaintext.
    pub tls: Option<TlsConnectors>,
    /// Number of watchers. Watcher n watches key n modulo `keys`.
    pub watchers: usize,
    /// Watchers that share a stream.
    pub watchers_per_stream: usize,
    /// Streams that share a connection.
    pub streams_per_connection: usize,
    /// Number of keys, each put once per second.
    pub keys: u64,
    /// Duration of each phase in seconds.
    pub seconds: u32,
    /// Size of a value in bytes.
    pub value_bytes: usize,
    /// Random seed for values.
    pub seed: u64,
}

impl Default for WatchPlan {
    fn default() -> Self {
        Self {
            endpoints: vec![],
            tls: None,
            watchers: 10_000,
            watchers_per_stream: 10,
            streams_per_connection: 20,
            keys: 100,
            seconds: 5,
            value_bytes: 256,
            seed: 1,
        }
    }
}

impl WatchPlan {
    fn streams(&self) -> usize {
        self.watchers.div_ceil(self.watchers_per_stream.max(1))
    }

    fn connections(&self) -> usize {
        self.streams().div_ceil(self.streams_per_connection.max(1))
    }

    /// Returns the number of watchers on `key`.
    fn watcher_count(&self, key: u64) -> u64 {
        let (watchers, keys) = (u64::try_from(self.watchers).unwrap_or(u64::MAX), self.keys.max(1));
        watchers / keys + u64::from(key < watchers % keys)
    }

    fn renderer(&self) -> Renderer {
        Renderer::new(&Plan { value_bytes: self.value_bytes, seed: self.seed, ..Plan::default() })
    }
}

/// The results of a fan-out run.
#[derive(Clone, Debug, Serialize)]
pub struct WatchSummary {
    /// Watchers created.
    pub watchers: usize,
    /// Number of watch streams.
    pub streams: usize,
    /// Number of connections.
    pub connections: usize,
    /// Number of keys, each put once per second.
    pub keys: u64,
    /// Events that should have arrived.
    pub expected: u64,
    /// Events that arrived.
    pub delivered: u64,
    /// Events that were out of order, duplicated or for the wrong key.
    #[serde(rename = "wrong")]
    pub invalid: u64,
    /// Watchers or streams canceled by the server.
    #[serde(rename = "ended")]
    pub canceled: u64,
    /// Puts that failed.
    pub failed_puts: u64,
    /// Duration of the phase with watchers, in seconds.
    pub seconds: f64,
    /// Time from sending a put to the arrival of its event, in microseconds.
    pub latency_us: Latency,
    /// Server CPU time with watchers, in seconds.
    pub server_cpu_s: Option<f64>,
    /// Server CPU time without watchers, in seconds.
    pub server_cpu_without_watchers_s: Option<f64>,
    /// Duration of the phase without watchers, in seconds.
    pub seconds_without_watchers: f64,
    /// Server CPU time per delivered event, excluding the cost of the puts, in microseconds.
    pub server_cpu_us_per_delivery: Option<f64>,
}

impl WatchSummary {
    /// Returns named metrics for the report.
    pub(crate) fn metrics(&self) -> Vec<(&'static str, f64)> {
        #[expect(clippy::cast_precision_loss, reason = "counts are far below 2^52")]
        let mut metrics = vec![
            ("watchers", self.watchers as f64),
            ("streams", self.streams as f64),
            ("keys", self.keys as f64),
            ("delivered_per_second", self.delivered as f64 / self.seconds),
        ];
        let percent = |cpu: Option<f64>, seconds: f64| cpu.map(|cpu| cpu / seconds * 100.0);
        let with_watchers = percent(self.server_cpu_s, self.seconds);
        let baseline = percent(self.server_cpu_without_watchers_s, self.seconds_without_watchers);
        metrics.extend(with_watchers.map(|p| ("server_cpu_percent", p)));
        metrics.extend(baseline.map(|p| ("server_cpu_percent_without_watchers", p)));
        metrics
    }

    /// Describes the problems observed during the run.
    pub(crate) fn problems(&self) -> Vec<String> {
        let missing = self.expected.saturating_sub(self.delivered);
        [
            (missing, "events missing"),
            (self.invalid, "events out of order, duplicated or for the wrong key"),
            (self.canceled, "streams or watchers canceled by the server"),
            (self.failed_puts, "puts failed"),
        ]
        .into_iter()
        .filter(|(count, _)| *count > 0)
        .map(|(count, label)| format!("{count} {label}"))
        .collect()
    }
}

/// Runs the benchmark. `cpu` returns the servers' cumulative CPU time.
///
/// # Errors
/// Fails if an endpoint is unreachable or rejects a watcher.
pub fn run(plan: &WatchPlan, cpu: &dyn Fn() -> Option<Duration>) -> Result<WatchSummary, RpcError> {
    block_on(LocalSet::new().run_until(fan_out(plan, cpu)))
}

/// State shared by all watcher connections.
struct Shared {
    plan: WatchPlan,
    renderer: Renderer,
    created: Cell<usize>,
    delivered: Cell<u64>,
    invalid: Cell<u64>,
    canceled: Cell<u64>,
    latency: RefCell<ThreadStats>,
    /// Send time of each put, ordered by round and then by key.
    sent: RefCell<Vec<Instant>>,
    failure: RefCell<Option<RpcError>>,
}

async fn fan_out(
    plan: &WatchPlan,
    cpu: &dyn Fn() -> Option<Duration>,
) -> Result<WatchSummary, RpcError> {
    let shared = Rc::new(Shared {
        plan: plan.clone(),
        renderer: plan.renderer(),
        created: Cell::new(0),
        delivered: Cell::new(0),
        invalid: Cell::new(0),
        canceled: Cell::new(0),
        latency: RefCell::default(),
        sent: RefCell::default(),
        failure: RefCell::default(),
    });
    let baseline = Phase::measure(&shared, cpu, 0).await?;
    let mut tasks = JoinSet::new();
    for connection in 0..plan.connections() {
        let endpoint = &plan.endpoints[connection % plan.endpoints.len()];
        let session = Session::with_slots(
            endpoint,
            plan.tls.as_ref().map(|tls| &tls.grpc),
            plan.streams_per_connection,
        )
        .await?;
        tasks.spawn_local(run_watchers(shared.clone(), session, connection));
    }
    shared.wait_until(CREATE_TIMEOUT, || shared.created.get() >= plan.watchers).await?;
    tokio::time::sleep(SETTLE_TIME).await;
    let expected =
        (0..plan.keys).map(|key| plan.watcher_count(key)).sum::<u64>() * u64::from(plan.seconds);
    let with_watchers = Phase::measure(&shared, cpu, expected).await?;
    tasks.shutdown().await;
    Ok(summary(&shared, &baseline, &with_watchers, expected))
}

impl Shared {
    /// Waits up to `timeout` for `done` to return true. Timing out is not an error.
    async fn wait_until(&self, timeout: Duration, done: impl Fn() -> bool) -> Result<(), RpcError> {
        let deadline = Instant::now() + timeout;
        while !done() && Instant::now() < deadline {
            if let Some(error) = self.failure.take() {
                return Err(error);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }
}

/// Measurements of one phase.
struct Phase {
    seconds: f64,
    cpu: Option<Duration>,
    failed_puts: u64,
}

impl Phase {
    /// Puts every key once a second and waits until `events` have been delivered.
    async fn measure(
        shared: &Shared,
        cpu: &dyn Fn() -> Option<Duration>,
        events: u64,
    ) -> Result<Self, RpcError> {
        let (start, before) = (Instant::now(), cpu());
        shared.sent.borrow_mut().clear();
        let failed_puts = put_all(shared).await?;
        shared.wait_until(DRAIN_TIMEOUT, || shared.delivered.get() >= events).await?;
        let used = cpu().zip(before).and_then(|(after, before)| after.checked_sub(before));
        Ok(Self { seconds: start.elapsed().as_secs_f64(), cpu: used, failed_puts })
    }
}

/// Sends the puts of one phase and returns the number that failed.
async fn put_all(shared: &Shared) -> Result<u64, RpcError> {
    let plan = &shared.plan;
    let slots = usize::try_from(plan.keys).unwrap_or(usize::MAX);
    let mut session =
        Session::with_slots(&plan.endpoints[0], plan.tls.as_ref().map(|tls| &tls.grpc), slots)
            .await?;
    let total = plan.keys * u64::from(plan.seconds);
    let interval = Duration::from_secs(1) / u32::try_from(plan.keys).unwrap_or(u32::MAX);
    let (mut body, mut events) = (vec![], vec![]);
    let (mut sent, mut completed, mut failed) = (0, 0, 0);
    let start = Instant::now();
    while completed < total {
        let due = start + interval * u32::try_from(sent).unwrap_or(u32::MAX);
        let now = Instant::now();
        if sent < total && due <= now {
            // Use the round as the sequence number so that watchers can check ordering.
            let (key, round) = (sent % plan.keys, sent / plan.keys);
            let stamp = Stamp { key, ..shared.renderer.stamp(key, round, 0) };
            shared.renderer.write_body(&mut body, Action::Put, stamp);
            shared.sent.borrow_mut().push(now);
            session.codec.open(u32::try_from(key).unwrap_or(u32::MAX), Method::Put, &body, true);
            sent += 1;
            continue;
        }
        let deadline = if sent < total { due } else { now + DRAIN_TIMEOUT };
        match tokio::time::timeout_at(deadline.into(), session.exchange(&mut events)).await {
            Ok(result) => result?,
            Err(_) if sent < total => {}
            Err(_) => return Ok(failed + total - completed),
        }
        for event in events.drain(..) {
            let Event::Done { slot, outcome, .. } = event else { continue };
            if let Some(response) = session.codec.captured(slot) {
                response.clear();
            }
            completed += 1;
            failed += u64::from(outcome.is_err());
        }
    }
    Ok(failed)
}

/// One watcher: its key and the round it expects next.
#[derive(Clone)]
struct Watcher {
    key: u64,
    next_round: u64,
}

/// Creates the watchers of one connection and processes their events until the task is aborted.
async fn run_watchers(shared: Rc<Shared>, mut session: Session, connection: usize) {
    let plan = &shared.plan;
    let per_connection = plan.streams_per_connection * plan.watchers_per_stream;
    let first = connection * per_connection;
    let mut watchers: Vec<Watcher> = (first..plan.watchers.min(first + per_connection))
        .map(|number| Watcher {
            key: u64::try_from(number).unwrap_or(0) % plan.keys,
            next_round: 0,
        })
        .collect();
    for (slot, stream) in (0..).zip(watchers.chunks(plan.watchers_per_stream)) {
        let mut id = None;
        for (watch_id, watcher) in (1..).zip(stream) {
            let body = create_request(watcher.key, watch_id);
            match id {
                None => id = Some(session.codec.open(slot, Method::Watch, &body, false)),
                Some(id) => session.codec.send(id, &body, false),
            }
        }
    }
    let mut events = vec![];
    loop {
        if let Err(error) = session.exchange(&mut events).await {
            shared.failure.borrow_mut().get_or_insert(error);
            return;
        }
        let now = Instant::now();
        for event in events.drain(..) {
            match event {
                Event::Data { slot } => {
                    let body = session.codec.captured(slot).map(std::mem::take).unwrap_or_default();
                    let rest = handle_messages(&shared, &mut watchers, slot, &body, now);
                    if let Some(buffer) = session.codec.captured(slot) {
                        *buffer = rest;
                    }
                }
                Event::Done { .. } => shared.canceled.set(shared.canceled.get() + 1),
            }
        }
    }
}

/// Handles all complete messages in `body` and returns the remaining bytes.
fn handle_messages(
    shared: &Shared,
    watchers: &mut [Watcher],
    slot: u32,
    body: &[u8],
    now: Instant,
) -> Vec<u8> {
    let mut rest = body;
    while let Some((prefix, after)) = rest.split_at_checked(MESSAGE_PREFIX_BYTES) {
        let length = u32::from_be_bytes([prefix[1], prefix[2], prefix[3], prefix[4]]);
        let Some(message) = usize::try_from(length).ok().and_then(|length| after.get(..length))
        else {
            break;
        };
        rest = &after[message.len()..];
        // Decode from `Bytes` so that the events share one buffer.
        match WatchResponse::decode(Bytes::copy_from_slice(message)) {
            Ok(response) => on_response(shared, watchers, slot, &response, now),
            Err(_) => shared.invalid.set(shared.invalid.get() + 1),
        }
    }
    rest.to_vec()
}

fn on_response(
    shared: &Shared,
    watchers: &mut [Watcher],
    slot: u32,
    response: &WatchResponse,
    now: Instant,
) {
    if response.canceled {
        shared.canceled.set(shared.canceled.get() + 1);
    } else if response.created {
        shared.created.set(shared.created.get() + 1);
    }
    let index = usize::try_from(response.watch_id - 1)
        .ok()
        .zip(usize::try_from(slot).ok())
        .map(|(id, slot)| slot * shared.plan.watchers_per_stream + id);
    let Some(watcher) = index.and_then(|index| watchers.get_mut(index)) else {
        shared.invalid.set(shared.invalid.get() + 1);
        return;
    };
    for event in &response.events {
        shared.delivered.set(shared.delivered.get() + 1);
        let value = event.kv.as_ref().map_or(&b""[..], |kv| &kv.value);
        match shared.renderer.check(watcher.key, value) {
            Ok(Some(stamp)) if stamp.sequence == watcher.next_round => {
                watcher.next_round += 1;
                let index = stamp.sequence * shared.plan.keys + stamp.key;
                let sent = usize::try_from(index)
                    .ok()
                    .and_then(|index| shared.sent.borrow().get(index).copied());
                if let Some(sent) = sent {
                    shared.latency.borrow_mut().record_success(now.saturating_duration_since(sent));
                }
            }
            _ => shared.invalid.set(shared.invalid.get() + 1),
        }
    }
}

fn create_request(number: u64, watch_id: u8) -> Vec<u8> {
    // WatchCreateRequest { key = 1, watch_id = 7 } in WatchRequest { create_request = 1 }.
    let mut create = vec![];
    encode_field(&mut create, 1, &key(number));
    create.extend_from_slice(&[7 << 3, watch_id & 0x7f]);
    let mut request = vec![];
    encode_field(&mut request, 1, &create);
    request
}

fn summary(
    shared: &Shared,
    baseline: &Phase,
    with_watchers: &Phase,
    expected: u64,
) -> WatchSummary {
    let plan = &shared.plan;
    let delivered = shared.delivered.get();
    let seconds = |cpu: Option<Duration>| cpu.map(|cpu| cpu.as_secs_f64());
    #[expect(clippy::cast_precision_loss, reason = "counts are far below 2^52")]
    let per_delivery = |cpu: f64| cpu * 1e6 / delivered as f64;
    WatchSummary {
        watchers: plan.watchers,
        streams: plan.streams(),
        connections: plan.connections(),
        keys: plan.keys,
        expected,
        delivered,
        invalid: shared.invalid.get(),
        canceled: shared.canceled.get(),
        failed_puts: baseline.failed_puts + with_watchers.failed_puts,
        seconds: with_watchers.seconds,
        latency_us: shared.latency.borrow().latencies(),
        server_cpu_s: seconds(with_watchers.cpu),
        server_cpu_without_watchers_s: seconds(baseline.cpu),
        seconds_without_watchers: baseline.seconds,
        server_cpu_us_per_delivery: seconds(with_watchers.cpu)
            .zip(seconds(baseline.cpu))
            .filter(|_| delivered > 0)
            .map(|(with_watchers, baseline)| per_delivery((with_watchers - baseline).max(0.0))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tripod_proto::etcdserverpb::{WatchRequest, watch_request::RequestUnion};

    #[test]
    fn create_requests_decode_as_etcd_messages() {
        let request = WatchRequest::decode(create_request(7, 5).as_slice()).unwrap();
        let Some(RequestUnion::CreateRequest(create)) = request.request_union else { panic!() };
        assert_eq!((create.key.as_ref(), create.watch_id), (&key(7)[..], 5));
    }

    #[test]
    fn distributes_watchers_across_keys_and_streams() {
        let plan = WatchPlan { watchers: 25, keys: 10, ..WatchPlan::default() };
        assert_eq!((plan.streams(), plan.connections()), (3, 1));
        assert_eq!((0..10).map(|key| plan.watcher_count(key)).sum::<u64>(), 25);
        assert_eq!((plan.watcher_count(4), plan.watcher_count(5)), (3, 2));
    }
}

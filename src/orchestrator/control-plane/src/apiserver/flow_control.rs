//! Flow control: divides a member's API capacity among its clients.
//!
//! A *flow* is a user, a node, or all service accounts of one namespace. Each flow has its own
//! limits on concurrent requests, CPU time and memory, so reaching them delays only that flow.
//! Node heartbeats and each client's health checks are flows of their own, and `system:masters` is
//! exempt.
//!
//! The memory of a request is measured while it runs. It only ranks the flows: whether they are
//! refused or evicted depends on the [`Pressure`] of the whole process.

mod connection;

use std::{
    collections::HashMap,
    future::poll_fn,
    pin::{Pin, pin},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    task::ready,
    thread::{self, ThreadId},
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, Sleep, sleep_until, timeout},
};

pub use self::connection::Connection;
use crate::{
    authn::User,
    authz::node::node_name,
    ca::MASTERS_GROUP,
    memory::{Memory, Pressure},
    registry::LockHolder,
};

/// Time to read a request and start its response, as in Kubernetes.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of requests that one lane of a flow executes at a time.
const SEATS: usize = 32;
/// Maximum number of requests that wait for a seat in one lane.
const QUEUE_MAX: usize = 128;
/// How long a request waits for a seat.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of executing requests of all flows above which a lane gets only [`SEATS_GUARANTEED`].
const SEATS_TOTAL: usize = 600;
const SEATS_GUARANTEED: usize = 2;
/// A flow may use this fraction (one half) of an API thread's time.
const CPU_SHARE_DIVISOR: u32 = 2;
/// How much unused time a flow can save up.
const CPU_BURST: Duration = Duration::from_millis(500);
/// CPU time after which a paused request resumes ahead of others, so that it frees its memory.
const HEAVY_REQUEST: Duration = Duration::from_millis(10);
/// How much later other requests resume, and how often a full response budget is checked.
const RECHECK_INTERVAL: Duration = Duration::from_millis(20);
/// Memory from which a request is large. It is then not paused for memory, so that it frees it.
const LARGE_REQUEST_BYTES: usize = 8 << 20;
/// Memory of a flow's large requests above which its other requests pause.
const LARGE_REQUESTS_BYTES_MAX: usize = 32 << 20;
/// Interval at which one of those requests goes on anyway.
const TURN_INTERVAL: Duration = Duration::from_millis(250);
/// A flow that holds less keeps its connections. That is a node with its heartbeats.
const EVICTED_BYTES_MIN: usize = 256 << 10;
/// For how long the peak of a request counts toward the weight of its flow.
const PEAK_MEMORY_AGE: Duration = Duration::from_secs(5);
/// Interval between evictions, in which the memory of the last one is freed.
const EVICTION_INTERVAL: Duration = Duration::from_millis(50);
/// Unsent response bytes of a flow above which its lists and watches pause. If other responses
/// alone exceed it, new requests are rejected.
const RESPONSE_BYTES_MAX: usize = 64 << 20;
/// Memory that the streams of a flow may reserve for their buffers.
pub(super) const BUFFER_BYTES_MAX: usize = 256 << 20;
/// Number of flows above which idle ones are dropped.
const SWEEP_FLOWS_MIN: usize = 256;
/// Number of lanes of a flow above which idle ones are dropped. Each set of webhooks has a lane.
const SWEEP_LANES_MIN: usize = 64;

/// Why a request was not admitted. The names are the `reason` labels of Kubernetes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rejection {
    QueueFull,
    TimeOut,
    ConcurrencyLimit,
    /// Not a reason of Kubernetes.
    MemoryLimit,
}

impl Rejection {
    pub(super) fn label(self) -> &'static str {
        match self {
            Self::QueueFull => "queue-full",
            Self::TimeOut => "time-out",
            Self::ConcurrencyLimit => "concurrency-limit",
            Self::MemoryLimit => "memory-limit",
        }
    }
}

/// Adds to a counter until it is dropped.
#[derive(Debug)]
pub(super) struct Charge(Arc<AtomicUsize>, usize);

impl Charge {
    /// Returns the charge and the counter's previous value.
    fn new(counter: &Arc<AtomicUsize>, amount: usize) -> (Self, usize) {
        (Self(Arc::clone(counter), amount), counter.fetch_add(amount, Relaxed))
    }

    /// Keeps the charge until the transport drops `bytes`.
    pub(super) fn with(self, bytes: Bytes) -> Bytes {
        struct Charged {
            bytes: Bytes,
            _charge: Charge,
        }
        impl AsRef<[u8]> for Charged {
            fn as_ref(&self) -> &[u8] {
                &self.bytes
            }
        }
        Bytes::from_owner(Charged { bytes, _charge: self })
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.0.fetch_sub(self.1, Relaxed);
    }
}

/// The right to execute one request.
#[derive(Debug)]
pub(super) struct Seat {
    _permit: OwnedSemaphorePermit,
    _charges: [Charge; 2],
}

/// Returns the name of the flow of `user`, or `None` if the user is exempt.
pub(super) fn flow_name(user: &User, is_heartbeat: bool) -> Option<String> {
    let account = user.name.strip_prefix("system:serviceaccount:");
    Some(match (node_name(user), account.and_then(|account| account.split_once(':'))) {
        _ if user.is_in_group(MASTERS_GROUP) => return None,
        (Some(node), _) if is_heartbeat => format!("heartbeat {node}"),
        // A tenant can create any number of service accounts.
        (_, Some((namespace, _))) if namespace != "kube-system" => format!("namespace {namespace}"),
        _ => format!("user {}", user.name),
    })
}

/// The flows of a member.
#[derive(Debug)]
pub(crate) struct FlowControl {
    /// The flows by name, and their number after the last sweep.
    flows: Mutex<(HashMap<String, Arc<Flow>>, usize)>,
    executing: Arc<AtomicUsize>,
    memory: Arc<Memory>,
    evicted_at: Mutex<Option<Instant>>,
    pub(super) request_timeout: Duration,
}

impl Default for FlowControl {
    fn default() -> Self {
        Self::new(Arc::default())
    }
}

impl FlowControl {
    pub(super) fn new(memory: Arc<Memory>) -> Self {
        let (flows, executing, evicted_at) = Default::default();
        Self { flows, executing, memory, evicted_at, request_timeout: REQUEST_TIMEOUT }
    }

    /// Closes the connections of the heaviest flows if memory is short.
    fn relieve(&self) {
        let bytes_min = match self.memory.pressure() {
            Pressure::None => return,
            Pressure::High => self.memory.share(8),
            Pressure::Critical => EVICTED_BYTES_MIN,
        };
        let (now, mut evicted_at) = (Instant::now(), self.evicted_at.lock());
        if evicted_at.is_some_and(|at| now < at + EVICTION_INTERVAL) {
            return;
        }
        *evicted_at = Some(now);
        let flows = &self.flows.lock().0;
        let flows = flows.iter().filter(|(_, flow)| flow.connections.bytes() > 0);
        let weights: Vec<_> = flows.map(|(name, it)| (name, it, it.held_bytes())).collect();
        let heaviest = weights.iter().map(|(_, _, bytes)| *bytes).max().unwrap_or(0);
        for (name, flow, bytes) in weights {
            if bytes >= bytes_min.max(heaviest / 2) {
                let connections = flow.connections.close_all();
                tracing::warn!(
                    flow = name,
                    bytes,
                    connections,
                    "closing connections to free memory"
                );
            }
        }
    }

    pub(super) fn flow(&self, name: String) -> Arc<Flow> {
        let (flows, swept_len) = &mut *self.flows.lock();
        if flows.len() >= SWEEP_FLOWS_MIN.max(*swept_len * 2) {
            flows.retain(|_, flow| Arc::strong_count(flow) > 1 || !flow.is_idle());
            *swept_len = flows.len();
        }
        Arc::clone(flows.entry(name).or_insert_with_key(|name| Arc::new(Flow::new(name, self))))
    }
}

/// The seats for one sort of request, and the number of requests that hold or await one.
type Lane = (Arc<Semaphore>, Arc<AtomicUsize>);

/// The resource usage of one client.
#[derive(Debug)]
pub(super) struct Flow {
    lanes: Mutex<HashMap<String, Lane>>,
    /// Executing requests of all flows.
    executing: Arc<AtomicUsize>,
    long_running: Arc<AtomicUsize>,
    buffer_bytes: Arc<AtomicUsize>,
    memory: Arc<Memory>,
    /// Whether it is served even while memory is critically short.
    is_essential: bool,
    connections: connection::Connections,
    /// What its requests have allocated and not freed, and the part of the large ones.
    request_bytes: Arc<AtomicUsize>,
    large_request_bytes: Arc<AtomicUsize>,
    /// The time and size of its last large peak.
    peak: Mutex<Option<(Instant, usize)>>,
    next_turn: Mutex<Option<Instant>>,
    response_bytes: Arc<AtomicUsize>,
    /// The part of `response_bytes` from requests that do not pause.
    unpaced_bytes: Arc<AtomicUsize>,
    /// For each thread, the time until which the flow has used up its share.
    paid_until: Mutex<HashMap<ThreadId, Instant>>,
}

impl Flow {
    fn new(name: &str, control: &FlowControl) -> Self {
        Self {
            lanes: Mutex::default(),
            executing: Arc::clone(&control.executing),
            long_running: Arc::default(),
            buffer_bytes: Arc::default(),
            memory: Arc::clone(&control.memory),
            is_essential: name.starts_with("heartbeat ") || name.starts_with("health "),
            connections: connection::Connections::default(),
            request_bytes: Arc::default(),
            large_request_bytes: Arc::default(),
            peak: Mutex::default(),
            next_turn: Mutex::default(),
            response_bytes: Arc::default(),
            unpaced_bytes: Arc::default(),
            paid_until: Mutex::default(),
        }
    }

    fn is_idle(&self) -> bool {
        let now = Instant::now();
        self.response_bytes.load(Relaxed) == 0
            && self.long_running.load(Relaxed) == 0
            && self.paid_until.lock().values().all(|until| *until <= now)
    }

    /// Returns the memory that closing the flow's connections would free.
    fn held_bytes(&self) -> usize {
        let counters = [&self.request_bytes, &self.response_bytes, &self.buffer_bytes];
        counters.iter().map(|bytes| bytes.load(Relaxed)).sum::<usize>() + self.connections.bytes()
    }

    fn is_heavy(&self) -> bool {
        let peak = self.peak.lock().filter(|(at, _)| at.elapsed() < PEAK_MEMORY_AGE);
        self.held_bytes() + peak.map_or(0, |(_, bytes)| bytes) >= self.memory.heavy_bytes()
    }

    /// Rejects a new request while memory is short. A heavy flow may still delete objects.
    pub(super) fn check_memory(&self, is_delete: bool) -> Result<(), Rejection> {
        let is_refused = match self.memory.pressure() {
            Pressure::None => false,
            Pressure::High => !is_delete && self.is_heavy(),
            Pressure::Critical => !self.is_essential || self.is_heavy(),
        };
        if is_refused { Err(Rejection::MemoryLimit) } else { Ok(()) }
    }

    fn is_starved(&self) -> bool {
        !self.is_essential && self.memory.pressure() == Pressure::Critical
    }

    /// Returns whether a request that is not large may go on. While large ones hold too much, one
    /// gets its turn now and then, because they may be waiting for a lock behind it.
    fn has_memory_for_request(&self, now: Instant, has_turn: &mut bool) -> bool {
        let is_short = self.large_request_bytes.load(Relaxed) > LARGE_REQUESTS_BYTES_MAX;
        if !is_short && !self.is_starved() {
            return true;
        }
        let mut next_turn = self.next_turn.lock();
        *has_turn = next_turn.is_some_and(|at| at <= now && now < at + TURN_INTERVAL);
        if next_turn.is_none_or(|at| at <= now) {
            *next_turn = Some(now + TURN_INTERVAL);
        }
        *has_turn
    }

    /// Waits for a seat. Requests that depend on another server have their own `lane`, so that
    /// they cannot hold up the flow's other requests.
    pub(super) async fn seat(&self, lane: String) -> Result<Seat, Rejection> {
        let new_lane = || (Arc::new(Semaphore::new(SEATS)), Arc::default());
        let (seats, requests) = {
            let mut lanes = self.lanes.lock();
            if lanes.len() >= SWEEP_LANES_MIN && !lanes.contains_key(&lane) {
                lanes.retain(|_, (seats, _)| Arc::strong_count(seats) > 1);
            }
            lanes.entry(lane).or_insert_with(new_lane).clone()
        };
        let (request, ahead) = Charge::new(&requests, 1);
        if ahead >= SEATS + QUEUE_MAX {
            return Err(Rejection::QueueFull);
        }
        if ahead >= SEATS_GUARANTEED && self.executing.load(Relaxed) >= SEATS_TOTAL {
            return Err(Rejection::ConcurrencyLimit);
        }
        let Ok(Ok(permit)) = timeout(QUEUE_TIMEOUT, seats.acquire_owned()).await else {
            return Err(Rejection::TimeOut);
        };
        if self.unpaced_bytes.load(Relaxed) > RESPONSE_BYTES_MAX {
            return Err(Rejection::ConcurrencyLimit);
        }
        Ok(Seat { _permit: permit, _charges: [request, Charge::new(&self.executing, 1).0] })
    }

    /// Counts a watch or a stream, unless the flow already has `count_max`.
    pub(super) fn open_long_running(&self, count_max: usize) -> Result<Charge, Rejection> {
        let (charge, open) = Charge::new(&self.long_running, 1);
        if open < count_max { Ok(charge) } else { Err(Rejection::ConcurrencyLimit) }
    }

    /// Reserves the memory that the buffers of a stream take when they are full.
    pub(super) fn reserve_buffers(&self, bytes: usize) -> Result<Charge, Rejection> {
        let (charge, reserved) = Charge::new(&self.buffer_bytes, bytes);
        let fits = bytes == 0 || reserved + bytes <= BUFFER_BYTES_MAX;
        if fits { Ok(charge) } else { Err(Rejection::ConcurrencyLimit) }
    }

    /// Counts response bytes that the client has not received yet.
    pub(super) fn charge_response(&self, bytes: usize) -> Charge {
        Charge::new(&self.response_bytes, bytes).0
    }

    /// Marks unsent response bytes as those of a request other than a list or watch.
    pub(super) fn charge_unpaced(&self, bytes: usize) -> Charge {
        Charge::new(&self.unpaced_bytes, bytes).0
    }

    /// Makes the flow use up its CPU share on this thread for an hour.
    #[cfg(test)]
    pub(super) fn exhaust_cpu_share(&self) {
        let until = Instant::now() + Duration::from_secs(3600);
        self.paid_until.lock().insert(thread::current().id(), until);
    }

    /// Runs `work`, pausing it between polls while the flow is over its CPU share. With
    /// `is_bulk_read`, it also pauses while the flow has too many unsent response bytes, or memory is
    /// critically short. Other work [waits for its turn](Self::has_memory_for_request).
    ///
    /// Limiting concurrency is not enough: requests share a thread, so a single busy one at a
    /// time would delay all others. A pause is put off while `work` holds an object's lock, which
    /// other flows may wait for.
    pub(super) async fn pace<F: Future>(&self, is_bulk_read: bool, work: F) -> F::Output {
        self.run(is_bulk_read, true, work).await
    }

    /// Like [`Self::pace`], for a session. Its buffers are reserved and not measured, because other
    /// tasks free them.
    pub(super) async fn pace_session<F: Future>(&self, work: F) -> F::Output {
        self.run(false, false, work).await
    }

    async fn run<F: Future>(&self, is_bulk_read: bool, is_measured: bool, work: F) -> F::Output {
        let holder = LockHolder::new(std::ptr::from_ref(self).addr());
        let (thread, mut work) = (thread::current().id(), pin!(holder.scope(work)));
        let (mut pause, mut used) = (None::<Pin<Box<Sleep>>>, Duration::ZERO);
        let (mut held, mut charges, mut has_turn) = (0_usize, None, !is_measured);
        poll_fn(|context| {
            let started = loop {
                if let Some(sleep) = &mut pause {
                    ready!(sleep.as_mut().poll(context));
                }
                let now = Instant::now();
                let paid_until = self.paid_until.lock().get(&thread).copied().unwrap_or(now);
                let is_full = if is_bulk_read {
                    self.response_bytes.load(Relaxed) > RESPONSE_BYTES_MAX || self.is_starved()
                } else {
                    let is_free = has_turn || held >= LARGE_REQUEST_BYTES;
                    !is_free && !self.has_memory_for_request(now, &mut has_turn)
                };
                if paid_until <= now && !is_full || holder.defer_pause() {
                    pause = None;
                    break now;
                }
                let is_first = used >= HEAVY_REQUEST && !is_full;
                let delay = if is_first { Duration::ZERO } else { RECHECK_INTERVAL };
                pause = Some(Box::pin(sleep_until(paid_until.max(now) + delay)));
            };
            let step = || self.memory.brake(|| work.as_mut().poll(context));
            let (poll, allocated) = tripod_allocator::measure(step);
            if held + allocated.peak >= LARGE_REQUEST_BYTES {
                *self.peak.lock() = Some((started, held + allocated.peak));
            }
            held = held.saturating_add_signed(if is_measured { allocated.net } else { 0 });
            let large = if held < LARGE_REQUEST_BYTES { 0 } else { held };
            charges.replace([
                Charge::new(&self.request_bytes, held),
                Charge::new(&self.large_request_bytes, large),
            ]);
            let elapsed = started.elapsed();
            used += elapsed;
            let mut paid_until = self.paid_until.lock();
            let next = pay(paid_until.get(&thread).copied(), started, elapsed);
            paid_until.insert(thread, next);
            poll
        })
        .await
    }
}

/// Returns the time until which a flow has used its share, after it ran from `started` for `used`.
fn pay(paid_until: Option<Instant>, started: Instant, used: Duration) -> Instant {
    let saved_up = started.checked_sub(CPU_BURST).unwrap_or(started);
    paid_until.map_or(saved_up, |until| until.max(saved_up)) + used * CPU_SHARE_DIVISOR
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::task::unconstrained;

    use super::*;
    use crate::authn::NODES_GROUP;

    fn name(user: &str, group: &str, is_heartbeat: bool) -> Option<String> {
        flow_name(&User::new(user.to_owned(), vec![group.to_owned()], String::new()), is_heartbeat)
    }

    /// Returns the outcome for a request, or `None` if it would have to wait.
    fn try_seat(flow: &Flow, lane: &str) -> Option<Result<Seat, Rejection>> {
        unconstrained(flow.seat(lane.to_owned())).now_or_never()
    }

    #[test]
    fn service_accounts_share_a_flow_and_heartbeats_have_their_own() {
        let account = |account: &str| name(&format!("system:serviceaccount:{account}"), "", false);
        assert_eq!(account("a:one"), account("a:two"));
        assert_ne!(account("a:one"), account("b:one"));
        assert_ne!(account("kube-system:one"), account("kube-system:two"));
        let node = |is_heartbeat| name("system:node:n", NODES_GROUP, is_heartbeat);
        assert_ne!(node(true), node(false));
        assert_eq!(name("alice", "", true), name("alice", "", false));
        assert_eq!(name("admin", MASTERS_GROUP, false), None);
    }

    #[tokio::test]
    async fn full_lane_queues_then_rejects_only_its_own_requests() {
        let control = FlowControl::default();
        let flow = control.flow("a".to_owned());
        let seats: Vec<Seat> = (0..SEATS).map(|_| try_seat(&flow, "").unwrap().unwrap()).collect();
        let mut queued: Vec<_> =
            (0..QUEUE_MAX).map(|_| Box::pin(flow.seat(String::new()))).collect();
        assert!(queued.iter_mut().all(|seat| unconstrained(seat).now_or_never().is_none()));
        assert_eq!(try_seat(&flow, "").unwrap().err(), Some(Rejection::QueueFull));
        assert!(try_seat(&flow, "webhook").unwrap().is_ok());
        assert!(try_seat(&control.flow("b".to_owned()), "").unwrap().is_ok());
        drop(seats);
        assert!(queued.remove(0).await.is_ok());
    }

    #[tokio::test]
    async fn requests_pause_behind_the_measured_memory_of_their_flow() {
        let (memory, set_resident_mib) = crate::memory::tests::limited();
        let control = FlowControl::new(memory);
        let [heavy, light, heartbeat] = ["a", "b", "heartbeat a"].map(|it| control.flow(it.into()));
        let runs = |flow: &Flow| flow.pace(false, async {}).now_or_never().is_some();
        let mut large = Box::pin(heavy.pace(false, async {
            let _held = std::hint::black_box(vec![0_u8; LARGE_REQUESTS_BYTES_MAX + 1]);
            tokio::task::yield_now().await;
        }));
        assert!((&mut large).now_or_never().is_none());
        assert_eq!([&heavy, &light].map(|flow| runs(flow)), [false, true]);
        heavy.pace(false, async {}).await;
        large.await;
        assert!(runs(&heavy));
        let admitted = |mib, is_delete| {
            set_resident_mib(mib);
            [&heavy, &light, &heartbeat].map(|flow| flow.check_memory(is_delete).is_ok())
        };
        assert_eq!(admitted(499, false), [true; 3]);
        assert_eq!(admitted(500, false), [false, true, true], "its peak still counts");
        assert_eq!(admitted(500, true), [true; 3]);
        assert_eq!(admitted(667, true), [false, false, true]);
    }

    #[tokio::test]
    async fn only_the_heaviest_flows_lose_their_connections() {
        let (memory, set_resident_mib) = crate::memory::tests::limited();
        let control = Arc::new(FlowControl::new(memory));
        let connect = |flows: &[&str]| {
            let connection = Connection::new(Arc::clone(&control));
            flows.iter().for_each(|name| connection.join(Some(&control.flow((*name).into()))));
            connection
        };
        let (heavy, light, admin) = (connect(&["a", "c"]), connect(&["b"]), connect(&[]));
        admin.join(None);
        let _unsent = control.flow("a".into()).charge_response(20 << 20);
        let silent: Vec<_> = (0..300).map(|_| connect(&[])).collect();
        let closed = |mib| {
            set_resident_mib(mib);
            control.evicted_at.lock().take();
            [&heavy, &light, &admin, &silent[0]].map(|it| it.evicted().now_or_never().is_some())
        };
        assert_eq!(closed(666), [false; 4]);
        assert_eq!(closed(667), [true, false, false, true]);
    }

    #[tokio::test]
    async fn new_flow_gets_seats_on_a_saturated_member() {
        let control = FlowControl::default();
        let seat = |flow: usize| try_seat(&control.flow(flow.to_string()), "").unwrap();
        let _seats: Vec<Seat> =
            (0..SEATS_TOTAL).map(|index| seat(index / SEATS).unwrap()).collect();
        let outcomes = [1000; 3].map(seat);
        assert_eq!(outcomes.each_ref().map(Result::is_ok), [true, true, false]);
    }

    #[tokio::test]
    async fn unread_objects_block_new_requests_but_unread_lists_do_not() {
        let flow = FlowControl::default().flow("a".to_owned());
        let _list = flow.charge_response(RESPONSE_BYTES_MAX + 1);
        let objects = flow.charge_unpaced(RESPONSE_BYTES_MAX + 1);
        assert_eq!(try_seat(&flow, "").unwrap().err(), Some(Rejection::ConcurrencyLimit));
        drop(objects);
        assert!(try_seat(&flow, "").unwrap().is_ok());
    }

    #[test]
    fn busy_flow_gets_half_of_the_thread() {
        let (start, work) = (Instant::now() + CPU_BURST, Duration::from_millis(100));
        let (mut now, mut paid_until) = (start, None);
        for _ in 0..100 {
            now = paid_until.map_or(now, |until: Instant| until.max(now));
            paid_until = Some(pay(paid_until, now, work));
            now += work;
        }
        assert_eq!(paid_until, Some(start + work * 200 - CPU_BURST));
    }

    #[tokio::test]
    async fn work_pauses_while_the_flow_is_over_its_limits() {
        let flow = FlowControl::default().flow("a".to_owned());
        let unsent = flow.charge_response(RESPONSE_BYTES_MAX + 1);
        let mut list = Box::pin(flow.pace(true, async {}));
        assert_eq!((&mut list).now_or_never(), None);
        assert_eq!(flow.pace(false, async {}).now_or_never(), Some(()));
        drop(unsent);
        list.await;
        flow.exhaust_cpu_share();
        assert_eq!(flow.pace(false, async {}).now_or_never(), None);
    }

    #[test]
    fn only_idle_flows_are_dropped() {
        let control = FlowControl::default();
        let _watch = control.flow("busy".to_owned()).open_long_running(1).unwrap();
        for number in 0..10 * SWEEP_FLOWS_MIN {
            control.flow(number.to_string());
        }
        assert!(control.flows.lock().0.len() <= SWEEP_FLOWS_MIN);
        assert!(control.flow("busy".to_owned()).open_long_running(1).is_err());
    }
}

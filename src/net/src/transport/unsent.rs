//! Bounds the memory of responses that clients have not read, where flow control cannot.
//!
//! Flow control leaves each stream a few messages, but one write can give every watch stream its own
//! copy of a large event. A service therefore takes a permit before it encodes a message, and
//! attaches it to the bytes.
//!
//! Invariants:
//! - each connection has `FREE_BYTES` of its own, so its small messages never wait for others;
//! - beyond that, connections get permits in turn, while the budget has room and they hold less than
//!   a quarter of it;
//! - a permit counts as at most half of the budget, so one huge message delays no other connection;
//! - while a permit is awaited, connections that do not read are closed. Otherwise, an application
//!   may pause a watch for as long as it likes.

use std::{
    collections::BTreeMap,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, OwnedSemaphorePermit, Semaphore, oneshot},
    time::{Duration, Instant, sleep},
};

/// The budget, unless the memory limit is low.
pub const UNSENT_BYTES_MAX: usize = 512 << 20;
/// What a connection may hold outside the budget.
const FREE_BYTES: u32 = 64 << 10;
/// Size up to which flow control alone bounds the messages of a stream well enough.
const UNCOUNTED_BYTES_MAX: usize = 4 << 10;
/// JSON escapes a control character with six bytes.
const JSON_EXPANSION: usize = 6;
/// How often a connection that holds a part of the budget is checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A connection has stalled if it takes this long to read [`PROGRESS_BYTES`].
const STALL_TIMEOUT: Duration = Duration::from_secs(3);
const PROGRESS_BYTES: usize = 4 << 10;
/// Time to read a message, plus a second for each [`READ_BYTES_PER_SECOND`] that its connection holds.
/// This detects an unread stream on a busy connection.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
const READ_BYTES_PER_SECOND: usize = 256 << 10;
/// Minimum interval between warnings about closed connections.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The memory that the unsent responses of all connections may hold. Clones share it.
#[derive(Clone, Debug)]
pub struct UnsentBudget(Arc<Mutex<Ledger>>);

#[derive(Debug, Default)]
struct Ledger {
    bytes_max: usize,
    bytes: usize,
    /// Numbers connections and claims.
    last_id: u64,
    /// By claim, with at most one for each connection.
    waiting: BTreeMap<u64, Waiter>,
    /// The time of each grant, by connection and claim.
    grants: BTreeMap<(u64, u64), Instant>,
    last_warning: Option<Instant>,
}

#[derive(Debug)]
struct Waiter {
    connection: Arc<Connection>,
    bytes: usize,
    /// Dropped on the grant.
    _wake: oneshot::Sender<()>,
}

impl Ledger {
    fn next_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn has_room(&self) -> bool {
        self.bytes < self.bytes_max
    }

    fn admits(&self, connection: &Connection) -> bool {
        self.has_room() && connection.held_bytes.load(Relaxed) < self.bytes_max.div_ceil(4)
    }

    fn cost(&self, bytes: usize) -> usize {
        bytes.min(self.bytes_max.div_ceil(2))
    }

    /// Charges the connection now, since a stalled one may never poll the call that has waited.
    fn grant(&mut self, connection: &Connection, id: u64, bytes: usize) {
        self.bytes += self.cost(bytes);
        connection.held_bytes.fetch_add(bytes, Relaxed);
        self.grants.insert((connection.id, id), Instant::now());
        connection.granted.notify_one();
    }

    fn grant_waiting(&mut self) {
        while self.has_room()
            && let Some((&id, _)) = self.waiting.iter().find(|(_, it)| self.admits(&it.connection))
            && let Some(waiter) = self.waiting.remove(&id)
        {
            self.grant(&waiter.connection, id, waiter.bytes);
        }
    }
}

impl UnsentBudget {
    /// Creates a budget of `bytes_max` bytes.
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        Self(Arc::new(Mutex::new(Ledger { bytes_max, ..Ledger::default() })))
    }

    /// Opens the account of a new connection.
    pub fn open(&self) -> Unsent {
        let connection = Connection {
            id: self.0.lock().next_id(),
            ledger: Arc::clone(&self.0),
            free: Arc::new(Semaphore::new(FREE_BYTES as usize)),
            turn: Semaphore::new(1),
            held_bytes: AtomicUsize::new(0),
            sent_bytes: AtomicUsize::new(0),
            granted: Notify::new(),
        };
        Unsent { connection: Some(Arc::new(connection)), is_json: false }
    }
}

struct Connection {
    id: u64,
    ledger: Arc<Mutex<Ledger>>,
    free: Arc<Semaphore>,
    /// Held by the one call that waits in the ledger.
    turn: Semaphore,
    /// Granted by the ledger, and changed only under its lock.
    held_bytes: AtomicUsize,
    /// Written to the socket since progress was last noted.
    sent_bytes: AtomicUsize,
    granted: Notify,
}

impl std::fmt::Debug for Connection {
    /// Omits the ledger, which refers to connections.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Connection").field("id", &self.id).finish_non_exhaustive()
    }
}

impl Connection {
    /// Returns a permit if there is room, or if `is_forced`.
    fn take(self: &Arc<Self>, bytes: usize, is_forced: bool) -> Option<Permit> {
        let free = |bytes| Arc::clone(&self.free).try_acquire_many_owned(bytes).ok();
        if let Some(free) = as_small(bytes).and_then(free) {
            return Some(Permit { _free: Some(free), _claim: None });
        }
        let mut ledger = self.ledger.lock();
        (is_forced || ledger.admits(self)).then(|| {
            let id = ledger.next_id();
            ledger.grant(self, id, bytes);
            Permit { _free: None, _claim: Some(Claim { connection: Arc::clone(self), id, bytes }) }
        })
    }

    async fn claim(self: &Arc<Self>, bytes: usize) -> Claim {
        let _turn = self.turn.acquire().await;
        let (wake, granted) = oneshot::channel();
        let claim = {
            let mut ledger = self.ledger.lock();
            let id = ledger.next_id();
            ledger.waiting.insert(id, Waiter { connection: Arc::clone(self), bytes, _wake: wake });
            ledger.grant_waiting();
            Claim { connection: Arc::clone(self), id, bytes }
        };
        let _ = granted.await;
        claim
    }

    async fn wait(self: &Arc<Self>, bytes: usize) -> Permit {
        let free = async { Arc::clone(&self.free).acquire_many_owned(as_small(bytes)?).await.ok() };
        tokio::select! {
            biased;
            Some(free) = free => Permit { _free: Some(free), _claim: None },
            claim = self.claim(bytes) => Permit { _free: None, _claim: Some(claim) },
        }
    }

    /// Returns true once the connection must be closed, or false once it holds none of the budget.
    async fn supervise(&self) -> bool {
        let mut last_progress = Instant::now();
        loop {
            sleep(CHECK_INTERVAL).await;
            let now = Instant::now();
            if self.sent_bytes.load(Relaxed) >= PROGRESS_BYTES {
                self.sent_bytes.store(0, Relaxed);
                last_progress = now;
            }
            let ledger = self.ledger.lock();
            let Some((_, oldest)) = ledger.grants.range((self.id, 0)..(self.id + 1, 0)).next()
            else {
                return false;
            };
            let seconds = self.held_bytes.load(Relaxed) / READ_BYTES_PER_SECOND;
            let is_overdue = now >= *oldest + READ_TIMEOUT + Duration::from_secs(seconds as u64);
            let is_stalled = now >= last_progress + STALL_TIMEOUT;
            let delays_others =
                !ledger.has_room() && ledger.waiting.values().any(|it| it.connection.id != self.id);
            let delays_itself = self.turn.available_permits() == 0;
            if delays_others && (is_stalled || is_overdue) || delays_itself && is_overdue {
                return true;
            }
        }
    }
}

fn as_small(bytes: usize) -> Option<u32> {
    u32::try_from(bytes).ok().filter(|bytes| *bytes <= FREE_BYTES)
}

/// A connection's account with an [`UnsentBudget`]. The default has no limit.
#[derive(Clone, Debug, Default)]
pub struct Unsent {
    connection: Option<Arc<Connection>>,
    is_json: bool,
}

impl Unsent {
    /// Returns a handle whose permits leave room for converting their messages to JSON.
    pub fn for_json(self) -> Self {
        Self { is_json: true, ..self }
    }

    fn expand(&self, bytes: usize) -> usize {
        if self.is_json { bytes.saturating_mul(JSON_EXPANSION) } else { bytes }
    }

    /// Returns the size up to which a message never waits for other connections.
    pub fn free_bytes(&self) -> usize {
        FREE_BYTES as usize / self.expand(1)
    }

    /// Returns a permit for a message of `bytes`, unless it would have to wait.
    pub fn try_reserve(&self, bytes: usize) -> Option<Permit> {
        let Some(connection) = &self.connection else { return Some(Permit::default()) };
        connection.take(self.expand(bytes), false)
    }

    /// Waits for a permit. The caller must not hold its own copy of the message meanwhile.
    pub async fn reserve(&self, bytes: usize) -> Permit {
        match (self.try_reserve(bytes), &self.connection) {
            // Boxed, so that streams do not pay for it until they wait.
            (None, Some(connection)) => Box::pin(connection.wait(self.expand(bytes))).await,
            (permit, _) => permit.unwrap_or_default(),
        }
    }

    /// Counts `json` until it is dropped. It replaces a message whose permit had room for it.
    pub fn charge(&self, json: Bytes) -> Bytes {
        let connection = self.connection.as_ref().filter(|_| json.len() > UNCOUNTED_BYTES_MAX);
        match connection.and_then(|connection| connection.take(json.len(), true)) {
            Some(permit) => permit.attach_to(json),
            None => json,
        }
    }

    /// Records that `bytes` were written to the socket.
    pub(super) fn record_sent(&self, bytes: usize) {
        if let Some(connection) = &self.connection {
            connection.sent_bytes.fetch_add(bytes, Relaxed);
        }
    }

    /// Resolves when the connection to `remote` must be closed to free its part of the budget.
    pub(super) async fn evicted(&self, remote: Option<SocketAddr>) {
        let Some(connection) = &self.connection else { return std::future::pending().await };
        loop {
            connection.granted.notified().await;
            if Box::pin(connection.supervise()).await {
                break;
            }
        }
        let mut ledger = connection.ledger.lock();
        if ledger.last_warning.is_none_or(|last| last.elapsed() >= WARNING_INTERVAL) {
            ledger.last_warning = Some(Instant::now());
            let (waiting_connections, limit_bytes) = (ledger.waiting.len(), ledger.bytes_max);
            drop(ledger);
            tracing::warn!(
                remote = remote.map(tracing::field::display),
                waiting_connections,
                limit_bytes,
                "closed a client connection whose unread responses delay watch events; make the \
                 client read or cancel its watches"
            );
        }
    }
}

/// Memory for one message, returned on drop.
#[derive(Debug, Default)]
pub struct Permit {
    _free: Option<OwnedSemaphorePermit>,
    _claim: Option<Claim>,
}

impl Permit {
    /// Keeps the permit until the last slice of `message` is dropped.
    pub fn attach_to(self, message: Bytes) -> Bytes {
        tripod_common::guarded::bytes(message, self)
    }
}

/// An entry of the ledger, whether waiting or granted.
#[derive(Debug)]
struct Claim {
    connection: Arc<Connection>,
    id: u64,
    bytes: usize,
}

impl Drop for Claim {
    fn drop(&mut self) {
        let mut ledger = self.connection.ledger.lock();
        ledger.waiting.remove(&self.id);
        if ledger.grants.remove(&(self.connection.id, self.id)).is_some() {
            self.connection.held_bytes.fetch_sub(self.bytes, Relaxed);
            ledger.bytes -= ledger.cost(self.bytes);
            ledger.grant_waiting();
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt as _, poll};
    use tokio::time::timeout;

    use super::*;

    const LARGE: usize = 1 << 20;

    /// Returns a full budget, one of the connections that hold it, and all permits.
    fn exhausted() -> (UnsentBudget, Unsent, Vec<Permit>) {
        let budget = UnsentBudget::new(8 * LARGE);
        let holder = budget.open();
        let mut permits: Vec<_> = (0..9).filter_map(|_| holder.try_reserve(LARGE)).collect();
        assert_eq!(permits.len(), 2);
        permits.extend((0..9).filter_map(|_| budget.open().try_reserve(LARGE)));
        assert_eq!(permits.len(), 8);
        (budget, holder, permits)
    }

    #[tokio::test]
    async fn connections_take_turns_and_canceled_waits_are_forgotten() {
        let (budget, _, mut permits) = exhausted();
        let [gone, busy, other] = [(); 3].map(|()| budget.open());
        let mut waits = [&gone, &busy, &busy, &other].map(|it| Box::pin(it.reserve(LARGE)));
        assert!(waits.iter_mut().all(|wait| wait.now_or_never().is_none()));
        let [canceled, mut first, mut third, mut second] = waits;
        drop(canceled);
        let rest = permits.remove(0).attach_to("message".into()).slice(1..);
        assert!(poll!(&mut first).is_pending());
        drop(rest);
        assert!(poll!(&mut second).is_pending() && other.try_reserve(LARGE).is_none());
        drop(first);
        assert!(poll!(&mut third).is_pending());
        assert!(poll!(&mut second).is_ready());
        assert!(poll!(&mut third).is_ready());
        drop(permits);
        let ledger = budget.0.lock();
        assert_eq!((ledger.bytes, ledger.waiting.len(), ledger.grants.len()), (0, 0, 0));
    }

    #[tokio::test]
    async fn small_messages_wait_only_for_their_own_connection() {
        let (budget, _, _permits) = exhausted();
        let other = budget.open();
        assert!(other.clone().for_json().try_reserve(FREE_BYTES as usize).is_none());
        let first = other.try_reserve(FREE_BYTES as usize).unwrap();
        let mut second = Box::pin(other.reserve(1));
        assert!(poll!(&mut second).is_pending());
        drop(first);
        assert!(poll!(&mut second).is_ready());
    }

    #[test]
    fn one_huge_message_leaves_room() {
        let budget = UnsentBudget::new(LARGE);
        let permits = [(); 3].map(|()| budget.open().try_reserve(100 * LARGE));
        assert_eq!(permits.map(|permit| permit.is_some()), [true, true, false]);
    }

    #[tokio::test]
    async fn evicts_only_while_a_permit_is_awaited() {
        let cases = [
            ("none", 0, true, false),
            ("other", 1, false, true),
            ("other", PROGRESS_BYTES, false, false),
            ("other", PROGRESS_BYTES, true, true),
            ("holder", 0, false, false),
            ("holder", PROGRESS_BYTES, true, true),
        ];
        let check = async |(waiter, bytes_per_check, is_overdue, want)| {
            let (budget, holder, _permits) = exhausted();
            if is_overdue {
                budget.0.lock().grants.values_mut().for_each(|time| *time -= 2 * READ_TIMEOUT);
            }
            let account = if waiter == "holder" { holder.clone() } else { budget.open() };
            let mut wait = Box::pin(account.reserve(LARGE));
            assert!(waiter == "none" || poll!(&mut wait).is_pending());
            let mut evicted = Box::pin(holder.evicted(None));
            let read = std::future::poll_fn(|context| {
                holder.record_sent(bytes_per_check);
                evicted.poll_unpin(context)
            });
            let is_evicted = timeout(STALL_TIMEOUT + 2 * CHECK_INTERVAL, read).await.is_ok();
            assert_eq!(is_evicted, want, "{waiter}, {bytes_per_check} bytes, {is_overdue}");
        };
        futures::future::join_all(cases.map(check)).await;
    }
}

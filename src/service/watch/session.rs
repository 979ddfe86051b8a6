//! One watch stream: many watchers, their history, live events, progress and cancellation.
//!
//! As in etcd, each watcher gets `Created`, then its events in revision order without gaps, then at
//! most one `Canceled`.
//!
//! A slow client uses bounded memory. Once its mailbox is full, its watchers read history one page
//! at a time as the client consumes it. If that history is compacted, they are canceled with the
//! compact revision.
//!
//! Source: etcd watch API guarantees, <https://etcd.io/docs/latest/learning/api/#watch-api>.

mod postpone;

use std::{
    collections::{BTreeMap, VecDeque},
    future::Future as _,
    pin::{Pin, pin},
    sync::{Arc, atomic::Ordering},
    task::{Context, Poll},
};

use bytes::Bytes;
use tokio::time::{Duration, Instant, Sleep};
use tripod_raft::RaftNode;
use tripod_storage::{
    KeyValue, Rejected, Revision,
    auth::{AccessRequest, Caller},
    types::KeyRange,
};

use super::{
    super::{AccessPolicy, Error},
    WatchRejection,
    dispatcher::{Dispatcher, Filters, WatchOptions, WatcherKey},
    mailbox::{Delivery, DirectSender, Mailbox, MailboxItem, SharedEvent, SharedEvents},
};

/// Maximum number of watchers per stream.
pub const WATCHERS_PER_STREAM_MAX: usize = 100_000;
/// Events read from history for one watcher before moving on to the next.
const HISTORY_PAGE_EVENTS: usize = 1000;
/// The watch ID of responses that do not belong to a watcher.
pub const NO_WATCHER: i64 = -1;

/// The parameters of a watch (etcd `WatchCreateRequest`).
#[derive(Clone, Debug, Default)]
pub struct WatchRequest {
    /// The key, or the start of the range. Empty means the smallest possible key.
    pub key: Bytes,
    /// Exclusive end of the range. Empty watches only `key`, and `\0` watches all keys from `key`.
    pub range_end: Bytes,
    /// First revision to deliver, or 0 to start after the current revision.
    pub start_revision: Revision,
    /// The watch ID, or 0 to have one assigned.
    pub watch_id: i64,
    /// Include the previous key-value pair in each event.
    pub prev_kv: bool,
    /// Send periodic progress notifications while there are no events.
    pub progress_notify: bool,
    /// Event types to omit.
    pub filters: Filters,
    /// Allow large responses to be split into fragments.
    pub fragment: bool,
}

impl WatchRequest {
    fn key_bytes(&self) -> usize {
        self.key.len() + self.range_end.len()
    }
}

/// A response on a watch stream.
#[derive(Debug)]
pub enum Message {
    /// The watcher was created.
    Created {
        /// The watcher's ID.
        watch_id: i64,
        /// Current revision.
        revision: Revision,
    },
    /// The create request was rejected.
    Rejected {
        /// Current revision.
        revision: Revision,
        /// The cancel reason.
        reason: WatchRejection,
    },
    /// The watcher was canceled by the client or by a compaction.
    Canceled {
        /// The watcher's ID.
        watch_id: i64,
        /// Current revision, or 0 after a compaction.
        revision: Revision,
        /// Oldest revision to resume from, or 0 if the client canceled.
        compact_revision: Revision,
    },
    /// Events for one watcher. A revision is never split.
    Events {
        /// The watcher's ID.
        watch_id: i64,
        /// Header revision: that of the events if they are live, or the current one if they are
        /// from history.
        revision: Revision,
        /// The events in order.
        events: SharedEvents,
        /// The previous pair of each event. Empty unless requested.
        prev_kvs: Vec<Option<KeyValue>>,
        /// Whether the client accepts fragments.
        fragment: bool,
    },
    /// Everything up to `revision` has been sent.
    Progress {
        /// The watcher's ID, or [`NO_WATCHER`] for the whole stream.
        watch_id: i64,
        /// The last revision that is fully delivered.
        revision: Revision,
    },
}

#[derive(Debug)]
enum Position {
    /// Registered with the dispatcher.
    Live { key: WatcherKey, from: Revision },
    /// Catching up from history, starting at revision `next`.
    History { next: Revision },
    /// Canceled by compaction, or the store has failed. As in etcd, the ID stays in use until the
    /// client cancels it.
    Ended,
}

#[derive(Debug)]
struct Watcher {
    range: KeyRange,
    request: WatchRequest,
    position: Position,
    /// Whether no historical event was sent since the last progress tick. The dispatcher tracks
    /// live events.
    is_idle: bool,
}

impl Watcher {
    fn is_registered_as(&self, expected: WatcherKey) -> bool {
        matches!(self.position, Position::Live { key, .. } if key == expected)
    }
}

/// State of one stream. Dropping it unregisters all of its watchers.
#[derive(Debug)]
pub struct Session {
    node: RaftNode,
    dispatcher: Arc<Dispatcher>,
    mailbox: Arc<Mailbox>,
    watchers: BTreeMap<i64, Watcher>,
    next_id: i64,
    outbox: VecDeque<Message>,
    /// Progress requests waiting for all watchers to catch up.
    progress_requests: u32,
    progress_interval: Duration,
    next_progress: Instant,
    /// Fires at `next_progress`. Created when the stream first becomes idle.
    timer: Option<Pin<Box<Sleep>>>,
    /// The watcher count last reported to the dispatcher's gauge.
    reported_watchers: usize,
    /// The watcher that last read history, for round-robin scheduling.
    last_read: i64,
    /// Whether history was read since the last yield.
    has_read: bool,
    /// Postponed events that the metric of sent events already includes.
    counted_early: u64,
    /// The identity used to authorize new watchers.
    caller: Caller,
    /// Restrictions on new watchers in addition to those of `caller`.
    policy: AccessPolicy,
}

impl Session {
    /// Creates a stream without watchers. `progress_interval` is etcd's
    /// `--watch-progress-notify-interval`.
    #[must_use]
    pub fn new(
        node: RaftNode,
        dispatcher: Arc<Dispatcher>,
        progress_interval: Duration,
        caller: Caller,
    ) -> Self {
        dispatcher.counts().streams.fetch_add(1, Ordering::Relaxed);
        Self {
            mailbox: dispatcher.mailbox(),
            node,
            dispatcher,
            watchers: BTreeMap::new(),
            next_id: 0,
            outbox: VecDeque::new(),
            progress_requests: 0,
            progress_interval,
            next_progress: Instant::now() + progress_interval,
            timer: None,
            reported_watchers: 0,
            last_read: i64::MIN,
            has_read: false,
            counted_early: 0,
            caller,
            policy: AccessPolicy::Open,
        }
    }

    /// Sets the restrictions on new watchers.
    pub(crate) fn set_policy(&mut self, policy: AccessPolicy) {
        self.policy = policy;
    }

    /// Installs the fast path used while the stream is idle.
    pub fn set_direct_sender(&self, direct: Box<dyn DirectSender>) {
        self.mailbox.set_direct(direct);
    }

    /// Queues a response ahead of all future events.
    fn enqueue(&mut self, message: Message) {
        self.mailbox.set_busy();
        self.outbox.push_back(message);
    }

    /// Sets the identity for new watchers. Existing watchers are unaffected.
    pub fn set_caller(&mut self, caller: Caller) {
        self.caller = caller;
    }

    /// Creates a watcher, or queues a rejection. As in etcd, permissions are checked only at
    /// creation.
    pub fn create(&mut self, mut request: WatchRequest) {
        // The keys may be slices of a much larger message.
        request.key =
            Bytes::copy_from_slice(if request.key.is_empty() { b"\0" } else { &request.key });
        request.range_end = Bytes::copy_from_slice(&request.range_end);
        let access = AccessRequest::Watch { key: &request.key, range_end: &request.range_end };
        let (revision, compact_revision, permitted) = {
            let state = self.node.state().read();
            let permitted = state.authorize(&self.caller, &access);
            (state.revision(), state.compact_revision(), permitted)
        };
        if let Err(rejected) = permitted {
            let reason = WatchRejection::denied(&rejected);
            return self.enqueue(Message::Rejected { revision, reason });
        }
        if let Err(error) = self.policy.check(&self.caller, &access, &|_, _| false) {
            let reason = match error {
                Error::Reserved => WatchRejection::Reserved,
                Error::OwnerOnly => WatchRejection::OwnerOnly,
                _ => WatchRejection::Role,
            };
            return self.enqueue(Message::Rejected { revision, reason });
        }
        let range = match watch_range(&request) {
            Ok(range) => range,
            Err(reason) => return self.enqueue(Message::Rejected { revision, reason }),
        };
        if request.watch_id != 0 && self.watchers.contains_key(&request.watch_id) {
            let reason = WatchRejection::DuplicateId;
            return self.enqueue(Message::Rejected { revision, reason });
        }
        if self.watchers.len() >= WATCHERS_PER_STREAM_MAX
            || !self.dispatcher.reserve(request.key_bytes(), self.watchers.is_empty())
        {
            let reason = WatchRejection::TooManyWatchers;
            return self.enqueue(Message::Rejected { revision, reason });
        }
        let watch_id = self.choose_id(request.watch_id);
        let next = if request.start_revision == 0 { revision + 1 } else { request.start_revision };
        self.enqueue(Message::Created { watch_id, revision });
        let is_compacted = next < compact_revision;
        let position = if is_compacted { Position::Ended } else { Position::History { next } };
        self.watchers.insert(watch_id, Watcher { range, request, position, is_idle: true });
        if is_compacted {
            return self.enqueue(Message::Canceled { watch_id, revision: 0, compact_revision });
        }
        self.go_live(watch_id, next);
    }

    fn choose_id(&mut self, requested: i64) -> i64 {
        if requested != 0 {
            return requested;
        }
        while self.watchers.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        self.next_id - 1
    }

    /// Cancels a watcher. As in etcd, an unknown ID gets no response.
    pub fn cancel(&mut self, watch_id: i64) {
        let Some(watcher) = self.watchers.remove(&watch_id) else { return };
        self.dispatcher.release(watcher.request.key_bytes());
        if let Position::Live { key, .. } = watcher.position {
            self.dispatcher.unregister(key);
        }
        let revision = self.node.state().read().revision();
        self.enqueue(Message::Canceled { watch_id, revision, compact_revision: 0 });
    }

    /// Requests one stream-wide progress notification, sent once all watchers have caught up.
    pub fn request_progress(&mut self) {
        self.mailbox.set_busy();
        self.progress_requests = self.progress_requests.saturating_add(1);
        // Respond now if possible, so that later creates and cancels do not affect the result.
        self.try_send_progress();
    }

    /// Returns whether requests should wait for their responses to be taken. A request can queue two.
    #[must_use]
    pub fn is_backlogged(&self) -> bool {
        self.outbox.len() >= 64
    }

    /// Waits for the next response. Cancel safe.
    pub async fn next(&mut self) -> Message {
        std::future::poll_fn(|context| self.poll_next(context)).await
    }

    /// Polls for the next response. Only one task may poll at a time.
    pub fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Message> {
        // Disable the fast path so that new events cannot overtake the message returned here.
        self.mailbox.set_busy();
        // Register before checking the mailbox to avoid a lost wakeup.
        self.mailbox.register(context.waker());
        loop {
            self.drain_mailbox();
            self.update_watcher_gauge();
            if let Some(message) = self.outbox.pop_front() {
                self.count_sent(&message);
                return Poll::Ready(message);
            }
            if std::mem::take(&mut self.has_read) {
                // Yield only once the page is returned, or all streams would hold one at a time.
                let _ = pin!(tokio::task::yield_now()).poll(context);
                return Poll::Pending;
            }
            self.has_read = self.sync_next_watcher();
            if self.has_read || self.try_send_progress() {
                continue;
            }
            let deadline = self.next_progress;
            let timer =
                self.timer.get_or_insert_with(|| Box::pin(tokio::time::sleep_until(deadline)));
            if timer.as_mut().poll(context).is_pending() {
                self.mailbox.set_idle();
                return Poll::Pending;
            }
            self.progress_tick();
            if let Some(timer) = &mut self.timer {
                timer.as_mut().reset(self.next_progress);
            }
        }
    }

    fn update_watcher_gauge(&mut self) {
        let count = self.watchers.len();
        if count != self.reported_watchers {
            let watchers = &self.dispatcher.counts().watchers;
            watchers.fetch_add(count as u64, Ordering::Relaxed);
            watchers.fetch_sub(self.reported_watchers as u64, Ordering::Relaxed);
            self.reported_watchers = count;
        }
    }

    /// Processes mailbox items until the outbox has a message or the mailbox is empty.
    fn drain_mailbox(&mut self) {
        while self.outbox.is_empty() {
            match self.mailbox.pop() {
                Some(MailboxItem::Delivery(delivery)) => {
                    let events = delivery.events.len() as u64;
                    self.dispatcher.counts().dequeued.fetch_add(events, Ordering::Relaxed);
                    self.deliver(delivery);
                }
                Some(MailboxItem::Lagging { watch_id, key, from }) => {
                    self.mark_lagging(watch_id, key, from)
                }
                None => return,
            }
        }
    }

    fn mark_lagging(&mut self, watch_id: i64, key: WatcherKey, next: Revision) {
        if let Some(watcher) = self.watchers.get_mut(&watch_id)
            && watcher.is_registered_as(key)
        {
            watcher.position = Position::History { next };
        }
    }

    fn deliver(&mut self, delivery: Delivery) {
        let Delivery { watch_id, key, revision, events } = delivery;
        // Drop deliveries for a canceled watcher, whose ID may have been reused.
        let Some(watcher) = self.watchers.get_mut(&watch_id) else { return };
        if !watcher.is_registered_as(key) {
            return;
        }
        let Some(prev_kvs) = prev_kvs(&self.node, &watcher.request, &events) else {
            watcher.position = Position::Ended;
            return self.dispatcher.unregister(key);
        };
        let fragment = watcher.request.fragment;
        self.outbox.push_back(Message::Events { watch_id, revision, events, prev_kvs, fragment });
    }

    /// Registers a watcher with the dispatcher if the dispatcher has not passed `next` yet.
    fn go_live(&mut self, watch_id: i64, next: Revision) -> bool {
        let Some(watcher) = self.watchers.get_mut(&watch_id) else { return false };
        let WatchRequest { filters, prev_kv, .. } = watcher.request;
        let options = WatchOptions { filters, prev_kv };
        match self.dispatcher.register(&self.mailbox, watch_id, &watcher.range, next, options) {
            Ok(key) => {
                watcher.position = Position::Live { key, from: next };
                true
            }
            Err(_) => false,
        }
    }

    /// Reads one page of history for the next unsynced watcher. Returns false if there is none.
    fn sync_next_watcher(&mut self) -> bool {
        let unsynced = |(id, watcher): (&i64, &Watcher)| match watcher.position {
            Position::History { next } => Some((*id, next)),
            Position::Live { .. } | Position::Ended => None,
        };
        let after = (std::ops::Bound::Excluded(self.last_read), std::ops::Bound::Unbounded);
        let candidate = self.watchers.range(after).find_map(unsynced);
        let Some((watch_id, next)) = candidate.or_else(|| self.watchers.iter().find_map(unsynced))
        else {
            return false;
        };
        self.last_read = watch_id;
        if !self.go_live(watch_id, next) {
            self.read_history(watch_id, next, HISTORY_PAGE_EVENTS);
        }
        true
    }

    /// Registers a watcher as soon as it has caught up, since it could fall behind again before its
    /// next turn.
    fn go_live_if_caught_up(&mut self, watch_id: i64, next: Revision, revision: Revision) {
        if next > revision {
            self.go_live(watch_id, next);
        }
    }

    fn read_history(&mut self, watch_id: i64, next: Revision, events_max: usize) {
        let Some(watcher) = self.watchers.get_mut(&watch_id) else { return };
        let state = self.node.state().read();
        let revision = state.revision();
        let page = state.history(&watcher.range, next, events_max, false);
        drop(state);
        match page {
            Ok(Ok(page)) => {
                let resume_at = page.next;
                watcher.position = Position::History { next: resume_at };
                let filters = watcher.request.filters;
                let events: SharedEvents = page
                    .events
                    .into_iter()
                    .filter(|event| filters.allows(event.kind))
                    .map(|event| Arc::new(SharedEvent::from(Arc::new(event))))
                    .collect();
                if events.is_empty() {
                    self.go_live_if_caught_up(watch_id, resume_at, revision);
                    return;
                }
                watcher.is_idle = false;
                let Some(prev_kvs) = prev_kvs(&self.node, &watcher.request, &events) else {
                    watcher.position = Position::Ended;
                    return;
                };
                let fragment = watcher.request.fragment;
                let message = Message::Events { watch_id, revision, events, prev_kvs, fragment };
                self.outbox.push_back(message);
                self.go_live_if_caught_up(watch_id, resume_at, revision);
            }
            Ok(Err(rejected)) => {
                let compact_revision = match rejected {
                    Rejected::Compacted { compact_revision } => compact_revision,
                    _ => 0,
                };
                watcher.position = Position::Ended;
                let canceled = Message::Canceled { watch_id, revision: 0, compact_revision };
                self.outbox.push_back(canceled);
            }
            Err(error) => {
                watcher.position = Position::Ended;
                self.node.fail(&error);
            }
        }
    }

    /// Responds to one pending progress request if every watcher is live, started and drained.
    /// Returns whether to poll again.
    fn try_send_progress(&mut self) -> bool {
        if self.progress_requests == 0 {
            return false;
        }
        if self.watchers.is_empty() {
            // Recent etcd releases do not respond on a stream without watchers.
            self.progress_requests = 0;
            return false;
        }
        let Some(revision) = self.dispatcher.progress(&self.mailbox) else { return true };
        let synced = self.watchers.values().all(
            |watcher| matches!(watcher.position, Position::Live { from, .. } if from <= revision + 1),
        );
        if synced {
            self.progress_requests -= 1;
            self.outbox.push_back(Message::Progress { watch_id: NO_WATCHER, revision });
        }
        synced
    }

    fn progress_tick(&mut self) {
        self.next_progress = Instant::now() + self.progress_interval;
        let Some(revision) = self.dispatcher.progress(&self.mailbox) else { return };
        for (watch_id, watcher) in &mut self.watchers {
            let (started, is_live_idle) = match watcher.position {
                Position::Live { key, from } => {
                    (from <= revision + 1, self.dispatcher.take_idle(key))
                }
                Position::History { .. } | Position::Ended => (false, true),
            };
            if watcher.request.progress_notify && watcher.is_idle && is_live_idle && started {
                self.outbox.push_back(Message::Progress { watch_id: *watch_id, revision });
            }
            watcher.is_idle = true;
        }
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        for watcher in self.watchers.values() {
            self.dispatcher.release(watcher.request.key_bytes());
            if let Position::Live { key, .. } = watcher.position {
                self.dispatcher.unregister(key);
            }
        }
        while let Some(item) = self.mailbox.pop() {
            if let MailboxItem::Delivery(delivery) = item {
                let events = delivery.events.len() as u64;
                self.dispatcher.counts().dequeued.fetch_add(events, Ordering::Relaxed);
            }
        }
        self.watchers.clear();
        self.update_watcher_gauge();
        self.dispatcher.counts().streams.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Returns the request's key range, or etcd's reason for rejecting it.
fn watch_range(request: &WatchRequest) -> Result<KeyRange, WatchRejection> {
    if request.start_revision < 0 {
        return Err(WatchRejection::NegativeRevision);
    }
    let open = request.range_end.as_ref() == b"\0";
    if !open && !request.range_end.is_empty() && request.range_end <= request.key {
        return Err(WatchRejection::EmptyRange);
    }
    Ok(KeyRange { key: request.key.clone(), end: request.range_end.clone() })
}

/// Returns the previous pair of each event if `request` asks for them; a new key or a compacted pair
/// has none. Returns `None` if the store cannot be read, which stops the member.
fn prev_kvs(
    node: &RaftNode,
    request: &WatchRequest,
    events: &[Arc<SharedEvent>],
) -> Option<Vec<Option<KeyValue>>> {
    let events = if request.prev_kv { events } else { &[] };
    let pairs = events.iter().map(|shared| node.state().read().event_prev_kv(&shared.event));
    pairs.collect::<Result<_, _>>().map_err(|error| node.fail(&error)).ok()
}

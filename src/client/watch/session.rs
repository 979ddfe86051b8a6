//! One watch stream: many watchers, their history, live events, progress and cancellation.
//!
//! Messages come out in the order etcd keeps: `Created` before any event of that watcher, then
//! its events by revision without a gap, then at most one `Canceled`.
//!
//! A stream whose client is slow holds little: what its bounded mailbox took, and then its
//! watchers read history a page at a time, when the client has room again. Once that history is
//! compacted they are canceled with the compact revision.
//!
//! Source: etcd watch API guarantees, <https://etcd.io/docs/latest/learning/api/#watch-api>.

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
    super::reserved,
    dispatcher::{Dispatcher, Filters, WatchOptions, WatcherKey},
    mailbox::{Delivery, DirectSender, Mailbox, MailboxItem, SharedEvent, SharedEvents},
};

/// Watchers on one stream; creating more is refused.
pub const WATCHERS_PER_STREAM_MAX: usize = 100_000;
/// Bytes of watched keys that one thread's streams hold together.
const KEYS_BYTES_MAX: usize = 64 << 20;
/// Events read from history for one watcher before the others get their turn.
const HISTORY_PAGE_EVENTS: usize = 1000;
/// The id in answers that concern no watcher.
pub const NO_WATCHER: i64 = -1;

/// What to watch (etcd `WatchCreateRequest`).
#[derive(Clone, Debug, Default)]
pub struct WatchRequest {
    /// First key; empty means the very first possible key.
    pub key: Bytes,
    /// Exclusive end; empty: one key; `\0`: no end.
    pub range_end: Bytes,
    /// First revision to see; 0: what comes after now.
    pub start_revision: Revision,
    /// Id to use, 0: the stream picks one.
    pub watch_id: i64,
    /// Answer with the version before each event.
    pub prev_kv: bool,
    /// Tell the revision now and then while nothing happens.
    pub progress_notify: bool,
    /// Kinds of events to leave out.
    pub filters: Filters,
    /// The client can put together answers split by size.
    pub fragment: bool,
}

/// One answer on a watch stream.
#[derive(Debug)]
pub enum Message {
    /// The watcher exists and will deliver from its start revision on.
    Created {
        /// Its id.
        watch_id: i64,
        /// Current revision.
        revision: Revision,
    },
    /// The watcher could not be made.
    Rejected {
        /// Current revision.
        revision: Revision,
        /// etcd's text.
        reason: &'static str,
    },
    /// The watcher ended: by request, or because its history is compacted.
    Canceled {
        /// Its id.
        watch_id: i64,
        /// Current revision; 0 (left out on the wire) after a compaction.
        revision: Revision,
        /// Revision to resume at or above, 0 when canceled by request.
        compact_revision: Revision,
    },
    /// Events of one watcher, whole revisions, in order.
    Events {
        /// The watcher.
        watch_id: i64,
        /// For the header: the events' revision if live, the current one from history.
        revision: Revision,
        /// In order.
        events: SharedEvents,
        /// Versions before, in parallel to `events`; empty unless asked for.
        prev_kvs: Vec<Option<KeyValue>>,
        /// The client takes fragments.
        fragment: bool,
    },
    /// Everything up to `revision` has been sent.
    Progress {
        /// The watcher, or [`NO_WATCHER`] for the whole stream.
        watch_id: i64,
        /// See above.
        revision: Revision,
    },
}

#[derive(Debug)]
enum Position {
    /// Registered with the dispatcher.
    Live { key: WatcherKey, from: Revision },
    /// Reading history; this revision is next.
    History { next: Revision },
    /// Ended because its history is compacted. It keeps its id until the client cancels it, as in etcd.
    Compacted,
}

#[derive(Debug)]
struct Watcher {
    range: KeyRange,
    request: WatchRequest,
    position: Position,
    /// No event from history since the last progress tick; the dispatcher knows of the others.
    is_idle: bool,
}

impl Watcher {
    fn key_bytes(&self) -> usize {
        self.request.key.len() + self.request.range_end.len()
    }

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
    /// Requests for progress that wait for every watcher to be up to date.
    progress_requests: u32,
    progress_interval: Duration,
    next_progress: Instant,
    /// Set to `next_progress`, once the stream had nothing to do.
    timer: Option<Pin<Box<Sleep>>>,
    /// Watchers told to the dispatcher's counts.
    reported_watchers: usize,
    /// Watcher whose history was read last: the next one gets the next turn.
    last_read: i64,
    /// On whose behalf watchers are made.
    caller: Caller,
    /// See [`reserved`].
    protect_reserved: bool,
}

impl Session {
    /// An empty stream. `progress_interval` is etcd's `--watch-progress-notify-interval`.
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
            caller,
            protect_reserved: false,
        }
    }

    /// Keeps the orchestrator's secrets from callers without proof from now on, if `reserves`.
    pub(crate) fn set_protect_reserved(&mut self, protect_reserved: bool) {
        self.protect_reserved = protect_reserved;
    }

    /// Events may go this way to the client while the stream has nothing else to say.
    pub fn set_direct_sender(&self, direct: Box<dyn DirectSender>) {
        self.mailbox.set_direct(direct);
    }

    /// Leaves an answer in the stream, before all events to come.
    fn enqueue(&mut self, message: Message) {
        self.mailbox.set_busy();
        self.outbox.push_back(message);
    }

    /// Later watchers are made on behalf of `caller`; those there are stay.
    pub fn set_caller(&mut self, caller: Caller) {
        self.caller = caller;
    }

    /// Makes a watcher, or leaves the reason why not in the stream. Who may read the range now
    /// may watch it for as long as he listens, as in etcd.
    pub fn create(&mut self, mut request: WatchRequest) {
        if request.key.is_empty() {
            request.key = Bytes::from_static(b"\0");
        }
        let (revision, compact_revision, permitted) = {
            let state = self.node.state().read();
            let access = AccessRequest::Watch { key: &request.key, range_end: &request.range_end };
            let permitted = state.authorize(&self.caller, &access);
            (state.revision(), state.compact_revision(), permitted)
        };
        if let Err(rejected) = permitted {
            let reason = denial_reason(&rejected);
            return self.enqueue(Message::Rejected { revision, reason });
        }
        if self.protect_reserved && !reserved::is_authenticated(&self.caller) {
            let access = AccessRequest::Watch { key: &request.key, range_end: &request.range_end };
            if reserved::is_restricted(&access, &|_, _| false) {
                return self.enqueue(Message::Rejected { revision, reason: RESERVED_REASON });
            }
        }
        let range = match watch_range(&request) {
            Ok(range) => range,
            Err(reason) => return self.enqueue(Message::Rejected { revision, reason }),
        };
        if request.watch_id != 0 && self.watchers.contains_key(&request.watch_id) {
            let reason = "mvcc: duplicate watch ID provided on the WatchStream";
            return self.enqueue(Message::Rejected { revision, reason });
        }
        if self.watchers.len() >= WATCHERS_PER_STREAM_MAX {
            let reason = "etcdserver: too many requests";
            return self.enqueue(Message::Rejected { revision, reason });
        }
        let bytes = request.key.len() + request.range_end.len();
        let total = &self.dispatcher.counts().key_bytes;
        if total.fetch_add(bytes, Ordering::Relaxed) + bytes > KEYS_BYTES_MAX {
            total.fetch_sub(bytes, Ordering::Relaxed);
            let reason = "etcdserver: too many requests";
            return self.enqueue(Message::Rejected { revision, reason });
        }
        let watch_id = self.choose_id(request.watch_id);
        let next = if request.start_revision == 0 { revision + 1 } else { request.start_revision };
        self.enqueue(Message::Created { watch_id, revision });
        let is_compacted = next < compact_revision;
        let position = if is_compacted { Position::Compacted } else { Position::History { next } };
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

    /// Ends a watcher; an unknown id has no answer, as in etcd.
    pub fn cancel(&mut self, watch_id: i64) {
        let Some(watcher) = self.watchers.remove(&watch_id) else { return };
        self.dispatcher.counts().key_bytes.fetch_sub(watcher.key_bytes(), Ordering::Relaxed);
        if let Position::Live { key, .. } = watcher.position {
            self.dispatcher.unregister(key);
        }
        let revision = self.node.state().read().revision();
        self.enqueue(Message::Canceled { watch_id, revision, compact_revision: 0 });
    }

    /// Asks for a stream-wide progress message once every watcher is up to date: one for each call.
    pub fn request_progress(&mut self) {
        self.mailbox.set_busy();
        self.progress_requests = self.progress_requests.saturating_add(1);
        // Now if it can be: watchers that come or go after this have no part in it.
        self.try_send_progress();
    }

    /// The next answer. Cancel safe.
    pub async fn next(&mut self) -> Message {
        std::future::poll_fn(|context| self.poll_next(context)).await
    }

    /// The next answer. One task at a time may wait for it.
    pub fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Message> {
        // What the dispatcher dispatches from here on comes after what is said here.
        self.mailbox.set_busy();
        // Before the look into the mailbox, so that nothing falls between the two.
        self.mailbox.register(context.waker());
        loop {
            self.drain_mailbox();
            self.update_watcher_gauge();
            if let Some(message) = self.outbox.pop_front() {
                if let Message::Events { events, .. } = &message {
                    self.dispatcher.counts().sent.fetch_add(events.len() as u64, Ordering::Relaxed);
                }
                return Poll::Ready(message);
            }
            if self.sync_next_watcher() {
                // Others first: this asks to be polled again after them.
                let _ = pin!(tokio::task::yield_now()).poll(context);
                return Poll::Pending;
            }
            if self.try_send_progress() {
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

    /// Tells the dispatcher's counts how many watchers there are.
    fn update_watcher_gauge(&mut self) {
        let count = self.watchers.len();
        if count != self.reported_watchers {
            let watchers = &self.dispatcher.counts().watchers;
            watchers.fetch_add(count as u64, Ordering::Relaxed);
            watchers.fetch_sub(self.reported_watchers as u64, Ordering::Relaxed);
            self.reported_watchers = count;
        }
    }

    /// Moves what the dispatcher left in the mailbox into the outbox, once that is empty. Leaves an empty
    /// mailbox or something in the outbox.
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
        // Of a watcher canceled meanwhile, whose id another one may have.
        let Some(watcher) = self.watchers.get_mut(&watch_id) else { return };
        if !watcher.is_registered_as(key) {
            return;
        }
        let prev_kvs =
            if watcher.request.prev_kv { prev_kvs(&self.node, &events) } else { Vec::new() };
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

    /// One page of history for the next watcher that needs it; false when none does.
    fn sync_next_watcher(&mut self) -> bool {
        let unsynced = |(id, watcher): (&i64, &Watcher)| match watcher.position {
            Position::History { next } => Some((*id, next)),
            Position::Live { .. } | Position::Compacted => None,
        };
        let after = (std::ops::Bound::Excluded(self.last_read), std::ops::Bound::Unbounded);
        let candidate = self.watchers.range(after).find_map(unsynced);
        let Some((watch_id, next)) = candidate.or_else(|| self.watchers.iter().find_map(unsynced))
        else {
            return false;
        };
        self.last_read = watch_id;
        if !self.go_live(watch_id, next) {
            self.read_history(watch_id, next);
        }
        true
    }

    /// A watcher that has read all of history joins the others at once: before its next turn there may be more of it.
    fn go_live_if_caught_up(&mut self, watch_id: i64, next: Revision, revision: Revision) {
        if next > revision {
            self.go_live(watch_id, next);
        }
    }

    fn read_history(&mut self, watch_id: i64, next: Revision) {
        let Some(watcher) = self.watchers.get_mut(&watch_id) else { return };
        let state = self.node.state().read();
        let revision = state.revision();
        let page = state.history(&watcher.range, next, HISTORY_PAGE_EVENTS, false);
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
                let wants_prev = watcher.request.prev_kv;
                let prev_kvs = if wants_prev { prev_kvs(&self.node, &events) } else { Vec::new() };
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
                watcher.position = Position::Compacted;
                let canceled = Message::Canceled { watch_id, revision: 0, compact_revision };
                self.outbox.push_back(canceled);
            }
            Err(error) => self.node.fail(&error),
        }
    }

    /// Answers one pending progress request if every watcher is live, started and drained.
    fn try_send_progress(&mut self) -> bool {
        if self.progress_requests == 0 {
            return false;
        }
        if self.watchers.is_empty() {
            // Later etcd releases answer nothing on a stream without watchers.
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
                Position::History { .. } | Position::Compacted => (false, true),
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
            self.dispatcher.counts().key_bytes.fetch_sub(watcher.key_bytes(), Ordering::Relaxed);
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

/// The range a request means, or etcd's reason to refuse it.
fn watch_range(request: &WatchRequest) -> Result<KeyRange, &'static str> {
    if request.start_revision < 0 {
        return Err("mvcc: required revision has been compacted");
    }
    let open = request.range_end.as_ref() == b"\0";
    if !open && !request.range_end.is_empty() && request.range_end <= request.key {
        return Err("mvcc: watcher range is empty");
    }
    Ok(KeyRange { key: request.key.clone(), end: request.range_end.clone() })
}

/// etcd's reason, as its gRPC library prints an error.
/// [`Error::Reserved`](crate::client::Error::Reserved), as a watch is told.
const RESERVED_REASON: &str = "rpc error: code = PermissionDenied desc = etcdserver: permission denied: this range has secrets \
                        of Kubernetes' API in it: use kubectl, or ask with a client certificate or as a user";

fn denial_reason(rejected: &Rejected) -> &'static str {
    match rejected {
        Rejected::UserEmpty => {
            "rpc error: code = InvalidArgument desc = etcdserver: user name is empty"
        }
        Rejected::InvalidAuthToken => {
            "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token"
        }
        Rejected::AuthOldRevision => {
            "rpc error: code = InvalidArgument desc = etcdserver: revision of auth store is old"
        }
        _ => "rpc error: code = PermissionDenied desc = etcdserver: permission denied",
    }
}

/// The version before each event; absent where it was created, or is compacted.
fn prev_kvs(node: &RaftNode, events: &[Arc<SharedEvent>]) -> Vec<Option<KeyValue>> {
    let prev_kv = |shared: &Arc<SharedEvent>| {
        let prev = node.state().read().event_prev_kv(&shared.event);
        prev.unwrap_or_else(|error| {
            node.fail(&error);
            None
        })
    };
    events.iter().map(prev_kv).collect()
}

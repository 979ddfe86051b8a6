//! Runs the controllers on the leader, with one shared snapshot and one work queue.
//!
//! Invariants:
//! - a key is reconciled again only after the snapshot includes its previous writes, so a
//!   controller always observes its own writes;
//! - writes are fenced by the Raft term, so the store rejects those of a deposed leader;
//! - failures are retried with exponential backoff, and write concurrency is bounded.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    panic::{self, AssertUnwindSafe},
    pin::Pin,
    sync::Arc,
    time::Duration,
};

use futures::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use tokio::{
    sync::Semaphore,
    time::{Instant, sleep_until},
};
use tripod_kube_api::{meta::text, status::Status};
use tripod_storage::Revision;

use crate::{
    cache::{Change, Deltas, snapshot::Snapshot},
    object::Key,
    registry::{DeleteOutcome, Event, Preconditions, Registry},
    runtime::controller::{Controller, Now, Plan, Write},
};

/// Maximum number of work items with writes in flight.
const IN_FLIGHT_MAX: usize = 256;
/// JSON size of the creates and updates in flight at which reconciling pauses.
const IN_FLIGHT_BYTES_MAX: usize = 8 << 20;
/// Maximum JSON size of the objects being deleted at once. Each delete parses its object.
const DELETE_BYTES_MAX: u32 = 4 << 20;
/// Base retry backoff. It doubles with each consecutive failure.
const BACKOFF_MIN: Duration = Duration::from_millis(5);
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// Maximum number of reconciles before new changes are applied to the snapshot.
const RECONCILE_BATCH_MAX: usize = 512;
/// Longest requeue delay. Delays come from objects and could otherwise overflow an `Instant`.
const REQUEUE_DELAY_MAX: Duration = Duration::from_secs(24 * 3600);

/// A controller index and the key to reconcile.
type WorkItem = (usize, Key);
/// A work item, the highest revision that it wrote, and the error if a write failed.
type Completion = (WorkItem, Revision, Result<(), Status>);
type InFlight = FuturesUnordered<Pin<Box<dyn Future<Output = Completion>>>>;

/// Scheduling state of a work item.
#[derive(Debug, Default)]
struct ItemState {
    is_queued: bool,
    /// Whether the item has writes in flight.
    is_in_flight: bool,
    /// JSON size of the objects in those writes.
    in_flight_bytes: usize,
    /// The snapshot must reach this revision before the next reconcile.
    min_revision: Revision,
    /// Number of consecutive failures.
    failures: u32,
    /// Key of the item's requeue timer.
    timer: Option<(Instant, u64)>,
}

/// Drives a set of controllers and executes their plans.
pub struct ControllerManager {
    registry: Registry,
    controllers: Vec<Box<dyn Controller>>,
    snapshot: Snapshot,
    states: HashMap<WorkItem, ItemState>,
    queue: VecDeque<WorkItem>,
    /// Delayed items, by deadline and sequence number.
    timers: BTreeMap<(Instant, u64), WorkItem>,
    timer_seq: u64,
    /// Items waiting for the snapshot to reach a revision.
    waiting: BTreeMap<Revision, Vec<WorkItem>>,
    started: Instant,
    /// Sum of [`ItemState::in_flight_bytes`] over all items.
    in_flight_bytes: usize,
    /// One permit per byte of [`DELETE_BYTES_MAX`].
    delete_permits: Arc<Semaphore>,
}

impl std::fmt::Debug for ControllerManager {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ControllerManager")
            .field("queue", &self.queue.len())
            .finish_non_exhaustive()
    }
}

impl ControllerManager {
    /// Creates a manager that writes through the term-fenced `registry`. `started` is the origin of
    /// this member's monotonic clock.
    #[must_use]
    pub fn new(
        registry: Registry,
        controllers: Vec<Box<dyn Controller>>,
        started: Instant,
    ) -> Self {
        Self {
            registry,
            controllers,
            snapshot: Snapshot::default(),
            states: HashMap::new(),
            queue: VecDeque::new(),
            timers: BTreeMap::new(),
            timer_seq: 0,
            waiting: BTreeMap::new(),
            started,
            in_flight_bytes: 0,
            delete_permits: Arc::new(Semaphore::new(DELETE_BYTES_MAX as usize)),
        }
    }

    /// Runs until dropped. First waits for the cache to reach `start_revision`, which covers the
    /// writes of earlier leaders.
    pub async fn run(mut self, start_revision: Revision) {
        let cache = Arc::clone(&self.registry.cache);
        cache.wait_for_revision(start_revision).await;
        let mut revisions = cache.revisions();
        let mut in_flight = InFlight::new();
        loop {
            let (mut cursor, revision, objects) = cache.snapshot();
            self.resync(Snapshot::new(revision, objects));
            loop {
                // Read the revision first, so that the deltas include all changes up to it.
                let revision = *revisions.borrow_and_update();
                match cache.deltas(&mut cursor) {
                    Deltas::Resync => break,
                    Deltas::Changes(changes) => self.apply_changes(revision, &changes),
                }
                self.process_queue(&mut in_flight);
                if !self.queue.is_empty() && self.has_capacity(&in_flight) {
                    // Let other tasks on this thread run.
                    tokio::task::yield_now().await;
                    continue;
                }
                let next = self.timers.keys().next().map(|(deadline, _)| *deadline);
                let next = next.unwrap_or_else(|| Instant::now() + BACKOFF_MAX);
                tokio::select! {
                    changed = revisions.changed() => if changed.is_err() { return },
                    Some(completion) = in_flight.next(), if !in_flight.is_empty() => self.complete(completion, &mut in_flight),
                    () = sleep_until(next) => self.fire_timers(),
                }
            }
        }
    }

    fn has_capacity(&self, in_flight: &InFlight) -> bool {
        in_flight.len() < IN_FLIGHT_MAX && self.in_flight_bytes < IN_FLIGHT_BYTES_MAX
    }

    fn now(&self) -> Now {
        Now { seconds: self.registry.env.now(), monotonic: self.started.elapsed() }
    }

    /// Replaces the snapshot and handles every object as newly created.
    fn resync(&mut self, snapshot: Snapshot) {
        self.snapshot = snapshot;
        let changes: Vec<Change> = self
            .snapshot
            .all_objects()
            .map(|object| Change {
                revision: object.revision,
                old: None,
                new: Some(Arc::clone(object)),
            })
            .collect();
        for change in &changes {
            self.enqueue_affected(change);
        }
    }

    fn apply_changes(&mut self, revision: Revision, changes: &[Arc<Change>]) {
        for change in changes {
            self.snapshot.apply(change);
            self.enqueue_affected(change);
        }
        self.snapshot.advance_to(revision);
        let observed = self.snapshot.revision();
        while let Some(entry) = self.waiting.first_entry()
            && *entry.key() <= observed
        {
            for item in entry.remove() {
                self.enqueue(item);
            }
        }
    }

    fn enqueue_affected(&mut self, change: &Change) {
        let affected: Vec<WorkItem> = self
            .controllers
            .iter()
            .enumerate()
            .flat_map(|(index, controller)| {
                let keys = catch_panic(&**controller, || {
                    controller.keys_to_reconcile(change, &self.snapshot)
                });
                keys.unwrap_or_default().into_iter().map(move |key| (index, key))
            })
            .collect();
        for item in affected {
            self.enqueue(item);
        }
    }

    fn enqueue(&mut self, item: WorkItem) {
        let state = self.states.entry(item.clone()).or_default();
        // An in-flight item is requeued when its writes complete.
        if !state.is_in_flight && !state.is_queued {
            state.is_queued = true;
            self.queue.push_back(item);
        }
    }

    fn fire_timers(&mut self) {
        let now = Instant::now();
        while let Some(entry) = self.timers.first_entry()
            && entry.key().0 <= now
        {
            let item = entry.remove();
            self.enqueue(item);
        }
    }

    fn enqueue_after(&mut self, item: WorkItem, delay: Duration) {
        self.timer_seq += 1;
        let deadline = (Instant::now() + delay.min(REQUEUE_DELAY_MAX), self.timer_seq);
        if let Some(state) = self.states.get_mut(&item)
            && let Some(old) = state.timer.replace(deadline)
        {
            self.timers.remove(&old);
        }
        self.timers.insert(deadline, item);
    }

    /// Reconciles a batch of queued items, up to the in-flight limit.
    fn process_queue(&mut self, in_flight: &mut InFlight) {
        let now = self.now();
        for _ in 0..RECONCILE_BATCH_MAX {
            if !self.has_capacity(in_flight) {
                return;
            }
            let Some(item) = self.queue.pop_front() else { return };
            let observed = self.snapshot.revision();
            let Some(state) = self.states.get_mut(&item) else { continue };
            state.is_queued = false;
            if state.min_revision > observed {
                self.waiting.entry(state.min_revision).or_default().push(item);
                continue;
            }
            let controller = &*self.controllers[item.0];
            let plan =
                catch_panic(controller, || controller.reconcile(&item.1, &self.snapshot, now));
            let plan = plan.unwrap_or_else(|| {
                let mut retry = Plan::default();
                retry.requeue_after(BACKOFF_MAX);
                retry
            });
            self.execute_plan(item, plan, in_flight);
        }
    }

    fn execute_plan(&mut self, item: WorkItem, plan: Plan, in_flight: &mut InFlight) {
        for event in plan.events {
            let registry = self.registry.clone();
            let record = async move {
                registry.record_event(&event).await;
                ((usize::MAX, Key::new("", "")), 0, Ok(()))
            };
            in_flight.push(Box::pin(record));
        }
        if let Some(delay) = plan.requeue_delay {
            self.enqueue_after(item.clone(), delay);
        }
        if plan.writes.is_empty() {
            if plan.requeue_delay.is_none() {
                self.states.remove(&item);
            }
            return;
        }
        if let Some(state) = self.states.get_mut(&item) {
            state.is_in_flight = true;
            state.in_flight_bytes = plan.writes.iter().filter_map(Write::object_size).sum();
            self.in_flight_bytes += state.in_flight_bytes;
        }
        let permits = Arc::clone(&self.delete_permits);
        let registry = self.registry.clone();
        in_flight.push(Box::pin(async move {
            let writes =
                plan.writes.into_iter().map(|write| execute_write(&registry, &permits, write));
            let (mut latest, mut outcome) = (0, Ok(()));
            for result in join_all(writes).await {
                match result {
                    Ok(revision) => latest = latest.max(revision),
                    // A timed-out write may still commit. The barrier is ordered after it.
                    Err(error) if error.reason == "Timeout" => {
                        latest = latest.max(registry.write_barrier().await);
                        outcome = Err(error);
                    }
                    // Prefer other errors over conflicts, since they are more informative.
                    Err(error) if outcome.as_ref().err().is_none_or(Status::is_conflict) => {
                        outcome = Err(error);
                    }
                    Err(_) => {}
                }
            }
            (item, latest, outcome)
        }));
    }

    fn complete(&mut self, (item, revision, outcome): Completion, in_flight: &mut InFlight) {
        let Some(name) = self.controllers.get(item.0).map(|controller| controller.name()) else {
            return;
        };
        let now = self.now();
        let Some(state) = self.states.get_mut(&item) else { return };
        state.is_in_flight = false;
        self.in_flight_bytes -= std::mem::take(&mut state.in_flight_bytes);
        // Set this on failure too, because other writes of the plan may have succeeded.
        state.min_revision = revision;
        match outcome {
            Ok(()) => {
                state.failures = 0;
                // Reconcile again, since the plan may have been an intermediate step.
                self.enqueue(item);
            }
            Err(error) => {
                state.failures += 1;
                let factor = 2_u32.saturating_pow(state.failures.min(20));
                let backoff = BACKOFF_MIN.saturating_mul(factor).min(BACKOFF_MAX);
                let mut plan = Plan::default();
                if !error.is_conflict() {
                    tracing::debug!(controller = name, object = %item.1, %error, ?backoff, "controller write failed; retrying");
                    let controller = &*self.controllers[item.0];
                    let report = catch_panic(controller, || {
                        controller.on_write_rejected(&item.1, &self.snapshot, now, &error)
                    });
                    plan = report.unwrap_or_default();
                }
                plan.requeue_after(backoff);
                self.execute_plan(item, plan, in_flight);
            }
        }
    }
}

/// Calls into a controller and returns `None` on panic, so that other work items are unaffected.
fn catch_panic<T>(controller: &dyn Controller, call: impl FnOnce() -> T) -> Option<T> {
    let result = panic::catch_unwind(AssertUnwindSafe(call));
    if result.is_err() {
        // The panic message has already been logged.
        tracing::error!(controller = controller.name(), "controller panicked");
    }
    result.ok()
}

/// Performs one write. Returns the revision that the snapshot must reach before the next reconcile.
async fn execute_write(
    registry: &Registry,
    delete_permits: &Semaphore,
    write: Write,
) -> Result<Revision, Status> {
    let revision =
        |object: &serde_json::Value| text(object, "metadata.resourceVersion").parse().unwrap_or(0);
    match write {
        Write::Create { ref resource, namespace, object } => {
            match registry.create(resource, &namespace, object, false).await {
                Ok(object) => {
                    if let Some(event) = Event::pod_created(&object) {
                        registry.record_event(&event).await;
                    }
                    Ok(revision(&object))
                }
                // Created concurrently. Treat it as a conflict until the snapshot catches up.
                Err(error) if error.reason == "AlreadyExists" => {
                    Err(Status { reason: "Conflict", ..error })
                }
                Err(error) => Err(error),
            }
        }
        Write::Update { ref resource, subresource, object } => {
            let (namespace, name) =
                (text(&object, "metadata.namespace"), text(&object, "metadata.name"));
            let replace = |_: &serde_json::Value| Ok(object.clone());
            let updated =
                registry.update(resource, namespace, name, subresource, false, replace).await;
            ignore_not_found(updated.map(|object| revision(&object)))
        }
        Write::Delete { ref resource, key, uid, options } => {
            let bytes = registry
                .cache
                .object(resource, &key.namespace, &key.name)
                .map_or(0, |object| u32::try_from(object.raw.len()).unwrap_or(u32::MAX));
            // The semaphore is never closed.
            let _permit = delete_permits.acquire_many(bytes.min(DELETE_BYTES_MAX)).await;
            let preconditions = Preconditions { uid: Some(uid), revision: None };
            let outcome = registry
                .delete(resource, &key.namespace, &key.name, &options, &preconditions, false)
                .await;
            ignore_not_found(outcome.map(|outcome| match outcome {
                DeleteOutcome::Deleted(object) | DeleteOutcome::Terminating(object) => {
                    revision(&object)
                }
            }))
        }
        Write::Bind { key, uid, node } => {
            let bound = registry.bind(&key.namespace, &key.name, &uid, &node).await;
            ignore_not_found(bound.map(|object| revision(&object)))
        }
    }
}

/// Treats `NotFound` as success.
fn ignore_not_found(outcome: Result<Revision, Status>) -> Result<Revision, Status> {
    match outcome {
        Err(error) if error.is_not_found() => Ok(0),
        other => other,
    }
}

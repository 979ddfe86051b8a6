//! Runs the controllers of the leader: one state, one queue, writes that do not overtake each other.
//!
//! Invariants:
//! - an object is looked at again only when the state has what its last writes made, so no controller acts on a state
//!   older than its own deeds;
//! - writes carry the term, and stop with it: the store refuses what a deposed leader still sends;
//! - what fails is tried again, later each time; what is written at once is bounded.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    panic::{self, AssertUnwindSafe},
    pin::Pin,
    time::Duration,
};

use futures::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use tokio::time::{Instant, sleep_until};
use tripod_kube_api::{meta::text, status::Status};
use tripod_storage::Revision;

use crate::{
    cache::{Change, Deltas, snapshot::Snapshot},
    object::Key,
    registry::{DeleteOutcome, Event, Preconditions, Registry},
    runtime::controller::{Controller, Now, Plan, Write},
};

/// Objects whose writes are on their way at once.
const IN_FLIGHT_MAX: usize = 256;
/// First pause after a failure; it doubles.
const BACKOFF_MIN: Duration = Duration::from_millis(5);
/// Longest pause.
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// Objects looked at before new changes are taken in.
const RECONCILE_BATCH_MAX: usize = 512;
/// Longest requeue delay. Delays come from objects and could otherwise overflow an `Instant`.
const REQUEUE_DELAY_MAX: Duration = Duration::from_secs(24 * 3600);

/// A controller's place in the list, and an object.
type WorkItem = (usize, Key);
/// What became of an object's writes: the revision of the last one made, and why another was not.
type Completion = (WorkItem, Revision, Result<(), Status>);
type InFlight = FuturesUnordered<Pin<Box<dyn Future<Output = Completion>>>>;

/// How it is with an object.
#[derive(Debug, Default)]
struct ItemState {
    /// In the queue.
    is_queued: bool,
    /// Its writes are on their way.
    is_in_flight: bool,
    /// Not before the state has this revision.
    min_revision: Revision,
    /// Failures in a row.
    failures: u32,
    /// When it is looked at again without a change.
    timer: Option<(Instant, u64)>,
}

/// See the module.
pub struct ControllerManager {
    registry: Registry,
    controllers: Vec<Box<dyn Controller>>,
    snapshot: Snapshot,
    states: HashMap<WorkItem, ItemState>,
    queue: VecDeque<WorkItem>,
    /// Jobs that wait for their time, by it and a number of their own.
    timers: BTreeMap<(Instant, u64), WorkItem>,
    timer_seq: u64,
    /// Jobs that wait for the state to have a revision.
    waiting: BTreeMap<Revision, Vec<WorkItem>>,
    started: Instant,
}

impl std::fmt::Debug for ControllerManager {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ControllerManager")
            .field("queue", &self.queue.len())
            .finish_non_exhaustive()
    }
}

impl ControllerManager {
    /// A manager for the leader that `registry` writes for. `started` is when this member's own time began.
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
        }
    }

    /// Runs until it is dropped. The cache must have everything up to `from`: what earlier leaders wrote.
    pub async fn run(mut self, start_revision: Revision) {
        let cache = std::sync::Arc::clone(&self.registry.cache);
        cache.wait_for_revision(start_revision).await;
        let mut revisions = cache.revisions();
        let mut in_flight = InFlight::new();
        loop {
            let (mut cursor, revision, objects) = cache.snapshot();
            self.resync(Snapshot::new(revision, objects));
            loop {
                // Before the news: they have everything up to it.
                let revision = *revisions.borrow_and_update();
                match cache.deltas(&mut cursor) {
                    Deltas::Resync => break,
                    Deltas::Changes(changes) => self.apply_changes(revision, &changes),
                }
                self.process_queue(&mut in_flight);
                if !self.queue.is_empty() && in_flight.len() < IN_FLIGHT_MAX {
                    // Others on this thread have their turn.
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

    fn now(&self) -> Now {
        Now { seconds: self.registry.env.now(), monotonic: self.started.elapsed() }
    }

    /// Looks at everything.
    fn resync(&mut self, snapshot: Snapshot) {
        self.snapshot = snapshot;
        let changes: Vec<Change> = self
            .snapshot
            .all_objects()
            .map(|object| Change {
                revision: object.revision,
                old: None,
                new: Some(std::sync::Arc::clone(object)),
            })
            .collect();
        for change in &changes {
            self.enqueue_affected(change);
        }
    }

    fn apply_changes(&mut self, revision: Revision, changes: &[std::sync::Arc<Change>]) {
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
        // Whoever is busy is looked at again when that is over.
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

    /// Looks at what is queued, as far as there is room for writes.
    fn process_queue(&mut self, in_flight: &mut InFlight) {
        let now = self.now();
        for _ in 0..RECONCILE_BATCH_MAX {
            if in_flight.len() >= IN_FLIGHT_MAX {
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
        }
        let registry = self.registry.clone();
        in_flight.push(Box::pin(async move {
            let writes = plan.writes.into_iter().map(|write| execute_write(&registry, write));
            let (mut latest, mut outcome) = (0, Ok(()));
            for result in join_all(writes).await {
                match result {
                    Ok(revision) => latest = latest.max(revision),
                    // It may have been made all the same: then it is done before what is written now.
                    Err(error) if error.reason == "Timeout" => {
                        latest = latest.max(registry.write_barrier().await);
                        outcome = Err(error);
                    }
                    // A refusal says more than that others were faster.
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
        // Also after a failure: other writes of the same plan were made.
        state.min_revision = revision;
        match outcome {
            Ok(()) => {
                state.failures = 0;
                // Once more: what was decided may have been a step.
                self.enqueue(item);
            }
            Err(error) => {
                state.failures += 1;
                let factor = 2_u32.saturating_pow(state.failures.min(20));
                let backoff = BACKOFF_MIN.saturating_mul(factor).min(BACKOFF_MAX);
                let mut plan = Plan::default();
                if !error.is_conflict() {
                    tracing::debug!(controller = name, object = %item.1, %error, ?backoff, "a write failed; it is tried again");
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

/// What a controller answers; `None` if it panicked: the others, and its other objects, go on.
fn catch_panic<T>(controller: &dyn Controller, call: impl FnOnce() -> T) -> Option<T> {
    let result = panic::catch_unwind(AssertUnwindSafe(call));
    if result.is_err() {
        // The panic's own words are in the log already.
        tracing::error!(controller = controller.name(), "a controller panicked");
    }
    result.ok()
}

/// Makes one write; the revision that the state must have before the next decision.
async fn execute_write(registry: &Registry, write: Write) -> Result<Revision, Status> {
    let revision =
        |object: &serde_json::Value| text(object, "metadata.resourceVersion").parse().unwrap_or(0);
    match write {
        Write::Create { resource, namespace, object } => {
            match registry.create(resource, &namespace, object, false).await {
                Ok(object) => {
                    if let Some(event) = Event::pod_created(&object) {
                        registry.record_event(&event).await;
                    }
                    Ok(revision(&object))
                }
                // Somebody has made it: the state will show it.
                Err(error) if error.reason == "AlreadyExists" => {
                    Err(Status { reason: "Conflict", ..error })
                }
                Err(error) => Err(error),
            }
        }
        Write::Update { resource, subresource, object } => {
            let (namespace, name) =
                (text(&object, "metadata.namespace"), text(&object, "metadata.name"));
            let replace = |_: &serde_json::Value| Ok(object.clone());
            let updated =
                registry.update(resource, namespace, name, subresource, false, replace).await;
            ignore_not_found(updated.map(|object| revision(&object)))
        }
        Write::Delete { resource, key, uid, options } => {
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

/// What is not there any more needs nothing.
fn ignore_not_found(outcome: Result<Revision, Status>) -> Result<Revision, Status> {
    match outcome {
        Err(error) if error.is_not_found() => Ok(0),
        other => other,
    }
}

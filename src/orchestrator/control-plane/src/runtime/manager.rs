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
    cache::{Change, News, snapshot::World},
    object::Key,
    registry::{Happening, Preconditions, Registry, Removal},
    runtime::controller::{Controller, Now, Plan, Write},
};

/// Objects whose writes are on their way at once.
const BUSY_MAX: usize = 256;
/// First pause after a failure; it doubles.
const PAUSE_MIN: Duration = Duration::from_millis(5);
/// Longest pause.
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// Objects looked at before new changes are taken in.
const ROUND: usize = 512;
/// Longest requeue delay. Delays come from objects and could otherwise overflow an `Instant`.
const REQUEUE_DELAY_MAX: Duration = Duration::from_secs(24 * 3600);

/// A controller's place in the list, and an object.
type Job = (usize, Key);
/// What became of an object's writes: the revision of the last one made, and why another was not.
type Done = (Job, Revision, Result<(), Status>);
type Working = FuturesUnordered<Pin<Box<dyn Future<Output = Done>>>>;

/// How it is with an object.
#[derive(Debug, Default)]
struct Standing {
    /// In the queue.
    is_queued: bool,
    /// Its writes are on their way.
    is_busy: bool,
    /// Not before the state has this revision.
    wait_for: Revision,
    /// Failures in a row.
    failures: u32,
    /// When it is looked at again without a change.
    timer: Option<(Instant, u64)>,
}

/// See the module.
pub struct Manager {
    registry: Registry,
    controllers: Vec<Box<dyn Controller>>,
    world: World,
    standings: HashMap<Job, Standing>,
    queue: VecDeque<Job>,
    /// Jobs that wait for their time, by it and a number of their own.
    timers: BTreeMap<(Instant, u64), Job>,
    timer: u64,
    /// Jobs that wait for the state to have a revision.
    waiting: BTreeMap<Revision, Vec<Job>>,
    started: Instant,
}

impl std::fmt::Debug for Manager {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Manager").field("queue", &self.queue.len()).finish_non_exhaustive()
    }
}

impl Manager {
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
            world: World::default(),
            standings: HashMap::new(),
            queue: VecDeque::new(),
            timers: BTreeMap::new(),
            timer: 0,
            waiting: BTreeMap::new(),
            started,
        }
    }

    /// Runs until it is dropped. The cache must have everything up to `from`: what earlier leaders wrote.
    pub async fn run(mut self, from: Revision) {
        let hub = std::sync::Arc::clone(&self.registry.hub);
        hub.reach(from).await;
        let mut revisions = hub.revisions();
        let mut working = Working::new();
        loop {
            let (mut cursor, revision, objects) = hub.snapshot();
            self.begin(World::new(revision, objects));
            loop {
                // Before the news: they have everything up to it.
                let revision = *revisions.borrow_and_update();
                match hub.news(&mut cursor) {
                    News::Restart => break,
                    News::Changes(changes) => self.take(revision, &changes),
                }
                self.round(&mut working);
                if !self.queue.is_empty() && working.len() < BUSY_MAX {
                    // Others on this thread have their turn.
                    tokio::task::yield_now().await;
                    continue;
                }
                let next = self.timers.keys().next().map(|(at, _)| *at);
                let next = next.unwrap_or_else(|| Instant::now() + PAUSE_MAX);
                tokio::select! {
                    changed = revisions.changed() => if changed.is_err() { return },
                    Some(done) = working.next(), if !working.is_empty() => self.finish(done, &mut working),
                    () = sleep_until(next) => self.wake(),
                }
            }
        }
    }

    fn now(&self) -> Now {
        Now { seconds: self.registry.surroundings.now(), own: self.started.elapsed() }
    }

    /// Looks at everything.
    fn begin(&mut self, world: World) {
        self.world = world;
        let all: Vec<Change> = self
            .world
            .everything()
            .map(|object| Change {
                revision: object.revision,
                before: None,
                now: Some(std::sync::Arc::clone(object)),
            })
            .collect();
        for change in &all {
            self.touch(change);
        }
    }

    fn take(&mut self, revision: Revision, changes: &[std::sync::Arc<Change>]) {
        for change in changes {
            self.world.apply(change);
            self.touch(change);
        }
        self.world.reached(revision);
        let reached = self.world.revision();
        while let Some(entry) = self.waiting.first_entry()
            && *entry.key() <= reached
        {
            for job in entry.remove() {
                self.enqueue(job);
            }
        }
    }

    fn touch(&mut self, change: &Change) {
        let touched: Vec<Job> = self
            .controllers
            .iter()
            .enumerate()
            .flat_map(|(place, one)| {
                let keys = guarded(&**one, || one.touched(change, &self.world));
                keys.unwrap_or_default().into_iter().map(move |key| (place, key))
            })
            .collect();
        for job in touched {
            self.enqueue(job);
        }
    }

    fn enqueue(&mut self, job: Job) {
        let standing = self.standings.entry(job.clone()).or_default();
        // Whoever is busy is looked at again when that is over.
        if !standing.is_busy && !standing.is_queued {
            standing.is_queued = true;
            self.queue.push_back(job);
        }
    }

    fn wake(&mut self) {
        let now = Instant::now();
        while let Some(entry) = self.timers.first_entry()
            && entry.key().0 <= now
        {
            let job = entry.remove();
            self.enqueue(job);
        }
    }

    fn later(&mut self, job: Job, after: Duration) {
        self.timer += 1;
        let at = (Instant::now() + after.min(REQUEUE_DELAY_MAX), self.timer);
        if let Some(standing) = self.standings.get_mut(&job)
            && let Some(old) = standing.timer.replace(at)
        {
            self.timers.remove(&old);
        }
        self.timers.insert(at, job);
    }

    /// Looks at what is queued, as far as there is room for writes.
    fn round(&mut self, working: &mut Working) {
        let now = self.now();
        for _ in 0..ROUND {
            if working.len() >= BUSY_MAX {
                return;
            }
            let Some(job) = self.queue.pop_front() else { return };
            let reached = self.world.revision();
            let Some(standing) = self.standings.get_mut(&job) else { continue };
            standing.is_queued = false;
            if standing.wait_for > reached {
                self.waiting.entry(standing.wait_for).or_default().push(job);
                continue;
            }
            let one = &*self.controllers[job.0];
            let plan = guarded(one, || one.reconcile(&job.1, &self.world, now));
            let plan = plan.unwrap_or_else(|| {
                let mut later = Plan::default();
                later.look_again(PAUSE_MAX);
                later
            });
            self.start(job, plan, working);
        }
    }

    fn start(&mut self, job: Job, plan: Plan, working: &mut Working) {
        for happening in plan.happenings {
            let registry = self.registry.clone();
            let tell = async move {
                registry.happened(&happening).await;
                ((usize::MAX, Key::new("", "")), 0, Ok(()))
            };
            working.push(Box::pin(tell));
        }
        if let Some(after) = plan.again {
            self.later(job.clone(), after);
        }
        if plan.writes.is_empty() {
            if plan.again.is_none() {
                self.standings.remove(&job);
            }
            return;
        }
        if let Some(standing) = self.standings.get_mut(&job) {
            standing.is_busy = true;
        }
        let registry = self.registry.clone();
        working.push(Box::pin(async move {
            let writes = plan.writes.into_iter().map(|write| make(&registry, write));
            let (mut latest, mut outcome) = (0, Ok(()));
            for made in join_all(writes).await {
                match made {
                    Ok(revision) => latest = latest.max(revision),
                    // It may have been made all the same: then it is done before what is written now.
                    Err(error) if error.reason == "Timeout" => {
                        latest = latest.max(registry.settled().await);
                        outcome = Err(error);
                    }
                    // A refusal says more than that others were faster.
                    Err(error) if outcome.as_ref().err().is_none_or(Status::is_conflict) => {
                        outcome = Err(error);
                    }
                    Err(_) => {}
                }
            }
            (job, latest, outcome)
        }));
    }

    fn finish(&mut self, (job, revision, outcome): Done, working: &mut Working) {
        let Some(name) = self.controllers.get(job.0).map(|one| one.name()) else { return };
        let now = self.now();
        let Some(standing) = self.standings.get_mut(&job) else { return };
        standing.is_busy = false;
        // Also after a failure: other writes of the same plan were made.
        standing.wait_for = revision;
        match outcome {
            Ok(()) => {
                standing.failures = 0;
                // Once more: what was decided may have been a step.
                self.enqueue(job);
            }
            Err(error) => {
                standing.failures += 1;
                let doubled = 2_u32.saturating_pow(standing.failures.min(20));
                let pause = PAUSE_MIN.saturating_mul(doubled).min(PAUSE_MAX);
                let mut plan = Plan::default();
                if !error.is_conflict() {
                    tracing::debug!(controller = name, object = %job.1, %error, ?pause, "a write failed; it is tried again");
                    let one = &*self.controllers[job.0];
                    let told = guarded(one, || one.refused(&job.1, &self.world, now, &error));
                    plan = told.unwrap_or_default();
                }
                plan.look_again(pause);
                self.start(job, plan, working);
            }
        }
    }
}

/// What a controller answers; `None` if it panicked: the others, and its other objects, go on.
fn guarded<T>(controller: &dyn Controller, ask: impl FnOnce() -> T) -> Option<T> {
    let answer = panic::catch_unwind(AssertUnwindSafe(ask));
    if answer.is_err() {
        // The panic's own words are in the log already.
        tracing::error!(controller = controller.name(), "a controller panicked");
    }
    answer.ok()
}

/// Makes one write; the revision that the state must have before the next decision.
async fn make(registry: &Registry, write: Write) -> Result<Revision, Status> {
    let revision =
        |object: &serde_json::Value| text(object, "metadata.resourceVersion").parse().unwrap_or(0);
    match write {
        Write::Create { resource, namespace, object } => {
            match registry.create(resource, &namespace, object, false).await {
                Ok(object) => {
                    if let Some(happening) = Happening::of_new_pod(&object) {
                        registry.happened(&happening).await;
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
        Write::Update { resource, part, object } => {
            let (namespace, name) =
                (text(&object, "metadata.namespace"), text(&object, "metadata.name"));
            let same = |_: &serde_json::Value| Ok(object.clone());
            let updated = registry.update(resource, namespace, name, part, false, same).await;
            gone_is_fine(updated.map(|object| revision(&object)))
        }
        Write::Delete { resource, key, uid, how } => {
            let only = Preconditions { uid: Some(uid), revision: None };
            let removal =
                registry.delete(resource, &key.namespace, &key.name, &how, &only, false).await;
            gone_is_fine(removal.map(|removal| match removal {
                Removal::Gone(object) | Removal::Marked(object) => revision(&object),
            }))
        }
        Write::Bind { key, uid, node } => {
            let bound = registry.bind(&key.namespace, &key.name, &uid, &node).await;
            gone_is_fine(bound.map(|object| revision(&object)))
        }
    }
}

/// What is not there any more needs nothing.
fn gone_is_fine(outcome: Result<Revision, Status>) -> Result<Revision, Status> {
    match outcome {
        Err(error) if error.is_not_found() => Ok(0),
        other => other,
    }
}

//! Runs the controllers on the leader, with one shared snapshot and a work queue per controller.
//!
//! Invariants:
//! - a key is reconciled again only after the snapshot includes its previous writes, so a
//!   controller always observes its own writes;
//! - writes are fenced by the Raft term, so the store rejects those of a deposed leader;
//! - busy controllers get equal CPU time, and each serves its namespaces in turn;
//! - changes, timers and writes make progress however long the queues are;
//! - a panic backs off its key. A controller that keeps state is also restarted, and is reported
//!   as failed until then;
//! - a step cannot be interrupted, so one that keeps the others waiting for long is reported.

use std::{future::poll_fn, pin::pin, sync::Arc, time::Duration};

use tokio::{
    sync::mpsc,
    task::JoinSet,
    time::{Instant, sleep_until},
};
use tripod_storage::Revision;

use super::{
    controller::{Controller, Now, Plan, Write},
    event_sink,
    executor::{Executor, Outcome},
    health::{ControllerHealth, TURN_INTERVAL},
    in_flight::{InFlight, Reservation},
    router::{Routed, Router, catch_panic},
    work_queue::{WorkQueue, Written},
};
use crate::{
    cache::{Deltas, Subscription, snapshot::Snapshot},
    object::{Key, Object},
    registry::{Event, Registry},
};

/// How long reconciles run before changes, timers and writes get a turn.
const TIME_SLICE: Duration = Duration::from_millis(2);
/// Shortest time between two starts of a controller that panics.
const RESTART_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The time between two starts is also at least this multiple of the time that a start takes.
const RESTART_COST_FACTOR: u32 = 10;
/// Maximum length of an Event's message.
const EVENT_MESSAGE_BYTES_MAX: usize = 4096;

/// The finished writes of a plan.
struct Completion {
    controller: usize,
    key: Key,
    reservation: Reservation,
    /// The revision of the snapshot that the plan was computed from.
    planned_revision: Revision,
    /// Whether the plan only reported an earlier rejection, which is still to be retried.
    is_report: bool,
    outcome: Outcome,
}

/// The run-time state of one controller.
struct Worker {
    name: &'static str,
    registry: Arc<Registry>,
    queue: WorkQueue,
    /// CPU time used for reconciles. The ready controller that has used the least runs next.
    cpu_time: Duration,
    plans_in_flight: usize,
    /// The revision of its last write.
    written_revision: Revision,
    /// The earliest time for its next start.
    next_start: Instant,
    next_resync: Option<Instant>,
}

/// Drives a set of controllers and executes their plans.
pub(crate) struct ControllerManager {
    registry: Registry,
    health: ControllerHealth,
    router: Router,
    /// In the same order as the router's controllers.
    workers: Vec<Worker>,
    snapshot: Snapshot,
    in_flight: InFlight,
    writes: JoinSet<Completion>,
    events: mpsc::Sender<Event>,
    event_receiver: Option<mpsc::Receiver<Event>>,
    /// The CPU time of the controller that ran last. Idle controllers cannot save up beyond it.
    cpu_time_floor: Duration,
    started: Instant,
}

impl std::fmt::Debug for ControllerManager {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ControllerManager").field("health", &self.health).finish_non_exhaustive()
    }
}

impl ControllerManager {
    /// Creates a manager that writes through the term-fenced `registry`. `started` is the origin of
    /// this member's monotonic clock.
    #[must_use]
    pub(crate) fn new(
        registry: Registry,
        controllers: Vec<Box<dyn Controller>>,
        started: Instant,
    ) -> Self {
        let worker = |name: &'static str| Worker {
            name,
            registry: Arc::new(registry.as_controller(name)),
            queue: WorkQueue::new(name, &registry.metrics),
            cpu_time: Duration::ZERO,
            plans_in_flight: 0,
            written_revision: 0,
            next_start: Instant::now(),
            next_resync: None,
        };
        let workers = controllers.iter().map(|controller| worker(controller.name())).collect();
        let (events, event_receiver) = mpsc::channel(event_sink::CHANNEL_EVENTS_MAX);
        Self {
            registry,
            health: ControllerHealth::default(),
            router: Router::new(controllers),
            workers,
            snapshot: Snapshot::default(),
            in_flight: InFlight::default(),
            writes: JoinSet::new(),
            events,
            event_receiver: Some(event_receiver),
            cpu_time_floor: Duration::ZERO,
            started,
        }
    }

    /// Reports failed controllers to `health`.
    #[must_use]
    pub(crate) fn with_health(mut self, health: ControllerHealth) -> Self {
        self.health = health;
        self
    }

    /// Runs until dropped, which cancels the writes in flight. First waits for the cache to reach
    /// `start_revision`, which covers the writes of earlier leaders.
    pub(crate) async fn run(mut self, start_revision: Revision) {
        let cache = Arc::clone(&self.registry.cache);
        cache.wait_for_revision(start_revision).await;
        let mut sink = JoinSet::new();
        if let Some(receiver) = self.event_receiver.take() {
            let events = event_sink::run(self.registry.clone(), receiver);
            sink.spawn(Arc::clone(&cache.memory).braked(events));
        }
        let mut revisions = cache.revisions();
        let mut subscription = self.subscribe();
        loop {
            self.health.set_turn(Some(Instant::now()));
            revisions.mark_unchanged();
            match cache.deltas(&subscription) {
                Some(deltas) => self.apply(deltas),
                None => subscription = self.subscribe(),
            }
            while let Some(completion) = self.writes.try_join_next() {
                self.complete(completion.expect("writes catch their panics"));
            }
            let now = Instant::now();
            (0..self.workers.len()).for_each(|index| self.advance(index, now));
            if self.reconcile_until(Instant::now() + TIME_SLICE) {
                tokio::task::yield_now().await;
                continue;
            }
            let deadline = self.next_deadline();
            tokio::select! {
                changed = revisions.changed() => if changed.is_err() { return },
                Some(completion) = self.writes.join_next() => {
                    self.complete(completion.expect("writes catch their panics"));
                }
                () = sleep_until(deadline) => {}
            }
        }
    }

    fn now(&self) -> Now {
        Now { seconds: self.registry.env.now(), monotonic: self.started.elapsed() }
    }

    /// Takes a new snapshot. The controllers have missed changes, so all must start again.
    fn subscribe(&mut self) -> Subscription {
        // Free the old snapshot first, since both may be large.
        self.snapshot = Snapshot::default();
        let (snapshot, subscription) = self.registry.cache.subscribe();
        self.snapshot = snapshot;
        self.router.add_indexes(&mut self.snapshot);
        for registration in &mut self.router.registrations {
            registration.is_running = false;
        }
        subscription
    }

    fn apply(&mut self, Deltas { changes, revision, catalog }: Deltas) {
        self.snapshot.set_catalog(catalog);
        let now = Instant::now();
        for change in changes {
            let route = || {
                self.snapshot.apply(&change);
                self.router.route(&change, &self.snapshot)
            };
            let routed = self.health.step("the event handlers", &change.object().key, route);
            for panic in routed.panics.iter().filter(|panic| panic.is_in_observer) {
                self.stop(panic.controller, &panic.message);
            }
            self.enqueue(routed, now);
        }
        self.snapshot.advance_to(revision);
    }

    fn enqueue(&mut self, Routed { keys, panics }: Routed, now: Instant) {
        for (index, key) in keys {
            self.workers[index].queue.add(key, now);
        }
        for panic in panics {
            let object = &panic.object;
            self.report_panic(panic.controller, &object.key, Some(object), &panic.message);
        }
    }

    fn report_panic(&self, index: usize, key: &Key, object: Option<&Arc<Object>>, cause: &str) {
        let controller = self.workers[index].name;
        tracing::error!(controller, name = %key, cause, "controller panicked");
        if let Some(object) = object {
            let message = format!("Failed to reconcile: {controller} panicked: {cause}");
            self.record(Event::warning_for(object, controller, "ControllerPanic", message));
        }
    }

    fn record(&self, event: Event) {
        // Events are best effort.
        let _ = self.events.try_send(event.truncated(EVENT_MESSAGE_BYTES_MAX));
    }

    /// Stops a controller whose state may be inconsistent. It is started again by `advance`.
    fn stop(&mut self, index: usize, cause: &str) {
        self.router.registrations[index].is_running = false;
        self.health.set_failed(self.workers[index].name, cause.to_owned());
    }

    /// Returns whether a stopped controller only waits for its start time. One that keeps state
    /// must also see all its earlier writes, because it is about to forget them.
    fn can_start(&self, index: usize) -> bool {
        let (worker, registration) = (&self.workers[index], &self.router.registrations[index]);
        let is_settled =
            worker.plans_in_flight == 0 && worker.written_revision <= self.snapshot.revision();
        !registration.is_running && (is_settled || !registration.is_stateful())
    }

    /// Starts a stopped controller, and enqueues the keys that are due.
    fn advance(&mut self, index: usize, now: Instant) {
        if self.can_start(index) && self.workers[index].next_start <= now {
            self.start(index);
        }
        let worker = &mut self.workers[index];
        worker.queue.advance(self.snapshot.revision(), now);
        if worker.next_resync.is_none_or(|due| due <= now) {
            let watches = self.router.registrations[index].watches.as_ref().ok();
            let next = watches.and_then(|watches| watches.resync_period).map(|period| now + period);
            if std::mem::replace(&mut worker.next_resync, next).is_some() {
                let keys = self.router.resync_keys(index, &self.snapshot);
                keys.into_iter().for_each(|key| worker.queue.add(key, now));
            }
        }
    }

    fn start(&mut self, index: usize) {
        let (name, began) = (self.workers[index].name, Instant::now());
        match self.router.start(index, &self.snapshot) {
            // An object that causes a panic here is skipped. Another restart would not help.
            Ok(routed) => {
                self.health.set_healthy(name);
                self.enqueue(routed, began);
            }
            Err(cause) => {
                tracing::error!(controller = name, cause, "failed to start controller; retrying");
                self.health.set_failed(name, cause);
            }
        }
        let interval = (began.elapsed() * RESTART_COST_FACTOR).max(RESTART_INTERVAL_MIN);
        self.workers[index].next_start = began + interval;
    }

    fn next_deadline(&self) -> Instant {
        let deadlines = self.workers.iter().enumerate().flat_map(|(index, worker)| {
            let start = self.can_start(index).then_some(worker.next_start);
            [worker.queue.next_deadline(), worker.next_resync, start]
        });
        deadlines.flatten().fold(Instant::now() + TURN_INTERVAL, Instant::min)
    }

    /// Reconciles queued keys. Returns whether it stopped because of `deadline`.
    fn reconcile_until(&mut self, deadline: Instant) -> bool {
        let mut began = Instant::now();
        while !self.in_flight.is_full() {
            let is_ready = |index: &usize| {
                self.workers[*index].queue.is_ready()
                    && self.router.registrations[*index].is_running
            };
            let ready = (0..self.workers.len()).filter(is_ready);
            let Some(index) = ready.min_by_key(|index| self.workers[*index].cpu_time) else {
                break;
            };
            let has_capacity = |namespace: &str| self.in_flight.has_capacity(index, namespace);
            let queue = &mut self.workers[index].queue;
            let Some(key) = queue.pop(self.snapshot.revision(), began, has_capacity) else {
                continue;
            };
            self.reconcile(index, key, began);
            let (worker, finished) = (&mut self.workers[index], Instant::now());
            worker.queue.work_duration.observe(finished - began);
            self.cpu_time_floor = self.cpu_time_floor.max(worker.cpu_time);
            worker.cpu_time = self.cpu_time_floor + (finished - began);
            if finished >= deadline {
                return true;
            }
            began = finished;
        }
        false
    }

    fn reconcile(&mut self, index: usize, key: Key, began: Instant) {
        let now = self.now();
        let controller = &mut self.router.registrations[index].controller;
        let reconcile = || catch_panic(|| controller.reconcile(&key, &self.snapshot, now));
        match self.health.step(self.workers[index].name, &key, reconcile) {
            Ok(plan) => {
                let queue = &mut self.workers[index].queue;
                queue.reconciled(&key, !plan.writes.is_empty(), plan.requeue_delay, began);
                self.execute(index, key, plan, false);
            }
            Err(cause) => {
                self.workers[index].queue.suspend(&key, began);
                self.handle_panic(index, &key, &cause);
            }
        }
    }

    fn handle_panic(&mut self, index: usize, key: &Key, cause: &str) {
        let primary = self.router.primary(index, &self.snapshot);
        let object = primary.and_then(|resource| self.snapshot.get(resource, key));
        self.report_panic(index, key, object, cause);
        if self.router.registrations[index].is_stateful() {
            self.stop(index, cause);
        }
    }

    fn execute(&mut self, index: usize, key: Key, plan: Plan, is_report: bool) {
        plan.events.into_iter().for_each(|event| self.record(event));
        for other in plan.enqueued {
            self.workers[index].queue.add(other, Instant::now());
        }
        if !plan.writes.is_empty() {
            self.spawn_writes(index, key, plan.writes, is_report);
        }
    }

    fn spawn_writes(&mut self, controller: usize, key: Key, writes: Vec<Write>, is_report: bool) {
        let worker = &mut self.workers[controller];
        worker.plans_in_flight += 1;
        let (reservation, parse_permits) =
            self.in_flight.reserve(controller, &key.namespace, &writes);
        let (registry, events) = (Arc::clone(&worker.registry), self.events.clone());
        let (planned_revision, name, health) =
            (self.snapshot.revision(), worker.name, self.health.clone());
        self.writes.spawn(async move {
            let memory = Arc::clone(&registry.cache.memory);
            let executor = Executor { registry, parse_permits, events };
            let mut run = pin!(memory.braked(executor.run(writes)));
            let outcome = poll_fn(|it| health.step(name, &key, || run.as_mut().poll(it))).await;
            Completion { controller, key, reservation, planned_revision, is_report, outcome }
        });
    }

    fn complete(&mut self, completion: Completion) {
        let Completion {
            controller: index,
            key,
            reservation,
            planned_revision,
            is_report,
            outcome,
        } = completion;
        self.in_flight.release(reservation);
        self.workers.iter_mut().for_each(|worker| worker.queue.unpark(&key.namespace));
        let worker = &mut self.workers[index];
        worker.plans_in_flight -= 1;
        worker.written_revision = worker.written_revision.max(outcome.revision);
        let report = if is_report { Plan::default() } else { self.report(index, &key, &outcome) };
        let queue = &mut self.workers[index].queue;
        if report.writes.is_empty() {
            let result = if is_report || outcome.error.is_some() {
                Written::Failed
            } else if outcome.revision > planned_revision {
                Written::Changed
            } else {
                Written::Unchanged
            };
            queue.written(key.clone(), outcome.revision, result, Instant::now());
        } else {
            queue.require_revision(&key, outcome.revision);
        }
        self.execute(index, key, report, true);
    }

    /// Returns the controller's plan for reporting a rejected write, if there was one.
    fn report(&mut self, index: usize, key: &Key, outcome: &Outcome) -> Plan {
        let Some(error) = outcome.error.as_ref().filter(|_| outcome.is_rejected()) else {
            return Plan::default();
        };
        let (name, now) = (self.workers[index].name, self.now());
        tracing::debug!(controller = name, name = %key, %error, "controller write failed; retrying");
        let registration = &mut self.router.registrations[index];
        if !registration.is_running {
            return Plan::default();
        }
        let controller = &mut registration.controller;
        let plan = catch_panic(|| controller.on_write_rejected(key, &self.snapshot, now, error));
        plan.unwrap_or_else(|cause| {
            self.handle_panic(index, key, &cause);
            Plan::default()
        })
    }
}

impl Drop for ControllerManager {
    fn drop(&mut self) {
        // A member that no longer leads runs no controllers, so none of them has failed.
        self.workers.iter().for_each(|worker| self.health.set_healthy(worker.name));
        self.health.set_turn(None);
    }
}

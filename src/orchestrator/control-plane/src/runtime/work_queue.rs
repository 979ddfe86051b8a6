//! The work queue of one controller.
//!
//! Invariants:
//! - a key is queued at most once, and not while its writes are in flight;
//! - a key is returned again only after the snapshot includes its previous writes.
//!
//! Source: the `workqueue` package of client-go, including the metric names.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use tokio::time::Instant;
use tripod_storage::Revision;

use super::fair_queue::FairQueue;
use crate::{
    metrics::{Counter, Family, Gauge, Histogram, Metrics},
    object::Key,
};

/// Base retry backoff. It doubles with each consecutive failure.
const BACKOFF_MIN: Duration = Duration::from_millis(5);
const BACKOFF_MAX: Duration = Duration::from_secs(30);
/// How much longer the backoff is after a panic, which is unlikely to be transient.
const PANIC_BACKOFF_FACTOR: u32 = 100;
/// Longest requeue delay. Delays come from objects and could otherwise overflow an `Instant`.
const REQUEUE_DELAY_MAX: Duration = Duration::from_secs(24 * 3600);

const DEPTH: Family<1> = Family::new("workqueue_depth", "Keys in the work queue.", ["name"]);
const ADDS: Family<1> =
    Family::new("workqueue_adds_total", "Keys added to the work queue.", ["name"]);
const RETRIES: Family<1> =
    Family::new("workqueue_retries_total", "Keys retried after a failure.", ["name"]);
const QUEUE_DURATION: Family<1> =
    Family::new("workqueue_queue_duration_seconds", "Time that a key was queued.", ["name"]);
const WORK_DURATION: Family<1> =
    Family::new("workqueue_work_duration_seconds", "Time taken to reconcile a key.", ["name"]);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Stage {
    /// Waits for a change or its timer.
    #[default]
    Idle,
    Queued,
    /// Its writes are in flight or not yet observed. It is reconciled again afterwards.
    Writing,
    /// Waits for its timer and ignores changes.
    Suspended,
}

/// The effect of a plan's writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Written {
    Changed,
    /// They succeeded without effect, for example because a webhook undid them. The same plan would
    /// follow at once, so this backs off like a failure unless an input has changed.
    Unchanged,
    Failed,
}

#[derive(Debug, Default)]
struct KeyState {
    stage: Stage,
    /// Whether it was added since its last reconcile.
    is_dirty: bool,
    /// Number of consecutive failures.
    failures: u32,
    timer: Option<Instant>,
    /// The snapshot must reach this revision before the next reconcile.
    min_revision: Revision,
}

/// The keys that a controller has to reconcile, now or later.
#[derive(Debug)]
pub(super) struct WorkQueue {
    /// Only keys that are not idle or have a timer.
    states: HashMap<Key, KeyState>,
    queue: FairQueue<(Key, Instant)>,
    timers: BTreeSet<(Instant, Key)>,
    /// Keys waiting for the snapshot to reach a revision.
    waiting: BTreeMap<Revision, Vec<Key>>,
    depth: Gauge,
    adds: Counter,
    retries: Counter,
    queue_duration: Histogram,
    pub(super) work_duration: Histogram,
}

impl WorkQueue {
    pub(super) fn new(name: &str, metrics: &Metrics) -> Self {
        Self {
            states: HashMap::new(),
            queue: FairQueue::default(),
            timers: BTreeSet::new(),
            waiting: BTreeMap::new(),
            depth: metrics.gauge(&DEPTH, [name]),
            adds: metrics.counter(&ADDS, [name]),
            retries: metrics.counter(&RETRIES, [name]),
            queue_duration: metrics.histogram(&QUEUE_DURATION, [name]),
            work_duration: metrics.histogram(&WORK_DURATION, [name]),
        }
    }

    pub(super) fn add(&mut self, key: Key, now: Instant) {
        let state = self.states.entry(key.clone()).or_default();
        state.is_dirty = true;
        if state.stage == Stage::Idle {
            state.stage = Stage::Queued;
            self.queue.push(&Arc::clone(&key.namespace), (key, now));
            self.adds.inc();
            self.depth.add(1);
        }
    }

    pub(super) fn is_ready(&self) -> bool {
        self.queue.is_ready()
    }

    pub(super) fn unpark(&mut self, namespace: &Arc<str>) {
        self.queue.unpark(namespace);
    }

    /// Returns the next key that can be reconciled against a snapshot at `revision`. The caller
    /// must follow up with [`WorkQueue::reconciled`] or [`WorkQueue::suspend`].
    pub(super) fn pop(
        &mut self,
        revision: Revision,
        now: Instant,
        has_capacity: impl Fn(&str) -> bool,
    ) -> Option<Key> {
        loop {
            let (key, queued_at) = self.queue.pop(&has_capacity)?;
            self.depth.add(-1);
            let state = self.states.entry(key.clone()).or_default();
            if state.min_revision > revision {
                state.stage = Stage::Writing;
                self.waiting.entry(state.min_revision).or_default().push(key);
                continue;
            }
            state.is_dirty = false;
            // The new plan decides when the key is due again.
            if let Some(deadline) = state.timer.take() {
                self.timers.remove(&(deadline, key.clone()));
            }
            self.queue_duration.observe(now.saturating_duration_since(queued_at));
            return Some(key);
        }
    }

    /// Records the outcome of a reconcile.
    pub(super) fn reconciled(
        &mut self,
        key: &Key,
        has_writes: bool,
        requeue_delay: Option<Duration>,
        now: Instant,
    ) {
        if !has_writes {
            self.states.remove(key);
        } else if let Some(state) = self.states.get_mut(key) {
            state.stage = Stage::Writing;
        }
        if let Some(delay) = requeue_delay {
            self.add_after(key, delay, now);
        }
    }

    /// Records that a key's writes have finished, the last of them at `revision`. Enqueues the key,
    /// after a backoff unless it can make progress.
    pub(super) fn written(&mut self, key: Key, revision: Revision, result: Written, now: Instant) {
        self.require_revision(&key, revision);
        let state = self.states.entry(key.clone()).or_default();
        state.stage = Stage::Idle;
        if result == Written::Failed || result == Written::Unchanged && !state.is_dirty {
            let backoff = self.next_backoff(&key);
            self.add_after(&key, backoff, now);
        } else {
            state.failures = 0;
            self.add(key, now);
        }
    }

    /// Delays the next reconcile of a key until the snapshot has reached `revision`.
    pub(super) fn require_revision(&mut self, key: &Key, revision: Revision) {
        let state = self.states.entry(key.clone()).or_default();
        state.min_revision = state.min_revision.max(revision);
    }

    /// Backs off a key whose reconcile panicked. Changes do not shorten the backoff.
    pub(super) fn suspend(&mut self, key: &Key, now: Instant) {
        let backoff = self.next_backoff(key).saturating_mul(PANIC_BACKOFF_FACTOR);
        self.add_after(key, backoff.min(BACKOFF_MAX), now);
        if let Some(state) = self.states.get_mut(key) {
            state.stage = Stage::Suspended;
        }
    }

    fn next_backoff(&mut self, key: &Key) -> Duration {
        self.retries.inc();
        let state = self.states.entry(key.clone()).or_default();
        state.failures = state.failures.saturating_add(1);
        BACKOFF_MIN.saturating_mul(2_u32.saturating_pow(state.failures)).min(BACKOFF_MAX)
    }

    /// Enqueues a key after `delay`, unless it is due earlier.
    fn add_after(&mut self, key: &Key, delay: Duration, now: Instant) {
        let deadline = now + delay.min(REQUEUE_DELAY_MAX);
        let timer = &mut self.states.entry(key.clone()).or_default().timer;
        if timer.is_some_and(|existing| existing <= deadline) {
            return;
        }
        if let Some(later) = timer.replace(deadline) {
            self.timers.remove(&(later, key.clone()));
        }
        self.timers.insert((deadline, key.clone()));
    }

    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.timers.first().map(|(deadline, _)| *deadline)
    }

    /// Enqueues the keys whose timers have expired or whose writes are included in `revision`.
    pub(super) fn advance(&mut self, revision: Revision, now: Instant) {
        while self.next_deadline().is_some_and(|deadline| deadline <= now)
            && let Some((_, key)) = self.timers.pop_first()
        {
            let state = self.states.entry(key.clone()).or_default();
            state.timer = None;
            if state.stage == Stage::Suspended {
                state.stage = Stage::Idle;
            }
            self.add(key, now);
        }
        while let Some(entry) = self.waiting.first_entry()
            && *entry.key() <= revision
        {
            for key in entry.remove() {
                self.states.entry(key.clone()).or_default().stage = Stage::Idle;
                self.add(key, now);
            }
        }
    }
}

impl Drop for WorkQueue {
    fn drop(&mut self) {
        self.depth.add(-i64::try_from(self.queue.len()).unwrap_or(0));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queue_with_key() -> (WorkQueue, Key, Instant) {
        let (mut queue, key) = (WorkQueue::new("test", &Metrics::default()), Key::new("ns", "a"));
        let now = Instant::now();
        queue.add(key.clone(), now);
        queue.add(key.clone(), now);
        assert_eq!(queue.pop(0, now, |_| true).as_ref(), Some(&key));
        assert_eq!(queue.pop(0, now, |_| true), None, "a key is queued once");
        (queue, key, now)
    }

    #[test]
    fn key_waits_until_its_writes_are_observed() {
        let (mut queue, key, now) = queue_with_key();
        queue.reconciled(&key, true, Some(Duration::MAX), now);
        queue.add(key.clone(), now);
        assert_eq!(queue.pop(9, now, |_| true), None, "the writes are in flight");
        queue.written(key.clone(), 5, Written::Changed, now);
        assert_eq!(queue.pop(4, now, |_| true), None, "the snapshot is behind");
        queue.advance(5, now);
        assert_eq!(queue.pop(5, now, |_| true).as_ref(), Some(&key));
        queue.reconciled(&key, false, None, now);
        assert!(queue.states.is_empty() && queue.timers.is_empty());
    }

    #[test]
    fn failures_back_off_exponentially() {
        let (mut queue, key, mut now) = queue_with_key();
        let mut delays = Vec::new();
        for result in [Written::Failed, Written::Unchanged].repeat(20) {
            queue.reconciled(&key, true, None, now);
            queue.written(key.clone(), 0, result, now);
            let deadline = queue.next_deadline().unwrap();
            delays.push((deadline - now).as_millis());
            now = deadline;
            queue.advance(0, now);
            assert!(queue.pop(0, now, |_| true).is_some());
        }
        assert_eq!((&delays[..3], delays[39]), (&[10, 20, 40][..], 30_000));
    }

    #[test]
    fn changes_do_not_shorten_the_backoff_after_a_panic() {
        let (mut queue, key, now) = queue_with_key();
        queue.suspend(&key, now);
        queue.add(key.clone(), now);
        assert_eq!(queue.pop(0, now, |_| true), None);
        queue.advance(0, now + Duration::from_secs(1));
        assert_eq!(queue.pop(0, now, |_| true), Some(key));
    }
}

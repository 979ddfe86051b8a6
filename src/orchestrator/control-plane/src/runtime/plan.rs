//! The result of a reconcile, and the limits on its size.
//!
//! Users choose the number and size of the objects that a controller writes, so a plan is bounded
//! while it is built. The key is reconciled again once the writes complete, which plans the rest.

use std::time::Duration;

use super::write::Write;
use crate::{object::Key, registry::Event};

/// Number of creates and updates that fills a plan. Each holds a parsed object.
pub(crate) const OBJECTS_MAX: usize = 500;
/// JSON size of those objects that fills a plan. Parsed objects are many times larger.
const OBJECT_BYTES_MAX: usize = 1 << 20;
/// Number of writes of any sort that fills a plan.
const WRITES_MAX: usize = 1024;
/// [`Plan::push`] accepts writes up to this multiple of the limits.
const OVERDRAFT: usize = 2;
/// Maximum number of Events in a plan. Events are best effort.
const EVENTS_MAX: usize = 1024;

/// The result of reconciling one key.
///
/// Its writes run concurrently, and any of them may fail or be dropped. A controller must
/// therefore derive the next plan from the snapshot, not from the previous plan.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    pub(crate) writes: Vec<Write>,
    pub(crate) events: Vec<Event>,
    pub(crate) requeue_delay: Option<Duration>,
    pub(crate) enqueued: Vec<Key>,
    /// Number and JSON size of the objects in `writes`.
    objects: usize,
    object_bytes: usize,
}

impl Plan {
    /// Returns whether the plan holds 500 creates and updates, 1 MiB of them, or 1,024 writes.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.has_reached(1)
    }

    fn has_reached(&self, multiple: usize) -> bool {
        self.objects >= OBJECTS_MAX * multiple
            || self.object_bytes >= OBJECT_BYTES_MAX * multiple
            || self.writes.len() >= WRITES_MAX * multiple
    }

    /// Adds writes until the plan is full. The rest of a lazy iterator is never built, so its
    /// length may come from user input.
    pub fn extend(&mut self, writes: impl IntoIterator<Item = Write>) {
        let mut writes = writes.into_iter();
        while !self.is_full()
            && let Some(write) = writes.next()
        {
            self.push(write);
        }
    }

    /// Adds a write, if there is one, even to a full plan. Meant for the few writes that must not
    /// wait, such as a status update. At twice the limits it is dropped.
    pub fn push(&mut self, write: impl Into<Option<Write>>) {
        let Some(write) = write.into().filter(|_| !self.has_reached(OVERDRAFT)) else { return };
        if let Some(size) = write.object_size() {
            self.objects += 1;
            self.object_bytes += size;
        }
        self.writes.push(write);
    }

    /// Records an Event on a best-effort basis.
    pub fn event(&mut self, event: Event) {
        if self.events.len() < EVENTS_MAX {
            self.events.push(event);
        }
    }

    /// Reconciles the key again after `delay` even if nothing changes, unless an earlier requeue
    /// is already set. Any delay is safe; one over a day is shortened to a day.
    pub fn requeue_after(&mut self, delay: Duration) {
        self.requeue_delay = Some(self.requeue_delay.map_or(delay, |existing| existing.min(delay)));
    }

    /// Enqueues a key of the same controller.
    pub fn enqueue(&mut self, key: Key) {
        self.enqueued.push(key);
    }

    /// Returns the planned writes.
    #[must_use]
    pub fn writes(&self) -> &[Write] {
        &self.writes
    }

    /// Returns the planned Events.
    #[must_use]
    pub fn events(&self) -> &[Event] {
        &self.events
    }

    /// Returns the delay set by [`Plan::requeue_after`].
    #[must_use]
    pub fn requeue_delay(&self) -> Option<Duration> {
        self.requeue_delay
    }
}

impl FromIterator<Write> for Plan {
    /// Takes writes until the plan is full, like [`Plan::extend`].
    fn from_iter<I: IntoIterator<Item = Write>>(writes: I) -> Self {
        let mut plan = Self::default();
        plan.extend(writes);
        plan
    }
}

impl From<Vec<Write>> for Plan {
    fn from(writes: Vec<Write>) -> Self {
        let mut plan = Self::default();
        writes.into_iter().for_each(|write| plan.push(write));
        plan
    }
}

impl From<Option<Write>> for Plan {
    fn from(write: Option<Write>) -> Self {
        write.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::resources::pods;

    fn create(bytes: usize) -> Write {
        let object = json!("a".repeat(bytes));
        Write::Create { resource: pods().clone(), namespace: String::new(), object }
    }

    #[test]
    fn endless_iterator_is_consumed_only_up_to_the_limits() {
        let bind =
            || Write::Bind { key: Key::new("", ""), uid: String::new(), node: String::new() };
        let cases: [(&dyn Fn() -> Write, usize); 3] =
            [(&|| create(1), OBJECTS_MAX), (&|| create(400_000), 3), (&bind, WRITES_MAX)];
        for (write, expected) in cases {
            let mut built = 0;
            let mut plan: Plan = std::iter::repeat_with(write).inspect(|_| built += 1).collect();
            assert_eq!((built, plan.writes.len(), plan.is_full()), (expected, expected, true));
            (0..3 * expected).for_each(|_| plan.push(write()));
            assert_eq!(plan.writes.len(), OVERDRAFT * expected);
        }
    }
}

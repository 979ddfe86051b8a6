//! Records the controllers' Events in the background, within limits.
//!
//! Events are best effort. They never delay other writes, and those over the limits are dropped.
//! Source: the spam filter of client-go's event recorder.

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep_until},
};

use super::fair_queue::FairQueue;
use crate::registry::{Event, Registry};

/// Capacity of the channel to the sink, which it drains continuously.
pub(super) const CHANNEL_EVENTS_MAX: usize = 4096;
/// Queued Events above which only namespaces with a short queue are admitted.
const QUEUED_MAX: usize = 2048;
/// Length of such a short queue, for `Normal` Events and for the rarer warnings.
const SHORT_QUEUE: [usize; 2] = [4, 64];
/// Queued Events above which all are dropped.
const QUEUED_HARD_MAX: usize = 4 * QUEUED_MAX;
/// Maximum concurrent writes, in total and per namespace.
const IN_FLIGHT_MAX: usize = 64;
const NAMESPACE_IN_FLIGHT_MAX: usize = 8;
/// Burst and refill interval for all Events together.
const TOTAL_RATE: (u32, Duration) = (2000, Duration::from_millis(10));
/// Burst and refill interval for the Events about one object with one reason.
const OBJECT_RATE: (u32, Duration) = (25, Duration::from_secs(300));
/// Number of objects whose rate is tracked. All are forgotten when there are more.
const TRACKED_OBJECTS_MAX: usize = 4096;

/// A token bucket, stored as the time at which it is full again.
#[derive(Clone, Copy, Debug)]
struct TokenBucket(Instant);

impl TokenBucket {
    /// Returns how long it takes until a token is available.
    fn delay(self, (burst, interval): (u32, Duration), now: Instant) -> Duration {
        self.0.saturating_duration_since(now).saturating_sub(interval * (burst - 1))
    }

    fn take(&mut self, (_, interval): (u32, Duration), now: Instant) {
        self.0 = self.0.max(now) + interval;
    }
}

/// The Events that wait to be written.
#[derive(Debug, Default)]
struct Pending {
    queue: FairQueue<Event>,
    object_rates: HashMap<String, TokenBucket>,
}

impl Pending {
    fn push(&mut self, event: Event, now: Instant) {
        let queued = self.queue.len();
        let is_short =
            self.queue.len_of(event.namespace()) < SHORT_QUEUE[usize::from(event.is_warning())];
        if queued >= QUEUED_HARD_MAX || queued >= QUEUED_MAX && !is_short {
            return;
        }
        if self.object_rates.len() >= TRACKED_OBJECTS_MAX {
            self.object_rates.clear();
        }
        let rate = self.object_rates.entry(event.series_key()).or_insert(TokenBucket(now));
        if rate.delay(OBJECT_RATE, now).is_zero() {
            rate.take(OBJECT_RATE, now);
            self.queue.push(&event.namespace().into(), event);
        }
    }
}

/// Records Events until all senders are dropped.
pub(super) async fn run(registry: Registry, mut events: mpsc::Receiver<Event>) {
    let (mut pending, mut total_rate) = (Pending::default(), TokenBucket(Instant::now()));
    let mut in_flight = FuturesUnordered::new();
    let mut writing: HashMap<Arc<str>, usize> = HashMap::new();
    let registry = &registry;
    loop {
        let now = Instant::now();
        while in_flight.len() < IN_FLIGHT_MAX
            && total_rate.delay(TOTAL_RATE, now).is_zero()
            && let Some(event) = pending.queue.pop(|namespace| {
                writing.get(namespace).is_none_or(|count| *count < NAMESPACE_IN_FLIGHT_MAX)
            })
        {
            total_rate.take(TOTAL_RATE, now);
            let namespace = Arc::<str>::from(event.namespace());
            *writing.entry(Arc::clone(&namespace)).or_default() += 1;
            in_flight.push(async move {
                // A panic has been logged, and loses only this Event.
                let record = std::panic::AssertUnwindSafe(Box::pin(registry.record_event(&event)));
                drop(record.catch_unwind().await);
                namespace
            });
        }
        let is_throttled = pending.queue.is_ready() && in_flight.len() < IN_FLIGHT_MAX;
        tokio::select! {
            event = events.recv() => match event {
                Some(event) => pending.push(event, Instant::now()),
                None => return,
            },
            Some(namespace) = in_flight.next() => {
                pending.queue.unpark(&namespace);
                if let Some(count) = writing.remove(&namespace).filter(|count| *count > 1) {
                    writing.insert(namespace, count - 1);
                }
            }
            () = sleep_until(now + total_rate.delay(TOTAL_RATE, now)), if is_throttled => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn event(namespace: &str, uid: usize, reason: &'static str) -> Event {
        let object = json!({ "metadata": { "namespace": namespace, "uid": uid.to_string() } });
        Event::normal(&object, "test", reason, String::new())
    }

    #[test]
    fn repeated_events_about_one_object_are_rate_limited() {
        let (mut pending, now) = (Pending::default(), Instant::now());
        (0..100).for_each(|_| pending.push(event("a", 0, "Repeated"), now));
        assert_eq!(pending.queue.len(), 25);
        pending.push(event("a", 0, "Other"), now);
        (0..100).for_each(|_| pending.push(event("a", 0, "Repeated"), now + OBJECT_RATE.1));
        assert_eq!(pending.queue.len(), 27);
    }

    #[test]
    fn flood_in_one_namespace_leaves_room_for_others() {
        let (mut pending, now) = (Pending::default(), Instant::now());
        (0..2 * QUEUED_MAX).for_each(|uid| pending.push(event("a", uid, "Flood"), now));
        pending.push(event("b", usize::MAX, "Single"), now);
        assert_eq!((pending.queue.len_of("a"), pending.queue.len_of("b")), (QUEUED_MAX, 1));
    }
}

//! Enforces a minimum read rate on clients.
//!
//! `Limits::write_stall_timeout` disconnects a client that reads nothing. A client that reads an
//! occasional byte could still hold a large response, and its share of the response memory budget,
//! indefinitely. Clients must therefore read at least `Limits::read_rate_bytes_min` per
//! `Limits::read_rate_window`, counting only time during which output is pending.
//!
//! Invariants:
//! - a client with no pending output is never too slow;
//! - pending time accumulates across interruptions, so well-timed small reads gain nothing;
//! - a client below the minimum rate is detected within one window of pending time.
//!
//! This module is pure: the caller supplies the current time.

use std::time::{Duration, Instant};

/// The minimum number of bytes to read per window of pending time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MinReadRate {
    pub(crate) window: Duration,
    pub(crate) bytes_min: usize,
}

/// Pending time and bytes consumed in the current window.
#[derive(Debug, Default)]
pub(crate) struct ReadRateTracker {
    waited: Duration,
    consumed: usize,
    /// Set while output is pending.
    pending_since: Option<Instant>,
}

impl ReadRateTracker {
    /// Records that the client read `consumed` bytes, and whether output is still pending.
    pub(crate) fn record(&mut self, now: Instant, consumed: usize, has_pending: bool) {
        self.consumed = self.consumed.saturating_add(consumed);
        self.waited = self.waited_until(now);
        self.pending_since = has_pending.then_some(now);
    }

    /// Returns whether the window has elapsed with too few bytes read. Starts a new window once the
    /// current one has elapsed.
    pub(crate) fn is_too_slow(&mut self, now: Instant, rate: MinReadRate) -> bool {
        if self.waited_until(now) < rate.window {
            return false;
        }
        let is_too_slow = self.consumed < rate.bytes_min;
        *self = Self { pending_since: self.pending_since.map(|_| now), ..Self::default() };
        is_too_slow
    }

    /// Returns when the current window ends if output stays pending.
    pub(crate) fn deadline(&self, rate: MinReadRate) -> Option<Instant> {
        self.pending_since?.checked_add(rate.window.saturating_sub(self.waited))
    }

    fn waited_until(&self, now: Instant) -> Duration {
        let current =
            self.pending_since.map_or(Duration::ZERO, |start| now.saturating_duration_since(start));
        self.waited + current
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const RATE: MinReadRate =
        MinReadRate { window: Duration::from_secs(120), bytes_min: 256 << 10 };

    /// Returns how long it takes to flag a client that reads `bytes` every `interval_s` seconds, or
    /// `None` if it is never flagged.
    fn seconds_until_too_slow(bytes: usize, interval_s: u64) -> Option<u64> {
        let start = Instant::now();
        let mut tracker = ReadRateTracker::default();
        tracker.record(start, 0, true);
        (1..100_000).find(|second| {
            let now = start + Duration::from_secs(*second);
            if second % interval_s == 0 {
                tracker.record(now, bytes, true);
            }
            tracker.is_too_slow(now, RATE)
        })
    }

    #[test]
    fn flags_trickling_clients_but_not_slow_links() {
        let cases = [
            ("nothing", 0, 1, Some(120)),
            ("a byte just before each stall timeout", 1, 59, Some(120)),
            ("a kilobyte per second", 1_000, 1, Some(120)),
            ("33.6 kbit/s", 4_200, 1, None),
            ("64 kbit/s", 8_000, 1, None),
            ("64 kbit/s in 50 s bursts, as caused by full buffers", 400_000, 50, None),
        ];
        for (name, bytes, interval_s, want) in cases {
            assert_eq!(seconds_until_too_slow(bytes, interval_s), want, "{name}");
        }
    }

    #[test]
    fn burst_does_not_carry_over_to_next_window() {
        let start = Instant::now();
        let time = |s| start + Duration::from_secs(s);
        let mut tracker = ReadRateTracker::default();
        tracker.record(time(0), 0, true);
        tracker.record(time(1), 1 << 30, true);
        assert!(!tracker.is_too_slow(time(120), RATE));
        assert!(!tracker.is_too_slow(time(239), RATE) && tracker.is_too_slow(time(240), RATE));
    }

    #[test]
    fn idle_client_is_never_too_slow() {
        let start = Instant::now();
        let mut tracker = ReadRateTracker::default();
        tracker.record(start, 10, false);
        assert_eq!(tracker.deadline(RATE), None);
        assert!(!tracker.is_too_slow(start + Duration::from_secs(1 << 30), RATE));
    }

    proptest! {
        /// For any read pattern, a full window of pending time with too few bytes is flagged.
        #[test]
        fn counts_only_pending_time(
            steps in prop::collection::vec((0_u64..50, 0_usize..200_000, any::<bool>()), 1..60),
        ) {
            let mut now = Instant::now();
            let (mut tracker, mut has_pending, mut waited, mut consumed) = (ReadRateTracker::default(), false, 0, 0);
            for (seconds, bytes, next_pending) in steps {
                now += Duration::from_secs(seconds);
                waited += if has_pending { seconds } else { 0 };
                consumed += bytes;
                tracker.record(now, bytes, next_pending);
                has_pending = next_pending;
                let window_elapsed = waited >= RATE.window.as_secs();
                let want = window_elapsed && consumed < RATE.bytes_min;
                prop_assert_eq!(tracker.is_too_slow(now, RATE), want);
                let deadline = now + RATE.window - Duration::from_secs(if window_elapsed { 0 } else { waited });
                prop_assert_eq!(tracker.deadline(RATE), has_pending.then_some(deadline));
                if window_elapsed {
                    (waited, consumed) = (0, 0);
                }
            }
        }
    }
}

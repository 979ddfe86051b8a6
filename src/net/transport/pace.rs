//! The least rate at which a client must take what waits for it.
//!
//! A client that takes nothing at all is ended by `Limits::write_stall_timeout`. One that takes a
//! byte now and then would hold a long answer, and its part of the memory for long answers, for as
//! long as it likes. Here only the time counts in which something waits for the client: over each
//! `Limits::read_rate_window` of it the client must take `Limits::read_rate_bytes_min`.
//!
//! Invariants:
//! - a client for which nothing waits is never too slow;
//! - waiting that is interrupted goes on where it was, so crumbs at the right moment gain no time;
//! - at less than the least rate, at most one window of waiting passes before the verdict.
//!
//! Pure: time comes in as an argument.

use std::time::{Duration, Instant};

/// What must be taken in how much time of waiting.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rate {
    pub(crate) window: Duration,
    pub(crate) bytes_min: usize,
}

/// How long something has waited in the present window, and what was taken meanwhile.
#[derive(Debug, Default)]
pub(crate) struct Pace {
    waited: Duration,
    consumed: usize,
    /// Set while something waits.
    pending_since: Option<Instant>,
}

impl Pace {
    /// The client took `taken` bytes, and now something waits for it or not.
    pub(crate) fn record(&mut self, now: Instant, consumed: usize, has_pending: bool) {
        self.consumed = self.consumed.saturating_add(consumed);
        self.waited = self.waited_until(now);
        self.pending_since = has_pending.then_some(now);
    }

    /// Whether the window is over and too little was taken in it. A window that was good enough is
    /// followed by another.
    pub(crate) fn is_too_slow(&mut self, now: Instant, rate: Rate) -> bool {
        if self.waited_until(now) < rate.window {
            return false;
        }
        let is_too_slow = self.consumed < rate.bytes_min;
        *self = Self { pending_since: self.pending_since.map(|_| now), ..Self::default() };
        is_too_slow
    }

    /// When [`Pace::is_too_slow`] has something to say, if the client goes on to wait.
    pub(crate) fn deadline(&self, rate: Rate) -> Option<Instant> {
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

    const RATE: Rate = Rate { window: Duration::from_secs(120), bytes_min: 256 << 10 };

    /// Seconds until a client is ended that takes `bytes` every `every_s` seconds while something
    /// waits; `None` where it never is.
    fn seconds_until_too_slow(bytes: usize, interval_s: u64) -> Option<u64> {
        let start = Instant::now();
        let mut pace = Pace::default();
        pace.record(start, 0, true);
        (1..100_000).find(|second| {
            let now = start + Duration::from_secs(*second);
            if second % interval_s == 0 {
                pace.record(now, bytes, true);
            }
            pace.is_too_slow(now, RATE)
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
            ("64 kbit/s in lumps of 50 s, as full buffers make them", 400_000, 50, None),
        ];
        for (name, bytes, interval_s, want) in cases {
            assert_eq!(seconds_until_too_slow(bytes, interval_s), want, "{name}");
        }
    }

    #[test]
    fn burst_does_not_carry_over_to_next_window() {
        let start = Instant::now();
        let time = |s| start + Duration::from_secs(s);
        let mut pace = Pace::default();
        pace.record(time(0), 0, true);
        pace.record(time(1), 1 << 30, true);
        assert!(!pace.is_too_slow(time(120), RATE));
        assert!(!pace.is_too_slow(time(239), RATE) && pace.is_too_slow(time(240), RATE));
    }

    #[test]
    fn idle_client_is_never_too_slow() {
        let start = Instant::now();
        let mut pace = Pace::default();
        pace.record(start, 10, false);
        assert_eq!(pace.deadline(RATE), None);
        assert!(!pace.is_too_slow(start + Duration::from_secs(1 << 30), RATE));
    }

    proptest! {
        /// Whatever the client does: no window of waiting passes without the bytes.
        #[test]
        fn counts_only_pending_time(
            steps in prop::collection::vec((0_u64..50, 0_usize..200_000, any::<bool>()), 1..60),
        ) {
            let mut now = Instant::now();
            let (mut pace, mut has_pending, mut waited, mut consumed) = (Pace::default(), false, 0, 0);
            for (seconds, bytes, next_pending) in steps {
                now += Duration::from_secs(seconds);
                waited += if has_pending { seconds } else { 0 };
                consumed += bytes;
                pace.record(now, bytes, next_pending);
                has_pending = next_pending;
                let window_elapsed = waited >= RATE.window.as_secs();
                let want = window_elapsed && consumed < RATE.bytes_min;
                prop_assert_eq!(pace.is_too_slow(now, RATE), want);
                let deadline = now + RATE.window - Duration::from_secs(if window_elapsed { 0 } else { waited });
                prop_assert_eq!(pace.deadline(RATE), has_pending.then_some(deadline));
                if window_elapsed {
                    (waited, consumed) = (0, 0);
                }
            }
        }
    }
}

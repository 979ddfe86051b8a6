//! Detects a link whose connections keep breaking.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// A link is unstable after this many breaks within [`WINDOW`]. One restart of the peer causes fewer,
/// even if each lane notices it at another time.
const BREAKS_MIN: usize = 5;
const WINDOW: Duration = Duration::from_secs(15);
/// Connections that break within this time count as one break.
const BREAK_TIME: Duration = Duration::from_millis(500);

/// When established connections to a peer last broke, oldest first. Timeouts do not count.
#[derive(Debug, Default)]
pub(crate) struct Breaks(Mutex<[Option<Instant>; BREAKS_MIN]>);

impl Breaks {
    pub(crate) fn record(&self, now: Instant) {
        let mut times = self.0.lock();
        if times[BREAKS_MIN - 1].is_none_or(|last| now - last >= BREAK_TIME) {
            times[0] = Some(now);
            times.rotate_left(1);
        }
    }

    /// Returns whether any break is recent enough to count.
    pub(crate) fn has_any(&self, now: Instant) -> bool {
        self.0.lock()[BREAKS_MIN - 1].is_some_and(|last| now - last < WINDOW)
    }

    /// Returns when the breaks that make the link unstable began, or `None` if it is stable.
    pub(crate) fn unstable_since(&self, now: Instant) -> Option<Instant> {
        self.0.lock()[0].filter(|first| now - *first < WINDOW)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_separate_and_recent_breaks_make_a_link_unstable() {
        let cases: [(&[u64], u64, bool); 5] = [
            (&[0, 1_000, 2_000, 3_000], 4_000, false),
            (&[0, 1, 2, 3, 4, 5, 499], 500, false),
            (&[0, 500, 1_000, 1_500, 2_000], 14_999, true),
            (&[0, 500, 1_000, 1_500, 2_000], 15_000, false),
            (&[0, 500, 1_000, 1_500, 2_000, 15_000], 15_000, true),
        ];
        let start = Instant::now();
        let at = |ms: u64| start + Duration::from_millis(ms);
        for (times_ms, now_ms, want) in cases {
            let breaks = Breaks::default();
            times_ms.iter().for_each(|ms| breaks.record(at(*ms)));
            assert_eq!(breaks.unstable_since(at(now_ms)).is_some(), want, "{times_ms:?} {now_ms}");
        }
    }
}

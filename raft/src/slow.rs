//! Which slow steps are worth a log line: the first, then at most one a second.
//!
//! Pure: the clock comes in. A member that is slow at everything must not become slower by
//! writing about it.

use std::time::Duration;

use tokio::time::Instant;

/// Least time between two lines.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// Watches how long one kind of step takes.
#[derive(Clone, Debug)]
pub struct SlowLogLimiter {
    limit: Duration,
    last_logged: Option<Instant>,
    suppressed: u64,
}

impl SlowLogLimiter {
    /// Steps are slow that take longer than `limit`.
    #[must_use]
    pub fn new(limit: Duration) -> Self {
        Self { limit, last_logged: None, suppressed: 0 }
    }

    /// The time above which a step is slow.
    #[must_use]
    pub fn limit(&self) -> Duration {
        self.limit
    }

    /// Judges a step that took `took` and ended at `now`: `Some` if a line should say so, with
    /// the number of slow steps since the last line that went unsaid.
    pub fn observe(&mut self, took: Duration, now: Instant) -> Option<u64> {
        if took <= self.limit {
            return None;
        }
        if self.last_logged.is_some_and(|last| now.duration_since(last) < LOG_INTERVAL) {
            self.suppressed += 1;
            return None;
        }
        self.last_logged = Some(now);
        Some(std::mem::take(&mut self.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_once_per_second_and_counts_suppressed() {
        let ms = Duration::from_millis;
        let start = Instant::now();
        let mut slow = SlowLogLimiter::new(ms(100));
        let cases = [
            (100, 0, None),
            (101, 0, Some(0)),
            (500, 10, None),
            (500, 999, None),
            (50, 1000, None),
            (101, 1000, Some(2)),
            (101, 2500, Some(0)),
        ];
        for (took, offset, want) in cases {
            assert_eq!(
                slow.observe(ms(took), start + ms(offset)),
                want,
                "{took} ms at {offset} ms"
            );
        }
    }
}

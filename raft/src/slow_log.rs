//! Rate-limits log messages about slow operations to one per second.
//!
//! This keeps logging from further slowing an overloaded member. The caller supplies the time.

use std::time::Duration;

use tokio::time::Instant;

/// Minimum interval between log messages.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// Decides when to log slow operations of one kind.
#[derive(Clone, Debug)]
pub struct SlowLogLimiter {
    limit: Duration,
    last_logged: Option<Instant>,
    suppressed: u64,
}

impl SlowLogLimiter {
    /// Creates a limiter that treats durations above `limit` as slow.
    #[must_use]
    pub fn new(limit: Duration) -> Self {
        Self { limit, last_logged: None, suppressed: 0 }
    }

    /// Returns the threshold above which an operation is slow.
    #[must_use]
    pub fn limit(&self) -> Duration {
        self.limit
    }

    /// Records an operation that finished at `now`. If it should be logged, returns the number of
    /// slow operations suppressed since the last message.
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

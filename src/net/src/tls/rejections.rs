//! Rate-limits logging of rejected connections, which unauthenticated clients can trigger.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Minimum interval between log lines.
const LOG_INTERVAL: Duration = Duration::from_secs(1);

/// Counts the rejections since the last log line.
#[derive(Debug, Default)]
pub(super) struct Rejections(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    unlogged: u64,
    last_logged: Option<Instant>,
}

impl Rejections {
    /// Records a rejection. If a log line is due, returns the count since the previous line.
    pub(super) fn record(&self, now: Instant) -> Option<u64> {
        let mut state = self.0.lock();
        state.unlogged += 1;
        let is_due = state
            .last_logged
            .is_none_or(|last| now.saturating_duration_since(last) >= LOG_INTERVAL);
        if !is_due {
            return None;
        }
        state.last_logged = Some(now);
        Some(std::mem::take(&mut state.unlogged))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn logs_once_per_second_with_count() {
        let (rejections, start) = (Rejections::default(), Instant::now());
        let record_at = |ms| rejections.record(start + Duration::from_millis(ms));
        assert_eq!(
            [record_at(0), record_at(1), record_at(999), record_at(1_000), record_at(5_000)],
            [Some(1), None, None, Some(3), Some(1)]
        );
    }
}

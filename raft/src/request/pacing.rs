//! Decides when the proposer may start its next round.
//!
//! Normally it waits for the previous one, so that all writes of the meantime share a sync and a
//! message. If rounds wait for a distant voter instead, that would cost each write a second round trip.

use std::{collections::VecDeque, time::Duration};

use tokio::time::Instant;

/// Rounds per round trip to a distant voter, which a write waits half of on average.
const ROUNDS_PER_ROUND_TRIP: u32 = 24;
/// A round that takes this many round trips is held up by something else, such as the bandwidth.
const ROUND_TRIPS_MAX: u32 = 4;
/// Limits of the batches in flight beyond which no further round starts.
const BATCHES_MAX: usize = 256;
const BYTES_MAX: usize = 1 << 20;

/// The batches in flight.
#[derive(Debug, Default)]
pub(super) struct Pacing {
    /// When each was started, and its size, oldest first.
    batches: VecDeque<(Instant, usize)>,
    /// How long the last one took.
    last_time: Duration,
}

impl Pacing {
    pub(super) fn start(&mut self, now: Instant, bytes: usize) {
        self.batches.push_back((now, bytes));
    }

    /// Notes that only the newest `count` batches are still in flight.
    pub(super) fn keep_newest(&mut self, count: usize, now: Instant) {
        if let Some((started, _)) =
            self.batches.drain(..self.batches.len().saturating_sub(count)).next_back()
        {
            self.last_time = now - started;
        }
    }

    /// Returns when a round may overlap those in flight, or `None` if it must wait for one of them.
    /// `distance` is the round trip to the nearest voter that is distant, or zero.
    pub(super) fn next_round(&self, distance: Duration, now: Instant) -> Option<Instant> {
        let ((oldest, _), (newest, _)) = self.batches.front().zip(self.batches.back())?;
        let may_overlap = self.last_time >= distance / 2
            && now - *oldest < ROUND_TRIPS_MAX * distance
            && self.batches.len() < BATCHES_MAX
            && self.batches.iter().map(|(_, bytes)| bytes).sum::<usize>() < BYTES_MAX;
        may_overlap.then(|| *newest + distance / ROUNDS_PER_ROUND_TRIP)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rounds_overlap_only_while_they_wait_for_a_distant_voter() {
        let (start, ms) = (Instant::now(), Duration::from_millis(1));
        for (distance, last_time, age, bytes, want) in [
            (48, 50, 0, 100, Some(2)),
            (0, 50, 0, 100, None),
            (48, 3, 0, 100, None),
            (48, 50, 200, 100, None),
            (48, 50, 0, BYTES_MAX, None),
        ] {
            let (mut pacing, now) = (Pacing::default(), start + last_time * ms);
            pacing.start(start, 1);
            pacing.keep_newest(0, now);
            pacing.start(now, bytes);
            let next = pacing.next_round(distance * ms, now + age * ms);
            assert_eq!(
                next,
                want.map(|delay: u32| now + delay * ms),
                "{distance} {last_time} {age}"
            );
        }
    }
}

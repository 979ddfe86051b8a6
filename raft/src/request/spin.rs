//! Adaptive busy-polling for a single sequential client.
//!
//! A client that waits for each response leaves the member idle for tens of microseconds at a time.
//! Waking a sleeping CPU takes about as long again, especially in a virtual machine, and costs up
//! to a quarter of a put's latency. The consensus thread therefore polls for the next request, but:
//!
//! - only after several consecutive single requests that each closely followed the previous
//!   response; one slow request resets the count;
//! - for at most [`Config::spin`](crate::Config::spin) at a time;
//! - only as the sole voter, since network latency dominates otherwise.
//!
//! The caller supplies the time.

use std::time::Duration;

use tokio::time::Instant;

/// Number of consecutive quick rounds required before polling starts.
const QUICK_ROUNDS: u32 = 8;

/// Decides whether to busy-poll.
#[derive(Debug)]
pub(crate) struct Spin {
    limit: Duration,
    /// Consecutive single-command rounds that closely followed the previous response.
    quick_rounds: u32,
    /// When the last round completed, if no other was in flight.
    finished_at: Option<Instant>,
}

impl Spin {
    /// Polls for at most `limit` at a time. Zero disables polling.
    pub(crate) fn new(limit: Duration) -> Self {
        Self { limit, quick_rounds: 0, finished_at: None }
    }

    /// Records the start of a round.
    pub(crate) fn round_started(&mut self, commands: usize, now: Instant) {
        let is_quick = commands == 1 && self.is_within_gap(now);
        self.quick_rounds = if is_quick { self.quick_rounds.saturating_add(1) } else { 0 };
        self.finished_at = None;
    }

    /// Records the end of a round. `is_idle` means that this member is the sole voter and has
    /// nothing else in flight.
    pub(crate) fn round_finished(&mut self, is_idle: bool, now: Instant) {
        self.finished_at = is_idle.then_some(now);
    }

    /// Returns whether to poll for the next request instead of sleeping.
    pub(crate) fn should_spin(&self, now: Instant) -> bool {
        !self.limit.is_zero() && self.quick_rounds >= QUICK_ROUNDS && self.is_within_gap(now)
    }

    fn is_within_gap(&self, now: Instant) -> bool {
        self.finished_at
            .is_some_and(|finished| now.saturating_duration_since(finished) <= self.limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn us(us: u64) -> Duration {
        Duration::from_micros(us)
    }

    /// Replays `rounds` of (commands, delay since the last response) and counts those followed by
    /// polling.
    fn count_spins(spin: &mut Spin, now: &mut Instant, rounds: &[(usize, Duration)]) -> usize {
        let spinning = rounds.iter().filter(|(commands, gap)| {
            *now += *gap;
            spin.round_started(*commands, *now);
            *now += us(150);
            spin.round_finished(true, *now);
            spin.should_spin(*now)
        });
        spinning.count()
    }

    #[test]
    fn spins_only_for_single_fast_client() {
        let quick = (1, us(60));
        type Rounds = Vec<(usize, Duration)>;
        let cases: [(&str, Rounds, usize); 5] = [
            ("single client", vec![quick; 20], 12),
            ("slow client", vec![(1, us(300)); 20], 0),
            ("concurrent clients", vec![(2, us(10)); 20], 0),
            ("occasional concurrency", [vec![quick; 7], vec![(2, us(9))]].concat().repeat(5), 0),
            (
                "a pause in between",
                [vec![quick; 12], vec![(1, us(900))], vec![quick; 4]].concat(),
                4,
            ),
        ];
        for (name, rounds, want) in cases {
            let mut now = Instant::now();
            assert_eq!(count_spins(&mut Spin::new(us(200)), &mut now, &rounds), want, "{name}");
            assert_eq!(count_spins(&mut Spin::new(us(0)), &mut now, &rounds), 0, "{name}");
        }
    }

    #[test]
    fn spinning_stops_at_limit_or_next_round() {
        let (mut spin, mut now) = (Spin::new(us(200)), Instant::now());
        assert_eq!(count_spins(&mut spin, &mut now, &[(1, us(50)); 9]), 1);
        assert!(spin.should_spin(now + us(200)));
        assert!(!spin.should_spin(now + us(200) + us(1)));
        spin.round_started(1, now + us(20));
        assert!(!spin.should_spin(now + us(20)), "a round is in flight");
        // There are other voters, or another round is in flight.
        spin.round_finished(false, now + us(90));
        assert!(!spin.should_spin(now + us(90)));
    }
}

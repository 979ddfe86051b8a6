//! Staying awake for a lone client that comes back at once.
//!
//! A client that waits for each answer before its next request leaves the member with nothing to do
//! for a few dozen microseconds at a time. A processor that goes to sleep in them needs as long again
//! to wake up, above all in a virtual machine: up to a quarter of a put. So the consensus thread keeps
//! looking for the next request instead, but only while that pays:
//!
//! - only after several requests in a row that each came alone and soon enough after the answer before;
//!   a client that once takes longer has to show it again;
//! - never longer than [`Config::spin`](crate::Config::spin) at a time;
//! - only as the sole voter: others wait for the network anyway.
//!
//! Pure: time comes in as an argument.

use std::time::Duration;

use tokio::time::Instant;

/// Requests in a row that must have come soon enough.
const QUICK_ROUNDS: u32 = 8;

/// Whether to stay awake.
#[derive(Debug)]
pub(crate) struct Spin {
    limit: Duration,
    /// Rounds in a row of a single command that came soon after the answer before.
    quick_rounds: u32,
    /// When the last round was answered, if it was the only one under way.
    finished_at: Option<Instant>,
}

impl Spin {
    /// Stays awake for the `longest` time at most; never if that is zero.
    pub(crate) fn new(limit: Duration) -> Self {
        Self { limit, quick_rounds: 0, finished_at: None }
    }

    /// A round of so many commands begins.
    pub(crate) fn round_started(&mut self, commands: usize, now: Instant) {
        let is_quick = commands == 1 && self.is_within_gap(now);
        self.quick_rounds = if is_quick { self.quick_rounds.saturating_add(1) } else { 0 };
        self.finished_at = None;
    }

    /// A round was answered; `is_alone` where this member is the sole voter and nothing else is under
    /// way.
    pub(crate) fn round_finished(&mut self, is_idle: bool, now: Instant) {
        self.finished_at = is_idle.then_some(now);
    }

    /// Whether to look for the next request rather than sleep.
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

    /// Plays `rounds` of (commands, time from the answer before) and tells after how many of their
    /// answers the thread stays awake.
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
            ("a lone client", vec![quick; 20], 12),
            ("one that thinks for a while", vec![(1, us(300)); 20], 0),
            ("many", vec![(2, us(10)); 20], 0),
            (
                "two that meet now and then",
                [vec![quick; 7], vec![(2, us(9))]].concat().repeat(5),
                0,
            ),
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
        assert!(!spin.should_spin(now + us(20)), "there is something to do");
        // Others vote, or something else is under way.
        spin.round_finished(false, now + us(90));
        assert!(!spin.should_spin(now + us(90)));
    }
}

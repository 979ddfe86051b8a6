//! Detects links whose connections keep breaking, and makes a leader behind them step aside.
//!
//! Such a link carries enough heartbeats to prevent an election, but no large entry. A leadership
//! transfer cannot help, because its target must have the whole log. The leader falls silent instead,
//! which the other members cannot tell from a partition.

use std::{sync::atomic::Ordering, time::Duration};

use openraft::{LogIdOptionExt, RaftMetrics, async_runtime::WatchReceiver};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::{
    lifecycle::Raft,
    peer::network::Network,
    types::{TypeConfig, voters},
};

/// A link is unstable after this many breaks within [`WINDOW`]. One restart of the peer causes fewer,
/// even if each lane notices it at another time.
const BREAKS_MIN: usize = 5;
const WINDOW: Duration = Duration::from_secs(15);
/// Connections that break within this time count as one break.
const BREAK_TIME: Duration = Duration::from_millis(500);
/// How long a leader stays silent at most: enough for its lease to end, and for a split vote.
const SILENT_ELECTION_TIMEOUTS: u32 = 5;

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

    /// Returns when the breaks that make the link unstable began, or `None` if it is stable.
    pub(crate) fn unstable_since(&self, now: Instant) -> Option<Instant> {
        self.0.lock()[0].filter(|first| now - *first < WINDOW)
    }
}

/// Silences this member whenever it leads, has unstable links to enough voters to elect another, and
/// they hold up its entries or heartbeats. Runs until dropped.
pub(crate) async fn step_aside(raft: Raft, network: Network, election_timeout: Duration) {
    let (counters, node_id) = (&network.dialer().counters, network.dialer().node_id);
    let (interval, silence) = (election_timeout / 2, SILENT_ELECTION_TIMEOUTS * election_timeout);
    let mut last_index = None;
    let mut must_step_aside = |metrics: &RaftMetrics<TypeConfig>| {
        let previous_index = std::mem::replace(&mut last_index, metrics.last_log_index);
        // A proxy that ends every connection after a few seconds must not cause elections.
        let is_held_up = metrics.local_committed.index() < previous_index
            || counters.since_quorum(metrics) > interval;
        let voters = voters(metrics.membership_config.membership());
        let elected_at = *counters.leader_changed_at.lock();
        let unstable = voters.iter().filter(|id| {
            **id != node_id
                && counters.peers.get(**id).breaks.unstable_since(Instant::now()) > Some(elected_at)
        });
        metrics.current_leader == Some(node_id) && is_held_up && 2 * unstable.count() > voters.len()
    };
    loop {
        sleep(interval).await;
        if !must_step_aside(&raft.metrics().borrow_watched()) {
            continue;
        }
        tracing::warn!(
            ?silence,
            "connections to a majority of the voters keep breaking; pausing heartbeats so that they \
             elect another leader; check this member's network"
        );
        *counters.stepped_aside_at.lock() = Some(Instant::now());
        counters.is_silent.store(true, Ordering::Relaxed);
        let is_replaced = |metrics: &RaftMetrics<TypeConfig>| {
            metrics.current_leader.is_some_and(|id| id != node_id)
        };
        let replaced = raft.wait(Some(silence)).metrics(is_replaced, "another leader").await;
        counters.is_silent.store(false, Ordering::Relaxed);
        // If no other member could be elected, a poor leader is better than none.
        if replaced.is_err() {
            sleep(3 * silence).await;
        }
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

//! Makes a leader step aside if the connections on its links keep breaking, or if they are too slow
//! for a transfer or for its lease.
//!
//! Such a link carries enough heartbeats to prevent an election, but no large entry. A leadership
//! transfer cannot help, because its target must have the whole log. The leader falls silent instead,
//! which the other members cannot tell from a partition.

use std::{collections::BTreeMap, sync::atomic::Ordering, time::Duration};

use openraft::{LogIdOptionExt, RaftMetrics, async_runtime::WatchReceiver};
use tokio::time::{Instant, sleep};

use crate::{
    lifecycle::Raft,
    peer::network::Network,
    types::{TypeConfig, voters},
};

/// How long a leader stays silent at most: enough for its lease to end, and for a split vote.
const SILENT_ELECTION_TIMEOUTS: u32 = 5;
/// A commit is slow if it takes this long, and twice as long as a probe of a quorum.
const SLOW_COMMIT_MIN: Duration = Duration::from_millis(100);
/// A voter is stuck if it lacks entries and has received none in this many samples, and a leader if
/// all responses were late for as long.
const STUCK_SAMPLES_MIN: u32 = 4;

/// Silences this member whenever it leads, has unstable links to enough voters to elect another, and
/// they hold up its commits, its heartbeats or one of those voters. Does the same if their responses keep
/// coming too late to count, and whenever it has abandoned its term.
/// Also samples whether its writes are held up. Runs until dropped.
pub(crate) async fn step_aside(raft: Raft, network: Network, election_timeout: Duration) {
    let (counters, node_id) = (&network.dialer().counters, network.dialer().node_id);
    let (interval, silence) = (election_timeout / 2, SILENT_ELECTION_TIMEOUTS * election_timeout);
    let (mut last_index, mut behind) = (None, BTreeMap::<_, u32>::new());
    let mut late_samples = 0;
    let mut must_step_aside = |metrics: &RaftMetrics<TypeConfig>| {
        let previous_index = std::mem::replace(&mut last_index, metrics.last_log_index);
        let longest_commit = std::mem::take(&mut *counters.longest_commit.lock());
        let (were_behind, was_late) =
            (std::mem::take(&mut behind), std::mem::take(&mut late_samples));
        if metrics.current_leader != Some(node_id) {
            counters.held_up.clear();
            return false;
        }
        // A proxy that ends every connection after a few seconds must cause no elections.
        let is_held_up = metrics.local_committed.index() < previous_index
            || counters.since_quorum(metrics) > interval;
        let voters = voters(metrics.membership_config.membership());
        let elected_at = *counters.leader_changed_at.lock();
        let unstable = voters.iter().filter(|id| {
            **id != node_id
                && counters.peers.get(**id).breaks.unstable_since(Instant::now()) > Some(elected_at)
        });
        // A large entry may reach a quorum by chance, and never the rest. The wait for a snapshot does
        // not count, because any leader takes long to send one.
        for (id, matched) in metrics.replication.iter().flatten() {
            if (metrics.purged.index()..previous_index).contains(&matched.index()) {
                let key = (*id, matched.index());
                behind.insert(
                    key,
                    were_behind.get(&key).map_or(1, |samples| samples.saturating_add(1)),
                );
            }
        }
        let has_stuck_voter = behind.iter().any(|((id, _), samples)| {
            *samples >= STUCK_SAMPLES_MIN && unstable.clone().any(|it| it == id)
        });
        let unstable = unstable.count();
        let round_trip = counters.quorum_round_trips.shortest().unwrap_or_default();
        let is_slow = longest_commit > SLOW_COMMIT_MIN.max(2 * round_trip);
        // A break loses the writes that are being forwarded, which the leader does not see.
        let loses_writes = !longest_commit.is_zero() && 2 * unstable >= voters.len();
        counters.held_up.record(is_held_up || is_slow || loses_writes);
        // Its heartbeats still arrive, so the voters hold no election, but it accepts no writes.
        let late = voters.iter().filter(|id| {
            let late_at = *counters.peers.get(**id).late_heartbeat_at.lock();
            late_at.is_some_and(|at| at.elapsed() < 2 * election_timeout)
        });
        if counters.since_quorum(metrics) > 2 * election_timeout && 2 * late.count() > voters.len()
        {
            late_samples = was_late + 1;
        }
        counters.abandoned_term.swap(0, Ordering::Relaxed) == metrics.current_term
            || late_samples >= STUCK_SAMPLES_MIN
            || (is_held_up || has_stuck_voter) && 2 * unstable > voters.len()
    };
    loop {
        sleep(interval).await;
        if !must_step_aside(&raft.metrics().borrow_watched()) {
            continue;
        }
        tracing::warn!(
            ?silence,
            "connections to a majority of the voters keep breaking or are too slow; pausing heartbeats \
             so that they elect another leader; check this member's network"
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
            continue;
        }
        // The new leader may share this member's links. The two have the longest logs, and would take
        // turns. This member campaigns again as soon as the others fail to elect anyone.
        raft.runtime_config().elect(false);
        let is_led = || {
            let leader = raft.metrics().borrow_watched().current_leader.filter(|id| *id != node_id);
            leader.is_some_and(|id| counters.peers.get(id).leader_silence() < 3 * election_timeout)
        };
        let (until, mut was_led) = (Instant::now() + 3 * silence, true);
        // One sample may fall into an election.
        while Instant::now() < until && (std::mem::replace(&mut was_led, is_led()) || was_led) {
            sleep(interval).await;
        }
        raft.runtime_config().elect(true);
        counters.held_up.clear();
    }
}

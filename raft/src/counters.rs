//! Counters behind a member's metrics.

use std::{
    sync::atomic::{AtomicBool, AtomicU64},
    time::Duration,
};

use openraft::{Instant as _, RaftMetrics};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    metrics::{Histogram, Latencies, LogMetrics, Peers, RecentFlags, RecentTimes},
    types::{NodeId, TypeConfig},
};

/// A link test that a possible successor has failed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct FailedLinkTest {
    pub(crate) leader: NodeId,
    pub(crate) at: Instant,
    /// How long the leader must be silent before that member campaigns.
    pub(crate) silence_min: Duration,
}

/// For how long a failed link test counts. The leader goes on to test the other voters, and tries a transfer.
const FAILED_TEST_AGE_MAX: Duration = Duration::from_secs(15);
/// How often the proposer checks deadlines and retries rejected batches.
pub(crate) const TICK: Duration = Duration::from_millis(20);
/// How long a member that has stepped aside says so. Its links may look good unless it leads.
const STEPPED_ASIDE_TIME: Duration = Duration::from_secs(1_200);

/// Counters and histograms shared by a member's tasks.
#[derive(Debug)]
pub(crate) struct Counters {
    pub(crate) proposals_failed: AtomicU64,
    pub(crate) read_rounds: AtomicU64,
    pub(crate) batches: AtomicU64,
    pub(crate) forwarded: AtomicU64,
    pub(crate) leader_changes: AtomicU64,
    /// When this member last learned of a new leader, which may be itself.
    pub(crate) leader_changed_at: Mutex<Instant>,
    pub(crate) snapshots_sent: AtomicU64,
    pub(crate) snapshots_received: AtomicU64,
    pub(crate) peer_bytes_sent: AtomicU64,
    pub(crate) peer_bytes_received: AtomicU64,
    pub(crate) peers_rejected: AtomicU64,
    pub(crate) commit: Histogram,
    pub(crate) apply: Histogram,
    pub(crate) slow_applies: AtomicU64,
    pub(crate) batch_commands: Histogram,
    pub(crate) slow_reads: AtomicU64,
    pub(crate) failed_reads: AtomicU64,
    pub(crate) peers: Peers,
    /// How long it took a quorum to answer this member's probes.
    pub(crate) quorum_round_trips: RecentTimes,
    /// The round trip to the nearest of the distant voters that respond, or zero.
    pub(crate) distance: Mutex<Duration>,
    /// While set, this member sends no heartbeats, entries, snapshots or vote requests.
    pub(crate) is_silent: AtomicBool,
    /// When it last gave up leadership because of its links.
    pub(crate) stepped_aside_at: Mutex<Option<Instant>>,
    /// Its last link test for a leader, if that has failed.
    pub(crate) failed_link_test: Mutex<Option<FailedLinkTest>>,
    /// The term in which it is asked to fall silent, or 0.
    pub(crate) abandoned_term: AtomicU64,
    /// The longest commit since the leader last sampled it.
    pub(crate) longest_commit: Mutex<Duration>,
    /// In which of those samples writes were held up.
    pub(crate) held_up: RecentFlags,
    /// The last call of [`Counters::blocked_time`], and its result.
    blocked: Mutex<(Instant, Duration)>,
}

impl Counters {
    /// Returns whether this member lets the others campaign first, because it has just failed a link test.
    /// A neighbor of a leader that steps aside would otherwise win, with the longest log and the same links.
    pub(crate) fn yields_election(&self) -> bool {
        self.failed_link_test.lock().is_some_and(|it| {
            it.at.elapsed() < FAILED_TEST_AGE_MAX
                && self.peers.get(it.leader).leader_silence() < it.silence_min
        })
    }

    /// Returns for how long the consensus thread has been blocked since the start. The proposer calls
    /// it on every tick, and the excess of any longer gap counts.
    pub(crate) fn blocked_time(&self) -> Duration {
        let (now, (called_at, total)) = (Instant::now(), &mut *self.blocked.lock());
        *total += (now - std::mem::replace(called_at, now)).saturating_sub(TICK + TICK / 4);
        *total
    }

    /// Returns the time since this member, as the leader, last heard from a quorum.
    pub(crate) fn since_quorum(&self, metrics: &RaftMetrics<TypeConfig>) -> Duration {
        match metrics.last_quorum_acked {
            Some(acked) => acked.elapsed(),
            // No heartbeat is acknowledged yet, so the election was the last contact with a quorum.
            None => self.leader_changed_at.lock().elapsed(),
        }
    }

    pub(crate) fn latencies(&self, log: &LogMetrics) -> Latencies {
        Latencies {
            sync_time: log.recent_syncs.shortest(),
            quorum_round_trip: self.quorum_round_trips.shortest(),
            has_stepped_aside: self
                .stepped_aside_at
                .lock()
                .is_some_and(|at| at.elapsed() < STEPPED_ASIDE_TIME),
        }
    }
}

impl Default for Counters {
    fn default() -> Self {
        #[expect(clippy::declare_interior_mutable_const, reason = "copied for each counter")]
        const ZERO: AtomicU64 = AtomicU64::new(0);
        Self {
            proposals_failed: ZERO,
            read_rounds: ZERO,
            batches: ZERO,
            forwarded: ZERO,
            leader_changes: ZERO,
            leader_changed_at: Mutex::new(Instant::now()),
            snapshots_sent: ZERO,
            snapshots_received: ZERO,
            peer_bytes_sent: ZERO,
            peer_bytes_received: ZERO,
            peers_rejected: ZERO,
            commit: Histogram::for_durations(Duration::from_micros(125), 17),
            apply: Histogram::for_durations(Duration::from_micros(10), 20),
            slow_applies: ZERO,
            batch_commands: Histogram::new(1, 13),
            slow_reads: ZERO,
            failed_reads: ZERO,
            peers: Peers::default(),
            quorum_round_trips: RecentTimes::default(),
            distance: Mutex::default(),
            is_silent: false.into(),
            stepped_aside_at: Mutex::default(),
            failed_link_test: Mutex::default(),
            abandoned_term: ZERO,
            longest_commit: Mutex::default(),
            held_up: RecentFlags::default(),
            blocked: Mutex::new((Instant::now(), Duration::ZERO)),
        }
    }
}

//! Leadership transfers before a shutdown, which spares the cluster an election timeout, and away
//! from a slow member.

use std::{cmp::Reverse, time::Duration};

use tokio::time::Instant;
use tripod_raft::{LinkTest, MemberStatus, RaftNode, Status};

use super::Member;
use crate::centers::{
    member::{
        durability::lagging_ack_set, layout::SharedLayout, reachability::keeping_remote_site,
    },
    rules::preference::rank,
};

/// Interval between the leader's comparisons with the other voters.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Delay after a failed handover, which has paused the writes.
const RETRY_BACKOFF: Duration = Duration::from_secs(3);
/// How long round trips to the former quorum may be reported after the voters have changed.
const SETTLING_TIME: Duration = Duration::from_secs(10);
/// Links that pass their test in less than this are good enough.
const POOR_LINK_TIME_MIN: Duration = Duration::from_millis(150);
/// The delay between link tests grows to this while writes stay held up.
const LINK_TEST_DELAY_MAX: Duration = Duration::from_secs(60);
/// How many tests in a row a successor must pass, since a lossy link passes some.
const SUCCESSOR_TESTS: usize = 3;
/// For how long the leader's traffic is remembered. Send buffers take seconds of it at once.
const TRAFFIC_AGE_MAX: Duration = Duration::from_secs(9);
/// How often a member may step aside after a link test, and in which time. If all links are erratic,
/// a successor may look better by chance. The leader preference returns less often than this.
const STEPS_ASIDE_MAX: (usize, Duration) = (3, Duration::from_secs(3_600));

/// Hands leadership over whenever this member's disk or link is much slower than another voter's. Runs
/// until the member stops.
pub(super) async fn hand_over_if_slow(node: RaftNode, layout: SharedLayout) {
    let (mut voters, mut changed_at) = (0, Instant::now());
    let (mut schedule, mut traffic) = (LinkTestSchedule::default(), Traffic::default());
    // A lag that comes and goes must not reset the delay between tests.
    let (mut lagged_at, mut was_held_up) = (None, false);
    while !node.is_stopped() {
        tokio::time::sleep(CHECK_INTERVAL).await;
        traffic.record(node.sent_bytes(), Instant::now());
        let (is_held_up, ack_set) = (node.is_held_up(), lagging_ack_set(&node));
        // The quorum has a test of its own, since every voter may be slow to reach the remote site.
        let step_aside = async |also| {
            step_aside_if_poorly_linked(&node, &layout, &traffic, also).await.is_some()
        };
        lagged_at = (!ack_set.is_empty()).then(Instant::now).or(lagged_at);
        let has_lagged = lagged_at.is_some_and(|at| at.elapsed() < SETTLING_TIME);
        // The delay that a lagging remote site has built up must not postpone the quorum's first test.
        if !std::mem::replace(&mut was_held_up, is_held_up) && is_held_up {
            schedule.tests = None;
        }
        if schedule.is_due(is_held_up || has_lagged, Instant::now())
            && (is_held_up && step_aside(&[]).await
                || !ack_set.is_empty() && step_aside(&ack_set).await)
        {
            schedule.steps_aside.push(Instant::now());
            if schedule.steps_aside.len() == STEPS_ASIDE_MAX.0 {
                tracing::warn!(
                    "link tests have caused three handovers in an hour, and pause for the rest of \
                     it; repair this member's network, and use `etcdctl move-leader` meanwhile"
                );
            }
            tokio::time::sleep(RETRY_BACKOFF).await;
        }
        let status = node.status();
        let count = status.members.values().filter(|member| !member.is_learner).count();
        if std::mem::replace(&mut voters, count) != count {
            changed_at = Instant::now();
        }
        let has_slow_link =
            changed_at.elapsed() >= SETTLING_TIME && status.has_slow_link(status.node_id);
        let has_slow_disk = status.has_slow_disk(status.node_id);
        let is_slow = has_slow_disk || has_slow_link;
        if status.leader != Some(status.node_id) || !is_slow {
            continue;
        }
        let MemberStatus { sync_time, quorum_round_trip, .. } = status.members[&status.node_id];
        // Its own syncs delay the responses that it sees.
        let silence_max = node.config().election_timeout() + 2 * sync_time.unwrap_or_default();
        // The disk takes precedence, so that two slow members do not take turns.
        let is_faster = |id: &u64| {
            let member = &status.members[id];
            !status.has_slow_disk(*id)
                && !member.has_unstable_link
                && match has_slow_disk {
                    true => member.sync_time.is_some(),
                    false => {
                        member.quorum_round_trip.is_some()
                            && !status.has_slow_link(*id)
                            && !member.has_stepped_aside
                    }
                }
        };
        let faster = successors(&status, silence_max, &layout.get().preference)
            .into_iter()
            .filter(is_faster)
            .collect();
        if let Some(&successor) = keeping_remote_site(&node, faster).await.first() {
            let result = node.transfer_leader(successor).await;
            let successor = format!("{successor:x}");
            let cause = if has_slow_disk { "log syncs" } else { "round trips to a quorum" };
            tracing::warn!(
                ?sync_time,
                ?quorum_round_trip,
                successor,
                ?result,
                "{cause} are slow; transferring leadership"
            );
            if result.is_err() {
                tokio::time::sleep(RETRY_BACKOFF).await;
            }
        }
    }
}

/// Bounds the traffic of link tests, and the handovers that they cause.
#[derive(Default)]
struct LinkTestSchedule {
    /// The first and the last test since writes have been held up.
    tests: Option<(Instant, Instant)>,
    steps_aside: Vec<Instant>,
}

impl LinkTestSchedule {
    /// Returns whether to start a test `now`, and records it.
    fn is_due(&mut self, is_held_up: bool, now: Instant) -> bool {
        self.steps_aside.retain(|at| now - *at < STEPS_ASIDE_MAX.1);
        if !is_held_up || self.steps_aside.len() >= STEPS_ASIDE_MAX.0 {
            self.tests = None;
            return false;
        }
        let Some((first, last)) = &mut self.tests else {
            return self.tests.replace((now, now)).is_none();
        };
        let is_due =
            now - *last >= ((*last - *first) / 2).clamp(RETRY_BACKOFF, LINK_TEST_DELAY_MAX);
        if is_due {
            *last = now;
        }
        is_due
    }
}

/// Recent totals of the bytes that this member has sent to its peers.
#[derive(Default)]
struct Traffic(Vec<(u64, Instant)>);

impl Traffic {
    fn record(&mut self, total: u64, now: Instant) {
        self.0.push((total, now));
        self.0.retain(|(_, at)| now - *at < TRAFFIC_AGE_MAX);
    }

    /// Returns the highest average rate between a sample and `now`.
    fn bytes_per_s(&self, total: u64, now: Instant) -> u64 {
        let rate = |(then, at): &(u64, Instant)| {
            total.saturating_sub(*then) / (now - *at).as_secs().max(1)
        };
        self.0.iter().map(rate).max().unwrap_or(0)
    }
}

/// Returns whether this leader's links are poor, and much slower than those of a voter. The leader's
/// `own` rate is that of all its traffic, with which its test has competed and the `other` has not.
fn is_much_slower(own: LinkTest, other: LinkTest) -> bool {
    own.time >= POOR_LINK_TIME_MIN.max(other.time.saturating_mul(2))
        && own.bytes_per_s <= other.bytes_per_s / 3
}

/// Returns the voter for which this leader has stepped aside, if any has much better links to a quorum,
/// and to a majority of `ack_set`, which may be empty.
async fn step_aside_if_poorly_linked(
    node: &RaftNode,
    layout: &SharedLayout,
    traffic: &Traffic,
    ack_set: &[u64],
) -> Option<u64> {
    let status = node.status();
    // The voters may have acknowledged nothing in time. Their tests show whether they respond.
    let mut voters = successors(&status, SETTLING_TIME, &layout.get().preference);
    voters.retain(|id| !status.has_slow_disk(*id) && !ack_set.contains(id));
    voters.first()?;
    let test_links = async |id, has_unstable_link| {
        let result = node.test_links(id, ack_set, has_unstable_link).await;
        tracing::info!(member_id = format!("{id:x}"), ?result, "writes are held up; tested links");
        result
    };
    let test = || async {
        test_links(status.node_id, false).await.filter(|it| it.time >= POOR_LINK_TIME_MIN)
    };
    let first = test().await?;
    // One lost packet must not cause a handover.
    let (second, voters) = tokio::join!(test(), keeping_remote_site(node, voters));
    let bytes_per_s = match first.bytes_per_s {
        // What is sent again after breaks says nothing about the load.
        0 => 0,
        _ => traffic.bytes_per_s(node.sent_bytes(), Instant::now()),
    };
    let second = second?;
    let own = LinkTest { time: first.time.min(second.time), bytes_per_s };
    // The tests may have seen a break that came after `status`.
    let has_unstable_link = first.bytes_per_s.min(second.bytes_per_s) == 0
        || (status.members.iter())
            .any(|(id, it)| it.has_unstable_link && (!it.is_learner || ack_set.contains(id)));
    'voters: for id in voters {
        let mut other = None;
        for _ in 0..SUCCESSOR_TESTS {
            other = test_links(id, has_unstable_link).await;
            if !node.is_leader() || node.term() != status.term {
                return None;
            }
            if !other.is_some_and(|it| is_much_slower(own, it)) {
                continue 'voters;
            }
        }
        let result = match ack_set {
            [] => node.step_aside(id).await,
            _ => node.try_step_aside(id).await,
        };
        tracing::warn!(
            test = ?own,
            successor = format!("{id:x}"),
            successor_test = ?other,
            ?result,
            "links to {} hold up writes; transferring leadership, after which any leader \
             preference skips this center for 20 minutes",
            if ack_set.is_empty() { "a quorum" } else { "the remote site" }
        );
        return Some(id);
    }
    None
}

impl Member {
    /// If this member is the leader, transfers leadership to another voter, so that writes pause
    /// only for milliseconds. Gives up after one election timeout, since the other members may be
    /// stopping too.
    pub async fn transfer_leadership(&self) {
        if !self.node.is_leader() {
            return;
        }
        self.client.checkpoint_leases().await;
        let election_timeout = self.node.config().election_timeout();
        let successors =
            successors(&self.node.status(), election_timeout, &self.layout.get().preference);
        let transfer = async {
            for successor in successors {
                match self.node.transfer_leader(successor).await {
                    Ok(()) => {
                        tracing::info!(
                            successor = format!("{successor:x}"),
                            "transferred leadership"
                        );
                        return;
                    }
                    Err(error) => tracing::warn!(%error, "failed to transfer leadership"),
                }
            }
        };
        if tokio::time::timeout(election_timeout, transfer).await.is_err() {
            tracing::warn!("leadership transfer timed out");
        }
    }
}

/// Returns the responsive voters, slow and then lagging ones last, and then by leader preference and progress.
fn successors(status: &Status, election_timeout: Duration, order: &[String]) -> Vec<u64> {
    let others = status.members.iter().filter(|(id, member)| {
        let is_responsive = member.since_last_ack.is_some_and(|ago| ago < election_timeout);
        **id != status.node_id && !member.is_learner && is_responsive
    });
    let mut others: Vec<_> = others
        .map(|(id, member)| {
            let is_slow = status.has_slow_disk(*id)
                || status.has_slow_link(*id)
                || member.has_unstable_link
                || member.has_stepped_aside;
            // A transfer to a lagging member fails.
            let penalty = (status.is_lagging(*id), is_slow);
            (penalty, rank(order, &member.peer.center), Reverse(member.match_index), *id)
        })
        .collect();
    others.sort_unstable();
    others.into_iter().map(|(.., id)| id).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_tests_and_their_handovers_are_bounded() {
        let count = |steps_aside: bool, seconds| {
            let (mut schedule, start) = (LinkTestSchedule::default(), Instant::now());
            let times = (0..seconds).map(|second| start + Duration::from_secs(second));
            let is_due = |now: &Instant| {
                let is_due = schedule.is_due(true, *now);
                schedule.steps_aside.extend((is_due && steps_aside).then_some(*now));
                is_due
            };
            times.filter(is_due).count()
        };
        assert_eq!(count(false, 10), 4);
        assert_eq!(count(false, 7_200) - count(false, 3_600), 60);
        assert_eq!([count(true, 3_600), count(true, 7_200)], [3, 6]);
    }

    #[test]
    fn preferred_voter_comes_first_unless_it_lags() {
        let order = ["near".to_owned(), "far".to_owned()];
        for (match_index, want) in [(4_000, [2, 3]), (3_999, [3, 2])] {
            let mut status = Status { node_id: 1, last_log_index: 5_000, ..Status::default() };
            for (id, center, index) in [(2, &order[0], match_index), (3, &order[1], 5_000)] {
                let member = status.members.entry(id).or_default();
                member.peer.center.clone_from(center);
                member.has_stepped_aside = id == 3;
                (member.match_index, member.since_last_ack) = (Some(index), Some(Duration::ZERO));
            }
            assert_eq!(successors(&status, CHECK_INTERVAL, &order), want);
        }
    }

    #[test]
    fn leader_makes_way_only_for_much_better_links() {
        for (own, other, want) in [
            ((149, 1), (1, 9), false),
            ((150, 1), (75, 9), true),
            ((150, 1), (76, 9), false),
            ((900, 3), (10, 9), true),
            ((900, 4), (10, 9), false),
        ] {
            let [own, other] = [own, other]
                .map(|(ms, bytes_per_s)| LinkTest { time: Duration::from_millis(ms), bytes_per_s });
            assert_eq!(is_much_slower(own, other), want, "{own:?} {other:?}");
        }
    }
}

//! Leader preference: keeps the leader in the most preferred center that is healthy.
//!
//! Elections are not biased and all timeouts are equal, because after a disaster a remote member
//! may be the only one with the latest write. The elected leader then transfers leadership to a
//! preferred center, which avoids an election timeout.
//!
//! Site-durable writes need a leader that reaches the remote site, so that takes precedence over
//! the order of the centers.

use std::time::Duration;

/// Interval between the leader's checks of the other voters.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a member must be responsive and caught up before it receives leadership.
pub const STABLE_MIN: Duration = Duration::from_secs(5);
/// Minimum time between transfers, which prevents flapping over an unstable link.
pub const TRANSFER_COOLDOWN: Duration = Duration::from_secs(30);
/// How long the leader must be unable to reach the remote site before another voter takes over.
pub const REMOTE_LOST_MIN: Duration = Duration::from_secs(2);

/// Another voter as the leader sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// The member ID.
    pub id: u64,
    /// The member's center.
    pub center: String,
    /// How long the member has been continuously responsive and caught up.
    pub stable_for: Duration,
    /// Whether the member is outside the primary site.
    pub is_remote: bool,
    /// Whether its disk or its link is much slower than another voter's.
    pub is_slow: bool,
    /// How long the member has continuously reached the remote site, or `None` if it does not.
    /// [`Duration::MAX`] if there is no remote site.
    pub reaches_remote_for: Option<Duration>,
}

/// The leader's own situation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Incumbent<'a> {
    /// The leader's center.
    pub center: &'a str,
    /// How long the leader has been unable to reach the remote site; zero if it reaches it.
    pub remote_lost_for: Duration,
    /// Whether the remote site's responses arrive, but late.
    pub is_congested: bool,
    /// Time since this member last transferred leadership, if it has.
    pub since_transfer: Option<Duration>,
}

/// Returns the position of `center` in the preference order. Unlisted centers rank last.
#[must_use]
pub fn rank(order: &[String], center: &str) -> usize {
    order.iter().position(|name| name == center).unwrap_or(order.len())
}

/// Returns the voter to transfer leadership to, or `None` if the leader should stay.
///
/// `order` lists the centers from most to least preferred.
#[must_use]
pub fn successor(order: &[String], leader: Incumbent<'_>, candidates: &[Candidate]) -> Option<u64> {
    let stable = || candidates.iter().filter(|candidate| candidate.stable_for >= STABLE_MIN);
    let priority = |candidate: &&Candidate| (rank(order, &candidate.center), candidate.id);
    let is_remote_lost = leader.remote_lost_for >= REMOTE_LOST_MIN;
    // This transfer ends an outage, so it ignores the cooldown. The transfer back observes it.
    let connected = stable().filter(|candidate| {
        // A narrow link passes pings until it has to carry the writes.
        let is_doubtful =
            leader.is_congested && (candidate.is_slow || candidate.center == leader.center);
        is_remote_lost
            && !candidate.is_remote
            && candidate.reaches_remote_for.is_some()
            && !is_doubtful
    });
    if let Some(best) = connected.min_by_key(priority) {
        return Some(best.id);
    }
    if leader.since_transfer.is_some_and(|since| since < TRANSFER_COOLDOWN) {
        return None;
    }
    let preferred = stable().filter(|candidate| {
        let is_connected = candidate.reaches_remote_for.is_some_and(|time| time >= STABLE_MIN);
        rank(order, &candidate.center) < rank(order, leader.center)
            && (is_connected || is_remote_lost)
            && !candidate.is_slow
    });
    preferred.min_by_key(priority).map(|best| best.id)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn order() -> [String; 3] {
        ["production", "recovery", "remote"].map(str::to_owned)
    }

    fn candidate(id: u64, center: &str, stable_s: u32) -> Candidate {
        Candidate {
            id,
            center: center.to_owned(),
            stable_for: stable_s * SECOND,
            is_remote: center == "remote",
            is_slow: false,
            reaches_remote_for: Some(Duration::MAX),
        }
    }

    #[test]
    fn congested_leader_makes_way_only_for_another_center_without_known_faults() {
        let leader = Incumbent {
            center: "production",
            remote_lost_for: REMOTE_LOST_MIN,
            is_congested: true,
            since_transfer: None,
        };
        for (is_slow, want) in [(false, Some(3)), (true, None)] {
            let other = Candidate { is_slow, ..candidate(3, "recovery", 9) };
            assert_eq!(successor(&order(), leader, &[candidate(2, "production", 9), other]), want);
        }
    }

    #[test]
    fn slow_member_takes_over_only_to_reach_the_remote_site() {
        let slow = [Candidate { is_slow: true, ..candidate(3, "production", 9) }];
        let leader = Incumbent { center: "recovery", ..Incumbent::default() };
        assert_eq!(successor(&order(), leader, &slow), None);
        let leader = Incumbent { remote_lost_for: REMOTE_LOST_MIN, ..leader };
        assert_eq!(successor(&order(), leader, &slow), Some(3));
    }

    #[test]
    fn transfers_to_best_stable_center_without_flapping() {
        let successor = |center: &str, candidates: &[Candidate], since_transfer| {
            let leader = Incumbent { center, since_transfer, ..Incumbent::default() };
            successor(&order(), leader, candidates)
        };
        let (production, recovery) = (candidate(3, "production", 9), candidate(1, "recovery", 9));
        let stable = [recovery.clone(), production.clone()];
        let returning = [recovery.clone(), candidate(3, "production", 1)];
        assert_eq!(successor("remote", &stable, None), Some(3));
        assert_eq!(successor("remote", &returning, None), Some(1));
        assert_eq!(successor("recovery", &returning, None), None);
        assert_eq!(successor("production", &stable, None), None);
        assert_eq!(successor("recovery", &stable, Some(9 * SECOND)), None);
        assert_eq!(successor("recovery", &[production], Some(TRANSFER_COOLDOWN)), Some(3));
        assert_eq!(successor("nowhere", &[recovery], None), Some(1), "unlisted centers rank last");
    }

    #[test]
    fn reaching_remote_site_takes_precedence_over_preference() {
        // The leader's center and outage, how long the voters in production (1) and recovery (2)
        // have reached the remote site, and the successor. Times are in seconds.
        let cases = [
            ("moves to the center with a link", "production", 3, [None, Some(0)], Some(2)),
            ("stays in its center if it can", "production", 3, [Some(0), Some(0)], Some(1)),
            ("ignores a short outage", "production", 1, [None, Some(9)], None),
            ("stays if no voter has a link", "production", 9, [None, None], None),
            ("does not move back", "recovery", 0, [None, Some(9)], None),
            ("not even in a short outage", "recovery", 1, [None, None], None),
            ("waits for a stable link", "recovery", 0, [Some(4), Some(9)], None),
            ("moves back", "recovery", 0, [Some(5), Some(9)], Some(1)),
            ("moves back if no voter has a link", "recovery", 3, [None, None], Some(1)),
        ];
        for (name, center, lost_s, reaches_s, want) in cases {
            let mut candidates = [
                candidate(1, "production", 9),
                candidate(2, "recovery", 9),
                candidate(3, "remote", 9),
            ];
            for (candidate, seconds) in candidates.iter_mut().zip(reaches_s) {
                candidate.reaches_remote_for = seconds.map(Duration::from_secs);
            }
            let leader =
                Incumbent { center, remote_lost_for: lost_s * SECOND, ..Incumbent::default() };
            assert_eq!(successor(&order(), leader, &candidates), want, "{name}");
        }
        let leader = Incumbent {
            center: "production",
            remote_lost_for: REMOTE_LOST_MIN,
            is_congested: false,
            since_transfer: Some(SECOND),
        };
        assert_eq!(
            successor(&order(), leader, &[candidate(2, "recovery", 9)]),
            Some(2),
            "cooldown"
        );
    }
}

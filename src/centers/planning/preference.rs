//! Leader preference: keeps the leader in the most preferred center that is healthy.
//!
//! Elections are not biased and all timeouts are equal, because after a disaster a remote member
//! may be the only one with the latest write. The elected leader then transfers leadership to a
//! preferred center, which avoids an election timeout.

use std::time::Duration;

/// How long a member must be responsive and caught up before it receives leadership.
pub const STABLE_MIN: Duration = Duration::from_secs(5);
/// Minimum time between transfers, which prevents flapping over an unstable link.
pub const TRANSFER_COOLDOWN: Duration = Duration::from_secs(30);

/// Another voter as the leader sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// The member ID.
    pub id: u64,
    /// The member's center.
    pub center: String,
    /// How long the member has been continuously responsive and caught up.
    pub stable_for: Duration,
}

/// Returns the position of `center` in the preference order. Unlisted centers rank last.
#[must_use]
pub fn rank(order: &[String], center: &str) -> usize {
    order.iter().position(|name| name == center).unwrap_or(order.len())
}

/// Returns the voter to transfer leadership to, or `None` if the leader should stay.
///
/// `order` lists the centers from most to least preferred. `since_last` is the time since the last
/// such transfer, if any.
#[must_use]
pub fn successor(
    order: &[String],
    leader_center: &str,
    candidates: &[Candidate],
    since_last: Option<Duration>,
) -> Option<u64> {
    if since_last.is_some_and(|since| since < TRANSFER_COOLDOWN) {
        return None;
    }
    let rank = |center: &str| rank(order, center);
    let stable = candidates.iter().filter(|candidate| candidate.stable_for >= STABLE_MIN);
    let better = stable.filter(|candidate| rank(&candidate.center) < rank(leader_center));
    better.min_by_key(|candidate| (rank(&candidate.center), candidate.id)).map(|best| best.id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfers_to_best_stable_center_without_flapping() {
        let order = ["production", "recovery", "remote"].map(str::to_owned);
        let second = Duration::from_secs(1);
        let candidate = |id, center: &str, stable_s| Candidate {
            id,
            center: center.to_owned(),
            stable_for: stable_s * second,
        };
        let successor = |leader_center: &str, candidates: &[Candidate], since_last| {
            successor(&order, leader_center, candidates, since_last)
        };
        let (production, recovery) = (candidate(3, "production", 9), candidate(1, "recovery", 9));
        assert_eq!(successor("remote", &[recovery.clone(), production.clone()], None), Some(3));
        assert_eq!(
            successor("remote", &[recovery.clone(), candidate(3, "production", 1)], None),
            Some(1)
        );
        assert_eq!(
            successor("recovery", &[recovery.clone(), candidate(3, "production", 1)], None),
            None
        );
        assert_eq!(successor("production", &[recovery.clone(), production.clone()], None), None);
        assert_eq!(
            successor("recovery", std::slice::from_ref(&production), Some(9 * second)),
            None
        );
        assert_eq!(successor("recovery", &[production], Some(TRANSFER_COOLDOWN)), Some(3));
        assert_eq!(
            successor("nowhere", &[recovery], None),
            Some(1),
            "an unlisted center ranks last"
        );
    }
}

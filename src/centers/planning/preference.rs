//! Who should lead: a member of the most preferred center that can.
//!
//! A plain decision about what the leader sees. Elections stay fair, with equal timeouts: after a disaster the
//! remote member may alone have the last write, so it must be able to win. The leader then goes home by itself,
//! by a transfer, which costs a moment and no election.

use std::time::Duration;

/// How long a member must have answered and kept up before it is trusted with leading.
pub const STABLE_MIN: Duration = Duration::from_secs(5);
/// Time between two transfers, so that two centers with a bad line between them don't pass it to and fro.
pub const TRANSFER_COOLDOWN: Duration = Duration::from_secs(30);

/// Another voter as the leader sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Candidate {
    /// Its id.
    pub id: u64,
    /// Its center.
    pub center: String,
    /// Since when it has answered and kept up without a break.
    pub stable_for: Duration,
}

/// The place of a center among those that should lead; centers that are not named come last.
#[must_use]
pub fn rank(order: &[String], center: &str) -> usize {
    order.iter().position(|name| name == center).unwrap_or(order.len())
}

/// The voter to hand over to; `None` where the leader is in its place. `order` has the centers that should lead, the
/// first before all others; centers that it does not name come last. `since_last` is the time since leadership was
/// last handed over by this decision, if it was.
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
            "a center without a rank is the last"
        );
    }
}

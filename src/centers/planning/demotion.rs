//! Decides when to demote the voters of a failed center to learners.
//!
//! With two of five voters down, quorum needs all of the remaining three. Once the two are demoted,
//! it needs only two of three, so the cluster tolerates another failure.

use std::{collections::BTreeMap, time::Duration};

/// A voter as the leader sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Voter {
    /// The member ID.
    pub id: u64,
    /// The member's center, or empty if not configured.
    pub center: String,
    /// How long the member has been unreachable; zero if it is reachable.
    pub unreachable_for: Duration,
}

/// Returns the voters of every center that has been entirely unreachable for `timeout`, provided
/// that demoting them improves fault tolerance. `voters` includes the leader.
#[must_use]
pub fn voters_to_demote(voters: &[Voter], timeout: Duration) -> Vec<u64> {
    let mut centers: BTreeMap<&str, Vec<&Voter>> = BTreeMap::new();
    for voter in voters.iter().filter(|voter| !voter.center.is_empty()) {
        centers.entry(&voter.center).or_default().push(voter);
    }
    let is_lost =
        |center: &Vec<&Voter>| center.iter().all(|voter| voter.unreachable_for >= timeout);
    let lost: Vec<u64> =
        centers.values().filter(|center| is_lost(center)).flatten().map(|voter| voter.id).collect();
    let running = voters.iter().filter(|voter| voter.unreachable_for.is_zero()).count();
    let tolerance = |total: usize| running.checked_sub(total / 2 + 1);
    if tolerance(voters.len() - lost.len()) > tolerance(voters.len()) { lost } else { Vec::new() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn demotes_only_failed_centers_when_tolerance_improves() {
        let second = Duration::from_secs(1);
        let voter = |id, center: &str, unreachable_s| Voter {
            id,
            center: center.into(),
            unreachable_for: unreachable_s * second,
        };
        let demoted = |unreachable_s: [u32; 5]| {
            let centers = ["production", "production", "recovery", "recovery", "remote"];
            let voters = (1..).zip(centers).zip(unreachable_s);
            let voters: Vec<Voter> =
                voters.map(|((id, center), seconds)| voter(id, center, seconds)).collect();
            super::voters_to_demote(&voters, 60 * second)
        };
        assert_eq!(demoted([90, 90, 0, 0, 0]), [1, 2]);
        assert!(demoted([90, 30, 0, 0, 0]).is_empty(), "not for long enough");
        assert!(demoted([90, 0, 0, 0, 0]).is_empty(), "half a center");
        assert!(demoted([0, 0, 0, 0, 90]).is_empty(), "quorum would still be three");
        assert!(demoted([0, 0, 0, 0, 0]).is_empty());
        assert_eq!(
            demoted([90, 90, 0, 0, 90]),
            [1, 2, 5],
            "would help, although there is no quorum to commit it"
        );
        assert!(
            super::voters_to_demote(&[voter(1, "", 90), voter(2, "", 0)], second).is_empty(),
            "centers are not known"
        );
    }
}

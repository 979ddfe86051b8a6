//! The votes of a center that stays lost: they go to nobody, until it is back.
//!
//! After two of five voters are lost the other three all have to run. Without the lost votes a majority of the three is
//! enough, and one more may fail.

use std::{collections::BTreeMap, time::Duration};

/// A voter as the leader sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Voter {
    /// Its id.
    pub id: u64,
    /// Its center; empty where it has none.
    pub center: String,
    /// Since when it has not answered; zero while it does.
    pub silent_for: Duration,
}

/// The voters that lose their votes for now: all of a center whose voters have all been silent for `patience`, and only if
/// more members may fail without them. The leader itself is one of `voters`.
#[must_use]
pub fn lost(voters: &[Voter], patience: Duration) -> Vec<u64> {
    let mut centers: BTreeMap<&str, Vec<&Voter>> = BTreeMap::new();
    for voter in voters.iter().filter(|voter| !voter.center.is_empty()) {
        centers.entry(&voter.center).or_default().push(voter);
    }
    let is_lost = |center: &Vec<&Voter>| center.iter().all(|voter| voter.silent_for >= patience);
    let lost: Vec<u64> =
        centers.values().filter(|center| is_lost(center)).flatten().map(|voter| voter.id).collect();
    let running = voters.iter().filter(|voter| voter.silent_for.is_zero()).count();
    let spare = |all: usize| running.checked_sub(all / 2 + 1);
    if spare(voters.len() - lost.len()) > spare(voters.len()) { lost } else { Vec::new() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_center_that_stays_lost_and_only_where_it_helps() {
        let second = Duration::from_secs(1);
        let voter = |id, center: &str, silent_s| Voter {
            id,
            center: center.into(),
            silent_for: silent_s * second,
        };
        let lost = |silent_s: [u32; 5]| {
            let centers = ["production", "production", "recovery", "recovery", "remote"];
            let voters = (1..).zip(centers).zip(silent_s);
            let voters: Vec<Voter> =
                voters.map(|((id, center), silent)| voter(id, center, silent)).collect();
            super::lost(&voters, 60 * second)
        };
        assert_eq!(lost([90, 90, 0, 0, 0]), [1, 2]);
        assert!(lost([90, 30, 0, 0, 0]).is_empty(), "not for long enough");
        assert!(lost([90, 0, 0, 0, 0]).is_empty(), "half a center");
        assert!(lost([0, 0, 0, 0, 90]).is_empty(), "three of four are as many as three of five");
        assert!(lost([0, 0, 0, 0, 0]).is_empty());
        assert_eq!(
            lost([90, 90, 0, 0, 90]),
            [1, 2, 5],
            "no leader could do it then, but it would help"
        );
        assert!(
            super::lost(&[voter(1, "", 90), voter(2, "", 0)], second).is_empty(),
            "centers are not known"
        );
    }
}

//! The strict reconfiguration check, which rejects membership changes that risk losing quorum.
//!
//! The checks are pure functions of voter health. A new voter catches up before it votes, so unlike
//! in etcd, adding one cannot stall the cluster, and removing one that does not vote yet needs no
//! check.
//!
//! Source: etcd's `--strict-reconfig-check`, observed on 3.5.1. Adding a member follows 3.5.33 and
//! 3.6.12, which require an active quorum where 3.5.1 requires all members.

use std::collections::BTreeMap;

use crate::{error::MemberError, types::NodeId};

/// One voter, or a member that will vote once it has caught up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Voter {
    /// The member has published its name, so it has started at least once.
    pub(crate) started: bool,
    /// The member responded to the leader recently.
    pub(crate) active: bool,
    /// The member is nearly caught up, so it does not delay commits.
    pub(crate) in_sync: bool,
}

/// The health of all voters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct VoterHealth(BTreeMap<NodeId, Voter>);

impl VoterHealth {
    pub(crate) fn new(voters: BTreeMap<NodeId, Voter>) -> Self {
        Self(voters)
    }

    /// Checks whether a member can be added.
    pub(crate) fn check_add(&self, is_learner: bool) -> Result<(), MemberError> {
        if !is_learner {
            // The new member has not started. A single-member cluster may grow regardless.
            let is_single_member = self.started() == 1 && self.0.len() == 1;
            if !is_single_member && self.started() < quorum(self.0.len() + 1) {
                return Err(MemberError::NotEnoughStarted);
            }
        }
        // The new member may never respond.
        let active = self.0.values().filter(|voter| voter.active).count();
        let has_quorum = self.0.len() == 1 || active >= quorum(self.0.len() + 1);
        if has_quorum { Ok(()) } else { Err(MemberError::Unhealthy) }
    }

    /// Returns whether all voters are active and in sync.
    pub(crate) fn all_healthy(&self) -> bool {
        self.0.values().all(|voter| voter.active && voter.in_sync)
    }

    /// Checks whether an in-sync (and therefore started) learner can be promoted.
    pub(crate) fn check_promote(&self) -> Result<(), MemberError> {
        if self.started() + 1 < quorum(self.0.len() + 1) {
            return Err(MemberError::NotEnoughStarted);
        }
        Ok(())
    }

    /// Checks whether voter `id` can be removed.
    pub(crate) fn check_remove(&self, id: NodeId) -> Result<(), MemberError> {
        let Some(leaving) = self.0.get(&id) else { return Ok(()) };
        let started = self.started() - usize::from(leaving.started);
        if started < quorum(self.0.len() - 1) {
            return Err(MemberError::NotEnoughStarted);
        }
        // A voter that is down or still installing a snapshot does not contribute to quorum.
        let others = self.0.iter().filter(|(other, _)| **other != id);
        let healthy = others.filter(|(_, voter)| voter.active && voter.in_sync).count();
        if leaving.active && leaving.in_sync && healthy < quorum(self.0.len() - 1) {
            return Err(MemberError::Unhealthy);
        }
        Ok(())
    }

    fn started(&self) -> usize {
        self.0.values().filter(|voter| voter.started).count()
    }
}

fn quorum(voters: usize) -> usize {
    voters / 2 + 1
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `u`: up; `l`: lagging; `d`: started but down; `n`: never started. IDs start at 1.
    fn health(states: &str) -> VoterHealth {
        let voter = |state: char| Voter {
            started: state != 'n',
            active: matches!(state, 'u' | 'l'),
            in_sync: state == 'u',
        };
        VoterHealth::new((1..).zip(states.chars().map(voter)).collect())
    }

    #[test]
    fn add_requires_started_and_active_quorum() {
        use MemberError::{NotEnoughStarted, Unhealthy};
        let cases = [
            ("u", false, Ok(())),
            ("u", true, Ok(())),
            ("un", false, Err(NotEnoughStarted)),
            ("un", true, Err(Unhealthy)),
            ("uuu", false, Ok(())),
            ("uud", false, Err(Unhealthy)),
            ("uud", true, Err(Unhealthy)),
            ("uuun", false, Ok(())),
            ("uuuud", true, Ok(())),
            ("uuuud", false, Ok(())),
            ("uuudd", true, Err(Unhealthy)),
            ("uuudd", false, Err(Unhealthy)),
            ("uunn", false, Err(NotEnoughStarted)),
        ];
        for (states, is_learner, want) in cases {
            assert_eq!(health(states).check_add(is_learner), want, "{states} {is_learner}");
        }
    }

    #[test]
    fn remove_must_leave_started_and_active_quorum() {
        use MemberError::{NotEnoughStarted, Unhealthy};
        let cases = [
            ("u", 1, Err(NotEnoughStarted)),
            ("uu", 2, Ok(())),
            ("ud", 2, Ok(())),
            ("ud", 1, Err(Unhealthy)),
            ("un", 1, Err(NotEnoughStarted)),
            ("uuu", 3, Ok(())),
            ("uud", 3, Ok(())),
            ("uud", 2, Err(Unhealthy)),
            ("uudd", 3, Ok(())),
            ("unn", 3, Err(NotEnoughStarted)),
            ("uuu", 9, Ok(())),
            ("uul", 2, Err(Unhealthy)),
            ("uul", 3, Ok(())),
            ("ul", 2, Ok(())),
            ("ul", 1, Err(Unhealthy)),
        ];
        for (states, id, want) in cases {
            assert_eq!(health(states).check_remove(id), want, "{states} without {id}");
        }
    }

    #[test]
    fn promote_requires_started_quorum() {
        let cases = [("u", true), ("un", true), ("uu", true), ("unn", false), ("udn", true)];
        for (states, ok) in cases {
            assert_eq!(health(states).check_promote().is_ok(), ok, "{states}");
        }
    }
}

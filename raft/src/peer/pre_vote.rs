//! Breaks the tie between two members whose pre-vote requests cross.
//!
//! Both would get the other's grant, campaign in one term and split the vote. Between distant members,
//! that can happen several times in a row, because the round trip is as long as the range of the random delays.
//! Refusing a pre-vote is always safe.

use openraft::raft::VoteRequest;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::types::TypeConfig;

/// This member's pre-vote requests to one peer.
#[derive(Debug, Default)]
pub(crate) struct PreVotes(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The request that has no response yet, and its deadline.
    pending: Option<(VoteRequest<TypeConfig>, Instant)>,
    /// The last term for which the peer lost a tie.
    refused_term: u64,
}

impl PreVotes {
    pub(crate) fn sent(&self, request: &VoteRequest<TypeConfig>, deadline: Instant) {
        self.0.lock().pending = Some((request.clone(), deadline));
    }

    pub(crate) fn ended(&self) {
        self.0.lock().pending = None;
    }

    /// Returns whether to refuse the peer's `request`, because it crosses an equally good one of this
    /// member, whose ID is lower. That happens only once per term, since this member may lack a quorum.
    pub(crate) fn wins_tie(&self, request: &VoteRequest<TypeConfig>, now: Instant) -> bool {
        let (mut state, peer) = (self.0.lock(), request.vote.leader_id);
        let wins = state.refused_term < peer.term
            && state.pending.as_ref().is_some_and(|(own, deadline)| {
                now < *deadline
                    && own.vote.leader_id.term == peer.term
                    && own.last_log_id == request.last_log_id
                    && own.vote.leader_id.voted_for < peer.voted_for
            });
        if wins {
            state.refused_term = peer.term;
        }
        wins
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::types::{Vote, log_id};

    #[test]
    fn lower_id_wins_one_tie_per_term() {
        let request =
            |term, id, index| VoteRequest::new(Vote::new(term, id), Some(log_id(1, index)));
        let now = Instant::now();
        let deadline = now + Duration::from_secs(1);
        let pending = || {
            let pre_votes = PreVotes::default();
            pre_votes.sent(&request(5, 2, 7), deadline);
            pre_votes
        };
        assert!(!pending().wins_tie(&request(5, 1, 7), now), "the peer has the lower ID");
        assert!(!pending().wins_tie(&request(5, 3, 8), now), "the peer has the longer log");
        assert!(!pending().wins_tie(&request(6, 3, 7), now), "the peer has a later term");
        assert!(!pending().wins_tie(&request(5, 3, 7), deadline), "the request was dropped");
        let answered = pending();
        answered.ended();
        assert!(!answered.wins_tie(&request(5, 3, 7), now));

        let pre_votes = pending();
        assert!(pre_votes.wins_tie(&request(5, 3, 7), now));
        pre_votes.sent(&request(5, 2, 7), deadline);
        assert!(!pre_votes.wins_tie(&request(5, 3, 7), now), "this member has not won");
        pre_votes.sent(&request(6, 2, 7), deadline);
        assert!(pre_votes.wins_tie(&request(6, 3, 7), now));
    }
}

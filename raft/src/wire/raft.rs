//! The peer protocol's forms of openraft's messages that openraft does not keep stable.

use openraft::raft::{AppendError, AppendResult, VoteRequest};
use serde::{Deserialize, Serialize};

use super::Malformed;
use crate::types::{LogId, TypeConfig, Vote};

/// The response to an AppendEntries request or a heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AppendReply {
    Success,
    /// Never sent. It keeps the numbers of the other variants.
    Reserved,
    Conflict,
    HigherVote(Vote),
}

impl From<AppendResult<TypeConfig>> for AppendReply {
    fn from(result: AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

impl AppendReply {
    /// Returns the result of a request for the entries after `prev`, up to `last`.
    pub(crate) fn into_result(
        self,
        prev: Option<LogId>,
        last: Option<LogId>,
    ) -> Result<AppendResult<TypeConfig>, Malformed> {
        match (self, prev) {
            (Self::Success, _) => Ok(Ok(last)),
            (Self::Conflict, Some(log_id)) => Ok(Err(AppendError::Conflict { log_id, hint: None })),
            (Self::HigherVote(vote), _) => Ok(Err(AppendError::HigherVote(vote))),
            (Self::Conflict | Self::Reserved, _) => Err(Malformed("invalid append response")),
        }
    }
}

/// A request for a vote or a pre-vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Candidacy {
    pub(crate) vote: Vote,
    pub(crate) last_log_id: Option<LogId>,
    /// Whether the leader of the preceding term has asked the candidate to take over.
    pub(crate) is_transfer: bool,
}

impl From<&VoteRequest<TypeConfig>> for Candidacy {
    fn from(request: &VoteRequest<TypeConfig>) -> Self {
        let VoteRequest { vote, last_log_id, leadership_transfer_from } = *request;
        Self { vote, last_log_id, is_transfer: leadership_transfer_from.is_some() }
    }
}

impl Candidacy {
    /// Returns the request for a member whose vote is `local`. A term has one leader, so a transfer
    /// ends this member's leader lease only if that is from the term before the candidate's.
    pub(crate) fn into_request(self, local: Vote) -> VoteRequest<TypeConfig> {
        let Self { vote, last_log_id, is_transfer } = self;
        let is_from_leader = local.committed && local.leader_id.term + 1 == vote.leader_id.term;
        let leadership_transfer_from = (is_transfer && is_from_leader).then_some(local);
        VoteRequest { vote, last_log_id, leadership_transfer_from }
    }
}

#[cfg(test)]
mod tests {
    use tripod_storage::codec;

    use super::*;
    use crate::types::log_id;

    #[test]
    fn messages_keep_their_encoding() {
        let vote = Vote::new_committed(5, 7);
        assert_eq!(codec::encode(&AppendReply::Success), [1, 0]);
        assert_eq!(codec::encode(&AppendReply::Conflict), [1, 2]);
        assert_eq!(codec::encode(&AppendReply::HigherVote(vote)), [1, 3, 5, 1, 7, 1]);
        let (vote, last_log_id) = (Vote::new(6, 8), Some(log_id(5, 9)));
        let candidacy = Candidacy { vote, last_log_id, is_transfer: true };
        assert_eq!(codec::encode(&candidacy), [1, 6, 1, 8, 0, 1, 5, 9, 1]);
    }

    #[test]
    fn only_a_transfer_from_the_current_leader_ends_its_lease() {
        for (name, local, is_transfer, want) in [
            ("from the current leader", Vote::new_committed(5, 7), true, true),
            ("an ordinary election", Vote::new_committed(5, 7), false, false),
            ("delayed past the next election", Vote::new_committed(6, 9), true, false),
            ("from a leader that this member has missed", Vote::new_committed(4, 9), true, false),
        ] {
            let candidacy = Candidacy { vote: Vote::new(6, 8), last_log_id: None, is_transfer };
            let request = candidacy.into_request(local);
            assert_eq!(request.leadership_transfer_from, want.then_some(local), "{name}");
        }
    }

    #[test]
    fn conflict_with_the_start_of_the_log_is_malformed() {
        assert!(AppendReply::Conflict.into_result(None, Some(log_id(1, 1))).is_err());
    }
}

//! How far the state is, and with whom: stored beside the data, in the same batch.

use std::collections::BTreeSet;

use bytes::Bytes;
use tripod_storage::{apply::LastApplied, codec};

use crate::{
    record::{self, RECORD_HEADER_BYTES},
    types::{Entry, LogId, Membership, NodeId, Payload, SnapshotMeta, StoredMembership},
};

/// The last applied log id and membership, as stored beside the data.
#[derive(Clone, Debug, Default)]
pub(crate) struct AppliedState {
    pub(crate) log_id: Option<LogId>,
    pub(crate) membership: StoredMembership,
    /// Ids that were members once and must not come back.
    pub(crate) removed: BTreeSet<NodeId>,
    /// Encoding of membership and removed ids, which most marks share.
    encoded: Bytes,
}

/// A mark that is not what this crate writes.
#[derive(Debug, thiserror::Error)]
#[error("applied mark is corrupt: {0}")]
pub(crate) struct MalformedMark(String);

impl AppliedState {
    /// The mark of a state to which nothing but `membership` was applied.
    pub(crate) fn initial(initial: LogId, membership: Membership) -> LastApplied {
        let mut applied = Self::default();
        applied.set_membership(StoredMembership::new(Some(initial), membership));
        applied.mark(initial)
    }

    /// What is known where the log was cut.
    pub(crate) fn at_purge_point(log_id: Option<LogId>, membership: Membership) -> Self {
        let membership = StoredMembership::new(log_id, membership);
        Self { log_id, membership, ..Self::default() }
    }

    /// Reads a mark back.
    pub(crate) fn from_mark(mark: Option<&LastApplied>) -> Result<Self, MalformedMark> {
        let malformed = |error: &dyn std::fmt::Display| MalformedMark(error.to_string());
        let Some(mark) = mark else {
            let mut state = Self::default();
            state.encode();
            return Ok(state);
        };
        let log_id = record::decode_log_id(&mark.payload).map_err(|error| malformed(&error))?;
        if log_id.index != mark.index {
            return Err(malformed(&format_args!(
                "index {} in the mark of {}",
                log_id.index, mark.index
            )));
        }
        let encoded = mark.payload.slice(RECORD_HEADER_BYTES..);
        let (membership, removed) = codec::decode(&encoded).map_err(|error| malformed(&error))?;
        Ok(Self { log_id: Some(log_id), membership, removed, encoded })
    }

    fn encode(&mut self) {
        self.encoded = codec::encode(&(&self.membership, &self.removed)).into();
    }

    /// Takes over an applied membership; whoever is no longer in it never comes back.
    pub(crate) fn set_membership(&mut self, membership: StoredMembership) {
        for (id, _) in self.membership.membership().nodes() {
            if membership.membership().get_node(id).is_none() {
                self.removed.insert(*id);
            }
        }
        self.membership = membership;
        self.encode();
    }

    /// The mark of `log_id` with the present membership.
    pub(crate) fn mark(&self, log_id: LogId) -> LastApplied {
        let header = record::encode(&Entry { log_id, payload: Payload::Blank }).header;
        let mut payload = Vec::with_capacity(header.len() + self.encoded.len());
        payload.extend_from_slice(&header);
        payload.extend_from_slice(&self.encoded);
        LastApplied { index: log_id.index, payload: payload.into() }
    }

    pub(crate) fn meta(&self) -> SnapshotMeta {
        SnapshotMeta { last_log_id: self.log_id, last_membership: self.membership.clone() }
    }
}

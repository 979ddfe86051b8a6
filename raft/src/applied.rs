//! The last applied log ID and membership, stored in the same atomic batch as the data.

use std::collections::BTreeSet;

use bytes::Bytes;
use tripod_storage::{apply::LastApplied, codec};

use crate::{
    record::{self, RECORD_HEADER_BYTES},
    types::{Entry, LogId, Membership, NodeId, Payload, SnapshotMeta, StoredMembership},
};

/// The decoded contents of a [`LastApplied`].
#[derive(Clone, Debug, Default)]
pub(crate) struct AppliedState {
    pub(crate) log_id: Option<LogId>,
    pub(crate) membership: StoredMembership,
    /// IDs of removed members, which must not be reused.
    pub(crate) removed: BTreeSet<NodeId>,
    /// Cached encoding of `membership` and `removed`, which rarely change.
    encoded: Bytes,
}

/// A mark that failed to decode.
#[derive(Debug, thiserror::Error)]
#[error("applied mark is corrupt: {0}")]
pub(crate) struct MalformedMark(String);

impl AppliedState {
    /// Returns the mark of a state to which only `membership` has been applied.
    pub(crate) fn initial(initial: LogId, membership: Membership) -> LastApplied {
        let mut applied = Self::default();
        applied.set_membership(StoredMembership::new(Some(initial), membership));
        applied.mark(initial)
    }

    /// Returns the state at the log's purge point.
    pub(crate) fn at_purge_point(log_id: Option<LogId>, membership: Membership) -> Self {
        let membership = StoredMembership::new(log_id, membership);
        Self { log_id, membership, ..Self::default() }
    }

    /// Decodes a mark.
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

    /// Sets the applied membership and records the members it drops as permanently removed.
    pub(crate) fn set_membership(&mut self, membership: StoredMembership) {
        for (id, _) in self.membership.membership().nodes() {
            if membership.membership().get_node(id).is_none() {
                self.removed.insert(*id);
            }
        }
        self.membership = membership;
        self.encode();
    }

    /// Returns the mark for `log_id` and the current membership.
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

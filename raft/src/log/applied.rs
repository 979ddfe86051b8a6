//! The last applied log ID and membership, stored in the same atomic batch as the data.

use std::collections::BTreeSet;

use bytes::Bytes;
use tripod_storage::{apply::LastApplied, codec};

use crate::{
    log::record::{self, RECORD_HEADER_BYTES},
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

/// A [`LastApplied`] record that failed to decode.
#[derive(Debug, thiserror::Error)]
#[error("last-applied record is corrupt: {0}")]
pub(crate) struct MalformedLastApplied(String);

impl AppliedState {
    /// Returns the [`LastApplied`] of a state to which only `membership` has been applied.
    pub(crate) fn initial(initial: LogId, membership: Membership) -> LastApplied {
        let mut applied = Self::default();
        applied.set_membership(StoredMembership::new(Some(initial), membership));
        applied.to_last_applied(initial)
    }

    /// Returns the state at the log's purge point.
    pub(crate) fn at_purge_point(log_id: Option<LogId>, membership: Membership) -> Self {
        let membership = StoredMembership::new(log_id, membership);
        Self { log_id, membership, ..Self::default() }
    }

    /// Decodes a stored record. `None` yields the empty state.
    pub(crate) fn from_last_applied(
        last_applied: Option<&LastApplied>,
    ) -> Result<Self, MalformedLastApplied> {
        let malformed = |error: &dyn std::fmt::Display| MalformedLastApplied(error.to_string());
        let Some(last_applied) = last_applied else {
            let mut state = Self::default();
            state.encode();
            return Ok(state);
        };
        let log_id =
            record::decode_log_id(&last_applied.payload).map_err(|error| malformed(&error))?;
        if log_id.index != last_applied.index {
            return Err(malformed(&format_args!(
                "log ID has index {}, expected {}",
                log_id.index, last_applied.index
            )));
        }
        let encoded = last_applied.payload.slice(RECORD_HEADER_BYTES..);
        let (membership, removed) = codec::decode(&encoded).map_err(|error| malformed(&error))?;
        Ok(Self { log_id: Some(log_id), membership, removed, encoded })
    }

    fn encode(&mut self) {
        self.encoded = codec::encode(&(&self.membership, &self.removed)).into();
    }

    /// Sets the applied membership and records the members it drops as removed.
    pub(crate) fn set_membership(&mut self, membership: StoredMembership) {
        for (id, _) in self.membership.membership().nodes() {
            if membership.membership().get_node(id).is_none() {
                self.removed.insert(*id);
            }
        }
        // Only a promotion can bring an ID back, by superseding a removal in the log's tail.
        self.removed.retain(|id| membership.membership().get_node(id).is_none());
        self.membership = membership;
        self.encode();
    }

    /// Encodes `log_id` and the current membership.
    pub(crate) fn to_last_applied(&self, log_id: LogId) -> LastApplied {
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

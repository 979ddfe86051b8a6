//! The steps that copy a running etcd into this store, revision by revision.
//!
//! ```text
//! new --Begin--> migrating --Open--> open
//!                 Changes, Users, Fence
//! ```
//!
//! Invariants:
//! - while the store is migrating, only [`Step`]s change its keys, leases, users and roles;
//! - a revision is applied whole. A step that is too large for one command is sent in [`Part`]s;
//! - the revision never decreases. After the source has compacted past it, a newer snapshot
//!   continues the store instead of replacing it (see [`crate::etcd::plan()`]);
//! - repeating a step does no harm.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{KeyValue, LeaseId, Revision, codec, etcd_wire::auth::AuthTables};

/// Maximum size of an encoded [`Step`], and so of one revision of the source.
pub const STEP_BYTES_MAX: usize = 256 << 20;
/// Maximum size of the data of a [`Part`]. It fits into etcd's default limit for requests.
pub const PART_BYTES_MAX: usize = 1 << 20;

/// The [`Migration::source_id`] of a restored store. Its members are restored at different times, so
/// they agree on its first revision with the last steps of a migration.
pub const RESTORE_ID: u64 = u64::MAX;

/// One change of a key at the source.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Change {
    /// Its position among the changes of `kv.mod_revision`, which HashKV covers.
    pub sub: u32,
    /// The new version. For a delete, `version` is 0.
    pub kv: KeyValue,
}

/// A change of the migration's state.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Step {
    /// Makes a store without any revisions reject its clients.
    Begin {
        /// The cluster ID of the source.
        source_id: u64,
    },
    /// Appends whole revisions. Does nothing unless the store is at revision `after`.
    Changes {
        /// The revision that they follow.
        after: Revision,
        /// In the order of revision and `sub`.
        changes: Vec<Change>,
        /// The source's compact revision, or -1. The revision is raised to it if necessary.
        compact_revision: Revision,
    },
    /// Replaces the users and roles.
    Users(AuthTables),
    /// Increments [`Migration::fence`], so that no earlier [`Step::Open`] can take effect.
    Fence,
    /// Ends the migration. The store then serves its clients.
    Open {
        /// The current [`Migration::fence`].
        fence: u64,
        /// The current revision.
        revision: Revision,
        /// The current auth revision, and whether authentication is enabled.
        auth: (u64, bool),
        /// The source's Raft term.
        term: u64,
        /// The source's leases, with their granted TTLs in seconds.
        leases: Vec<(LeaseId, i64)>,
    },
}

/// A piece of an encoded [`Step`]. The last one applies it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// CRC-32C of the whole step.
    pub checksum: u32,
    /// The number of earlier parts.
    pub index: u32,
    /// The number of all parts.
    pub count: u32,
    /// The encoded bytes.
    pub data: Bytes,
}

impl Step {
    /// Returns the name of the step whose first part has this `data`.
    #[must_use]
    pub fn kind(data: &[u8]) -> Option<&'static str> {
        // The variant follows the codec's format byte.
        ["begin", "changes", "users", "fence", "open"].get(usize::from(*data.get(1)?)).copied()
    }

    /// Returns the parts to propose, one after the other, with up to `part_bytes` of data each.
    #[must_use]
    pub fn to_parts(&self, part_bytes: usize) -> Vec<Part> {
        let part_bytes = part_bytes.clamp(1, PART_BYTES_MAX);
        let bytes = Bytes::from(codec::encode(self));
        let checksum = crc32c::crc32c(&bytes);
        let count = u32::try_from(bytes.len().div_ceil(part_bytes)).unwrap_or(u32::MAX);
        let part = |(index, data)| Part { checksum, index, count, data: bytes.slice_ref(data) };
        (0..).zip(bytes.chunks(part_bytes)).map(part).collect()
    }
}

/// The replicated state of a migration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Migration {
    /// The cluster ID of the source.
    pub source_id: u64,
    /// The number of [`Step::Fence`]s.
    pub fence: u64,
    /// The revision at the cutover, once it has happened.
    pub opened_at: Option<Revision>,
    /// The source's term at the cutover. It is added to the terms that clients see.
    pub term_offset: u64,
    /// The [`Part::checksum`] of the step that has partly arrived.
    pub(crate) staged_checksum: u32,
}

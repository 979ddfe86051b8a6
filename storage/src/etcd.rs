//! Export to and import from an etcd backend, the format of `etcdctl snapshot save`.
//!
//! | bucket | key | value |
//! |---|---|---|
//! | `key` | main revision (8, big endian) `_` sub revision (8), and `t` for a delete | `mvccpb.KeyValue` |
//! | `lease` | lease id (8) | `leasepb.Lease` |
//! | `alarm` | `etcdserverpb.AlarmMember` | nothing |
//! | `auth` | `authEnabled`, `authRevision` | 1 byte, 8 bytes |
//! | `authUsers`, `authRoles` | name | `authpb.User`, `authpb.Role` |
//! | `cluster` | `clusterVersion` | text |
//! | `members`, `members_removed` | id (16 hexadecimal digits) | JSON |
//! | `meta` | `consistent_index`, `term` | 8 bytes |
//! | | `finishedCompactRev`, `scheduledCompactRev` | as a key of bucket `key` |
//! | | `confState` | JSON |
//! | `tripod` | `clusterId`, `clusterVersion`, `v2Index` | 8 bytes |
//! | `tripodQuotas`, if there are any | as in the engine | as in the engine |
//! | `tripodV2` | position (8), parents first | path, value, indexes and deadline of a v2 node |
//!
//! Invariants:
//! - history from the compact revision onward is transferred change by change, preserving pairs,
//!   revisions, versions and leases, and therefore HashKV;
//! - the engine stays marked as incomplete until the whole file is imported.
//!
//! Source: files written by etcd 3.5.1, and field numbers from etcd's `.proto` files.

mod auth;
mod export;
mod extension;
mod import;
mod pairs;
mod status;
pub(crate) mod wire;

pub use self::{
    auth::{AuthTables, Permission, Role, User},
    export::{Backup, BackupMember, BackupMetadata, BackupWriter, Page, STORAGE_VERSION},
    extension::{Origin, read_origin},
    import::{
        ImportError, ImportSummary, RevisionBump, clear_alarms, import, mark_restoring, read_auth,
        read_compact_revision,
    },
    pairs::read_pairs,
    status::{FileStatus, file_status},
};

/// Bucket names, in sorted order.
pub(crate) mod bucket {
    pub(crate) const ALARM: &[u8] = b"alarm";
    pub(crate) const AUTH: &[u8] = b"auth";
    pub(crate) const AUTH_ROLES: &[u8] = b"authRoles";
    pub(crate) const AUTH_USERS: &[u8] = b"authUsers";
    pub(crate) const CLUSTER: &[u8] = b"cluster";
    pub(crate) const KEY: &[u8] = b"key";
    pub(crate) const LEASE: &[u8] = b"lease";
    pub(crate) const MEMBERS: &[u8] = b"members";
    pub(crate) const MEMBERS_REMOVED: &[u8] = b"members_removed";
    pub(crate) const META: &[u8] = b"meta";
    pub(crate) const TRIPOD: &[u8] = b"tripod";
    pub(crate) const TRIPOD_QUOTAS: &[u8] = b"tripodQuotas";
    pub(crate) const TRIPOD_V2: &[u8] = b"tripodV2";
}

#[cfg(test)]
pub(crate) mod tests;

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

mod export;
mod extension;
mod import;
mod pairs;
mod plan;
mod status;

pub use self::{
    export::{Backup, BackupMember, BackupMetadata, BackupWriter, Page, STORAGE_VERSION},
    extension::{Origin, read_origin},
    import::{
        ImportError, ImportSummary, RevisionBump, clear_alarms, import, mark_restoring, read_auth,
        read_compact_revision,
    },
    pairs::read_pairs,
    plan::{Batcher, RetainedKeys, check_snapshot, plan, read_bump},
    status::{FileStatus, file_status},
};
pub use crate::etcd_wire::auth::{AuthTables, Permission, Role, User};

#[cfg(test)]
pub(crate) mod tests;

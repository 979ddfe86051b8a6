//! The v2 keyspace: a tree of directories and files with its own index, event history and watchers.
//!
//! Invariants:
//! - it is independent of the v3 keyspace and never reads or changes the revision;
//! - the index is incremented exactly once per change, including expiry;
//! - apply never reads a clock: each [`Change`] carries its own timestamps, and nodes expire only
//!   through [`Change::Expire`];
//! - a rejected change has no effect;
//! - every node except the root is listed in its parent directory.
//!
//! | module | contents |
//! |---|---|
//! | `change` | replicated changes and how they are applied |
//! | `tree` | nodes, deadlines and reads |
//! | `history` | recent events, for watches that start at a past index |
//! | `watchers` | this member's watchers and event matching |
//! | `rows` | persistence of the tree and its history |
//! | `path` | path normalization |
//!
//! etcd's internal `/0` and `/2` directories (members and v2 users) are not stored. The index
//! starts at the value that etcd reaches after registering its first member.
//!
//! Source: the etcd v2 API, <https://etcd.io/docs/v2.3/api/>, and responses of etcd 3.5.1.

mod change;
mod event;
mod history;
pub mod path;
mod rows;
#[cfg(test)]
mod tests;
mod tree;
mod watchers;

pub use change::{Change, Condition, Op, Write};
pub use event::{Action, Error, ErrorCode, Event, NodeView};
pub(crate) use rows::{ExportedNode, counters_without_history};
pub use tree::{Stats, Tree};
pub use watchers::{WATCHERS_MAX, Watch};

/// Index of a new tree, which matches a freshly started etcd.
pub const FIRST_INDEX: u64 = 3;

/// Number of events retained for watches at a past index, as in etcd.
pub const HISTORY_EVENTS_MAX: usize = 1000;

/// Maximum total size of the retained events. Older ones are evicted beyond it.
pub const HISTORY_BYTES_MAX: usize = 64 << 20;

/// Maximum number of components in a key. Bounds the nesting of responses.
pub const PATH_DEPTH_MAX: usize = 256;

/// As in etcd, a new node with a deadline before 2000-01-01 never expires, because such values
/// result from overflow.
const EXPIRES_NS_MIN: i64 = 946_684_800_000_000_000;

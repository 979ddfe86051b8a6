//! Tripod's storage layer: the replicated state machine and its persistence.
//!
//! | module | contents |
//! |---|---|
//! | [`command`] | replicated commands, responses and events |
//! | [`mvcc`] | the multi-version keyspace: index, ranges, transactions, compaction |
//! | `history`, `block` | all changes in revision order, stored in blocks |
//! | [`v2`] | the tree of the v2 keys API, with its own index, history and watchers |
//! | [`lease`] | the replicated lease table and the leader's lessor |
//! | [`auth`] | users, roles, permissions and authorization |
//! | [`apply`] | [`apply::StateMachine`], which applies commands and serves reads |
//! | [`watch`] | matching events to watchers, and the ring buffer of recent events |
//! | [`log`] | the write-ahead log: segments, checksums, one sync per batch |
//! | [`quota`] | limits of prefixes and users, and the usage of each prefix |
//! | [`disk`] | the file system abstraction, real or with fault injection |
//! | [`engine`] | atomic batches on disk (a log indexed by sled) or in memory |
//! | [`snapshot`] | snapshot export and import in checksummed chunks |
//! | [`bbolt`] | a reader and writer for etcd's file format |
//! | [`etcd`], `etcd_wire` | export to and import from an etcd backend, and its records |
//! | [`migration`] | the steps that copy a running etcd |
//! | [`version`] | format versions, and the commands that each one adds |
//! | [`codec`], `keys` | value encoding and the layout of engine keys |
//!
//! The crate does not use tokio, openraft or a clock. Everything except [`log`], [`disk`],
//! [`engine`] and [`bbolt`] is deterministic and free of direct I/O.

pub mod apply;
pub mod auth;
pub mod bbolt;
mod block;
pub mod codec;
pub mod command;
pub mod disk;
pub mod engine;
pub mod error;
pub mod etcd;
mod etcd_wire;
mod history;
mod keys;
pub mod lease;
pub mod log;
pub mod migration;
pub mod mvcc;
pub mod quota;
pub mod snapshot;
pub mod types;
pub mod v2;
pub mod version;
pub mod watch;

pub use command::Command;
pub use error::{Error, Rejected};
pub use types::{KeyValue, LeaseId, Revision, prefix_end};

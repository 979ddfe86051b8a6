//! The public client API: typed requests and responses over the member's wire-shaped
//! [`client`](crate::service).
//!
//! Invariants:
//! - no type of the storage, Raft or wire layers appears in a public signature;
//! - every value that an application holds reaches the member through [`connection`], so it stays
//!   valid when the member restarts and never keeps a stopped member alive.
//!
//! There is no remote client. Use `etcd-client` against a member's client port.

pub(crate) mod auth;
mod client;
pub(crate) mod cluster;
pub(crate) mod connection;
mod election;
mod error;
mod lease;
mod lock;
pub(crate) mod maintenance;
pub(crate) mod quota;
mod request;
mod response;
mod session;
mod stream;
#[cfg(test)]
mod tests;
mod txn;
mod types;
mod watch;

pub use client::Client;
pub use election::{ElectionObserver, LeaderGuard};
pub use error::{Error, ErrorKind, Lost, Retry, Unavailable};
pub use lease::{Lease, LeaseStatus};
pub use lock::LockGuard;
pub use request::{Delete, Put, Range, SortOrder, SortTarget};
pub use response::{CasOutcome, DeleteResponse, PutResponse, RangeResponse};
pub use session::Session;
pub use txn::{Compare, CompareOp, Txn, TxnOp, TxnOpResponse, TxnResponse};
pub use types::{Header, KeyValue, LeaseId, MemberId, Revision};
pub use watch::{Event, EventKind, ListUpdate, ListWatcher, Watch, WatchResponse, Watcher};

//! What the orchestrator needs of the store below it. The program around both implements it over its own client.

use std::fmt::Debug;

use futures::future::BoxFuture;
use tripod_kube_api::{kinds::Resource, status::Status};
use tripod_storage::{
    KeyValue, Revision,
    command::{Event, Range, RangeResponse, Txn, TxnResponse},
};

/// Why the store did not do something.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// The revision asked for is compacted.
    #[error("the revision is compacted")]
    Compacted,
    /// The revision asked for is still to come.
    #[error("the revision is in the future")]
    Future,
    /// The request is too large for the log.
    #[error("the object is too large for the store")]
    TooLarge,
    /// The write was decided in a term that is over; it was not made.
    #[error("another member leads now")]
    StaleTerm,
    /// There is no quorum, no space or no time; with `unknown` the write may have been made.
    #[error("{reason}")]
    Unavailable {
        /// The store's words.
        reason: String,
        /// Whether it was made is not known.
        outcome_unknown: bool,
    },
}

impl From<StoreError> for Status {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Compacted => {
                Self::expired("The provided resource version is too old; list again")
            }
            StoreError::Future => Self::timeout("Too large resource version"),
            StoreError::TooLarge => Self::bad_request("etcdserver: request is too large"),
            StoreError::StaleTerm => Self::unavailable("another member leads now"),
            StoreError::Unavailable { reason, outcome_unknown: true } => Self::timeout(reason),
            StoreError::Unavailable { reason, outcome_unknown: false } => Self::unavailable(reason),
        }
    }
}

/// The store, as one thread sees it.
pub trait Store: Debug + Send + Sync {
    /// Reads a range; with `fresh` nothing acknowledged before is missing.
    fn range(
        &self,
        range: Range,
        linearizable: bool,
    ) -> BoxFuture<'static, Result<(Revision, RangeResponse), StoreError>>;

    /// Compares and writes in one step; with a term only while the member that decided it leads in it.
    fn txn(
        &self,
        txn: Txn,
        term: Option<u64>,
    ) -> BoxFuture<'static, Result<(Revision, TxnResponse), StoreError>>;
}

/// What comes next of everything below a prefix.
#[derive(Clone, Debug)]
pub enum WatchEvent {
    /// All of it, at a revision; what is not in it is gone.
    List {
        /// The revision.
        revision: Revision,
        /// In key order.
        kvs: Vec<KeyValue>,
    },
    /// Changes since, in order, whole revisions.
    Events(Vec<Event>),
}

/// Follows everything below [`ROOT`].
pub trait Source {
    /// What comes next; `None` once the store has stopped.
    fn next(&mut self) -> BoxFuture<'_, Option<WatchEvent>>;
}

/// Everything of the orchestrator lies below it.
pub const ROOT: &str = "/registry/";

/// The key of an object, as a Kubernetes API server has it.
#[must_use]
pub fn object_key(resource: &Resource, namespace: &str, name: &str) -> String {
    if resource.is_namespaced {
        format!("{ROOT}{}/{namespace}/{name}", resource.key_prefix)
    } else {
        format!("{ROOT}{}/{name}", resource.key_prefix)
    }
}

/// What all objects of a resource, or of one namespace of it, begin with.
#[must_use]
pub fn key_prefix(resource: &Resource, namespace: &str) -> String {
    let namespace_part = if namespace.is_empty() { String::new() } else { format!("{namespace}/") };
    format!("{ROOT}{}/{namespace_part}", resource.key_prefix)
}

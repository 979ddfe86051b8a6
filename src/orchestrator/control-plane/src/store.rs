//! The storage interface of the orchestrator. The host implements it on top of its store client.

use std::{collections::BTreeSet, fmt::Debug};

use futures::{
    future::{BoxFuture, LocalBoxFuture},
    stream::LocalBoxStream,
};
use tokio::sync::watch;
use tripod_kube_api::{kinds::Resource, status::Status};
use tripod_storage::{
    KeyValue, Revision,
    command::{Event, Range, RangeResponse, Txn, TxnResponse},
};

/// An error from the store.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum StoreError {
    /// The requested revision has been compacted.
    #[error("the revision is compacted")]
    Compacted,
    /// The requested revision is newer than the store's.
    #[error("the revision is in the future")]
    FutureRevision,
    /// The request exceeds the size limit of the Raft log.
    #[error("the object is too large for the store")]
    TooLarge,
    /// The write was fenced to an earlier term and was not applied.
    #[error("leadership moved to another member")]
    StaleTerm,
    /// The remote site did not confirm the store's state in time.
    #[error(
        "the remote site has not confirmed the outcome in time, so it would be lost with the \
         primary site; check the REMOTE alarm"
    )]
    Unconfirmed,
    /// A value cannot be encrypted or decrypted. The message names its key and the remedy.
    #[error("{0}")]
    Encryption(String),
    /// The cluster has no leader, so nothing was written. Holds the store's error message.
    #[error("{0}")]
    NoLeader(String),
    /// The store is out of space, has stopped or timed out.
    #[error("{reason}")]
    Unavailable {
        /// The store's error message.
        reason: String,
        /// Whether the write may have been applied anyway.
        outcome_unknown: bool,
    },
}

impl From<StoreError> for Status {
    fn from(error: StoreError) -> Self {
        match error {
            StoreError::Compacted => {
                Self::expired("The provided resource version is too old; list again")
            }
            StoreError::FutureRevision => Self::timeout("Too large resource version"),
            StoreError::TooLarge => Self::bad_request("etcdserver: request is too large"),
            StoreError::StaleTerm => Self::unavailable("leadership moved to another member"),
            StoreError::Encryption(reason) => Self::internal(reason),
            StoreError::Unconfirmed => Self::timeout(error.to_string()),
            StoreError::Unavailable { reason, outcome_unknown: true } => Self::timeout(reason),
            StoreError::NoLeader(reason)
            | StoreError::Unavailable { reason, outcome_unknown: false } => {
                Self::unavailable(reason)
            }
        }
    }
}

/// The replicas that must persist a write before it is acknowledged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WriteDurability {
    /// A majority of the voters.
    Quorum,
    /// A majority of the voters, and a majority of the members outside the primary site.
    Site,
}

impl From<tripod_common::durability::Durability> for WriteDurability {
    fn from(durability: tripod_common::durability::Durability) -> Self {
        match durability {
            tripod_common::durability::Durability::Quorum => Self::Quorum,
            // Never weaken a level that is not recognized.
            _ => Self::Site,
        }
    }
}

/// A per-thread handle to the key-value store.
pub trait Store: Debug + Send + Sync {
    /// Reads a range. A `linearizable` read reflects all previously acknowledged writes.
    fn range(
        &self,
        range: Range,
        linearizable: bool,
    ) -> BoxFuture<'static, Result<(Revision, RangeResponse), StoreError>>;

    /// Runs a transaction at quorum durability. If `term` is set, it is applied only while this
    /// member leads in that term.
    fn txn(
        &self,
        txn: Txn,
        term: Option<u64>,
    ) -> BoxFuture<'static, Result<(Revision, TxnResponse), StoreError>>;

    /// Returns the durability that a write must reach, given the requested level or `None` for
    /// the configured default.
    ///
    /// # Errors
    /// Fails if the write must be refused because site durability is unavailable.
    fn effective_durability(
        &self,
        requested: Option<WriteDurability>,
    ) -> Result<WriteDurability, StoreError>;

    /// Waits until the remote site has everything that earlier calls wrote or read. Returns
    /// [`WriteDurability::Quorum`] if the cluster goes on without it, unless `site` `is_requested`.
    fn wait_for_remote_site(
        &self,
        is_requested: bool,
    ) -> BoxFuture<'static, Result<WriteDurability, StoreError>>;
}

/// The promotion of a site after the loss of the primary site.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Promotion {
    /// The promoted site.
    pub site: String,
    /// The last revision written before the promotion.
    pub fork_revision: Revision,
}

/// A per-thread handle to the store of the member that hosts the control plane, with what that
/// member knows about its cluster.
pub trait MemberStore: Store {
    /// Starts listing and watching all keys under [`ROOT`].
    fn watch(&self) -> Box<dyn Source>;

    /// Returns the bytes that the store uses, including history, and its quota, if it has one.
    fn size_and_quota(&self) -> Option<(u64, u64)>;

    /// Returns the size of the keys and values under [`ROOT`], without reading the values.
    fn object_bytes(&self) -> u64;

    /// Returns this member's term while it leads, and `None` otherwise: first the current state,
    /// and then each change. Ends when the member stops.
    fn leader_terms(&self) -> LocalBoxStream<'static, Option<u64>>;

    /// Returns whether the member has stopped.
    fn is_stopped(&self) -> bool;

    /// Returns the names of all members.
    fn member_names(&self) -> Vec<String>;

    /// Returns the promotion that the cluster runs under, from the promotion until failback.
    fn promotion(&self) -> Option<Promotion>;

    /// Publishes the centers that no member reaches, for as long as the future is polled. Called
    /// only on the leader.
    fn monitor_centers(&self, lost: watch::Sender<BTreeSet<String>>)
    -> LocalBoxFuture<'static, ()>;
}

/// An update from a watch on a key prefix.
#[derive(Clone, Debug)]
pub enum WatchEvent {
    /// A full listing that replaces all previous state.
    List {
        /// The revision of the listing.
        revision: Revision,
        /// All key-value pairs, in key order.
        kvs: Vec<KeyValue>,
    },
    /// Subsequent changes in order. A revision is never split.
    Events(Vec<Event>),
    /// All changes up to this revision have been delivered.
    Progress(Revision),
}

/// A watch on all keys under [`ROOT`].
pub trait Source {
    /// Returns the next update, or `None` once the store has stopped.
    fn next(&mut self) -> BoxFuture<'_, Option<WatchEvent>>;

    /// Returns whether the listing is complete, so that progress can be requested.
    fn is_watching(&self) -> bool;

    /// Asks for a [`WatchEvent::Progress`] with the store's current revision.
    fn request_progress(&mut self);
}

/// The prefix of all orchestrator keys.
pub const ROOT: &str = "/registry/";

/// Returns an object's store key, using the kube-apiserver layout.
#[must_use]
pub fn object_key(resource: &Resource, namespace: &str, name: &str) -> String {
    if resource.is_namespaced {
        format!("{ROOT}{}/{namespace}/{name}", resource.key_prefix)
    } else {
        format!("{ROOT}{}/{name}", resource.key_prefix)
    }
}

/// Returns the key prefix of a resource, limited to `namespace` unless it is empty.
#[must_use]
pub fn key_prefix(resource: &Resource, namespace: &str) -> String {
    let namespace_part = if namespace.is_empty() { String::new() } else { format!("{namespace}/") };
    format!("{ROOT}{}/{namespace_part}", resource.key_prefix)
}

/// Like [`uninterrupted`], for a call that does not wait.
pub fn unwatched<T>(call: impl FnOnce() -> T) -> T {
    tripod_allocator::unwatched(call)
}

/// Wraps a call of a [`Store`]. It takes the store's locks, so the control plane must not halt it when
/// memory is full.
pub fn uninterrupted<T>(call: impl Future<Output = T> + Send + 'static) -> BoxFuture<'static, T> {
    Box::pin(async move {
        let mut call = std::pin::pin!(call);
        std::future::poll_fn(|it| unwatched(|| call.as_mut().poll(it))).await
    })
}

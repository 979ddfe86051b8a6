//! Adapts the member's store to the control plane's traits.

use std::collections::BTreeSet;

use futures::{
    StreamExt as _,
    future::{BoxFuture, LocalBoxFuture},
    stream::{self, LocalBoxStream},
};
use tokio::sync::watch;
use tripod_common::durability::Durability;
use tripod_control_plane::store::{
    MemberStore, Promotion, ROOT, Source, Store, StoreError, WatchEvent, WriteDurability,
    uninterrupted, unwatched,
};
use tripod_raft::LeaderState;
use tripod_storage::{
    Rejected, Revision,
    command::{Range, RangeResponse, Txn, TxnResponse},
};

use crate::{
    centers::member::lost,
    server::encryption::{self, Decryptor, Failure},
    service::{
        Error, Service,
        list_watch::{ListWatcher, Update},
    },
};

/// Implements [`Store`] on an in-process client, with encryption at rest.
#[derive(Clone, Debug)]
pub(super) struct StoreClient {
    client: Service,
    quota_bytes: Option<u64>,
}

impl StoreClient {
    pub(super) fn new(client: &Service, quota_bytes: Option<u64>) -> Self {
        Self { client: client.with_durability(Durability::Quorum), quota_bytes }
    }

    /// Returns a client with `site` durability if that `is_requested`, or else with the default.
    fn waiting(&self, is_requested: bool) -> Service {
        match is_requested {
            true => self.client.with_durability(Durability::Site),
            false => self.client.with_default_durability(),
        }
    }
}

fn to_store_error(error: &Error) -> StoreError {
    match error {
        Error::Rejected(Rejected::Compacted { .. }) => StoreError::Compacted,
        Error::Rejected(Rejected::FutureRevision) => StoreError::FutureRevision,
        Error::Rejected(Rejected::StaleTerm) => StoreError::StaleTerm,
        Error::NoLeader => StoreError::NoLeader(error.to_string()),
        Error::TooLarge => StoreError::TooLarge,
        Error::RemoteSiteUnconfirmed { .. } => StoreError::Unconfirmed,
        other => {
            let outcome_unknown = matches!(other, Error::Timeout | Error::LeaderLost);
            StoreError::Unavailable { reason: other.to_string(), outcome_unknown }
        }
    }
}

impl From<Failure> for StoreError {
    fn from(failure: Failure) -> Self {
        match failure {
            Failure::Store(error) => to_store_error(&error),
            Failure::Encryption(reason) => Self::Encryption(reason),
        }
    }
}

impl Store for StoreClient {
    fn range(
        &self,
        range: Range,
        linearizable: bool,
    ) -> BoxFuture<'static, Result<(Revision, RangeResponse), StoreError>> {
        let client = self.client.clone();
        uninterrupted(async move { Ok(encryption::range(&client, range, linearizable).await?) })
    }

    fn txn(
        &self,
        txn: Txn,
        term: Option<u64>,
    ) -> BoxFuture<'static, Result<(Revision, TxnResponse), StoreError>> {
        let client = self.client.clone();
        uninterrupted(async move { Ok(encryption::txn(&client, txn, term).await?) })
    }

    fn effective_durability(
        &self,
        requested: Option<WriteDurability>,
    ) -> Result<WriteDurability, StoreError> {
        if requested == Some(WriteDurability::Quorum) {
            return Ok(WriteDurability::Quorum);
        }
        let client = self.waiting(requested.is_some());
        unwatched(|| client.operation_durability())
            .map(Into::into)
            .map_err(|error| to_store_error(&error))
    }

    fn wait_for_remote_site(
        &self,
        is_requested: bool,
    ) -> BoxFuture<'static, Result<WriteDurability, StoreError>> {
        let client = self.waiting(is_requested);
        uninterrupted(async move {
            let reached = client.confirm_applied(Durability::Site).await;
            reached.map(Into::into).map_err(|error| to_store_error(&error))
        })
    }
}

impl MemberStore for StoreClient {
    fn watch(&self) -> Box<dyn Source> {
        let (client, watcher) = (self.client.clone(), self.client.list_watch(ROOT));
        Box::new(WatchSource { decryptor: Decryptor::new(&client), client, watcher })
    }

    fn size_and_quota(&self) -> Option<(u64, u64)> {
        self.quota_bytes.map(|quota| (self.client.node().state().read().size_in_use_bytes(), quota))
    }

    fn object_bytes(&self) -> u64 {
        self.client.node().state().read().prefix_bytes(ROOT.as_bytes())
    }

    fn leader_terms(&self) -> LocalBoxStream<'static, Option<u64>> {
        let terms = stream::unfold(self.client.leadership(), |mut leadership| async {
            let term = match leadership.next().await? {
                LeaderState::Leader { term } => Some(term),
                _ => None,
            };
            Some((term, leadership))
        });
        terms.boxed_local()
    }

    fn is_stopped(&self) -> bool {
        self.client.node().is_stopped()
    }

    fn member_names(&self) -> Vec<String> {
        unwatched(|| self.client.members()).into_iter().map(|member| member.name).collect()
    }

    fn promotion(&self) -> Option<Promotion> {
        unwatched(|| {
            let state = self.client.node().state().read();
            let site = state.promoted_site()?.to_owned();
            Some(Promotion { site, fork_revision: state.promotions().last()?.fork_revision })
        })
    }

    fn monitor_centers(
        &self,
        lost: watch::Sender<BTreeSet<String>>,
    ) -> LocalBoxFuture<'static, ()> {
        let node = self.client.node().clone();
        Box::pin(async move { lost::monitor(&node, &lost).await })
    }
}

/// Lists and watches all of the orchestrator's keys.
struct WatchSource {
    client: Service,
    watcher: ListWatcher,
    decryptor: Decryptor,
}

impl Source for WatchSource {
    fn next(&mut self) -> BoxFuture<'_, Option<WatchEvent>> {
        Box::pin(async {
            let update = loop {
                tokio::select! {
                    update = self.watcher.next() => break update.ok()?,
                    () = self.decryptor.relist_needed() => {}
                }
                self.watcher = self.client.list_watch(ROOT);
            };
            let mut event = match update {
                Update::Listing(listing) => {
                    WatchEvent::List { revision: listing.revision, kvs: listing.kvs }
                }
                Update::Events(events) => WatchEvent::Events(events),
                Update::Progress(revision) => WatchEvent::Progress(revision),
            };
            self.decryptor.decrypt(&mut event);
            Some(event)
        })
    }

    fn is_watching(&self) -> bool {
        self.watcher.is_watching()
    }

    fn request_progress(&mut self) {
        self.watcher.request_progress();
    }
}

//! Adapts the store to the orchestrator's traits, and loads the cluster CA from it.

use futures::future::BoxFuture;
use tripod_control_plane::{
    ca::ClusterCa,
    store::{ROOT, Source, Store, StoreError, WatchEvent, WriteDurability},
};
use tripod_storage::{
    Rejected, Revision,
    command::{Compare, CompareResult, CompareTarget, Put, Range, RangeResponse, Txn, TxnResponse},
};

use crate::{
    client::{
        Client, Error,
        list_watch::{ListWatcher, Update},
    },
    durability::Durability,
    server::encryption::{self, Decryptor, Failure},
};

/// Implements [`Store`] on an in-process client, with encryption at rest.
#[derive(Clone, Debug)]
pub(super) struct StoreClient(Client);

impl StoreClient {
    pub(super) fn new(client: &Client) -> Self {
        Self(client.with_durability(Durability::Quorum))
    }
}

impl From<Durability> for WriteDurability {
    fn from(durability: Durability) -> Self {
        match durability {
            Durability::Quorum => Self::Quorum,
            // Never weaken a level that is not recognized.
            Durability::Site | Durability::Unknown => Self::Site,
        }
    }
}

fn to_store_error(error: &Error) -> StoreError {
    match error {
        Error::Rejected(Rejected::Compacted { .. }) => StoreError::Compacted,
        Error::Rejected(Rejected::FutureRevision) => StoreError::FutureRevision,
        Error::Rejected(Rejected::StaleTerm) => StoreError::StaleTerm,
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
        let client = self.0.clone();
        Box::pin(async move { Ok(encryption::range(&client, range, linearizable).await?) })
    }

    fn txn(
        &self,
        txn: Txn,
        term: Option<u64>,
    ) -> BoxFuture<'static, Result<(Revision, TxnResponse), StoreError>> {
        let client = self.0.clone();
        Box::pin(async move { Ok(encryption::txn(&client, txn, term).await?) })
    }

    fn effective_durability(
        &self,
        requested: Option<WriteDurability>,
    ) -> Result<WriteDurability, StoreError> {
        let client = match requested {
            Some(WriteDurability::Quorum) => return Ok(WriteDurability::Quorum),
            Some(WriteDurability::Site) => self.0.with_durability(Durability::Site),
            None => self.0.with_default_durability(),
        };
        client.operation_durability().map(Into::into).map_err(|error| to_store_error(&error))
    }

    fn wait_for_remote_site(&self) -> BoxFuture<'static, Result<WriteDurability, StoreError>> {
        let client = self.0.clone();
        Box::pin(async move {
            let reached = client.confirm_applied(Durability::Site).await;
            reached.map(Into::into).map_err(|error| to_store_error(&error))
        })
    }
}

/// Lists and watches all of the orchestrator's keys.
pub(super) struct WatchSource {
    client: Client,
    watcher: ListWatcher,
    decryptor: Decryptor,
}

impl WatchSource {
    pub(super) fn new(client: &Client) -> Self {
        Self {
            client: client.clone(),
            watcher: client.list_watch(ROOT),
            decryptor: Decryptor::new(client),
        }
    }

    pub(super) fn is_watching(&self) -> bool {
        self.watcher.is_watching()
    }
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

    fn request_progress(&mut self) {
        self.watcher.request_progress();
    }
}

/// Loads the CA at `key`, creating it if this member is the first.
pub(super) async fn load_or_create_ca(
    store: &StoreClient,
    key: &'static str,
    now: i64,
) -> Result<ClusterCa, String> {
    let describe = |error: &dyn std::fmt::Display| error.to_string();
    loop {
        let found = when_available(|| encryption::range(&store.0, Range::key(key), true)).await;
        if let Some(stored) = found.map_err(|error| describe(&error))?.1.kvs.first() {
            return serde_json::from_slice(&stored.value).map_err(|error| describe(&error));
        }
        let created = ClusterCa::generate(now).map_err(|error| describe(&error))?;
        let value = serde_json::to_vec(&created).map_err(|error| describe(&error))?;
        let is_absent = Compare::new(key, CompareResult::Equal, CompareTarget::Mod(0));
        let create = Txn::default().when(is_absent).and_then(Put::new(key, value));
        when_available(|| encryption::txn(&store.0, create.clone(), None))
            .await
            .map_err(|error| describe(&error))?;
    }
}

/// Repeats an idempotent call until the cluster has a quorum. Like the rest of the startup, this
/// outlasts an election instead of stopping the member.
async fn when_available<T, F>(call: impl Fn() -> F) -> Result<T, Failure>
where
    F: Future<Output = Result<T, Failure>>,
{
    loop {
        match call().await {
            Err(Failure::Store(error @ (Error::NoLeader | Error::Timeout | Error::LeaderLost))) => {
                tracing::warn!(%error, "waiting for a quorum to load the cluster CA");
                tokio::time::sleep(super::RETRY_BACKOFF).await;
            }
            result => return result,
        }
    }
}

//! Adapts the store to the orchestrator's traits, and loads the cluster CA from it.

use futures::future::BoxFuture;
use tripod_control_plane::{
    ca::ClusterCa,
    store::{ROOT, Source, Store, StoreError, WatchEvent, WriteDurability},
};
use tripod_storage::{
    Rejected, Revision,
    command::{Put, Range, RangeResponse, Txn, TxnResponse},
};

use crate::{
    client::{self, CasOutcome, Client, Error, ListWatcher, list_watch::Update},
    durability::Durability,
};

/// Implements [`Store`] on an in-process client.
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

impl Store for StoreClient {
    fn range(
        &self,
        range: Range,
        linearizable: bool,
    ) -> BoxFuture<'static, Result<(Revision, RangeResponse), StoreError>> {
        let client = self.0.clone();
        Box::pin(async move {
            let read = client.range(range, !linearizable).await;
            read.map(|(header, response)| (header.revision, response))
                .map_err(|error| to_store_error(&error))
        })
    }

    fn txn(
        &self,
        txn: Txn,
        term: Option<u64>,
    ) -> BoxFuture<'static, Result<(Revision, TxnResponse), StoreError>> {
        let client = self.0.clone();
        Box::pin(async move {
            let result = match term {
                Some(term) => client.txn_in_term(txn, term).await,
                None => client.txn(txn).await,
            };
            result
                .map(|(header, response)| (header.revision, response))
                .map_err(|error| to_store_error(&error))
        })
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
pub(super) struct WatchSource(ListWatcher);

impl WatchSource {
    pub(super) fn new(client: &Client) -> Self {
        Self(client.list_watch(ROOT))
    }

    pub(super) fn is_watching(&self) -> bool {
        self.0.is_watching()
    }
}

impl Source for WatchSource {
    fn next(&mut self) -> BoxFuture<'_, Option<WatchEvent>> {
        Box::pin(async {
            Some(match self.0.next_update().await.ok()? {
                Update::Event(client::WatchEvent::Listing(listing)) => {
                    WatchEvent::List { revision: listing.revision, kvs: listing.kvs }
                }
                Update::Event(client::WatchEvent::Events(events)) => WatchEvent::Events(events),
                Update::Progress(revision) => WatchEvent::Progress(revision),
            })
        })
    }

    fn request_progress(&mut self) {
        self.0.request_progress();
    }
}

/// Loads the CA at `key`, creating it if this member is the first.
pub(super) async fn load_or_create_ca(
    store: &StoreClient,
    key: &'static str,
    now: i64,
) -> Result<ClusterCa, String> {
    let describe = |error: &dyn std::fmt::Display| error.to_string();
    let existing = when_available(|| store.0.get(key)).await;
    let mut existing = existing.map_err(|error| describe(&error))?;
    if existing.is_none() {
        let created = ClusterCa::generate(now).map_err(|error| describe(&error))?;
        let value = serde_json::to_vec(&created).map_err(|error| describe(&error))?;
        let put = Put { key: key.into(), value: value.into(), ..Put::default() };
        let outcome = when_available(|| store.0.put_if(put.clone(), 0)).await;
        match outcome.map_err(|error| describe(&error))? {
            CasOutcome::Written(_) => return Ok(created),
            CasOutcome::Conflict(stored) => existing = stored,
        }
    }
    let stored = existing.ok_or("the cluster CA was deleted while it was being read")?;
    serde_json::from_slice(&stored.value).map_err(|error| describe(&error))
}

/// Repeats an idempotent call until the cluster has a quorum. Like the rest of the startup, this
/// outlasts an election instead of stopping the member.
async fn when_available<T, F>(call: impl Fn() -> F) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    loop {
        match call().await {
            Err(error @ (Error::NoLeader | Error::Timeout | Error::LeaderLost)) => {
                tracing::warn!(%error, "waiting for a quorum to load the cluster CA");
                tokio::time::sleep(super::RETRY_BACKOFF).await;
            }
            result => return result,
        }
    }
}

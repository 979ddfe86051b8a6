//! The store as the orchestrator sees it, and the authority that lies in it.

use futures::future::BoxFuture;
use tripod_control_plane::{
    authority,
    authority::Stored,
    store::{Followed, ROOT, Source, Store, StoreError},
};
use tripod_storage::{
    Rejected, Revision,
    command::{Put, Range, RangeResponse, Txn, TxnResponse},
};

use crate::client::{self, Client, Error, Follower, Swap};

/// See the module.
#[derive(Clone, Debug)]
pub(super) struct StoreClient(Client);

impl StoreClient {
    pub(super) fn new(client: Client) -> Self {
        Self(client)
    }
}

fn translate(error: &Error) -> StoreError {
    match error {
        Error::Rejected(Rejected::Compacted { .. }) => StoreError::Compacted,
        Error::Rejected(Rejected::FutureRevision) => StoreError::Future,
        Error::Rejected(Rejected::OtherTerm) => StoreError::OtherTerm,
        Error::TooLarge => StoreError::TooLarge,
        other => {
            let unknown = matches!(other, Error::Timeout | Error::LeaderLost);
            StoreError::Unavailable { why: other.to_string(), unknown }
        }
    }
}

impl Store for StoreClient {
    fn range(
        &self,
        range: Range,
        fresh: bool,
    ) -> BoxFuture<'static, Result<(Revision, RangeResponse), StoreError>> {
        let client = self.0.clone();
        Box::pin(async move {
            let read = client.range(range, !fresh).await;
            read.map(|(header, answer)| (header.revision, answer))
                .map_err(|error| translate(&error))
        })
    }

    fn txn(
        &self,
        txn: Txn,
        term: Option<u64>,
    ) -> BoxFuture<'static, Result<(Revision, TxnResponse), StoreError>> {
        let client = self.0.clone();
        Box::pin(async move {
            let made = match term {
                Some(term) => client.txn_in_term(txn, term).await,
                None => client.txn(txn).await,
            };
            made.map(|(header, answer)| (header.revision, answer))
                .map_err(|error| translate(&error))
        })
    }
}

/// Everything of the orchestrator, as it changes.
pub(super) struct Following(Follower);

impl Following {
    pub(super) fn new(client: &Client) -> Self {
        Self(client.follow(ROOT))
    }
}

impl Source for Following {
    fn next(&mut self) -> BoxFuture<'_, Option<Followed>> {
        Box::pin(async {
            Some(match self.0.next().await.ok()? {
                client::Followed::Listing(listing) => {
                    Followed::Listing { revision: listing.revision, kvs: listing.kvs }
                }
                client::Followed::Events(events) => Followed::Events(events),
            })
        })
    }
}

/// The cluster's authority; made by whoever is first.
pub(super) async fn authority(store: &StoreClient, now: i64) -> Result<Stored, String> {
    let text = |error: &dyn std::fmt::Display| error.to_string();
    let mut known = store.0.get(authority::KEY).await.map_err(|error| text(&error))?;
    if known.is_none() {
        let made = Stored::make(now).map_err(|error| text(&error))?;
        let value = serde_json::to_vec(&made).map_err(|error| text(&error))?;
        let put = Put { key: authority::KEY.into(), value: value.into(), ..Put::default() };
        match store.0.put_if(put, 0).await.map_err(|error| text(&error))? {
            Swap::Written(_) => return Ok(made),
            Swap::Refused(found) => known = found,
        }
    }
    let found = known.ok_or("the cluster's authority went away while it was read")?;
    serde_json::from_slice(&found.value).map_err(|error| text(&error))
}

//! The calls to the new cluster.

use std::ops::Deref;

use anyhow::{Context as _, Result};
use bytes::Bytes;
use tripod::etcd::proto::{
    etcdserverpb::{HashKvRequest, HashKvResponse, MigrateRequest, MigrateResponse, RangeRequest},
    unary::{self, Unary},
};
use tripod_storage::{
    Rejected, Revision,
    migration::{Part, RetainedKeys, Step},
};

use crate::remote::{
    client::{Client, Retry},
    error::{Error, ErrorKind},
};

/// Keys in one page of a listing.
const PAGE_KEYS: i64 = 10_000;

/// The state of the migration, as the target reports it.
#[derive(Clone, Copy, Debug)]
pub(super) struct State(MigrateResponse);

impl Deref for State {
    type Target = MigrateResponse;

    fn deref(&self) -> &MigrateResponse {
        &self.0
    }
}

impl State {
    pub(super) fn revision(&self) -> Revision {
        self.header.unwrap_or_default().revision
    }

    pub(super) fn cluster_id(&self) -> u64 {
        self.header.unwrap_or_default().cluster_id
    }

    /// Returns the revision of the cutover if it has happened.
    pub(super) fn opened_at(&self) -> Option<Revision> {
        Some(self.opened_at).filter(|revision| *revision > 0)
    }
}

/// A client of the new cluster. All its calls are safe to repeat.
pub(super) struct Target(Client);

impl Target {
    pub(super) fn new(client: Client) -> Self {
        Self(client)
    }

    async fn call<R: Unary>(&self, request: &R) -> Result<R::Response, Error> {
        match self.0.call(Retry::Allowed, request).await {
            // Copying the users enables authentication, or revokes the token.
            Err(error) if error.kind == ErrorKind::Token => {
                self.0.fail_over(error.message);
                self.0.call(Retry::Allowed, request).await
            }
            result => result,
        }
    }

    pub(super) async fn state(&self) -> Result<State> {
        Ok(State(self.call(&MigrateRequest::default()).await?))
    }

    /// Sends `step`. The result shows whether it took effect.
    pub(super) async fn apply(&self, step: &Step) -> Result<State> {
        let mut response = MigrateResponse::default();
        for Part { checksum, index, count, data } in step.to_parts() {
            let result = self.call(&MigrateRequest { checksum, index, count, data }).await;
            let is_full =
                result.as_ref().is_err_and(|it| it.message == Rejected::NoSpace.to_string());
            response = result.context(match is_full {
                true => "the new cluster is full; raise its --quota-backend-bytes, run 'tripod ctl alarm disarm' there, and run this again",
                false => "failed to write to the new cluster",
            })?;
        }
        Ok(State(response))
    }

    /// Returns the keys that are not `retained`.
    pub(super) async fn stale_keys(&self, retained: &RetainedKeys) -> Result<Vec<Bytes>> {
        let (mut stale, all) = (Vec::new(), Bytes::from_static(b"\0"));
        let mut request = RangeRequest {
            key: all.clone(),
            range_end: all,
            limit: PAGE_KEYS,
            keys_only: true,
            serializable: true,
            // A member that lags fails, instead of omitting keys.
            revision: self.state().await?.revision(),
            ..RangeRequest::default()
        };
        loop {
            let page =
                self.call(&request).await.context("failed to list the new cluster's keys")?;
            let Some(last) = page.kvs.last() else { return Ok(stale) };
            request.key = [&last.key[..], b"\0"].concat().into();
            let keys = page.kvs.iter().map(|kv| &kv.key[..]).filter(|key| !retained.contains(key));
            stale.extend(keys.map(Bytes::copy_from_slice));
        }
    }

    /// Hashes the history up to `revision`. It takes time for each byte, so there is no timeout.
    pub(super) async fn hash(&self, revision: Revision) -> Result<HashKvResponse> {
        // This also finds a member that works, and makes it catch up.
        self.state().await?;
        let hash = unary::send(self.0.dial().await?, &HashKvRequest { revision }).await;
        hash.map_err(Error::from).context("failed to hash the new cluster")
    }
}

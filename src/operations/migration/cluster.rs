//! The calls to the new cluster.

use std::cell::Cell;

use bytes::Bytes;
use tripod_proto::{
    etcdserverpb::{MigrateRequest, MigrateResponse, RangeRequest, StatusRequest},
    unary::{self, Unary},
};
use tripod_storage::{
    Rejected, Revision,
    etcd::RetainedKeys,
    migration::{PART_BYTES_MAX, Part, Step},
};

use super::{
    error::{Context, Result, WithContext as _},
    sides::{State, Target},
};
use crate::operations::remote::{
    client::{Client, Retry},
    error::{Error, ErrorKind},
};

/// Keys in one page of a listing.
const PAGE_KEYS: i64 = 10_000;

/// A client of the new cluster.
pub(super) struct Cluster {
    /// With `--user`, and with `--from-user`, which applies once the users have been copied again.
    clients: [Client; 2],
    current: Cell<usize>,
    /// As of the last [`Target::state`].
    part_bytes: Cell<usize>,
}

impl Cluster {
    pub(super) fn new(clients: [Client; 2]) -> Self {
        Self { clients, current: Cell::new(0), part_bytes: Cell::new(PART_BYTES_MAX) }
    }

    fn client(&self) -> &Client {
        &self.clients[self.current.get()]
    }

    async fn call<R: Unary>(&self, request: &R) -> Result<R::Response, Error> {
        let mut result = self.client().call(Retry::Allowed, request).await;
        // Copying the users enables authentication, or revokes the token.
        if let Err(error) = &result
            && error.kind == ErrorKind::Token
        {
            self.client().fail_over(error.message.clone());
            result = self.client().call(Retry::Allowed, request).await;
        }
        if result.as_ref().is_err_and(|error| error.message == Rejected::AuthFailed.to_string()) {
            self.current.set(1 - self.current.get());
            result = self.client().call(Retry::Allowed, request).await;
        }
        result
    }
}

impl Target for Cluster {
    async fn state(&self) -> Result<State> {
        let response = self.call(&MigrateRequest::default()).await?;
        self.part_bytes.set(usize::try_from(response.part_bytes_max).unwrap_or(usize::MAX));
        Ok(State(response))
    }

    async fn apply(&self, step: &Step) -> Result<State> {
        let mut response = MigrateResponse::default();
        for Part { checksum, index, count, data } in step.to_parts(self.part_bytes.get()) {
            let result = self
                .call(&MigrateRequest { checksum, index, count, data, ..MigrateRequest::default() })
                .await;
            let is_full =
                result.as_ref().is_err_and(|it| it.message == Rejected::NoSpace.to_string());
            response =
                result.context(if is_full { Context::TargetFull } else { Context::WriteTarget })?;
        }
        Ok(State(response))
    }

    async fn stale_keys(&self, retained: &RetainedKeys) -> Result<Vec<Bytes>> {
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
            let page = self.call(&request).await.context(Context::ListTarget)?;
            let Some(last) = page.kvs.last() else { return Ok(stale) };
            request.key = [&last.key[..], b"\0"].concat().into();
            let keys = page.kvs.iter().map(|kv| &kv.key[..]).filter(|key| !retained.contains(key));
            stale.extend(keys.map(Bytes::copy_from_slice));
        }
    }

    async fn hash(&self, revision: Revision, bump_revision: Revision) -> Result<State> {
        // This also finds a member that works.
        self.state().await?;
        let request =
            MigrateRequest { hash_revision: revision, bump_revision, ..MigrateRequest::default() };
        let hash = unary::send(self.client().dial().await?, &request).await;
        hash.map(State).map_err(Error::from).context(Context::HashTarget)
    }

    async fn quota_bytes(&self) -> Result<u64> {
        let bytes = self.call(&StatusRequest {}).await?.db_size_quota;
        Ok(u64::try_from(bytes).ok().filter(|bytes| *bytes > 0).unwrap_or(u64::MAX))
    }
}

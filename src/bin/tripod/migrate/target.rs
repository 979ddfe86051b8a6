//! The calls to the new cluster.

use std::{cell::Cell, ops::Deref};

use anyhow::{Context as _, Result};
use bytes::Bytes;
use tripod_proto::{
    etcdserverpb::{
        AlarmMember, AlarmType, MigrateRequest, MigrateResponse, RangeRequest, StatusRequest,
    },
    unary::{self, Unary},
};
use tripod_storage::{
    Rejected, Revision,
    etcd::RetainedKeys,
    migration::{PART_BYTES_MAX, Part, Step},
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

    /// Returns the member ID of the alarm with which the cutover of this fence stops the source.
    pub(super) fn alarm_id(&self) -> u64 {
        self.cluster_id().wrapping_add(self.fence)
    }

    /// Returns whether a cutover of this fence or an earlier one has raised `alarm`.
    pub(super) fn has_raised(&self, alarm: &AlarmMember) -> bool {
        alarm.alarm() == AlarmType::Corrupt
            && alarm.member_id.wrapping_sub(self.cluster_id()) <= self.fence
    }

    /// Returns the revision of the cutover if it has happened.
    pub(super) fn opened_at(&self) -> Option<Revision> {
        Some(self.opened_at).filter(|revision| *revision > 0)
    }
}

/// A client of the new cluster. All its calls are safe to repeat.
pub(super) struct Target {
    /// With `--user`, and with `--from-user`, which applies once the users have been copied again.
    clients: [Client; 2],
    current: Cell<usize>,
    /// As of the last [`Target::state`].
    part_bytes: Cell<usize>,
}

impl Target {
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

    pub(super) async fn state(&self) -> Result<State> {
        let response = self.call(&MigrateRequest::default()).await?;
        self.part_bytes.set(usize::try_from(response.part_bytes_max).unwrap_or(usize::MAX));
        Ok(State(response))
    }

    /// Sends `step`. The result shows whether it took effect.
    pub(super) async fn apply(&self, step: &Step) -> Result<State> {
        let mut response = MigrateResponse::default();
        for Part { checksum, index, count, data } in step.to_parts(self.part_bytes.get()) {
            let result = self
                .call(&MigrateRequest { checksum, index, count, data, ..MigrateRequest::default() })
                .await;
            let is_full =
                result.as_ref().is_err_and(|it| it.message == Rejected::NoSpace.to_string());
            response = result.context(match is_full {
                true => "the new cluster is full; raise its --quota-backend-bytes, run 'tripod ctl alarm disarm' there, and run this again",
                false => "failed to write to the new cluster",
            })?;
        }
        Ok(State(response))
    }

    /// Raises the fence, to a number that no other command gets.
    pub(super) async fn fence(&self) -> Result<State> {
        let before = self.state().await?.fence;
        let state = self.apply(&Step::Fence).await?;
        // The response may include a later fence.
        let is_own = state.fence == before + 1 || state.opened_at().is_some();
        is_own
            .then_some(state)
            .ok_or_else(|| super::transient("another command is cutting over too"))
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

    /// Hashes the history up to `revision` as an etcd does that was bumped to `bump_revision`. It takes
    /// time for each byte, so there is no timeout.
    pub(super) async fn hash(&self, revision: Revision, bump_revision: Revision) -> Result<State> {
        // This also finds a member that works.
        self.state().await?;
        let request =
            MigrateRequest { hash_revision: revision, bump_revision, ..MigrateRequest::default() };
        let hash = unary::send(self.client().dial().await?, &request).await;
        hash.map(State).map_err(Error::from).context("failed to hash the new cluster")
    }

    pub(super) async fn quota_bytes(&self) -> Result<u64> {
        let bytes = self.call(&StatusRequest {}).await?.db_size_quota;
        Ok(u64::try_from(bytes).ok().filter(|bytes| *bytes > 0).unwrap_or(u64::MAX))
    }
}

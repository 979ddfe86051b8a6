//! RPCs between members: calls to the leader or to one peer, and membership changes.

use std::time::Duration;

use bytes::Bytes;
use openraft::async_runtime::WatchReceiver as _;
use tokio::{sync::oneshot, time::Instant};
use tripod_storage::codec;

use super::RaftNode;
use crate::{
    error::{CallError, MemberError},
    members::Change,
    peer::{link::LinkError, server::CALL_BYTES_MAX},
    queue::route::{Route, until_leader_changes},
    transport::Lane,
    types::{NodeId, added_members},
    wire::{self, CallReply, kind},
};

/// Delay before a leader call is retried.
const RETRY_BACKOFF: Duration = Duration::from_millis(20);

impl RaftNode {
    /// Calls the leader's handler for `kind` and returns its response. Retries until the request
    /// timeout if there is no leader or the leader changes, so handlers must be idempotent.
    ///
    /// # Errors
    /// See [`CallError`].
    pub async fn call_leader(&self, kind: u8, request: Bytes) -> Result<Bytes, CallError> {
        if request.len() >= CALL_BYTES_MAX {
            return Err(CallError::TooLarge);
        }
        let deadline = Instant::now() + self.inner.config.request_timeout();
        let mut body = Vec::with_capacity(1 + request.len());
        body.push(kind);
        body.extend_from_slice(&request);
        let body = Bytes::from(body);
        let mut routes = self.inner.routes.clone();
        loop {
            let route = *routes.borrow_and_update();
            let call = async {
                match route {
                    Route::Local => Ok(self.inner.server.handle_leader_call(body.clone()).await),
                    Route::None => Ok(CallReply::NotLeader),
                    Route::Remote(leader) => {
                        self.request(leader, kind::CALL, &body, deadline).await
                    }
                }
            };
            let reply = until_leader_changes(&routes, route, Duration::ZERO, call).await;
            let reply = reply.unwrap_or(Ok(CallReply::NotLeader))?;
            if let Some(response) = reply.into_result(kind)? {
                return Ok(response);
            }
            if Instant::now() >= deadline {
                return Err(CallError::NoLeader);
            }
            if let Ok(Err(_)) = tokio::time::timeout(RETRY_BACKOFF, routes.changed()).await {
                return Err(CallError::Stopped);
            }
        }
    }

    /// Calls the handler for `kind` on `target`, without retrying.
    ///
    /// # Errors
    /// Returns [`CallError::NoLeader`] if the member is unknown or unreachable, or another
    /// [`CallError`].
    pub async fn call_member(
        &self,
        target: NodeId,
        kind: u8,
        request: &[u8],
        timeout: Duration,
    ) -> Result<Bytes, CallError> {
        let body = Bytes::from([&[kind], request].concat());
        let deadline = Instant::now() + timeout;
        let reply: CallReply = self.request(target, kind::CALL_MEMBER, &body, deadline).await?;
        reply.into_result(kind)?.ok_or(CallError::NoLeader)
    }

    /// Sends a request to a peer. May be called from any thread; the I/O runs on the consensus
    /// thread.
    async fn request<A: serde::de::DeserializeOwned + NotLeaderReply + Send + 'static>(
        &self,
        target: NodeId,
        kind: u8,
        body: &Bytes,
        deadline: Instant,
    ) -> Result<A, CallError> {
        let (sender, receiver) = oneshot::channel();
        let link = self.inner.network.shared(target, Lane::Control);
        let body = body.clone();
        self.spawn_on_consensus(move || {
            Box::pin(async move {
                let encode = |id| wire::encode_frame(kind, id, &[&body]);
                let reply = link.request(encode, deadline).await;
                // The receiver may have been dropped.
                let _ = sender.send(reply);
            })
        })
        .map_err(|_| CallError::Stopped)?;
        match receiver.await.map_err(|_| CallError::Stopped)? {
            Ok(bytes) => codec::decode(&bytes).map_err(|_| CallError::Timeout),
            Err(LinkError::NotSent(_)) => Ok(A::not_leader()),
            Err(LinkError::NoResponse(_)) => Err(CallError::Timeout),
        }
    }

    /// If `change` has not been applied yet, returns the error that a retry would get once it has.
    fn already_applied_error(&self, change: &Change) -> Option<MemberError> {
        let metrics = self.inner.raft.metrics();
        let membership = metrics.borrow_watched().membership_config.clone();
        let membership = membership.membership();
        match change {
            Change::Remove(id) if membership.get_node(id).is_some() => Some(MemberError::NotFound),
            // An auto-promoting learner is rejected with the same error, so exclude it.
            Change::Promote(id)
                if membership.non_write_voter_ids().any(|learner| learner == *id)
                    && membership.get_node(id).is_some_and(|peer| !peer.promote) =>
            {
                Some(MemberError::NotLearner)
            }
            _ => None,
        }
    }

    /// Applies the `change` that adds `id`, and waits until [`RaftNode::status`] shows the result here.
    pub(super) async fn add(&self, id: NodeId, change: Change) -> Result<(), MemberError> {
        self.change(change).await?;
        let mut metrics = self.inner.raft.metrics();
        let is_listed = |metrics: &_| added_members(metrics).any(|(added, _)| *added == id);
        let shown = async {
            while !is_listed(&metrics.borrow_watched()) && !self.was_removed(id) {
                metrics.changed().await.map_err(|_| MemberError::Stopped)?;
            }
            Ok(())
        };
        let timeout = self.inner.config.request_timeout();
        tokio::time::timeout(timeout, shown).await.unwrap_or(Err(MemberError::Timeout))
    }

    /// Applies a change locally or forwards it to the leader. Retries until the request timeout
    /// while no leader accepts it.
    pub(super) async fn change(&self, change: Change) -> Result<(), MemberError> {
        let deadline = Instant::now() + self.inner.config.request_timeout();
        let body = Bytes::from(codec::encode(&change));
        let mut routes = self.inner.routes.clone();
        let already_applied = self.already_applied_error(&change);
        // If the leader is deposed between the two steps of a change, its successor completes it.
        let mut may_be_applied = false;
        loop {
            let route = *routes.borrow_and_update();
            let result = match route {
                Route::Local => self.inner.members.change_locally(change.clone()).await,
                Route::None => Err(MemberError::NotLeader { leader: None }),
                Route::Remote(leader) => {
                    let call = self.request(leader, kind::MEMBER, &body, deadline);
                    // The response may arrive after the new leader is known, as it does for a
                    // transfer.
                    let grace = self.inner.config.election_timeout();
                    match until_leader_changes(&routes, route, grace, call).await {
                        Some(Ok(result)) => result,
                        Some(Err(CallError::Stopped)) => Err(MemberError::Stopped),
                        Some(Err(_)) | None => Err(MemberError::Timeout),
                    }
                }
            };
            if may_be_applied
                && already_applied.is_some()
                && result.as_ref().err() == already_applied.as_ref()
            {
                return Ok(());
            }
            if !matches!(result, Err(MemberError::NotLeader { .. })) || Instant::now() >= deadline {
                return result;
            }
            may_be_applied |= route != Route::None;
            if let Ok(Err(_)) = tokio::time::timeout(RETRY_BACKOFF, routes.changed()).await {
                return Err(MemberError::Stopped);
            }
        }
    }
}

/// A response type that can represent "not leader".
trait NotLeaderReply {
    fn not_leader() -> Self;
}

impl NotLeaderReply for CallReply {
    fn not_leader() -> Self {
        Self::NotLeader
    }
}

impl NotLeaderReply for Result<(), MemberError> {
    fn not_leader() -> Self {
        Err(MemberError::NotLeader { leader: None })
    }
}

//! openraft's network traits. Assigns each RPC a lane and a deadline.

mod snapshots;

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::{Stream, future::BoxFuture};
use openraft::{
    RaftNetworkFactory, RaftNetworkV2,
    alias::SnapshotOf,
    errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable},
    network::{RPCOption, stream_append_sequential},
    raft::{
        AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse, VoteRequest,
        VoteResponse,
    },
};
use parking_lot::Mutex;
use serde::{Serialize, de::DeserializeOwned};
use tokio::time::Instant;
use tripod_storage::codec;

use crate::{
    apply::{snapshot::SnapshotBegin, state_machine::SnapshotData},
    log::log_store::LogStore,
    peer::{
        addresses::Addresses,
        append_stream::{AppendResponses, AppendStream, Span, adopted_vote},
        info::ClusterInfo,
        link::{Dialer, ExclusiveLink, SharedLink, malformed},
    },
    transport::Lane,
    types::{NodeId, Peer, TypeConfig, Vote},
    wire::{self, AppendRequest, Candidacy, kind},
};

/// Handles calls of one kind.
pub type CallHandler = Arc<dyn Fn(Bytes) -> BoxFuture<'static, Bytes> + Send + Sync>;

/// Creates peer clients. Clones share the multiplexed connections.
#[derive(Clone)]
pub(crate) struct Network {
    dialer: Dialer,
    shared: Arc<Mutex<BTreeMap<(NodeId, Lane), SharedLink>>>,
    /// Timeout for a non-empty AppendEntries request, which includes the follower's fsync.
    append_timeout: Duration,
    log: LogStore,
    /// Held for a site while one of its members gets a snapshot.
    sites: Arc<Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>>,
}

impl Network {
    pub(crate) fn new(dialer: Dialer, append_timeout: Duration, log: LogStore) -> Self {
        Self { dialer, shared: Arc::default(), append_timeout, log, sites: Arc::default() }
    }

    pub(crate) fn dialer(&self) -> &Dialer {
        &self.dialer
    }

    pub(crate) fn addresses(&self) -> &Arc<Addresses> {
        &self.dialer.addresses
    }

    /// Fetches the cluster information from member `id`.
    pub(crate) async fn fetch_info(&self, id: NodeId) -> io::Result<ClusterInfo> {
        let address = self.dialer.addresses.get(id).ok_or(io::ErrorKind::NotFound)?;
        ClusterInfo::fetch(&*self.dialer.transport, &address.urls).await
    }

    /// Returns the shared connection to `target` on `lane`.
    pub(crate) fn shared(&self, target: NodeId, lane: Lane) -> SharedLink {
        let mut shared = self.shared.lock();
        shared
            .entry((target, lane))
            .or_insert_with(|| SharedLink::new(self.dialer.clone(), target, lane))
            .clone()
    }

    fn client(&self, target: NodeId, peer: &Peer, purpose: Purpose) -> Client {
        let lane = match purpose {
            Purpose::Snapshot => Lane::Snapshot,
            Purpose::Replicate | Purpose::Heartbeat => Lane::Append,
        };
        // Used only until the membership is published.
        self.dialer.addresses.insert_if_absent(target, peer);
        let exclusive = ExclusiveLink::new(self.dialer.clone(), target, lane);
        let site = peer.site.clone();
        Client { network: self.clone(), target, site, purpose, exclusive, pending_heartbeat: None }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Purpose {
    Replicate,
    Heartbeat,
    Snapshot,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Client;

    async fn new_client(&mut self, target: NodeId, node: &Peer) -> Client {
        self.client(target, node, Purpose::Replicate)
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &Peer) -> Client {
        self.client(target, node, Purpose::Heartbeat)
    }

    async fn new_snapshot_client(&mut self, target: NodeId, node: &Peer) -> Client {
        self.client(target, node, Purpose::Snapshot)
    }
}

/// An openraft client for one peer and purpose.
pub(crate) struct Client {
    network: Network,
    target: NodeId,
    site: String,
    purpose: Purpose,
    exclusive: ExclusiveLink,
    /// The last heartbeat, until its response arrives.
    pending_heartbeat: Option<PendingHeartbeat>,
}

/// A heartbeat in flight.
#[derive(Clone, Copy)]
struct PendingHeartbeat {
    sent: Instant,
    /// Responses received on the connection before it was sent.
    response_count: u64,
}

impl Client {
    /// Sends a small request on the control lane.
    async fn call<Q: Serialize, A: DeserializeOwned>(
        &self,
        kind: u8,
        request: &Q,
        timeout: Duration,
    ) -> Result<A, RPCError<TypeConfig>> {
        self.network.dialer.check_not_silent()?;
        let body = codec::encode(request);
        let reply = self
            .network
            .shared(self.target, Lane::Control)
            .request(|id| wire::encode_frame(kind, id, &[&body]), Instant::now() + timeout)
            .await?;
        codec::decode(&reply).map_err(|error| malformed(&error))
    }
}

impl RaftNetworkV2<TypeConfig> for Client {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        request: AppendRequest,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        self.network.dialer.check_not_silent()?;
        // Entries use `stream_append`, so this is a heartbeat.
        let control = self.network.shared(self.target, Lane::Control);
        // A heartbeat cannot overtake the previous one on the same connection. In a one-way
        // partition, sending more would only keep the followers from electing a reachable leader.
        // The same holds if the quorum's responses come too late to renew this leader's lease.
        let quorum_round_trips = &self.network.dialer.counters.quorum_round_trips;
        let is_quorum_late = || quorum_round_trips.shortest() >= Some(option.hard_ttl());
        if let Some(last) = self.pending_heartbeat
            && last.sent.elapsed() < self.network.append_timeout
            && (control.response_count() == Some(last.response_count) || is_quorum_late())
        {
            let reason = "previous heartbeat is still in flight";
            return Err(RPCError::Network(NetworkError::from_string(reason)));
        }
        let (sent, peer) = (Instant::now(), self.network.dialer.counters.peers.get(self.target));
        if self
            .pending_heartbeat
            .is_some_and(|it| control.response_count() > Some(it.response_count))
        {
            peer.late_heartbeats.record(true);
            *peer.late_heartbeat_at.lock() = Some(sent);
        }
        // Stays set if the request fails.
        self.pending_heartbeat = control
            .response_count()
            .map(|response_count| PendingHeartbeat { sent, response_count });
        let span = Span::new(&request, &peer);
        let encode = |id| wire::encode_append(id, &request);
        let reply = control.request(encode, sent + option.hard_ttl()).await?;
        self.pending_heartbeat = None;
        peer.late_heartbeats.record(false);
        let reply = codec::decode(&reply).map_err(|error| malformed(&error))?;
        span.result(reply, self.target, &peer)
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<AppendResponses<'s>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = AppendRequest> + Send + Unpin + 'static,
    {
        if self.purpose == Purpose::Heartbeat {
            return stream_append_sequential(self, input, option);
        }
        let metrics = self.network.dialer.counters.peers.get(self.target);
        let (pipeline, timeout) = (self.exclusive.pipeline(), self.network.append_timeout);
        let responses = AppendStream::new(pipeline, metrics, input, timeout).into_responses();
        Box::pin(std::future::ready(Ok(responses)))
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let response: VoteResponse<_> =
            self.call(kind::VOTE, &Candidacy::from(&request), option.hard_ttl()).await?;
        Ok(VoteResponse {
            vote: adopted_vote(request.vote, response.vote, self.target),
            ..response
        })
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let counters = &self.network.dialer.counters;
        if counters.yields_election() {
            return Err(NetworkError::from_string("this member has failed a link test").into());
        }
        let peer = counters.peers.get(self.target);
        peer.pre_votes.sent(&request, Instant::now() + option.hard_ttl());
        let response =
            self.call(kind::PRE_VOTE, &Candidacy::from(&request), option.hard_ttl()).await;
        peer.pre_votes.ended();
        let response: VoteResponse<_> = response?;
        // The request is for the next term.
        let own = Vote::new(request.vote.leader_id.term - 1, self.network.dialer.node_id);
        Ok(VoteResponse { vote: adopted_vote(own, response.vote, self.target), ..response })
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        self.call(kind::TRANSFER, &request, option.hard_ttl()).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<TypeConfig, SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let SnapshotData::Export(export) = snapshot.snapshot else {
            let error = Unreachable::from_string("this snapshot cannot be sent");
            return Err(StreamingError::Unreachable(error));
        };
        let begin = SnapshotBegin { vote, meta: snapshot.meta };
        tokio::select! {
            sent = self.send_snapshot(begin, export) => {
                Ok(SnapshotResponse::new(adopted_vote(vote, sent?, self.target)))
            }
            closed = cancel => Err(StreamingError::Closed(closed)),
        }
    }
}

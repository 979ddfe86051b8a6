//! `etcdserverpb.Lease`: grant, revoke, keep-alive stream, time to live, list.

use std::rc::Rc;

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use tokio::sync::mpsc;
use tripod_net::transport::service::{CallContext, Status};

use super::{Shared, decode, encode, header, pb};
use crate::service::Service;

pub(super) async fn grant(
    client: &Service,
    request: pb::LeaseGrantRequest,
    _size: usize,
) -> Result<pb::LeaseGrantResponse, Status> {
    let (head, (id, ttl_s)) = client.lease_grant(request.id, request.ttl).await?;
    Ok(pb::LeaseGrantResponse { header: header(head), id, ttl: ttl_s, error: String::new() })
}

pub(super) async fn revoke(
    client: &Service,
    request: pb::LeaseRevokeRequest,
    _size: usize,
) -> Result<pb::LeaseRevokeResponse, Status> {
    let (head, ()) = client.lease_revoke(request.id).await?;
    Ok(pb::LeaseRevokeResponse { header: header(head) })
}

pub(super) async fn time_to_live(
    client: &Service,
    request: pb::LeaseTimeToLiveRequest,
    _size: usize,
) -> Result<pb::LeaseTimeToLiveResponse, Status> {
    let (head, remaining) = client.lease_time_to_live(request.id, request.keys).await?;
    Ok(match remaining {
        Some(remaining) => pb::LeaseTimeToLiveResponse {
            header: header(head),
            id: request.id,
            ttl: remaining.remaining_s,
            granted_ttl: remaining.granted_s,
            keys: remaining.keys,
        },
        // As in etcd, an unknown lease is not an error and has TTL -1.
        None => pb::LeaseTimeToLiveResponse {
            header: header(head),
            id: request.id,
            ttl: -1,
            ..Default::default()
        },
    })
}

pub(super) async fn leases(
    client: &Service,
    _request: pb::LeaseLeasesRequest,
    _size: usize,
) -> Result<pb::LeaseLeasesResponse, Status> {
    let (head, ids) = client.lease_list().await?;
    let leases = ids.into_iter().map(|id| pb::LeaseStatus { id }).collect();
    Ok(pb::LeaseLeasesResponse { header: header(head), leases })
}

/// Maximum concurrent renewals per stream. Each needs a quorum round trip, so renewing serially
/// would let leases expire for a client that holds many.
const RENEWALS_MAX: usize = 16;

/// Renews one lease per request and responds in order. An unknown lease gets TTL 0.
pub(super) async fn keep_alive(
    rpc: Rc<Shared>,
    requests: mpsc::Receiver<Bytes>,
    responses: mpsc::Sender<Bytes>,
    context: CallContext,
) -> Result<(), Status> {
    let renew = async |request| {
        let request: pb::LeaseKeepAliveRequest = decode(request)?;
        // etcd builds the header before renewing.
        let head = rpc.client.current_header();
        let call_client = rpc.client_for_call(&context).await;
        let client = call_client.as_deref().unwrap_or(rpc.shared_client(&context));
        let ttl = client.lease_keep_alive(request.id).await?.unwrap_or(0);
        Ok::<_, Status>(pb::LeaseKeepAliveResponse { header: header(head), id: request.id, ttl })
    };
    let requests = stream::unfold(requests, async |mut requests| {
        requests.recv().await.map(|request| (request, requests))
    });
    let renewals = requests.map(renew).buffered(RENEWALS_MAX);
    tokio::pin!(renewals);
    while let Some(response) = renewals.next().await {
        if responses.send(encode(&response?)).await.is_err() {
            break;
        }
    }
    Ok(())
}

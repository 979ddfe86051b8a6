//! `v3electionpb.Election`.

use std::{rc::Rc, time::Duration};

use bytes::Bytes;
use tokio::sync::mpsc;
use tripod_net::transport::{
    service::{CallContext, Code, Status},
    unsent::Permit,
};
use tripod_proto::{
    v3electionpb as pb,
    v3electionpb::{
        CampaignRequest, CampaignResponse, LeaderRequest, LeaderResponse, ProclaimRequest,
        ProclaimResponse, ResignRequest, ResignResponse,
    },
};

use super::{Shared, decode, encode, header, lock::concurrency_status};
use crate::{
    etcd::convert,
    service::{Header, LeaderKey, Service},
};

/// An upper bound on the size of a `LeaderResponse` without its key and value.
const OVERHEAD_BYTES: usize = 128;
/// How long an observer keeps memory for a value that it reads again. Its leader may be gone.
const REREAD_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn campaign(
    client: &Service,
    request: CampaignRequest,
    _size: usize,
) -> Result<CampaignResponse, Status> {
    let campaign = client.campaign(&request.name, request.lease, request.value);
    let (head, leader) = campaign.await.map_err(concurrency_status)?;
    let LeaderKey { name, key, revision, lease } = leader;
    let leader = pb::LeaderKey { name, key, rev: revision, lease };
    Ok(CampaignResponse { header: header(head), leader: Some(leader) })
}

pub(super) async fn proclaim(
    client: &Service,
    request: ProclaimRequest,
    _size: usize,
) -> Result<ProclaimResponse, Status> {
    let leader = leader_key(request.leader)?;
    let (head, ()) = client.proclaim(&leader, request.value).await.map_err(concurrency_status)?;
    Ok(ProclaimResponse { header: header(head) })
}

pub(super) async fn leader(
    client: &Service,
    request: LeaderRequest,
    _size: usize,
) -> Result<LeaderResponse, Status> {
    let (head, kv) = client.election_leader(&request.name).await.map_err(concurrency_status)?;
    Ok(leader_response(head, kv))
}

pub(super) async fn resign(
    client: &Service,
    request: ResignRequest,
    _size: usize,
) -> Result<ResignResponse, Status> {
    let leader = leader_key(request.leader)?;
    let (head, ()) = client.resign(&leader).await.map_err(concurrency_status)?;
    Ok(ResignResponse { header: header(head) })
}

/// Streams leader changes and proclaimed values until the client disconnects.
pub(super) async fn observe(
    rpc: Rc<Shared>,
    mut requests: mpsc::Receiver<Bytes>,
    responses: mpsc::Sender<Bytes>,
    context: CallContext,
) -> Result<(), Status> {
    let Some(request) = requests.recv().await else { return Ok(()) };
    // Close the request side so that further messages are not buffered.
    drop(requests);
    let request: LeaderRequest = decode(request)?;
    let call_client = rpc.client_for_call(&context).await;
    let client = call_client.as_deref().unwrap_or(rpc.shared_client(&context));
    client.check_request_rate()?;
    let mut observer = client.observe(&request.name);
    let mut awaited: Option<(usize, Permit)> = None;
    loop {
        let closed = async {
            if awaited.is_some() {
                Box::pin(tokio::time::sleep(REREAD_TIMEOUT)).await;
                awaited = None;
            }
            responses.closed().await;
        };
        let changes = tokio::select! {
            changes = observer.next() => changes.map_err(concurrency_status)?,
            () = closed => return Ok(()),
        };
        let bytes =
            changes.iter().map(|(_, kv)| OVERHEAD_BYTES + kv.key.len() + kv.value.len()).sum();
        let permit = awaited.take().and_then(|(room, permit)| (bytes <= room).then_some(permit));
        let Some(permit) = permit.or_else(|| context.unsent.try_reserve(bytes)) else {
            if let Some(first) = changes.first() {
                observer.rewind(first);
            }
            drop(changes);
            awaited = Some((bytes, context.unsent.reserve(bytes).await));
            continue;
        };
        let mut encoded: Vec<_> =
            changes.into_iter().map(|(head, kv)| encode(&leader_response(head, kv))).collect();
        let last = encoded.pop().map(|last| permit.attach_to(last));
        for response in encoded.into_iter().chain(last) {
            if responses.send(response).await.is_err() {
                return Ok(());
            }
        }
    }
}

fn leader_response(head: Header, kv: tripod_storage::KeyValue) -> LeaderResponse {
    LeaderResponse { header: header(head), kv: Some(convert::key_value(kv)) }
}

fn leader_key(leader: Option<pb::LeaderKey>) -> Result<LeaderKey, Status> {
    let missing = || Status::new(Code::Unknown, "\"leader\" field must be provided");
    let pb::LeaderKey { name, key, rev, lease } = leader.ok_or_else(missing)?;
    Ok(LeaderKey { name, key, revision: rev, lease })
}

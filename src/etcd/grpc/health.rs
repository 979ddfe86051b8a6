//! gRPC's health checking: whether this member takes calls.
//!
//! It does while it runs and knows a leader that lives. The store's services share one answer; a balancer
//! that asks for "" or for a service by name leaves out a member that was cut off.
//!
//! Source: <https://github.com/grpc/grpc/blob/master/doc/health-checking.md>.

use std::{rc::Rc, time::Duration};

use bytes::Bytes;
use tokio::{sync::mpsc, time::sleep};

use super::{Shared, decode, encode, reflection};
use crate::{
    client::Client,
    etcd::proto::health::{
        HealthCheckRequest, HealthCheckResponse, health_check_response::ServingStatus,
    },
    net::transport::service::{CallContext, Code, Status},
};

/// Time between two looks of a watcher: leadership is followed closely enough, and a thousand
/// watchers cost next to nothing.
const WATCH_INTERVAL: Duration = Duration::from_millis(500);

fn serving_status(client: &Client) -> ServingStatus {
    let node = client.node();
    if node.is_stopped() || node.live_leader().is_none() {
        ServingStatus::NotServing
    } else {
        ServingStatus::Serving
    }
}

fn is_known(service: &str) -> bool {
    service.is_empty() || reflection::services().any(|name| name == service)
}

fn health_response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status.into() }
}

pub(super) async fn check(
    client: &Client,
    request: HealthCheckRequest,
    _size: usize,
) -> Result<HealthCheckResponse, Status> {
    if !is_known(&request.service) {
        return Err(Status::new(Code::NotFound, "unknown service"));
    }
    Ok(health_response(serving_status(client)))
}

/// Tells the state and its changes until the client leaves or the member stops.
pub(super) async fn watch(
    rpc: Rc<Shared>,
    mut requests: mpsc::Receiver<Bytes>,
    responses: mpsc::Sender<Bytes>,
    _context: CallContext,
) -> Result<(), Status> {
    let Some(request) = requests.recv().await else { return Ok(()) };
    // Nothing more is read, so nothing more is kept.
    drop(requests);
    let request: HealthCheckRequest = decode(request)?;
    let is_known = is_known(&request.service);
    let mut last_sent = None;
    loop {
        let status =
            if is_known { serving_status(&rpc.client) } else { ServingStatus::ServiceUnknown };
        if last_sent.replace(status) != Some(status)
            && responses.send(encode(&health_response(status))).await.is_err()
        {
            return Ok(());
        }
        if rpc.client.node().is_stopped() {
            return Err(Status::new(Code::Unavailable, "etcdserver: server stopped"));
        }
        tokio::select! {
            () = sleep(WATCH_INTERVAL) => {}
            () = responses.closed() => return Ok(()),
        }
    }
}

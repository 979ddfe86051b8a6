//! The gRPC health checking service.
//!
//! A member is serving while it is running and has a live leader. All services report the same
//! status, so a load balancer skips a partitioned member whether it checks "" or a named service.
//!
//! Source: <https://github.com/grpc/grpc/blob/master/doc/health-checking.md>.

use std::{rc::Rc, time::Duration};

use bytes::Bytes;
use tokio::{sync::mpsc, time::sleep};
use tripod_net::transport::service::{CallContext, Code, Status};
use tripod_proto::health::{
    HealthCheckRequest, HealthCheckResponse, health_check_response::ServingStatus,
};

use super::{Shared, decode, encode, reflection};
use crate::service::Service;

/// Polling interval of a health watch: short enough to track leadership, and cheap even with a
/// thousand watchers.
const WATCH_INTERVAL: Duration = Duration::from_millis(500);

fn serving_status(client: &Service) -> ServingStatus {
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
    client: &Service,
    request: HealthCheckRequest,
    _size: usize,
) -> Result<HealthCheckResponse, Status> {
    if !is_known(&request.service) {
        return Err(Status::new(Code::NotFound, "unknown service"));
    }
    Ok(health_response(serving_status(client)))
}

/// Streams status changes until the client disconnects or the member stops.
pub(super) async fn watch(
    rpc: Rc<Shared>,
    mut requests: mpsc::Receiver<Bytes>,
    responses: mpsc::Sender<Bytes>,
    _context: CallContext,
) -> Result<(), Status> {
    let Some(request) = requests.recv().await else { return Ok(()) };
    // Close the request side so that further messages are not buffered.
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

//! The seat of one request, which moves to another lane before the request calls a webhook.
//!
//! Whether a webhook is called depends on the decoded object, so the lane cannot be chosen earlier.

use std::sync::Arc;

use futures::future::BoxFuture;
use tokio::sync::Mutex;
use tripod_kube_api::status::Status;

use super::flow_control::{Flow, Rejection, Seat};
use crate::{
    admission::RequestSeat,
    metrics::{Family, Metrics},
};

const REJECTED: Family<1> = Family::new(
    "apiserver_flowcontrol_rejected_requests_total",
    "Number of requests that flow control rejected with status 429.",
    ["reason"],
);

/// Counts a rejection and returns its status.
pub(super) fn too_many_requests(metrics: &Metrics, rejection: Rejection) -> Status {
    metrics.counter(&REJECTED, [rejection.label()]).inc();
    let message = match rejection {
        Rejection::MemoryLimit => {
            "the member is short of memory; try again later, or raise --memory-limit-bytes"
        }
        _ => "Too many requests, please try again later.",
    };
    let mut status = Status::too_many_requests(message, rejection.label());
    status.details["retryAfterSeconds"] = 1.into();
    status
}

/// Holds at most one seat of a flow, until it is dropped.
pub(super) struct MovableSeat {
    flow: Arc<Flow>,
    metrics: Arc<Metrics>,
    /// The lane and the seat. The writes of a collection delete share it.
    held: Mutex<Option<(String, Seat)>>,
}

impl MovableSeat {
    /// Returns a seat that is in no lane yet.
    pub(super) fn shared(flow: Arc<Flow>, metrics: Arc<Metrics>) -> Arc<dyn RequestSeat> {
        Arc::new(Self { flow, metrics, held: Mutex::default() })
    }
}

impl RequestSeat for MovableSeat {
    fn move_to(&self, lane: String) -> BoxFuture<'_, Result<(), Status>> {
        Box::pin(async move {
            let mut held = self.held.lock().await;
            if held.as_ref().is_none_or(|(current, _)| *current != lane) {
                *held = None;
                let seat = self.flow.seat(lane.clone()).await;
                let seat = seat.map_err(|rejection| too_many_requests(&self.metrics, rejection))?;
                *held = Some((lane, seat));
            }
            Ok(())
        })
    }
}

//! v2 watch responses. Headers are sent immediately, followed by one line per event.

use std::future::poll_fn;

use bytes::Bytes;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::{Response, StatusCode, body::Frame};
use tripod_net::transport::service::{HttpBody, Unsent};
use tripod_storage::v2::{NodeView, Watch};

use super::response;
use crate::{etcd::http::response as http_response, service::v2::V2Position};

/// Waits for the next event, which all watchers share, and for memory to encode it.
async fn next_line(watch: &Watch, unsent: &Unsent) -> Option<Bytes> {
    let event = poll_fn(|context| watch.poll_next(context)).await?;
    let bytes = |node: &NodeView| node.key.len() + node.value.as_ref().map_or(0, Bytes::len);
    let _permit = unsent.reserve(bytes(&event.node) + event.prev.as_ref().map_or(0, bytes)).await;
    Some(unsent.charge(response::event_line(&event, false)))
}

/// Builds the streaming response. Closing the connection drops it and cancels the watch.
pub(super) fn serve(
    watch: Watch,
    stream: bool,
    cluster_id: u64,
    position: V2Position,
    unsent: &Unsent,
) -> Response<HttpBody> {
    let state = Some((watch, unsent.clone().for_json()));
    let lines = StreamBody::new(futures::stream::unfold(state, move |state| async move {
        let (watch, unsent) = state?;
        let line = next_line(&watch, &unsent).await?;
        Some((Ok(Frame::data(line)), stream.then_some((watch, unsent))))
    }));
    let response = http_response::stream(StatusCode::OK, lines.boxed_unsync());
    let response = http_response::long_running(response);
    response::with_position(response, cluster_id, position)
}

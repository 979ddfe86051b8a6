//! v2 watch responses. Headers are sent immediately, followed by one line per event.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::{
    Response, StatusCode,
    body::{Body, Frame},
};
use tripod_storage::v2::Watch;

use super::response;
use crate::{
    client::v2::V2Position, etcd::gateway::response as http_response,
    net::transport::service::HttpBody,
};

/// A body of JSON event lines. Closing the connection drops it and cancels the watch.
struct Lines {
    watch: Watch,
    stream: bool,
    is_done: bool,
}

impl Body for Lines {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        if self.is_done {
            return Poll::Ready(None);
        }
        self.watch.poll_next(context).map(|event| {
            self.is_done = event.is_none() || !self.stream;
            event.map(|event| Ok(Frame::data(response::event_line(&event, false))))
        })
    }
}

/// Builds the streaming response.
pub(super) fn serve(
    watch: Watch,
    stream: bool,
    cluster_id: u64,
    position: V2Position,
) -> Response<HttpBody> {
    let lines = Lines { watch, stream, is_done: false };
    let response = http_response::stream(StatusCode::OK, lines.boxed_unsync());
    let response = http_response::long_running(response);
    response::with_position(response, cluster_id, position)
}

//! The outcome of polling a call.

use std::task::Poll;

use bytes::Bytes;

use super::{
    super::service::Status,
    core::{Core, End},
};

/// The result of polling a call.
pub(super) enum CallPoll {
    Pending,
    /// The call has finished and its stream is closed.
    Finished,
}

/// Sends the response of a unary call, if it has one.
pub(super) fn finish_unary(
    polled: Poll<Result<Bytes, Status>>,
    stream: u32,
    core: &mut Core,
) -> CallPoll {
    match polled {
        Poll::Pending => return CallPoll::Pending,
        Poll::Ready(Ok(response)) => core.send_unary(stream, response),
        Poll::Ready(Err(status)) => core.finish(stream, End::Trailers(Err(status))),
    }
    CallPoll::Finished
}

//! Log entries on their way to another member; to a distant one the next message leaves before the last is answered.
//!
//! One message at a time is best nearby: what comes meanwhile goes with the next, which costs one sync for all of it.
//! Over a long way it would make every write wait for up to two round trips. So there a message leaves at the latest a
//! little after the one before, answered or not. Which way is long is measured all the time. The member takes them in order; its answers come in order, too.
//!
//! A message that is not answered in time ends the connection, and openraft begins anew with what the member has.

use std::{
    collections::VecDeque,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures_util::{Stream, StreamExt as _, stream::BoxStream};
use openraft::{
    errors::RPCError,
    raft::{AppendEntriesResponse, StreamAppendResult},
};
use tokio::time::{Instant, sleep_until};
use tripod_storage::codec;

use crate::{
    link::{LinkError, Pipeline, malformed},
    metrics::PeerMetrics,
    types::{LogId, TypeConfig},
    wire::{self, AppendRequest},
};

/// A member whose answers take at least this long is distant.
const PIPELINE_RTT_MIN: Duration = Duration::from_millis(5);
/// What comes within this time goes together.
const BATCH_DELAY: Duration = Duration::from_millis(2);
/// Messages without an answer. Times [`BATCH_DELAY`] this covers a round trip around the world.
const IN_FLIGHT_MAX: usize = 128;

/// Answers in the order of the messages; the last one may be an error.
pub(crate) type AppendResponses<'s> =
    BoxStream<'s, Result<StreamAppendResult<TypeConfig>, RPCError<TypeConfig>>>;

/// One message on its way.
struct InFlight {
    /// The entry before its first one.
    prev: Option<LogId>,
    /// Its last entry, or that before where it has none.
    last: Option<LogId>,
    sent_at: Instant,
}

/// See the module.
pub(crate) struct AppendStream<'s, S> {
    pipeline: Pipeline<'s>,
    metrics: Arc<PeerMetrics>,
    input: S,
    input_closed: bool,
    in_flight: VecDeque<InFlight>,
    timeout: Duration,
    /// Index of the last entry that the log has.
    last_log_index: Arc<AtomicU64>,
}

impl<'s, S: Stream<Item = AppendRequest> + Send + Unpin + 'static> AppendStream<'s, S> {
    pub(crate) fn new(
        pipeline: Pipeline<'s>,
        metrics: Arc<PeerMetrics>,
        input: S,
        timeout: Duration,
        last_log_index: Arc<AtomicU64>,
    ) -> Self {
        let (input_closed, in_flight) = (false, VecDeque::new());
        Self { pipeline, metrics, input, input_closed, in_flight, timeout, last_log_index }
    }

    /// Sends what comes for as long as its answers are taken.
    pub(crate) fn into_responses(self) -> AppendResponses<'s> {
        let next = |stream: Option<Self>| async move {
            let mut stream = stream?;
            let (response, should_continue) = stream.next().await?;
            Some((response, should_continue.then_some(stream)))
        };
        Box::pin(futures_util::stream::unfold(Some(self), next))
    }

    /// The next answer, and whether others may follow.
    async fn next(
        &mut self,
    ) -> Option<(Result<StreamAppendResult<TypeConfig>, RPCError<TypeConfig>>, bool)> {
        loop {
            let Some(first) = self.in_flight.front() else {
                if self.input_closed {
                    return None;
                }
                let request = self.input.next().await?;
                if let Err(error) = self.send(request).await {
                    return Some((Err(error), false));
                }
                continue;
            };
            let deadline = first.sent_at + self.timeout;
            let last = self.in_flight.back().map_or(first.sent_at, |last| last.sent_at);
            let round_trip = self.metrics.last_round_trip();
            // What only tells of a commit holds the answers before it back ([`AppendStream::is_ambiguous`]): where these are
            // due, they come first.
            let sent =
                self.in_flight.back().and_then(|last| last.last).map_or(0, |last| last.index);
            let (has_more, due) = (
                self.last_log_index.load(Ordering::Relaxed) > sent,
                first.sent_at + round_trip / 2,
            );
            let is_due = due <= Instant::now();
            let can_pipeline = !self.input_closed
                && self.in_flight.len() < IN_FLIGHT_MAX
                && round_trip >= PIPELINE_RTT_MIN;
            let may_send = can_pipeline && (has_more || !is_due);
            let recheck_at = if is_due { Instant::now() + BATCH_DELAY } else { due };
            let is_batching = may_send && last.elapsed() < BATCH_DELAY;
            tokio::select! {
                biased;
                response = self.pipeline.recv() => {
                    let (result, should_continue) = self.handle_response(response);
                    let is_suppressed = matches!(&result, Ok(Ok(matched)) if self.is_ambiguous(matched.as_ref()));
                    if !(should_continue && is_suppressed) {
                        return Some((result, should_continue));
                    }
                }
                () = sleep_until(deadline) => {
                    let error = self.pipeline.abort("no answer in time");
                    return Some((Err(error.into()), false));
                }
                () = sleep_until(last + BATCH_DELAY), if is_batching => {}
                () = sleep_until(recheck_at), if can_pipeline && !has_more && !is_batching => {}
                request = self.input.next(), if may_send && !is_batching => match request {
                    None => self.input_closed = true,
                    Some(request) => {
                        if let Err(error) = self.send(request).await {
                            return Some((Err(error), false));
                        }
                    }
                },
            }
        }
    }

    /// The next message ends with the same entry: one that only tells of a commit. openraft knows messages by their last
    /// entries, and would take this answer for that message's, too, and so for newer than it is. A read could then trust a
    /// leader that has been replaced. The answer to that message says all that this one does.
    fn is_ambiguous(&self, matched: Option<&LogId>) -> bool {
        self.in_flight.front().is_some_and(|next| next.last.as_ref() <= matched)
    }

    async fn send(&mut self, request: AppendRequest) -> Result<(), RPCError<TypeConfig>> {
        let (prev, sent_at) = (request.prev_log_id, Instant::now());
        let last = request.entries.last().map(|entry| entry.log_id).or(prev);
        self.pipeline.send(|id| wire::encode_append(id, &request), sent_at + self.timeout).await?;
        self.in_flight.push_back(InFlight { prev, last, sent_at });
        Ok(())
    }

    /// What an answer says of the oldest message.
    fn handle_response(
        &mut self,
        response: Result<bytes::Bytes, LinkError>,
    ) -> (Result<StreamAppendResult<TypeConfig>, RPCError<TypeConfig>>, bool) {
        let Some(InFlight { prev, last, .. }) = self.in_flight.pop_front() else {
            return (Err(self.pipeline.abort("an answer to nothing").into()), false);
        };
        let response = response.map_err(RPCError::from);
        let response =
            response.and_then(|body| codec::decode(&body).map_err(|error| malformed(&error)));
        let response: AppendEntriesResponse<TypeConfig> = match response {
            Ok(response) => response,
            Err(error) => return (Err(error), false),
        };
        // Where a member took only a part, what follows does not fit.
        let is_complete = !matches!(&response, AppendEntriesResponse::PartialSuccess(matched) if *matched != last);
        let result = response.into_stream_result(prev, last);
        let should_continue = result.is_ok() && is_complete;
        (Ok(result), should_continue)
    }
}

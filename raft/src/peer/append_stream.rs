//! Streams AppendEntries requests to a peer, pipelining them on high-latency links.
//!
//! On a low-latency link, one request at a time is best: entries that arrive in the meantime share
//! the next request and its fsync. On a high-latency link that would delay each write by up to two
//! round trips, so the next request is sent shortly after the previous one without waiting for a
//! response. The RTT is measured continuously. The peer processes requests and responds in order.
//!
//! A timeout closes the connection, and openraft restarts replication from the peer's log position.
//!
//! To find that position, a new leader's openraft sends full batches from the middle of its log. The peer
//! usually has them, or else rejects them. Before a large first request, it is therefore asked what it has.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use futures_util::{Stream, StreamExt as _, stream::BoxStream};
use openraft::{errors::RPCError, raft::AppendResult};
use tokio::time::{Instant, sleep_until, timeout_at};
use tripod_storage::codec;

use crate::{
    metrics::PeerMetrics,
    peer::link::{DISTANT_ROUND_TRIP, LinkError, Pipeline, malformed},
    types::{LogId, NodeId, Payload, TypeConfig, Vote},
    wire::{self, AppendReply, AppendRequest, transfer_time},
};

/// Entries that arrive within this time share a request.
const BATCH_DELAY: Duration = Duration::from_millis(2);
/// Maximum number of requests in flight. Multiplied by [`BATCH_DELAY`], it covers an
/// intercontinental RTT.
const IN_FLIGHT_MAX: usize = 128;

/// Bytes in flight above which no further request is sent. More would only wait in buffers.
const IN_FLIGHT_BYTES_MAX: usize = 4 << 20;
/// Size from which a first request is worth one more round trip to shorten it.
const ASKING_BYTES_MIN: usize = 32 << 10;
/// Maximum number of empty requests in that round trip.
const QUESTIONS_MAX: usize = 64;

/// The peer's answer to a request, or why there is none.
type Response = Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>;
/// Responses in request order. The last one may be an error.
pub(crate) type AppendResponses<'s> = BoxStream<'s, Response>;

/// Returns the vote that a leader or candidate with the vote `own` adopts when `peer` responds with `seen`.
///
/// A member whose disk went back in time can meet its own vote of a later term. openraft would let it
/// go on leading or campaigning, even in that term and with the wrong log. A vote for the peer makes it
/// a follower, and elects nobody, since the peer has not voted for itself.
pub(super) fn adopted_vote(own: Vote, seen: Vote, peer: NodeId) -> Vote {
    let is_forgotten = seen.leader_id.voted_for == own.leader_id.voted_for
        && seen.leader_id.term > own.leader_id.term;
    if is_forgotten { Vote::new(seen.leader_id.term, peer) } else { seen }
}

/// The part of the log that an append or a heartbeat is about.
#[derive(Clone, Copy)]
pub(super) struct Span {
    /// The entry that precedes the request's first entry.
    prev: Option<LogId>,
    /// The request's last entry, or `prev` if it is empty.
    last: Option<LogId>,
    /// The vote of this leader.
    vote: Vote,
    /// Whether the peer had acknowledged `prev` before this was sent. Later acknowledgments do not
    /// count, because heartbeats use another connection and can be overtaken.
    is_prev_acknowledged: bool,
}

impl Span {
    /// Must be called before `request` is sent to `peer`.
    pub(super) fn new(request: &AppendRequest, peer: &PeerMetrics) -> Self {
        let (prev, term) = (request.prev_log_id, request.vote.leader_id.term);
        let last = request.entries.last().map(|entry| entry.log_id).or(prev);
        let is_prev_acknowledged = (peer.acknowledged.lock().zip(prev))
            .is_some_and(|(known, prev)| known.0 == term && prev.index <= known.1);
        Self { prev, last, vote: request.vote, is_prev_acknowledged }
    }

    /// Converts the `reply` of member `id`, and handles a vote that this leader has lost, with
    /// [`adopted_vote`].
    ///
    /// Also reports a peer that has lost an entry which it acknowledged. It still catches up, but writes
    /// that were committed with its help may be on fewer members than a quorum until then.
    pub(super) fn result(self, mut reply: AppendReply, id: NodeId, peer: &PeerMetrics) -> Response {
        let (term, mut acknowledged) = (self.vote.leader_id.term, peer.acknowledged.lock());
        match (&mut reply, self.prev, self.last) {
            (AppendReply::Success, _, Some(last)) if last.leader_id.term == term => {
                *acknowledged = (*acknowledged).max(Some((term, last.index)));
            }
            (AppendReply::Conflict, Some(prev), _)
                if self.is_prev_acknowledged && acknowledged.take().is_some() =>
            {
                tracing::warn!(
                    member_id = format!("{id:x}"),
                    index = prev.index,
                    "a member has lost log entries that it acknowledged; if its data directory was \
                     restored from a snapshot of its machine, replace the member"
                );
            }
            (AppendReply::HigherVote(seen), ..) => {
                *seen = adopted_vote(self.vote, *seen, id);
            }
            _ => {}
        }
        reply.into_result(self.prev, self.last).map_err(|error| malformed(&error))
    }
}

/// A request that awaits its response.
struct InFlight {
    span: Span,
    sent_at: Instant,
    bytes: usize,
}

/// A replication stream to one peer.
pub(crate) struct AppendStream<'s, S> {
    pipeline: Pipeline<'s>,
    metrics: Arc<PeerMetrics>,
    input: S,
    input_closed: bool,
    has_sent: bool,
    in_flight: VecDeque<InFlight>,
    /// When the last response arrived. The peer starts on the next request no earlier.
    responded_at: Instant,
    /// Timeout for a response, in addition to the time that the request may take to get there.
    timeout: Duration,
}

impl<'s, S: Stream<Item = AppendRequest> + Send + Unpin + 'static> AppendStream<'s, S> {
    pub(crate) fn new(
        pipeline: Pipeline<'s>,
        metrics: Arc<PeerMetrics>,
        input: S,
        timeout: Duration,
    ) -> Self {
        let (input_closed, in_flight, responded_at) = (false, VecDeque::new(), Instant::now());
        Self {
            pipeline,
            metrics,
            input,
            input_closed,
            has_sent: false,
            in_flight,
            responded_at,
            timeout,
        }
    }

    /// Returns the response stream. Requests are sent only while it is polled.
    pub(crate) fn into_responses(self) -> AppendResponses<'s> {
        let next = |stream: Option<Self>| async move {
            let mut stream = stream?;
            let response = stream.next().await?;
            let should_continue = matches!(response, Ok(Ok(_)));
            Some((response, should_continue.then_some(stream)))
        };
        Box::pin(futures_util::stream::unfold(Some(self), next))
    }

    async fn next(&mut self) -> Option<Response> {
        loop {
            let Some(first) = self.in_flight.front() else {
                if self.input_closed {
                    return None;
                }
                let mut request = self.input.next().await?;
                let span = Span::new(&request, &self.metrics);
                let is_guess =
                    !std::mem::replace(&mut self.has_sent, true) && !span.is_prev_acknowledged;
                if is_guess && entry_bytes(&request) >= ASKING_BYTES_MIN {
                    match self.drop_known_entries(&mut request).await {
                        Ok(None) => {}
                        Ok(Some(refusal)) => {
                            return Some(span.result(
                                refusal,
                                self.pipeline.target(),
                                &self.metrics,
                            ));
                        }
                        Err(error) => return Some(Err(error)),
                    }
                }
                if let Err(error) = self.send(span, request).await {
                    return Some(Err(error));
                }
                continue;
            };
            let deadline =
                first.sent_at.max(self.responded_at) + self.timeout + transfer_time(first.bytes);
            let last = self.in_flight.back().map_or(first.sent_at, |last| last.sent_at);
            let may_send = !self.input_closed
                && self.in_flight.len() < IN_FLIGHT_MAX
                && self.metrics.last_round_trip() >= DISTANT_ROUND_TRIP
                && self.bytes_in_flight() < IN_FLIGHT_BYTES_MAX;
            let is_batching = may_send && last.elapsed() < BATCH_DELAY;
            tokio::select! {
                biased;
                response = self.pipeline.recv() => return Some(self.handle_response(response)),
                () = sleep_until(deadline) => {
                    return Some(Err(self.pipeline.abort("request timed out").into()));
                }
                () = sleep_until(last + BATCH_DELAY), if is_batching => {}
                request = self.input.next(), if may_send && !is_batching => match request {
                    None => self.input_closed = true,
                    Some(request) => {
                        let span = Span::new(&request, &self.metrics);
                        if let Err(error) = self.send(span, request).await {
                            return Some(Err(error));
                        }
                    }
                },
            }
        }
    }

    /// Asks the peer, with empty requests and in one round trip, how far its log matches `request`, and
    /// removes that part. Returns the peer's response instead if it would refuse the request.
    async fn drop_known_entries(
        &mut self,
        request: &mut AppendRequest,
    ) -> Result<Option<AppendReply>, RPCError<TypeConfig>> {
        let (term, entries) = (request.vote.leader_id.term, &request.entries);
        let terms = entries.iter().map(|entry| entry.log_id.leader_id.term);
        let counts = prefix_lengths(&terms.take_while(|it| *it < term).collect::<Vec<_>>());
        let prev = |count: usize| {
            count.checked_sub(1).map_or(request.prev_log_id, |at| Some(entries[at].log_id))
        };
        let deadline = Instant::now() + self.timeout + transfer_time(entry_bytes(request));
        for &count in &counts {
            let empty = AppendRequest { prev_log_id: prev(count), entries: Vec::new(), ..*request };
            self.pipeline.send(|id| wire::encode_append(id, &empty), deadline).await?;
        }
        let (mut known, mut refusal) = (None, None);
        for count in counts {
            let body = timeout_at(deadline, self.pipeline.recv()).await;
            let body = body.unwrap_or_else(|_| Err(self.pipeline.abort("request timed out")))?;
            match codec::decode(&body).map_err(|error| malformed(&error))? {
                _ if refusal.is_some() => {}
                AppendReply::Success => known = Some(count),
                response => refusal = Some(response),
            }
        }
        let Some(count) = known else { return Ok(refusal) };
        request.prev_log_id = prev(count);
        request.entries.drain(..count);
        Ok(None)
    }

    /// openraft learns the result for `span`, of which `request` may be only the end.
    async fn send(
        &mut self,
        span: Span,
        request: AppendRequest,
    ) -> Result<(), RPCError<TypeConfig>> {
        let (bytes, sent_at) = (entry_bytes(&request), Instant::now());
        let deadline = sent_at + self.timeout + transfer_time(self.bytes_in_flight() + bytes);
        self.pipeline.send(|id| wire::encode_append(id, &request), deadline).await?;
        self.in_flight.push_back(InFlight { span, sent_at, bytes });
        Ok(())
    }

    fn bytes_in_flight(&self) -> usize {
        self.in_flight.iter().map(|request| request.bytes).sum()
    }

    /// Matches a response to the oldest in-flight request.
    fn handle_response(&mut self, response: Result<bytes::Bytes, LinkError>) -> Response {
        let Some(InFlight { span, .. }) = self.in_flight.pop_front() else {
            return Err(self.pipeline.abort("unsolicited response").into());
        };
        self.responded_at = Instant::now();
        let reply = codec::decode(&response?).map_err(|error| malformed(&error))?;
        span.result(reply, self.pipeline.target(), &self.metrics)
    }
}

fn entry_bytes(request: &AppendRequest) -> usize {
    let bytes = request.entries.iter().map(|entry| match &entry.payload {
        Payload::Normal(batch) => batch.bytes().len(),
        _ => 0,
    });
    bytes.sum()
}

/// Returns the prefixes to ask about, for entries with these `terms`.
///
/// They get denser toward the end, so a peer is sent fewer than twice as many entries as it lacks. After
/// a disk has gone back in time, one matching ID does not vouch for those before it. The prefixes therefore
/// ascend, and include both sides of each change of term, which compares as much as the entries would.
fn prefix_lengths(terms: &[u64]) -> Vec<usize> {
    let count = terms.len();
    let gaps = std::iter::successors(Some(0), |gap| Some((2 * gap).max(1)));
    let tail = gaps.take_while(|gap| *gap < count).map(|gap| count - gap);
    let changes = (0..count).filter(|&at| at == 0 || terms[at - 1] != terms[at]);
    let lengths: BTreeSet<usize> =
        changes.flat_map(|at| [at, at + 1]).chain(tail).chain([0]).collect();
    lengths.into_iter().take(QUESTIONS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn asks_about_the_end_and_each_change_of_term() {
        assert_eq!(prefix_lengths(&[]), [0]);
        let terms = [[1; 4], [2; 4], [2; 4], [2; 4], [2; 4]].concat();
        assert_eq!(prefix_lengths(&terms), [0, 1, 4, 5, 12, 16, 18, 19, 20]);
        assert_eq!(prefix_lengths(&(0..4096).collect::<Vec<_>>()).len(), QUESTIONS_MAX);
    }

    #[test]
    fn leader_does_not_adopt_its_own_vote_of_a_later_term() {
        let (own, other) = (Vote::new_committed(1, 7), Vote::new_committed(2, 8));
        for (seen, want) in [
            (own, own),
            (other, other),
            (Vote::new(2, 7), Vote::new(2, 9)),
            (Vote::new_committed(2, 7), Vote::new(2, 9)),
        ] {
            let (prev, last, is_prev_acknowledged) = (None, None, false);
            let span = Span { prev, last, vote: own, is_prev_acknowledged };
            let result = span.result(AppendReply::HigherVote(seen), 9, &PeerMetrics::default());
            assert_eq!(result.unwrap(), Err(openraft::raft::AppendError::HigherVote(want)));
        }
    }
}

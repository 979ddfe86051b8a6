//! Measures how long a member's links take to carry a large write to a quorum.
//!
//! Probes are too small and too rare to show a narrow, lossy or erratic link. A leader whose writes are
//! held up runs this test instead, and asks possible successors to run it. The time for which either
//! side's consensus thread was blocked is deducted, so that load does not look like a poor link.

use std::{collections::HashMap, future::ready, sync::Arc, time::Duration};

use bytes::{Bytes, BytesMut};
use futures_util::{StreamExt as _, stream::FuturesUnordered};
use openraft::async_runtime::WatchReceiver as _;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tripod_storage::codec;

use crate::{
    counters::FailedLinkTest,
    lifecycle::Raft,
    peer::network::{CallHandler, Network},
    transport::Lane,
    types::{NodeId, voters},
    wire::{self, CallReply, Malformed, kind},
};

/// The kind of the member call that runs the test for a [`Leader`].
pub(crate) const CALL_TEST: u8 = u8::MAX;
/// The kind of the member call that ignores its body, and returns the member's blocked time.
const CALL_BLOCKED_TIME: u8 = u8::MAX - 1;
/// What each voter is sent. It takes 105 ms at 10 Mbit/s.
static PAYLOAD: [u8; 128 << 10] = [0; _];
/// The result for a link that takes longer, or whose connections break.
const TIME_MAX: Duration = Duration::from_secs(1);
/// The longest that a test takes.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(5);

/// The result of [`RaftNode::test_links`](crate::RaftNode::test_links).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkTest {
    /// How long it took to carry 128 KiB to a quorum, up to one second.
    pub time: Duration,
    /// The rate of the slowest of those transfers, without its round trip, or 0 if its connections
    /// keep breaking.
    pub bytes_per_s: u64,
}

/// The leader for which a possible successor runs the test.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Leader {
    /// It does not count toward the quorum.
    pub(crate) id: NodeId,
    /// If so, one break makes the successor's link as poor. A follower has fewer connections, so it
    /// sees fewer breaks behind the same proxy.
    pub(crate) has_unstable_link: bool,
}

/// Encodes a request that has no effect but to carry `body`.
pub(super) fn encode_payload(request: u64, body: &[u8]) -> Result<BytesMut, Malformed> {
    wire::encode_frame(kind::CALL_MEMBER, request, &[&[CALL_BLOCKED_TIME], body])
}

/// Returns the handlers of both calls.
pub(super) fn handlers(raft: Raft, network: Network) -> HashMap<u8, CallHandler> {
    let counters = network.dialer().counters.clone();
    let blocked: CallHandler =
        Arc::new(move |_| Box::pin(ready(codec::encode(&counters.blocked_time()).into())));
    // The lease and the shortest wait after it add up to the election timeout.
    let silence_min = 3 * Duration::from_millis(
        raft.config().election_timeout_min + raft.config().election_timeout_max,
    );
    let test: CallHandler = Arc::new(move |request| {
        let Ok((leader, also)) = codec::decode::<(Leader, Vec<_>)>(&request) else {
            return Box::pin(ready(Bytes::new()));
        };
        let (counters, is_quorum_only) = (network.dialer().counters.clone(), also.is_empty());
        let test = run(raft.clone(), network.clone(), Some(leader), also);
        Box::pin(async move {
            let result = test.await;
            let has_failed = is_quorum_only && result.is_some_and(|it| it.time >= TIME_MAX / 2);
            *counters.failed_link_test.lock() = has_failed.then(|| FailedLinkTest {
                leader: leader.id,
                at: Instant::now(),
                silence_min,
            });
            codec::encode(&result).into()
        })
    });
    [(CALL_BLOCKED_TIME, blocked), (CALL_TEST, test)].into()
}

/// Tests the links to a quorum, and to a majority of the members `also`. Returns `None` if too few
/// respond. Runs on the consensus thread.
pub(crate) async fn run(
    raft: Raft,
    network: Network,
    leader: Option<Leader>,
    also: Vec<NodeId>,
) -> Option<LinkTest> {
    let (own, membership) =
        (network.dialer().node_id, raft.metrics().borrow_watched().membership_config.clone());
    let voters: Vec<_> = voters(membership.membership()).into_iter().collect();
    let peers = membership.membership().nodes().map(|(id, _)| *id).filter(|id| {
        (voters.contains(id) || also.contains(id))
            && *id != own
            && leader.is_none_or(|it| it.id != *id)
    });
    let network = &network;
    let mut tests: FuturesUnordered<_> =
        peers.map(|id| async move { (id, test_link(network, id, leader).await) }).collect();
    let (mut reached, mut results) = (vec![own], Vec::new());
    let lacks = |group: &[NodeId], reached: &[NodeId]| {
        !group.is_empty()
            && 2 * group.iter().filter(|id| reached.contains(id)).count() <= group.len()
    };
    while lacks(&voters, &reached) || lacks(&also, &reached) {
        let (id, result) = tests.next().await?;
        // A member beyond a majority must not count, however slow it is.
        let counts = [&voters, &also].iter().any(|it| it.contains(&id) && lacks(it, &reached));
        if let Some(result) = result.filter(|_| counts) {
            reached.push(id);
            results.push(result);
        }
    }
    let time = results.iter().map(|it| it.time).max()?;
    Some(LinkTest { time, bytes_per_s: results.iter().map(|it| it.bytes_per_s).min()? })
}

async fn test_link(network: &Network, id: NodeId, leader: Option<Leader>) -> Option<LinkTest> {
    let (counters, now) = (&network.dialer().counters, Instant::now());
    let (peer, deadline) = (counters.peers.get(id), now + TIMEOUT);
    if peer.breaks.unstable_since(now).is_some()
        || leader.is_some_and(|it| it.has_unstable_link) && peer.breaks.has_any(now)
    {
        // Good links must finish first.
        tokio::time::sleep(TIME_MAX).await;
        return Some(LinkTest { time: TIME_MAX, bytes_per_s: 0 });
    }
    let blocked_time = |lane, body: &'static [u8], deadline| async move {
        let encode = |request| encode_payload(request, body);
        let reply = network.shared(id, lane).request(encode, deadline).await.ok()?;
        let CallReply::Response(time) = codec::decode(&reply).ok()? else { return None };
        Some(counters.blocked_time().saturating_add(codec::decode(&time).ok()?))
    };
    // The payload must not delay heartbeats. This lane is idle unless the peer leads.
    let _ = network.shared(id, Lane::Forward).open().await;
    let opened = Instant::now();
    let mut before = blocked_time(Lane::Control, &[], deadline - 2 * TIME_MAX).await?;
    let (round_trip, mut result) = (opened.elapsed(), None);
    // The whole payload would block a narrow link for seconds, so a quarter of it goes first.
    for share in [4, 1] {
        let (sent, body) = (Instant::now(), &PAYLOAD[..PAYLOAD.len() / share as usize]);
        let (time, after) = match blocked_time(Lane::Forward, body, sent + TIME_MAX).await {
            Some(after) => (sent.elapsed(), after),
            None => {
                tokio::time::sleep_until(sent + TIME_MAX).await;
                (TIME_MAX, blocked_time(Lane::Control, &[], deadline).await?)
            }
        };
        let time = time.saturating_sub(after.checked_sub(std::mem::replace(&mut before, after))?);
        let transfer = time.saturating_sub(round_trip) * share;
        let time = (time.min(round_trip) + transfer).min(TIME_MAX);
        let transfer_us = u64::try_from(transfer.as_micros()).ok()?.max(1);
        result =
            Some(LinkTest { time, bytes_per_s: PAYLOAD.len() as u64 * 1_000_000 / transfer_us });
        if time == TIME_MAX {
            // A good link needs two transfers, and must finish first.
            tokio::time::sleep_until(opened + TIME_MAX).await;
            break;
        }
    }
    result
}

//! Measures how long a member's links take to carry a large write to a quorum.
//!
//! Probes are too small and too rare to show a narrow, lossy or erratic link. A leader whose writes are
//! held up runs this test instead, and asks possible successors to run it. The time for which either
//! side's consensus thread was blocked is deducted, so that load does not look like a poor link.

use std::{collections::HashMap, future::ready, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, stream::FuturesUnordered};
use openraft::async_runtime::WatchReceiver as _;
use tokio::time::Instant;
use tripod_storage::codec;

use crate::{
    lifecycle::Raft,
    peer::{
        network::{CallHandler, Network},
        transport::Lane,
        wire::{self, CallReply, kind},
    },
    types::{NodeId, voters},
};

/// The kind of the member call that runs the test without the voter that it names.
pub(crate) const CALL_TEST: u8 = u8::MAX;
/// The kind of the member call that ignores its body, and returns the member's blocked time.
const CALL_BLOCKED_TIME: u8 = u8::MAX - 1;
/// What each voter is sent. It takes 105 ms at 10 Mbit/s.
static PAYLOAD: [u8; 128 << 10] = [0; _];
/// The result for a link that takes longer, or whose connections break.
const TIME_MAX: Duration = Duration::from_secs(1);
/// The longest that a test takes.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(4);

/// Returns the handlers of both calls.
pub(super) fn handlers(raft: Raft, network: Network) -> HashMap<u8, CallHandler> {
    let counters = network.dialer().counters.clone();
    let blocked: CallHandler =
        Arc::new(move |_| Box::pin(ready(codec::encode(&counters.blocked_time()).into())));
    let test: CallHandler = Arc::new(move |request| {
        let test = run(raft.clone(), network.clone(), codec::decode(&request).ok());
        Box::pin(async { codec::encode(&test.await).into() })
    });
    [(CALL_BLOCKED_TIME, blocked), (CALL_TEST, test)].into()
}

/// Returns `None` if too few voters other than `without` respond. Runs on the consensus thread.
pub(crate) async fn run(raft: Raft, network: Network, without: Option<NodeId>) -> Option<Duration> {
    let voters = voters(raft.metrics().borrow_watched().membership_config.membership());
    let needed = voters.len() / 2;
    let peers =
        voters.into_iter().filter(|id| *id != network.dialer().node_id && Some(*id) != without);
    let tests: FuturesUnordered<_> = peers.map(|id| test_link(&network, id)).collect();
    let times: Vec<_> = tests.filter_map(ready).take(needed).collect().await;
    times.iter().copied().max().filter(|_| times.len() == needed)
}

async fn test_link(network: &Network, id: NodeId) -> Option<Duration> {
    let (counters, deadline) = (&network.dialer().counters, Instant::now() + TIMEOUT);
    if counters.peers.get(id).breaks.unstable_since(Instant::now()).is_some() {
        // Good links must finish first.
        tokio::time::sleep(TIME_MAX).await;
        return Some(TIME_MAX);
    }
    let blocked_time = |lane, body: &'static [u8], deadline| async move {
        let encode = |it| wire::encode_frame(kind::CALL_MEMBER, it, &[&[CALL_BLOCKED_TIME], body]);
        let reply = network.shared(id, lane).request(encode, deadline).await.ok()?;
        let CallReply::Response(time) = codec::decode(&reply).ok()? else { return None };
        Some(counters.blocked_time().saturating_add(codec::decode(&time).ok()?))
    };
    // The payload must not delay heartbeats. This lane is idle unless the peer leads.
    let _ = network.shared(id, Lane::Forward).open().await;
    let before = blocked_time(Lane::Control, &[], deadline - TIME_MAX).await?;
    let sent = Instant::now();
    let (time, after) = match blocked_time(Lane::Forward, &PAYLOAD, sent + TIME_MAX).await {
        Some(after) => (sent.elapsed(), after),
        None => {
            tokio::time::sleep_until(sent + TIME_MAX).await;
            (TIME_MAX, blocked_time(Lane::Control, &[], deadline).await?)
        }
    };
    Some(time.saturating_sub(after.checked_sub(before)?))
}

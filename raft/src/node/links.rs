//! What a leader needs to make way for a voter with better links.

use std::{sync::atomic::Ordering, time::Duration};

use tokio::{sync::oneshot, time::Instant};
use tripod_storage::codec;

use super::RaftNode;
use crate::{
    error::MemberError,
    peer::link_test::{self, Leader, LinkTest},
    types::NodeId,
};

/// In how many of the last 16 samples, half an election timeout apart, writes must have been held up.
const HELD_UP_MIN: u32 = 3;
/// Delay before a test is requested again over connections that keep breaking.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

impl RaftNode {
    /// Returns whether this member leads, and its writes were held up repeatedly in the last eight
    /// election timeouts. The cause may be its links, any disk, or the load.
    pub fn is_held_up(&self) -> bool {
        self.is_leader() && self.inner.shared.counters.held_up.count() >= HELD_UP_MIN
    }

    /// Returns how many bytes this member has written to peer connections since it started.
    pub fn sent_bytes(&self) -> u64 {
        self.inner.shared.counters.peers.read(|_| true).iter().map(|peer| peer.sent_bytes).sum()
    }

    /// Has voter `id` send 128 KiB to a quorum, and to a majority of the members `also` if there are
    /// any. Another member's quorum does not include this one.
    /// With `has_unstable_link`, which says that this member's connections keep breaking, one recent
    /// break fails a link of that other member, and a lost request or response is not held against it.
    /// Returns `None` if too few respond within five seconds.
    pub async fn test_links(
        &self,
        id: NodeId,
        also: &[NodeId],
        has_unstable_link: bool,
    ) -> Option<LinkTest> {
        if id != self.inner.config.node_id {
            let leader = Leader { id: self.inner.config.node_id, has_unstable_link };
            let request = codec::encode(&(leader, also));
            let deadline = Instant::now() + link_test::TIMEOUT;
            let reply = loop {
                let timeout = deadline.checked_duration_since(Instant::now())?;
                match self.call_member(id, link_test::CALL_TEST, &request, timeout).await {
                    Ok(reply) => break reply,
                    Err(_) if has_unstable_link => tokio::time::sleep(RETRY_INTERVAL).await,
                    Err(_) => return None,
                }
            };
            let result: Option<LinkTest> = codec::decode(&reply).ok()?;
            *self.inner.shared.counters.peers.get(id).tested_at.lock() =
                result.map(|_| Instant::now());
            return result;
        }
        let (sender, receiver) = oneshot::channel();
        let (raft, network) = (self.inner.raft.clone(), self.inner.network.clone());
        let test = link_test::run(raft, network, None, also.to_vec());
        let task = async {
            // The receiver may have been dropped.
            let _ = sender.send(test.await);
        };
        self.spawn_on_consensus(move || Box::pin(task)).ok()?;
        receiver.await.ok()?
    }

    /// Like [`RaftNode::step_aside`], for a leader that serves a quorum well: it stays if `to` does not
    /// catch up in time.
    ///
    /// # Errors
    /// See [`RaftNode::transfer_leader`].
    pub async fn try_step_aside(&self, to: NodeId) -> Result<(), MemberError> {
        self.transfer_leader(to).await?;
        *self.inner.shared.counters.stepped_aside_at.lock() = Some(Instant::now());
        Ok(())
    }

    /// Transfers leadership to `to`, and sets [`has_stepped_aside`](crate::MemberStatus::has_stepped_aside).
    /// If `to` does not catch up in time, this member pauses its heartbeats, so that the others hold an
    /// election. They must have a quorum without it.
    ///
    /// # Errors
    /// Returns the error of [`RaftNode::transfer_leader`], also if an election follows.
    pub async fn step_aside(&self, to: NodeId) -> Result<(), MemberError> {
        let (counters, term) = (&self.inner.shared.counters, self.term());
        *counters.stepped_aside_at.lock() = Some(Instant::now());
        let result = self.transfer_leader(to).await;
        if let Err(MemberError::TransfereeNotReady(_)) = result {
            counters.abandoned_term.store(term, Ordering::Relaxed);
        }
        result
    }
}

//! The v2 store API, and the leader's service that expires v2 keys.
//!
//! Deadlines are absolute. The member that receives a request computes them and the leader enforces
//! them, so member clocks should be synchronized.
//!
//! Source: the etcd v2 API, which proposes a SYNC every 500 ms.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use parking_lot::Mutex;
use tripod_common::durability::Durability;
use tripod_raft::{ProposeResponse, RaftNode, Submitter};
use tripod_storage::{
    command::{Command, Response},
    v2::{self, Change, Op, Write},
};

use super::{Error, Service};

/// Interval between checks for expired keys, as in etcd.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(500);
const NANOS_PER_SEC: i64 = 1_000_000_000;

/// An error from a v2 call.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum V2Error {
    /// The v2 store rejected the request. Nothing was changed.
    #[error(transparent)]
    Rejected(#[from] v2::Error),
    /// The request did not reach the store, or its outcome is unknown.
    #[error(transparent)]
    Failed(#[from] Error),
}

/// A write to the v2 store.
#[derive(Clone, Debug)]
pub struct V2Write {
    /// The key.
    pub key: Bytes,
    /// The operation to apply.
    pub op: Op,
    /// TTL in seconds, or `None` for no expiry. Huge values wrap around, as in etcd.
    pub ttl_s: Option<u64>,
    /// Update only the TTL, without notifying watchers.
    pub refresh: bool,
}

/// The store and Raft indexes at the time of a response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct V2Position {
    /// The v2 store index.
    pub index: u64,
    /// Raft index.
    pub raft_index: u64,
    /// Raft term.
    pub raft_term: u64,
    /// Durability level that a write reached before it was acknowledged.
    pub durability: Durability,
}

impl Service {
    /// Applies a write to the v2 store.
    ///
    /// # Errors
    /// Returns [`V2Error`] if the write is rejected or the cluster is unavailable.
    #[doc(hidden)]
    pub async fn v2_write(&self, write: V2Write) -> Result<(v2::Event, V2Position), V2Error> {
        let V2Write { key, op, ttl_s, refresh } = write;
        let value_len = match &op {
            Op::Set { value, .. }
            | Op::Create { value, .. }
            | Op::Update { value }
            | Op::CompareAndSwap { value, .. } => value.len(),
            Op::Delete { .. } | Op::CompareAndDelete { .. } => 0,
        };
        self.check_size(key.len() + value_len)?;
        self.check_not_learner()?;
        let now_ns = now_ns(&self.node);
        let expires_ns = ttl_s.map(|ttl_s| deadline_ns(now_ns, ttl_s));
        let write = Write { key, op, expires_ns, refresh, now_ns };
        if self.node.state().read().is_v2_over_quota(&write) {
            return Err(self.raise_no_space().await.into());
        }
        let command = Command::V2(Box::new(Change::Write(write)));
        let requested = self.effective_durability(&command)?;
        // No caller is attached. While authentication is enabled, apply rejects the write
        // regardless of earlier checks.
        let response = self.submitter.propose(command).await.map_err(Error::from)?;
        let ProposeResponse { applied, term, index } = response;
        match applied.outcome.map_err(|rejected| self.metrics.rejected(rejected))? {
            Response::V2(outcome) => {
                let event = match *outcome {
                    Ok(event) => event,
                    // A retried create or delete is rejected, which its client takes as success.
                    Err(rejection) => {
                        self.confirm_rejection(requested, index).await?;
                        return Err(rejection.into());
                    }
                };
                let modified = event.node.modified;
                let durability =
                    self.wait_for_durability(requested, index, modified.cast_signed()).await?;
                let position =
                    V2Position { index: modified, raft_index: index, raft_term: term, durability };
                Ok((event, position))
            }
            other => {
                tracing::error!(?other, "state machine returned an unexpected response type");
                Err(Error::Stopped.into())
            }
        }
    }

    /// Reads a key or directory. The read is linearizable with `quorum`, and local otherwise.
    ///
    /// # Errors
    /// Returns [`V2Error`] if the read is rejected or the cluster is unavailable.
    #[doc(hidden)]
    pub async fn v2_get(
        &self,
        key: &[u8],
        recursive: bool,
        quorum: bool,
    ) -> Result<(v2::Event, V2Position), V2Error> {
        if quorum {
            self.check_not_learner()?;
            self.submitter.read_index().await.map_err(Error::from)?;
        } else {
            self.check_running()?;
        }
        let (index, response) = {
            let state = self.node.state().read();
            let tree = state.v2();
            (tree.index(), tree.get(key, recursive, now_ns(&self.node)))
        };
        Ok((response?, self.v2_position(index)))
    }

    /// Watches a key or directory. See [`v2::Tree::watch`].
    ///
    /// # Errors
    /// Returns [`V2Error`] if the watch is rejected or the member has stopped.
    #[doc(hidden)]
    pub fn v2_watch(
        &self,
        key: &[u8],
        recursive: bool,
        stream: bool,
        wait_index: u64,
    ) -> Result<(v2::Watch, V2Position), V2Error> {
        self.check_running()?;
        let watch = self.node.state().read().v2().watch(key, recursive, stream, wait_index)?;
        let index = watch.start_index();
        Ok((watch, self.v2_position(index)))
    }

    /// Returns this member's v2 operation counters.
    #[must_use]
    #[doc(hidden)]
    pub fn v2_stats(&self) -> v2::Stats {
        self.node.state().read().v2().stats()
    }

    fn v2_position(&self, index: u64) -> V2Position {
        let raft = self.node.status();
        V2Position {
            index,
            raft_index: raft.committed_index,
            raft_term: raft.term,
            durability: Durability::Quorum,
        }
    }
}

/// Returns the current Unix time in nanoseconds.
pub(crate) fn now_ns(node: &RaftNode) -> i64 {
    i64::try_from(node.unix_time().as_nanos()).unwrap_or(i64::MAX)
}

/// Computes a deadline, wrapping on overflow as etcd does.
fn deadline_ns(now_ns: i64, ttl_s: u64) -> i64 {
    now_ns.wrapping_add(ttl_s.cast_signed().wrapping_mul(NANOS_PER_SEC))
}

/// Expires v2 keys while this member is the leader, and tracks leader changes.
#[derive(Debug)]
pub struct V2Service {
    node: RaftNode,
    submitter: Submitter,
    started_ns: i64,
    leader: Mutex<(Option<u64>, i64)>,
}

impl V2Service {
    /// Creates the service. The caller must drive `submitter`.
    #[must_use]
    pub fn new(node: RaftNode, submitter: Submitter) -> Arc<Self> {
        let started_ns = now_ns(&node);
        Arc::new(Self { node, submitter, started_ns, leader: Mutex::new((None, started_ns)) })
    }

    /// Runs until the member stops.
    pub async fn run(self: Arc<Self>) {
        let mut ticks = tokio::time::interval(EXPIRY_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        while !self.node.is_stopped() {
            ticks.tick().await;
            let _ = self.leader(); // records a leader change
            let cutoff_ns = now_ns(&self.node);
            let deadline = self.node.state().read().v2().next_deadline_ns();
            if !self.node.is_leader() || deadline.is_none_or(|expires_ns| expires_ns > cutoff_ns) {
                continue;
            }
            let command = Command::V2(Box::new(Change::Expire { cutoff_ns }));
            if let Err(error) = self.submitter.propose(command).await {
                tracing::warn!(%error, "failed to expire v2 keys; will retry");
            }
        }
    }

    /// Returns the submitter for the service's proposals.
    pub(crate) fn submitter(&self) -> &Submitter {
        &self.submitter
    }

    /// Returns this member's start time in Unix nanoseconds.
    #[must_use]
    pub fn started_ns(&self) -> i64 {
        self.started_ns
    }

    /// Returns the leader and the time it was first observed, accurate to half a second.
    #[must_use]
    pub fn leader(&self) -> (Option<u64>, i64) {
        let current = self.node.leader();
        let mut last_seen = self.leader.lock();
        if last_seen.0 != current {
            *last_seen = (current, now_ns(&self.node));
        }
        *last_seen
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deadline_wraps_like_etcd() {
        let now = 1_700_000_000 * NANOS_PER_SEC;
        assert_eq!(deadline_ns(now, 5), now + 5 * NANOS_PER_SEC);
        assert_eq!(deadline_ns(now, u64::MAX), now - NANOS_PER_SEC);
        assert!(deadline_ns(now, 9_223_372_036) < 0);
    }
}

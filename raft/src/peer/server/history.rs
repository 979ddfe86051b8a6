//! Stops a follower whose committed entries are not in its leader's log.
//!
//! Raft rules this out (Leader Completeness, section 5.4), so openraft never compares committed
//! entries. It happens when a data directory goes back in time: that member forgets the entries and
//! votes that it acknowledged, and can help elect a leader that lacks them.
//!
//! Two checks run before openraft sees a request:
//! - the log IDs in the request must fit into one log with the last committed entry;
//! - a new leader is asked for its entry at that index. A forgotten vote can give two leaders the
//!   same term, and their entries then have equal IDs but different contents. Only a batch shows
//!   that, so the last committed batch is compared as well. If the log continues in a later term
//!   than that batch, one of those entries is compared too, since openraft would keep and apply it.
//!
//! A member also stops if its own leader is gone, and another one has won the same term.
//!
//! A linearizable read also waits for the second check. This member may have learned of the leader
//! from a response, and would otherwise take its read index for one of its own history.
//!
//! A leader that has purged that index sends a snapshot, whose [`Landmarks`] are compared instead.
//!
//! Not detected: a reused term, if the leader sends entries but cannot be dialed, or if its first
//! batch is more than [`TAIL_ENTRIES_MAX`] entries after the committed one.

use std::{
    cmp::Ordering,
    collections::VecDeque,
    io,
    sync::{Arc, atomic::Ordering::SeqCst},
    time::Duration,
};

use bytes::Bytes;
use futures_util::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use openraft::async_runtime::WatchReceiver as _;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, timeout};
use tripod_storage::codec;

use super::{CallHandler, PeerServer};
use crate::{
    ClusterInfo,
    fatal::{Divergence, Failure},
    log::{
        landmarks::{Landmarks, are_incompatible, batch_id},
        log_store::LogStore,
    },
    queue::route::Route,
    transport::Lane,
    types::{BatchId, Entry, LogId, NodeId, Vote, log_id},
    wire::{self, CallReply, kind},
};

/// The kind of the leader call that returns an [`EntryAt`]. Applications use lower numbers.
pub(super) const CALL_ENTRY_AT: u8 = u8::MAX;
/// How long a new leader's requests wait for the comparison, which then continues without them. A
/// follower that cannot dial its leader must still replicate.
const HOLD_MAX: Duration = Duration::from_millis(250);
/// How long the comparison is retried.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(10);
/// Delay between its attempts.
const RETRY_BACKOFF: Duration = Duration::from_millis(20);
/// How many entries before and after the committed one are searched for a batch.
const TAIL_ENTRIES_MAX: usize = 16;

/// Saves a copy of the applied state.
pub(crate) type KeepData = Box<dyn Fn() -> BoxFuture<'static, io::Result<()>> + Send + Sync>;

/// What a log has at one index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum EntryAt {
    /// The entry is purged or unreadable.
    Unknown,
    /// The log ends earlier.
    Missing,
    /// The entry's term, and the ID of its batch if it has one.
    Found { term: u64, batch: Option<BatchId> },
}

fn entry_at(log: &LogStore, index: u64) -> EntryAt {
    if log.last_log_id().is_none_or(|last| last.index < index) {
        return EntryAt::Missing;
    }
    let Ok(Some(entry)) = log.entry(index) else { return EntryAt::Unknown };
    EntryAt::Found { term: entry.log_id.leader_id.term, batch: batch_id(&entry) }
}

/// Returns the entries to compare with a leader's: `committed`, the last batch up to it, and the first
/// batch after it that has a later term than that one.
fn entries_to_compare(
    committed: LogId,
    last: Option<LogId>,
    entry_at: impl Fn(u64) -> EntryAt,
) -> Vec<(LogId, EntryAt)> {
    let batch_at = |index| match entry_at(index) {
        entry @ EntryAt::Found { term, batch: Some(_) } => Some((log_id(term, index), entry)),
        _ => None,
    };
    let earlier = (0..=committed.index).rev().take(TAIL_ENTRIES_MAX).find_map(batch_at);
    // The blank entries of two leaders of one term are equal.
    let is_later = |id: &LogId| earlier.is_none_or(|(earlier, _)| id.leader_id > earlier.leader_id);
    let last = last.filter(is_later);
    let tail = (committed.index + 1..=last.map_or(0, |last| last.index)).take(TAIL_ENTRIES_MAX);
    let later = tail.filter_map(batch_at).find(|(id, _)| is_later(id));
    let batches = earlier.filter(|(id, _)| *id != committed).into_iter().chain(later);
    [(committed, entry_at(committed.index))].into_iter().chain(batches).collect()
}

/// Returns whether two entries at one index have the same term, but come from different leaders.
fn is_term_reused(local: EntryAt, leader: EntryAt) -> bool {
    use EntryAt::Found;
    matches!((local, leader), (Found { term: a, .. }, Found { term: b, .. }) if a == b)
        && local != leader
}

/// Returns the leader's side of the comparison.
pub(super) fn handler(log: LogStore) -> CallHandler {
    Arc::new(move |request| {
        let entry = codec::decode(&request).map_or(EntryAt::Unknown, |index| entry_at(&log, index));
        Box::pin(std::future::ready(Bytes::from(codec::encode(&entry))))
    })
}

/// Returns whether the leader's entry at the index of `committed` differs from it. `local` is the
/// content of that entry.
fn differs(committed: LogId, local: EntryAt, leader: EntryAt) -> bool {
    let has_term =
        |entry| matches!(entry, EntryAt::Found { term, .. } if term == committed.leader_id.term);
    match leader {
        EntryAt::Unknown => false,
        _ => !has_term(leader) || has_term(local) && local != leader,
    }
}

impl PeerServer {
    /// Stops a member that has lost its data, before it votes or accepts entries. `last` is from the
    /// log of `peer`.
    ///
    /// With an empty or partial log, it could elect a leader that lacks acknowledged writes. It
    /// therefore first checks whether the cluster of `peer` has seen it run.
    pub(super) async fn check_not_wiped(
        &self,
        peer: NodeId,
        last: Option<LogId>,
    ) -> io::Result<()> {
        // Entry 0 is the initial membership.
        if !self.is_new.load(SeqCst) || last.is_none_or(|last| last.index == 0) {
            return Ok(());
        }
        if self.log.has_only_initial_entry() {
            let info = self.fetch_informed(peer).await?;
            let has_run = info.members.get(&self.node_id).is_some_and(|it| !it.name.is_empty());
            // It may have received entries and published its name meanwhile.
            if has_run && self.log.has_only_initial_entry() {
                let message = format!(
                    "member {id:x} has already been bootstrapped but its data is missing: \
                     restore the data directory, or remove the member with 'member remove \
                     {id:x}' and add it again",
                    id = self.node_id
                );
                self.fatal.report_message(&message);
                return Err(io::Error::other(message));
            }
        }
        self.is_new.store(false, SeqCst);
        Ok(())
    }

    /// Returns what `peer` knows of the cluster. If it has joined or moved since the cluster began,
    /// it cannot be dialed yet, and any initial member that has applied entries answers instead.
    async fn fetch_informed(&self, peer: NodeId) -> io::Result<ClusterInfo> {
        if let Ok(info) = self.network.fetch_info(peer).await {
            return Ok(info);
        }
        let membership = self.raft.metrics().borrow_watched().membership_config.clone();
        let ids =
            membership.nodes().map(|(id, _)| *id).filter(|id| ![self.node_id, peer].contains(id));
        let mut infos: FuturesUnordered<_> = ids.map(|id| self.network.fetch_info(id)).collect();
        while let Some(info) = infos.next().await {
            if let Ok(info) = info
                && info.cluster_id == self.cluster_id
                && info.members.values().any(|member| !member.name.is_empty())
            {
                return Ok(info);
            }
        }
        Err(io::Error::other(
            "cannot check whether this empty member has run before: no member of --initial-cluster \
             answers; start one, or remove this member and add it again",
        ))
    }

    /// Returns whether a request may go to openraft. `log_ids` and `entries` are from the log of the
    /// leader that `vote` names. Stops the member if they show that its history has diverged.
    pub(super) async fn check_history(
        self: &Arc<Self>,
        vote: Vote,
        log_ids: [Option<LogId>; 2],
        entries: &[Entry],
    ) -> bool {
        let (local_vote, committed) = self.vote_and_committed();
        // A deposed leader may lack entries, and openraft rejects its requests.
        let is_current = |committed: &LogId| vote.leader_id.term >= committed.leader_id.term;
        let order = vote.partial_cmp(&local_vote);
        let Some(committed) =
            committed.filter(|it| order != Some(Ordering::Less) && is_current(it))
        else {
            return true;
        };
        // Two leaders share a term. The one that this member follows is right while it is there.
        let is_led = || {
            let counters = &self.shared.counters;
            if *self.routes.borrow() == Route::Local {
                let since_quorum = counters.since_quorum(&self.raft.metrics().borrow_watched());
                return since_quorum <= 2 * self.election_timeout;
            }
            // Shorter than it takes to campaign, which this member could win with a longer log.
            counters.peers.get(local_vote.leader_id.voted_for).leader_silence()
                < self.election_timeout / 2
        };
        if order.is_none() && is_led() {
            return false;
        }
        let ids = || log_ids.into_iter().flatten().chain(entries.iter().map(|entry| entry.log_id));
        // Otherwise this member cannot follow the other one: it may have different entries with the
        // same IDs, even if its committed ones agree.
        if order.is_none() || ids().any(|log_id| are_incompatible(log_id, committed)) {
            self.stop_diverged(vote, committed);
            return false;
        }
        let mut compared = self.compared_leader.lock().await;
        if compared.replace(vote) != Some(vote) {
            let comparison = tokio::spawn(Arc::clone(self).compare_or_warn(vote, committed));
            let _ = timeout(HOLD_MAX, comparison).await;
        }
        !self.fatal.has_failed()
    }

    /// Returns whether a snapshot with `landmarks` may go to openraft under the leader's `vote`. Stops
    /// the member if it would replace committed entries with others, and keeps its data if it might.
    pub(super) async fn check_snapshot(&self, vote: Vote, landmarks: &Landmarks) -> bool {
        let (local_vote, committed) = self.vote_and_committed();
        // openraft rejects the snapshot of a deposed leader.
        let Some(committed) = committed.filter(|it| it.index > 0 && vote >= local_vote) else {
            return true;
        };
        match landmarks.lack(committed, &self.log.landmarks()) {
            Some(true) => self.stop_diverged(vote, committed),
            Some(false) => {}
            None => {
                tracing::warn!(
                    %committed,
                    "cannot check that the snapshot has this member's committed entries; keeping a \
                     copy of its data"
                );
                if let Some(keep) = self.keep_data.get()
                    && let Err(error) = keep().await
                {
                    tracing::error!(%error, "failed to keep that copy, so the snapshot is refused; free disk space, or replace this member");
                    return false;
                }
            }
        }
        !self.fatal.has_failed()
    }

    /// Returns the lowest read index that `leader` can give if it has this member's history, or `None`
    /// if its read indexes cannot be used yet. Compares the logs unless that has been done.
    pub(crate) async fn read_index_min(&self, leader: NodeId, deadline: Instant) -> Option<u64> {
        let (vote, committed) = self.vote_and_committed();
        if vote.leader_id.voted_for != leader {
            return None;
        }
        let Some(committed) = committed.filter(|it| vote.leader_id.term >= it.leader_id.term)
        else {
            return Some(0);
        };
        let has_agreed = *self.agreeing_leader.lock() == Some(vote);
        let agrees = has_agreed || self.compare_with_leader(vote, committed, deadline).await?;
        agrees.then_some(committed.index)
    }

    /// Compares again before the next request of `peer`, which has opened a connection. It may have
    /// restarted from older data and won the same term a second time.
    pub(crate) async fn forget_comparison(&self, peer: NodeId) {
        self.compared_leader.lock().await.take_if(|vote| vote.leader_id.voted_for == peer);
        self.agreeing_leader.lock().take_if(|vote| vote.leader_id.voted_for == peer);
    }

    pub(super) fn vote_and_committed(&self) -> (Vote, Option<LogId>) {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        (metrics.vote, metrics.local_committed)
    }

    async fn compare_or_warn(self: Arc<Self>, vote: Vote, committed: LogId) {
        let deadline = Instant::now() + COMPARISON_TIMEOUT;
        if self.compare_with_leader(vote, committed, deadline).await.is_none() {
            tracing::warn!(
                leader = format!("{:x}", vote.leader_id.voted_for),
                "failed to compare the committed log with the leader's; check that this member can \
                 connect to the leader's peer URLs"
            );
        }
    }

    /// Returns whether the leader that `vote` names agrees on `committed`, as far as it can tell, or
    /// `None` if it has not responded by `deadline`. Stops this member if it disagrees.
    async fn compare_with_leader(
        &self,
        vote: Vote,
        committed: LogId,
        deadline: Instant,
    ) -> Option<bool> {
        let leader = vote.leader_id.voted_for;
        let (last, local) = (self.log.last_log_id(), |index| entry_at(&self.log, index));
        let mut remaining = VecDeque::from(entries_to_compare(committed, last, local));
        while let Some(&(compared, local)) = remaining.front() {
            if Instant::now() >= deadline {
                return None;
            }
            let index = codec::encode(&compared.index);
            let request = |id| wire::encode_frame(kind::CALL, id, &[&[CALL_ENTRY_AT], &index]);
            if self.raft.metrics().borrow_watched().current_term > vote.leader_id.term {
                return Some(false);
            }
            let reply = self.network.shared(leader, Lane::Control).request(request, deadline).await;
            let entry = match reply.ok().and_then(|reply| codec::decode(&reply).ok()) {
                Some(CallReply::Response(entry)) => {
                    codec::decode(&entry).unwrap_or(EntryAt::Unknown)
                }
                Some(CallReply::Stopped | CallReply::TooLarge | CallReply::UnknownKind) => {
                    return Some(false);
                }
                // A new leader sends entries just before it accepts calls.
                None | Some(CallReply::NotLeader) => {
                    sleep(RETRY_BACKOFF).await;
                    continue;
                }
            };
            let conflicts = match compared.index <= committed.index {
                true => differs(compared, local, entry),
                false => is_term_reused(local, entry),
            };
            if conflicts {
                self.stop_diverged(vote, committed);
                return Some(false);
            }
            remaining.pop_front();
        }
        *self.agreeing_leader.lock() = Some(vote);
        Some(true)
    }

    fn stop_diverged(&self, vote: Vote, committed: LogId) {
        let divergence = Divergence {
            member_id: self.node_id,
            committed: committed.into(),
            leader_id: vote.leader_id.voted_for,
            leader_term: vote.leader_id.term,
        };
        // After a restart, the leader might replace the data with a snapshot before any comparison.
        if let Err(error) = self.log.set_divergence(Some(divergence)) {
            tracing::error!(%error, "failed to record the diverged history in the log");
        }
        self.fatal.report_failure(&Failure::Diverged(divergence));
        self.shared.stop();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_incompatible_exactly_if_no_log_has_both() {
        // Every log of three entries with terms from 1 to 3.
        let logs = (0..27).map(|code| [code / 9 + 1, code / 3 % 3 + 1, code % 3 + 1]);
        let logs: Vec<[u64; 3]> = logs.filter(|terms| terms.is_sorted()).collect();
        let entries = || (0..3u8).flat_map(|index| (1..=3).map(move |term| (term, index)));
        for (a, b) in entries().flat_map(|a| entries().map(move |b| (a, b))) {
            let has = |log: &[u64; 3], (term, index): (u64, u8)| log[usize::from(index)] == term;
            let expected = !logs.iter().any(|log| has(log, a) && has(log, b));
            let found = are_incompatible(log_id(a.0, a.1.into()), log_id(b.0, b.1.into()));
            assert_eq!(found, expected, "{a:?} and {b:?}");
        }
    }

    #[test]
    fn a_batch_of_each_doubtful_term_is_compared() {
        // Each entry is a term, which is negative if the entry is blank.
        let cases: [(&[i64], u64, &[u64]); 5] = [
            (&[-1, 1, 1, 1], 1, &[1]),
            (&[-1, 1, -2], 2, &[2, 1]),
            (&[-1, 1, 1, -2, 2, 2], 1, &[1, 4]),
            (&[-1, 1, -2, 2, 2], 2, &[2, 1, 3]),
            (&[-1, 1], 0, &[0, 1]),
        ];
        for (log, committed, want) in cases {
            let term = |index: u64| log[usize::try_from(index).unwrap()];
            let id = |index| log_id(term(index).unsigned_abs(), index);
            let entry = |index| EntryAt::Found {
                term: term(index).unsigned_abs(),
                batch: (term(index) > 0).then_some(BatchId {
                    node: 1,
                    incarnation: 1,
                    sequence: index,
                }),
            };
            let found = entries_to_compare(id(committed), Some(id(log.len() as u64 - 1)), entry);
            assert_eq!(found.iter().map(|(id, _)| id.index).collect::<Vec<_>>(), want, "{log:?}");
        }
    }

    #[test]
    fn only_a_known_difference_counts() {
        let entry = |term, sequence| EntryAt::Found {
            term,
            batch: Some(BatchId { node: 1, incarnation: 1, sequence }),
        };
        for (name, local, leader, expected) in [
            ("the same entry", entry(2, 1), entry(2, 1), false),
            ("another batch", entry(2, 1), entry(2, 2), true),
            ("another term", EntryAt::Unknown, entry(3, 1), true),
            ("a shorter log", entry(2, 1), EntryAt::Missing, true),
            ("purged on the leader", entry(2, 1), EntryAt::Unknown, false),
            ("purged here", EntryAt::Unknown, entry(2, 1), false),
            ("not yet overwritten here", entry(1, 1), entry(2, 2), false),
        ] {
            assert_eq!(differs(log_id(2, 9), local, leader), expected, "{name}");
        }
    }
}

//! Operations on the log of a stopped member, for site promotion and divergence reports.
//!
//! A promotion continues one member's log, the *seed*, in a new cluster. The seed appends the
//! promotion and the new membership in a term above all others, wins the election, and Raft repairs
//! the other members' logs and commits the seed's entire log.
//!
//! Invariants:
//! - a member does not campaign in the new cluster until it has the new membership. The previous
//!   membership could otherwise elect a leader that lacks the seed's entries;
//! - [`StoppedLog::start_epoch`] can be repeated after a crash at any point;
//! - [`StoppedLog::replay`] changes only the in-memory state.

use std::{collections::BTreeMap, sync::Arc};

use serde::{Deserialize, Serialize};
use tripod_storage::{
    Revision,
    apply::StateMachine,
    command::{AlarmKind, Command, Promote},
    engine::Engine,
};

use crate::{
    Config, Error,
    apply::{snapshot::SnapshotDir, state_machine::fence_by_term},
    fatal::Fatal,
    log::{
        applied::AppliedState,
        log_store::{DurableIndex, LogStore},
    },
    types::{Batch, Entry, LogPosition, Membership, NodeId, Payload, Peer, log_id},
};

/// The contents of a stopped member's log, including the entries that it has not applied.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LogSummary {
    /// The epoch of the last promotion in the log, or 0.
    pub epoch: u64,
    /// Whether no failback follows that promotion.
    pub is_promoted: bool,
    /// The last entry.
    pub last: LogPosition,
    /// The last entry that is known to be committed.
    pub committed: LogPosition,
    /// The last applied entry.
    pub applied: LogPosition,
    /// The revision after that entry.
    pub revision: Revision,
    /// The first unapplied entry of each term, in log order.
    pub term_starts: Vec<LogPosition>,
    /// The highest term that the member has seen.
    pub term: u64,
    /// The member IDs of the applied ack set and of each unapplied one. No set is empty.
    pub ack_sets: Vec<Vec<NodeId>>,
    /// Whether the first of `ack_sets` is applied, and so cannot be replaced by another leader.
    pub is_ack_set_applied: bool,
    /// The voters of the last membership.
    pub voters: Vec<NodeId>,
    /// Whether the member forced a new cluster and is still its only voter. Its term then says
    /// nothing about which entries of the original cluster it has.
    pub is_forced: bool,
    /// Whether the primary site goes on alone after the applied entries or any later one. An unapplied
    /// end of that state does not count, because another leader may have discarded it.
    #[serde(default)]
    pub is_alone: bool,
}

impl LogSummary {
    /// Returns whether this log has the `committed` entry of another log of the same epoch.
    #[must_use]
    pub fn contains_committed(&self, committed: LogPosition) -> bool {
        let start = self.term_starts.iter().rfind(|start| start.index <= committed.index);
        committed.index <= self.applied.index
            || committed.index <= self.last.index
                && start.is_some_and(|start| start.term == committed.term)
    }

    fn add_command(&mut self, command: Command) {
        match command {
            Command::RemoteMembers { ids } if !ids.is_empty() => self.ack_sets.push(ids),
            Command::Promote(promote) => {
                (self.epoch, self.is_promoted, self.is_alone) = (promote.epoch, true, false);
                (self.ack_sets, self.is_ack_set_applied) = (Vec::new(), false);
            }
            Command::CompleteFailback { epoch } if epoch == self.epoch => self.is_promoted = false,
            Command::Alone(true) => self.is_alone = true,
            _ => {}
        }
    }
}

/// The Raft side of a promotion. Every member of the new cluster gets the same one.
#[derive(Clone, Debug)]
pub struct NewEpoch {
    /// The ID of the new cluster.
    pub cluster_id: u64,
    /// The member whose log is continued.
    pub seed: NodeId,
    /// The seed's last entry.
    pub fork: LogPosition,
    /// A term above that of every voter.
    pub term: u64,
    /// The voters of the new cluster.
    pub voters: BTreeMap<NodeId, Peer>,
    /// The command that starts the epoch.
    pub promote: Promote,
}

/// The log of a member that is not running. All methods block.
#[derive(Debug)]
pub struct StoppedLog {
    config: Config,
    log: LogStore,
}

impl StoppedLog {
    /// Opens and locks the log in the directories of `config`.
    ///
    /// # Errors
    /// Fails if the log is corrupt, unreadable or in use.
    pub fn open(config: Config) -> Result<Self, Error> {
        // Errors are returned to the caller; there is no running member to stop.
        let fatal = Fatal::new(Arc::new(|_| {}));
        let log = LogStore::open(&config, DurableIndex::default(), fatal)?;
        Ok(Self { config, log })
    }

    /// Checks that the member has not stopped because of a conflicting history.
    ///
    /// # Errors
    /// [`Error::Diverged`], as a start would.
    pub fn check_history(&self) -> Result<(), Error> {
        self.log.divergence().map_or(Ok(()), |divergence| Err(Error::Diverged(divergence)))
    }

    /// Loads the member's state from `engine`, as a start would.
    ///
    /// # Errors
    /// Fails if the store is corrupt or unreadable.
    pub fn load_state(&self, engine: Arc<dyn Engine>) -> Result<StateMachine, Error> {
        SnapshotDir::open(&self.config)?.recover(&engine).map_err(Error::from_state_error)?;
        StateMachine::open(engine, self.config.state.clone()).map_err(Error::from_state_error)
    }

    /// Summarizes the log on top of `state`, which must be this member's.
    ///
    /// # Errors
    /// Fails if an entry after the state is missing or corrupt.
    pub fn summarize(&self, state: &StateMachine) -> Result<LogSummary, Error> {
        let applied = self.reconcile(state)?;
        let position = applied.log_id.map(LogPosition::from).unwrap_or_default();
        let (term, committed) = self.log.term_and_committed();
        let ack_set = Some(state.remote_members().to_vec()).filter(|ids| !ids.is_empty());
        let mut summary = LogSummary {
            epoch: state.epoch(),
            is_promoted: state.promoted_site().is_some(),
            last: position,
            committed: committed.map(LogPosition::from).unwrap_or_default().max(position),
            applied: position,
            revision: state.revision(),
            term_starts: Vec::new(),
            term,
            is_ack_set_applied: ack_set.is_some(),
            ack_sets: ack_set.into_iter().collect(),
            voters: applied.membership.voter_ids().collect(),
            is_forced: false,
            is_alone: state.has_alarm(AlarmKind::Alone),
        };
        self.log.scan_after(applied.log_id, |entry| {
            summary.last = entry.log_id.into();
            if summary.term_starts.last().is_none_or(|start| start.term != summary.last.term) {
                summary.term_starts.push(summary.last);
            }
            if let Payload::Membership(membership) = &entry.payload {
                summary.voters = membership.voter_ids().collect();
            }
            commands(&entry)?.into_iter().for_each(|command| summary.add_command(command));
            Ok(())
        })?;
        summary.is_forced = summary.voters.len() == 1 && !self.log.abandoned().is_empty();
        summary.term = summary.term.max(summary.last.term);
        Ok(summary)
    }

    /// Applies all remaining entries to `state`, committed or not. The caller must not flush it.
    ///
    /// # Errors
    /// Fails if an entry is missing or corrupt, or the store is unreadable.
    pub fn replay(&self, state: &mut StateMachine) -> Result<(), Error> {
        let applied = self.reconcile(state)?;
        self.log.scan_after(applied.log_id, |entry| {
            state.apply(applied.to_last_applied(entry.log_id), commands(&entry)?)?;
            Ok(())
        })
    }

    /// Returns whether the log is known to match the log that ends at `fork`, as far as both reach.
    /// Source: Raft's Log Matching property.
    ///
    /// # Errors
    /// Fails if the log is unreadable.
    pub fn matches(&self, fork: LogPosition) -> Result<bool, Error> {
        let last_term = self.log.last_log_id().map(|last| last.leader_id.term);
        Ok(last_term == Some(fork.term) || self.log.term_at(fork.index)? == Some(fork.term))
    }

    /// Durably moves the log into the new cluster. On the seed, also appends the promotion.
    ///
    /// # Errors
    /// Fails on an I/O error, or if the seed's log no longer ends at the fork.
    pub fn start_epoch(&self, epoch: NewEpoch) -> Result<(), Error> {
        let NewEpoch { cluster_id, seed, fork, term, voters, promote } = epoch;
        let mut entries = Vec::new();
        if self.config.node_id == seed {
            let membership = Membership::new(vec![voters.keys().copied().collect()], voters)
                .map_err(|error| Error::Bootstrap(error.to_string()))?;
            let promote = Batch::from_commands(vec![Command::Promote(Box::new(promote))]);
            let payloads = [Payload::Normal(promote), Payload::Membership(membership)];
            let entry = |(index, payload)| Entry { log_id: log_id(term, index), payload };
            entries = (fork.index + 1..).zip(payloads).map(entry).collect();
            let last = self.log.last_log_id().map(LogPosition::from).unwrap_or_default();
            if last != fork && last.term != term {
                return Err(Error::Bootstrap(format!(
                    "the log ends at {last:?}, but the promotion expects {fork:?}"
                )));
            }
            entries.retain(|entry| entry.log_id.index > last.index);
        }
        self.log.enter_cluster((cluster_id, self.config.node_id), (term, seed), entries)
    }

    /// Returns the applied state, after checking that the log continues it.
    fn reconcile(&self, state: &StateMachine) -> Result<AppliedState, Error> {
        let applied = AppliedState::from_last_applied(state.last_applied())
            .map_err(|error| Error::CorruptState(error.to_string()))?;
        if self.log.purged().map(|purged| purged.index) > applied.log_id.map(|id| id.index) {
            return Err(Error::CorruptState("the log is purged beyond the stored state".into()));
        }
        if let Some(applied) = applied.log_id {
            if self.log.is_pristine() {
                return Err(Error::LostLog("the store has data but the log is empty".into()));
            }
            self.log.reconcile_with_applied(applied)?;
        }
        Ok(applied)
    }
}

impl Drop for StoppedLog {
    fn drop(&mut self) {
        self.log.close();
    }
}

/// Returns the commands that applying `entry` would execute.
fn commands(entry: &Entry) -> Result<Vec<Command>, Error> {
    let Payload::Normal(batch) = &entry.payload else { return Ok(Vec::new()) };
    let mut commands = batch.take_commands().map_err(|error| {
        Error::Bootstrap(format!("failed to decode log entry {}: {error}", entry.log_id))
    })?;
    fence_by_term(&mut commands, entry.log_id.leader_id.term);
    Ok(commands)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tripod_storage::engine::MemoryEngine;

    use super::*;
    use crate::{Bootstrap, RaftNode, testing::TestNetwork};

    /// A member that stops while it receives its first snapshot has such a log.
    #[tokio::test]
    async fn member_with_a_vote_but_no_entries_starts() {
        let dir = tempfile::tempdir().unwrap();
        let config = Config::new(2, 9, dir.path());
        let stopped = StoppedLog::open(config.clone()).unwrap();
        stopped.log.enter_cluster((9, 2), (1, 1), Vec::new()).unwrap();
        drop(stopped);
        let (sender, started) = std::sync::mpsc::channel();
        let platform = config.platform.clone();
        let start = move || {
            let (engine, fatal) =
                (Arc::new(MemoryEngine::new()), Arc::new(|_: &crate::Failure| {}));
            let transport = TestNetwork::new(1).transport(2);
            sender
                .send(RaftNode::start(config, Bootstrap::Join, engine, transport, fatal))
                .unwrap();
        };
        platform.spawn("start", Box::new(start)).unwrap();
        started.recv_timeout(Duration::from_secs(60)).unwrap().unwrap().shutdown().await;
    }
}

//! The few applied entries that identify a history after its log is purged.
//!
//! The first and the last entry of each term decide which log IDs the history has. The term's first
//! batch tells two leaders of one term apart. Every landmark is a fact by itself, so one that is lost in a
//! crash can hide a conflict, but cannot make one up.

use serde::{Deserialize, Serialize};

use crate::types::{BatchId, Entry, LogId, Payload};

/// Enough for the last 100 terms that had a leader, in at most 14 KiB.
const LANDMARKS_MAX: usize = 301;

pub(crate) fn batch_id(entry: &Entry) -> Option<BatchId> {
    let Payload::Normal(batch) = &entry.payload else { return None };
    batch.id()
}

/// Returns whether no log can contain both entries. Terms never decrease along a log.
pub(crate) fn are_incompatible(a: LogId, b: LogId) -> bool {
    let terms = a.leader_id.term.cmp(&b.leader_id.term);
    terms.is_ne() && terms != a.index.cmp(&b.index)
}

/// Entries in ascending order. Only the first batch of a term has its ID.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Landmarks(Vec<(LogId, Option<BatchId>)>);

impl Landmarks {
    /// Notes that `entry` is applied after `previous`. Returns whether that has added a landmark.
    pub(crate) fn observe(&mut self, previous: Option<LogId>, entry: &Entry) -> bool {
        let last = self.0.last().copied();
        let is_new = |id: &LogId| last.is_none_or(|(last, _)| last.index < id.index);
        let starts_term = previous.is_none_or(|it| it.leader_id != entry.log_id.leader_id);
        // The last landmark follows a term's entries until the first batch, so that no later batch
        // is taken for it after a gap.
        let awaits_batch = last.is_some_and(|(id, key)| Some(id) == previous && key.is_none());
        if !is_new(&entry.log_id) || !(starts_term || awaits_batch) {
            return false;
        }
        if !starts_term && matches!(self.0[..], [.., (a, _), (b, _)] if a.leader_id == b.leader_id)
        {
            self.0.pop();
        }
        self.0.extend(previous.filter(is_new).map(|id| (id, None)));
        self.0.push((entry.log_id, batch_id(entry)));
        self.0.drain(..self.0.len().saturating_sub(LANDMARKS_MAX));
        true
    }

    /// Returns those of a snapshot up to `last`. A promotion may yet replace later entries.
    pub(crate) fn up_to(mut self, last: Option<LogId>) -> Self {
        self.0.retain(|(id, _)| Some(*id) <= last);
        // The end of a term must not look like an entry before its first batch.
        let starts_term = matches!(self.0[..], [.., (a, _), (b, _)]
            if a.index.checked_add(1) == Some(b.index) && a.leader_id != b.leader_id);
        self.0.pop_if(|(id, key)| Some(*id) == last && key.is_none() && !starts_term);
        self.0.drain(..self.0.len().saturating_sub(LANDMARKS_MAX));
        self
    }

    /// Returns whether this history lacks the entry `committed` of the `other` one, or `None` if the
    /// landmarks do not cover it.
    pub(crate) fn lack(&self, committed: LogId, other: &Self) -> Option<bool> {
        // With a reused term, an entry without a batch looks the same in both. Earlier ones may not.
        let earlier = other.0.iter().filter(|(id, _)| id.leader_id <= committed.leader_id);
        let conflicts = earlier.chain([&(committed, None)]).any(|other @ (id, key)| {
            self.0.iter().any(|own| {
                let are_first_batches = key.and(own.1).is_some() && own.0.leader_id == id.leader_id;
                id.index <= committed.index && are_incompatible(own.0, *id)
                    || are_first_batches && own != other
            })
        });
        let before = self.0.iter().rfind(|(id, _)| id.index <= committed.index);
        let after = self.0.iter().find(|(id, _)| id.index >= committed.index);
        let has_term = |(id, _): &(LogId, _)| id.leader_id == committed.leader_id;
        let is_covered = before.is_some_and(has_term) && after.is_none_or(has_term);
        (conflicts || is_covered).then_some(conflicts)
    }
}

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};
    use tripod_storage::{codec, command::Command};

    use super::*;
    use crate::types::{BatchWriter, NodeId, log_id};

    /// Appends one entry for each step: whether it starts a term, and whether it is a batch.
    fn extended(mut log: Vec<Entry>, node: NodeId, steps: &[(bool, bool)]) -> Vec<Entry> {
        for (starts_term, is_batch) in steps {
            let term =
                log.last().map_or(0, |it| it.log_id.leader_id.term) + u64::from(*starts_term);
            let (index, mut writer) = (log.len() as u64, BatchWriter::default());
            writer.push(&codec::encode(&Command::Noop));
            let bytes = writer.finish(BatchId { node, incarnation: u64::MAX, sequence: index });
            let batch = Payload::Normal(crate::types::Batch::from_bytes(bytes));
            let payload = if *is_batch { batch } else { Payload::Blank };
            log.push(Entry { log_id: log_id(term, index), payload });
        }
        log
    }

    fn applied(mut landmarks: Landmarks, log: &[Entry], from: usize) -> Landmarks {
        for index in from..log.len() {
            landmarks.observe(index.checked_sub(1).map(|it| log[it].log_id), &log[index]);
        }
        landmarks
    }

    fn of(log: &[Entry]) -> Landmarks {
        applied(Landmarks::default(), log, 0)
    }

    proptest! {
        #[test]
        fn crashes_and_snapshots_make_up_no_conflict(
            steps in vec(any::<(bool, bool)>(), 12),
            [saved, resumed, end] in [0..12_usize, 0..12, 0..12],
        ) {
            let log = extended(Vec::new(), 1, &steps);
            let crashed = applied(of(&log[..saved]), &log, resumed);
            let installed = applied(of(&log).up_to(Some(log[saved].log_id)), &log, saved + 1);
            for leader in [crashed, installed] {
                prop_assert_ne!(leader.lack(log[end].log_id, &of(&log[..=end])), Some(true));
            }
        }

        #[test]
        fn every_fork_is_found(
            common in vec(any::<(bool, bool)>(), 1..6),
            tails in [vec(any::<bool>(), 1..5), vec(any::<bool>(), 5..9)],
        ) {
            // One of the two histories continues under a new leader.
            prop_assume!(tails[0][0] || tails[1][0]);
            // A term starts with a blank entry, so that alone is no fork.
            prop_assume!(!tails[1].starts_with(&tails[0]) || tails[0].contains(&false));
            let [lost, kept] = [0, 1].map(|side| {
                let steps: Vec<_> = tails[side].iter().map(|starts| (*starts, !starts)).collect();
                extended(extended(Vec::new(), 9, &common), side as u64, &steps)
            });
            let (committed, last) = (lost.last().unwrap().log_id, kept.last().unwrap().log_id);
            let lacks = of(&kept).lack(committed, &of(&lost));
            prop_assert!(lacks == Some(true) || are_incompatible(committed, last));
        }
    }

    #[test]
    fn landmarks_cover_the_last_hundred_terms() {
        let term = [(true, false), (false, false), (false, true), (false, true)];
        let log = extended(Vec::new(), u64::MAX, &term.repeat(200));
        let (landmarks, none) = (of(&log), Landmarks::default());
        assert!(codec::encode(&landmarks).len() < 14 << 10);
        assert_eq!(landmarks.lack(log[400].log_id, &none), Some(false));
        assert_eq!(landmarks.lack(log[390].log_id, &none), None);
        let with_gap = applied(of(&log[..3]), &log[..16], 10);
        assert_eq!(with_gap.lack(log[5].log_id, &none), None);
        let installed = of(&log[..8]).up_to(Some(log[4].log_id));
        assert_eq!(installed.lack(log_id(1, 5), &none), Some(true));
    }
}

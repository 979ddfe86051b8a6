//! Lists the writes in a member's old data that the current epoch lacks.
//!
//! The whole log is replayed in memory first. After a power failure, no member may know that the
//! last entries were committed, although their writes were acknowledged.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use tripod_raft::LogPosition;
use tripod_storage::{
    KeyValue, Revision,
    apply::{Promotion, StateMachine},
    command::EventKind,
    types::KeyRange,
};

use super::{Recovery, api::ApiError, data::StoppedMember};
use crate::{
    centers::protocol::{Api, DivergenceLine, DivergenceRequest, DivergenceSummary, LostWrite},
    server::StartError,
    service::is_secret_key,
};

/// Keys or events read at a time.
const PAGE_KEYS: usize = 256;

/// Passes each line of the report to `emit`, which returns `false` to cancel. Blocks.
pub(super) fn report(
    recovery: &Recovery,
    request: &DivergenceRequest,
    emit: &mut dyn FnMut(DivergenceLine) -> bool,
) -> Result<(), ApiError> {
    let busy = || ApiError::unavailable("this member's data is in use by another step");
    let mut files = recovery.files.try_lock().ok_or_else(busy)?;
    *files = None;
    let state = recovery.state();
    let archive = request.archive.as_deref();
    let is_readable = match archive {
        Some(dir) => state.stored.archives.iter().any(|archive| archive.dir == dir),
        None => state.summary.is_some(),
    };
    let member = if is_readable { StoppedMember::open(&recovery.config, archive)? } else { None };
    let member = member.ok_or_else(|| ApiError::conflict("this member has no such old data"))?;
    let mut machine = member.load_state()?;
    member.log.replay(&mut machine).map_err(StartError::from)?;
    machine.reveal_held_history();

    let include_values = request.include_values;
    let mut report = Report { emit, include_values, summary: DivergenceSummary::default() };
    if let Some((fork, is_branch)) = find_fork(machine.promotions(), &request.promotions) {
        let position = LogPosition { term: fork.fork_term, index: fork.fork_index };
        // The promoted log may end in entries that the old epoch went on to replace.
        let is_exact = !is_branch && member.log.matches(position).map_err(StartError::from)?;
        let common = if is_exact { fork.fork_revision } else { fork.committed_revision };
        report.add_v3(&machine, common, fork.fork_revision)?;
        report.add_v2(&machine, fork.fork_v2_index)?;
        if !is_exact && fork.fork_v2_index > 0 && machine.v2().events_after(0).0.next().is_some() {
            report.incomplete("v2 writes just before the fork could not be compared".into());
        }
        if machine.auth_revision() > fork.fork_auth_revision {
            report.incomplete("users or roles changed after the fork; these are not listed".into());
        }
    }
    let Report { emit, summary, .. } = report;
    emit(DivergenceLine::Summary(summary));
    Ok(())
}

/// Returns the promotion at which `current` left the history of `old`, and whether `old` has a
/// different promotion there. Returns `None` if both are in the same epoch.
fn find_fork(old: &[Promotion], current: &[Promotion]) -> Option<(Promotion, bool)> {
    let is_shared = |own: &&Promotion| current.iter().any(|other| other.epoch == own.epoch);
    let shared_epoch = old.iter().rfind(is_shared).map_or(0, |shared| shared.epoch);
    let next = |all: &[Promotion]| all.iter().find(|next| next.epoch > shared_epoch).cloned();
    let (mut fork, branch) = (next(current)?, next(old));
    if let Some(branch) = &branch {
        fork.committed_revision = fork.committed_revision.min(branch.committed_revision);
        fork.fork_v2_index = fork.fork_v2_index.min(branch.fork_v2_index);
    }
    Some((fork, branch.is_some()))
}

struct Report<'a> {
    emit: &'a mut dyn FnMut(DivergenceLine) -> bool,
    include_values: bool,
    summary: DivergenceSummary,
}

impl Report<'_> {
    /// Lists the v3 writes after revision `common`. The current epoch may have those up to `fork`.
    fn add_v3(
        &mut self,
        machine: &StateMachine,
        common: Revision,
        fork: Revision,
    ) -> Result<(), ApiError> {
        let all = KeyRange { key: Bytes::from_static(b"\0"), end: Bytes::from_static(b"\0") };
        let compacted = machine.compact_revision();
        if compacted > common + 1 {
            self.incomplete(format!(
                "the old epoch compacted its history up to revision {compacted}; between revision \
                 {common} and that one, only the last put of each remaining key is listed"
            ));
            let mut from = Some(Bytes::new());
            while let Some(key) = from {
                let page = read(machine.range_page(&all, compacted, &key, PAGE_KEYS))?;
                let is_lost = |kv: &&KeyValue| (common + 1..compacted).contains(&kv.mod_revision);
                for kv in page.kvs.iter().filter(is_lost) {
                    self.add_event(EventKind::Put, kv, fork)?;
                }
                from = page.next;
            }
        }
        let mut from = compacted.max(common + 1);
        while from <= machine.revision() {
            let page = read(machine.history(&all, from, PAGE_KEYS, false))?;
            for event in &page.events {
                self.add_event(event.kind, &event.kv, fork)?;
            }
            from = page.next;
        }
        Ok(())
    }

    fn add_event(
        &mut self,
        kind: EventKind,
        kv: &KeyValue,
        fork: Revision,
    ) -> Result<(), ApiError> {
        let is_put = kind == EventKind::Put;
        let value = Some(&kv.value).filter(|_| is_put && !is_secret_key(&kv.key));
        let write = self.describe(&kv.key, kv.mod_revision, value);
        let operation = if is_put { "put" } else { "delete" }.to_owned();
        let is_uncertain = kv.mod_revision <= fork;
        self.add(LostWrite { api: Api::V3, operation, is_uncertain, ..write })
    }

    fn add_v2(&mut self, machine: &StateMachine, fork_index: u64) -> Result<(), ApiError> {
        let (events, is_complete) = machine.v2().events_after(fork_index);
        let mut writes: Vec<_> =
            events.map(|event| (event.action.name(), event.node.clone())).collect();
        if !is_complete {
            let first = writes.first().map_or(u64::MAX, |(_, node)| node.modified);
            self.incomplete(format!(
                "the v2 history does not reach back to index {fork_index}; for the gap, only the \
                 last write of each remaining key is listed"
            ));
            let older =
                machine.v2().modified_after(fork_index).filter(|node| node.modified < first);
            writes.splice(..0, older.map(|node| ("set", node)));
        }
        writes.into_iter().try_for_each(|(action, node)| {
            let write = self.describe(&node.key, node.modified.cast_signed(), node.value.as_ref());
            self.add(LostWrite { api: Api::V2, operation: action.to_owned(), ..write })
        })
    }

    fn describe(&self, key: &[u8], revision: Revision, value: Option<&Bytes>) -> LostWrite {
        LostWrite {
            key: String::from_utf8_lossy(key).into_owned(),
            key_base64: std::str::from_utf8(key).is_err().then(|| STANDARD.encode(key)),
            revision: crate::Revision::new(revision),
            value_base64: value.filter(|_| self.include_values).map(|value| STANDARD.encode(value)),
            ..LostWrite::default()
        }
    }

    fn add(&mut self, write: LostWrite) -> Result<(), ApiError> {
        self.summary.lost_writes += 1;
        let is_sent = (self.emit)(DivergenceLine::Write(write));
        if is_sent { Ok(()) } else { Err(ApiError::unavailable("the client stopped reading")) }
    }

    fn incomplete(&mut self, reason: String) {
        self.summary.incomplete.push(reason);
    }
}

fn read<T>(
    result: Result<Result<T, tripod_storage::Rejected>, tripod_storage::Error>,
) -> Result<T, ApiError> {
    result.map_err(StartError::from)?.map_err(ApiError::conflict)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fork_is_the_first_promotion_that_the_old_data_lacks() {
        let fork = |old: &[u64], current: &[u64]| {
            let list = |epochs: &[u64]| -> Vec<Promotion> {
                epochs.iter().map(|&epoch| Promotion { epoch, ..Promotion::default() }).collect()
            };
            find_fork(&list(old), &list(current)).map(|(fork, is_branch)| (fork.epoch, is_branch))
        };
        assert_eq!(fork(&[], &[1, 3]), Some((1, false)), "missed two promotions");
        assert_eq!(fork(&[1], &[1, 3]), Some((3, false)));
        assert_eq!(fork(&[1, 2], &[1, 3]), Some((3, true)), "epoch 2 was abandoned");
        assert_eq!(fork(&[1, 3], &[1, 3]), None);
    }
}

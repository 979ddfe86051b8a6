//! Takes the leader's [steps](crate::centers::rules::tiebreaker) to go on without the remote site, and to
//! return.

use std::sync::Arc;

use tripod_raft::RaftNode;
use tripod_storage::command::{AlarmKind, Command};

use super::{
    durability::{CONFIRM_TIMEOUT, wait_not_promoted},
    tiebreaker::Tiebreaker,
};
use crate::centers::{
    protocol::Grant,
    rules::tiebreaker::{Step, may_go_alone},
};

/// Commits `command` only in `term`, so that a stalled, deposed leader cannot change what its successor
/// relies on. After an error, it may still be committed.
pub(crate) async fn commit(node: &RaftNode, term: u64, command: Command) -> Result<(), String> {
    let response = node.propose(Command::InTerm { term, command: Box::new(command) }).await;
    let outcome = response.map_err(|error| error.to_string())?.applied.outcome;
    outcome.map(drop).map_err(|rejected| rejected.to_string())
}

/// Takes `step` as the leader of `term`.
pub(super) async fn take(
    node: &RaftNode,
    term: u64,
    tiebreaker: Option<&Arc<Tiebreaker>>,
    step: Step,
) -> Result<(), String> {
    let is_alone = || node.state().read().has_alarm(AlarmKind::Alone);
    let reading = match tiebreaker.filter(|_| step != Step::Resume) {
        Some(tiebreaker) => Some((tiebreaker, tiebreaker.read(node.config().cluster_id).await?)),
        None => None,
    };
    // A later leader swaps after that read, and so undoes or prevents this swap. And a leader without a
    // quorum must leave nothing in the record or in its log that would prevent a promotion.
    commit(node, term, Command::Noop).await?;
    if let Some((tiebreaker, reading)) = reading {
        if step == Step::Attest && !is_alone() {
            let confirmed = tokio::time::timeout(CONFIRM_TIMEOUT, wait_not_promoted(node)).await;
            confirmed.map_err(|_| "the remote site has not confirmed the latest writes")?;
            return tiebreaker.swap(reading, Grant::InSync).await;
        }
        if step == Step::Attest || !may_go_alone(reading.grant.as_ref(), is_alone()) {
            return Err("the state has changed meanwhile".to_owned());
        }
        tiebreaker.swap(reading, Grant::Alone).await?;
    }
    if step == Step::GoAlone && !is_alone() {
        commit(node, term, Command::Alone(true)).await?;
        tracing::warn!("remote site is not acknowledging writes; going on alone until it returns");
    } else if step == Step::Resume {
        commit(node, term, Command::Alone(false)).await?;
        tracing::info!("no longer going on alone; writes wait for the remote site again");
    }
    Ok(())
}

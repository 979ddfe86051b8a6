//! Takes the leader's [steps](crate::centers::rules::tiebreaker) to go on without the remote site, and to
//! return.

use std::sync::Arc;

use tokio::time::{sleep, timeout};
use tripod_raft::RaftNode;
use tripod_storage::command::{AlarmKind, Command};

use super::{
    durability::{CONFIRM_TIMEOUT, is_available, wait_not_promoted},
    tiebreaker::Tiebreaker,
};
use crate::centers::{
    protocol::Grant,
    rules::tiebreaker::{Step, is_promoted, may_go_alone},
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
            tokio::select! {
                biased;
                () = wait_not_promoted(node) => {}
                () = wait_silent(node) => return Err("the remote site does not confirm writes".into()),
            }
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

/// Waits until a confirmation has taken too long, or the leader should rather think of going on alone.
async fn wait_silent(node: &RaftNode) {
    let ack_set = node.state().read().remote_members().to_vec();
    let silent = async {
        while is_available(&ack_set, &node.status(), node.config().election_timeout()) {
            sleep(node.config().heartbeat_interval()).await;
        }
    };
    let _ = timeout(CONFIRM_TIMEOUT, silent).await;
}

/// On the leader of the promoted `site`, makes the record say so, if the promotion could not or the
/// tiebreaker has restarted since. It could otherwise let the old epoch start and go on alone.
pub(super) async fn announce_promotion(
    node: &RaftNode,
    term: u64,
    tiebreaker: &Arc<Tiebreaker>,
    site: String,
) -> Result<(), String> {
    let Some(cluster_id) = tiebreaker.recorded_cluster() else { return Ok(()) };
    let known = tiebreaker.report(cluster_id);
    if is_promoted(known.grant.as_ref()) || known.error.is_some() {
        return Ok(());
    }
    let reading = tiebreaker.read(cluster_id).await?;
    commit(node, term, Command::Noop).await?;
    if node.state().read().promoted_site().is_none() {
        return Ok(());
    }
    tiebreaker.swap(reading, Grant::Forced(site)).await
}

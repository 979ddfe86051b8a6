//! The steps of promotion and failback that change this member.

use std::sync::Arc;

use super::{Recovery, api::ApiError, leader, state::State, stored::Transition};
use crate::centers::{
    member::layout::Layout,
    protocol::{Action, ActionResult, Archive, Decision, Phase, Primary},
    rules::{promotion::Conflict, tiebreaker},
};

/// Upper bound for the first term of an epoch, well below the peer protocol's limit.
const TERM_MAX: u64 = 1 << 48;

const OVERTAKEN: &str = "another switchover has taken over";

/// An update of the member's state, which may be rejected.
type Change = Box<dyn FnOnce(&mut State) -> Result<(), ApiError> + Send>;

/// Performs `action`. Changes to the member are persisted before this returns.
pub(super) async fn perform(
    recovery: &Arc<Recovery>,
    action: Action,
) -> Result<ActionResult, ApiError> {
    // Every `tripod center status` asks for the hashes.
    if !matches!(action, Action::Hash | Action::Claim { .. }) {
        tracing::info!(?action, "recovery action");
    }
    let has_leader = recovery.report().leader().is_some();
    let change: Change = match action {
        Action::Fence { ignore_leader: false, .. } if has_leader => {
            return Err(ApiError::conflict("this member still has a leader"));
        }
        Action::Fence { epoch, .. } => {
            Box::new(move |state| Ok(state.stored.promise.fence(epoch)?))
        }
        Action::Claim { is_forced } => return claim(recovery, is_forced).await,
        Action::Decide(decision) => Box::new(move |state| decide(state, &decision)),
        Action::Activate { epoch } => {
            let layout = recovery.layout.clone();
            Box::new(move |state| activate(state, epoch, &layout.get()))
        }
        Action::SetPrimary { epoch, primary } => {
            Box::new(move |state| set_primary(state, epoch, primary))
        }
        Action::Rejoin { epoch, cluster_id, member_id } => {
            Box::new(move |state| rejoin(state, epoch, (cluster_id, member_id)))
        }
        Action::StartWithoutRemote => Box::new(start_without_remote),
        Action::If { primary, action } if primary == recovery.state().stored.primary => {
            return leader::perform(recovery, *action).await;
        }
        Action::If { .. } => return Err(ApiError::conflict(OVERTAKEN)),
        action => return leader::perform(recovery, action).await,
    };
    recovery.blocking(|recovery| recovery.update(change)).await?;
    Ok(ActionResult::Done)
}

async fn claim(recovery: &Recovery, is_forced: bool) -> Result<ActionResult, ApiError> {
    let missing = || ApiError::conflict("this member has no tiebreaker");
    let record = recovery.tiebreaker.as_ref().ok_or_else(missing)?;
    let reading = record.read(recovery.report().cluster_id).await.map_err(ApiError::unavailable)?;
    let found = reading.grant.clone();
    if let Some(grant) = tiebreaker::claim(found.as_ref(), &recovery.config.site, is_forced) {
        record.swap(reading, grant).await.map_err(ApiError::unavailable)?;
    }
    Ok(ActionResult::Grant(found))
}

fn decide(state: &mut State, decision: &Decision) -> Result<(), ApiError> {
    let has_seed = decision.voters.iter().any(|voter| voter.id == decision.seed);
    if !has_seed || decision.term > TERM_MAX || decision.term <= decision.fork.term {
        return Err(ApiError::invalid("the decision's seed or term is invalid"));
    }
    Ok(state.stored.promise.accept(decision)?)
}

fn set_primary(state: &mut State, epoch: u64, primary: Primary) -> Result<(), ApiError> {
    // A promotion relies on the record that this member had when it was fenced.
    if state.stored.promise.fenced_epoch > epoch {
        return Err(Conflict::Superseded(state.stored.promise.fenced_epoch).into());
    }
    if !state.stored.primary.accepts(&primary) {
        return Err(ApiError::conflict(OVERTAKEN));
    }
    state.stored.primary = primary;
    Ok(())
}

fn activate(state: &mut State, epoch: u64, layout: &Layout) -> Result<(), ApiError> {
    if state.stored.promise.epoch == epoch {
        return Ok(());
    }
    let decision = state.stored.promise.decision_for(epoch)?.clone();
    let (Some((_, id)), Some(summary)) = (state.ids, &state.summary) else {
        return Err(ApiError::unavailable("this member has not read its log yet"));
    };
    // The transition must not fail once it is journaled.
    let is_voter = decision.voters.iter().any(|voter| voter.id == id);
    let fits = summary
        .iter()
        .flatten()
        .any(|log| log.term < decision.term && (id != decision.seed || log.last == decision.fork));
    if !is_voter || !fits || state.stored.is_catching_up {
        return Err(ApiError::conflict("this member's log is not part of the decision"));
    }
    // A failback returns to the site that was not promoted, wherever a switchover was heading.
    if state.stored.primary.is_switching || layout.primary_site == decision.site {
        let other = layout.members.iter().find(|member| member.site != decision.site);
        let site = other.map(|member| member.site.clone());
        let primary = Primary { epoch, generation: 0, site, is_switching: true };
        state.stored.primary = primary.max(state.stored.primary.clone());
    }
    state.stored.promise.epoch = epoch;
    state.stored.promise.learn(epoch);
    state.stored.pending = Some(Transition::Activate(decision));
    Ok(())
}

pub(super) fn rejoin(state: &mut State, epoch: u64, ids: (u64, u64)) -> Result<(), ApiError> {
    let (cluster_id, member_id) = ids;
    if cluster_id == 0 || member_id == 0 {
        return Err(ApiError::invalid("the cluster and member IDs must not be 0"));
    }
    let promise = &mut state.stored.promise;
    match (&state.stored.pending, state.ids) {
        (Some(_), _) => return Err(ApiError::unavailable("this member is changing clusters")),
        (None, Some(current)) if current == ids && !promise.is_fenced() => return Ok(()),
        (None, Some(current)) if current == ids => return Err(Conflict::OutOfOrder(epoch).into()),
        (None, Some(_)) if promise.is_fenced() && state.summary.is_none() => {
            return Err(ApiError::unavailable("this member has not read its log yet"));
        }
        (None, current) => promise.rejoin(epoch, current.is_none())?,
    }
    let archive = state.ids.map(|(_, old_id)| {
        let log = state.summary.clone().and_then(Result::ok).flatten();
        let dir = format!("diverged-{}-{member_id:x}", log.as_ref().map_or(0, |log| log.epoch));
        let log = log.filter(|_| !state.stored.is_catching_up);
        Archive { dir, member_id: old_id, rejoined_epoch: epoch, log }
    });
    state.stored.is_catching_up = true;
    state.stored.pending = Some(Transition::Rejoin { cluster_id, member_id, archive });
    Ok(())
}

fn start_without_remote(state: &mut State) -> Result<(), ApiError> {
    if state.stored.promise.is_fenced() {
        return Err(ApiError::conflict("this member is fenced; run 'tripod center failback'"));
    }
    state.start_without_remote |= state.phase == Phase::Waiting;
    Ok(())
}

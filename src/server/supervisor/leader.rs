//! The steps of failback that run on the leader.

use tripod_raft::{MemberError, Peer, RaftNode};
use tripod_storage::command::{AlarmKind, Command};

use super::{Recovery, api::ApiError};
use crate::{
    centers::{
        member::alone,
        protocol::{Action, ActionResult, Grant},
        rules::tiebreaker::is_promoted,
    },
    config::{Url, member_id},
    server::corruption,
};

pub(super) async fn perform(recovery: &Recovery, action: Action) -> Result<ActionResult, ApiError> {
    let node = recovery.node().filter(RaftNode::is_leader);
    let node = node.ok_or_else(|| ApiError::unavailable("this member is not the leader"))?;
    let is_learner = |id| node.status().members.get(&id).map(|member| member.is_learner);
    let commit = async || node.propose(Command::Noop).await.map_err(ApiError::unavailable);
    let is_repeated = || match action {
        Action::Remove(id) => is_learner(id).is_none(),
        Action::PromoteLearner(id) => is_learner(id) == Some(false),
        _ => false,
    };
    // A membership takes effect before it is committed, so the next leader may discard it.
    if is_repeated() && commit().await.map(|_| is_repeated())? {
        return Ok(ActionResult::Done);
    }
    match action {
        Action::AddLearner { peer_urls, .. } | Action::Move { peer_urls, .. }
            if peer_urls.is_empty() || peer_urls.iter().any(|url| url.parse::<Url>().is_err()) =>
        {
            return Err(ApiError::invalid("the peer URLs are invalid"));
        }
        Action::Move { id, peer_urls } => node.update_urls(id, peer_urls).await?,
        Action::AddLearner { previous_id, peer_urls, center, site } => {
            let peer = Peer { peer_urls, center, site, promote: false };
            return Ok(ActionResult::MemberId(add_learner(&node, peer, previous_id).await?));
        }
        Action::Remove(id) => node.remove(id).await?,
        Action::PromoteLearner(id) => node.promote(id).await?,
        Action::DemoteVoter(id) => node.demote_voters([id].into()).await?,
        Action::TransferLeader(id) => node.transfer_leader(id).await?,
        Action::GoAlone => go_alone(recovery, &node).await?,
        Action::Barrier => drop(commit().await?),
        Action::Hash => {
            let hashes = corruption::hash_all_members(&node).await;
            let (revision, hashes) = hashes.map_err(ApiError::unavailable)?;
            return Ok(ActionResult::Hashes { revision, hashes });
        }
        Action::CompleteFailback { .. }
            if !recovery.layout.get().is_spread
                && node.state().read().remote_members().is_empty() =>
        {
            return Err(ApiError::unavailable("no remote member confirms writes yet"));
        }
        Action::CompleteFailback { epoch } => {
            node.propose(Command::CompleteFailback { epoch })
                .await
                .map_err(ApiError::unavailable)?;
        }
        _ => return Err(ApiError::invalid("this action does not run on the leader")),
    }
    Ok(ActionResult::Done)
}

/// The operator vouches that the remote site is down, so a tiebreaker that gives no answer is passed over.
async fn go_alone(recovery: &Recovery, node: &RaftNode) -> Result<(), ApiError> {
    let term = node.term();
    if !node.state().read().has_alarm(AlarmKind::Remote) {
        return Err(ApiError::conflict("the remote site confirms writes again"));
    }
    let (current, needed) = (node.cluster_version(), Command::Alone(true).min_cluster_version());
    if current < needed {
        return Err(ApiError::conflict(format!(
            "it needs cluster version {needed}, but the cluster is at {current}; write with 'quorum' \
             durability until all members run again, without a lower cluster-version-max"
        )));
    }
    if let Some(tiebreaker) = &recovery.tiebreaker
        && let Ok(reading) = tiebreaker.read(node.config().cluster_id).await
    {
        if is_promoted(reading.grant.as_ref()) {
            return Err(ApiError::conflict(format!(
                "the tiebreaker has let the remote site take over; run 'tripod center failback' once \
                 it is reachable. If it is lost for good, restart the tiebreaker or delete its key {}",
                tiebreaker.key
            )));
        }
        tiebreaker.swap(reading, Grant::Alone).await.map_err(ApiError::unavailable)?;
    }
    alone::commit(node, term, Command::Alone(true)).await.map_err(ApiError::unavailable)
}

/// Adds `peer` with an ID that has no history. A repeated request returns the same ID.
async fn add_learner(node: &RaftNode, peer: Peer, previous_id: u64) -> Result<u64, MemberError> {
    let members = node.status().members;
    let has_url = |urls: &[String]| urls.iter().any(|url| peer.peer_urls.contains(url));
    if let Some((&id, member)) = members.iter().find(|(_, member)| has_url(&member.peer.peer_urls))
    {
        let timeout = node.config().election_timeout();
        let is_running = member.since_last_ack.is_some_and(|ago| ago < timeout);
        let has_served = node.state().read().member_attributes(id).is_some();
        if id == node.config().node_id
            || id != previous_id && (is_running || member.is_learner && !has_served)
        {
            return Ok(id);
        }
        node.remove(id).await?;
    }
    let id = member_id::added_member_id(&peer.peer_urls, node.config().platform.random());
    node.add_learner(id, peer).await?;
    Ok(id)
}

//! Takes the steps of [self-repair](crate::centers::rules::repair).

use std::{collections::BTreeMap, sync::Arc, time::Instant};

use tripod_raft::Platform;

use super::{
    Recovery, actions, served,
    state::{POLL_INTERVAL, State},
    stored::Transition,
};
use crate::{
    centers::{
        protocol::{MemberReport, Phase},
        rules::repair::{self, Obstacle},
    },
    config::{ClusterState, member_id},
    server::{StartError, identity},
};

/// While this member leads, gives a new ID to each member that has lost its data. Runs until dropped.
pub(super) async fn replace_lost_members(recovery: Arc<Recovery>) {
    // When each was first found. Only later polls show that it is lost, and what it may have forgotten.
    let mut found_at = BTreeMap::new();
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        let earlier = std::mem::take(&mut found_at);
        let Some(node) = recovery.node().filter(|node| node.is_leader()) else { continue };
        for empty in recovery.empty_peers() {
            let local = recovery.report();
            let Some(id) = repair::lost_entry(&empty, &local).map(|it| it.id) else { continue };
            let since = *found_at.entry(id).or_insert(*earlier.get(&id).unwrap_or(&Instant::now()));
            let mut others = recovery.peers_polled_since(since);
            let Some(at) = others.iter().position(|it| it.name == empty.name) else { continue };
            let empty = std::mem::replace(&mut others[at], local);
            let layout = recovery.layout.get();
            if repair::lost_entry(&empty, &others[at]).is_some_and(|it| it.id == id)
                && repair::check(layout.sites(), &empty, &others).is_ok()
            {
                let new = member_id::added_member_id(&empty.peer_urls, recovery.platform.random());
                let result = node.replace(id, new).await;
                let (name, old, new) = (empty.name, format!("{id:x}"), format!("{new:x}"));
                match result {
                    Ok(()) => tracing::warn!(
                        name,
                        old,
                        new,
                        "gave a new ID to a member that has lost its data"
                    ),
                    Err(error) => {
                        tracing::warn!(name, %error, "failed to give a member a new ID; retrying")
                    }
                }
            }
        }
    }
}

fn set_aside(state: &mut State, what: &str, platform: &dyn Platform) {
    let dir = format!("{what}-{}", served::now_us(platform));
    state.stored.pending = Some(Transition::SetAside { dir });
}

/// Journals that the member's directory is to be set aside, because of `error`.
pub(super) fn set_aside_damaged(state: &mut State, error: &StartError, platform: &dyn Platform) {
    let cause = match error {
        StartError::CorruptIdentity { path, detail } => format!("{}: {detail}", path.display()),
        error => super::api::describe(error),
    };
    tracing::error!(cause, "the data directory is damaged; setting it aside, to rejoin without it");
    set_aside(state, "damaged", platform);
}

/// Takes note of when `peer` has served, and journals it if `peer` shows that this member's
/// directory is outdated.
pub(super) async fn observe(
    recovery: &Arc<Recovery>,
    peer: &MemberReport,
) -> Result<(), StartError> {
    let state = recovery.state();
    if state.ids.is_some_and(|(cluster_id, _)| cluster_id == peer.cluster_id) {
        recovery.served.observe(peer);
    }
    if state.phase == Phase::Serving
        || recovery.config.force_new_cluster
        || !repair::is_outdated(&recovery.report(), peer)
    {
        return Ok(());
    }
    let peer = peer.clone();
    let journal = move |recovery: &Recovery| {
        recovery.served.reload();
        recovery.update(|state| {
            if !state.stored.is_interrupted() && repair::is_outdated(&recovery.report(), &peer) {
                tracing::error!(
                    peer = peer.name,
                    "the data directory is an older copy, because a peer has seen this member serve \
                     later; setting it aside, to rejoin without it"
                );
                set_aside(state, "outdated", &*recovery.platform);
            }
            Ok(())
        })
    };
    recovery.blocking(journal).await
}

/// Returns why a member without data must not bootstrap the original cluster again. It might not find
/// out by itself: a restored cluster has a new ID, and peers reject a removed member's certificate.
fn must_rejoin(
    recovery: &Recovery,
    local: &MemberReport,
    peers: &[MemberReport],
) -> Option<String> {
    let config = &recovery.config;
    if peers.iter().any(|peer| repair::has_served(local, peer)) {
        return Some("its cluster has seen it run".to_owned());
    }
    if config.initial_cluster_state == ClusterState::Existing {
        return None;
    }
    if peers.iter().chain([local]).any(|it| it.restored_us > Some(0)) {
        return Some("its cluster was restored from a backup".to_owned());
    }
    let (_, id) = identity::initial_ids(config);
    let mut running = peers.iter().filter_map(|peer| peer.raft.as_ref());
    let has_left =
        running.any(|raft| raft.leader.is_some() && raft.members.iter().all(|it| it.id != id));
    (has_left && !config.is_initial_learner()).then(|| "its cluster has removed it".to_owned())
}

/// If the member would found a cluster, returns the members that it waits for. Any of them, even a
/// learner, may be all that is left of an existing one.
pub(super) fn first_start(recovery: &Recovery) -> Option<String> {
    let (state, peers, config) =
        (recovery.state(), recovery.known_peers(), recovery.reloaded.lock().clone());
    if state.ids.is_some()
        || state.start_without_remote
        || config.initial_cluster_state == ClusterState::Existing
        || peers.iter().any(|peer| peer.member_id != 0)
    {
        return None;
    }
    let mut silent: Vec<_> = recovery.other_members().map(|member| member.name).collect();
    silent.retain(|name| peers.iter().all(|it| it.name != *name));
    (!silent.is_empty()).then(|| {
        format!(
            "this member has no data, and starts a new cluster only once all members have confirmed \
             that there is none; start {}, or run 'tripod center start --without-remote'",
            silent.join(", ")
        )
    })
}

/// If the member has lost its data, returns what it waits for. Journals that it joins once it has a
/// new ID.
pub(super) async fn rejoin(recovery: &Arc<Recovery>) -> Option<String> {
    if recovery.state().ids.is_some() {
        return None;
    }
    let (local, peers) = (recovery.report(), recovery.reachable_peers());
    let known = recovery.state().stored.lost_data;
    let cause = known.clone().or_else(|| must_rejoin(recovery, &local, &recovery.known_peers()))?;
    if known.is_none() {
        // The peer that knows may be down at the next start.
        let cause = Some(cause.clone());
        let record = move |it: &Recovery| {
            it.update(|state| {
                state.stored.lost_data = cause;
                Ok::<_, StartError>(())
            })
        };
        if let Err(error) = recovery.blocking(record).await {
            return Some(format!("this member has no data: {}", super::api::describe(&error)));
        }
    }
    let reason = |next: &str| Some(format!("this member has no data, and {cause}; {next}"));
    let leader = match repair::check(recovery.layout.get().sites(), &local, &peers) {
        Ok(leader) if recovery.has_polled_all() => leader,
        result => return reason(&result.err().unwrap_or(Obstacle::NoQuorum).to_string()),
    };
    if let Some(id) = repair::new_entry(&local, leader, &peers) {
        let (epoch, ids) = (leader.epoch, (leader.cluster_id, id));
        let join = move |it: &Recovery| it.update(|state| actions::rejoin(state, epoch, ids));
        if let Err(error) = recovery.blocking(join).await {
            return reason(&error.1);
        }
    }
    reason("the leader is giving it a new ID; if this persists, run 'tripod center apply'")
}

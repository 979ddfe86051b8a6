//! Polls the other members' reports, and fences this member when one shows a newer epoch.
//!
//! Polls use the client port, because a fenced or waiting member has no peer port.

use std::{sync::Arc, time::Instant};

use tokio::{sync::watch, task::JoinSet};
use tripod_net::tls::Connector;

use super::{
    Recovery,
    api::describe,
    repair,
    state::{POLL_INTERVAL, State},
};
use crate::{
    centers::protocol::{MemberReport, RecoveryClient},
    config::{ClusterState, Config},
    server::StartError,
};

/// Runs one task per peer, and follows `reloads`, until the set is dropped.
pub(super) fn poll(
    recovery: &Arc<Recovery>,
    tls: Option<Arc<Connector>>,
    mut reloads: watch::Receiver<Option<Config>>,
) -> JoinSet<()> {
    let (recovery, mut task) = (Arc::clone(recovery), JoinSet::new());
    task.spawn(async move {
        loop {
            let mut polls = JoinSet::new();
            for peer in recovery.other_members() {
                let client = RecoveryClient::new(peer.client_url, tls.clone());
                polls.spawn(poll_peer(Arc::clone(&recovery), peer.name, client));
            }
            // The supervisor holds the sender.
            let Ok(()) = reloads.changed().await else { return };
            polls.shutdown().await;
            let Some(config) = reloads.borrow_and_update().clone() else { continue };
            recovery.reload(&config);
        }
    });
    task
}

/// Returns whether `peer` leads the cluster of `local`, and `local` is not in its membership.
fn leads_without(peer: &MemberReport, local: &tripod_raft::Config) -> bool {
    let mut members = peer.raft.iter().flat_map(|raft| &raft.members);
    peer.is_leader()
        && peer.cluster_id == local.cluster_id
        && members.all(|member| member.id != local.node_id)
}

async fn poll_peer(recovery: Arc<Recovery>, name: String, mut client: RecoveryClient) {
    loop {
        let started = Instant::now();
        let report = client.report(recovery.poll_timeout()).await;
        let round_trip = started.elapsed();
        if let Err(error) = &report {
            tracing::debug!(name, %error, "failed to fetch the report of a member");
        }
        let cluster = &recovery.config.initial_cluster_token;
        let report = report.ok().filter(|peer| peer.name == name && peer.cluster == *cluster);
        // A report is recorded only after its epoch, so the member cannot start in between.
        if let Some(peer) = &report {
            record_epoch(&recovery, peer).await;
            if let Err(error) = repair::observe(&recovery, peer).await {
                fail(&recovery, "persist that the data directory is outdated", error);
            }
        }
        let is_left_out =
            |peer: &&_| recovery.node().is_some_and(|node| leads_without(peer, node.config()));
        let leader = report.as_ref().filter(is_left_out).cloned();
        recovery
            .record_poll(&name, report.map(|report| (report, started + round_trip, round_trip)));
        if let Some((leader, node)) = leader.zip(recovery.node()) {
            node.stop_if_removed(leader.member_id, &leader.peer_urls).await;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn record_epoch(recovery: &Arc<Recovery>, peer: &MemberReport) {
    let mut state = recovery.state();
    let before = state.stored.clone();
    observe(&recovery.config, &mut state, peer);
    if state.stored == before {
        return;
    }
    let peer = peer.clone();
    let update = move |recovery: &Recovery| {
        recovery.update(|state| {
            observe(&recovery.config, state, &peer);
            Ok::<_, StartError>(())
        })
    };
    if let Err(error) = recovery.blocking(update).await {
        fail(recovery, "persist a newer epoch or primary site", error);
    }
}

/// Stops Raft, which must not continue even if the disk is failing.
fn fail(recovery: &Recovery, action: &str, error: StartError) {
    tracing::error!(error = describe(&error), "failed to {action}");
    if let Some(node) = recovery.node() {
        let source = std::io::Error::other(error);
        node.fail(&tripod_storage::Error::Io { action: action.into(), source });
    }
}

/// Updates the member's epochs and primary site from a peer's report.
fn observe(config: &Config, state: &mut State, peer: &MemberReport) {
    let restored_us = peer.restored_us.unwrap_or(state.stored.restored_us);
    let is_same_cluster = state.ids.is_some_and(|(cluster_id, _)| cluster_id == peer.cluster_id);
    if restored_us < state.stored.restored_us && !is_same_cluster {
        // A machine that returns with data from before the restore must not fence the new cluster.
        return;
    }
    if (is_same_cluster || state.ids.is_none()) && restored_us > state.stored.restored_us {
        // A restored cluster starts again with the manifest's primary site.
        (state.stored.restored_us, state.stored.primary) = (restored_us, Default::default());
    }
    if let Some(primary) = peer.primary.as_ref().filter(|it| **it > state.stored.primary)
        && restored_us == state.stored.restored_us
        // The promotion that has fenced this member must remain possible.
        && (primary.is_switching || !state.stored.promise.is_fenced())
    {
        state.stored.primary = primary.clone();
    }
    let promise = &mut state.stored.promise;
    promise.learn(peer.newest_epoch);
    match state.ids {
        _ if state.stored.pending.is_some() => {}
        Some((cluster_id, _)) if cluster_id == peer.cluster_id => {
            promise.epoch = promise.epoch.max(peer.epoch);
        }
        Some(_) => {}
        // It can only join, and only a running cluster that has added it.
        None if config.initial_cluster_state == ClusterState::Existing => {
            promise.epoch = promise.newest_epoch;
        }
        // It would bootstrap the original cluster, and may have lost a promise with its disk.
        None => promise.fenced_epoch = promise.fenced_epoch.max(peer.fenced_epoch),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newer_epoch_fences_every_member_that_could_serve_the_old_one() {
        let is_fenced = |ids, initial_cluster_state, newest_epoch| {
            let mut state = State { ids, ..State::default() };
            let (cluster_id, epoch, fenced_epoch) = (9, newest_epoch, 1);
            let peer = MemberReport {
                cluster_id,
                epoch,
                fenced_epoch,
                newest_epoch,
                ..Default::default()
            };
            observe(&Config { initial_cluster_state, ..Config::default() }, &mut state, &peer);
            state.stored.promise.is_fenced()
        };
        assert!(is_fenced(Some((8, 1)), ClusterState::Existing, 1), "the old cluster");
        assert!(!is_fenced(Some((9, 1)), ClusterState::New, 1), "the peer's cluster");
        assert!(!is_fenced(Some((8, 1)), ClusterState::New, 0), "the promotion has not started");
        assert!(is_fenced(None, ClusterState::New, 1), "a new machine at the lost site");
        assert!(is_fenced(None, ClusterState::New, 0), "a disk lost during the promotion");
        assert!(!is_fenced(None, ClusterState::Existing, 1), "a joining member");
    }
}

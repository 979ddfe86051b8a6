//! `--auto-join`: a member without data finds its place by itself, as a pod of a StatefulSet must.
//!
//! Unless it [founds the cluster](super::founding), it joins under an ID that has never been used, so it
//! cannot contradict a vote or an acknowledgment that it has forgotten.

use std::{collections::BTreeMap, fs, io};

use futures::future::join_all;
use tripod_raft::{ClusterInfo, JoinRequest, PeerTransport};

use super::{Dependencies, MEMBER_DIR, StartError, dirs, founding::is_new, identity, join::Joined};
use crate::config::{ClusterState, Config, member_id};

/// Where the data directory keeps the data from before the last removal.
const REMOVED_DIR: &str = "member.removed";

/// Asks every other member once. Returns the IDs under which this member has joined, or `None` if it
/// is to bootstrap. If neither is safe, the error has the answer of each.
pub(super) async fn attempt(
    config: &Config,
    transport: &dyn PeerTransport,
    dependencies: &Dependencies,
) -> Result<Option<Joined>, String> {
    let (cluster_id, _) = identity::initial_ids(config);
    let version = config.format_version_max;
    let others = config.initial_cluster.members().filter(|(name, _)| *name != config.name);
    let ask = async |(name, urls): (String, Vec<String>)| {
        (name, ClusterInfo::fetch_as(transport, &urls, version).await, urls)
    };
    let others =
        others.map(|(name, urls)| (name.to_owned(), urls.iter_strs().map(str::to_owned).collect()));
    let mut answers = join_all(others.map(ask)).await;
    let was_removed = config.data_dir.join(REMOVED_DIR).exists();
    if config.initial_cluster_state == ClusterState::New
        && !was_removed
        && answers.iter().all(|(_, info, _)| info.as_ref().is_ok_and(|it| is_new(it, cluster_id)))
    {
        tracing::info!("no member has data; bootstrapping a cluster");
        return Ok(None);
    }
    let peer_urls: Vec<String> =
        config.initial_advertise_peer_urls.iter_strs().map(str::to_owned).collect();
    // The leader may have joined after this member was configured.
    let known = answers
        .iter()
        .filter_map(|(_, info, _)| info.as_ref().ok())
        .flat_map(|it| it.members.values());
    let unlisted: BTreeMap<_, _> = known
        .filter(|it| !it.name.is_empty() && config.initial_cluster.peer_urls(&it.name).is_none())
        .map(|it| (it.name.clone(), it.peer_urls.clone()))
        .collect();
    answers.extend(join_all(unlisted.into_iter().map(ask)).await);
    let mut reasons = Vec::new();
    if was_removed {
        reasons.push("it was removed, so --initial-cluster must list a current member".to_owned());
    }
    for (name, info, urls) in answers {
        let reason = match info {
            Err(error) => error.to_string(),
            Ok(info) if is_new(&info, cluster_id) => "it has no data".to_owned(),
            Ok(info) if info.members.is_empty() => {
                "it has no data, and another --initial-cluster or token".to_owned()
            }
            Ok(_) => {
                let id = member_id::added_member_id(&peer_urls, dependencies.platform.random());
                let request = JoinRequest { id, peer_urls: peer_urls.clone() };
                match request
                    .send(
                        transport,
                        &urls,
                        version,
                        member_id::token_digest(&config.initial_cluster_token),
                    )
                    .await
                {
                    Ok(cluster_id) => {
                        tracing::info!(member_id = format!("{id:x}"), "joined under a new ID");
                        return Ok(Some(Joined { cluster_id, member_id: id }));
                    }
                    Err(error) if error.kind() == io::ErrorKind::Other => error.to_string(),
                    Err(error) => format!("{error} (does it have --auto-join?)"),
                }
            }
        };
        reasons.push(format!("{name}: {reason}"));
    }
    Err(reasons.join("; "))
}

/// Returns whether `error` reports the removal of a member that is still listed.
pub(super) fn may_rejoin(config: &Config, error: &StartError) -> bool {
    config.auto_join
        && error.is_removed()
        && config.initial_cluster.peer_urls(&config.name).is_some()
}

/// Moves the data of a removed member out of the way, in place of any from an earlier removal.
pub(super) async fn set_data_aside(config: &Config) -> Result<(), StartError> {
    let (from, to) = (config.data_dir.join(MEMBER_DIR), config.data_dir.join(REMOVED_DIR));
    tracing::warn!(to = %to.display(), "this member was removed; moving its data, to join again");
    let action = format!("move {} to {}", from.display(), to.display());
    let moved = async {
        let _lock = dirs::lock(&from).await?;
        if to.try_exists()? {
            fs::remove_dir_all(&to)?;
        }
        tripod_common::fs::rename_synced(&from, &to)
    };
    moved.await.map_err(|source| StartError::Io { action, source })
}

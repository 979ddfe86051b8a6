//! `--auto-join`: a member without data finds its place by itself, as a pod of a StatefulSet must.
//!
//! Invariants:
//! - it bootstraps only if every other listed member answers, has the same list, and knows of no
//!   member that has run. Silence proves nothing: the silent one may have the only copy of the data;
//! - otherwise it joins under an ID that has never been used, so it cannot contradict a vote or an
//!   acknowledgment that it has forgotten.

use std::{collections::BTreeMap, convert::Infallible, fs, io, sync::Arc, time::Duration};

use futures::{StreamExt as _, future::join_all, stream};
use tokio::{
    net::TcpListener,
    time::{Instant, sleep},
};
use tripod_raft::{ClusterInfo, JoinRequest, PeerTransport};

use super::{Dependencies, MEMBER_DIR, StartError, State, dirs, identity, join::Joined, peers};
use crate::{
    config::{ClusterState, Config, member_id},
    net::peer::{PeerListener, PeerSecurity},
};

/// Delay between attempts.
const RETRY_BACKOFF: Duration = Duration::from_millis(300);
/// Interval between log messages about the wait.
const LOG_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of peers that are answered at once.
const CONNECTIONS_MAX: usize = 64;
/// Where the data directory keeps the data from before the last removal.
const REMOVED_DIR: &str = "member.removed";

/// Returns the IDs under which this member has joined, or `None` if it is to bootstrap. Waits until
/// one of the two is safe, and reports why it waits.
pub(super) async fn first_start(
    config: &Config,
    transport: &dyn PeerTransport,
    tls: Option<&Arc<dyn PeerSecurity>>,
    dependencies: &Dependencies,
) -> Result<Option<Joined>, StartError> {
    let (cluster_id, _) = identity::initial_ids(config);
    let find = async {
        let mut next_log = Instant::now();
        loop {
            let reason = match attempt(config, transport, dependencies, cluster_id).await {
                Ok(joined) => return joined,
                Err(reason) => reason,
            };
            if Instant::now() >= next_log {
                next_log = Instant::now() + LOG_INTERVAL;
                tracing::warn!(
                    reason,
                    "this member has no data; waiting for a leader to join, or for all members \
                     to start without data"
                );
            }
            dependencies.state.send_replace(State::WaitingToJoin { reason });
            sleep(RETRY_BACKOFF).await;
        }
    };
    let listeners = peers::bind(config, tls)?;
    tokio::select! {
        joined = find => Ok(joined),
        Err(source) = report_empty(config, listeners, cluster_id) => {
            Err(StartError::Listen { url: config.listen_peer_urls.to_string(), source })
        }
    }
}

/// Asks every other member once. The error has the answer of each.
async fn attempt(
    config: &Config,
    transport: &dyn PeerTransport,
    dependencies: &Dependencies,
    cluster_id: u64,
) -> Result<Option<Joined>, String> {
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
                match request.send(transport, &urls, version).await {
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

/// Returns whether `info` is that of a peer that would bootstrap the cluster `cluster_id`, or has
/// begun to. A member publishes its name before it serves, so no write was acknowledged yet.
fn is_new(info: &ClusterInfo, cluster_id: u64) -> bool {
    info.cluster_id == cluster_id
        && info.removed.is_empty()
        && info.members.values().all(|member| member.name.is_empty())
}

/// Tells the peers that ask that this member has no data, until it is dropped.
async fn report_empty(
    config: &Config,
    listeners: Vec<PeerListener>,
    cluster_id: u64,
) -> io::Result<Infallible> {
    let mut incoming = Vec::new();
    for listener in listeners {
        // The configuration has no Unix sockets.
        let PeerListener::Tcp(listener, security) = listener else { continue };
        listener.set_nonblocking(true)?;
        let port = (TcpListener::from_std(listener)?, security);
        incoming.push(Box::pin(stream::unfold(port, |port| async move {
            Some(((port.0.accept().await, Arc::clone(&port.1)), port))
        })));
    }
    let info = &ClusterInfo { cluster_id, ..ClusterInfo::default() };
    stream::select_all(incoming)
        .for_each_concurrent(CONNECTIONS_MAX, |(accepted, security)| async move {
            let stream = match accepted {
                Ok((stream, _)) => stream,
                Err(error) => {
                    tracing::warn!(%error, "failed to accept peer connection");
                    return sleep(LOG_INTERVAL).await;
                }
            };
            // The peer reports a failure, and asks again.
            if let Ok((stream, _)) = security.accept(stream).await {
                let _ = info.serve(stream, config.format_version_max).await;
            }
        })
        .await;
    std::future::pending().await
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
        crate::fs::rename_synced(&from, &to)
    };
    moved.await.map_err(|source| StartError::Io { action, source })
}

//! Publishes a member's name and URLs to the cluster at startup.

use std::time::Duration;

use tripod_storage::command::Command;

use super::{Member, StartError};
use crate::config::Config;

/// Delay between publish attempts.
const RETRY_BACKOFF: Duration = Duration::from_millis(200);
/// Polling interval while waiting for the first log entry.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Replicates this member's name and URLs, waiting indefinitely for a quorum.
pub(super) async fn publish(member: &Member, config: &Config) -> Result<(), StartError> {
    let (node, member_id) = (&member.node, member.client.identity().member_id);
    let attributes = Command::MemberAttributes {
        member_id,
        name: config.name.clone(),
        client_urls: config.advertise_client_urls.iter_strs().map(str::to_owned).collect(),
    };
    // A member with a published name must have a log entry. The check for lost data before voting
    // relies on this.
    while node.status().last_log_index == 0 && !node.is_stopped() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    retry(member, || node.propose(attributes.clone())).await?;
    // The cluster works with either scheme, so the next start continues after a crash.
    let stored = node.status().members.remove(&member_id).unwrap_or_default().peer.peer_urls;
    if config.requires_peer_tls && stored.iter().any(|url| url.starts_with("http://")) {
        let urls = || config.initial_advertise_peer_urls.iter_strs().map(str::to_owned).collect();
        retry(member, || node.update_urls(member_id, urls())).await?;
    }
    // Same message as etcd, because scripts wait for it.
    tracing::info!(name = config.name, "published local member to cluster through raft");
    Ok(())
}

/// Repeats `change` until it succeeds or the member stops.
pub(super) async fn retry<T, E: std::fmt::Display, F: Future<Output = Result<T, E>>>(
    member: &Member,
    change: impl Fn() -> F,
) -> Result<(), StartError> {
    loop {
        match change().await {
            Ok(_) => return Ok(()),
            Err(error) if member.node.is_stopped() => {
                tracing::error!(%error, "stopped while waiting for a quorum");
                let reason = member.failed.borrow().clone();
                return Err(reason.map_or(StartError::Stopped, StartError::Failed));
            }
            Err(error) => tracing::warn!(%error, "waiting for a quorum of members"),
        }
        tokio::time::sleep(RETRY_BACKOFF).await;
    }
}

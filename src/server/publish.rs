//! Publishes a member's name and client URLs to the cluster at startup.

use std::time::Duration;

use tripod_storage::command::Command;

use super::{Member, StartError};
use crate::config::Config;

/// Delay between publish attempts.
const RETRY_BACKOFF: Duration = Duration::from_millis(200);
/// Polling interval while waiting for the first log entry.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Replicates this member's name and client URLs, waiting indefinitely for a quorum.
pub(super) async fn publish(member: &Member, config: &Config) -> Result<(), StartError> {
    let command = Command::MemberAttributes {
        member_id: member.client.identity().member_id,
        name: config.name.clone(),
        client_urls: config.advertise_client_urls.iter_strs().map(str::to_owned).collect(),
    };
    // A member with a published name must have a log entry. The check for lost data before voting
    // relies on this.
    while member.node.status().last_log_index == 0 && !member.node.is_stopped() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    loop {
        match member.node.propose(command.clone()).await {
            Ok(_) => {
                // Same message as etcd, because scripts wait for it.
                tracing::info!(
                    name = config.name,
                    "published local member to cluster through raft"
                );
                return Ok(());
            }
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

//! What a member tells the others at its start: its name and client URLs.

use std::time::Duration;

use tripod_storage::command::Command;

use super::{Member, StartError};
use crate::config::Config;

/// Pause between attempts to publish this member's name and client URLs.
const RETRY_BACKOFF: Duration = Duration::from_millis(200);
/// Pause between looks for the first entry of the log.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Replicates this member's name and client URLs; waits for a quorum for as long as it takes.
pub(super) async fn publish(member: &Member, config: &Config) -> Result<(), StartError> {
    let command = Command::MemberAttributes {
        member_id: member.client.identity().member_id,
        name: config.name.clone(),
        client_urls: config.advertise_client_urls.iter_strs().map(str::to_owned).collect(),
    };
    // Whoever is known by name has an entry: votes depend on it.
    while member.node.status().last_log_index == 0 && !member.node.is_stopped() {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    loop {
        match member.node.propose(command.clone()).await {
            Ok(_) => {
                // etcd's words: scripts wait for them.
                tracing::info!(
                    name = config.name,
                    "published local member to cluster through raft"
                );
                return Ok(());
            }
            Err(error) if member.node.is_stopped() => {
                tracing::error!(%error, "stopped before a quorum was there");
                let reason = member.failed.borrow().clone();
                return Err(reason.map_or(StartError::Stopped, StartError::Failed));
            }
            Err(error) => tracing::warn!(%error, "waiting for a quorum of members"),
        }
        tokio::time::sleep(RETRY_BACKOFF).await;
    }
}

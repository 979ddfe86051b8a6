//! Publishes this member's center and site when they differ from the membership.

use std::time::Duration;

use tripod_raft::RaftNode;

/// Interval between membership checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Retries until the membership has this center and site for the member, or the member stops. Does
/// nothing if they already match.
pub(super) async fn publish(node: RaftNode, member_id: u64, center: String, site: String) {
    let mut has_logged = false;
    while !node.is_stopped() {
        let current = node.status().members.get(&member_id).map(|member| member.peer.clone());
        if let Some(peer) = current {
            if peer.center == center && peer.site == site {
                return;
            }
            match node.set_location(member_id, center.clone(), site.clone()).await {
                Ok(()) => {
                    tracing::info!(%center, %site, "published member location")
                }
                // Another change is in progress, or there is no leader yet.
                Err(error) if has_logged => tracing::debug!(%error, "failed to publish location"),
                Err(error) => {
                    has_logged = true;
                    tracing::info!(%error, "failed to publish location; retrying");
                }
            }
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

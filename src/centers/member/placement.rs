//! Publishes this member's center and site when they differ from the membership.

use std::time::Duration;

use tripod_raft::RaftNode;

/// Interval between membership checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Keeps this center and site in the membership until the member stops. A match is not final,
/// because a new leader may discard the uncommitted change that made it.
pub(super) async fn publish(node: RaftNode, member_id: u64, center: String, site: String) {
    let mut has_logged = false;
    while !node.is_stopped() {
        let current = node.status().members.get(&member_id).map(|member| member.peer.clone());
        if current.is_some_and(|peer| peer.center != center || peer.site != site) {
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

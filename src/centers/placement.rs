//! Where a member stands: the cluster is told when its configuration says something new.

use std::time::Duration;

use tripod_raft::RaftNode;

/// Time between looks at what the cluster knows.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Keeps at it until the membership has this center and site for the member, or the member stops.
/// Costs nothing where it has them already.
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
                    tracing::info!(%center, %site, "the cluster knows where this member stands")
                }
                // Another change is under way, or nobody leads yet.
                Err(error) if has_logged => tracing::debug!(%error, "placement not told yet"),
                Err(error) => {
                    has_logged = true;
                    tracing::info!(%error, "placement not told yet, trying again");
                }
            }
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

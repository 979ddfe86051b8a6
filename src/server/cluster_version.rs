//! Raises the cluster version once every member supports a higher one.

use std::time::Duration;

use tripod_raft::RaftNode;

/// Interval between checks of the members' versions.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Runs until the cluster version is the highest that this member supports, or the member stops.
pub(super) async fn run(node: RaftNode) {
    while !node.is_stopped() && node.cluster_version() < node.config().format_version_max {
        tokio::time::sleep(CHECK_INTERVAL).await;
        try_raise(&node).await;
    }
}

/// Makes one attempt. Has no effect unless this member is the leader.
pub(super) async fn try_raise(node: &RaftNode) {
    if let Err(error) = node.raise_cluster_version().await {
        tracing::info!(%error, "failed to raise the cluster version; retrying");
    }
}

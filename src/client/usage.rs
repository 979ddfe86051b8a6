//! How close a member is to the limits that grow with its stored state, other than the quota.

use tripod_raft::RaftNode;
use tripod_storage::auth::AUTH_BYTES_MAX;

use crate::centers::recovery::USAGE_PERCENT_MAX;

/// Returns the label of each limit, as in the count of rejections, and the percentage that is in use.
/// Cost: O(users, grants and permissions).
pub(crate) fn limit_usage(node: &RaftNode, leases_max: usize) -> [(&'static str, u64); 2] {
    let state = node.state().read();
    let percent =
        |used: usize, max: usize| (100 * used as u64).checked_div(max as u64).unwrap_or(0);
    [
        ("auth_size", percent(state.auth_bytes(), AUTH_BYTES_MAX)),
        ("lease_count", percent(state.leases_count(), leases_max)),
    ]
}

/// Returns the part of [`limit_usage`] that calls for a warning.
pub(crate) fn near_limits(node: &RaftNode, leases_max: usize) -> Vec<(String, u64)> {
    let near = limit_usage(node, leases_max).into_iter().filter(|it| it.1 >= USAGE_PERCENT_MAX);
    near.map(|(label, percent)| (label.to_owned(), percent)).collect()
}

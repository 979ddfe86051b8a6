//! Node and pod counts per center.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Node;

use crate::{cache::WatchCache, conditions::is_node_ready, object::ZONE_LABEL};

/// Node and pod counts of one center.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CenterStats {
    /// Number of ready nodes.
    pub nodes: u32,
    /// Number of active pods on the center's nodes, regardless of readiness.
    pub pods: u32,
}

/// Returns the counts of every center that has nodes. Nodes without a zone label are counted under
/// the empty name. Cost: O(nodes).
#[must_use]
pub fn center_stats(cache: &WatchCache) -> BTreeMap<String, CenterStats> {
    let mut centers: BTreeMap<String, CenterStats> = BTreeMap::new();
    for (node, pods) in cache.try_nodes().unwrap_or_default() {
        let stats =
            centers.entry(node.label(ZONE_LABEL).unwrap_or_default().to_owned()).or_default();
        stats.nodes += u32::from(node.typed::<Node>().is_some_and(|node| is_node_ready(&node)));
        stats.pods += pods;
    }
    centers
}

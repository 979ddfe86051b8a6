//! Node and pod counts per center.

use std::collections::BTreeMap;

use tripod_kube_api::meta::is_condition_true;

use crate::{
    cache::WatchCache,
    object::ZONE_LABEL,
    resources::{nodes, pods},
};

/// Node and pod counts of one center.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CenterStats {
    /// Number of ready nodes.
    pub nodes: u32,
    /// Number of active pods on the center's nodes, regardless of readiness.
    pub pods: u32,
}

/// Returns the counts of every center that has nodes. Nodes without a zone label are counted under
/// the empty name.
#[must_use]
pub fn center_stats(cache: &WatchCache) -> BTreeMap<String, CenterStats> {
    let mut centers: BTreeMap<String, CenterStats> = BTreeMap::new();
    let mut center_by_node = BTreeMap::new();
    for node in cache.objects(nodes(), "") {
        let center = node.label(ZONE_LABEL).unwrap_or_default().to_owned();
        centers.entry(center.clone()).or_default().nodes +=
            u32::from(is_condition_true(&node.value(), "Ready"));
        center_by_node.insert(node.key.name.to_string(), center);
    }
    for pod in cache.objects(pods(), "") {
        let center = center_by_node.get(&*pod.pod().node).filter(|_| !pod.is_terminating);
        if let Some(stats) = center.and_then(|center| centers.get_mut(center)) {
            stats.pods += u32::from(!pod.pod().phase.is_terminal());
        }
    }
    centers
}

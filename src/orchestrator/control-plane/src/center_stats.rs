//! How much runs in which center.

use std::collections::BTreeMap;

use tripod_kube_api::meta::is_condition_true;

use crate::{
    cache::WatchCache,
    object::ZONE_LABEL,
    resources::{nodes, pods},
};

/// What runs in one center.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CenterStats {
    /// Nodes that are ready.
    pub nodes: u32,
    /// Pods that run on its nodes, ready ones or not.
    pub pods: u32,
}

/// Every center that has nodes, by its name; empty for nodes that do not say where they stand.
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

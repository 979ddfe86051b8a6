//! How much runs in which center.

use std::collections::BTreeMap;

use tripod_kube_api::meta::is_true;

use crate::{
    cache::Hub,
    object::ZONE,
    resources::{nodes, pods},
};

/// What runs in one center.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Census {
    /// Nodes that are ready.
    pub nodes: u32,
    /// Pods that run on its nodes, ready ones or not.
    pub pods: u32,
}

/// Every center that has nodes, by its name; empty for nodes that do not say where they stand.
#[must_use]
pub fn census(hub: &Hub) -> BTreeMap<String, Census> {
    let mut centers: BTreeMap<String, Census> = BTreeMap::new();
    let mut of_node = BTreeMap::new();
    for node in hub.objects(nodes(), "") {
        let center = node.label(ZONE).unwrap_or_default().to_owned();
        centers.entry(center.clone()).or_default().nodes +=
            u32::from(is_true(&node.value(), "Ready"));
        of_node.insert(node.key.name.to_string(), center);
    }
    for pod in hub.objects(pods(), "") {
        let center = of_node.get(&*pod.pod().node).filter(|_| !pod.is_terminating);
        if let Some(known) = center.and_then(|center| centers.get_mut(center)) {
            known.pods += u32::from(!pod.pod().phase.has_ended());
        }
    }
    centers
}

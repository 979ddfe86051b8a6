//! Allocates a pod CIDR to every node that is not simulated.

use std::collections::BTreeSet;

use serde_json::json;
use tripod_kube_api::meta::{child_object_mut, text};

use crate::{
    cache::{Change, snapshot::Snapshot},
    object::{Key, Object},
    resources::nodes,
    runtime::controller::{Controller, Now, Plan, Write, key_if_kind},
    settings::Subnet,
    sim,
};

/// Prefix length of a node's pod CIDR, which gives 254 addresses.
const NODE_CIDR_MASK_SIZE: u8 = 24;

#[derive(Debug)]
pub(super) struct PodCidrAllocator {
    pub(super) pods: Subnet,
    pub(super) services: Subnet,
}

/// Node annotations that pass the cluster-wide pod and service CIDRs to the agent.
const CLUSTER_CIDR_ANNOTATIONS: [&str; 2] = ["tripod.io/pod-network", "tripod.io/service-network"];

impl Controller for PodCidrAllocator {
    fn name(&self) -> &'static str {
        "pod-cidr-allocator"
    }

    /// All nodes share one key, which serializes allocations.
    fn keys_to_reconcile(&self, change: &Change, _snapshot: &Snapshot) -> Vec<Key> {
        key_if_kind(change, nodes()).map(|_| Key::new("", "all")).into_iter().collect()
    }

    fn reconcile(&mut self, _key: &Key, snapshot: &Snapshot, _now: Now) -> Plan {
        let all_nodes: Vec<_> = snapshot.all(nodes()).map(|node| (node, node.value())).collect();
        let allocated: BTreeSet<&str> =
            all_nodes.iter().map(|(_, value)| text(value, "spec.podCIDR")).collect();
        let cidrs = (0..)
            .map_while(|index| self.pods.subnet(NODE_CIDR_MASK_SIZE, index))
            .map(|cidr| cidr.to_string());
        let mut free = cidrs.filter(|cidr| !allocated.contains(cidr.as_str()));
        let mut plan = Plan::default();
        let is_real = |node: &Object| !node.is_terminating && node.label(sim::LABEL).is_none();
        for (node, value) in all_nodes.iter().filter(|(node, _)| is_real(node)) {
            let mut changed = value.clone();
            if text(value, "spec.podCIDR").is_empty() {
                let Some(cidr) = free.next() else { continue };
                changed["spec"]["podCIDR"] = cidr.clone().into();
                changed["spec"]["podCIDRs"] = json!([cidr]);
            }
            let annotations = child_object_mut(&mut changed["metadata"], "annotations");
            for (name, cluster_cidr) in
                CLUSTER_CIDR_ANNOTATIONS.into_iter().zip([self.pods, self.services])
            {
                annotations.insert(name.to_owned(), cluster_cidr.to_string().into());
            }
            if changed != *value {
                plan.writes.push(Write::update(node, changed));
            }
        }
        plan
    }
}

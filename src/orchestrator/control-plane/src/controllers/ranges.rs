//! Every real node gets a range of pod addresses of its own.

use std::collections::BTreeSet;

use serde_json::json;
use tripod_kube_api::meta::{inner, text};

use crate::{
    cache::{Change, snapshot::World},
    object::{Key, Object},
    resources::nodes,
    runtime::controller::{Controller, Now, Plan, Write, own},
    settings::Subnet,
    sim,
};

/// Addresses of one node's pods: 254.
const BITS: u8 = 24;

/// See the module.
#[derive(Debug)]
pub(super) struct Ranges {
    pub(super) pods: Subnet,
    pub(super) services: Subnet,
}

/// Where a node finds the whole ranges, of which it knows a part only.
const NETWORKS: [&str; 2] = ["tripod.io/pod-network", "tripod.io/service-network"];

impl Controller for Ranges {
    fn name(&self) -> &'static str {
        "range-controller"
    }

    /// One key for all nodes: two that come at once are looked at together, or one after the other is written.
    fn touched(&self, change: &Change, _world: &World) -> Vec<Key> {
        own(change, nodes()).map(|_| Key::new("", "all")).into_iter().collect()
    }

    fn reconcile(&self, _key: &Key, world: &World, _now: Now) -> Plan {
        let all: Vec<_> = world.all(nodes()).map(|node| (node, node.value())).collect();
        let taken: BTreeSet<&str> =
            all.iter().map(|(_, value)| text(value, "spec.podCIDR")).collect();
        let parts =
            (0..).map_while(|place| self.pods.part(BITS, place)).map(|part| part.to_string());
        let mut free = parts.filter(|part| !taken.contains(part.as_str()));
        let mut plan = Plan::default();
        let is_real = |node: &Object| !node.is_terminating && node.label(sim::LABEL).is_none();
        for (node, value) in all.iter().filter(|(node, _)| is_real(node)) {
            let mut changed = value.clone();
            if text(value, "spec.podCIDR").is_empty() {
                let Some(range) = free.next() else { continue };
                changed["spec"]["podCIDR"] = range.clone().into();
                changed["spec"]["podCIDRs"] = json!([range]);
            }
            let annotations = inner(&mut changed["metadata"], "annotations");
            for (name, whole) in NETWORKS.into_iter().zip([self.pods, self.services]) {
                annotations.insert(name.to_owned(), whole.to_string().into());
            }
            if changed != *value {
                plan.writes.push(Write::update(node, changed));
            }
        }
        plan
    }
}

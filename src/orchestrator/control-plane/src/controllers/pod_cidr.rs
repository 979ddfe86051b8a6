//! Allocates a pod CIDR to every node that is not simulated.

use std::{
    collections::{BTreeSet, HashMap},
    ops::Range,
    sync::Arc,
};

use ipnet::Ipv4Net;
use k8s_openapi::api::core::v1::Node;

use crate::{
    cache::{Change, snapshot::Snapshot},
    object::Key,
    runtime::controller::{Controller, Now, Plan, Watches},
    settings::{NODE_CIDR_MASK_SIZE, Settings, Subnet},
    sim,
};

const BLOCK_SIZE: u32 = 1 << (32 - NODE_CIDR_MASK_SIZE);
/// Node annotations that pass the cluster-wide pod and service CIDRs to the agent.
const CLUSTER_CIDR_ANNOTATIONS: [&str; 2] = ["tripod.io/pod-network", "tripod.io/service-network"];
/// The Node annotation with which an agent that registers again asks for the block that its pods use.
const REQUEST_ANNOTATION: &str = "tripod.io/requested-pod-cidr";

/// Hands out the block that a node requests if it is free, and otherwise the lowest free one.
#[derive(Debug)]
pub(super) struct PodCidrAllocator {
    pods: Subnet,
    services: Subnet,
    /// The number of nodes that use each block. A bitmap would not do, because nodes can be created
    /// with any CIDR, and these may overlap. Blocks beyond the end are free.
    users: Vec<u32>,
    /// No block below this one is free.
    first_free: usize,
    /// The blocks of each node, including an allocation that is still being written.
    blocks: HashMap<Arc<str>, Range<usize>>,
    /// Nodes for which no block was free.
    waiting: BTreeSet<Key>,
}

fn pod_cidr(node: &Node) -> Option<&str> {
    node.spec.as_ref()?.pod_cidr.as_deref().filter(|cidr| !cidr.is_empty())
}

impl PodCidrAllocator {
    pub(super) fn new(settings: &Settings) -> Self {
        Self {
            pods: settings.pods,
            services: settings.services,
            users: Vec::new(),
            first_free: 0,
            blocks: HashMap::new(),
            waiting: BTreeSet::new(),
        }
    }

    /// Returns the blocks that overlap `cidr`.
    fn blocks_of(&self, cidr: &str) -> Range<usize> {
        let Ok(cidr) = cidr.parse::<Ipv4Net>() else { return 0..0 };
        let (start, end) = (self.pods.nth(0), self.pods.nth(self.pods.size() - 1));
        let (first, last) = (cidr.network().max(start), cidr.broadcast().min(end));
        if first > last {
            return 0..0;
        }
        let [first, last] =
            [first, last].map(|ip| ((ip.to_bits() - start.to_bits()) / BLOCK_SIZE) as usize);
        first..last + 1
    }

    /// Replaces the blocks of a node.
    fn assign(&mut self, node: &Arc<str>, blocks: Range<usize>) {
        if self.blocks.get(node) == Some(&blocks) {
            return;
        }
        if let Some(old) = self.blocks.remove(node) {
            self.first_free = self.first_free.min(old.start);
            self.users[old].iter_mut().for_each(|users| *users -= 1);
        }
        if !blocks.is_empty() {
            self.users.resize(self.users.len().max(blocks.end), 0);
            self.users[blocks.clone()].iter_mut().for_each(|users| *users += 1);
            self.blocks.insert(Arc::clone(node), blocks);
        }
    }

    /// Returns the lowest free block, which is at `first_free`.
    fn find_free(&mut self) -> Option<Subnet> {
        while self.users.get(self.first_free).is_some_and(|users| *users > 0) {
            self.first_free += 1;
        }
        self.pods.subnet(NODE_CIDR_MASK_SIZE, u32::try_from(self.first_free).ok()?)
    }

    fn allocate(&mut self, node: &Arc<str>, requested: &str) -> Option<Subnet> {
        // An earlier allocation was not written, and its block may have been taken since.
        self.assign(node, 0..0);
        let blocks = self.blocks_of(requested);
        if blocks.len() == 1 && self.users.get(blocks.start).is_none_or(|users| *users == 0) {
            let cidr = self.pods.subnet(NODE_CIDR_MASK_SIZE, u32::try_from(blocks.start).ok()?);
            self.assign(node, blocks);
            return cidr;
        }
        let cidr = self.find_free()?;
        self.assign(node, self.first_free..self.first_free + 1);
        Some(cidr)
    }

    /// Returns a waiting node if there is a block for it. Once served, it wakes the next.
    fn next_waiting(&mut self) -> Option<Key> {
        let next = self.waiting.first()?.clone();
        self.find_free().map(|_| next)
    }
}

impl Controller for PodCidrAllocator {
    fn name(&self) -> &'static str {
        "pod-cidr-allocator"
    }

    fn watches(&self) -> Watches {
        Watches::new().observes::<Node>()
    }

    fn observe(&mut self, change: &Change, _snapshot: &Snapshot) -> Vec<Key> {
        let key = &change.object().key;
        let node = change.new.as_ref().and_then(|node| node.typed::<Node>());
        match node.as_deref().and_then(pod_cidr) {
            Some(cidr) => self.assign(&key.name, self.blocks_of(cidr)),
            None if change.new.is_none() => self.assign(&key.name, 0..0),
            None => {}
        }
        // Reconciling the node adds it again if it still has to wait.
        self.waiting.remove(key);
        self.next_waiting().into_iter().chain([key.clone()]).collect()
    }

    fn reset(&mut self) {
        (self.users, self.first_free, self.blocks, self.waiting) = Default::default();
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, _now: Now) -> Plan {
        let mut plan = Plan::default();
        self.waiting.remove(key);
        let node = snapshot.lister::<Node>().get(key).filter(|node| {
            !node.object().is_terminating && node.object().label(sim::LABEL).is_none()
        });
        let Some(node) = node else { return plan };
        let mut cidr = None;
        if pod_cidr(&node).is_none() {
            let annotations = node.metadata.annotations.as_ref();
            let requested = annotations.and_then(|all| all.get(REQUEST_ANNOTATION));
            cidr = self
                .allocate(&key.name, requested.map_or("", String::as_str))
                .map(|cidr| cidr.to_string());
            if cidr.is_none() {
                self.waiting.insert(key.clone());
                let message = format!(
                    "failed to allocate a pod CIDR: all {} /{NODE_CIDR_MASK_SIZE} blocks of {} are \
                     in use; delete unused nodes, or restart the members with a larger --pod-network",
                    self.pods.size() / BLOCK_SIZE,
                    self.pods
                );
                plan.event(node.warning_event(self.name(), "CIDRNotAvailable", message));
                return plan;
            }
        }
        let values = [self.pods, self.services].map(|cidr| cidr.to_string());
        let annotations = CLUSTER_CIDR_ANNOTATIONS.map(str::to_owned).into_iter().zip(values);
        plan.push(node.update(|node| {
            node.metadata.annotations.get_or_insert_default().extend(annotations);
            if let Some(cidr) = cidr {
                let spec = node.spec.get_or_insert_default();
                (spec.pod_cidrs, spec.pod_cidr) = (Some(vec![cidr.clone()]), Some(cidr));
            }
        }));
        plan
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::{resources::nodes, runtime::controller::Write, testing::TestCluster};

    fn cluster(pod_network: &str) -> TestCluster {
        let settings = Settings { pods: pod_network.parse().unwrap(), ..Settings::default() };
        TestCluster::new(vec![Box::new(PodCidrAllocator::new(&settings))])
    }

    fn add(cluster: &mut TestCluster, name: &str, spec: Value) {
        cluster.create(nodes(), "", json!({ "metadata": { "name": name }, "spec": spec }));
    }

    fn cidrs(cluster: &TestCluster) -> Vec<String> {
        let all = cluster.snapshot.lister::<Node>().all();
        all.map(|node| pod_cidr(&node).unwrap_or_default().to_owned()).collect()
    }

    #[test]
    fn exhaustion_is_reported_and_ends_when_nodes_are_deleted() {
        let mut cluster = cluster("10.0.0.0/22");
        add(&mut cluster, "a", json!({ "podCIDR": "10.0.0.0/23" }));
        add(&mut cluster, "b", json!({ "podCIDR": "10.0.1.128/25" }));
        add(&mut cluster, "c", json!({ "podCIDR": "192.168.0.0/24" }));
        for name in ["d", "e", "f", "g", "h"] {
            add(&mut cluster, name, json!({}));
        }
        cluster.restart();
        let mut events = String::new();
        while let Some((_, plan)) = cluster.reconcile_next(0) {
            events += &format!("{:?}", plan.events);
            plan.writes.into_iter().for_each(|write| cluster.write(write).unwrap());
        }
        assert_eq!(cidrs(&cluster)[3..], ["10.0.2.0/24", "10.0.3.0/24", "", "", ""]);
        assert!(
            events.contains("CIDRNotAvailable") && events.contains("all 4 /24 blocks"),
            "{events}"
        );
        for name in ["a", "d"] {
            let node = cluster.snapshot.get(nodes(), &Key::new("", name)).unwrap().clone();
            cluster.write(Write::delete(&node)).unwrap();
        }
        cluster.run_until_idle();
        // Node b still uses a part of 10.0.1.0/24.
        assert_eq!(cidrs(&cluster)[2..], ["10.0.3.0/24", "10.0.0.0/24", "10.0.2.0/24", ""]);
    }

    #[test]
    fn grants_a_requested_cidr_to_only_one_node_before_any_is_written() {
        let mut allocator = PodCidrAllocator::new(&Settings::default());
        for (node, requested, granted) in [
            ("a", "10.244.7.0/24", "10.244.7.0/24"),
            ("b", "10.244.7.0/24", "10.244.0.0/24"),
            ("c", "10.244.0.0/24", "10.244.1.0/24"),
            ("d", "10.244.8.0/23", "10.244.2.0/24"),
            ("e", "10.96.0.0/24", "10.244.3.0/24"),
        ] {
            assert_eq!(allocator.allocate(&node.into(), requested).unwrap().to_string(), granted);
        }
    }

    #[test]
    fn allocates_distinct_cidrs_to_5000_nodes_before_any_is_written() {
        let settings = Settings { pods: "10.128.0.0/11".parse().unwrap(), ..Settings::default() };
        let mut allocator = PodCidrAllocator::new(&settings);
        let allocate =
            |index: u32| allocator.allocate(&index.to_string().into(), "").unwrap().to_string();
        assert_eq!((0..5000).map(allocate).collect::<BTreeSet<_>>().len(), 5000);
    }
}

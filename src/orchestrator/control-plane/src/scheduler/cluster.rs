//! The scheduler's incremental state: nodes, the pods placed on them, and indexes over both.
//!
//! A pod is *placed* if it is bound, assumed (its binding is being written) or nominated (it waits
//! for its victims to terminate).
//!
//! Invariant: the state depends only on the current nodes, namespaces and placements, not on the
//! order in which they arrived. No change costs more than the pods of one node.

use std::{
    cell::Cell,
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use k8s_openapi::api::core::v1::Pod;
use slab::Slab;

use super::{
    counts::{AntiAffinityIndex, Counters, Counts},
    filter::NAME_FIELD,
    nodes::{NodeId, NodeInfo, NodeSpec, PodId, Usage, add_to},
    terms::{
        AntiAffinityTerm, Namespaces, PodMatcher, Query, Rule, anti_affinity_terms, bucket,
        buckets, hash, pod_buckets,
    },
};
use crate::object::{Key, Object};

/// Nodes in the pseudo-random order in which they are sampled.
pub(super) type NodeRing = BTreeSet<(u64, NodeId)>;

/// A pod on a node.
#[derive(Debug)]
struct Placement {
    pod: Arc<Object>,
    node: NodeId,
    anti_affinity: Box<[Arc<AntiAffinityTerm>]>,
}

/// Where the pods of one controller are, not counting terminating ones.
#[derive(Debug, Default)]
pub(super) struct Siblings {
    pub(super) zones: Counts,
    pub(super) nodes: BTreeMap<NodeId, i128>,
}

/// The effect of [`Cluster::place`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Placed {
    Added,
    /// The pod was already placed, but on another node or with other labels, requests or state.
    Changed,
    Unchanged,
}

/// Locates the counts of a [`Rule`].
#[derive(Clone, Copy, Debug)]
pub(super) struct RuleCounts {
    counter: usize,
    /// Number of domains with an eligible node. Only set for `DoNotSchedule` constraints.
    pub(super) domain_count: usize,
}

/// All nodes and placed pods.
#[derive(Debug, Default)]
pub(super) struct Cluster {
    nodes: Slab<NodeInfo>,
    node_ids: HashMap<Arc<str>, NodeId>,
    /// Existing nodes by zone and label. The name counts as a label.
    rings: HashMap<u64, NodeRing>,
    /// Number of existing nodes by zone.
    zones: Counts,
    pods: Slab<Placement>,
    pod_ids: HashMap<Key, PodId>,
    /// Placed pods by namespace and label. One flat set, because tenants choose the labels, and a
    /// set per label would take many times their size.
    pod_index: BTreeSet<(u64, PodId)>,
    /// Number of placed pods by priority.
    priorities: BTreeMap<i64, i128>,
    /// By controller UID.
    siblings: HashMap<Box<str>, Siblings>,
    /// Number of placed pods by claim and node.
    claim_users: BTreeMap<(Key, NodeId), i128>,
    /// Free volumes that were chosen for a claim, while the binding is in progress.
    pub(super) reserved_volumes: HashMap<Key, Key>,
    pub(super) namespaces: Namespaces,
    pub(super) anti_affinity: AntiAffinityIndex,
    pod_counters: Counters,
    /// Counts of eligible nodes, for queries without matchers.
    node_counters: Counters,
    /// Total work so far. One unit is about one requirement evaluated for one pod or node.
    work: Cell<u64>,
}

/// Adds `item` to a bucket if `sign` is positive, or removes it and any empty bucket.
fn update_index<T: Ord>(index: &mut HashMap<u64, BTreeSet<T>>, bucket: u64, item: T, sign: i64) {
    let items = index.entry(bucket).or_default();
    if sign > 0 {
        items.insert(item);
    } else {
        items.remove(&item);
    }
    if items.is_empty() {
        index.remove(&bucket);
    }
}

impl Cluster {
    pub(super) fn charge(&self, work: usize) {
        self.work.set(self.work.get() + work as u64);
    }

    pub(super) fn work(&self) -> u64 {
        self.work.get()
    }

    pub(super) fn node(&self, id: NodeId) -> &NodeInfo {
        &self.nodes[id]
    }

    pub(super) fn node_id(&self, name: &str) -> Option<NodeId> {
        self.node_ids.get(name).copied()
    }

    /// Returns the nodes that exist.
    pub(super) fn nodes(&self) -> impl Iterator<Item = (&NodeInfo, &NodeSpec)> {
        self.nodes.iter().filter_map(|(_, node)| Some((node, node.spec.as_ref()?)))
    }

    /// Returns the zones that have nodes. Nodes without a zone label are in the empty one.
    pub(super) fn zones(&self) -> impl ExactSizeIterator<Item = &str> {
        self.zones.domains()
    }

    /// Returns the nodes of `zone` that have `label`, or all of its nodes.
    pub(super) fn ring(&self, zone: &str, label: Option<(&str, &str)>) -> Option<&NodeRing> {
        self.charge(1);
        self.rings.get(&bucket(zone, label))
    }

    pub(super) fn pods_on(&self, node: &NodeInfo) -> Vec<&Arc<Object>> {
        node.pods.iter().map(|id| &self.pods[*id].pod).collect()
    }

    /// Returns whether this very pod, and not a namesake, is placed on `node`.
    pub(super) fn is_placed_on(&self, pod: &Object, node: &str) -> bool {
        let placement = self.pod_ids.get(&pod.key).map(|id| &self.pods[*id]);
        placement.is_some_and(|at| at.pod.uid == pod.uid && *self.nodes[at.node].name == *node)
    }

    pub(super) fn siblings(&self, pod: &Object) -> Option<&Siblings> {
        self.siblings.get(&pod.controller()?.uid)
    }

    /// Returns a node on which a placed pod uses `claim`.
    pub(super) fn claim_node(&self, claim: &Key) -> Option<&str> {
        let ((found, node), _) = self.claim_users.range((claim.clone(), 0)..).next()?;
        (found == claim).then(|| &*self.nodes[*node].name)
    }

    pub(super) fn lowest_priority(&self) -> Option<i64> {
        self.priorities.keys().next().copied()
    }

    /// Adds, updates or removes a namespace. Returns whether its labels changed.
    pub(super) fn set_namespace(&mut self, name: &Arc<str>, new: Option<&Arc<Object>>) -> bool {
        let old = match new {
            Some(new) => self.namespaces.insert(Arc::clone(name), Arc::clone(new)),
            None => self.namespaces.remove(name),
        };
        let has_changed = old.as_ref().map(|old| &old.labels) != new.map(|new| &new.labels);
        if has_changed {
            self.pod_counters
                .retain(|query| !query.matchers.iter().any(PodMatcher::reads_namespace_labels));
        }
        has_changed
    }

    /// Adds, updates or removes a node. Returns whether that can affect any pod.
    pub(super) fn set_node(&mut self, name: &str, object: Option<&Arc<Object>>) -> bool {
        let (id, spec) = (self.ensure_node(name), object.and_then(NodeSpec::new));
        let has_changed = match (&self.nodes[id].spec, &spec) {
            (Some(old), Some(new)) => !old.is_equivalent(new),
            (old, new) => old.is_some() != new.is_some(),
        };
        if has_changed {
            self.count_node(id, -1);
        }
        self.nodes[id].spec = spec;
        if has_changed {
            self.count_node(id, 1);
        }
        self.release_node(id);
        has_changed
    }

    fn ensure_node(&mut self, name: &str) -> NodeId {
        self.node_id(name).unwrap_or_else(|| {
            let id = self.nodes.insert(NodeInfo {
                name: name.into(),
                hash: hash(name),
                spec: None,
                usage: Usage::default(),
                pods: BTreeSet::new(),
            });
            self.node_ids.insert(Arc::clone(&self.nodes[id].name), id);
            id
        })
    }

    /// Forgets a node that neither exists nor has pods.
    fn release_node(&mut self, id: NodeId) {
        if self.nodes[id].spec.is_none() && self.nodes[id].pods.is_empty() {
            self.node_ids.remove(&self.nodes.remove(id).name);
        }
    }

    /// Adds or removes a node and its pods in everything that depends on its labels and taints.
    fn count_node(&mut self, id: NodeId, sign: i64) {
        let node = &self.nodes[id];
        let Some(spec) = &node.spec else { return };
        let name = bucket(spec.zone(), Some((NAME_FIELD, &node.name)));
        for bucket in buckets(&spec.object, spec.zone()).chain([name]) {
            update_index(&mut self.rings, bucket, (node.hash, id), sign);
        }
        self.zones.add(spec.zone(), sign);
        self.node_counters.add(sign, |query| query.domain(spec));
        for pod in node.pods.clone() {
            self.count_in_domains(pod, sign);
        }
    }

    /// Adds or removes a pod in everything that depends on its node's labels and taints.
    fn count_in_domains(&mut self, id: PodId, sign: i64) {
        let Placement { pod, node, anti_affinity } = &self.pods[id];
        let Some(spec) = &self.nodes[*node].spec else { return };
        self.pod_counters.add(sign, |query| {
            query.matches(pod, &self.namespaces).then(|| query.domain(spec)).flatten()
        });
        for term in anti_affinity {
            if let Some(domain) = spec.label(&term.key) {
                self.anti_affinity.add(term, domain, sign);
            }
        }
        if let Some(owner) = pod.controller().filter(|_| !pod.is_terminating) {
            let siblings = self.siblings.entry(owner.uid.clone()).or_default();
            siblings.zones.add(spec.zone(), sign);
            add_to(&mut siblings.nodes, node, sign.into());
            if siblings.nodes.is_empty() {
                self.siblings.remove(&owner.uid);
            }
        }
    }

    fn count_pod(&mut self, id: PodId, sign: i64) {
        let Placement { pod, node, .. } = &self.pods[id];
        self.nodes[*node].usage.add(pod.pod(), sign.into());
        add_to(&mut self.priorities, &pod.pod().priority, sign.into());
        for claim in &pod.pod().workload.claims {
            add_to(
                &mut self.claim_users,
                &(Key::new(&pod.key.namespace, claim), *node),
                sign.into(),
            );
        }
        for bucket in pod_buckets(pod) {
            if sign > 0 {
                self.pod_index.insert((bucket, id));
            } else {
                self.pod_index.remove(&(bucket, id));
            }
        }
        self.count_in_domains(id, sign);
    }

    /// Places a pod on a node, which need not exist, replacing any earlier version of the pod.
    pub(super) fn place(&mut self, pod: &Arc<Object>, node: &str) -> Placed {
        if let Some(old) = self.pod_ids.get(&pod.key).map(|id| &mut self.pods[*id])
            && *self.nodes[old.node].name == *node
            && is_equivalent(&old.pod, pod)
        {
            old.pod = Arc::clone(pod);
            return Placed::Unchanged;
        }
        let was_placed = self.remove(&pod.key).is_some();
        let typed = pod.pod().has_anti_affinity.then(|| pod.typed::<Pod>()).flatten();
        let spec = typed.as_ref().and_then(|typed| typed.spec.as_ref());
        let terms = spec.into_iter().flat_map(|spec| anti_affinity_terms(spec, pod));
        let anti_affinity = terms.map(|term| self.anti_affinity.intern(term)).collect();
        let node = self.ensure_node(node);
        let id = self.pods.insert(Placement { pod: Arc::clone(pod), node, anti_affinity });
        self.pod_ids.insert(pod.key.clone(), id);
        self.nodes[node].pods.insert(id);
        self.count_pod(id, 1);
        if was_placed { Placed::Changed } else { Placed::Added }
    }

    /// Removes a pod. Returns the name of its node if it was placed.
    pub(super) fn remove(&mut self, key: &Key) -> Option<Arc<str>> {
        let id = self.pod_ids.remove(key)?;
        self.count_pod(id, -1);
        let node = self.pods.remove(id).node;
        self.nodes[node].pods.remove(&id);
        let name = Arc::clone(&self.nodes[node].name);
        self.release_node(node);
        Some(name)
    }

    /// Makes the counts of `rules` available to [`Cluster::counts`] until the next change or call.
    pub(super) fn prepare(&mut self, rules: &[Rule]) -> Vec<RuleCounts> {
        let mut pod_counters = std::mem::take(&mut self.pod_counters);
        let mut node_counters = std::mem::take(&mut self.node_counters);
        pod_counters.trim();
        node_counters.trim();
        let locate = |Rule { query, .. }: &Rule| {
            let counter = pod_counters.index(query, || self.count_pods(query));
            if query.eligible.is_none() {
                return RuleCounts { counter, domain_count: 0 };
            }
            let (key, eligible) = (query.key.clone(), query.eligible.clone());
            let query = Query { matchers: Vec::new(), key, eligible };
            let nodes = node_counters.index(&query, || self.count_nodes(&query));
            RuleCounts { counter, domain_count: node_counters.get(nodes).domains().len() }
        };
        let located = rules.iter().map(locate).collect();
        (self.pod_counters, self.node_counters) = (pod_counters, node_counters);
        located
    }

    pub(super) fn counts(&self, rule: RuleCounts) -> &Counts {
        self.pod_counters.get(rule.counter)
    }

    /// Counts from scratch, examining only the pods that have the query's rarest label.
    fn count_pods(&self, query: &Query) -> Counts {
        let in_bucket = |bucket| self.pod_index.range((bucket, 0)..=(bucket, PodId::MAX));
        let covers = query.matchers.iter().flat_map(PodMatcher::covers);
        let covers: Vec<_> = covers.map(|cover| cover.into_iter().flat_map(in_bucket)).collect();
        let mut counts = Counts::default();
        for (_, id) in shortest(covers).into_iter().flatten() {
            self.charge(query.size());
            let Placement { pod, node, .. } = &self.pods[*id];
            if query.matches(pod, &self.namespaces)
                && let Some(domain) = self.nodes[*node].spec.as_ref().and_then(|n| query.domain(n))
            {
                counts.add(domain, 1);
            }
        }
        counts
    }

    fn count_nodes(&self, query: &Query) -> Counts {
        self.charge(self.nodes.len() * query.size());
        let mut counts = Counts::default();
        for domain in self.nodes().filter_map(|(_, node)| query.domain(node)) {
            counts.add(domain, 1);
        }
        counts
    }

    /// Returns whether nothing is left of any node or pod.
    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        let nodes = self.nodes.len() + self.node_ids.len() + self.rings.len() + self.zones().len();
        let pods = self.pods.len() + self.pod_ids.len() + self.pod_index.len();
        nodes + pods + self.priorities.len() + self.siblings.len() + self.claim_users.len() == 0
            && self.anti_affinity.is_empty()
    }
}

/// Returns the iterator with the fewest items, without exhausting the others.
fn shortest<I: Iterator + Clone>(iterators: Vec<I>) -> Option<I> {
    let mut racers = iterators.clone();
    while !racers.is_empty() {
        if let Some(winner) = racers.iter_mut().position(|racer| racer.next().is_none()) {
            return iterators.into_iter().nth(winner);
        }
    }
    None
}

/// Returns whether two versions of a pod have the same effect on other pods.
fn is_equivalent(old: &Object, new: &Object) -> bool {
    old.uid == new.uid
        && old.is_terminating == new.is_terminating
        && old.labels == new.labels
        && old.controller() == new.controller()
        && old.pod().priority == new.pod().priority
        && old.pod().requests == new.pod().requests
        && old.pod().host_ports == new.pod().host_ports
}

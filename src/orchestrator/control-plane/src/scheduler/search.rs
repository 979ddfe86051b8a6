//! Finds the best node for a pod from a sample of the nodes that fit.
//!
//! The sample takes nodes from all zones in turn, so it represents a small zone as well as a large
//! one, and it always includes nodes that the pod prefers. Label indexes skip nodes that required
//! rules exclude. The search goes on until a node fits, so sampling never makes a pod
//! unschedulable.

use std::collections::{BTreeMap, VecDeque};

use tripod_kube_api::selector::{Operator, Selector};

use super::{
    affinity::TopologyState,
    cluster::{Cluster, NodeRing, RuleCounts, Siblings},
    filter::{FilterReason, NodeAffinity, NodeTerm, filter_node, filter_resources},
    nodes::{NodeId, NodeInfo, NodeSpec},
    pending::PendingPod,
    score::{is_discouraged, score},
    terms::hash,
};

/// Number of nodes examined once any node fits. Smaller clusters are searched completely.
pub(super) const SAMPLE_SIZE: usize = 100;
/// Number of nodes examined for each preference, in addition to the sample.
const PREFERRED_SAMPLE_SIZE: usize = 16;
/// Maximum number of index lookups to find the nodes for one rule.
const LOOKUPS_MAX: usize = 1024;

/// Label keys and values. It stands for the nodes that have any of them.
type Pool<'a> = Vec<(&'a str, &'a str)>;

/// The result of evaluating a node that fits. Greater is better.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Rank {
    /// False if a pod that is spread by default does not tolerate a `PreferNoSchedule` taint.
    is_welcome: bool,
    /// For a pod that is spread by default, minus the number of siblings in the node's center. It
    /// outranks the score, because a center can fail however idle its nodes are.
    center: i64,
    score: i128,
    /// The hash of the node's name, which makes ranks unique.
    node_hash: u64,
}

/// One pod's view of the cluster.
#[derive(Debug)]
pub(super) struct Search<'a> {
    pub(super) cluster: &'a Cluster,
    pub(super) pod: &'a PendingPod,
    pub(super) topology: TopologyState<'a>,
    siblings: Option<&'a Siblings>,
    is_spread_by_default: bool,
    /// Hash of the pod's UID. It selects the sample and breaks ties.
    seed: u64,
}

impl<'a> Search<'a> {
    /// `located` is the result of [`Cluster::prepare`] for the pod's rules.
    pub(super) fn new(cluster: &'a Cluster, pod: &'a PendingPod, located: &[RuleCounts]) -> Self {
        Self {
            cluster,
            pod,
            topology: TopologyState::new(cluster, pod, located),
            siblings: cluster.siblings(&pod.object),
            is_spread_by_default: pod.is_spread_by_default(),
            seed: hash(&pod.object.uid),
        }
    }

    /// Replaces `reasons` with those of the first filter that rejects the node.
    pub(super) fn filter(
        &self,
        node: &NodeInfo,
        spec: &NodeSpec,
        reasons: &mut Vec<FilterReason<'a>>,
    ) {
        self.cluster.charge(self.pod.node_cost);
        reasons.clear();
        if let Some(reason) = self.filter_node_and_volumes(spec) {
            return reasons.push(reason);
        }
        filter_resources(self.pod.object.pod(), spec, &node.usage, reasons);
        if reasons.is_empty()
            && let Some(reason) = self.topology.filter(spec)
        {
            reasons.push(reason);
        }
    }

    /// Checks the node's cordon, taints and labels, and whether it can have the pod's volumes.
    pub(super) fn filter_node_and_volumes(&self, node: &NodeSpec) -> Option<FilterReason<'static>> {
        filter_node(&self.pod.constraints, node)
            .or_else(|| self.pod.volumes.filter(self.cluster, &node.object))
    }

    /// Returns the rank of a node, or `None` if the pod does not fit.
    pub(super) fn rank(&self, id: NodeId) -> Option<Rank> {
        let node = self.cluster.node(id);
        let (spec, mut reasons) = (node.spec.as_ref()?, Vec::new());
        self.filter(node, spec, &mut reasons);
        reasons.is_empty().then(|| Rank {
            is_welcome: !(self.is_spread_by_default && is_discouraged(self.pod, spec)),
            center: -self.siblings_in(spec.zone()),
            score: score(self.pod, (id, node, spec), self.siblings)
                + i128::from(self.topology.score(spec))
                + i128::from((self.seed ^ node.hash) % 997),
            node_hash: node.hash,
        })
    }

    /// Returns the number of siblings in a zone if the pod is spread by default, otherwise zero.
    fn siblings_in(&self, zone: &str) -> i64 {
        self.siblings.filter(|_| self.is_spread_by_default).map_or(0, |all| all.zones.get(zone))
    }

    /// Returns the node that the pod was nominated for.
    pub(super) fn nominated_node(&self) -> Option<NodeId> {
        self.cluster.node_id(PendingPod::nominated_node(&self.pod.object))
    }

    /// Returns the best node of the sample, or `None` if the pod fits no node.
    pub(super) fn select(&self) -> Option<NodeId> {
        if let Some(nominated) = self.nominated_node().filter(|id| self.rank(*id).is_some()) {
            return Some(nominated);
        }
        let ranked = |id| Some((self.rank(id)?, id));
        let zones: Vec<&str> = self.cluster.zones().collect();
        let preferred = self.preferred_pools();
        let preferred = preferred
            .iter()
            .flat_map(|pool| self.walk(self.rings(&zones, Some(pool))).take(PREFERRED_SAMPLE_SIZE));
        let mut best = preferred.filter_map(ranked).max();
        let mut by_siblings: BTreeMap<i64, Vec<&str>> = BTreeMap::new();
        for zone in zones {
            by_siblings.entry(self.siblings_in(zone)).or_default().push(zone);
        }
        let pool = self.required_pool();
        for zones in by_siblings.values() {
            let mut has_fit = false;
            for (examined, id) in self.walk(self.rings(zones, pool.as_ref())).enumerate() {
                if has_fit && examined >= SAMPLE_SIZE {
                    break;
                }
                let ranked = ranked(id);
                has_fit |= ranked.is_some();
                best = best.max(ranked);
            }
            // Zones with more siblings cannot have a better node.
            if best.is_some_and(|(rank, _)| rank.is_welcome) {
                break;
            }
        }
        best.map(|(_, id)| id)
    }

    /// Returns, in sampling order, a superset of the nodes that the pod's required rules allow.
    pub(super) fn candidates(&self) -> impl Iterator<Item = NodeId> + use<'a> {
        let zones: Vec<&str> = self.cluster.zones().collect();
        self.walk(self.rings(&zones, self.required_pool().as_ref()))
    }

    /// Returns the nodes of `zones` that are in `pool`, or all of their nodes.
    fn rings(&self, zones: &[&str], pool: Option<&Pool<'_>>) -> Vec<&'a NodeRing> {
        let mut rings = Vec::new();
        for zone in zones {
            match pool {
                None => rings.extend(self.cluster.ring(zone, None)),
                Some(pool) => {
                    rings.extend(
                        pool.iter().filter_map(|label| self.cluster.ring(zone, Some(*label))),
                    );
                }
            }
        }
        rings
    }

    /// Takes nodes from the rings in turn, starting each at a position that depends on the pod.
    fn walk(&self, rings: Vec<&'a NodeRing>) -> impl Iterator<Item = NodeId> + use<'a> {
        let start = (self.seed, 0);
        let mut turns: VecDeque<_> =
            rings.into_iter().map(|ring| ring.range(start..).chain(ring.range(..start))).collect();
        let first = self.seed.checked_rem(turns.len() as u64).unwrap_or(0);
        turns.rotate_left(usize::try_from(first).unwrap_or(0));
        std::iter::from_fn(move || {
            loop {
                let mut ring = turns.pop_front()?;
                if let Some((_, id)) = ring.next() {
                    turns.push_back(ring);
                    return Some(*id);
                }
            }
        })
    }

    /// Returns how many labels a pool may have.
    fn pool_labels_max(&self) -> usize {
        LOOKUPS_MAX / self.cluster.zones().len().max(1)
    }

    /// Returns the pool with the fewest nodes.
    fn smallest(&self, pools: impl Iterator<Item = Pool<'a>>) -> Option<Pool<'a>> {
        let zones: Vec<&str> = self.cluster.zones().collect();
        let size = |pool: &Pool<'_>| -> usize {
            self.rings(&zones, Some(pool)).into_iter().map(NodeRing::len).sum()
        };
        pools.filter(|pool| pool.len() <= self.pool_labels_max()).min_by_key(size)
    }

    /// Returns a pool that contains every node that matches `term`.
    fn term_pool(&self, term: &'a NodeTerm) -> Option<Pool<'a>> {
        self.smallest(selector_pools(&term.fields).chain(selector_pools(&term.labels)))
    }

    /// Returns a pool that contains every node that fits, or `None` for all nodes.
    fn required_pool(&self) -> Option<Pool<'a>> {
        let affinity = &self.pod.constraints.affinity;
        let any_term = |affinity: &'a NodeAffinity| {
            let pools = affinity.terms.as_ref()?.iter().map(|term| self.term_pool(term));
            Some(pools.collect::<Option<Vec<_>>>()?.concat())
        };
        let near_pods = self
            .topology
            .required_domains()
            .filter(|(_, counts)| counts.domains().len() <= self.pool_labels_max())
            .map(|(key, counts)| counts.domains().map(|domain| (key, domain)).collect());
        let any_term = self.pod.volumes.required.iter().chain([affinity]).filter_map(any_term);
        self.smallest(selector_pools(&affinity.selector).chain(any_term).chain(near_pods))
    }

    /// Returns a pool for each preference. A random sample would miss a small set of nodes.
    fn preferred_pools(&self) -> Vec<Pool<'a>> {
        let terms =
            self.pod.constraints.preferred.iter().filter_map(|(_, term)| self.term_pool(term));
        let near_pods = self.topology.preferred_domains().map(|(key, counts)| {
            counts.domains().take(PREFERRED_SAMPLE_SIZE).map(|domain| (key, domain)).collect()
        });
        terms.chain(near_pods).collect()
    }

    /// Explains why the pod fits no node. Unlike [`Search::select`], this examines every node.
    pub(super) fn diagnose(&self) -> FitError {
        let (mut counts, mut reasons) = (BTreeMap::<FilterReason<'_>, usize>::new(), Vec::new());
        let (mut nodes, mut resolvable_nodes) = (0, 0);
        for (node, spec) in self.cluster.nodes() {
            self.filter(node, spec, &mut reasons);
            nodes += 1;
            resolvable_nodes +=
                usize::from(reasons.iter().all(FilterReason::is_resolvable_by_preemption));
            reasons.iter().for_each(|reason| *counts.entry(*reason).or_default() += 1);
        }
        FitError {
            nodes,
            resolvable_nodes,
            needs_other_pods: [FilterReason::PodAffinity, FilterReason::TopologySpread]
                .iter()
                .any(|reason| counts.contains_key(reason)),
            note: self.pod.volumes.note.clone(),
            summary: summarize(counts),
        }
    }
}

/// Returns a pool for each `In` requirement.
fn selector_pools(selector: &Selector) -> impl Iterator<Item = Pool<'_>> {
    let required = selector.0.iter().filter(|requirement| requirement.operator == Operator::In);
    required.map(|entry| entry.values.iter().map(|value| (&*entry.key, &**value)).collect())
}

/// Why a pod fits no node, displayed in the kube-scheduler format.
#[derive(Clone, Debug)]
pub(super) struct FitError {
    nodes: usize,
    /// Number of nodes on which removing pods could help.
    pub(super) resolvable_nodes: usize,
    /// Whether placing other pods could help.
    pub(super) needs_other_pods: bool,
    summary: String,
    /// Empty, or a sentence about the pod's volumes with a leading space.
    note: String,
}

impl std::fmt::Display for FitError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        if self.nodes == 0 {
            return f.write_str("no nodes available to schedule pods");
        }
        write!(f, "0/{} nodes are available: {}.{}", self.nodes, self.summary, self.note)
    }
}

impl FitError {
    /// Returns the message extended with the reason that preemption did not help.
    pub(super) fn with_preemption_failure(&self, may_preempt: bool) -> String {
        if self.nodes == 0 {
            return self.to_string();
        }
        if !may_preempt {
            return format!("{self} preemption: not eligible due to preemptionPolicy=Never.");
        }
        let summary = summarize([
            ("No preemption victims found for incoming pod", self.resolvable_nodes),
            ("Preemption is not helpful for scheduling", self.nodes - self.resolvable_nodes),
        ]);
        format!("{self} preemption: 0/{} nodes are available: {summary}.", self.nodes)
    }
}

/// Formats the distinct reasons with their counts, sorted.
fn summarize(counts: impl IntoIterator<Item = (impl ToString, usize)>) -> String {
    /// Keeps the message short if a pod requests many extended resources.
    const REASONS_MAX: usize = 16;
    let mut merged = BTreeMap::<String, usize>::new();
    for (reason, count) in counts.into_iter().filter(|(_, count)| *count > 0) {
        *merged.entry(reason.to_string()).or_default() += count;
    }
    let reasons = merged.into_iter().take(REASONS_MAX);
    let mut reasons: Vec<String> = reasons.map(|(text, count)| format!("{count} {text}")).collect();
    reasons.sort();
    reasons.join(", ")
}

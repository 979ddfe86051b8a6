//! Evaluates inter-pod affinity, anti-affinity and topology spread for one pod.

use std::collections::BTreeMap;

use super::{
    cluster::{Cluster, RuleCounts},
    counts::Counts,
    filter::FilterReason,
    nodes::NodeSpec,
    pending::PendingPod,
    terms::{Rule, RuleKind, TERMS_MAX},
};

/// Score per matching pod at weight 1.
const SCORE_PER_POD: i64 = 200;

/// A rule and its current counts.
#[derive(Debug)]
struct CountedRule<'a> {
    kind: RuleKind,
    key: &'a str,
    counts: &'a Counts,
    /// For a spread constraint, the highest count of a domain that can take the pod.
    count_max: i64,
}

impl CountedRule<'_> {
    /// Returns the count of the node's domain, or `None` if the node lacks the topology key.
    fn count(&self, node: &NodeSpec) -> Option<i64> {
        node.label(self.key).map(|domain| self.counts.get(domain))
    }
}

/// A pod's affinity and spread rules, ready for filtering and scoring nodes.
#[derive(Debug)]
pub(super) struct TopologyState<'a> {
    rules: Vec<CountedRule<'a>>,
    /// Whether the pod matches its own affinity terms and no existing pod does.
    is_first: bool,
    /// Topology keys and the domains that the anti-affinity of existing pods excludes.
    excluded: Vec<(&'a str, &'a Counts)>,
    /// The same for any terms beyond the first few, merged so that nodes stay cheap to check.
    excluded_merged: BTreeMap<&'a str, Counts>,
}

impl<'a> TopologyState<'a> {
    /// `located` is the result of [`Cluster::prepare`] for the pod's rules.
    pub(super) fn new(cluster: &'a Cluster, pod: &'a PendingPod, located: &[RuleCounts]) -> Self {
        let mut is_first = true;
        let mut rules = Vec::new();
        for (Rule { kind, query }, located) in pod.rules.iter().zip(located) {
            let counts = cluster.counts(*located);
            let matches_itself = query.matches(&pod.object, &cluster.namespaces);
            let mut count_max = 0;
            if let RuleKind::Spread { max_skew, min_domains } = *kind {
                let has_enough_domains = located.domain_count >= min_domains;
                let min = if has_enough_domains { counts.min(located.domain_count) } else { 0 };
                count_max = min + max_skew - i64::from(matches_itself);
            } else if *kind == RuleKind::Affinity {
                is_first &= matches_itself && counts.domains().len() == 0;
            }
            rules.push(CountedRule { kind: *kind, key: &query.key, counts, count_max });
        }
        let mut work = 0;
        let mut excluded =
            cluster.anti_affinity.matching(&pod.object, &cluster.namespaces, &mut work);
        let mut excluded_merged: BTreeMap<&str, Counts> = BTreeMap::new();
        for (key, counts) in excluded.split_off(excluded.len().min(TERMS_MAX)) {
            work += counts.domains().len();
            let merged = excluded_merged.entry(key).or_default();
            counts.domains().for_each(|domain| merged.add(domain, 1));
        }
        cluster.charge(work);
        Self { rules, is_first, excluded, excluded_merged }
    }

    /// Returns the first rule that the pod would violate on `node`.
    pub(super) fn filter(&self, node: &NodeSpec) -> Option<FilterReason<'static>> {
        let violation = self.rules.iter().find_map(|rule| match rule.kind {
            RuleKind::Spread { .. } => match rule.count(node) {
                None => Some(FilterReason::MissingTopologyLabel),
                Some(count) => (count > rule.count_max).then_some(FilterReason::TopologySpread),
            },
            RuleKind::Affinity => {
                let holds = rule.count(node).is_some_and(|count| count > 0 || self.is_first);
                (!holds).then_some(FilterReason::PodAffinity)
            }
            RuleKind::AntiAffinity => {
                (rule.count(node) > Some(0)).then_some(FilterReason::PodAntiAffinity)
            }
            RuleKind::Preferred(_) => None,
        });
        violation.or_else(|| {
            let merged = self.excluded_merged.iter().map(|(key, counts)| (*key, counts));
            let is_excluded =
                self.excluded.iter().copied().chain(merged).any(|(key, counts)| {
                    node.label(key).is_some_and(|domain| counts.get(domain) > 0)
                });
            is_excluded.then_some(FilterReason::ExistingAntiAffinity)
        })
    }

    pub(super) fn score(&self, node: &NodeSpec) -> i64 {
        let score = |rule: &CountedRule<'_>| match rule.kind {
            RuleKind::Preferred(weight) => rule.count(node).unwrap_or(0) * weight * SCORE_PER_POD,
            _ => 0,
        };
        self.rules.iter().map(score).sum()
    }

    /// Returns the topology keys and domains to which required affinity confines the pod.
    pub(super) fn required_domains(&self) -> impl Iterator<Item = (&'a str, &'a Counts)> {
        let required = self.rules.iter().filter(|rule| rule.kind == RuleKind::Affinity);
        required.filter(|_| !self.is_first).map(|rule| (rule.key, rule.counts))
    }

    /// Returns the topology keys and domains to which preferred affinity attracts the pod.
    pub(super) fn preferred_domains(&self) -> impl Iterator<Item = (&'a str, &'a Counts)> {
        let preferred =
            self.rules.iter().filter(|rule| matches!(rule.kind, RuleKind::Preferred(1..)));
        preferred.map(|rule| (rule.key, rule.counts))
    }
}

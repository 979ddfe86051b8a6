//! Counts per topology domain, which are updated as pods and nodes change.

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use super::terms::{AntiAffinityTerm, Namespaces, Query, pod_buckets};
use crate::object::Object;

/// Total [`Query::size`] of the counters that are kept between pods. Every placement is matched
/// against all of them, so this bounds its cost. A typical query has a size of 2 to 4.
const COUNTERS_SIZE_MAX: usize = 1024;
/// Maximum number of anti-affinity terms per bucket by which one namespace restricts pods of
/// another. It bounds the work that a tenant can add to other tenants' pods.
const FOREIGN_TERMS_MAX: usize = 64;

/// Positive counts by topology domain.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Counts {
    by_domain: BTreeMap<Box<str>, i64>,
    /// Number of domains with each count, which gives the minimum without a scan.
    histogram: BTreeMap<i64, i128>,
}

impl Counts {
    pub(super) fn add(&mut self, domain: &str, delta: i64) {
        let before = self.get(domain);
        let after = before + delta;
        if after == 0 {
            self.by_domain.remove(domain);
        } else if let Some(count) = self.by_domain.get_mut(domain) {
            *count = after;
        } else {
            self.by_domain.insert(domain.into(), after);
        }
        for (count, change) in [(before, -1), (after, 1)] {
            if count != 0 {
                super::nodes::add_to(&mut self.histogram, &count, change);
            }
        }
    }

    pub(super) fn get(&self, domain: &str) -> i64 {
        self.by_domain.get(domain).copied().unwrap_or(0)
    }

    /// Returns the domains with a positive count.
    pub(super) fn domains(&self) -> impl ExactSizeIterator<Item = &str> {
        self.by_domain.keys().map(|domain| &**domain)
    }

    /// Returns the lowest count of any of `domain_count` domains.
    pub(super) fn min(&self, domain_count: usize) -> i64 {
        let lowest = self.histogram.keys().next().copied();
        lowest.filter(|_| self.by_domain.len() >= domain_count).unwrap_or(0)
    }
}

#[derive(Debug)]
struct Counter {
    query: Query,
    size: usize,
    counts: Counts,
    /// Value of [`Counters::uses`] at the last use.
    last_use: u64,
}

/// The counts of recently used queries. Pods of one workload share their queries, so only the first
/// of them pays for counting.
#[derive(Debug, Default)]
pub(super) struct Counters {
    counters: Vec<Counter>,
    size: usize,
    uses: u64,
}

impl Counters {
    /// Returns the index of the counts of `query`, calling `count` if they are not cached. The
    /// index is valid until counters are removed.
    pub(super) fn index(&mut self, query: &Query, count: impl FnOnce() -> Counts) -> usize {
        self.uses += 1;
        let cached = self.counters.iter().rposition(|counter| counter.query == *query);
        let index = cached.unwrap_or_else(|| {
            let size = query.size();
            self.size += size;
            self.counters.push(Counter {
                query: query.clone(),
                size,
                counts: count(),
                last_use: 0,
            });
            self.counters.len() - 1
        });
        self.counters[index].last_use = self.uses;
        index
    }

    pub(super) fn get(&self, index: usize) -> &Counts {
        &self.counters[index].counts
    }

    /// Adds `delta` to the domain that `domain` returns for each query, if any.
    pub(super) fn add<'a>(&mut self, delta: i64, domain: impl Fn(&Query) -> Option<&'a str>) {
        for counter in &mut self.counters {
            if let Some(domain) = domain(&counter.query) {
                counter.counts.add(domain, delta);
            }
        }
    }

    /// Removes the least recently used counters above the size limit.
    pub(super) fn trim(&mut self) {
        if self.size > COUNTERS_SIZE_MAX {
            // Removing half at once makes the sort rare.
            self.counters.sort_unstable_by_key(|counter| std::cmp::Reverse(counter.last_use));
            let mut kept = 0;
            self.retain(|query| {
                kept += query.size();
                kept <= COUNTERS_SIZE_MAX / 2
            });
        }
    }

    pub(super) fn retain(&mut self, mut keep: impl FnMut(&Query) -> bool) {
        self.counters.retain(|counter| keep(&counter.query));
        self.size = self.counters.iter().map(|counter| counter.size).sum();
    }
}

/// For each term, the number of pods that have it in each domain.
type TermCounts = BTreeMap<Arc<AntiAffinityTerm>, Counts>;

/// The required anti-affinity terms of all placed pods, indexed by the pods that they can match.
#[derive(Debug, Default)]
pub(super) struct AntiAffinityIndex {
    /// Terms by bucket and owning namespace. Each term is in one bucket.
    buckets: HashMap<u64, BTreeMap<Arc<str>, TermCounts>>,
}

impl AntiAffinityIndex {
    /// Returns the bucket that holds `term`, or else the one in which it would be matched least
    /// often in vain: the emptiest of those that require a label.
    fn bucket_of(&self, term: &AntiAffinityTerm) -> u64 {
        let covers = term.matcher.covers().filter(|cover| cover.len() == 1);
        let mut candidates: Vec<u64> = covers.flatten().collect();
        if candidates.len() > 1 {
            candidates.pop();
        }
        let rank = |bucket: &u64| match self.terms(*bucket, term) {
            Some(terms) => (!terms.contains_key(term), terms.len()),
            None => (true, 0),
        };
        candidates.into_iter().min_by_key(rank).unwrap_or_default()
    }

    fn terms(&self, bucket: u64, term: &AntiAffinityTerm) -> Option<&TermCounts> {
        self.buckets.get(&bucket)?.get(&term.owner)
    }

    /// Returns a shared copy of `term`, so that replicas do not each keep their own.
    pub(super) fn intern(&self, term: AntiAffinityTerm) -> Arc<AntiAffinityTerm> {
        let terms = self.terms(self.bucket_of(&term), &term);
        let existing = terms.and_then(|terms| terms.get_key_value(&term));
        existing.map(|(existing, _)| Arc::clone(existing)).unwrap_or_else(|| Arc::new(term))
    }

    pub(super) fn add(&mut self, term: &Arc<AntiAffinityTerm>, domain: &str, delta: i64) {
        let bucket = self.bucket_of(term);
        let owners = self.buckets.entry(bucket).or_default();
        let terms = owners.entry(Arc::clone(&term.owner)).or_default();
        let counts = terms.entry(Arc::clone(term)).or_default();
        counts.add(domain, delta);
        if counts.by_domain.is_empty() {
            terms.remove(term);
        }
        if terms.is_empty() {
            owners.remove(&term.owner);
        }
        if owners.is_empty() {
            self.buckets.remove(&bucket);
        }
    }

    /// Returns the topology key and the occupied domains of each term that matches `pod`, and adds
    /// the number of terms examined to `work`.
    pub(super) fn matching(
        &self,
        pod: &Object,
        namespaces: &Namespaces,
        work: &mut usize,
    ) -> Vec<(&str, &Counts)> {
        let owners = pod_buckets(pod).filter_map(|bucket| self.buckets.get(&bucket)).flatten();
        let terms = owners.flat_map(|(owner, terms)| {
            terms.iter().take(if *owner == pod.key.namespace {
                usize::MAX
            } else {
                FOREIGN_TERMS_MAX
            })
        });
        terms
            .inspect(|_| *work += 1)
            .filter(|(term, _)| term.matcher.matches(pod, namespaces))
            .map(|(term, counts)| (term.key.as_str(), counts))
            .collect()
    }

    #[cfg(test)]
    pub(super) fn is_empty(&self) -> bool {
        self.buckets.is_empty()
    }
}

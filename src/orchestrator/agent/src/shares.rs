//! Divides the agent's memory among namespaces, so that many of them cannot take more than a few.

use std::{collections::BTreeMap, sync::Arc};

use tokio::sync::{Mutex, OwnedMutexGuard};

/// What the namespaces have taken of some resource. Pure.
#[derive(Debug)]
pub(crate) struct Shares<'a> {
    /// What each namespace may take.
    pub(crate) limit: usize,
    taken: BTreeMap<&'a str, usize>,
}

impl<'a> Shares<'a> {
    /// `demands` are the namespaces and sizes of all objects. The limit is `namespace_max`, or less if
    /// the total would exceed `total_max`. Only the largest namespaces then go short.
    pub(crate) fn new(
        demands: impl Iterator<Item = (&'a str, usize)>,
        namespace_max: usize,
        total_max: usize,
    ) -> Self {
        let mut sums = BTreeMap::new();
        for (namespace, size) in demands {
            let sum: &mut usize = sums.entry(namespace).or_default();
            *sum = sum.saturating_add(size).min(namespace_max);
        }
        let mut sums: Vec<usize> = sums.into_values().collect();
        sums.sort_unstable();
        let mut left = total_max;
        let limit = sums.iter().enumerate().find_map(|(index, sum)| {
            let even = left / (sums.len() - index);
            left = left.saturating_sub(*sum);
            (*sum > even).then_some(even)
        });
        Self { limit: limit.unwrap_or(namespace_max), taken: BTreeMap::new() }
    }

    /// Charges `size` to `namespace`, or returns `false` if it does not fit.
    pub(crate) fn take(&mut self, namespace: &'a str, size: usize) -> bool {
        let taken = self.taken.entry(namespace).or_default();
        let fits = size <= self.limit - *taken;
        *taken += if fits { size } else { 0 };
        fits
    }
}

/// Lets the tasks of each namespace do something one at a time.
pub(crate) struct Turns(parking_lot::Mutex<BTreeMap<String, Arc<Mutex<()>>>>);

impl Turns {
    pub(crate) const fn new() -> Self {
        Self(parking_lot::Mutex::new(BTreeMap::new()))
    }

    /// Waits for a turn, which lasts until the result is dropped.
    pub(crate) async fn wait(&self, namespace: &str) -> OwnedMutexGuard<()> {
        let turn = {
            let mut turns = self.0.lock();
            turns.retain(|_, turn| Arc::strong_count(turn) > 1);
            Arc::clone(turns.entry(namespace.to_owned()).or_default())
        };
        turn.lock_owned().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_largest_namespaces_go_short() {
        let shares = |sizes: &[usize]| {
            let names = ["a", "b", "c", "d", "a"].into_iter();
            Shares::new(names.zip(sizes.iter().copied()), 60, 100)
        };
        assert_eq!(shares(&[]).limit, 60);
        assert_eq!(shares(&[usize::MAX, 40]).limit, 60);
        assert_eq!(shares(&[60, 41]).limit, 59);
        let mut shares = shares(&[25, 10, 60, 60, 25]);
        assert_eq!(shares.limit, 30);
        let taken = [("a", 25), ("a", 25), ("a", 5), ("b", 10), ("c", 60)];
        assert_eq!(taken.map(|it| shares.take(it.0, it.1)), [true, false, true, true, false]);
    }
}

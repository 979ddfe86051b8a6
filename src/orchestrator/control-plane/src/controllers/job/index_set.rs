//! Sets of completion indexes, stored as intervals because a Job may have 2^31 - 1 completions.

use std::{fmt, ops::Range};

/// Sorted, non-empty intervals that neither overlap nor touch.
#[derive(Debug, Default)]
pub(super) struct IndexSet(Vec<Range<usize>>);

impl IndexSet {
    pub(super) fn len(&self) -> usize {
        self.0.iter().map(Range::len).sum()
    }

    pub(super) fn contains(&self, index: usize) -> bool {
        self.intervals_from(index).first().is_some_and(|interval| interval.contains(&index))
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = usize> {
        self.0.iter().cloned().flatten()
    }

    /// Returns the indexes that are in `self` but not in `other`.
    pub(super) fn difference(&self, other: &Self) -> Self {
        let mut remaining = Vec::new();
        for &Range { mut start, end } in &self.0 {
            for removed in other.intervals_from(start).iter().take_while(|next| next.start < end) {
                remaining.push(start..removed.start);
                start = removed.end;
            }
            remaining.push(start..end);
        }
        remaining.into_iter().collect()
    }

    /// Returns the number of indexes that are in both sets.
    pub(super) fn count_common(&self, other: &Self) -> usize {
        self.len() - self.difference(other).len()
    }

    /// Returns the intervals that contain or follow `index`.
    fn intervals_from(&self, index: usize) -> &[Range<usize>] {
        &self.0[self.0.partition_point(|interval| interval.end <= index)..]
    }
}

/// Parses an index list such as `0-2,5` into intervals, dropping indexes from `end` on.
pub(super) fn parse(text: &str, end: usize) -> impl Iterator<Item = Range<usize>> {
    text.split(',').filter_map(move |span| {
        let (first, last) = span.split_once('-').unwrap_or((span, span));
        Some(first.parse().ok()?..last.parse::<usize>().ok()?.saturating_add(1).min(end))
    })
}

impl FromIterator<Range<usize>> for IndexSet {
    fn from_iter<I: IntoIterator<Item = Range<usize>>>(intervals: I) -> Self {
        let mut intervals: Vec<_> =
            intervals.into_iter().filter(|interval| !interval.is_empty()).collect();
        intervals.sort_by_key(|interval| interval.start);
        intervals.dedup_by(|next, previous| {
            let merges = next.start <= previous.end;
            if merges {
                previous.end = previous.end.max(next.end);
            }
            merges
        });
        Self(intervals)
    }
}

/// Formats the set as in a Job's status: `0-2,5`.
impl fmt::Display for IndexSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, interval) in self.0.iter().enumerate() {
            let separator = if position == 0 { "" } else { "," };
            write!(f, "{separator}{}", interval.start)?;
            if interval.len() > 1 {
                write!(f, "-{}", interval.end - 1)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    fn sets() -> impl Strategy<Value = (IndexSet, BTreeSet<usize>)> {
        prop::collection::vec((0..30_usize, 0..30_usize), 0..6).prop_map(|bounds| {
            let intervals = bounds.into_iter().map(|(start, end)| start..end);
            (intervals.clone().collect(), intervals.flatten().collect())
        })
    }

    proptest! {
        #[test]
        fn behaves_like_a_set_of_integers((a, model_a) in sets(), (b, model_b) in sets()) {
            prop_assert_eq!(a.len(), model_a.len());
            prop_assert!((0..31).all(|index| a.contains(index) == model_a.contains(&index)));
            prop_assert!(a.difference(&b).iter().eq(model_a.difference(&model_b).copied()));
        }
    }

    #[test]
    fn adjacent_intervals_are_merged() {
        assert_eq!(IndexSet::from_iter([5..6, 2..3, 0..2]).to_string(), "0-2,5");
    }
}

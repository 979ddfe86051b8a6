//! The key ranges granted to a user, merged so that a request can span adjacent permissions.

use bytes::Bytes;

/// Disjoint, non-adjacent, half-open spans, sorted by start.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Spans(Vec<Span>);

#[derive(Clone, Debug, PartialEq, Eq)]
struct Span {
    start: Bytes,
    /// Exclusive end, or `None` if unbounded.
    end: Option<Bytes>,
}

/// Converts an etcd `range_end` to an exclusive bound.
fn exclusive_end(key: &[u8], range_end: &[u8]) -> Option<Bytes> {
    match range_end {
        // A single key ends at its immediate successor.
        [] => Some([key, &[0]].concat().into()),
        [0] => None,
        end => Some(Bytes::copy_from_slice(end)),
    }
}

impl Spans {
    /// Merges etcd-style `(key, range_end)` pairs, skipping empty ranges.
    pub(super) fn from_ranges<'a>(ranges: impl Iterator<Item = (&'a Bytes, &'a Bytes)>) -> Self {
        let mut spans: Vec<_> = ranges
            .map(|(key, range_end)| Span { start: key.clone(), end: exclusive_end(key, range_end) })
            .filter(|span| span.end.as_ref().is_none_or(|end| *end > span.start))
            .collect();
        spans.sort_by(|a, b| a.start.cmp(&b.start));
        let mut merged: Vec<Span> = Vec::with_capacity(spans.len());
        for span in spans {
            match merged.last_mut() {
                Some(last) if last.end.as_ref().is_none_or(|end| *end >= span.start) => {
                    let is_longer = match (&last.end, &span.end) {
                        (Some(end), Some(other)) => other > end,
                        (Some(_), None) => true,
                        (None, _) => false,
                    };
                    if is_longer {
                        last.end = span.end;
                    }
                }
                _ => merged.push(span),
            }
        }
        Self(merged)
    }

    /// Returns true if every granted key starts with some prefix. `prefix_of` finds that of a key.
    pub(super) fn are_below<'a>(&self, prefix_of: impl Fn(&[u8]) -> Option<&'a [u8]>) -> bool {
        self.0.iter().all(|span| {
            let mut next = span.start.clone();
            // Prefixes can be adjacent, as `a1` and `a2` are.
            while span.end.as_ref().is_none_or(|end| next < *end) {
                let Some(prefix) = prefix_of(&next) else { return false };
                let Some(end) = exclusive_end(prefix, &crate::prefix_end(prefix)) else { break };
                next = end;
            }
            true
        })
    }

    /// Returns true if every key in the range is granted.
    ///
    /// As in etcd, an empty or inverted range is checked by its start key alone.
    pub(super) fn covers(&self, key: &[u8], range_end: &[u8]) -> bool {
        let is_range = range_end == [0] || range_end > key;
        let end = exclusive_end(key, if is_range { range_end } else { &[] });
        let next_index = self.0.partition_point(|span| span.start <= key);
        let Some(span) = next_index.checked_sub(1).and_then(|i| self.0.get(i)) else {
            return false;
        };
        match (&span.end, &end) {
            (None, _) => true,
            (Some(_), None) => false,
            (Some(limit), Some(end)) => limit >= end,
        }
    }
}

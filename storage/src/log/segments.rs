//! The in-memory index of the log: the segments in use and the offsets of their live entries.
//!
//! Uses four bytes per entry. Live entries have contiguous indexes within and across segments, at
//! increasing offsets. Truncation removes a suffix and a purge removes a prefix.

use std::{collections::VecDeque, sync::Arc};

use super::record::RecordCodec;
use crate::disk::DiskFile;

/// One segment file in use.
#[derive(Debug)]
pub(super) struct Segment {
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) sequence: u64,
    pub(super) codec: RecordCodec,
    /// Length of the file.
    pub(super) file_bytes: u64,
    /// Index of the first live entry, or of the next entry if there is none.
    first: u64,
    /// Offset of each live entry.
    offsets: Vec<u32>,
    /// End offset of the last live entry.
    entries_end: u32,
}

/// Consecutive live entries within one segment.
#[derive(Clone, Copy, Debug)]
pub(super) struct Run<'a> {
    pub(super) segment: &'a Segment,
    /// Offset of each entry. Never empty.
    pub(super) offsets: &'a [u32],
    /// An offset at or past the end of the last entry.
    pub(super) end: u32,
}

impl Segment {
    pub(super) fn new(
        file: Arc<dyn DiskFile>,
        sequence: u64,
        codec: RecordCodec,
        file_bytes: u64,
    ) -> Self {
        Self { file, sequence, codec, file_bytes, first: 0, offsets: Vec::new(), entries_end: 0 }
    }

    /// Returns the index after the last live entry.
    fn next_index(&self) -> u64 {
        self.first + self.offsets.len() as u64
    }
}

/// All segments, oldest first.
#[derive(Debug, Default)]
pub(super) struct Segments {
    list: VecDeque<Segment>,
    bounds: Option<(u64, u64)>,
}

impl Segments {
    pub(super) fn bounds(&self) -> Option<(u64, u64)> {
        self.bounds
    }

    pub(super) fn current(&self) -> Option<&Segment> {
        self.list.back()
    }

    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = &Segment> {
        self.list.iter()
    }

    /// Appends a segment and makes it the current one.
    pub(super) fn add(&mut self, mut segment: Segment) {
        segment.first = self.bounds.map_or(0, |(_, last)| last + 1);
        self.list.push_back(segment);
    }

    /// Records an entry at `offset..end` in the current segment. The caller has checked that
    /// `index` is contiguous.
    pub(super) fn push(&mut self, index: u64, offset: u32, end: u32) {
        let Some(segment) = self.list.back_mut() else { return };
        if segment.offsets.is_empty() {
            segment.first = index;
        }
        debug_assert_eq!(segment.next_index(), index);
        segment.offsets.push(offset);
        segment.entries_end = end;
        self.bounds = Some(self.bounds.map_or((index, index), |(first, _)| (first, index)));
    }

    /// Removes the entries after `keep`, or all entries if it is `None`.
    pub(super) fn truncate_after(&mut self, keep: Option<u64>) {
        let Some((first, last)) = self.bounds else { return };
        let end = keep.map_or(0, |keep| keep.saturating_add(1));
        if last < end {
            return;
        }
        for segment in self.list.iter_mut().rev() {
            if segment.next_index() <= end && segment.first <= end {
                break;
            }
            // At most the number of offsets, which is a usize.
            let keep_len = usize::try_from(end.saturating_sub(segment.first)).unwrap_or(usize::MAX);
            if let Some(&offset) = segment.offsets.get(keep_len) {
                segment.entries_end = offset;
                segment.offsets.truncate(keep_len);
            }
            segment.first = segment.first.min(end);
        }
        self.bounds = (first < end).then(|| (first, end - 1));
        if self.bounds.is_none() {
            // The next entry can have any index, and it must not be below a segment's `first`.
            self.list.iter_mut().for_each(|segment| segment.first = 0);
        }
    }

    /// Removes entries up to and including `index`. Returns the segments left empty, oldest first,
    /// except the current one.
    pub(super) fn purge_to(&mut self, index: u64) -> Vec<Segment> {
        for segment in &mut self.list {
            if segment.first > index {
                break;
            }
            let purged =
                usize::try_from((index - segment.first).saturating_add(1)).unwrap_or(usize::MAX);
            let purged = purged.min(segment.offsets.len());
            segment.offsets.drain(..purged);
            segment.first = index.saturating_add(1);
        }
        self.bounds = self.bounds.filter(|&(_, last)| last > index);
        self.bounds = self.bounds.map(|(first, last)| (first.max(index + 1), last));
        let mut released = Vec::new();
        while self.list.len() > 1 && self.list.front().is_some_and(|s| s.offsets.is_empty()) {
            released.extend(self.list.pop_front());
        }
        released
    }

    /// Returns the last index that is followed by at least `bytes` of entries.
    pub(super) fn index_before(&self, mut bytes: u64) -> Option<u64> {
        for segment in self.list.iter().rev() {
            let Some(&start) = segment.offsets.first() else { continue };
            let follows = |offset: &u32| u64::from(segment.entries_end - offset) >= bytes;
            if let Some(at) = segment.offsets.partition_point(follows).checked_sub(1) {
                let index = (segment.first + at as u64).checked_sub(1);
                return index.filter(|index| self.bounds.is_some_and(|(first, _)| first <= *index));
            }
            bytes -= u64::from(segment.entries_end - start);
        }
        None
    }

    /// Returns the entries of `index..to` that are in the same segment as `index`, limited to about
    /// `max_bytes` but at least one entry.
    pub(super) fn run(&self, index: u64, to: u64, max_bytes: usize) -> Option<Run<'_>> {
        let (first, last) = self.bounds?;
        if index < first || index > last || to <= index {
            return None;
        }
        let position =
            self.list.partition_point(|segment| segment.first <= index).checked_sub(1)?;
        let segment = &self.list[position];
        let from = usize::try_from(index - segment.first).ok()?;
        let start = *segment.offsets.get(from)?;
        let available = usize::try_from(to.min(segment.next_index()) - index).ok()?;
        let limit = u64::from(start).saturating_add(max_bytes as u64);
        let entry_end =
            |i: usize| segment.offsets.get(i + 1).map_or(segment.entries_end, |end| *end);
        let candidates = &segment.offsets[from..from + available];
        // Count the entries that end within the limit. Each ends at the next one's offset.
        let fitting = candidates.partition_point(|&offset| u64::from(offset) < limit);
        let count = match fitting {
            0 | 1 => 1,
            _ if u64::from(entry_end(from + fitting - 1)) <= limit => fitting,
            _ => fitting - 1,
        };
        let offsets = &candidates[..count];
        Some(Run { segment, offsets, end: entry_end(from + count - 1) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::{Disk as _, FaultDisk};

    fn segment(sequence: u64) -> Segment {
        let file = FaultDisk::new(1).create("x").unwrap();
        Segment::new(file, sequence, RecordCodec::new(sequence, 7), 1 << 16)
    }

    /// Returns the sequence number and live entry count of each segment.
    fn entry_counts(segments: &Segments) -> Vec<(u64, usize)> {
        segments.iter().map(|s| (s.sequence, s.offsets.len())).collect()
    }

    fn sample() -> Segments {
        let mut segments = Segments::default();
        let mut index = 5;
        for sequence in 1..=3 {
            segments.add(segment(sequence));
            for i in 0..4_u32 {
                segments.push(index, 4096 + i * 100, 4096 + i * 100 + 100);
                index += 1;
            }
        }
        segments
    }

    #[test]
    fn appends_to_current_segment_after_truncation() {
        let mut segments = sample();
        assert_eq!(segments.bounds(), Some((5, 16)));
        segments.truncate_after(Some(6));
        assert_eq!(
            (segments.bounds(), entry_counts(&segments)),
            (Some((5, 6)), vec![(1, 2), (2, 0), (3, 0)])
        );
        segments.push(7, 9000, 9100);
        assert_eq!(segments.run(7, 99, 1).unwrap().segment.sequence, 3);
        assert_eq!(segments.run(6, 99, 1).unwrap().segment.sequence, 1);
        segments.truncate_after(None);
        assert_eq!(
            (segments.bounds(), entry_counts(&segments)),
            (None, vec![(1, 0), (2, 0), (3, 0)])
        );
        segments.truncate_after(Some(3));
        segments.push(1, 9200, 9300);
        assert_eq!(segments.run(1, 2, 1).unwrap().offsets, [9200]);
    }

    #[test]
    fn purge_releases_all_but_current_segment() {
        let mut segments = sample();
        let released: Vec<u64> = segments.purge_to(10).iter().map(|s| s.sequence).collect();
        assert_eq!((released, segments.bounds()), (vec![1], Some((11, 16))));
        assert_eq!(segments.run(11, 99, 1).unwrap().offsets, [4296]);
        let released: Vec<u64> = segments.purge_to(99).iter().map(|s| s.sequence).collect();
        assert_eq!((released, segments.bounds()), (vec![2], None));
        segments.push(100, 9000, 9100);
        assert_eq!(segments.bounds(), Some((100, 100)));
        assert_eq!(segments.run(100, 101, 1).unwrap().offsets, [9000]);
    }

    #[test]
    fn finds_the_index_before_a_number_of_bytes() {
        let indexes = [1, 100, 101, 500, 1100, 1101].map(|bytes| sample().index_before(bytes));
        assert_eq!(indexes, [Some(15), Some(15), Some(14), Some(11), Some(5), None]);
    }

    #[test]
    fn run_respects_segment_and_byte_limit() {
        let segments = sample();
        let cases = [
            ((5, 99, 1000), Some((4, 4496))),
            ((5, 7, 1000), Some((2, 4296))),
            ((6, 99, 0), Some((1, 4296))),
            ((5, 99, 199), Some((1, 4196))),
            ((5, 99, 200), Some((2, 4296))),
            ((5, 99, 399), Some((3, 4396))),
            ((9, 99, 1000), Some((4, 4496))),
            ((4, 99, 1000), None),
            ((17, 99, 1000), None),
            ((5, 5, 1000), None),
        ];
        for ((index, to, max_bytes), want) in cases {
            let got = segments.run(index, to, max_bytes).map(|run| (run.offsets.len(), run.end));
            assert_eq!(got, want, "{index}..{to} of {max_bytes} bytes");
        }
    }
}

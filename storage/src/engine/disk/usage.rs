//! Tracks the live data in each log entry, to drive garbage collection.

use std::collections::VecDeque;

/// Space usage of one log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EntryUsage {
    /// Generation of the keyspace that the entry changes.
    pub(super) generation: u64,
    /// Total size of the entry.
    pub(super) bytes: u64,
    /// Number of pairs not overwritten or deleted by a later entry.
    pub(super) live_pairs: u32,
    /// Size of the live pairs.
    live_bytes: u64,
}

/// Space usage of all entries in the log.
#[derive(Debug, Default)]
pub(super) struct LogUsage {
    /// Index of the first entry.
    first: u64,
    entries: VecDeque<EntryUsage>,
    bytes: u64,
    live_bytes: u64,
}

impl LogUsage {
    /// Creates an empty tracker whose next entry has index `first`.
    pub(super) fn starting_at(first: u64) -> Self {
        Self { first, ..Self::default() }
    }

    /// Returns the index of the next entry.
    pub(super) fn next_index(&self) -> u64 {
        self.first + self.entries.len() as u64
    }

    /// Returns the total size of all entries.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Adds the entry at [`LogUsage::next_index`], initially with no live pairs.
    pub(super) fn push(&mut self, generation: u64, bytes: u64) {
        self.bytes += bytes;
        self.entries.push_back(EntryUsage { generation, bytes, live_pairs: 0, live_bytes: 0 });
    }

    /// Returns the usage of entry `index`, if it exists.
    pub(super) fn get(&self, index: u64) -> Option<EntryUsage> {
        let offset = usize::try_from(index.checked_sub(self.first)?).ok()?;
        self.entries.get(offset).copied()
    }

    fn get_mut(&mut self, index: u64) -> Option<&mut EntryUsage> {
        let offset = usize::try_from(index.checked_sub(self.first)?).ok()?;
        self.entries.get_mut(offset)
    }

    /// Records a live pair of size `bytes` in entry `index`. Returns false if the entry does not
    /// exist.
    pub(super) fn add_live(&mut self, index: u64, bytes: u64) -> bool {
        let Some(entry) = self.get_mut(index) else { return false };
        entry.live_pairs += 1;
        entry.live_bytes += bytes;
        self.live_bytes += bytes;
        true
    }

    /// Records that a pair of size `bytes` in entry `index` was overwritten or deleted.
    pub(super) fn remove_live(&mut self, index: u64, bytes: u64) {
        let Some(entry) = self.get_mut(index) else { return };
        entry.live_pairs = entry.live_pairs.saturating_sub(1);
        entry.live_bytes = entry.live_bytes.saturating_sub(bytes);
        self.live_bytes = self.live_bytes.saturating_sub(bytes);
    }

    /// Marks all entries of `generation` as dead.
    pub(super) fn discard(&mut self, generation: u64) {
        for entry in self.entries.iter_mut().filter(|entry| entry.generation == generation) {
            self.live_bytes = self.live_bytes.saturating_sub(entry.live_bytes);
            (entry.live_pairs, entry.live_bytes) = (0, 0);
        }
    }

    /// Returns the index and usage of the oldest entry.
    pub(super) fn oldest(&self) -> Option<(u64, EntryUsage)> {
        self.entries.front().map(|entry| (self.first, *entry))
    }

    /// Removes leading dead entries and returns the index of the last one removed.
    pub(super) fn pop_dead(&mut self) -> Option<u64> {
        let mut last = None;
        while let Some(entry) = self.entries.front().filter(|entry| entry.live_pairs == 0) {
            self.bytes -= entry.bytes;
            self.entries.pop_front();
            last = Some(self.first);
            self.first += 1;
        }
        last
    }

    /// Returns true if garbage exceeds live data by more than `garbage_bytes`.
    pub(super) fn needs_gc(&self, garbage_bytes: u64) -> bool {
        self.bytes > 2 * self.live_bytes + garbage_bytes
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pops_dead_entries_from_the_front_only() {
        let mut usage = LogUsage::starting_at(5);
        for _ in 0..3 {
            let index = usage.next_index();
            usage.push(0, 100);
            assert!(usage.add_live(index, 40) && usage.add_live(index, 30));
        }
        assert!(!usage.add_live(8, 1) && !usage.add_live(4, 1));
        usage.remove_live(6, 40);
        usage.remove_live(6, 30);
        assert_eq!(usage.pop_dead(), None, "an older entry is still live");
        usage.remove_live(5, 40);
        usage.remove_live(5, 30);
        assert_eq!(usage.pop_dead(), Some(6));
        assert_eq!((usage.oldest().unwrap().0, usage.next_index(), usage.bytes()), (7, 8, 100));
        usage.push(1, 10);
        usage.discard(0);
        assert_eq!(
            (usage.pop_dead(), usage.next_index()),
            (Some(8), 9),
            "the new entry has no live pairs"
        );
    }

    #[test]
    fn needs_gc_when_mostly_garbage() {
        let mut usage = LogUsage::starting_at(1);
        usage.push(0, 100 << 20);
        usage.add_live(1, 34 << 20);
        assert!(!usage.needs_gc(32 << 20));
        usage.remove_live(1, 1 << 20);
        assert!(usage.needs_gc(32 << 20));
    }
}

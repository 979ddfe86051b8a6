//! The keys of one tree node, packed into one allocation.

/// A list of keys, which needs four bytes for each besides its contents.
#[derive(Debug, Default)]
pub(super) struct Keys {
    bytes: Vec<u8>,
    /// The offset at which each key ends.
    ends: Vec<u32>,
}

fn offset(bytes: usize) -> u32 {
    u32::try_from(bytes).expect("a node has few keys, each bounded by the request size")
}

/// Makes room for `extra` items. It grows by an eighth instead of doubling, because most of the
/// index consists of such lists.
pub(super) fn reserve<T>(list: &mut Vec<T>, extra: usize) {
    if list.len() + extra > list.capacity() {
        list.reserve_exact(extra + list.len() / 8);
    }
}

/// Frees the spare capacity. `shrink_to_fit` lets the allocator keep up to half of it.
pub(super) fn shrink<T>(list: &mut Vec<T>) {
    let mut old = std::mem::replace(list, Vec::with_capacity(list.len()));
    list.append(&mut old);
}

impl Keys {
    pub(super) fn len(&self) -> usize {
        self.ends.len()
    }

    /// Returns the total length of the keys.
    pub(super) fn bytes(&self) -> usize {
        self.bytes.len()
    }

    fn start(&self, at: usize) -> usize {
        at.checked_sub(1).map_or(0, |before| self.ends[before] as usize)
    }

    /// Panics if there is no key at `at`.
    pub(super) fn get(&self, at: usize) -> &[u8] {
        &self.bytes[self.start(at)..self.ends[at] as usize]
    }

    /// Returns the first position from `low` whose key is not `is_before`.
    pub(super) fn partition_point(
        &self,
        mut low: usize,
        is_before: impl Fn(&[u8]) -> bool,
    ) -> usize {
        let mut high = self.len();
        while low < high {
            let middle = usize::midpoint(low, high);
            if is_before(self.get(middle)) {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low
    }

    pub(super) fn insert(&mut self, at: usize, key: &[u8]) {
        let (start, old_end) = (self.start(at), self.bytes.len());
        reserve(&mut self.bytes, key.len());
        self.bytes.extend_from_slice(key);
        self.bytes.copy_within(start..old_end, start + key.len());
        self.bytes[start..start + key.len()].copy_from_slice(key);
        reserve(&mut self.ends, 1);
        self.ends.insert(at, offset(start));
        let added = offset(key.len());
        self.ends[at..].iter_mut().for_each(|end| *end += added);
    }

    /// Returns a copy with only the keys at `positions`.
    pub(super) fn select(&self, positions: impl Iterator<Item = usize> + Clone) -> Self {
        let bytes = positions.clone().map(|at| self.get(at).len()).sum();
        let ends = Vec::with_capacity(positions.clone().count());
        let mut keys = Self { bytes: Vec::with_capacity(bytes), ends };
        for at in positions {
            keys.bytes.extend_from_slice(self.get(at));
            keys.ends.push(offset(keys.bytes.len()));
        }
        keys
    }
}

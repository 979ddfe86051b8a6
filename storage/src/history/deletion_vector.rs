//! Deletion vectors: the changes that compaction has dropped but that are still stored in a block.

use crate::{
    Error,
    keys::corrupt,
    types::{PackedRev, Rev},
};

/// The encoding used when every change in the block is dead.
pub(crate) const ALL_DEAD: &[u8] = b"";

const ENTRY_BYTES: usize = 12;

/// A sorted set of revisions, using 12 bytes per revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct DeletionVector {
    revs: Vec<PackedRev>,
}

impl DeletionVector {
    pub(crate) fn len(&self) -> usize {
        self.revs.len()
    }

    pub(crate) fn contains(&self, rev: Rev) -> bool {
        self.revs.binary_search_by_key(&rev, |packed| packed.rev()).is_ok()
    }

    /// Adds `rev`. Returns false if it was already present.
    pub(crate) fn insert(&mut self, rev: Rev) -> bool {
        match self.revs.binary_search_by_key(&rev, |packed| packed.rev()) {
            Ok(_) => false,
            Err(i) => {
                self.revs.insert(i, PackedRev::new(rev, false));
                true
            }
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = Rev> + '_ {
        self.revs.iter().map(|packed| packed.rev())
    }

    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.revs.len() * ENTRY_BYTES);
        for rev in self.iter() {
            out.extend_from_slice(&rev.main.to_le_bytes());
            out.extend_from_slice(&rev.sub.to_le_bytes());
        }
        out
    }

    /// Decodes the stored deletion vector of a block with the changes `revs`.
    pub(crate) fn decode(bytes: &[u8], revs: impl Iterator<Item = Rev>) -> Result<Self, Error> {
        if bytes == ALL_DEAD {
            return Ok(Self { revs: revs.map(|rev| PackedRev::new(rev, false)).collect() });
        }
        let (entries, rest) = bytes.as_chunks::<ENTRY_BYTES>();
        if !rest.is_empty() {
            return Err(corrupt("deletion vector", "invalid length"));
        }
        let mut set = Self::default();
        for entry in entries {
            let (main, sub) = entry.split_at(8);
            let main = i64::from_le_bytes(main.try_into().unwrap_or_default());
            let sub = u32::from_le_bytes(sub.try_into().unwrap_or_default());
            set.insert(Rev { main, sub });
        }
        Ok(set)
    }
}

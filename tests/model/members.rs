//! Sets of members, small enough to be copied into every state.

use std::fmt;

/// A member's position in the model, which is also its member ID.
pub(crate) type Id = usize;

/// A set of up to eight members.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub(crate) struct Members(u8);

impl Members {
    pub(crate) fn of(ids: &[Id]) -> Self {
        ids.iter().copied().collect()
    }

    /// Returns the members `0..count`.
    pub(crate) fn first(count: usize) -> Self {
        (0..count).collect()
    }

    pub(crate) fn from_ids(ids: impl IntoIterator<Item = u64>) -> Self {
        ids.into_iter().map(|id| Id::try_from(id).expect("IDs are below eight")).collect()
    }

    pub(crate) fn to_ids(self) -> Vec<u64> {
        self.iter().map(|id| id as u64).collect()
    }

    pub(crate) fn iter(self) -> impl Iterator<Item = Id> {
        (0..8).filter(move |id| self.contains(*id))
    }

    pub(crate) fn contains(self, id: Id) -> bool {
        self.0 & (1 << id) != 0
    }

    pub(crate) fn with(self, id: Id) -> Self {
        Self(self.0 | (1 << id))
    }

    pub(crate) fn filter(self, mut keep: impl FnMut(Id) -> bool) -> Self {
        self.iter().filter(|id| keep(*id)).collect()
    }

    pub(crate) fn len(self) -> usize {
        self.0.count_ones() as usize
    }

    pub(crate) fn is_empty(self) -> bool {
        self.0 == 0
    }

    /// Returns whether this set includes more than half of `all`. False if `all` is empty.
    pub(crate) fn is_majority_of(self, all: Self) -> bool {
        Self(self.0 & all.0).len() * 2 > all.len()
    }

    /// Returns the nonempty subsets.
    pub(crate) fn subsets(self) -> impl Iterator<Item = Self> {
        (1..=self.0).filter(move |bits| bits & !self.0 == 0).map(Self)
    }
}

impl FromIterator<Id> for Members {
    fn from_iter<I: IntoIterator<Item = Id>>(ids: I) -> Self {
        ids.into_iter().fold(Self::default(), Self::with)
    }
}

impl fmt::Debug for Members {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_set().entries(self.iter()).finish()
    }
}

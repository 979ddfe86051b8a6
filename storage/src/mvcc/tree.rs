//! A B+ tree of keys, whose nodes summarize the entries below them.
//!
//! The summaries let a count, a compaction or an eviction skip the subtrees that it need not see.
//!
//! Invariants:
//! - only the root may be empty. Nodes are never merged, so one may have a single key;
//! - key `i` of a branch is a lower bound of child `i`, and above all keys of the child before. Key 0
//!   is unused;
//! - a summary's counts are exact, and its revisions are bounds.

use std::{iter::successors, ops::Range};

use slab::Slab;

use super::{
    entry::{KeyEntry, Lookup},
    keys::{Keys, reserve, shrink},
};
use crate::Revision;

/// Maximum number of keys in a node. Unit tests get deep trees from few keys.
const NODE_KEYS_MAX: usize = if cfg!(test) { 4 } else { 64 };
/// Size of the keys from which a node splits earlier, because an insertion moves them.
const NODE_BYTES_MAX: usize = 16 << 10;
/// Minimum number of keys in a node that splits.
const SPLIT_KEYS_MIN: usize = 4;

/// What is known about the entries below a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Summary {
    /// Keys whose newest version is not a tombstone.
    pub(super) live: usize,
    /// Keys whose newest value is in memory.
    pub(super) cached: usize,
    /// No key has changed after this revision.
    pub(super) changed_at: Revision,
    /// A compaction below this revision drops nothing.
    pub(super) prunable_from: Revision,
}

impl Default for Summary {
    fn default() -> Self {
        Self { live: 0, cached: 0, changed_at: 0, prunable_from: Revision::MAX }
    }
}

impl Summary {
    /// Summarizes an entry without reading its older changes, as if it had never been prunable before
    /// its newest one.
    pub(super) fn of_newest(entry: &KeyEntry) -> Self {
        let changed_at = entry.newest.rev().main;
        Self {
            live: entry.is_live().into(),
            cached: entry.newest.data().is_some().into(),
            changed_at,
            prunable_from: if entry.is_prunable() { changed_at } else { Revision::MAX },
        }
    }

    pub(super) fn merge(self, other: Self) -> Self {
        Self {
            live: self.live + other.live,
            cached: self.cached + other.cached,
            changed_at: self.changed_at.max(other.changed_at),
            prunable_from: self.prunable_from.min(other.prunable_from),
        }
    }
}

/// A leaf, which has entries, or a branch, which has children.
#[derive(Debug, Default)]
pub(super) struct Node {
    parent: Option<usize>,
    summary: Summary,
    pub(super) keys: Keys,
    pub(super) entries: Vec<KeyEntry>,
    children: Vec<usize>,
}

/// The keys from `start` up to, but not including, `end`. `None` is unbounded.
#[derive(Clone, Copy, Debug)]
pub(super) struct Span<'a> {
    pub(super) start: Option<&'a [u8]>,
    pub(super) end: Option<&'a [u8]>,
}

impl Node {
    fn position(&self, key: &[u8]) -> usize {
        self.keys.partition_point(0, |it| it < key)
    }

    /// Returns the positions of a leaf's keys in `span`, which must not be inverted.
    pub(super) fn positions(&self, span: Span<'_>) -> Range<usize> {
        let start = span.start.map_or(0, |start| self.position(start));
        start..span.end.map_or(self.keys.len(), |end| self.position(end))
    }

    /// Returns the position of the child of a branch that would hold `key`.
    fn child_position(&self, key: &[u8]) -> usize {
        self.keys.partition_point(1, |it| it <= key) - 1
    }

    fn position_of_child(&self, id: usize) -> usize {
        self.children.iter().position(|child| *child == id).expect("a parent lists its children")
    }
}

/// A leaf's ID, and a position in it.
pub(super) type Place = (usize, usize);

#[derive(Debug)]
pub(super) struct Tree {
    nodes: Slab<Node>,
    root: usize,
    len: usize,
}

impl Default for Tree {
    fn default() -> Self {
        let mut nodes = Slab::new();
        Self { root: nodes.insert(Node::default()), nodes, len: 0 }
    }
}

impl Tree {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn summary(&self) -> Summary {
        self.nodes[self.root].summary
    }

    pub(super) fn node(&self, id: usize) -> &Node {
        &self.nodes[id]
    }

    /// Returns the keys and entries of a leaf. A change of an entry needs an [`Self::adjust`].
    pub(super) fn leaf_mut(&mut self, id: usize) -> (&Keys, &mut [KeyEntry]) {
        let Node { keys, entries, .. } = &mut self.nodes[id];
        (keys, entries)
    }

    /// Returns the key and entry at any `place`, even an outdated one, if there are any.
    pub(super) fn get(&self, (leaf, at): Place) -> Option<(&[u8], &KeyEntry)> {
        let node = self.nodes.get(leaf)?;
        node.entries.get(at).map(|entry| (node.keys.get(at), entry))
    }

    /// Returns the leaf that would hold `key`, or the last one.
    pub(super) fn leaf_of(&self, key: Option<&[u8]>) -> usize {
        let mut id = self.root;
        loop {
            let node = &self.nodes[id];
            let Some(&last) = node.children.last() else { return id };
            id = key.map_or(last, |key| node.children[node.child_position(key)]);
        }
    }

    /// Returns the place of `key`, or else the one at which to insert it.
    pub(super) fn find(&self, key: &[u8]) -> Result<Place, Place> {
        let leaf = self.leaf_of(Some(key));
        let place = (leaf, self.nodes[leaf].position(key));
        if self.get(place).is_some_and(|(it, _)| it == key) { Ok(place) } else { Err(place) }
    }

    /// Returns the nearest leaf after `id`, or before it, skipping subtrees that are not `is_wanted`.
    pub(super) fn next_leaf(
        &self,
        mut id: usize,
        is_reverse: bool,
        is_wanted: impl Fn(&Summary) -> bool + Copy,
    ) -> Option<usize> {
        loop {
            let parent = self.nodes[id].parent?;
            let (children, at) =
                (&self.nodes[parent].children, self.nodes[parent].position_of_child(id));
            let rest = if is_reverse { &children[..at] } else { &children[at + 1..] };
            if let Some(leaf) = self.first_leaf(rest, is_reverse, is_wanted) {
                return Some(leaf);
            }
            id = parent;
        }
    }

    fn first_leaf(
        &self,
        ids: &[usize],
        is_reverse: bool,
        is_wanted: impl Fn(&Summary) -> bool + Copy,
    ) -> Option<usize> {
        let search = |&id: &usize| match &self.nodes[id] {
            node if !is_wanted(&node.summary) => None,
            node if node.children.is_empty() => Some(id),
            node => self.first_leaf(&node.children, is_reverse, is_wanted),
        };
        if is_reverse { ids.iter().rev().find_map(search) } else { ids.iter().find_map(search) }
    }

    /// Iterates over the entries in `span`. It may omit those of subtrees that are not `is_wanted`.
    pub(super) fn range<'a>(
        &'a self,
        span: Span<'a>,
        is_reverse: bool,
        is_wanted: impl Fn(&Summary) -> bool + Copy + 'a,
    ) -> impl Iterator<Item = (&'a [u8], &'a KeyEntry)> {
        let first = if is_reverse { span.end } else { span.start.or(Some(&[])) };
        let next = move |id: &usize| self.next_leaf(*id, is_reverse, is_wanted);
        let leaves = successors(Some(self.leaf_of(first)), next).map_while(move |id| {
            let (node, positions) = (&self.nodes[id], self.nodes[id].positions(span));
            let is_past =
                if is_reverse { positions.start == node.keys.len() } else { positions.end == 0 };
            (!is_past).then_some((node, positions))
        });
        leaves.flat_map(move |(node, Range { start, end })| {
            let positions =
                (start..end).map(move |at| if is_reverse { start + end - 1 - at } else { at });
            positions.map(|at| (node.keys.get(at), &node.entries[at]))
        })
    }

    /// Counts the keys in `span` that exist at `revision`. It visits the nodes at both ends, and those
    /// that have changed since.
    pub(super) fn count(&self, span: Span<'_>, revision: Revision) -> usize {
        self.count_below(self.root, span, revision)
    }

    fn count_below(&self, id: usize, span: Span<'_>, revision: Revision) -> usize {
        let node = &self.nodes[id];
        if span.start.or(span.end).is_none() && node.summary.changed_at <= revision {
            return node.summary.live;
        }
        let Some(last) = node.children.len().checked_sub(1) else {
            let entries = node.entries[node.positions(span)].iter();
            return entries.filter(|it| !matches!(it.lookup(revision), Lookup::None)).count();
        };
        let first = span.start.map_or(0, |start| node.child_position(start));
        let last = span.end.map_or(last, |end| node.child_position(end));
        let count = |at: usize| {
            let (start, end) =
                (span.start.filter(|_| at == first), span.end.filter(|_| at == last));
            self.count_below(node.children[at], Span { start, end }, revision)
        };
        (first..=last).map(count).sum()
    }

    /// Updates the summaries after an entry of `leaf` has changed from `before` to `after`.
    pub(super) fn adjust(&mut self, leaf: usize, before: Summary, after: Summary) {
        let mut next = Some(leaf);
        while let Some(id) = next {
            let Node { summary, parent, .. } = &mut self.nodes[id];
            *summary = summary.merge(after);
            summary.live -= before.live;
            summary.cached -= before.cached;
            next = *parent;
        }
    }

    /// Inserts an entry at the place that [`Self::find`] has returned.
    pub(super) fn insert(&mut self, (mut id, mut at): Place, key: &[u8], entry: KeyEntry) {
        self.len += 1;
        self.adjust(id, Summary::default(), Summary::of_newest(&entry));
        let leaf = &mut self.nodes[id];
        leaf.keys.insert(at, key);
        reserve(&mut leaf.entries, 1);
        leaf.entries.insert(at, entry);
        loop {
            let keys = &self.nodes[id].keys;
            let len = keys.len();
            if len <= NODE_KEYS_MAX && (len < SPLIT_KEYS_MIN || keys.bytes() <= NODE_BYTES_MAX) {
                return;
            }
            // Keys that arrive in order would leave every node half empty.
            (id, at) = self.split(id, if at + 1 == len { len - len.div_ceil(8) } else { len / 2 });
        }
    }

    /// Moves the keys from position `at` to a new node. Returns its parent, and its position there.
    fn split(&mut self, id: usize, at: usize) -> Place {
        let parent = self.nodes[id].parent.unwrap_or_else(|| {
            let summary = self.nodes[id].summary;
            let mut root = Node { summary, children: vec![id], ..Node::default() };
            root.keys.insert(0, &[]);
            self.root = self.nodes.insert(root);
            self.root
        });
        let left = &mut self.nodes[id];
        left.parent = Some(parent);
        let keys = left.keys.select(at..left.keys.len());
        left.keys = left.keys.select(0..at);
        let mut right = Node { parent: Some(parent), keys, ..Node::default() };
        let mut bound = right.keys.get(0).to_vec();
        if left.children.is_empty() {
            let shared = left.keys.get(at - 1).iter().zip(&bound).take_while(|(a, b)| a == b);
            bound.truncate(shared.count() + 1);
            right.entries = left.entries.split_off(at);
            shrink(&mut left.entries);
        } else {
            right.children = left.children.split_off(at);
        }
        let new = self.nodes.vacant_key();
        right.children.iter().for_each(|child| self.nodes[*child].parent = Some(new));
        self.nodes.insert(right);
        self.summarize(id);
        self.summarize(new);
        let branch = &mut self.nodes[parent];
        let at = branch.position_of_child(id) + 1;
        branch.keys.insert(at, &bound);
        branch.children.insert(at, new);
        (parent, at)
    }

    fn summarize(&mut self, id: usize) {
        let Node { entries, children, .. } = &self.nodes[id];
        let exact =
            |it: &KeyEntry| Summary { prunable_from: it.prunable_from(), ..Summary::of_newest(it) };
        let parts =
            entries.iter().map(exact).chain(children.iter().map(|it| self.nodes[*it].summary));
        self.nodes[id].summary = parts.fold(Summary::default(), Summary::merge);
    }

    /// Lets `keep` change the entries of a leaf, and removes those for which it returns false. The
    /// IDs of other leaves stay valid.
    pub(super) fn retain(
        &mut self,
        mut id: usize,
        mut keep: impl FnMut(&[u8], &mut KeyEntry) -> bool,
    ) {
        let Node { keys, entries, .. } = &mut self.nodes[id];
        let (mut kept, mut positions) = (Vec::with_capacity(keys.len()), 0..);
        entries.retain_mut(|entry| {
            let at = positions.next().filter(|at| keep(keys.get(*at), entry));
            kept.extend(at);
            at.is_some()
        });
        if kept.len() < keys.len() {
            self.len -= keys.len() - kept.len();
            *keys = keys.select(kept.into_iter());
            shrink(entries);
        }
        while let Some(parent) = self.nodes[id].parent {
            if self.nodes[id].keys.len() == 0 {
                self.nodes.remove(id);
                let branch = &mut self.nodes[parent];
                let gone = branch.position_of_child(id);
                branch.keys = branch.keys.select((0..branch.keys.len()).filter(|at| *at != gone));
                branch.children.remove(gone);
            } else {
                self.summarize(id);
            }
            id = parent;
        }
        self.summarize(id);
    }
}

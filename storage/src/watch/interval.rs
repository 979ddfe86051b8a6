//! An interval tree over half-open byte ranges that finds all intervals containing a point.
//!
//! It is a treap ordered by `(start, end)`. Each node tracks the maximum end in its subtree, so a
//! search can skip whole subtrees. Priorities are hashes of a counter, which keeps the tree
//! balanced and deterministic.

use std::cmp::Ordering;

/// Index of a node.
type Link = Option<usize>;

#[derive(Debug)]
struct Node<V> {
    start: Box<[u8]>,
    /// Exclusive end, or `None` if unbounded.
    end: Option<Box<[u8]>>,
    /// The node of this subtree with the greatest end.
    max_end_node: usize,
    priority: u64,
    left: Link,
    right: Link,
    value: V,
}

/// A map keyed by intervals that supports stabbing queries.
#[derive(Debug)]
pub(crate) struct IntervalMap<V> {
    nodes: Vec<Node<V>>,
    free: Vec<usize>,
    root: Link,
    inserted: u64,
}

impl<V> Default for IntervalMap<V> {
    fn default() -> Self {
        Self { nodes: Vec::new(), free: Vec::new(), root: None, inserted: 0 }
    }
}

impl<V: Default> IntervalMap<V> {
    /// Returns the value of an interval, inserting the default if it is absent.
    pub(crate) fn get_or_default(&mut self, start: &[u8], end: Option<&[u8]>) -> &mut V {
        let id = match self.find(start, end) {
            Some(id) => id,
            None => self.add(start, end),
        };
        &mut self.nodes[id].value
    }

    fn find(&self, start: &[u8], end: Option<&[u8]>) -> Link {
        let mut link = self.root;
        while let Some(id) = link {
            let node = &self.nodes[id];
            link = match compare((start, end), (&node.start, node.end.as_deref())) {
                Ordering::Less => node.left,
                Ordering::Greater => node.right,
                Ordering::Equal => return Some(id),
            };
        }
        None
    }

    fn add(&mut self, start: &[u8], end: Option<&[u8]>) -> usize {
        self.inserted += 1;
        let node = |max_end_node| Node {
            start: Box::from(start),
            end: end.map(Box::from),
            max_end_node,
            priority: mix(self.inserted),
            left: None,
            right: None,
            value: V::default(),
        };
        let id = match self.free.pop() {
            Some(id) => {
                self.nodes[id] = node(id);
                id
            }
            None => {
                self.nodes.push(node(self.nodes.len()));
                self.nodes.len() - 1
            }
        };
        let (left, right) = self.split(self.root, start, end);
        let left = self.merge(left, Some(id));
        self.root = self.merge(left, right);
        id
    }

    /// Removes an interval.
    pub(crate) fn remove(&mut self, start: &[u8], end: Option<&[u8]>) {
        let Some(id) = self.find(start, end) else { return };
        self.root = self.unlink(self.root, id);
        let node = &mut self.nodes[id];
        node.value = V::default();
        (node.start, node.end) = (Box::default(), None);
        self.free.push(id);
    }

    fn unlink(&mut self, link: Link, target: usize) -> Link {
        let id = link?;
        if id == target {
            return self.merge(self.nodes[id].left, self.nodes[id].right);
        }
        let (node, target_node) = (&self.nodes[id], &self.nodes[target]);
        let order = compare(
            (&target_node.start, target_node.end.as_deref()),
            (&node.start, node.end.as_deref()),
        );
        if order == Ordering::Less {
            self.nodes[id].left = self.unlink(self.nodes[id].left, target);
        } else {
            self.nodes[id].right = self.unlink(self.nodes[id].right, target);
        }
        self.update(id);
        Some(id)
    }

    /// Calls `visit` for every interval that contains `point`.
    pub(crate) fn stab(&self, point: &[u8], visit: &mut impl FnMut(&V)) {
        self.stab_from(self.root, point, visit);
    }

    fn stab_from(&self, mut link: Link, point: &[u8], visit: &mut impl FnMut(&V)) {
        while let Some(id) = link {
            let node = &self.nodes[id];
            if !is_above(self.nodes[node.max_end_node].end.as_deref(), point) {
                return;
            }
            self.stab_from(node.left, point, visit);
            if &node.start[..] > point {
                return;
            }
            if is_above(node.end.as_deref(), point) {
                visit(&node.value);
            }
            link = node.right;
        }
    }

    /// Splits a subtree into the nodes less than `(start, end)` and the rest.
    fn split(&mut self, link: Link, start: &[u8], end: Option<&[u8]>) -> (Link, Link) {
        let Some(id) = link else { return (None, None) };
        let node = &self.nodes[id];
        if compare((&node.start, node.end.as_deref()), (start, end)) == Ordering::Less {
            let (left, right) = self.split(node.right, start, end);
            self.nodes[id].right = left;
            self.update(id);
            (Some(id), right)
        } else {
            let (left, right) = self.split(node.left, start, end);
            self.nodes[id].left = right;
            self.update(id);
            (left, Some(id))
        }
    }

    /// Joins two subtrees. All nodes in `left` must be less than those in `right`.
    fn merge(&mut self, left: Link, right: Link) -> Link {
        let (Some(a), Some(b)) = (left, right) else { return left.or(right) };
        if self.nodes[a].priority > self.nodes[b].priority {
            self.nodes[a].right = self.merge(self.nodes[a].right, right);
            self.update(a);
            Some(a)
        } else {
            self.nodes[b].left = self.merge(left, self.nodes[b].left);
            self.update(b);
            Some(b)
        }
    }

    fn update(&mut self, id: usize) {
        let end_of = |id: usize| self.nodes[id].end.as_deref();
        let mut max_end_node = id;
        for child in [self.nodes[id].left, self.nodes[id].right].into_iter().flatten() {
            let candidate = self.nodes[child].max_end_node;
            if compare_ends(end_of(candidate), end_of(max_end_node)) == Ordering::Greater {
                max_end_node = candidate;
            }
        }
        self.nodes[id].max_end_node = max_end_node;
    }
}

fn is_above(end: Option<&[u8]>, point: &[u8]) -> bool {
    end.is_none_or(|end| point < end)
}

fn compare(a: (&[u8], Option<&[u8]>), b: (&[u8], Option<&[u8]>)) -> Ordering {
    a.0.cmp(b.0).then_with(|| compare_ends(a.1, b.1))
}

fn compare_ends(a: Option<&[u8]>, b: Option<&[u8]>) -> Ordering {
    match (a, b) {
        (None, None) => Ordering::Equal,
        (None, Some(_)) => Ordering::Greater,
        (Some(_), None) => Ordering::Less,
        (Some(a), Some(b)) => a.cmp(b),
    }
}

/// Hashes a counter with the SplitMix64 finalizer.
fn mix(counter: u64) -> u64 {
    let mut bits = counter.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    bits ^ (bits >> 31)
}

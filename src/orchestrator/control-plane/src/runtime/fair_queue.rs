//! A queue that serves namespaces in turn, so that one namespace's backlog does not delay another.

use std::{
    collections::{HashMap, VecDeque},
    sync::Arc,
};

/// The items of one namespace.
#[derive(Debug)]
struct Lane<T> {
    items: VecDeque<T>,
    is_parked: bool,
}

/// First in, first out within a namespace, and round robin between namespaces.
#[derive(Debug)]
pub(super) struct FairQueue<T> {
    /// Only lanes that have items.
    lanes: HashMap<Arc<str>, Lane<T>>,
    /// The lanes that are not parked, in the order in which they are served.
    rotation: VecDeque<Arc<str>>,
    len: usize,
}

impl<T> Default for FairQueue<T> {
    fn default() -> Self {
        Self { lanes: HashMap::new(), rotation: VecDeque::new(), len: 0 }
    }
}

impl<T> FairQueue<T> {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn len_of(&self, namespace: &str) -> usize {
        self.lanes.get(namespace).map_or(0, |lane| lane.items.len())
    }

    /// Returns whether a namespace that is not parked has items.
    pub(super) fn is_ready(&self) -> bool {
        !self.rotation.is_empty()
    }

    pub(super) fn push(&mut self, namespace: &Arc<str>, item: T) {
        let lane = self.lanes.entry(Arc::clone(namespace)).or_insert_with(|| {
            self.rotation.push_back(Arc::clone(namespace));
            Lane { items: VecDeque::new(), is_parked: false }
        });
        lane.items.push_back(item);
        self.len += 1;
    }

    /// Takes an item from the next namespace for which `has_capacity` holds. The namespaces before
    /// it are parked, so that they cost nothing until [`FairQueue::unpark`].
    pub(super) fn pop(&mut self, has_capacity: impl Fn(&str) -> bool) -> Option<T> {
        loop {
            let namespace = self.rotation.pop_front()?;
            let lane = self.lanes.get_mut(&namespace)?;
            if !has_capacity(&namespace) {
                lane.is_parked = true;
                continue;
            }
            let item = lane.items.pop_front();
            if lane.items.is_empty() {
                self.lanes.remove(&namespace);
            } else {
                self.rotation.push_back(namespace);
            }
            self.len -= 1;
            return item;
        }
    }

    pub(super) fn unpark(&mut self, namespace: &Arc<str>) {
        if let Some(lane) = self.lanes.get_mut(namespace)
            && std::mem::take(&mut lane.is_parked)
        {
            self.rotation.push_back(Arc::clone(namespace));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn serves_namespaces_in_turn_and_skips_parked_ones() {
        let mut queue = FairQueue::default();
        for item in ["a1", "a2", "a3", "a4", "b1", "c1", "c2"] {
            queue.push(&item[..1].into(), item);
        }
        let first: Vec<_> = (0..4).filter_map(|_| queue.pop(|_| true)).collect();
        assert_eq!(first, ["a1", "b1", "c1", "a2"]);
        assert_eq!(queue.pop(|namespace| namespace != "c"), Some("a3"));
        assert_eq!((queue.pop(|_| true), queue.pop(|_| true)), (Some("a4"), None));
        assert_eq!((queue.is_ready(), queue.len()), (false, 1));
        queue.unpark(&"c".into());
        assert_eq!((queue.pop(|_| true), queue.len()), (Some("c2"), 0));
    }
}

//! Bounds the memory of the large objects that one watch delivers in typed form.
//!
//! A short object can be hundreds of times larger once it is decoded. Objects of ordinary size are
//! delivered, since a node cannot work without them. The members' memory limit bounds them, and for
//! pods the [`backlog`](super::backlog).

use std::collections::BTreeMap;

use kube::api::ObjectMeta;

/// Size of a typed form above which it counts against the budget.
pub(super) const LARGE_BYTES: usize = 256 << 10;
/// Total size of the large objects of one namespace, so that it leaves room for others.
const NAMESPACE_BYTES_MAX: usize = 16 << 20;
/// Total size of all large objects.
const TOTAL_BYTES_MAX: usize = 64 << 20;

/// A namespace and a name.
pub(super) type Key = (Option<String>, Option<String>);

pub(super) fn key(object: &ObjectMeta) -> Key {
    (object.namespace.clone(), object.name.clone())
}

/// The sizes of the large objects that the consumer of a watch holds, by namespace and name.
#[derive(Debug, Default)]
pub(super) struct Budget(BTreeMap<Key, usize>);

impl Budget {
    /// Returns whether a version of an object that takes `bytes` may be decoded. If not, its last
    /// version still counts, because the consumer may keep it.
    pub(super) fn admit(&mut self, object: &ObjectMeta, bytes: usize) -> bool {
        if bytes <= LARGE_BYTES {
            self.release(object);
            return true;
        }
        let key = key(object);
        let (mut in_namespace, mut total) = (bytes, bytes);
        for ((namespace, _), size) in self.0.iter().filter(|(other, _)| **other != key) {
            in_namespace += if *namespace == key.0 { *size } else { 0 };
            total += size;
        }
        let fits = in_namespace <= NAMESPACE_BYTES_MAX && total <= TOTAL_BYTES_MAX;
        if fits {
            self.0.insert(key, bytes);
        }
        fits
    }

    /// Stops counting a deleted object.
    pub(super) fn release(&mut self, object: &ObjectMeta) {
        if !self.0.is_empty() {
            self.0.remove(&key(object));
        }
    }

    /// Stops counting the objects that were deleted before a list. The others keep their places.
    pub(super) fn end_list(&mut self, is_listed: impl Fn(&Key) -> bool) {
        self.0.retain(|key, _| is_listed(key));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(namespace: &str, name: &str) -> ObjectMeta {
        ObjectMeta {
            namespace: Some(namespace.into()),
            name: Some(name.into()),
            ..ObjectMeta::default()
        }
    }

    #[test]
    fn large_objects_are_limited_per_namespace_and_in_total() {
        let mut budget = Budget::default();
        for namespace in ["a", "a", "b", "c", "d"] {
            assert!(budget.admit(&object(namespace, "1"), NAMESPACE_BYTES_MAX), "{namespace}");
            assert!(!budget.admit(&object(namespace, "2"), LARGE_BYTES + 1), "{namespace}");
        }
        assert!(!budget.admit(&object("e", "1"), LARGE_BYTES + 1));
        assert!(budget.admit(&object("a", "2"), LARGE_BYTES), "an ordinary object");
        budget.release(&object("a", "1"));
        assert!(budget.admit(&object("e", "1"), NAMESPACE_BYTES_MAX));
    }
}

//! How much memory each namespace occupies, and how much history it adds to the store.

use std::{collections::HashMap, sync::Arc, time::Duration};

use crate::{object::Object, resources::events};

/// Writes count for one to two such periods, which is about as long as the store keeps history.
const WRITE_PERIOD: Duration = Duration::from_secs(300);

/// The usage of one namespace, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct NamespaceUsage {
    /// The [`Object::cost`] of all objects except Events.
    pub(crate) objects: u64,
    /// The [`Object::cost`] of all Events.
    pub(crate) events: u64,
    /// The JSON size of all objects.
    pub(crate) stored: u64,
    /// The JSON size of recent writes.
    pub(crate) written: u64,
}

/// The usage of all namespaces.
#[derive(Debug, Default)]
pub(super) struct Usage {
    live: HashMap<Arc<str>, NamespaceUsage>,
    /// Bytes written in the current and the previous period.
    written: [HashMap<Arc<str>, u64>; 2],
    period_start: Duration,
}

impl Usage {
    pub(super) fn get(&self, namespace: &str) -> NamespaceUsage {
        let written = self.written.iter().filter_map(|period| period.get(namespace)).sum();
        NamespaceUsage { written, ..self.live.get(namespace).copied().unwrap_or_default() }
    }

    /// Forgets all objects before a relist. The store still has their history.
    pub(super) fn clear_objects(&mut self) {
        self.live.clear();
    }

    pub(super) fn replace(&mut self, old: Option<&Object>, new: Option<&Object>) {
        let Some(object) = new.or(old) else { return };
        let usage = self.live.entry(Arc::clone(&object.key.namespace)).or_default();
        let adjust = |total: &mut u64, size: fn(&Object) -> u64| {
            *total = *total + new.map_or(0, size) - old.map_or(0, size);
        };
        let is_event = object.resource.is(events());
        adjust(if is_event { &mut usage.events } else { &mut usage.objects }, |it| it.cost);
        adjust(&mut usage.stored, |it| it.raw.len() as u64);
        if usage.stored == 0 {
            self.live.remove(&object.key.namespace);
        }
    }

    /// Counts a write. The members' Lease renewals keep the periods advancing in an idle cluster.
    pub(super) fn record_write(&mut self, object: &Object) {
        if object.observed_at >= self.period_start + WRITE_PERIOD {
            self.written = [HashMap::new(), std::mem::take(&mut self.written[0])];
            self.period_start = object.observed_at;
        }
        *self.written[0].entry(Arc::clone(&object.key.namespace)).or_default() +=
            object.raw.len() as u64;
    }
}

#[cfg(test)]
mod tests {
    use tripod_kube_api::kinds::Resource;
    use tripod_storage::KeyValue;

    use super::*;
    use crate::{object::Key, resources::config_maps};

    fn object(resource: &Resource, namespace: &str, periods: u32) -> Object {
        let kv = KeyValue { value: r#"{"metadata":{}}"#.into(), ..KeyValue::default() };
        Object::decode(resource, &Key::new(namespace, "x"), &kv, WRITE_PERIOD * periods).unwrap()
    }

    #[test]
    fn writes_outlast_their_objects_by_two_periods() {
        let mut usage = Usage::default();
        let all = [object(config_maps(), "a", 0), object(events(), "a", 0)];
        for object in &all {
            usage.replace(None, Some(object));
            usage.record_write(object);
        }
        let (objects, events) = (all[0].cost, all[1].cost);
        assert_eq!(usage.get("a"), NamespaceUsage { objects, events, stored: 30, written: 30 });
        all.iter().for_each(|object| usage.replace(Some(object), None));
        for (periods, written) in [(1, 30), (2, 0)] {
            usage.record_write(&object(config_maps(), "b", periods));
            assert_eq!(usage.get("a"), NamespaceUsage { written, ..NamespaceUsage::default() });
        }
    }
}

//! How much memory each namespace or node occupies, and how much history it adds to the store.

use std::{collections::HashMap, fmt, sync::Arc, time::Duration};

use tripod_kube_api::{kinds::Resource, local_volume::NODE_LABEL};

use crate::{object::Object, resources::events, settings::LEASE_NAMESPACE};

/// Writes count for one to two such periods, which is about as long as the store keeps history.
const WRITE_PERIOD: Duration = Duration::from_secs(300);
/// A node also holds an Ingress in two routing tables while it changes, and in its checkpoint.
const INGRESS_COPIES: u64 = 4;

/// What an object counts against.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Account {
    /// A namespace, or with an empty name, the cluster-scoped objects.
    Namespace(Arc<str>),
    /// The objects that belong to a node, so that it cannot use up the share of other nodes.
    Node(Box<str>),
}

impl Account {
    /// Returns the account of an object. `label` looks up its labels.
    pub(crate) fn of<'a>(
        resource: &Resource,
        namespace: &Arc<str>,
        name: &'a str,
        label: impl FnOnce(&str) -> Option<&'a str>,
    ) -> Self {
        let node = match resource.builtin_kind() {
            "Node" | "CSINode" => Some(name),
            "Lease" if **namespace == *LEASE_NAMESPACE => Some(name),
            "PersistentVolume" => label(NODE_LABEL),
            _ => None,
        };
        node.map_or_else(|| Self::Namespace(Arc::clone(namespace)), |node| Self::Node(node.into()))
    }

    fn of_object(object: &Object) -> Self {
        Self::of(&object.resource, &object.key.namespace, &object.key.name, |key| object.label(key))
    }
}

impl fmt::Display for Account {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Namespace(name) if name.is_empty() => f.write_str("the cluster scope"),
            Self::Namespace(name) => write!(f, "namespace {name}"),
            Self::Node(name) => write!(f, "node {name}"),
        }
    }
}

/// The usage of one account, in bytes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct AccountUsage {
    /// The [`Object::cost`] of all objects except Events.
    pub(crate) objects: u64,
    /// The [`Object::cost`] of all Events.
    pub(crate) events: u64,
    /// The [`held_bytes`] of all objects.
    pub(crate) memory: u64,
    /// The JSON size of all objects.
    pub(crate) stored: u64,
    /// The JSON size of recent writes.
    pub(crate) written: u64,
}

/// Returns the memory that an object takes in this member, or in each node if that is more. A node
/// cannot refuse these kinds without breaking them, so the members' limit must bound them there too.
fn held_bytes(object: &Object) -> u64 {
    object.memory.max(match object.resource.builtin_kind() {
        "Service" | "EndpointSlice" | "NetworkPolicy" => object.cost,
        "Ingress" => INGRESS_COPIES * object.cost,
        _ => 0,
    })
}

/// The usage of all accounts.
#[derive(Debug, Default)]
pub(super) struct Usage {
    live: HashMap<Account, AccountUsage>,
    /// The [`held_bytes`] of the objects of all accounts.
    pub(super) memory: u64,
    /// Bytes written in the current and the previous period.
    written: [HashMap<Account, u64>; 2],
    period_start: Duration,
}

impl Usage {
    pub(super) fn get(&self, account: &Account) -> AccountUsage {
        let written = self.written.iter().filter_map(|period| period.get(account)).sum();
        AccountUsage { written, ..self.live.get(account).copied().unwrap_or_default() }
    }

    /// Forgets all objects before a relist. The store still has their history.
    pub(super) fn clear_objects(&mut self) {
        self.live.clear();
        self.memory = 0;
    }

    pub(super) fn replace(&mut self, old: Option<&Object>, new: Option<&Object>) {
        // The versions can have different accounts.
        if let Some(new) = new {
            self.adjust(new, |total, size| *total += size);
        }
        if let Some(old) = old {
            self.adjust(old, |total, size| *total -= size);
        }
    }

    fn adjust(&mut self, object: &Object, apply: fn(&mut u64, u64)) {
        let account = Account::of_object(object);
        let usage = self.live.entry(account.clone()).or_default();
        let is_event = object.resource.is(events());
        apply(if is_event { &mut usage.events } else { &mut usage.objects }, object.cost);
        apply(&mut usage.memory, held_bytes(object));
        apply(&mut self.memory, held_bytes(object));
        apply(&mut usage.stored, object.raw.len() as u64);
        if usage.stored == 0 {
            self.live.remove(&account);
        }
    }

    /// Counts a write. The members' Lease renewals keep the periods advancing in an idle cluster.
    pub(super) fn record_write(&mut self, object: &Object) {
        if object.observed_at >= self.period_start + WRITE_PERIOD {
            self.written = [HashMap::new(), std::mem::take(&mut self.written[0])];
            self.period_start = object.observed_at;
        }
        *self.written[0].entry(Account::of_object(object)).or_default() += object.raw.len() as u64;
    }
}

#[cfg(test)]
mod tests {
    use tripod_storage::KeyValue;

    use super::*;
    use crate::{object::Key, resources::config_maps};

    fn object(resource: &Resource, namespace: &str, periods: u32) -> Object {
        let kv = KeyValue { value: r#"{"metadata":{}}"#.into(), ..KeyValue::default() };
        Object::decode(resource, &Key::new(namespace, "x"), &kv, WRITE_PERIOD * periods).unwrap()
    }

    #[test]
    fn writes_outlast_their_objects_by_two_periods() {
        let (mut usage, account) = (Usage::default(), Account::Namespace("a".into()));
        let all = [object(config_maps(), "a", 0), object(events(), "a", 0)];
        for object in &all {
            usage.replace(None, Some(object));
            usage.record_write(object);
        }
        let (objects, events) = (all[0].cost, all[1].cost);
        assert_eq!(
            usage.get(&account),
            AccountUsage { objects, events, memory: 0, stored: 30, written: 30 }
        );
        all.iter().for_each(|object| usage.replace(Some(object), None));
        for (periods, written) in [(1, 30), (2, 0)] {
            usage.record_write(&object(config_maps(), "b", periods));
            assert_eq!(usage.get(&account), AccountUsage { written, ..AccountUsage::default() });
        }
    }
}

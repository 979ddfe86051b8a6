//! Ensures that every namespace has the default ServiceAccount and the root CA ConfigMap.

use serde_json::json;

use crate::{
    cache::{Change, snapshot::Snapshot},
    object::Key,
    registry::ROOT_CA_CONFIG_MAP,
    resources::{config_maps, namespaces, service_accounts},
    runtime::controller::{Controller, Now, Plan, Write, key_if_kind},
};

/// Service account of pods that do not specify one.
const DEFAULT_ACCOUNT: &str = "default";

#[derive(Debug)]
pub(super) struct ServiceAccountController;

impl Controller for ServiceAccountController {
    fn name(&self) -> &'static str {
        "serviceaccount-controller"
    }

    fn keys_to_reconcile(&self, change: &Change, _snapshot: &Snapshot) -> Vec<Key> {
        let name = &*change.object().key.name;
        let is_deleted =
            change.new.is_none() && (name == DEFAULT_ACCOUNT || name == ROOT_CA_CONFIG_MAP);
        let deleted_key = key_if_kind(change, service_accounts())
            .or(key_if_kind(change, config_maps()))
            .filter(|_| is_deleted);
        let namespace = deleted_key
            .map(|key| Key::new("", &key.namespace))
            .or(key_if_kind(change, namespaces()));
        namespace.into_iter().collect()
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, _now: Now) -> Plan {
        let Some(namespace) =
            snapshot.get(namespaces(), key).filter(|namespace| !namespace.is_terminating)
        else {
            return Plan::default();
        };
        let mut plan = Plan::default();
        let name = namespace.key.name.to_string();
        if snapshot.get(service_accounts(), &Key::new(&name, DEFAULT_ACCOUNT)).is_none() {
            let object = json!({ "metadata": { "name": DEFAULT_ACCOUNT } });
            plan.writes.push(Write::Create {
                resource: service_accounts().clone(),
                namespace: name.clone(),
                object,
            });
        }
        if snapshot.get(config_maps(), &Key::new(&name, ROOT_CA_CONFIG_MAP)).is_none() {
            // Copy the CA from any other namespace.
            let existing = snapshot
                .all(config_maps())
                .find(|config_map| &*config_map.key.name == ROOT_CA_CONFIG_MAP);
            if let Some(existing) = existing {
                let object = json!({ "metadata": { "name": ROOT_CA_CONFIG_MAP }, "data": existing.value()["data"] });
                plan.writes.push(Write::Create {
                    resource: config_maps().clone(),
                    namespace: name,
                    object,
                });
            }
        }
        plan
    }
}

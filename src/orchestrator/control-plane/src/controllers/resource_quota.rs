//! Recalculates ResourceQuota usage. New objects are charged earlier, by quota admission.

use serde_json::json;

use crate::{
    admission::quota::calculate_usage,
    cache::{Change, snapshot::Snapshot},
    object::Key,
    resources::quotas,
    runtime::controller::{Controller, Now, Plan, Write, key_if_kind},
};

#[derive(Debug)]
pub(super) struct ResourceQuotaController;

impl Controller for ResourceQuotaController {
    fn name(&self) -> &'static str {
        "resourcequota-controller"
    }

    fn keys_to_reconcile(&self, change: &Change, snapshot: &Snapshot) -> Vec<Key> {
        if let Some(key) = key_if_kind(change, quotas()) {
            return vec![key];
        }
        // Detects creation, deletion and pod phase changes.
        let phase = |object: &Option<std::sync::Arc<crate::object::Object>>| {
            object.as_ref().map(|object| object.pod().phase)
        };
        let affects_usage = phase(&change.old) != phase(&change.new)
            || change.object().resource.builtin_kind() == "Service";
        let affected = snapshot
            .in_namespace(quotas(), &change.object().key.namespace)
            .filter(|_| affects_usage);
        affected.map(|quota| quota.key.clone()).collect()
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, _now: Now) -> Plan {
        let Some(object) = snapshot.get(quotas(), key).filter(|object| !object.is_terminating)
        else {
            return Plan::default();
        };
        let value = object.value();
        let kinds = snapshot.catalog().stored().filter(|resource| {
            resource.is_namespaced && resource.is_stored() && resource.builtin_kind() != "Event"
        });
        let kinds = kinds.filter(|resource| std::ptr::eq(resource.storage_resource(), *resource));
        let objects = kinds.flat_map(|kind| {
            snapshot.in_namespace(kind, &key.namespace).map(move |object| (kind, object.value()))
        });
        let status =
            json!({ "hard": value["spec"]["hard"], "used": calculate_usage(&value, objects) });
        if value["status"] == status {
            return Plan::default();
        }
        let mut changed = value;
        changed["status"] = status;
        vec![Write::status(object, changed)].into()
    }
}

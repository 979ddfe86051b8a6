//! ResourceQuotas: counts what is there. New objects are counted by those who make them; see `registry::quota`.

use serde_json::json;
use tripod_kube_api::kinds::RESOURCES;

use crate::{
    admission::quota::used,
    cache::{Change, snapshot::World},
    object::Key,
    resources::quotas,
    runtime::controller::{Controller, Now, Plan, Write, own},
};

/// See the module.
#[derive(Debug)]
pub(super) struct Quotas;

impl Controller for Quotas {
    fn name(&self) -> &'static str {
        "resourcequota-controller"
    }

    fn touched(&self, change: &Change, world: &World) -> Vec<Key> {
        if let Some(key) = own(change, quotas()) {
            return vec![key];
        }
        // What has come, gone, or ended.
        let phase = |object: &Option<std::sync::Arc<crate::object::Object>>| {
            object.as_ref().map(|one| one.pod().phase)
        };
        let is_new = phase(&change.before) != phase(&change.now)
            || change.object().resource.kind == "Service";
        let all = world.of_namespace(quotas(), &change.object().key.namespace).filter(|_| is_new);
        all.map(|quota| quota.key.clone()).collect()
    }

    fn reconcile(&self, key: &Key, world: &World, _now: Now) -> Plan {
        let Some(object) = world.get(quotas(), key).filter(|one| !one.is_terminating) else {
            return Plan::default();
        };
        let value = object.value();
        let kinds = RESOURCES
            .iter()
            .filter(|one| one.is_namespaced && one.is_stored() && one.kind != "Event");
        let kinds = kinds.filter(|one| std::ptr::eq(one.stored(), *one));
        let all = kinds.flat_map(|kind| {
            world.of_namespace(kind, &key.namespace).map(move |one| (kind, one.value()))
        });
        let status = json!({ "hard": value["spec"]["hard"], "used": used(&value, all) });
        if value["status"] == status {
            return Plan::default();
        }
        let mut changed = value;
        changed["status"] = status;
        vec![Write::status(object, changed)].into()
    }
}

//! Every namespace has its default service account and the cluster's authority, also after somebody deleted them.

use serde_json::json;

use crate::{
    cache::{Change, snapshot::World},
    object::Key,
    registry::ROOT_CERTIFICATE,
    resources::{config_maps, namespaces, service_accounts},
    runtime::controller::{Controller, Now, Plan, Write, own},
};

/// The account of pods that name none.
const DEFAULT: &str = "default";

/// See the module.
#[derive(Debug)]
pub(super) struct Accounts;

impl Controller for Accounts {
    fn name(&self) -> &'static str {
        "serviceaccount-controller"
    }

    fn touched(&self, change: &Change, _world: &World) -> Vec<Key> {
        let name = &*change.object().key.name;
        let is_gone = change.now.is_none() && (name == DEFAULT || name == ROOT_CERTIFICATE);
        let below =
            own(change, service_accounts()).or(own(change, config_maps())).filter(|_| is_gone);
        let namespace = below.map(|key| Key::new("", &key.namespace)).or(own(change, namespaces()));
        namespace.into_iter().collect()
    }

    fn reconcile(&self, key: &Key, world: &World, _now: Now) -> Plan {
        let Some(namespace) = world.get(namespaces(), key).filter(|one| !one.is_terminating) else {
            return Plan::default();
        };
        let mut plan = Plan::default();
        let name = namespace.key.name.to_string();
        if world.get(service_accounts(), &Key::new(&name, DEFAULT)).is_none() {
            let object = json!({ "metadata": { "name": DEFAULT } });
            plan.writes.push(Write::Create {
                resource: service_accounts(),
                namespace: name.clone(),
                object,
            });
        }
        if world.get(config_maps(), &Key::new(&name, ROOT_CERTIFICATE)).is_none() {
            // Any other namespace has a copy.
            let known = world.all(config_maps()).find(|one| &*one.key.name == ROOT_CERTIFICATE);
            if let Some(known) = known {
                let object = json!({ "metadata": { "name": ROOT_CERTIFICATE }, "data": known.value()["data"] });
                plan.writes.push(Write::Create {
                    resource: config_maps(),
                    namespace: name,
                    object,
                });
            }
        }
        plan
    }
}

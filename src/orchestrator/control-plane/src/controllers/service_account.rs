//! Ensures that every namespace has the default ServiceAccount and an unaltered root CA ConfigMap.

use std::{collections::BTreeMap, sync::Arc};

use k8s_openapi::{
    api::core::v1::{ConfigMap, Namespace, ServiceAccount},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};

use crate::{
    registry::ROOT_CA_CONFIG_MAP,
    resources::{namespaces, service_accounts},
    runtime::controller::{Change, Controller, Key, Now, Plan, Snapshot, Watches, Write},
};

/// Service account of pods that do not specify one.
const DEFAULT_ACCOUNT: &str = "default";

#[derive(Debug)]
pub(super) struct ServiceAccountController {
    /// The PEM-encoded cluster CA certificate.
    pub(super) root_ca: Arc<str>,
}

/// Returns the key of the changed object's namespace if the object is called `name`.
fn namespace_of(change: &Change, name: &str) -> Vec<Key> {
    let key = &change.object().key;
    (*key.name == *name).then(|| Key::new("", &key.namespace)).into_iter().collect()
}

fn named(name: &str) -> ObjectMeta {
    ObjectMeta { name: Some(name.to_owned()), ..ObjectMeta::default() }
}

impl Controller for ServiceAccountController {
    fn name(&self) -> &'static str {
        "serviceaccount-controller"
    }

    fn watches(&self) -> Watches {
        Watches::of::<Namespace>()
            .watches::<ServiceAccount>(|change, _| namespace_of(change, DEFAULT_ACCOUNT))
            .watches::<ConfigMap>(|change, _| namespace_of(change, ROOT_CA_CONFIG_MAP))
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, _now: Now) -> Plan {
        let mut plan = Plan::default();
        if snapshot.get(namespaces(), key).is_none_or(|namespace| namespace.is_terminating) {
            return plan;
        }
        let namespace = &key.name;
        if snapshot.get(service_accounts(), &Key::new(namespace, DEFAULT_ACCOUNT)).is_none() {
            let account = ServiceAccount { metadata: named(DEFAULT_ACCOUNT), ..Default::default() };
            plan.push(Write::create(namespace, &account));
        }
        let data = Some(BTreeMap::from([("ca.crt".to_owned(), self.root_ca.to_string())]));
        let existing = snapshot.lister::<ConfigMap>().get(&Key::new(namespace, ROOT_CA_CONFIG_MAP));
        plan.push(match existing {
            None => {
                let metadata = named(ROOT_CA_CONFIG_MAP);
                Some(Write::create(namespace, &ConfigMap { metadata, data, ..Default::default() }))
            }
            Some(existing) if existing.data == data => None,
            // It can only be replaced.
            Some(existing) if existing.immutable == Some(true) => {
                (!existing.object().is_terminating).then(|| Write::delete(existing.object()))
            }
            Some(existing) => existing.update(|config_map| {
                (config_map.data, config_map.binary_data) = (data, None);
            }),
        });
        plan
    }
}

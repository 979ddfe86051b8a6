//! Establishes CustomResourceDefinitions, and deletes their objects when they are deleted.
//!
//! A custom object is created only if its definition is unchanged. So once a snapshot shows a
//! definition terminating and without objects, none can follow, and the finalizer may go.

use k8s_openapi::apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition;
use tripod_kube_api::{
    custom::lifecycle,
    definition::{CLEANUP_FINALIZER, Definition},
};

use crate::{
    cache::{Change, snapshot::Snapshot},
    object::Key,
    resources::custom_resource_definitions,
    runtime::controller::{Controller, Now, Plan, Watches, Write},
};

pub(super) struct CustomResourceDefinitionController;

/// Returns the definitions that wait for a name which the changed one may have released.
fn waiting_for_names(change: &Change, snapshot: &Snapshot) -> Vec<Key> {
    let group = change.object().key.name.split_once('.').map_or("", |(_, group)| group);
    let waiting = snapshot.catalog().definitions(group).filter(|other| !other.has_accepted_names());
    waiting.map(|other| Key::new("", &other.name)).collect()
}

/// Returns the terminating definition whose last object the change deleted.
fn emptied_definition(change: &Change, snapshot: &Snapshot) -> Vec<Key> {
    let resource = &change.object().resource;
    if !resource.is_custom() || change.new.is_some() || snapshot.count(resource) > 0 {
        return Vec::new();
    }
    let definition = snapshot.catalog().definition(&resource.qualified_name());
    definition
        .filter(|found| found.is_terminating)
        .map(|found| Key::new("", &found.name))
        .into_iter()
        .collect()
}

impl Controller for CustomResourceDefinitionController {
    fn name(&self) -> &'static str {
        "customresourcedefinition"
    }

    fn watches(&self) -> Watches {
        Watches::of::<CustomResourceDefinition>()
            .watches::<CustomResourceDefinition>(waiting_for_names)
            .watches_all(emptied_definition)
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan {
        let (catalog, mut plan) = (snapshot.catalog(), Plan::default());
        let object = snapshot.get(custom_resource_definitions(), key);
        let Some((object, definition)) = object.zip(catalog.definition(&key.name)) else {
            return plan;
        };
        let is_cleaning_up = object.is_terminating
            && object.finalizers.iter().any(|name| &**name == CLEANUP_FINALIZER);
        let resource = catalog.get(definition.id);
        if is_cleaning_up && resource.is_none_or(|resource| snapshot.count(resource) == 0) {
            let mut value = object.value();
            let others = object.finalizers.iter().map(|name| &**name);
            value["metadata"]["finalizers"] =
                others.filter(|name| *name != CLEANUP_FINALIZER).collect();
            plan.push(Write::update(object, value));
            return plan;
        }
        let group: Vec<&Definition> = catalog.definitions(definition.group()).collect();
        let status = lifecycle::status(definition, &group, is_cleaning_up, now.seconds);
        if status != definition.status {
            let mut value = object.value();
            value["status"] = status;
            plan.push(Write::status(object, value));
        } else if let Some(resource) = resource.filter(|_| is_cleaning_up) {
            let remaining = snapshot.all(resource).filter(|object| !object.is_terminating);
            plan.extend(remaining.map(|object| Write::delete(object)));
        }
        plan
    }
}

//! Deletes the contents of terminating namespaces, then finalizes them.

use std::{collections::BTreeMap, sync::Arc};

use serde_json::{Value, json};
use tripod_kube_api::{
    meta::{set_condition, text},
    time,
};

use crate::{
    cache::{Change, snapshot::Snapshot},
    object::{Key, Object},
    resources::namespaces,
    runtime::controller::{Controller, Now, Plan, Write, key_if_kind},
    strategy::Subresource,
};

/// Maximum number of deletions per reconcile.
const DELETE_BATCH_MAX: usize = 256;

#[derive(Debug)]
pub(super) struct NamespaceController;

impl Controller for NamespaceController {
    fn name(&self) -> &'static str {
        "namespace-controller"
    }

    fn keys_to_reconcile(&self, change: &Change, snapshot: &Snapshot) -> Vec<Key> {
        if let Some(key) = key_if_kind(change, namespaces()) {
            return vec![key];
        }
        let namespace_key = Key::new("", &change.object().key.namespace);
        let is_terminating =
            snapshot.get(namespaces(), &namespace_key).is_some_and(|object| object.is_terminating);
        if is_terminating { vec![namespace_key] } else { Vec::new() }
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan {
        let Some(namespace) =
            snapshot.get(namespaces(), key).filter(|object| object.is_terminating)
        else {
            return Plan::default();
        };
        let value = namespace.value();
        let contents: Vec<_> =
            snapshot.all_objects().filter(|object| *object.key.namespace == *key.name).collect();
        if contents.is_empty() {
            if value["spec"]["finalizers"].as_array().is_none_or(Vec::is_empty) {
                return Plan::default();
            }
            let mut finalized = value;
            finalized["spec"]["finalizers"] = json!([]);
            return vec![Write::Update {
                resource: namespaces().clone(),
                subresource: Subresource::Finalize,
                object: finalized,
            }]
            .into();
        }
        if contents.iter().all(|object| object.is_terminating && !object.finalizers.is_empty()) {
            let mut updated = value.clone();
            set_remaining_conditions(&mut updated, &contents, now);
            let is_unchanged = updated["status"] == value["status"];
            return if is_unchanged {
                Plan::default()
            } else {
                vec![Write::status(namespace, updated)].into()
            };
        }
        let mut to_delete: Vec<_> =
            contents.into_iter().filter(|object| !object.is_terminating).collect();
        // Delete pods last, or their controllers would recreate them.
        to_delete.sort_by_key(|object| (object.pod.is_some(), object.key.clone()));
        let is_marked = text(&value, "status.phase") == "Terminating";
        let mut plan = Plan::from(
            to_delete
                .into_iter()
                .take(DELETE_BATCH_MAX)
                .map(|object| Write::delete(object))
                .collect::<Vec<_>>(),
        );
        if !is_marked {
            let mut marked = value;
            marked["status"]["phase"] = "Terminating".into();
            plan.writes.push(Write::status(namespace, marked));
        }
        plan
    }
}

/// Sets conditions that list the resources and finalizers that block deletion.
fn set_remaining_conditions(namespace: &mut Value, remaining: &[&Arc<Object>], now: Now) {
    let (mut kinds, mut finalizers) = (BTreeMap::new(), BTreeMap::new());
    for object in remaining {
        let kind = format!("{}.{}", object.resource.plural, object.resource.group);
        *kinds.entry(kind).or_insert(0) += 1;
        for finalizer in &object.finalizers {
            *finalizers.entry(finalizer.to_string()).or_insert(0) += 1;
        }
    }
    let list = |counts: BTreeMap<String, i32>, word: &str| {
        let parts = counts
            .into_iter()
            .map(|(name, count)| format!("{name} {word} {count} resource instances"));
        parts.collect::<Vec<_>>().join(", ")
    };
    for (condition_type, reason, message) in [
        (
            "NamespaceContentRemaining",
            "SomeResourcesRemain",
            format!("Some resources are remaining: {}", list(kinds, "has")),
        ),
        (
            "NamespaceFinalizersRemaining",
            "SomeFinalizersRemain",
            format!(
                "Some content in the namespace has finalizers remaining: {}",
                list(finalizers, "in")
            ),
        ),
    ] {
        set_condition(
            namespace,
            json!({
                "type": condition_type, "status": "True", "reason": reason, "message": message,
                "lastTransitionTime": time::format(now.seconds),
            }),
        );
    }
}

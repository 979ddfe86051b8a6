//! Namespaces on their way out: everything in them goes first.

use std::{collections::BTreeMap, sync::Arc};

use serde_json::{Value, json};
use tripod_kube_api::{
    meta::{set_condition, text},
    time,
};

use crate::{
    cache::{Change, snapshot::World},
    object::{Key, Object},
    resources::namespaces,
    runtime::controller::{Controller, Now, Plan, Write, own},
    strategy::Part,
};

/// Objects deleted in one step.
const STEP_MAX: usize = 256;

/// See the module.
#[derive(Debug)]
pub(super) struct Namespaces;

impl Controller for Namespaces {
    fn name(&self) -> &'static str {
        "namespace-controller"
    }

    fn touched(&self, change: &Change, world: &World) -> Vec<Key> {
        if let Some(key) = own(change, namespaces()) {
            return vec![key];
        }
        let around = Key::new("", &change.object().key.namespace);
        let is_leaving = world.get(namespaces(), &around).is_some_and(|one| one.is_terminating);
        if is_leaving { vec![around] } else { Vec::new() }
    }

    fn reconcile(&self, key: &Key, world: &World, now: Now) -> Plan {
        let Some(namespace) = world.get(namespaces(), key).filter(|one| one.is_terminating) else {
            return Plan::default();
        };
        let value = namespace.value();
        let inside: Vec<_> =
            world.everything().filter(|one| *one.key.namespace == *key.name).collect();
        if inside.is_empty() {
            if value["spec"]["finalizers"].as_array().is_none_or(Vec::is_empty) {
                return Plan::default();
            }
            let mut free = value;
            free["spec"]["finalizers"] = json!([]);
            return vec![Write::Update {
                resource: namespaces(),
                part: Part::Finalize,
                object: free,
            }]
            .into();
        }
        if inside.iter().all(|one| one.is_terminating && !one.finalizers.is_empty()) {
            let mut told = value.clone();
            tell(&mut told, &inside, now);
            let is_known = told["status"] == value["status"];
            return if is_known {
                Plan::default()
            } else {
                vec![Write::status(namespace, told)].into()
            };
        }
        let mut going: Vec<_> = inside.into_iter().filter(|one| !one.is_terminating).collect();
        // Who makes pods goes before them, or new ones come.
        going.sort_by_key(|one| (one.pod.is_some(), one.key.clone()));
        let is_marked = text(&value, "status.phase") == "Terminating";
        let mut plan = Plan::from(
            going.into_iter().take(STEP_MAX).map(|one| Write::delete(one)).collect::<Vec<_>>(),
        );
        if !is_marked {
            let mut marked = value;
            marked["status"]["phase"] = "Terminating".into();
            plan.writes.push(Write::status(namespace, marked));
        }
        plan
    }
}

/// Says what the namespace waits for: somebody must take away the finalizers of what is left.
fn tell(namespace: &mut Value, left: &[&Arc<Object>], now: Now) {
    let (mut kinds, mut finalizers) = (BTreeMap::new(), BTreeMap::new());
    for object in left {
        let kind = format!("{}.{}", object.resource.plural, object.resource.group);
        *kinds.entry(kind).or_insert(0) += 1;
        for finalizer in &object.finalizers {
            *finalizers.entry(finalizer.to_string()).or_insert(0) += 1;
        }
    }
    let list = |counts: BTreeMap<String, i32>, word: &str| {
        let all = counts
            .into_iter()
            .map(|(name, count)| format!("{name} {word} {count} resource instances"));
        all.collect::<Vec<_>>().join(", ")
    };
    for (of_type, reason, message) in [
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
                "type": of_type, "status": "True", "reason": reason, "message": message,
                "lastTransitionTime": time::format(now.seconds),
            }),
        );
    }
}

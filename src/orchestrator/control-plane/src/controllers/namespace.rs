//! Deletes the contents of terminating namespaces, including custom resources, then finalizes them.
//!
//! As in Kubernetes, pods go first, so that none outlives its NetworkPolicy or configuration.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use k8s_openapi::api::core::v1::{Namespace, NamespaceCondition};
use tripod_kube_api::status::Status;

use crate::{
    object::Object,
    resources::{namespaces, pods},
    runtime::controller::{Change, Controller, Key, Now, Plan, Snapshot, Typed, Watches, Write},
    strategy::Subresource,
};

/// The entry in `spec.finalizers` that this controller removes.
const FINALIZER: &str = "kubernetes";
/// Interval at which the conditions of a namespace that waits for its contents are refreshed.
const REFRESH_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of resources or finalizers that a condition lists.
const LISTED_MAX: usize = 50;

/// A condition's type, and its reasons for being false and true.
type ConditionKind = [&'static str; 3];
const CONTENT_FAILURE: ConditionKind =
    ["NamespaceDeletionContentFailure", "ContentDeleted", "ContentDeletionFailed"];
const CONTENT_REMAINING: ConditionKind =
    ["NamespaceContentRemaining", "ContentRemoved", "SomeResourcesRemain"];
const FINALIZERS_REMAINING: ConditionKind =
    ["NamespaceFinalizersRemaining", "ContentHasNoFinalizers", "SomeFinalizersRemain"];

#[derive(Debug)]
pub(super) struct NamespaceController;

/// Enqueues a terminating namespace when it gains an object or loses the last one of a resource.
fn affected_namespace(change: &Change, snapshot: &Snapshot) -> Vec<Key> {
    let object = change.object();
    let key = Key::new("", &object.key.namespace);
    let is_due = snapshot.get(namespaces(), &key).is_some_and(|found| found.is_terminating)
        && (change.old.is_none()
            || snapshot.in_namespace(&object.resource, &key.name).next().is_none());
    is_due.then_some(key).into_iter().collect()
}

fn terminating(key: &Key, snapshot: &Snapshot) -> Option<Typed<Namespace>> {
    snapshot.get(namespaces(), key).filter(|object| object.is_terminating)?.typed()
}

fn contents<'a>(name: &'a str, snapshot: &'a Snapshot) -> impl Iterator<Item = &'a Arc<Object>> {
    snapshot.catalog().stored().flat_map(move |resource| snapshot.in_namespace(resource, name))
}

fn delete_all<'a>(objects: impl Iterator<Item = &'a Arc<Object>>) -> Plan {
    objects.filter(|object| !object.is_terminating).map(|object| Write::delete(object)).collect()
}

impl Controller for NamespaceController {
    fn name(&self) -> &'static str {
        "namespace-controller"
    }

    fn watches(&self) -> Watches {
        Watches::of::<Namespace>().watches_all(affected_namespace).when(|_| false)
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan {
        let Some(namespace) = terminating(key, snapshot) else { return Plan::default() };
        let mut plan = if snapshot.in_namespace(pods(), &key.name).next().is_some() {
            delete_all(snapshot.in_namespace(pods(), &key.name))
        } else {
            delete_all(contents(&key.name, snapshot))
        };
        if !plan.writes().is_empty() {
            return plan;
        }
        let is_empty = contents(&key.name, snapshot).next().is_none();
        let finalize = |namespace: &mut Namespace| {
            let finalizers = namespace.spec.as_mut().and_then(|spec| spec.finalizers.as_mut());
            finalizers.into_iter().for_each(|names| names.retain(|name| name != FINALIZER));
        };
        if !is_empty {
            plan.requeue_after(REFRESH_INTERVAL);
        } else if let Some(write) = namespace.update_subresource(Subresource::Finalize, finalize) {
            return Some(write).into();
        }
        plan.push(namespace.update_status(|namespace| {
            report_remaining(namespace, contents(&key.name, snapshot), now);
        }));
        plan
    }

    fn on_write_rejected(
        &mut self,
        key: &Key,
        snapshot: &Snapshot,
        now: Now,
        error: &Status,
    ) -> Plan {
        let message = format!("Failed to delete all resource types: {}", error.message);
        let report = |namespace: &mut Namespace| {
            let conditions = namespace.status.iter().flat_map(|status| &status.conditions);
            // Keep the first failure, since each message may name another object.
            let is_failure = |found: &NamespaceCondition| {
                found.type_ == CONTENT_FAILURE[0] && found.status == "True"
            };
            if !conditions.flatten().any(is_failure) {
                set_condition(namespace, CONTENT_FAILURE, true, message, now);
            }
        };
        terminating(key, snapshot).and_then(|namespace| namespace.update_status(report)).into()
    }
}

/// Sets the conditions that list the resources and finalizers that block deletion.
fn report_remaining<'a>(
    namespace: &mut Namespace,
    remaining: impl Iterator<Item = &'a Arc<Object>>,
    now: Now,
) {
    let (mut resources, mut finalizers) = (BTreeMap::new(), BTreeMap::new());
    for object in remaining {
        *resources.entry((&object.resource.plural, &object.resource.group)).or_insert(0_u64) += 1;
        for finalizer in &object.finalizers {
            *finalizers.entry(finalizer).or_insert(0_u64) += 1;
        }
    }
    let resources = resources.into_iter().take(LISTED_MAX);
    let resources: Vec<String> = resources
        .map(|((plural, group), count)| format!("{plural}.{group} has {count} resource instances"))
        .collect();
    let finalizers = finalizers.into_iter().take(LISTED_MAX);
    let finalizers: Vec<String> =
        finalizers.map(|(name, count)| format!("{name} in {count} resource instances")).collect();
    let message = "All content successfully deleted, may be waiting on finalization".to_owned();
    set_condition(namespace, CONTENT_FAILURE, false, message, now);
    for (kind, list, prefix, none) in [
        (
            CONTENT_REMAINING,
            resources,
            "Some resources are remaining",
            "All content successfully removed",
        ),
        (
            FINALIZERS_REMAINING,
            finalizers,
            "Some content in the namespace has finalizers remaining",
            "All content-preserving finalizers finished",
        ),
    ] {
        let message = if list.is_empty() {
            none.to_owned()
        } else {
            format!("{prefix}: {}", list.join(", "))
        };
        set_condition(namespace, kind, !list.is_empty(), message, now);
    }
}

fn set_condition(
    namespace: &mut Namespace,
    [condition_type, false_reason, true_reason]: ConditionKind,
    is_true: bool,
    message: String,
    now: Now,
) {
    let mut new = NamespaceCondition {
        type_: condition_type.to_owned(),
        status: if is_true { "True" } else { "False" }.to_owned(),
        reason: Some(if is_true { true_reason } else { false_reason }.to_owned()),
        message: Some(message),
        last_transition_time: Some(now.time()),
    };
    let conditions = namespace.status.get_or_insert_default().conditions.get_or_insert_default();
    match conditions.iter_mut().find(|existing| existing.type_ == condition_type) {
        Some(existing) => {
            if existing.status == new.status {
                new.last_transition_time = existing.last_transition_time.take();
            }
            *existing = new;
        }
        None => conditions.push(new),
    }
}

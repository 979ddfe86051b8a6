//! Helpers shared by the workload controllers.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use serde_json::{Value, json};
use tripod_kube_api::{
    kinds::Resource,
    meta::{child_object_mut, items, object_mut, text},
    selector::Selector,
    status::Status,
};

use super::write_budget::take_batch;
use crate::{
    cache::snapshot::Snapshot,
    object::{Key, Object, PodInfo},
    registry::Event,
    resources::controller_revisions,
    runtime::controller::{Now, Plan, Write},
    settings::name_suffix,
};

/// Returns a controller owner reference to `object`.
pub(super) fn controller_ref(object: &Object) -> Value {
    json!({
        "apiVersion": object.resource.api_version(), "kind": object.resource.kind, "name": &*object.key.name,
        "uid": &*object.uid, "controller": true, "blockOwnerDeletion": true,
    })
}

/// Builds a pod from `template`, controlled by `owner`.
pub(super) fn pod_from_template(template: &Value, owner: &Object) -> Value {
    let mut pod = json!({
        "metadata": { "generateName": format!("{}-", owner.key.name), "ownerReferences": [controller_ref(owner)] },
        "spec": template["spec"],
    });
    for field in ["labels", "annotations", "finalizers"] {
        if !template["metadata"][field].is_null() {
            pod["metadata"][field] = template["metadata"][field].clone();
        }
    }
    pod
}

/// Returns a `FailedCreate` Event if `error` is a pod rejection, and `None` otherwise.
pub(super) fn failed_create_event(
    owner: &Value,
    component: &'static str,
    error: &Status,
) -> Option<Event> {
    let is_pod_error = ["pods", "Pod"].contains(&text(&error.details, "kind"));
    // Rejections are expected in a terminating namespace.
    let is_namespace_terminating =
        items(&error.details, "causes").any(|cause| cause["reason"] == "NamespaceTerminating");
    if !is_pod_error || is_namespace_terminating || ![403, 422].contains(&error.code) {
        return None;
    }
    let text = if owner["kind"] == "StatefulSet" {
        let (pod, set) = (text(&error.details, "name"), text(owner, "metadata.name"));
        format!("create Pod {pod} in StatefulSet {set} failed error: {error}")
    } else {
        format!("Error creating: {error}")
    };
    Some(Event::warning(owner, component, "FailedCreate", text))
}

/// Records a `FailedCreate` Event on the owner if it exists and `error` is a pod rejection.
pub(super) fn report_failed_create(
    resource: &Resource,
    key: &Key,
    snapshot: &Snapshot,
    component: &'static str,
    error: &Status,
) -> Plan {
    let object = snapshot.get(resource, key);
    let event = object.and_then(|object| failed_create_event(&object.value(), component, error));
    Plan { events: event.into_iter().collect(), ..Plan::default() }
}

/// Returns a deterministic hash of a pod template and a collision count.
#[must_use]
pub fn template_hash(template: &Value, collisions: i64) -> String {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    let text = format!("{}{collisions}", without_hash_label(template));
    let hash = text.as_bytes().iter().fold(0xcbf2_9ce4_8422_2325, step);
    name_suffix(hash, 9)
}

/// Label that identifies the template of a Deployment's pods.
pub(super) const TEMPLATE_HASH_LABEL: &str = "pod-template-hash";

/// Label that identifies the revision of DaemonSet and StatefulSet pods.
pub(super) const REVISION_HASH_LABEL: &str = "controller-revision-hash";

/// Returns the template without the hash label, as it appears in the Deployment.
pub(super) fn without_hash_label(template: &Value) -> Value {
    let mut stripped = template.clone();
    if let Some(labels) = stripped["metadata"].get_mut("labels") {
        object_mut(labels).remove(TEMPLATE_HASH_LABEL);
    }
    stripped
}

/// Returns the matching objects that `owner` controls, and the writes that adopt matching orphans
/// and release objects that no longer match. The writes may be only the first batch, so callers
/// must not scale until there are none.
pub(super) fn claim_objects<'a>(
    resource: &Resource,
    owner: &'a Object,
    selector: &Selector,
    snapshot: &'a Snapshot,
) -> (Vec<&'a Arc<Object>>, Vec<Write>) {
    claim_eligible_objects(resource, owner, selector, snapshot, |_| true)
}

/// Like [`claim_objects`], but ignores objects that are not eligible.
pub(super) fn claim_eligible_objects<'a>(
    resource: &Resource,
    owner: &'a Object,
    selector: &Selector,
    snapshot: &'a Snapshot,
    is_eligible: impl Fn(&Object) -> bool,
) -> (Vec<&'a Arc<Object>>, Vec<Write>) {
    let (claimed, unmatched): (Vec<_>, Vec<_>) = snapshot
        .controlled_by(resource, &owner.uid)
        .filter(|object| is_eligible(object))
        .partition(|object| selector.matches(|key| object.label(key)));
    let release = |object: &Arc<Object>| {
        let mut released = object.value();
        if let Some(owners) = child_object_mut(&mut released, "metadata")
            .get_mut("ownerReferences")
            .and_then(Value::as_array_mut)
        {
            owners.retain(|reference| reference["uid"] != *owner.uid);
        }
        Write::update(object, released)
    };
    let mut writes =
        take_batch(unmatched.into_iter().filter(|object| !object.is_terminating).map(release));
    if !owner.is_terminating {
        let is_adoptable = |object: &&Arc<Object>| {
            selector.matches(|key| object.label(key))
                && is_eligible(object)
                && object.controller().is_none()
                && !object.is_terminating
                && !object.pod().phase.is_terminal()
        };
        let adopt = |object: &Arc<Object>| {
            let mut adopted = object.value();
            let owners = child_object_mut(&mut adopted, "metadata")
                .entry("ownerReferences")
                .or_insert_with(|| json!([]));
            if let Value::Array(owners) = owners {
                owners.push(controller_ref(owner));
            }
            Write::update(object, adopted)
        };
        let namespace = &*owner.key.namespace;
        writes.extend(if resource.builtin_kind() == "Pod" {
            take_batch(snapshot.orphan_pods(namespace).filter(is_adoptable).map(adopt))
        } else {
            take_batch(snapshot.in_namespace(resource, namespace).filter(is_adoptable).map(adopt))
        });
    }
    (claimed, writes)
}

/// Returns whether a pod is neither finished nor terminating.
pub(super) fn is_active(pod: &Object) -> bool {
    !pod.is_terminating && !pod.pod().phase.is_terminal()
}

/// Checks that a pod has been ready for `min_ready_s`. If it is ready but not yet available, the
/// error has the remaining time.
pub(super) fn is_available(
    pod: &PodInfo,
    min_ready_s: i64,
    now: Now,
) -> Result<(), Option<Duration>> {
    if !pod.is_ready {
        return Err(None);
    }
    let remaining = pod.ready_since + min_ready_s - now.seconds;
    if min_ready_s == 0 || remaining <= 0 {
        Ok(())
    } else {
        Err(u64::try_from(remaining).ok().map(Duration::from_secs))
    }
}

/// Resolves an integer, or a percentage of `total`.
pub(super) fn resolve_int_or_percent(value: &Value, total: i64, rounds_up: bool) -> i64 {
    let count = match value {
        Value::String(text) => {
            let percent: i64 = text.trim_end_matches('%').parse().unwrap_or(0);
            let product = percent.saturating_mul(total);
            if rounds_up { product.saturating_add(99) / 100 } else { product / 100 }
        }
        other => other.as_i64().unwrap_or(0),
    };
    // Replica counts are int32; callers add and multiply the result.
    count.clamp(0, i32::MAX.into())
}

/// Annotation that ranks pods for scale-down. Lower costs are deleted first.
const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";

/// Selects `count` pods to delete, preferring in order: unscheduled, not running, not ready, low
/// deletion cost, in the center with the most pods left, colocated, newer.
pub(super) fn pods_to_delete<'a>(
    pods: Vec<&'a Arc<Object>>,
    count: usize,
    center_of: impl Fn(&Object) -> Option<&'a str>,
) -> Vec<&'a Arc<Object>> {
    if count == 0 {
        return Vec::new();
    }
    let colocated =
        |pod: &Object| pods.iter().filter(|other| other.pod().node == pod.pod().node).count();
    let pods_per_node: Vec<(Box<str>, usize)> = pods
        .iter()
        .map(|pod| pod.pod().node.clone())
        .collect::<BTreeSet<_>>()
        .into_iter()
        .map(|node| {
            let first = pods.iter().find(|pod| pod.pod().node == node);
            (node, first.map_or(0, |pod| colocated(pod)))
        })
        .collect();
    let count_on = |node: &str| {
        pods_per_node.iter().find(|(name, _)| **name == *node).map_or(0, |(_, count)| *count)
    };
    let usefulness = |pod: &Object| {
        let cost = pod.value()["metadata"]["annotations"][DELETION_COST]
            .as_str()
            .and_then(|cost| cost.parse::<i32>().ok());
        let info = pod.pod();
        (!info.node.is_empty(), info.phase, info.is_ready, cost.unwrap_or(0))
    };
    let mut ranked: Vec<_> = pods.iter().map(|pod| (usefulness(pod), 0, *pod)).collect();
    ranked.sort_by_cached_key(|(usefulness, _, pod)| {
        let info = pod.pod();
        (
            *usefulness,
            std::cmp::Reverse(count_on(&info.node)),
            std::cmp::Reverse(info.ready_since),
            std::cmp::Reverse(info.restarts),
            std::cmp::Reverse(info.created_at),
            pod.key.clone(),
        )
    });
    // Count how many pods a center has left when each of them is next to be deleted.
    let mut per_center = BTreeMap::<Option<&str>, usize>::new();
    for (_, left, pod) in ranked.iter_mut().rev() {
        let total = per_center.entry(center_of(pod)).or_default();
        *total += 1;
        *left = *total;
    }
    ranked.sort_by_key(|(usefulness, left, _)| (*usefulness, std::cmp::Reverse(*left)));
    ranked.into_iter().take(count).map(|(_, _, pod)| pod).collect()
}

/// Returns the named ControllerRevision if it has no controller.
fn orphaned_revision<'a>(
    name: &str,
    owner: &Object,
    snapshot: &'a Snapshot,
) -> Option<&'a Arc<Object>> {
    let revision = snapshot.get(controller_revisions(), &Key::new(&owner.key.namespace, name))?;
    (revision.controller().is_none() && !revision.is_terminating).then_some(revision)
}

/// Records the template in a ControllerRevision for `kubectl rollout undo`, and prunes old
/// revisions.
pub(super) fn sync_revision_history(
    object: &Arc<Object>,
    value: &Value,
    hash: &str,
    snapshot: &Snapshot,
    plan: &mut Plan,
) {
    let existing: Vec<(i64, &Arc<Object>)> = snapshot
        .controlled_by(controller_revisions(), &object.uid)
        .map(|entry| (entry.value()["revision"].as_i64().unwrap_or(0), entry))
        .collect();
    let latest = existing.iter().map(|(revision, _)| *revision).max().unwrap_or(0);
    let name = format!("{}-{hash}", object.key.name);
    match existing.iter().find(|(_, entry)| *entry.key.name == *name) {
        Some((revision, entry)) if *revision < latest => {
            let mut newest = entry.value();
            newest["revision"] = latest.saturating_add(1).into();
            plan.writes.push(Write::update(entry, newest));
        }
        Some(_) => {}
        None if orphaned_revision(&name, object, snapshot).is_some() => {
            // Adopt a revision orphaned by a previous owner.
            plan.writes.extend(orphaned_revision(&name, object, snapshot).map(|entry| {
                let mut adopted = entry.value();
                adopted["metadata"]["ownerReferences"] = json!([controller_ref(object)]);
                Write::update(entry, adopted)
            }));
        }
        None => {
            let mut template = value["spec"]["template"].clone();
            template["$patch"] = "replace".into();
            let mut labels = template["metadata"]["labels"].clone();
            labels[REVISION_HASH_LABEL] = hash.into();
            let revision = json!({
                "metadata": {
                    "name": name, "labels": labels, "ownerReferences": [controller_ref(object)],
                    "annotations": value["metadata"]["annotations"],
                },
                "data": { "spec": { "template": template } }, "revision": latest.saturating_add(1),
            });
            let namespace = object.key.namespace.to_string();
            plan.writes.push(Write::Create {
                resource: controller_revisions().clone(),
                namespace,
                object: revision,
            });
        }
    }
    let limit =
        usize::try_from(value["spec"]["revisionHistoryLimit"].as_i64().unwrap_or(10)).unwrap_or(0);
    let mut old: Vec<_> =
        existing.into_iter().filter(|(_, entry)| *entry.key.name != *name).collect();
    old.sort_by_key(|(revision, _)| *revision);
    let surplus = old.len().saturating_sub(limit);
    plan.writes.extend(old.into_iter().take(surplus).map(|(_, entry)| Write::delete(entry)));
}

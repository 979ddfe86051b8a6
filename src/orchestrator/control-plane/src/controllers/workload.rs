//! What all makers of pods share.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use serde_json::{Value, json};
use tripod_kube_api::{
    kinds::Resource,
    meta::{fields, inner, items, text},
    selector::Selector,
    status::Status,
};

use crate::{
    cache::snapshot::World,
    object::{Key, Object, PodFacts},
    registry::Happening,
    resources::controller_revisions,
    runtime::controller::{Now, Plan, Write},
    settings::letters,
};

/// Refers to an object as the one that controls another.
pub(super) fn owner_of(object: &Object) -> Value {
    json!({
        "apiVersion": object.resource.api_version(), "kind": object.resource.kind, "name": &*object.key.name,
        "uid": &*object.uid, "controller": true, "blockOwnerDeletion": true,
    })
}

/// A new pod of a template, for whom it is made.
pub(super) fn pod_of(template: &Value, owner: &Object) -> Value {
    let mut pod = json!({
        "metadata": { "generateName": format!("{}-", owner.key.name), "ownerReferences": [owner_of(owner)] },
        "spec": template["spec"],
    });
    for field in ["labels", "annotations", "finalizers"] {
        if !template["metadata"][field].is_null() {
            pod["metadata"][field] = template["metadata"][field].clone();
        }
    }
    pod
}

/// What the maker of a pod is told if it was refused; `None` for any other failure.
pub(super) fn not_made(owner: &Value, by: &'static str, why: &Status) -> Option<Happening> {
    let is_of_pod = ["pods", "Pod"].contains(&text(&why.details, "kind"));
    // Where everything is on its way out nothing is missing.
    let is_over = items(&why.details, "causes").any(|one| one["reason"] == "NamespaceTerminating");
    if !is_of_pod || is_over || ![403, 422].contains(&why.code) {
        return None;
    }
    let text = if owner["kind"] == "StatefulSet" {
        let (pod, set) = (text(&why.details, "name"), text(owner, "metadata.name"));
        format!("create Pod {pod} in StatefulSet {set} failed error: {why}")
    } else {
        format!("Error creating: {why}")
    };
    Some(Happening::warning(owner, by, "FailedCreate", text))
}

/// Tells the object of a refused pod, if it is there and one was.
pub(super) fn tell_refusal(
    resource: &Resource,
    key: &Key,
    world: &World,
    by: &'static str,
    why: &Status,
) -> Plan {
    let object = world.get(resource, key);
    let happening = object.and_then(|object| not_made(&object.value(), by, why));
    Plan { happenings: happening.into_iter().collect(), ..Plan::default() }
}

/// A name for a template: the same for equal ones, another one after a collision.
#[must_use]
pub fn template_hash(template: &Value, collisions: i64) -> String {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    let text = format!("{}{collisions}", without_hash(template));
    let hash = text.as_bytes().iter().fold(0xcbf2_9ce4_8422_2325, step);
    letters(hash, 9)
}

/// The label that tells the pods of one template from those of another.
pub(super) const HASH: &str = "pod-template-hash";

/// The label that does the same for DaemonSets and StatefulSets.
pub(super) const REVISION: &str = "controller-revision-hash";

/// A template as its Deployment has it.
pub(super) fn without_hash(template: &Value) -> Value {
    let mut plain = template.clone();
    if let Some(labels) = plain["metadata"].get_mut("labels") {
        fields(labels).remove(HASH);
    }
    plain
}

/// The objects that belong to another, and what it takes to make that so: matching ones that nobody controls are taken
/// in, others that no longer match are let go.
pub(super) fn claimed<'a>(
    resource: &Resource,
    owner: &'a Object,
    selector: &Selector,
    world: &'a World,
) -> (Vec<&'a Arc<Object>>, Vec<Write>) {
    let (mut claimed, mut writes) = (Vec::new(), Vec::new());
    for one in world.controlled_by(resource, &owner.uid) {
        if selector.matches(|key| one.label(key)) {
            claimed.push(one);
        } else if !one.is_terminating {
            let mut free = one.value();
            if let Some(owners) = inner(&mut free, "metadata")
                .get_mut("ownerReferences")
                .and_then(Value::as_array_mut)
            {
                owners.retain(|one| one["uid"] != *owner.uid);
            }
            writes.push(Write::update(one, free));
        }
    }
    if !owner.is_terminating {
        let fits = |one: &&Arc<Object>| {
            selector.matches(|key| one.label(key))
                && one.controller().is_none()
                && !one.is_terminating
                && !one.pod().phase.has_ended()
        };
        let take = |one: &Arc<Object>| {
            let mut taken = one.value();
            let owners =
                inner(&mut taken, "metadata").entry("ownerReferences").or_insert_with(|| json!([]));
            if let Value::Array(owners) = owners {
                owners.push(owner_of(owner));
            }
            Write::update(one, taken)
        };
        let namespace = &*owner.key.namespace;
        if resource.kind == "Pod" {
            writes.extend(world.pods_alone(namespace).filter(fits).map(take));
        } else {
            writes.extend(world.of_namespace(resource, namespace).filter(fits).map(take));
        }
    }
    (claimed, writes)
}

/// It counts: neither ended nor on its way out.
pub(super) fn is_active(pod: &Object) -> bool {
    !pod.is_terminating && !pod.pod().phase.has_ended()
}

/// It has been ready for so many seconds; if not yet, in how long it will have been.
pub(super) fn is_available(
    pod: &PodFacts,
    min_ready_s: i64,
    now: Now,
) -> Result<(), Option<Duration>> {
    if !pod.is_ready {
        return Err(None);
    }
    let left = pod.ready_since + min_ready_s - now.seconds;
    if min_ready_s == 0 || left <= 0 {
        Ok(())
    } else {
        Err(u64::try_from(left).ok().map(Duration::from_secs))
    }
}

/// A number, or a part of all.
pub(super) fn share_of(value: &Value, all: i64, rounds_up: bool) -> i64 {
    let count = match value {
        Value::String(text) => {
            let percent: i64 = text.trim_end_matches('%').parse().unwrap_or(0);
            let product = percent.saturating_mul(all);
            if rounds_up { product.saturating_add(99) / 100 } else { product / 100 }
        }
        other => other.as_i64().unwrap_or(0),
    };
    // Replica counts are int32; callers add and multiply the result.
    count.clamp(0, i32::MAX.into())
}

/// What a pod says its end would cost; the others end first.
const DELETION_COST: &str = "controller.kubernetes.io/pod-deletion-cost";

/// The pods that can go first: without a node, not running, not ready, cheap, many on a node, young.
pub(super) fn dispensable(mut pods: Vec<&Arc<Object>>, count: usize) -> Vec<&Arc<Object>> {
    let crowd =
        |pod: &Object| pods.iter().filter(|other| other.pod().node == pod.pod().node).count();
    let crowds: Vec<(Box<str>, usize)> = pods
        .iter()
        .map(|pod| pod.pod().node.clone())
        .collect::<BTreeSet<_>>()
        .into_iter()
        .map(|node| {
            let one = pods.iter().find(|pod| pod.pod().node == node);
            (node, one.map_or(0, |pod| crowd(pod)))
        })
        .collect();
    let crowd_of = |node: &str| {
        crowds.iter().find(|(known, _)| **known == *node).map_or(0, |(_, count)| *count)
    };
    pods.sort_by_cached_key(|pod| {
        let facts = pod.pod();
        (
            !facts.node.is_empty(),
            facts.phase,
            facts.is_ready,
            pod.value()["metadata"]["annotations"][DELETION_COST]
                .as_str()
                .and_then(|cost| cost.parse::<i32>().ok())
                .unwrap_or(0),
            std::cmp::Reverse(crowd_of(&facts.node)),
            std::cmp::Reverse(facts.ready_since),
            std::cmp::Reverse(facts.restarts),
            std::cmp::Reverse(facts.created),
            pod.key.clone(),
        )
    });
    pods.truncate(count);
    pods
}

/// A revision that nobody controls.
fn alone<'a>(name: &str, near: &Object, world: &'a World) -> Option<&'a Arc<Object>> {
    let one = world.get(controller_revisions(), &Key::new(&near.key.namespace, name))?;
    (one.controller().is_none() && !one.is_terminating).then_some(one)
}

/// Keeps the template, so that `kubectl rollout undo` finds it.
pub(super) fn remember(
    object: &Arc<Object>,
    value: &Value,
    hash: &str,
    world: &World,
    plan: &mut Plan,
) {
    let known: Vec<(i64, &Arc<Object>)> = world
        .controlled_by(controller_revisions(), &object.uid)
        .map(|one| (one.value()["revision"].as_i64().unwrap_or(0), one))
        .collect();
    let latest = known.iter().map(|(revision, _)| *revision).max().unwrap_or(0);
    let name = format!("{}-{hash}", object.key.name);
    match known.iter().find(|(_, one)| *one.key.name == *name) {
        Some((revision, one)) if *revision < latest => {
            let mut newest = one.value();
            newest["revision"] = latest.saturating_add(1).into();
            plan.writes.push(Write::update(one, newest));
        }
        Some(_) => {}
        None if alone(&name, object, world).is_some() => {
            // Left behind by an owner that went alone.
            plan.writes.extend(alone(&name, object, world).map(|one| {
                let mut taken = one.value();
                taken["metadata"]["ownerReferences"] = json!([owner_of(object)]);
                Write::update(one, taken)
            }));
        }
        None => {
            let mut template = value["spec"]["template"].clone();
            template["$patch"] = "replace".into();
            let mut labels = template["metadata"]["labels"].clone();
            labels[REVISION] = hash.into();
            let revision = json!({
                "metadata": {
                    "name": name, "labels": labels, "ownerReferences": [owner_of(object)],
                    "annotations": value["metadata"]["annotations"],
                },
                "data": { "spec": { "template": template } }, "revision": latest.saturating_add(1),
            });
            let namespace = object.key.namespace.to_string();
            plan.writes.push(Write::Create {
                resource: controller_revisions(),
                namespace,
                object: revision,
            });
        }
    }
    let kept =
        usize::try_from(value["spec"]["revisionHistoryLimit"].as_i64().unwrap_or(10)).unwrap_or(0);
    let mut old: Vec<_> = known.into_iter().filter(|(_, one)| *one.key.name != *name).collect();
    old.sort_by_key(|(revision, _)| *revision);
    let surplus = old.len().saturating_sub(kept);
    plan.writes.extend(old.into_iter().take(surplus).map(|(_, one)| Write::delete(one)));
}

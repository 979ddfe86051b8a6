//! What happens to an object on its way into the store, by verb: pure functions of the old and the new one.
//!
//! Kubernetes calls these rules strategies. A user writes `spec`, whoever runs things writes `status`; the server
//! alone writes uid, times and generation.

use serde_json::{Map, Value, json};
use tripod_kube_api::{
    kinds::Resource,
    meta::{at, fields, inner, is_terminating, items, text},
    time,
};

/// Finalizer of an object that waits for its dependents to go.
pub const FOREGROUND: &str = "foregroundDeletion";
/// Finalizer of an object whose dependents are to stay.
pub const ORPHAN: &str = "orphan";

/// Which part of an object a request may change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// Everything but `status`.
    Main,
    /// `status` alone.
    Status,
    /// A CertificateSigningRequest's approval.
    Approval,
    /// A namespace's own finalizers.
    Finalize,
    /// Containers that somebody adds to a running pod to look into it.
    Ephemeral,
    /// Everything: for controllers alone, never for a request.
    Whole,
}

/// Kinds whose `status` is a subresource: what users write there is not taken.
fn has_status(resource: &Resource) -> bool {
    resource.has("status")
}

/// Kinds that count changes of their `spec`.
fn has_generation(resource: &Resource) -> bool {
    const KINDS: &[&str] = &[
        "Pod",
        "Deployment",
        "ReplicaSet",
        "DaemonSet",
        "StatefulSet",
        "ReplicationController",
        "Job",
        "CronJob",
        "Ingress",
        "NetworkPolicy",
        "PodDisruptionBudget",
        "PriorityClass",
    ];
    KINDS.contains(&resource.kind)
}

/// Gives a new object what the server decides. `now` in seconds since 1970.
pub fn create(resource: &Resource, object: &mut Value, uid: &str, now: i64) {
    let meta = inner(object, "metadata");
    for field in [
        "selfLink",
        "resourceVersion",
        "deletionTimestamp",
        "deletionGracePeriodSeconds",
        "generation",
    ] {
        meta.remove(field);
    }
    meta.insert("uid".to_owned(), uid.into());
    meta.insert("creationTimestamp".to_owned(), time::format(now).into());
    if has_generation(resource) {
        meta.insert("generation".to_owned(), 1.into());
    }
    if has_status(resource) && !["Namespace", "Node"].contains(&resource.kind) {
        fields(object).insert("status".to_owned(), json!({}));
    }
    match resource.kind {
        "Pod" => {
            let class = quality(&object["spec"]);
            object["status"] = json!({ "phase": "Pending", "qosClass": class });
            if items(object, "spec.schedulingGates").next().is_some() {
                object["status"]["conditions"] = json!([{
                    "type": "PodScheduled", "status": "False", "reason": "SchedulingGated",
                    "message": "Scheduling is blocked due to non-empty scheduling gates",
                    "lastProbeTime": null, "lastTransitionTime": null,
                }]);
            }
        }
        "Namespace" => object["spec"] = json!({ "finalizers": ["kubernetes"] }),
        "Service" | "Ingress" => object["status"] = json!({ "loadBalancer": {} }),
        "PersistentVolume" | "PersistentVolumeClaim" => {
            object["status"] = json!({ "phase": "Pending" })
        }
        _ => {}
    }
    set_type(resource, object);
}

/// A Job selects its pods by its own uid, unless somebody has chosen. Its name must be known.
pub fn select_pods(job: &mut Value) {
    if job["spec"]["manualSelector"] == true {
        return;
    }
    let (uid, name) = (job["metadata"]["uid"].clone(), job["metadata"]["name"].clone());
    job["spec"]["selector"] =
        json!({ "matchLabels": { "batch.kubernetes.io/controller-uid": uid } });
    let template = inner(job, "spec").entry("template").or_insert_with(|| json!({}));
    inner(template, "metadata");
    let labels = inner(&mut template["metadata"], "labels");
    let chosen = labels.clone();
    for (key, value) in [("controller-uid", uid), ("job-name", name)] {
        labels.insert(format!("batch.kubernetes.io/{key}"), value.clone());
        labels.insert(key.to_owned(), value);
    }
    // A Job without labels has those of its pods.
    let labels = if chosen.is_empty() { labels.clone() } else { chosen };
    let meta = inner(job, "metadata");
    if meta.get("labels").and_then(Value::as_object).is_none_or(Map::is_empty) {
        meta.insert("labels".to_owned(), labels.into());
    }
}

fn set_type(resource: &Resource, object: &mut Value) {
    let fields = fields(object);
    fields.insert("apiVersion".to_owned(), resource.api_version().into());
    fields.insert("kind".to_owned(), resource.kind.into());
}

/// How a pod fares when its node runs short, from requests and limits.
fn quality(spec: &Value) -> &'static str {
    let all = || items(spec, "containers").chain(items(spec, "initContainers"));
    let amounts = |container: &Value, kind: &str| {
        ["cpu", "memory"].map(|name| container["resources"][kind][name].as_str().map(str::to_owned))
    };
    let is_bound = |container: &Value| {
        let limits = amounts(container, "limits");
        limits.iter().all(Option::is_some) && amounts(container, "requests") == limits
    };
    let is_open = |container: &Value| {
        ["limits", "requests"]
            .iter()
            .all(|kind| amounts(container, kind).iter().all(Option::is_none))
    };
    if all().all(is_open) {
        "BestEffort"
    } else if all().all(is_bound) {
        "Guaranteed"
    } else {
        "Burstable"
    }
}

/// What an update makes of the stored object: the part that the request may change comes from `new`.
#[must_use]
pub fn update(resource: &Resource, old: &Value, mut new: Value, part: Part) -> Value {
    let keep = |new: &mut Value, field: &str| match old.get(field) {
        Some(value) => new[field] = value.clone(),
        None => {
            fields(new).remove(field);
        }
    };
    match part {
        Part::Whole => {
            inner(&mut new, "metadata").remove("resourceVersion");
            return new;
        }
        Part::Main => {
            if has_status(resource) {
                keep(&mut new, "status");
            }
            if resource.kind == "Namespace" {
                keep(&mut new, "spec");
            }
        }
        Part::Status | Part::Approval => {
            let (status, meta) = (new["status"].take(), new["metadata"].take());
            new = old.clone();
            if !status.is_null() {
                new["status"] = status;
            }
            // Only who applies says who has what.
            if !meta["managedFields"].is_null() {
                new["metadata"]["managedFields"] = meta["managedFields"].clone();
            }
            // Who writes a status may mark the object too.
            for field in ["labels", "annotations"] {
                if resource.kind == "Node" && !meta[field].is_null() {
                    new["metadata"][field] = meta[field].clone();
                }
            }
            return new;
        }
        Part::Ephemeral => {
            let containers = new["spec"]["ephemeralContainers"].take();
            new = old.clone();
            if !containers.is_null() {
                new["spec"]["ephemeralContainers"] = containers;
            }
            return new;
        }
        Part::Finalize => {
            let finalizers = new["spec"]["finalizers"].take();
            new = old.clone();
            new["spec"]["finalizers"] = if finalizers.is_null() { json!([]) } else { finalizers };
            return new;
        }
    }
    let meta = inner(&mut new, "metadata");
    for field in [
        "uid",
        "creationTimestamp",
        "deletionTimestamp",
        "deletionGracePeriodSeconds",
        "generation",
        "name",
        "namespace",
    ] {
        match at(old, "metadata").get(field) {
            Some(value) => meta.insert(field.to_owned(), value.clone()),
            None => meta.remove(field),
        };
    }
    meta.remove("selfLink");
    meta.remove("generateName");
    if let Some(value) = at(old, "metadata").get("generateName") {
        meta.insert("generateName".to_owned(), value.clone());
    }
    meta.remove("resourceVersion");
    // Empty is the same as missing, and clients expect the latter.
    meta.retain(|_, value| {
        !value.as_array().is_some_and(Vec::is_empty)
            && !value.as_object().is_some_and(Map::is_empty)
    });
    if has_generation(resource) && is_changed(old, &new) {
        let generation = old["metadata"]["generation"].as_i64().unwrap_or(0) + 1;
        new["metadata"]["generation"] = generation.into();
    }
    set_type(resource, &mut new);
    new
}

/// Something besides metadata and status differs.
fn is_changed(old: &Value, new: &Value) -> bool {
    let part = |object: &Value| {
        let mut rest = object.as_object().cloned().unwrap_or_default();
        for field in ["metadata", "status", "apiVersion", "kind"] {
            rest.remove(field);
        }
        rest
    };
    part(old) != part(new)
}

/// How a deletion is asked for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Deletion {
    /// Seconds that a pod has to end; `None`: as it says itself.
    pub grace_s: Option<i64>,
    /// What becomes of dependents: `Background`, `Foreground` or `Orphan`; `None`: as the kind has it.
    pub propagation: Option<String>,
}

/// What a deletion does now.
#[derive(Clone, Debug, PartialEq)]
pub enum Deleted {
    /// The object goes.
    Gone,
    /// It stays in this form until somebody has finished.
    Marked(Value),
    /// It is on its way already, and nothing changes.
    Already,
}

/// Decides what a deletion does. `now` in seconds since 1970.
#[must_use]
pub fn delete(resource: &Resource, old: &Value, how: &Deletion, now: i64) -> Deleted {
    let mut new = old.clone();
    let grace = grace_of(resource, old, how);
    set_propagation(resource, &mut new, how);
    let waits = items(&new, "metadata.finalizers").next().is_some()
        || resource.kind == "Namespace" && items(&new, "spec.finalizers").next().is_some();
    if grace == 0 && !waits {
        return Deleted::Gone;
    }
    let meta = inner(&mut new, "metadata");
    let known = meta.get("deletionGracePeriodSeconds").and_then(Value::as_i64);
    if !meta.contains_key("deletionTimestamp") || known.is_some_and(|known| grace < known) {
        meta.insert("deletionTimestamp".to_owned(), time::format(now.saturating_add(grace)).into());
        meta.insert("deletionGracePeriodSeconds".to_owned(), grace.into());
    }
    if resource.kind == "Namespace" {
        inner(&mut new, "status").insert("phase".to_owned(), "Terminating".into());
    }
    if new == *old { Deleted::Already } else { Deleted::Marked(new) }
}

/// Seconds that an object has to end: only pods that run somewhere need any.
fn grace_of(resource: &Resource, old: &Value, how: &Deletion) -> i64 {
    if resource.kind != "Pod" {
        return 0;
    }
    let has_ended = ["Succeeded", "Failed"].contains(&text(old, "status.phase"));
    if text(old, "spec.nodeName").is_empty() || has_ended {
        return 0;
    }
    let own = old["spec"]["terminationGracePeriodSeconds"].as_i64().unwrap_or(30);
    let asked = how.grace_s.unwrap_or(own).max(0);
    // An object on its way can only be hurried.
    match old["metadata"]["deletionGracePeriodSeconds"].as_i64() {
        Some(known) if how.grace_s.is_none() => known,
        Some(known) => asked.min(known),
        None => asked,
    }
}

fn set_propagation(resource: &Resource, new: &mut Value, how: &Deletion) {
    // These two leave their pods behind unless something is said, as in Kubernetes.
    let is_old = ["Job", "ReplicationController"].contains(&resource.kind);
    let wanted = match how.propagation.as_deref() {
        Some("Foreground") => Some(FOREGROUND),
        Some("Orphan") => Some(ORPHAN),
        None if is_old => Some(ORPHAN),
        None if is_terminating(new) => return,
        _ => None,
    };
    let meta = inner(new, "metadata");
    let mut finalizers: Vec<Value> = match meta.remove("finalizers") {
        Some(Value::Array(finalizers)) => finalizers,
        _ => Vec::new(),
    };
    finalizers.retain(|one| one != FOREGROUND && one != ORPHAN);
    finalizers.extend(wanted.map(Value::from));
    if !finalizers.is_empty() {
        meta.insert("finalizers".to_owned(), finalizers.into());
    }
}

/// Whether an object that is on its way may go after this update.
#[must_use]
pub fn is_finished(resource: &Resource, old: &Value, new: &Value) -> bool {
    let had_finalizers = items(old, "metadata.finalizers").next().is_some()
        || items(old, "spec.finalizers").next().is_some();
    let is_free = items(new, "metadata.finalizers").next().is_none()
        && (resource.kind != "Namespace" || items(new, "spec.finalizers").next().is_none());
    let grace = new["metadata"]["deletionGracePeriodSeconds"].as_i64().unwrap_or(0);
    is_terminating(new) && is_free && had_finalizers && grace == 0
}

/// A pod's `spec` with the node it is bound to, and the condition that says so.
pub fn bind(pod: &mut Value, node: &str, now: i64) {
    inner(pod, "spec").insert("nodeName".to_owned(), node.into());
    inner(pod, "status").remove("nominatedNodeName");
    tripod_kube_api::meta::set_condition(
        pod,
        json!({ "type": "PodScheduled", "status": "True", "lastProbeTime": null,
                "lastTransitionTime": time::format(now) }),
    );
}

/// Fields without those that the server writes: what two writers may agree on.
#[must_use]
pub fn essence(object: &Value) -> Map<String, Value> {
    let mut rest = object.as_object().cloned().unwrap_or_default();
    if let Some(meta) = rest.get_mut("metadata").and_then(Value::as_object_mut) {
        for field in ["resourceVersion", "managedFields", "generation"] {
            meta.remove(field);
        }
    }
    rest
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::{deployments, jobs, namespaces, pods, services};

    fn how(grace_s: Option<i64>, propagation: Option<&str>) -> Deletion {
        Deletion { grace_s, propagation: propagation.map(str::to_owned) }
    }

    #[test]
    fn a_new_object_has_what_the_server_decides() {
        let mut object = json!({"metadata": {"name": "d", "uid": "mine", "generation": 7}, "status": {"replicas": 9}});
        create(deployments(), &mut object, "u", 0);
        assert_eq!(
            object["metadata"],
            json!({
                "name": "d", "uid": "u", "generation": 1, "creationTimestamp": "1970-01-01T00:00:00Z",
            })
        );
        assert_eq!(object["status"], json!({}));
        let mut service = json!({"metadata": {"name": "s"}});
        create(services(), &mut service, "u", 0);
        assert_eq!(service["status"], json!({"loadBalancer": {}}));
        let mut pod =
            json!({"metadata": {"name": "p"}, "spec": {"schedulingGates": [{"name": "g"}]}});
        create(pods(), &mut pod, "u", 0);
        assert_eq!(pod["status"]["conditions"][0]["reason"], "SchedulingGated");
    }

    #[test]
    fn an_update_changes_its_part_and_counts_changes_of_spec() {
        let old = json!({"metadata": {"name": "d", "uid": "u", "generation": 1}, "spec": {"replicas": 1}, "status": {"replicas": 1}});
        let new = json!({"metadata": {"name": "d", "labels": {"a": "b"}}, "spec": {"replicas": 2}, "status": {"replicas": 5}});
        let main = update(deployments(), &old, new.clone(), Part::Main);
        assert_eq!(
            (&main["metadata"]["generation"], &main["status"]["replicas"]),
            (&json!(2), &json!(1))
        );
        let status = update(deployments(), &old, new, Part::Status);
        assert_eq!(
            (&status["spec"]["replicas"], &status["status"]["replicas"]),
            (&json!(1), &json!(5))
        );
        assert_eq!(status["metadata"]["generation"], 1);
    }

    #[test]
    fn pods_that_run_have_time_to_end() {
        let running = json!({"metadata": {"name": "p"}, "spec": {"nodeName": "n", "terminationGracePeriodSeconds": 30}});
        let Deleted::Marked(marked) = delete(pods(), &running, &how(None, None), 0) else {
            panic!("it has 30 s")
        };
        assert_eq!(marked["metadata"]["deletionTimestamp"], "1970-01-01T00:00:30Z");
        assert_eq!(delete(pods(), &marked, &how(None, None), 9), Deleted::Already);
        assert_eq!(delete(pods(), &marked, &how(Some(0), None), 9), Deleted::Gone);
        let waiting = json!({"metadata": {"name": "p"}, "spec": {}});
        assert_eq!(delete(pods(), &waiting, &how(None, None), 0), Deleted::Gone);
    }

    #[test]
    fn dependents_are_waited_for_or_left() {
        let object = json!({"metadata": {"name": "d"}});
        assert_eq!(
            delete(deployments(), &object, &how(None, Some("Background")), 0),
            Deleted::Gone
        );
        let Deleted::Marked(marked) =
            delete(deployments(), &object, &how(None, Some("Foreground")), 0)
        else {
            panic!("it waits")
        };
        let mut free = marked.clone();
        free["metadata"]["finalizers"] = json!([]);
        assert!(is_finished(deployments(), &marked, &free));
        assert!(
            matches!(delete(jobs(), &object, &how(None, None), 0), Deleted::Marked(_)),
            "jobs leave their pods"
        );
        let namespace = json!({"metadata": {"name": "n"}, "spec": {"finalizers": ["kubernetes"]}});
        let Deleted::Marked(marked) = delete(namespaces(), &namespace, &how(None, None), 0) else {
            panic!("it waits")
        };
        assert_eq!(marked["status"]["phase"], "Terminating");
    }
}

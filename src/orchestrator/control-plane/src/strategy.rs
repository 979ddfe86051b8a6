//! Create, update and delete strategies, as pure functions of the old and new object.
//!
//! Users write `spec`, and controllers and agents write `status`. Only the server sets the UID,
//! timestamps and generation.

use serde_json::{Map, Value, json};
use tripod_kube_api::{
    kinds::Resource,
    meta::{child_object_mut, is_terminating, items, object_mut, value_at},
    time,
};

/// Finalizer that delays deletion until the dependents are deleted.
pub const FOREGROUND_FINALIZER: &str = "foregroundDeletion";
/// Finalizer that delays deletion until the dependents are orphaned.
pub const ORPHAN_FINALIZER: &str = "orphan";
/// `9999-12-30T22:00:00Z` in Unix seconds. A node cannot decode a pod with a later time.
const DELETION_TIME_MAX_S: i64 = 253_402_207_200;

/// The part of an object that an update may change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subresource {
    /// Everything but `status`.
    Main,
    /// Like `Main`, but admitted as the `scale` subresource.
    Scale,
    /// `status`, labels and annotations.
    Status,
    /// A CertificateSigningRequest's approval.
    Approval,
    /// A namespace's `spec.finalizers`.
    Finalize,
    /// A pod's ephemeral containers.
    EphemeralContainers,
    /// The entire object. Available only to controllers, never to API requests.
    All,
}

impl Subresource {
    /// Returns the name that admission sees. It is empty for the main resource.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Main => "",
            Self::Scale => "scale",
            Self::Status | Self::All => "status",
            Self::Approval => "approval",
            Self::Finalize => "finalize",
            Self::EphemeralContainers => "ephemeralcontainers",
        }
    }
}

/// Returns whether `status` is a subresource, and is thus ignored in writes to the main resource.
fn has_status(resource: &Resource) -> bool {
    resource.has_subresource("status")
}

/// Sets the server-managed fields of a new object. `now` is in Unix seconds.
pub fn create(resource: &Resource, object: &mut Value, uid: &str, now: i64) {
    let meta = child_object_mut(object, "metadata");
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
    if resource.has_generation {
        meta.insert("generation".to_owned(), 1.into());
    }
    resource.strategy().prepare_for_create(object);
    set_type_meta(resource, object);
}

/// Sets `apiVersion` and `kind`.
pub(crate) fn set_type_meta(resource: &Resource, object: &mut Value) {
    let fields = object_mut(object);
    fields.insert("apiVersion".to_owned(), resource.api_version().into());
    fields.insert("kind".to_owned(), resource.kind.as_str().into());
}

/// Returns the object to store, with `subresource` taken from `new` and the rest from `old`.
#[must_use]
pub fn update(resource: &Resource, old: &Value, mut new: Value, subresource: Subresource) -> Value {
    let keep = |new: &mut Value, field: &str| match old.get(field) {
        Some(value) => new[field] = value.clone(),
        None => {
            object_mut(new).remove(field);
        }
    };
    match subresource {
        Subresource::All => {
            child_object_mut(&mut new, "metadata").remove("resourceVersion");
            return new;
        }
        Subresource::Main | Subresource::Scale => {
            if has_status(resource) {
                keep(&mut new, "status");
            }
            resource.strategy().prepare_for_update(old, &mut new);
        }
        Subresource::Status | Subresource::Approval => {
            let mut stored = with_managed_fields(old, &mut new);
            resource.strategy().prepare_for_status_update(new, &mut stored);
            return stored;
        }
        Subresource::EphemeralContainers => {
            let containers = new["spec"]["ephemeralContainers"].take();
            new = with_managed_fields(old, &mut new);
            if !containers.is_null() {
                new["spec"]["ephemeralContainers"] = containers;
            }
            return new;
        }
        Subresource::Finalize => {
            let finalizers = new["spec"]["finalizers"].take();
            new = with_managed_fields(old, &mut new);
            new["spec"]["finalizers"] = if finalizers.is_null() { json!([]) } else { finalizers };
            return new;
        }
    }
    let meta = child_object_mut(&mut new, "metadata");
    for field in [
        "uid",
        "creationTimestamp",
        "deletionTimestamp",
        "deletionGracePeriodSeconds",
        "generation",
        "name",
        "namespace",
    ] {
        match value_at(old, "metadata").get(field) {
            Some(value) => meta.insert(field.to_owned(), value.clone()),
            None => meta.remove(field),
        };
    }
    meta.remove("selfLink");
    meta.remove("resourceVersion");
    // Clients expect empty lists and maps to be omitted.
    meta.retain(|_, value| {
        !value.as_array().is_some_and(Vec::is_empty)
            && !value.as_object().is_some_and(Map::is_empty)
    });
    if resource.has_generation && spec_changed(resource, old, &new) {
        let generation = old["metadata"]["generation"].as_i64().unwrap_or(0) + 1;
        new["metadata"]["generation"] = generation.into();
    }
    set_type_meta(resource, &mut new);
    new
}

/// Returns `old` with the `managedFields` that the API server computed for a subresource write.
fn with_managed_fields(old: &Value, new: &mut Value) -> Value {
    let mut stored = old.clone();
    if let Some(entries) = child_object_mut(new, "metadata").remove("managedFields") {
        stored["metadata"]["managedFields"] = entries;
    }
    stored
}

/// Returns whether anything differs other than metadata and the `status` subresource.
fn spec_changed(resource: &Resource, old: &Value, new: &Value) -> bool {
    let is_spec = |field: &&String| match field.as_str() {
        "metadata" | "apiVersion" | "kind" => false,
        "status" => !has_status(resource),
        _ => true,
    };
    let fields = [old, new].into_iter().filter_map(Value::as_object).flat_map(Map::keys);
    fields.filter(is_spec).any(|field| old.get(field) != new.get(field))
}

/// Options of a delete request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeleteOptions {
    /// Grace period in seconds. `None` uses the pod's `terminationGracePeriodSeconds`.
    pub grace_s: Option<i64>,
    /// Propagation policy: `Background`, `Foreground` or `Orphan`. `None` uses the kind's default.
    pub propagation: Option<String>,
}

/// The storage operation that a delete request results in.
#[derive(Clone, Debug, PartialEq)]
pub enum DeleteAction {
    /// Remove the object.
    Remove,
    /// Store this version, which waits for the grace period or for finalizers.
    MarkTerminating(Value),
    /// The object is already terminating and needs no write.
    Unchanged,
}

/// Determines the effect of a delete request. `now` is in Unix seconds.
#[must_use]
pub fn delete(resource: &Resource, old: &Value, options: &DeleteOptions, now: i64) -> DeleteAction {
    let mut new = old.clone();
    let grace = resource.strategy().grace_period(old, options.grace_s);
    set_propagation(resource, &mut new, options);
    resource.strategy().prepare_for_delete(&mut new, now);
    if grace == 0 && !has_finalizers(resource, &new) {
        return DeleteAction::Remove;
    }
    let meta = child_object_mut(&mut new, "metadata");
    // Controllers that ignore changes within a generation must notice the deletion.
    if let Some(generation) = meta.get("generation").and_then(Value::as_i64)
        && !meta.contains_key("deletionTimestamp")
    {
        meta.insert("generation".to_owned(), generation.saturating_add(1).into());
    }
    let existing = meta.get("deletionGracePeriodSeconds").and_then(Value::as_i64);
    if !meta.contains_key("deletionTimestamp") || existing.is_some_and(|existing| grace < existing)
    {
        let deadline = now.saturating_add(grace).min(DELETION_TIME_MAX_S);
        meta.insert("deletionTimestamp".to_owned(), time::format(deadline).into());
        meta.insert("deletionGracePeriodSeconds".to_owned(), grace.into());
    }
    if new == *old { DeleteAction::Unchanged } else { DeleteAction::MarkTerminating(new) }
}

fn has_finalizers(resource: &Resource, object: &Value) -> bool {
    items(object, "metadata.finalizers").next().is_some()
        || resource.strategy().has_own_finalizers(object)
}

fn set_propagation(resource: &Resource, new: &mut Value, options: &DeleteOptions) {
    let finalizer = match options.propagation.as_deref() {
        Some("Foreground") => Some(FOREGROUND_FINALIZER),
        Some("Orphan") => Some(ORPHAN_FINALIZER),
        None if resource.orphans_by_default => Some(ORPHAN_FINALIZER),
        None if is_terminating(new) => return,
        _ => None,
    };
    let meta = child_object_mut(new, "metadata");
    let mut finalizers: Vec<Value> = match meta.remove("finalizers") {
        Some(Value::Array(finalizers)) => finalizers,
        _ => Vec::new(),
    };
    finalizers.retain(|name| name != FOREGROUND_FINALIZER && name != ORPHAN_FINALIZER);
    finalizers.extend(finalizer.map(Value::from));
    if !finalizers.is_empty() {
        meta.insert("finalizers".to_owned(), finalizers.into());
    }
}

/// Returns whether this update removes the last finalizer of a terminating object with no grace
/// period left.
#[must_use]
pub fn should_delete_after_update(resource: &Resource, old: &Value, new: &Value) -> bool {
    let grace = new["metadata"]["deletionGracePeriodSeconds"].as_i64().unwrap_or(0);
    is_terminating(new)
        && !has_finalizers(resource, new)
        && has_finalizers(resource, old)
        && grace == 0
}

/// Sets a pod's `nodeName` and its `PodScheduled` condition.
pub fn bind(pod: &mut Value, node: &str, now: i64) {
    child_object_mut(pod, "spec").insert("nodeName".to_owned(), node.into());
    child_object_mut(pod, "status").remove("nominatedNodeName");
    tripod_kube_api::meta::set_condition(
        pod,
        json!({ "type": "PodScheduled", "status": "True", "lastProbeTime": null,
                "lastTransitionTime": time::format(now) }),
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resources::{deployments, jobs, namespaces, pods, services};

    fn options(grace_s: Option<i64>, propagation: Option<&str>) -> DeleteOptions {
        DeleteOptions { grace_s, propagation: propagation.map(str::to_owned) }
    }

    /// The expected values are those of kube-apiserver 1.34.
    #[test]
    fn irregular_generations() {
        for (api_version, kind, field, want) in [
            ("storage.k8s.io/v1", "CSIDriver", "spec", json!([null, 1])),
            ("scheduling.k8s.io/v1", "PriorityClass", "description", json!([1, 1])),
        ] {
            let resource = crate::resources::kind(api_version, kind);
            let mut old = json!({"metadata": {"name": "a"}});
            create(resource, &mut old, "u", 0);
            let mut new = old.clone();
            new[field] = "changed".into();
            let new = update(resource, &old, new, Subresource::Main);
            assert_eq!(json!([old["metadata"]["generation"], new["metadata"]["generation"]]), want);
        }
    }

    #[test]
    fn create_sets_server_fields() {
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
    fn update_respects_subresource_and_bumps_generation() {
        let old = json!({"metadata": {"name": "d", "uid": "u", "generation": 1}, "spec": {"replicas": 1}, "status": {"replicas": 1}});
        let new = json!({"metadata": {"name": "d", "labels": {"a": "b"}}, "spec": {"replicas": 2}, "status": {"replicas": 5}});
        let main = update(deployments(), &old, new.clone(), Subresource::Main);
        assert_eq!(
            (&main["metadata"]["generation"], &main["status"]["replicas"]),
            (&json!(2), &json!(1))
        );
        let status = update(deployments(), &old, new, Subresource::Status);
        assert_eq!(
            (&status["spec"]["replicas"], &status["status"]["replicas"]),
            (&json!(1), &json!(5))
        );
        assert_eq!(status["metadata"]["generation"], 1);
    }

    #[test]
    fn bound_pods_get_grace_period() {
        let running = json!({"metadata": {"name": "p"}, "spec": {"nodeName": "n", "terminationGracePeriodSeconds": 30}});
        let DeleteAction::MarkTerminating(marked) =
            delete(pods(), &running, &options(None, None), 0)
        else {
            panic!("expected a grace period of 30 s")
        };
        assert_eq!(marked["metadata"]["deletionTimestamp"], "1970-01-01T00:00:30Z");
        assert_eq!(delete(pods(), &marked, &options(None, None), 9), DeleteAction::Unchanged);
        assert_eq!(delete(pods(), &marked, &options(Some(0), None), 9), DeleteAction::Remove);
        let unscheduled = json!({"metadata": {"name": "p"}, "spec": {}});
        assert_eq!(delete(pods(), &unscheduled, &options(None, None), 0), DeleteAction::Remove);
    }

    #[test]
    fn propagation_policy_sets_finalizers() {
        let object = json!({"metadata": {"name": "d"}});
        assert_eq!(
            delete(deployments(), &object, &options(None, Some("Background")), 0),
            DeleteAction::Remove
        );
        let DeleteAction::MarkTerminating(marked) =
            delete(deployments(), &object, &options(None, Some("Foreground")), 0)
        else {
            panic!("expected a terminating object")
        };
        let mut finalized = marked.clone();
        finalized["metadata"]["finalizers"] = json!([]);
        assert!(should_delete_after_update(deployments(), &marked, &finalized));
        assert!(
            matches!(
                delete(jobs(), &object, &options(None, None), 0),
                DeleteAction::MarkTerminating(_)
            ),
            "Jobs orphan their pods by default"
        );
        let namespace = json!({"metadata": {"name": "n"}, "spec": {"finalizers": ["kubernetes"]}});
        let DeleteAction::MarkTerminating(marked) =
            delete(namespaces(), &namespace, &options(None, None), 0)
        else {
            panic!("expected a terminating namespace")
        };
        assert_eq!(marked["status"]["phase"], "Terminating");
    }
}

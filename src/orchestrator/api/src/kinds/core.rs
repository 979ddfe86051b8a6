//! Kinds of the core group, other than those for workloads, networking and storage.

use serde_json::{Value, json};

use super::builder::{Kind, cluster_scoped, namespaced};
use crate::{
    convert,
    defaults::{self, derived},
    meta::{child_object_mut, items, object_mut, text},
    quantity::Quantity,
    resource_info::Subresource,
    table::{self, age, name},
    validate,
};

pub(super) fn kinds() -> Vec<Kind> {
    let token = ("authentication.k8s.io", "v1", "TokenRequest");
    vec![
        namespaced("v1", "Binding", "bindings").not_stored(),
        cluster_scoped("v1", "ComponentStatus", "componentstatuses")
            .not_stored()
            .short_names(&["cs"])
            .verbs(&["get", "list"])
            .table("Name|Status|Message|Error", component_status_row),
        namespaced("v1", "ConfigMap", "configmaps")
            .rules(validate::data::CONFIG_MAP)
            .short_names(&["cm"])
            .table("Name|Data|Age", table::core::config_map),
        event("v1"),
        event("events.k8s.io/v1").conversion(convert::event_to_core, convert::event_from_core),
        namespaced("v1", "LimitRange", "limitranges")
            .defaults(defaults::limit_range)
            .rules(validate::quota::LIMIT_RANGE)
            .short_names(&["limits"])
            .table("Name|Created At", table::created_at),
        namespace(),
        node(),
        pod(),
        namespaced("v1", "ResourceQuota", "resourcequotas")
            .returns_deleted_object()
            .rules(validate::quota::RESOURCE_QUOTA)
            .short_names(&["quota"])
            .status()
            .table("Name|Age|Request|Limit", table::others::quota),
        namespaced("v1", "Secret", "secrets")
            .defaults(defaults::secret)
            .rules(validate::data::SECRET)
            .selectable_fields(&["type"])
            .table("Name|Type|Data|Age", secret_row),
        namespaced("v1", "ServiceAccount", "serviceaccounts")
            .returns_deleted_object()
            .short_names(&["sa"])
            .subresource(Subresource::of_kind("token", token, &["create"]))
            .table("Name|Secrets|Age", service_account_row),
        namespaced("coordination.k8s.io/v1", "Lease", "leases")
            .rules(validate::cluster::LEASE)
            .table("Name|Holder|Age", lease_row),
    ]
}

fn component_status_row(object: &Value, _now: i64) -> Vec<Value> {
    let condition = &object["conditions"][0];
    let status = if condition["status"] == "True" { "Healthy" } else { "Unhealthy" };
    vec![name(object), status.into(), text(condition, "message").into(), "".into()]
}

fn event(api_version: &str) -> Kind {
    let columns =
        "Last Seen|Type|Reason|Object|Subobject+|Source+|Message|First Seen+|Count+|Name+";
    namespaced(api_version, "Event", "events")
        .rules(validate::cluster::EVENT)
        .short_names(&["ev"])
        .selectable_fields(&[
            "involvedObject.apiVersion",
            "involvedObject.fieldPath",
            "involvedObject.kind",
            "involvedObject.name",
            "involvedObject.namespace",
            "involvedObject.resourceVersion",
            "involvedObject.uid",
            "reason",
            "reportingComponent",
            "source",
            "type",
        ])
        .table(columns, table::others::event)
}

fn namespace() -> Kind {
    cluster_scoped("v1", "Namespace", "namespaces")
        .defaults(defaults::namespace)
        .rules(validate::cluster::NAMESPACE)
        .short_names(&["ns"])
        // A single request must not be able to delete all namespaces.
        .verbs(&["create", "delete", "get", "list", "patch", "update", "watch"])
        .subresource(Subresource { name: "finalize", kind: None, verbs: &["update"] })
        .subresource(Subresource::STATUS)
        .selectable_fields(&["status.phase"])
        .on_create(|object| object["spec"] = json!({ "finalizers": ["kubernetes"] }))
        .on_update(|old, new| {
            // The spec holds only finalizers, which have their own subresource.
            object_mut(new).remove("spec");
            object_mut(new).extend(old.get("spec").map(|spec| ("spec".to_owned(), spec.clone())));
        })
        .on_delete(|object, _| {
            child_object_mut(object, "status").insert("phase".to_owned(), "Terminating".into());
        })
        .own_finalizers(|object| items(object, "spec.finalizers").next().is_some())
        .table("Name|Status|Age", |object, now| {
            vec![name(object), text(object, "status.phase").into(), age(object, now)]
        })
}

fn node() -> Kind {
    let columns = "Name|Status|Roles|Age|Version|Internal-IP+|External-IP+|OS-Image+|\
                   Kernel-Version+|Container-Runtime+";
    cluster_scoped("v1", "Node", "nodes")
        .defaults(defaults::node)
        .rules(validate::cluster::NODE)
        .key_prefix("minions")
        .short_names(&["no"])
        // A node registers together with its status.
        .subresource(Subresource::STATUS)
        .proxy("NodeProxyOptions")
        .selectable_fields(&["spec.unschedulable"])
        .table(columns, table::core::node)
}

fn pod() -> Kind {
    let connect =
        |name, options| Subresource::of_kind(name, ("", "v1", options), &["create", "get"]);
    let columns = "Name|Ready|Status|Restarts|Age|IP+|Node+|Nominated Node+|Readiness Gates+";
    namespaced("v1", "Pod", "pods")
        .returns_deleted_object()
        .defaults(defaults::pod::pod)
        .rules(validate::pod::POD)
        .short_names(&["po"])
        .category("all")
        .status()
        .subresource(connect("attach", "PodAttachOptions"))
        .subresource(connect("exec", "PodExecOptions"))
        .subresource(connect("portforward", "PodPortForwardOptions"))
        .subresource(Subresource::of_kind("binding", ("", "v1", "Binding"), &["create"]))
        .subresource(Subresource::of_kind("eviction", ("policy", "v1", "Eviction"), &["create"]))
        .subresource(Subresource::updatable("ephemeralcontainers"))
        .subresource(Subresource { name: "log", kind: None, verbs: &["get"] })
        .proxy("PodProxyOptions")
        .selectable_fields(&[
            "spec.hostNetwork",
            "spec.nodeName",
            "spec.restartPolicy",
            "spec.schedulerName",
            "spec.serviceAccountName",
            "status.nominatedNodeName",
            "status.phase",
            "status.podIP",
        ])
        .generation()
        .on_create(|pod| {
            derived::pod(pod);
            initial_pod_status(pod);
        })
        .on_status(derived::pod_status)
        .grace_period(pod_grace_period)
        .table(columns, table::core::pod)
}

fn initial_pod_status(pod: &mut Value) {
    pod["status"] = json!({ "phase": "Pending", "qosClass": qos_class(&pod["spec"]) });
    if items(pod, "spec.schedulingGates").next().is_some() {
        pod["status"]["conditions"] = json!([{
            "type": "PodScheduled", "status": "False", "reason": "SchedulingGated",
            "message": "Scheduling is blocked due to non-empty scheduling gates",
            "lastProbeTime": null, "lastTransitionTime": pod["metadata"]["creationTimestamp"],
        }]);
    }
}

/// Computes a pod's QoS class from its requests and limits.
fn qos_class(spec: &Value) -> &'static str {
    // Pod-level resources take the place of those of the containers.
    let own = ["limits", "requests"].iter().any(|kind| !spec["resources"][kind].is_null());
    let containers = || {
        let all = items(spec, "containers").chain(items(spec, "initContainers"));
        all.filter(|_| !own).chain(own.then_some(spec))
    };
    let quantities = |container: &Value, kind: &str| {
        ["cpu", "memory"].map(|name| {
            let quantity = container["resources"][kind][name].as_str().and_then(Quantity::parse);
            quantity.filter(|quantity| *quantity > Quantity::default())
        })
    };
    let is_guaranteed = |container: &Value| {
        let limits = quantities(container, "limits");
        limits.iter().all(Option::is_some) && quantities(container, "requests") == limits
    };
    let is_best_effort = |container: &Value| {
        ["limits", "requests"]
            .iter()
            .all(|kind| quantities(container, kind).iter().all(Option::is_none))
    };
    if containers().all(is_best_effort) {
        "BestEffort"
    } else if containers().all(is_guaranteed) {
        "Guaranteed"
    } else {
        "Burstable"
    }
}

/// Only bound pods that have not finished get a grace period.
fn pod_grace_period(pod: &Value, requested_s: Option<i64>) -> i64 {
    let is_terminal = ["Succeeded", "Failed"].contains(&text(pod, "status.phase"));
    if text(pod, "spec.nodeName").is_empty() || is_terminal {
        return 0;
    }
    let default_s = pod["spec"]["terminationGracePeriodSeconds"].as_i64().unwrap_or(30);
    let grace_s = requested_s.unwrap_or(default_s).max(0);
    // The grace period of a terminating object can only be shortened.
    match pod["metadata"]["deletionGracePeriodSeconds"].as_i64() {
        Some(existing) if requested_s.is_none() => existing,
        Some(existing) => grace_s.min(existing),
        None => grace_s,
    }
}

fn secret_row(object: &Value, now: i64) -> Vec<Value> {
    let count = object["data"].as_object().map_or(0, |data| data.len());
    vec![name(object), text(object, "type").into(), count.into(), age(object, now)]
}

fn service_account_row(object: &Value, now: i64) -> Vec<Value> {
    vec![name(object), items(object, "secrets").count().into(), age(object, now)]
}

fn lease_row(object: &Value, now: i64) -> Vec<Value> {
    vec![name(object), text(object, "spec.holderIdentity").into(), age(object, now)]
}

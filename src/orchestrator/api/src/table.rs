//! Server-side table output for `kubectl get`.

mod apps;
mod core;
mod others;
mod storage;

use serde_json::{Value, json};

use crate::{
    kinds::Resource,
    meta::{items, text, value_at},
    selector::format_selector,
    time,
};

/// Columns by kind. A trailing `+` marks a column shown only with `-o wide`.
static COLUMNS: &[(&str, &str)] = &[
    ("ConfigMap", "Name|Data|Age"),
    ("Endpoints", "Name|Endpoints|Age"),
    ("Event", "Last Seen|Type|Reason|Object|Subobject+|Source+|Message|First Seen+|Count+|Name+"),
    ("LimitRange", "Name|Created At"),
    ("Namespace", "Name|Status|Age"),
    (
        "Node",
        "Name|Status|Roles|Age|Version|Internal-IP+|External-IP+|OS-Image+|Kernel-Version+|Container-Runtime+",
    ),
    ("Pod", "Name|Ready|Status|Restarts|Age|IP+|Node+|Nominated Node+|Readiness Gates+"),
    ("PodTemplate", "Name|Containers|Images|Pod Labels"),
    ("ReplicationController", "Name|Desired|Current|Ready|Age|Containers+|Images+|Selector+"),
    ("ResourceQuota", "Name|Age|Request|Limit"),
    ("Secret", "Name|Type|Data|Age"),
    ("ServiceAccount", "Name|Secrets|Age"),
    ("Service", "Name|Type|Cluster-IP|External-IP|Port(s)|Age|Selector+"),
    ("ControllerRevision", "Name|Controller|Revision|Age"),
    (
        "DaemonSet",
        "Name|Desired|Current|Ready|Up-to-date|Available|Node Selector|Age|Containers+|Images+|Selector+",
    ),
    ("Deployment", "Name|Ready|Up-to-date|Available|Age|Containers+|Images+|Selector+"),
    ("ReplicaSet", "Name|Desired|Current|Ready|Age|Containers+|Images+|Selector+"),
    ("StatefulSet", "Name|Ready|Age|Containers+|Images+"),
    ("HorizontalPodAutoscaler", "Name|Reference|Targets|MinPods|MaxPods|Replicas|Age"),
    (
        "PersistentVolumeClaim",
        "Name|Status|Volume|Capacity|Access Modes|StorageClass|VolumeAttributesClass|Age|VolumeMode+",
    ),
    (
        "PersistentVolume",
        "Name|Capacity|Access Modes|Reclaim Policy|Status|Claim|StorageClass|VolumeAttributesClass|Reason|Age|VolumeMode+",
    ),
    ("StorageClass", "Name|Provisioner|ReclaimPolicy|VolumeBindingMode|AllowVolumeExpansion|Age"),
    (
        "CronJob",
        "Name|Schedule|Timezone|Suspend|Active|Last Schedule|Age|Containers+|Images+|Selector+",
    ),
    ("Job", "Name|Status|Completions|Duration|Age|Containers+|Images+|Selector+"),
    ("CertificateSigningRequest", "Name|Age|SignerName|Requestor|RequestedDuration|Condition"),
    ("Lease", "Name|Holder|Age"),
    ("EndpointSlice", "Name|AddressType|Ports|Endpoints|Age"),
    ("Ingress", "Name|Class|Hosts|Address|Ports|Age"),
    ("IngressClass", "Name|Controller|Parameters|Age"),
    ("NetworkPolicy", "Name|Pod-Selector|Age"),
    ("PodDisruptionBudget", "Name|Min Available|Max Unavailable|Allowed Disruptions|Age"),
    ("ClusterRoleBinding", "Name|Role|Age|Users+|Groups+|ServiceAccounts+"),
    ("ClusterRole", "Name|Created At"),
    ("RoleBinding", "Name|Role|Age|Users+|Groups+|ServiceAccounts+"),
    ("Role", "Name|Created At"),
    ("PriorityClass", "Name|Value|Global-Default|Age|PreemptionPolicy"),
];

/// Placeholder for an empty cell.
pub(crate) const NONE: &str = "<none>";
const UNKNOWN: &str = "<unknown>";

/// Returns the column definitions of a resource.
#[must_use]
pub fn columns(resource: &Resource) -> Value {
    let found = COLUMNS.iter().find(|(kind, _)| *kind == resource.builtin_kind());
    let names = found.map_or("Name|Age", |(_, names)| names);
    let column = |name: &str| {
        let (name, priority) = name.strip_suffix('+').map_or((name, 0), |name| (name, 1));
        let column_type = match name {
            "Desired" | "Current" | "Up-to-date" | "Available" | "Data" | "Value" => "integer",
            _ => "string",
        };
        let format = if name == "Name" && priority == 0 { "name" } else { "" };
        json!({ "name": name, "type": column_type, "format": format, "description": "", "priority": priority })
    };
    names.split('|').map(column).collect()
}

/// Returns an object's row, one cell per column, at Unix time `now`.
#[must_use]
pub fn cells(resource: &Resource, object: &Value, now: i64) -> Vec<Value> {
    match resource.builtin_kind() {
        "ConfigMap" => core::config_map(object, now),
        "Endpoints" => core::endpoints(object, now),
        "Event" => others::event(object, now),
        "LimitRange" | "Role" | "ClusterRole" => {
            vec![name(object), text(object, "metadata.creationTimestamp").into()]
        }
        "Namespace" => vec![name(object), text(object, "status.phase").into(), age(object, now)],
        "Node" => core::node(object, now),
        "Pod" => core::pod(object, now),
        "PodTemplate" => {
            let [names, images] = containers(&object["template"]["spec"]);
            vec![
                name(object),
                names,
                images,
                format_labels(&object["template"]["metadata"]["labels"]),
            ]
        }
        "ResourceQuota" => others::quota(object, now),
        "Secret" => {
            let count = object["data"].as_object().map_or(0, |data| data.len());
            vec![name(object), text(object, "type").into(), count.into(), age(object, now)]
        }
        "ServiceAccount" => {
            vec![name(object), items(object, "secrets").count().into(), age(object, now)]
        }
        "Service" => core::service(object, now),
        "ControllerRevision" => others::revision(object, now),
        "DaemonSet" => apps::daemon_set(object, now),
        "Deployment" => apps::deployment(object, now),
        "ReplicaSet" | "ReplicationController" => apps::replicas(object, now),
        "StatefulSet" => apps::stateful_set(object, now),
        "HorizontalPodAutoscaler" => storage::autoscaler(object, now),
        "PersistentVolumeClaim" => storage::claim(object, now),
        "PersistentVolume" => storage::volume(object, now),
        "StorageClass" => storage::class(object, now),
        "CronJob" => apps::cron_job(object, now),
        "Job" => apps::job(object, now),
        "CertificateSigningRequest" => others::signing_request(object, now),
        "Lease" => {
            vec![name(object), text(object, "spec.holderIdentity").into(), age(object, now)]
        }
        "EndpointSlice" => core::endpoint_slice(object, now),
        "Ingress" => others::ingress(object, now),
        "IngressClass" => {
            let parameters = text(object, "spec.parameters.name");
            vec![
                name(object),
                text(object, "spec.controller").into(),
                or_none(parameters),
                age(object, now),
            ]
        }
        "NetworkPolicy" => {
            vec![name(object), selector(&object["spec"]["podSelector"]), age(object, now)]
        }
        "PodDisruptionBudget" => others::disruption_budget(object, now),
        "ClusterRoleBinding" | "RoleBinding" => others::binding(object, now),
        "PriorityClass" => vec![
            name(object),
            object["value"].as_i64().unwrap_or(0).into(),
            (object["globalDefault"] == true).to_string().into(),
            age(object, now),
            text(object, "preemptionPolicy").into(),
        ],
        _ => vec![name(object), age(object, now)],
    }
}

pub(crate) fn name(object: &Value) -> Value {
    text(object, "metadata.name").into()
}

pub(crate) fn or_none(text: &str) -> Value {
    if text.is_empty() { NONE } else { text }.into()
}

/// Formats the time elapsed since an RFC 3339 timestamp.
pub(crate) fn format_elapsed(timestamp: &str, now: i64) -> String {
    time::parse(timestamp)
        .map_or_else(|| UNKNOWN.to_owned(), |timestamp| time::age(now - timestamp))
}

pub(crate) fn age(object: &Value, now: i64) -> Value {
    format_elapsed(text(object, "metadata.creationTimestamp"), now).into()
}

/// Returns the container names and images of a pod spec.
pub(crate) fn containers(spec: &Value) -> [Value; 2] {
    ["name", "image"].map(|field| {
        let values: Vec<&str> =
            items(spec, "containers").map(|container| text(container, field)).collect();
        values.join(",").into()
    })
}

/// Formats labels as `a=b,c=d`.
pub(crate) fn format_labels(labels: &Value) -> Value {
    let pair =
        |(key, value): (&String, &Value)| format!("{key}={}", value.as_str().unwrap_or_default());
    let values: Vec<String> = labels.as_object().into_iter().flatten().map(pair).collect();
    or_none(&values.join(","))
}

/// Formats a label selector.
pub(crate) fn selector(selector: &Value) -> Value {
    or_none(&format_selector(selector))
}

/// Returns the integer at `path`, or 0 if missing.
pub(crate) fn count(object: &Value, path: &str) -> i64 {
    value_at(object, path).as_i64().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_has_as_many_cells_as_columns() {
        for resource in crate::kinds::builtin().iter().filter(|resource| resource.is_stored()) {
            let columns = columns(resource);
            let cells = cells(resource, &json!({"metadata": {"name": "a"}}), 0);
            assert_eq!(columns.as_array().unwrap().len(), cells.len(), "{}", resource.kind);
        }
    }
}

//! Kubernetes API defaulting. Applying defaults is idempotent.

mod pod;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Map, Value, json};

use crate::{
    kinds::Resource,
    meta::{child_object_mut, object_mut},
};

pub use pod::image_pull_policy;

/// Sets a field if it is missing or null.
pub(crate) fn set_default(map: &mut Map<String, Value>, key: &str, value: impl Into<Value>) {
    if map.get(key).is_none_or(Value::is_null) {
        map.insert(key.to_owned(), value.into());
    }
}

/// Iterates over the objects in the list at `key`.
pub(crate) fn objects_mut<'a>(
    map: &'a mut Map<String, Value>,
    key: &str,
) -> impl Iterator<Item = &'a mut Map<String, Value>> + use<'a> {
    map.get_mut(key)
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
        .filter_map(Value::as_object_mut)
}

/// Applies the defaults of `resource` to an object.
pub fn apply_defaults(resource: &Resource, object: &mut Value) {
    match resource.builtin_kind() {
        "Pod" => pod::pod(child_object_mut(object, "spec")),
        "PodTemplate" => template(object_mut(object)),
        "Deployment" => deployment(child_object_mut(object, "spec")),
        "ReplicaSet" => replicas(child_object_mut(object, "spec")),
        "ReplicationController" => replication_controller(object),
        "DaemonSet" => daemon_set(child_object_mut(object, "spec")),
        "StatefulSet" => stateful_set(child_object_mut(object, "spec")),
        "HorizontalPodAutoscaler" => autoscaler(child_object_mut(object, "spec")),
        "PersistentVolumeClaim" => {
            set_default(child_object_mut(object, "spec"), "volumeMode", "Filesystem")
        }
        "PersistentVolume" => {
            let spec = child_object_mut(object, "spec");
            set_default(spec, "volumeMode", "Filesystem");
            set_default(spec, "persistentVolumeReclaimPolicy", "Retain");
        }
        "StorageClass" => {
            let fields = object_mut(object);
            set_default(fields, "reclaimPolicy", "Delete");
            set_default(fields, "volumeBindingMode", "Immediate");
        }
        "Job" => job(child_object_mut(object, "spec")),
        "CronJob" => cron_job(child_object_mut(object, "spec")),
        "Service" => service(child_object_mut(object, "spec")),
        "Secret" => {
            merge_string_data(object);
            set_default(object_mut(object), "type", "Opaque");
        }
        "LimitRange" => objects_mut(child_object_mut(object, "spec"), "limits").for_each(limits),
        "Endpoints" => endpoints(object),
        "EndpointSlice" => objects_mut(object_mut(object), "ports").for_each(|port| {
            set_default(port, "name", "");
            set_default(port, "protocol", "TCP");
        }),
        "Namespace" => namespace(object),
        "PriorityClass" => {
            set_default(object_mut(object), "preemptionPolicy", "PreemptLowerPriority")
        }
        "NetworkPolicy" => network_policy(child_object_mut(object, "spec")),
        "RoleBinding" | "ClusterRoleBinding" => binding(object),
        "CertificateSigningRequest" => {
            set_default(
                child_object_mut(object, "spec"),
                "usages",
                json!(["digital signature", "key encipherment"]),
            );
        }
        _ => resource.strategy().apply_defaults(object),
    }
}

/// Moves a Secret's `stringData` into `data`, so a writer of the former owns the latter.
pub fn merge_string_data(secret: &mut Value) {
    let Some(Value::Object(string_data)) = object_mut(secret).remove("stringData") else { return };
    let data = child_object_mut(secret, "data");
    for (key, text) in string_data {
        data.insert(key, STANDARD.encode(text.as_str().unwrap_or_default()).into());
    }
}

fn template(owner: &mut Map<String, Value>) {
    let template = owner.entry("template").or_insert_with(|| json!({}));
    child_object_mut(template, "metadata");
    pod::spec(child_object_mut(template, "spec"));
}

fn deployment(spec: &mut Map<String, Value>) {
    replicas(spec);
    set_default(spec, "revisionHistoryLimit", 10);
    set_default(spec, "progressDeadlineSeconds", 600);
    let strategy = object_mut(spec.entry("strategy").or_insert_with(|| json!({})));
    set_default(strategy, "type", "RollingUpdate");
    if strategy["type"] == "RollingUpdate" {
        let rolling = object_mut(strategy.entry("rollingUpdate").or_insert_with(|| json!({})));
        set_default(rolling, "maxUnavailable", "25%");
        set_default(rolling, "maxSurge", "25%");
    }
}

fn replicas(spec: &mut Map<String, Value>) {
    set_default(spec, "replicas", 1);
    template(spec);
}

fn replication_controller(object: &mut Value) {
    replicas(child_object_mut(object, "spec"));
    let labels = object["spec"]["template"]["metadata"]["labels"].clone();
    if labels.as_object().is_some_and(|labels| !labels.is_empty()) {
        set_default(child_object_mut(object, "spec"), "selector", labels.clone());
        set_default(child_object_mut(object, "metadata"), "labels", labels);
    }
}

fn daemon_set(spec: &mut Map<String, Value>) {
    template(spec);
    set_default(spec, "revisionHistoryLimit", 10);
    let strategy = object_mut(spec.entry("updateStrategy").or_insert_with(|| json!({})));
    set_default(strategy, "type", "RollingUpdate");
    if strategy["type"] == "RollingUpdate" {
        let rolling = object_mut(strategy.entry("rollingUpdate").or_insert_with(|| json!({})));
        set_default(rolling, "maxUnavailable", 1);
        set_default(rolling, "maxSurge", 0);
    }
}

fn stateful_set(spec: &mut Map<String, Value>) {
    replicas(spec);
    set_default(spec, "revisionHistoryLimit", 10);
    set_default(spec, "podManagementPolicy", "OrderedReady");
    let strategy = object_mut(spec.entry("updateStrategy").or_insert_with(|| json!({})));
    set_default(strategy, "type", "RollingUpdate");
    if strategy["type"] == "RollingUpdate" {
        set_default(
            object_mut(strategy.entry("rollingUpdate").or_insert_with(|| json!({}))),
            "partition",
            0,
        );
    }
    let retention =
        object_mut(spec.entry("persistentVolumeClaimRetentionPolicy").or_insert_with(|| json!({})));
    set_default(retention, "whenDeleted", "Retain");
    set_default(retention, "whenScaled", "Retain");
    for claim in objects_mut(spec, "volumeClaimTemplates") {
        claim.insert("apiVersion".to_owned(), "v1".into());
        claim.insert("kind".to_owned(), "PersistentVolumeClaim".into());
        claim.insert("status".to_owned(), json!({ "phase": "Pending" }));
        set_default(
            object_mut(claim.entry("spec").or_insert_with(|| json!({}))),
            "volumeMode",
            "Filesystem",
        );
    }
}

fn autoscaler(spec: &mut Map<String, Value>) {
    set_default(spec, "minReplicas", 1);
    if spec.get("metrics").and_then(Value::as_array).is_none_or(Vec::is_empty) {
        let target = json!({ "type": "Utilization", "averageUtilization": 80 });
        spec.insert(
            "metrics".to_owned(),
            json!([{ "type": "Resource", "resource": { "name": "cpu", "target": target } }]),
        );
    }
}

fn job(spec: &mut Map<String, Value>) {
    template(spec);
    if !spec.contains_key("completions") && !spec.contains_key("parallelism") {
        set_default(spec, "completions", 1);
    }
    set_default(spec, "parallelism", 1);
    // With a per-index limit, there is no overall limit.
    let limit = if spec.contains_key("backoffLimitPerIndex") { i64::from(i32::MAX) } else { 6 };
    set_default(spec, "backoffLimit", limit);
    set_default(spec, "completionMode", "NonIndexed");
    set_default(spec, "suspend", false);
    let policy =
        if spec.contains_key("podFailurePolicy") { "Failed" } else { "TerminatingOrFailed" };
    set_default(spec, "podReplacementPolicy", policy);
}

fn cron_job(spec: &mut Map<String, Value>) {
    set_default(spec, "concurrencyPolicy", "Allow");
    set_default(spec, "suspend", false);
    set_default(spec, "successfulJobsHistoryLimit", 3);
    set_default(spec, "failedJobsHistoryLimit", 1);
    let job_template = spec.entry("jobTemplate").or_insert_with(|| json!({}));
    child_object_mut(job_template, "metadata");
    // Job defaults are applied when the Job is created. Only the pod template is defaulted here.
    template(child_object_mut(job_template, "spec"));
}

fn service(spec: &mut Map<String, Value>) {
    set_default(spec, "type", "ClusterIP");
    set_default(spec, "sessionAffinity", "None");
    if spec["sessionAffinity"] == "ClientIP" {
        set_default(spec, "sessionAffinityConfig", json!({"clientIP": {"timeoutSeconds": 10800}}));
    }
    for port in objects_mut(spec, "ports") {
        set_default(port, "protocol", "TCP");
        let port_number = port.get("port").cloned().unwrap_or_default();
        if port.get("targetPort").is_none_or(|target| *target == 0 || *target == "") {
            port.insert("targetPort".to_owned(), port_number);
        }
    }
    let service_type = spec["type"].as_str().unwrap_or_default().to_owned();
    if service_type != "ExternalName" {
        set_default(spec, "internalTrafficPolicy", "Cluster");
        set_default(spec, "ipFamilies", json!(["IPv4"]));
        set_default(spec, "ipFamilyPolicy", "SingleStack");
    }
    if service_type == "NodePort" || service_type == "LoadBalancer" {
        set_default(spec, "externalTrafficPolicy", "Cluster");
    }
    if service_type == "LoadBalancer" {
        set_default(spec, "allocateLoadBalancerNodePorts", true);
    }
}

/// The default limit falls back to `max`, and the default request to the default limit or `min`.
fn limits(limit: &mut Map<String, Value>) {
    if limit.get("type").is_none_or(|limit_type| limit_type != "Container") {
        return;
    }
    for (from, to) in [("max", "default"), ("default", "defaultRequest"), ("min", "defaultRequest")]
    {
        let Some(Value::Object(quantities)) = limit.get(from).cloned() else { continue };
        let target = object_mut(limit.entry(to).or_insert_with(|| json!({})));
        quantities.into_iter().for_each(|(name, quantity)| set_default(target, &name, quantity));
    }
}

fn endpoints(object: &mut Value) {
    for subset in objects_mut(object_mut(object), "subsets") {
        objects_mut(subset, "ports").for_each(|port| set_default(port, "protocol", "TCP"));
    }
}

fn namespace(object: &mut Value) {
    let name = object["metadata"]["name"].clone();
    let labels = child_object_mut(object, "metadata").entry("labels").or_insert_with(|| json!({}));
    object_mut(labels).insert("kubernetes.io/metadata.name".to_owned(), name);
    set_default(child_object_mut(object, "status"), "phase", "Active");
}

fn network_policy(spec: &mut Map<String, Value>) {
    let mut types = vec!["Ingress"];
    if spec.get("egress").and_then(Value::as_array).is_some_and(|rules| !rules.is_empty()) {
        types.push("Egress");
    }
    set_default(spec, "policyTypes", types);
    objects_mut(spec, "ingress").chain([]).for_each(|rule| {
        objects_mut(rule, "ports").for_each(|port| set_default(port, "protocol", "TCP"));
    });
}

fn binding(object: &mut Value) {
    const GROUP: &str = "rbac.authorization.k8s.io";
    if object["roleRef"]["apiGroup"].as_str().is_none_or(str::is_empty) {
        child_object_mut(object, "roleRef").insert("apiGroup".to_owned(), GROUP.into());
    }
    for subject in objects_mut(object_mut(object), "subjects") {
        if subject.get("kind").is_some_and(|kind| kind != "ServiceAccount") {
            set_default(subject, "apiGroup", GROUP);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::find_by_kind;

    fn with_defaults(api_version: &str, kind: &str, mut object: Value) -> Value {
        let resource = find_by_kind(api_version, kind).unwrap();
        apply_defaults(resource, &mut object);
        let once = object.clone();
        apply_defaults(resource, &mut object);
        assert_eq!(object, once, "defaulting must be idempotent");
        object
    }

    #[test]
    fn defaults_deployment() {
        let spec = json!({"template": {"spec": {"containers": [{"name": "a", "image": "nginx"}]}}});
        let defaulted = with_defaults("apps/v1", "Deployment", json!({"spec": spec}));
        assert_eq!(defaulted["spec"]["strategy"]["rollingUpdate"]["maxSurge"], "25%");
        let pod = &defaulted["spec"]["template"]["spec"];
        assert_eq!(
            (&pod["restartPolicy"], &pod["dnsPolicy"]),
            (&json!("Always"), &json!("ClusterFirst"))
        );
        assert_eq!(pod["containers"][0]["imagePullPolicy"], "Always", "a missing tag means latest");
        assert!(pod.get("enableServiceLinks").is_none(), "only defaulted for pods");
    }

    #[test]
    fn defaults_limit_range() {
        let limit =
            json!({"type": "Container", "max": {"cpu": "2"}, "min": {"cpu": "1", "memory": "1Gi"}});
        let defaulted = with_defaults("v1", "LimitRange", json!({"spec": {"limits": [limit]}}));
        let limit = &defaulted["spec"]["limits"][0];
        assert_eq!(limit["default"], json!({"cpu": "2"}));
        assert_eq!(limit["defaultRequest"], json!({"cpu": "2", "memory": "1Gi"}));
    }

    #[test]
    fn defaults_service_secret_and_namespace() {
        let service = with_defaults("v1", "Service", json!({"spec": {"ports": [{"port": 80}]}}));
        assert_eq!(
            service["spec"]["ports"][0],
            json!({"port": 80, "protocol": "TCP", "targetPort": 80})
        );
        let secret = with_defaults("v1", "Secret", json!({"stringData": {"a": "b"}}));
        assert_eq!(secret, json!({"data": {"a": "Yg=="}, "type": "Opaque"}));
        let namespace = with_defaults("v1", "Namespace", json!({"metadata": {"name": "a"}}));
        assert_eq!(namespace["metadata"]["labels"]["kubernetes.io/metadata.name"], "a");
    }
}

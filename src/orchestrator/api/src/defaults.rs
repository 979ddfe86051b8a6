//! What Kubernetes fills in where a user says nothing. Filling in twice changes nothing.

mod pod;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Map, Value, json};

use crate::{
    kinds::Resource,
    meta::{fields, inner},
};

pub use pod::image_pull_policy;

/// Sets a field that is not there.
pub(crate) fn or(map: &mut Map<String, Value>, key: &str, value: impl Into<Value>) {
    if map.get(key).is_none_or(Value::is_null) {
        map.insert(key.to_owned(), value.into());
    }
}

/// The objects of a list in `map`.
pub(crate) fn each<'a>(
    map: &'a mut Map<String, Value>,
    key: &str,
) -> impl Iterator<Item = &'a mut Map<String, Value>> + use<'a> {
    map.get_mut(key)
        .and_then(Value::as_array_mut)
        .into_iter()
        .flatten()
        .filter_map(Value::as_object_mut)
}

/// Fills in what is missing in an object of `resource`.
pub fn fill(resource: &Resource, object: &mut Value) {
    match resource.kind {
        "Pod" => pod::pod(inner(object, "spec")),
        "PodTemplate" => template(fields(object)),
        "Deployment" => deployment(inner(object, "spec")),
        "ReplicaSet" => replicas(inner(object, "spec")),
        "ReplicationController" => replication_controller(object),
        "DaemonSet" => daemon_set(inner(object, "spec")),
        "StatefulSet" => stateful_set(inner(object, "spec")),
        "HorizontalPodAutoscaler" => autoscaler(inner(object, "spec")),
        "PersistentVolumeClaim" => or(inner(object, "spec"), "volumeMode", "Filesystem"),
        "PersistentVolume" => {
            let spec = inner(object, "spec");
            or(spec, "volumeMode", "Filesystem");
            or(spec, "persistentVolumeReclaimPolicy", "Retain");
        }
        "StorageClass" => {
            let fields = fields(object);
            or(fields, "reclaimPolicy", "Delete");
            or(fields, "volumeBindingMode", "Immediate");
        }
        "Job" => job(inner(object, "spec")),
        "CronJob" => cron_job(inner(object, "spec")),
        "Service" => service(inner(object, "spec")),
        "Secret" => {
            take_text(object);
            or(fields(object), "type", "Opaque");
        }
        "LimitRange" => each(inner(object, "spec"), "limits").for_each(limits),
        "Endpoints" => endpoints(object),
        "EndpointSlice" => each(fields(object), "ports").for_each(|port| {
            or(port, "name", "");
            or(port, "protocol", "TCP");
        }),
        "Namespace" => namespace(object),
        "PriorityClass" => or(fields(object), "preemptionPolicy", "PreemptLowerPriority"),
        "NetworkPolicy" => network_policy(inner(object, "spec")),
        "RoleBinding" | "ClusterRoleBinding" => binding(object),
        "CertificateSigningRequest" => {
            or(inner(object, "spec"), "usages", json!(["digital signature", "key encipherment"]));
        }
        _ => {}
    }
}

/// Secrets may be written as text; they are kept as bytes, and whoever writes the one has the other.
pub fn take_text(secret: &mut Value) {
    let Some(Value::Object(texts)) = fields(secret).remove("stringData") else { return };
    let data = inner(secret, "data");
    for (key, text) in texts {
        data.insert(key, STANDARD.encode(text.as_str().unwrap_or_default()).into());
    }
}

fn template(owner: &mut Map<String, Value>) {
    let template = owner.entry("template").or_insert_with(|| json!({}));
    inner(template, "metadata");
    pod::spec(inner(template, "spec"));
}

fn deployment(spec: &mut Map<String, Value>) {
    replicas(spec);
    or(spec, "revisionHistoryLimit", 10);
    or(spec, "progressDeadlineSeconds", 600);
    let strategy = fields(spec.entry("strategy").or_insert_with(|| json!({})));
    or(strategy, "type", "RollingUpdate");
    if strategy["type"] == "RollingUpdate" {
        let rolling = fields(strategy.entry("rollingUpdate").or_insert_with(|| json!({})));
        or(rolling, "maxUnavailable", "25%");
        or(rolling, "maxSurge", "25%");
    }
}

fn replicas(spec: &mut Map<String, Value>) {
    or(spec, "replicas", 1);
    template(spec);
}

fn replication_controller(object: &mut Value) {
    replicas(inner(object, "spec"));
    let labels = object["spec"]["template"]["metadata"]["labels"].clone();
    if labels.as_object().is_some_and(|labels| !labels.is_empty()) {
        or(inner(object, "spec"), "selector", labels.clone());
        or(inner(object, "metadata"), "labels", labels);
    }
}

fn daemon_set(spec: &mut Map<String, Value>) {
    template(spec);
    or(spec, "revisionHistoryLimit", 10);
    let strategy = fields(spec.entry("updateStrategy").or_insert_with(|| json!({})));
    or(strategy, "type", "RollingUpdate");
    if strategy["type"] == "RollingUpdate" {
        let rolling = fields(strategy.entry("rollingUpdate").or_insert_with(|| json!({})));
        or(rolling, "maxUnavailable", 1);
        or(rolling, "maxSurge", 0);
    }
}

fn stateful_set(spec: &mut Map<String, Value>) {
    replicas(spec);
    or(spec, "revisionHistoryLimit", 10);
    or(spec, "podManagementPolicy", "OrderedReady");
    let strategy = fields(spec.entry("updateStrategy").or_insert_with(|| json!({})));
    or(strategy, "type", "RollingUpdate");
    if strategy["type"] == "RollingUpdate" {
        or(fields(strategy.entry("rollingUpdate").or_insert_with(|| json!({}))), "partition", 0);
    }
    let kept =
        fields(spec.entry("persistentVolumeClaimRetentionPolicy").or_insert_with(|| json!({})));
    or(kept, "whenDeleted", "Retain");
    or(kept, "whenScaled", "Retain");
    for claim in each(spec, "volumeClaimTemplates") {
        claim.insert("apiVersion".to_owned(), "v1".into());
        claim.insert("kind".to_owned(), "PersistentVolumeClaim".into());
        claim.insert("status".to_owned(), json!({ "phase": "Pending" }));
        or(fields(claim.entry("spec").or_insert_with(|| json!({}))), "volumeMode", "Filesystem");
    }
}

fn autoscaler(spec: &mut Map<String, Value>) {
    or(spec, "minReplicas", 1);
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
        or(spec, "completions", 1);
    }
    or(spec, "parallelism", 1);
    // Where each index has a limit of its own, all together have none.
    let limit = if spec.contains_key("backoffLimitPerIndex") { i64::from(i32::MAX) } else { 6 };
    or(spec, "backoffLimit", limit);
    or(spec, "completionMode", "NonIndexed");
    or(spec, "suspend", false);
    let policy =
        if spec.contains_key("podFailurePolicy") { "Failed" } else { "TerminatingOrFailed" };
    or(spec, "podReplacementPolicy", policy);
}

fn cron_job(spec: &mut Map<String, Value>) {
    or(spec, "concurrencyPolicy", "Allow");
    or(spec, "suspend", false);
    or(spec, "successfulJobsHistoryLimit", 3);
    or(spec, "failedJobsHistoryLimit", 1);
    let jobs = spec.entry("jobTemplate").or_insert_with(|| json!({}));
    inner(jobs, "metadata");
    // A job's own defaults are filled in when it is made; its pods' are, here too.
    template(inner(jobs, "spec"));
}

fn service(spec: &mut Map<String, Value>) {
    or(spec, "type", "ClusterIP");
    or(spec, "sessionAffinity", "None");
    if spec["sessionAffinity"] == "ClientIP" {
        or(spec, "sessionAffinityConfig", json!({"clientIP": {"timeoutSeconds": 10800}}));
    }
    for port in each(spec, "ports") {
        or(port, "protocol", "TCP");
        let same = port.get("port").cloned().unwrap_or_default();
        if port.get("targetPort").is_none_or(|target| *target == 0 || *target == "") {
            port.insert("targetPort".to_owned(), same);
        }
    }
    let of_type = spec["type"].as_str().unwrap_or_default().to_owned();
    if of_type != "ExternalName" {
        or(spec, "internalTrafficPolicy", "Cluster");
        or(spec, "ipFamilies", json!(["IPv4"]));
        or(spec, "ipFamilyPolicy", "SingleStack");
    }
    if of_type == "NodePort" || of_type == "LoadBalancer" {
        or(spec, "externalTrafficPolicy", "Cluster");
    }
    if of_type == "LoadBalancer" {
        or(spec, "allocateLoadBalancerNodePorts", true);
    }
}

/// A container's limit is the most it may have, its request the limit, or the least.
fn limits(limit: &mut Map<String, Value>) {
    if limit.get("type").is_none_or(|of_type| of_type != "Container") {
        return;
    }
    for (from, to) in [("max", "default"), ("default", "defaultRequest"), ("min", "defaultRequest")]
    {
        let Some(Value::Object(amounts)) = limit.get(from).cloned() else { continue };
        let given = fields(limit.entry(to).or_insert_with(|| json!({})));
        amounts.into_iter().for_each(|(name, amount)| or(given, &name, amount));
    }
}

fn endpoints(object: &mut Value) {
    for subset in each(fields(object), "subsets") {
        each(subset, "ports").for_each(|port| or(port, "protocol", "TCP"));
    }
}

fn namespace(object: &mut Value) {
    let name = object["metadata"]["name"].clone();
    let labels = inner(object, "metadata").entry("labels").or_insert_with(|| json!({}));
    fields(labels).insert("kubernetes.io/metadata.name".to_owned(), name);
    or(inner(object, "status"), "phase", "Active");
}

fn network_policy(spec: &mut Map<String, Value>) {
    let mut types = vec!["Ingress"];
    if spec.get("egress").and_then(Value::as_array).is_some_and(|rules| !rules.is_empty()) {
        types.push("Egress");
    }
    or(spec, "policyTypes", types);
    each(spec, "ingress").chain([]).for_each(|rule| {
        each(rule, "ports").for_each(|port| or(port, "protocol", "TCP"));
    });
}

fn binding(object: &mut Value) {
    const GROUP: &str = "rbac.authorization.k8s.io";
    or(inner(object, "roleRef"), "apiGroup", GROUP);
    for subject in each(fields(object), "subjects") {
        if subject.get("kind").is_some_and(|kind| kind != "ServiceAccount") {
            or(subject, "apiGroup", GROUP);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds::of_kind;

    fn filled(api_version: &str, kind: &str, mut object: Value) -> Value {
        let resource = of_kind(api_version, kind).unwrap();
        fill(resource, &mut object);
        let once = object.clone();
        fill(resource, &mut object);
        assert_eq!(object, once, "filling in twice changes nothing");
        object
    }

    #[test]
    fn a_short_deployment_becomes_a_whole_one() {
        let spec = json!({"template": {"spec": {"containers": [{"name": "a", "image": "nginx"}]}}});
        let whole = filled("apps/v1", "Deployment", json!({"spec": spec}));
        assert_eq!(whole["spec"]["strategy"]["rollingUpdate"]["maxSurge"], "25%");
        let pod = &whole["spec"]["template"]["spec"];
        assert_eq!(
            (&pod["restartPolicy"], &pod["dnsPolicy"]),
            (&json!("Always"), &json!("ClusterFirst"))
        );
        assert_eq!(pod["containers"][0]["imagePullPolicy"], "Always", "no tag is latest");
        assert!(pod.get("enableServiceLinks").is_none(), "that is filled in for pods alone");
    }

    #[test]
    fn limits_follow_from_bounds() {
        let limit =
            json!({"type": "Container", "max": {"cpu": "2"}, "min": {"cpu": "1", "memory": "1Gi"}});
        let whole = filled("v1", "LimitRange", json!({"spec": {"limits": [limit]}}));
        let limit = &whole["spec"]["limits"][0];
        assert_eq!(limit["default"], json!({"cpu": "2"}));
        assert_eq!(limit["defaultRequest"], json!({"cpu": "2", "memory": "1Gi"}));
    }

    #[test]
    fn services_and_namespaces_are_completed() {
        let service = filled("v1", "Service", json!({"spec": {"ports": [{"port": 80}]}}));
        assert_eq!(
            service["spec"]["ports"][0],
            json!({"port": 80, "protocol": "TCP", "targetPort": 80})
        );
        let secret = filled("v1", "Secret", json!({"stringData": {"a": "b"}}));
        assert_eq!(secret, json!({"data": {"a": "Yg=="}, "type": "Opaque"}));
        let namespace = filled("v1", "Namespace", json!({"metadata": {"name": "a"}}));
        assert_eq!(namespace["metadata"]["labels"]["kubernetes.io/metadata.name"], "a");
    }
}

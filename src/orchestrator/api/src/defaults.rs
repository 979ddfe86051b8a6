//! Kubernetes API defaulting. Applying defaults is idempotent.

pub(crate) mod derived;
pub(crate) mod extensions;
pub(crate) mod pod;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Map, Value, json};

use crate::{
    meta::{child_object_mut, items, object_mut, text},
    resource::Resource,
};

pub(crate) use pod::container_totals;
pub use pod::{image_pull_policy, pod_totals};

/// Sets a field if it is missing or null.
pub(crate) fn set_default(map: &mut Map<String, Value>, key: &str, value: impl Into<Value>) {
    if map.get(key).is_none_or(Value::is_null) {
        map.insert(key.to_owned(), value.into());
    }
}

/// Sets a field if it is missing or has its zero value, for fields that are not pointers in Go.
fn replace_zero(map: &mut Map<String, Value>, key: &str, value: impl Into<Value>) {
    if map.get(key).is_none_or(|old| old.is_null() || *old == 0 || *old == "" || *old == json!([]))
    {
        map.insert(key.to_owned(), value.into());
    }
}

/// Returns the object at `key`, creating it if necessary.
fn child<'a>(map: &'a mut Map<String, Value>, key: &str) -> &'a mut Map<String, Value> {
    object_mut(map.entry(key).or_insert(Value::Null))
}

/// Returns the object at a dotted path, if there is one.
fn nested<'a>(map: &'a mut Map<String, Value>, path: &str) -> Option<&'a mut Map<String, Value>> {
    path.split('.').try_fold(map, |map, key| map.get_mut(key)?.as_object_mut())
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
    let meta = nested(object_mut(object), "metadata");
    if let Some(Value::Array(owners)) = meta.and_then(|meta| meta.get_mut("ownerReferences"))
        && owners.len() > 1
    {
        // As in Kubernetes, a repeated owner reference is dropped.
        let mut seen = std::collections::BTreeSet::new();
        owners.retain(|owner| seen.insert(owner.to_string()));
    }
    resource.strategy().apply_defaults(object);
}

pub(crate) fn secret(secret: &mut Value) {
    merge_string_data(secret);
    set_default(object_mut(secret), "type", "Opaque");
}

/// Moves a Secret's `stringData` into `data`, so a writer of the former owns the latter.
pub fn merge_string_data(secret: &mut Value) {
    let Some(Value::Object(string_data)) = object_mut(secret).remove("stringData") else { return };
    let data = child_object_mut(secret, "data");
    for (key, text) in string_data {
        data.insert(key, STANDARD.encode(text.as_str().unwrap_or_default()).into());
    }
}

pub(crate) fn pod_template(object: &mut Value) {
    template(object_mut(object));
}

fn template(owner: &mut Map<String, Value>) {
    let template = child(owner, "template");
    child(template, "metadata");
    pod::spec(child(template, "spec"));
}

pub(crate) fn replica_set(object: &mut Value) {
    let spec = child_object_mut(object, "spec");
    set_default(spec, "replicas", 1);
    template(spec);
}

/// Defaults the update strategy of a Deployment or DaemonSet.
fn rolling_update(strategy: &mut Map<String, Value>, unavailable: Value, surge: Value) {
    set_default(strategy, "type", "RollingUpdate");
    if strategy["type"] == "RollingUpdate" {
        let rolling = child(strategy, "rollingUpdate");
        set_default(rolling, "maxUnavailable", unavailable);
        set_default(rolling, "maxSurge", surge);
    }
}

pub(crate) fn deployment(object: &mut Value) {
    replica_set(object);
    let spec = child_object_mut(object, "spec");
    set_default(spec, "revisionHistoryLimit", 10);
    set_default(spec, "progressDeadlineSeconds", 600);
    rolling_update(child(spec, "strategy"), "25%".into(), "25%".into());
}

/// Gives an object without labels those of its pod template.
fn inherit_labels(object: &mut Value) {
    let labels = &object["spec"]["template"]["metadata"]["labels"];
    if labels.as_object().is_some_and(|labels| !labels.is_empty()) {
        let labels = labels.clone();
        set_default(child_object_mut(object, "metadata"), "labels", labels);
    }
}

pub(crate) fn replication_controller(object: &mut Value) {
    inherit_labels(object);
    let spec = child_object_mut(object, "spec");
    set_default(spec, "replicas", 1);
    if let Some(labels) = nested(spec, "template.metadata.labels").cloned() {
        set_default(spec, "selector", labels);
    }
    if nested(spec, "template").is_some() {
        template(spec);
    }
}

pub(crate) fn daemon_set(object: &mut Value) {
    let annotations = child(child_object_mut(object, "metadata"), "annotations");
    set_default(annotations, derived::TEMPLATE_GENERATION, "0");
    let spec = child_object_mut(object, "spec");
    template(spec);
    set_default(spec, "revisionHistoryLimit", 10);
    rolling_update(child(spec, "updateStrategy"), 1.into(), 0.into());
}

pub(crate) fn stateful_set(object: &mut Value) {
    replica_set(object);
    let spec = child_object_mut(object, "spec");
    set_default(spec, "revisionHistoryLimit", 10);
    set_default(spec, "podManagementPolicy", "OrderedReady");
    let strategy = child(spec, "updateStrategy");
    if !strategy.contains_key("type") {
        set_default(strategy, "type", "RollingUpdate");
        child(strategy, "rollingUpdate");
    }
    if strategy["type"] == "RollingUpdate"
        && let Some(rolling) = nested(strategy, "rollingUpdate")
    {
        set_default(rolling, "partition", 0);
    }
    let retention = child(spec, "persistentVolumeClaimRetentionPolicy");
    set_default(retention, "whenDeleted", "Retain");
    set_default(retention, "whenScaled", "Retain");
    for claim in objects_mut(spec, "volumeClaimTemplates") {
        claim.insert("apiVersion".to_owned(), "v1".into());
        claim.insert("kind".to_owned(), "PersistentVolumeClaim".into());
        set_default(child(claim, "status"), "phase", "Pending");
        set_default(child(claim, "spec"), "volumeMode", "Filesystem");
    }
}

pub(crate) fn autoscaler(object: &mut Value) {
    let spec = child_object_mut(object, "spec");
    set_default(spec, "minReplicas", 1);
    let target = json!({ "type": "Utilization", "averageUtilization": 80 });
    let cpu = json!({ "type": "Resource", "resource": { "name": "cpu", "target": target } });
    replace_zero(spec, "metrics", json!([cpu]));
    let Some(behavior) = nested(spec, "behavior") else { return };
    let policy = |unit, value| json!({ "type": unit, "value": value, "periodSeconds": 15 });
    let up = child(behavior, "scaleUp");
    set_default(up, "stabilizationWindowSeconds", 0);
    set_default(up, "selectPolicy", "Max");
    set_default(up, "policies", json!([policy("Pods", 4), policy("Percent", 100)]));
    let down = child(behavior, "scaleDown");
    set_default(down, "selectPolicy", "Max");
    set_default(down, "policies", json!([policy("Percent", 100)]));
}

pub(crate) fn job(object: &mut Value) {
    inherit_labels(object);
    let spec = child_object_mut(object, "spec");
    job_template(spec);
    if !spec.contains_key("completions") && !spec.contains_key("parallelism") {
        set_default(spec, "completions", 1);
    }
    set_default(spec, "parallelism", 1);
    // With a per-index limit, there is no overall limit.
    let limit = if spec.contains_key("backoffLimitPerIndex") { i64::from(i32::MAX) } else { 6 };
    set_default(spec, "backoffLimit", limit);
    set_default(spec, "completionMode", "NonIndexed");
    set_default(spec, "suspend", false);
    set_default(spec, "manualSelector", false);
    let policy =
        if spec.contains_key("podFailurePolicy") { "Failed" } else { "TerminatingOrFailed" };
    set_default(spec, "podReplacementPolicy", policy);
}

/// Applies the defaults that a Job shares with the template in a CronJob.
fn job_template(spec: &mut Map<String, Value>) {
    template(spec);
    let rules = nested(spec, "podFailurePolicy").map(|policy| objects_mut(policy, "rules"));
    for rule in rules.into_iter().flatten() {
        objects_mut(rule, "onPodConditions").for_each(|it| replace_zero(it, "status", "True"));
    }
}

pub(crate) fn cron_job(object: &mut Value) {
    let spec = child_object_mut(object, "spec");
    set_default(spec, "concurrencyPolicy", "Allow");
    set_default(spec, "suspend", false);
    set_default(spec, "successfulJobsHistoryLimit", 3);
    set_default(spec, "failedJobsHistoryLimit", 1);
    let template = child(spec, "jobTemplate");
    child(template, "metadata");
    job_template(child(template, "spec"));
}

/// Returns whether a Service with this `spec` takes traffic from outside the cluster.
pub(crate) fn is_externally_accessible(spec: &Value) -> bool {
    match text(spec, "type") {
        "NodePort" | "LoadBalancer" => true,
        other => other == "ClusterIP" && items(spec, "externalIPs").next().is_some(),
    }
}

pub(crate) fn service(object: &mut Value) {
    set_default(child_object_mut(object, "spec"), "type", "ClusterIP");
    let is_external = is_externally_accessible(&object["spec"]);
    let spec = child_object_mut(object, "spec");
    set_default(spec, "sessionAffinity", "None");
    if spec["sessionAffinity"] == "ClientIP" {
        let config = child(child(spec, "sessionAffinityConfig"), "clientIP");
        set_default(config, "timeoutSeconds", 10_800);
    } else if spec["sessionAffinity"] == "None" {
        spec.remove("sessionAffinityConfig");
    }
    for port in objects_mut(spec, "ports") {
        set_default(port, "protocol", "TCP");
        let number = port.get("port").cloned().unwrap_or_else(|| 0.into());
        replace_zero(port, "targetPort", number);
    }
    if spec["type"] != "ExternalName" {
        set_default(spec, "internalTrafficPolicy", "Cluster");
    }
    if is_external {
        set_default(spec, "externalTrafficPolicy", "Cluster");
    }
    if spec["type"] == "LoadBalancer" {
        set_default(spec, "allocateLoadBalancerNodePorts", true);
        let status = nested(object_mut(object), "status.loadBalancer");
        for ingress in status.into_iter().flat_map(|status| objects_mut(status, "ingress")) {
            if ingress.contains_key("ip") {
                set_default(ingress, "ipMode", "VIP");
            }
        }
    }
}

pub(crate) fn node(node: &mut Value) {
    // Older clients know only `podCIDR`, so it wins over the list.
    let spec = child_object_mut(node, "spec");
    let first = spec.get("podCIDRs").and_then(|list| list.get(0)).cloned();
    match (spec.get("podCIDR").cloned(), first) {
        (Some(cidr), first) if first.as_ref() != Some(&cidr) => {
            spec.insert("podCIDRs".to_owned(), json!([cidr]));
        }
        (None, Some(first)) => set_default(spec, "podCIDR", first),
        _ => {}
    }
    if let Some(capacity) = nested(object_mut(node), "status.capacity").cloned() {
        set_default(child_object_mut(node, "status"), "allocatable", capacity);
    }
}

pub(crate) fn claim(claim: &mut Value) {
    set_default(child_object_mut(claim, "spec"), "volumeMode", "Filesystem");
    set_default(child_object_mut(claim, "status"), "phase", "Pending");
}

pub(crate) fn volume(volume: &mut Value) {
    claim(volume);
    let spec = child_object_mut(volume, "spec");
    set_default(spec, "persistentVolumeReclaimPolicy", "Retain");
    pod::shared_sources(spec);
}

pub(crate) fn storage_class(class: &mut Value) {
    set_default(object_mut(class), "reclaimPolicy", "Delete");
    set_default(object_mut(class), "volumeBindingMode", "Immediate");
}

pub(crate) fn priority_class(class: &mut Value) {
    set_default(object_mut(class), "preemptionPolicy", "PreemptLowerPriority");
}

pub(crate) fn ingress_class(class: &mut Value) {
    if let Some(parameters) = nested(object_mut(class), "spec.parameters") {
        set_default(parameters, "scope", "Cluster");
    }
}

pub(crate) fn endpoint_slice(slice: &mut Value) {
    for port in objects_mut(object_mut(slice), "ports") {
        set_default(port, "name", "");
        set_default(port, "protocol", "TCP");
    }
}

pub(crate) fn limit_range(range: &mut Value) {
    objects_mut(child_object_mut(range, "spec"), "limits").for_each(limits);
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

pub(crate) fn endpoints(object: &mut Value) {
    for subset in objects_mut(object_mut(object), "subsets") {
        objects_mut(subset, "ports").for_each(|port| set_default(port, "protocol", "TCP"));
    }
}

pub(crate) fn namespace(object: &mut Value) {
    let meta = child_object_mut(object, "metadata");
    if let Some(name) = meta.get("name").cloned() {
        child(meta, "labels").insert("kubernetes.io/metadata.name".to_owned(), name);
    }
    set_default(child_object_mut(object, "status"), "phase", "Active");
}

pub(crate) fn network_policy(policy: &mut Value) {
    let spec = child_object_mut(policy, "spec");
    let mut types = vec!["Ingress"];
    if spec.get("egress").and_then(Value::as_array).is_some_and(|rules| !rules.is_empty()) {
        types.push("Egress");
    }
    set_default(spec, "policyTypes", types);
    for direction in ["ingress", "egress"] {
        for rule in objects_mut(spec, direction) {
            objects_mut(rule, "ports").for_each(|port| set_default(port, "protocol", "TCP"));
        }
    }
}

pub(crate) fn binding(object: &mut Value) {
    const GROUP: &str = "rbac.authorization.k8s.io";
    replace_zero(child_object_mut(object, "roleRef"), "apiGroup", GROUP);
    for subject in objects_mut(object_mut(object), "subjects") {
        if subject.get("kind").is_some_and(|kind| kind == "User" || kind == "Group") {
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

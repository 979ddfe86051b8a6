//! Pod defaults.

use std::collections::BTreeMap;

use serde_json::{Map, Value, json};

use super::{child, nested, objects_mut, set_default};
use crate::{
    meta::{child_object_mut, items, object_mut, text},
    quantity::Quantity,
};

/// Default mode of volume files (0644).
const FILE_MODE: i64 = 420;
/// Maximum length of an image name without its tag.
const REPOSITORY_BYTES_MAX: usize = 255;

/// Applies the pod spec defaults, plus those that do not apply to templates.
pub(crate) fn pod(object: &mut Value) {
    let pod = child_object_mut(object, "spec");
    spec(pod);
    set_default(pod, "enableServiceLinks", true);
    if pod["terminationGracePeriodSeconds"].as_i64().is_some_and(|seconds| seconds < 0) {
        pod["terminationGracePeriodSeconds"] = 1.into();
    }
    let host_network = pod.get("hostNetwork") == Some(&Value::Bool(true));
    for list in ["containers", "initContainers"] {
        for container in objects_mut(pod, list) {
            requests_from_limits(container);
            for port in objects_mut(container, "ports").filter(|_| host_network) {
                let number = port.get("containerPort").cloned().unwrap_or_default();
                set_default(port, "hostPort", number);
            }
        }
    }
    pod_level_requests(&mut object["spec"]);
    nested(object_mut(object), "status").into_iter().for_each(addresses);
}

/// Keeps `podIP` and `podIPs` consistent. Older clients know only the former, so it wins.
fn addresses(status: &mut Map<String, Value>) {
    let first = status.get("podIPs").and_then(|list| list[0].get("ip")).cloned();
    match (status.get("podIP").cloned(), first) {
        (Some(ip), first) if ip != "" && first.as_ref() != Some(&ip) => {
            status.insert("podIPs".to_owned(), json!([{ "ip": ip }]));
        }
        (None, Some(first)) if first != "" => set_default(status, "podIP", first),
        _ => {}
    }
}

/// Returns the most of each resource that a pod's containers need at once. `kind` is `requests` or
/// `limits`.
pub(crate) fn container_totals<'a>(spec: &'a Value, kind: &str) -> BTreeMap<&'a str, Quantity> {
    let (mut running, mut peaks) = (BTreeMap::new(), BTreeMap::new());
    let init = items(spec, "initContainers").map(|it| (it, text(it, "restartPolicy") == "Always"));
    for (container, keeps_running) in init.chain(items(spec, "containers").map(|it| (it, true))) {
        for (name, quantity) in container["resources"][kind].as_object().into_iter().flatten() {
            let quantity = quantity.as_str().and_then(Quantity::parse).unwrap_or_default();
            let others: &mut Quantity = running.entry(name.as_str()).or_default();
            let total = others.saturating_add(quantity);
            if keeps_running {
                *others = total;
            }
            let peak: &mut Quantity = peaks.entry(name.as_str()).or_default();
            *peak = total.max(*peak);
        }
    }
    peaks
}

/// Returns a pod's effective `requests` or `limits` by resource name: those of its containers, plus
/// the overhead. A pod-level request replaces theirs. A pod-level limit can only raise theirs,
/// because the agent does not enforce it.
///
/// Source: <https://kubernetes.io/docs/concepts/configuration/manage-resources-containers/>.
#[must_use]
pub fn pod_totals<'a>(spec: &'a Value, kind: &str) -> BTreeMap<&'a str, Quantity> {
    let quantities = |map: &'a Value| {
        let entries = map.as_object().into_iter().flatten();
        entries.filter_map(|(name, text)| Some((name.as_str(), Quantity::parse(text.as_str()?)?)))
    };
    let mut totals = container_totals(spec, kind);
    for (name, amount) in quantities(&spec["resources"][kind]) {
        if kind == "requests" {
            totals.insert(name, amount);
        } else if let Some(total) = totals.get_mut(name) {
            *total = amount.max(*total);
        }
    }
    for (name, overhead) in quantities(&spec["overhead"]) {
        // Overhead does not give a limit to a pod that has none.
        if kind == "limits" && !totals.contains_key(name) {
            continue;
        }
        let total = totals.entry(name).or_default();
        *total = total.saturating_add(overhead);
    }
    totals
}

/// A pod with its own limits requests what its containers do, or else the limits.
fn pod_level_requests(spec: &mut Value) {
    if spec["resources"]["limits"].is_null() {
        return;
    }
    let totals = container_totals(spec, "requests");
    let totals = ["cpu", "memory"].map(|name| (name, totals.get(name).copied()));
    let requests = child_object_mut(&mut spec["resources"], "requests");
    for (name, total) in totals {
        if let Some(total) = total {
            set_default(requests, name, total.format(name == "memory"));
        }
    }
    requests_from_limits(object_mut(spec));
}

/// Defaults each missing request to its limit.
fn requests_from_limits(container: &mut Map<String, Value>) {
    let resources = object_mut(container.entry("resources").or_insert_with(|| json!({})));
    let Some(Value::Object(limits)) = resources.get("limits").cloned() else { return };
    let requests = object_mut(resources.entry("requests").or_insert_with(|| json!({})));
    for (name, quantity) in limits {
        set_default(requests, &name, quantity);
    }
}

/// Applies the defaults shared by pods and pod templates.
pub(super) fn spec(spec: &mut Map<String, Value>) {
    set_default(spec, "restartPolicy", "Always");
    set_default(spec, "dnsPolicy", "ClusterFirst");
    set_default(spec, "terminationGracePeriodSeconds", 30);
    set_default(spec, "schedulerName", "default-scheduler");
    set_default(spec, "securityContext", json!({}));
    // `serviceAccount` is a deprecated alias of `serviceAccountName`.
    if let Some(account) =
        spec.get("serviceAccountName").or_else(|| spec.get("serviceAccount")).cloned()
    {
        spec.insert("serviceAccount".to_owned(), account.clone());
        spec.insert("serviceAccountName".to_owned(), account);
    }
    for list in ["containers", "initContainers", "ephemeralContainers"] {
        objects_mut(spec, list).for_each(container);
    }
    objects_mut(spec, "volumes").for_each(volume);
}

/// Returns the default pull policy: `Always` for `latest` or no tag, otherwise `IfNotPresent`.
#[must_use]
pub fn image_pull_policy(image: &str) -> &'static str {
    let (rest, digest) = image.split_once('@').map_or((image, None), |(rest, it)| (rest, Some(it)));
    let (name, tag) = match rest.rsplit_once(':') {
        Some((name, tag)) if !tag.contains('/') => (name, Some(tag)),
        _ => (rest, None),
    };
    let is_latest = tag.map_or(digest.is_none(), |tag| tag == "latest");
    // A malformed reference has no tag at all.
    if is_latest && is_repository(name) { "Always" } else { "IfNotPresent" }
}

/// Returns whether `name` has the form `[registry/]path`.
fn is_repository(name: &str) -> bool {
    let is_made_of = |part: &str, is_edge: fn(char) -> bool, inner: &str| {
        part.starts_with(is_edge)
            && part.ends_with(is_edge)
            && part.chars().all(|ch| is_edge(ch) || inner.contains(ch))
    };
    let path = match name.split_once('/') {
        Some((host, path)) if is_made_of(host, |ch| ch.is_ascii_alphanumeric(), ".-:") => path,
        _ => name,
    };
    let is_component = |part| is_made_of(part, |ch| matches!(ch, 'a'..='z' | '0'..='9'), "._-");
    name.len() <= REPOSITORY_BYTES_MAX && path.split('/').all(is_component)
}

/// Rounds each quantity of a resource list up to a thousandth.
fn round_up(resources: &mut Map<String, Value>) {
    for value in resources.values_mut() {
        // Canonical quantities with finer parts end in `u`, `n` or a negative exponent.
        let fine = value.as_str().filter(|text| text.ends_with(['u', 'n']) || text.contains("e-"));
        let milli =
            fine.and_then(Quantity::parse).filter(|it| !it.is_negative()).map(Quantity::milli);
        if let Some(rounded) = milli.and_then(|milli| Quantity::canonical(&format!("{milli}m"))) {
            *value = rounded.into();
        }
    }
}

fn container(container: &mut Map<String, Value>) {
    let image = container.get("image").and_then(Value::as_str).unwrap_or_default().to_owned();
    set_default(container, "imagePullPolicy", image_pull_policy(&image));
    set_default(container, "terminationMessagePath", "/dev/termination-log");
    set_default(container, "terminationMessagePolicy", "File");
    set_default(container, "resources", json!({}));
    for path in ["resources.limits", "resources.requests"] {
        nested(container, path).into_iter().for_each(round_up);
    }
    objects_mut(container, "ports").for_each(|port| set_default(port, "protocol", "TCP"));
    for variable in objects_mut(container, "env") {
        nested(variable, "valueFrom").into_iter().for_each(item);
        if let Some(file) = nested(variable, "valueFrom.fileKeyRef") {
            set_default(file, "optional", false);
        }
    }
    for name in ["livenessProbe", "readinessProbe", "startupProbe"] {
        if let Some(probe) = container.get_mut(name) {
            let probe = object_mut(probe);
            action(probe);
            for (key, value) in [
                ("timeoutSeconds", 1),
                ("periodSeconds", 10),
                ("successThreshold", 1),
                ("failureThreshold", 3),
            ] {
                set_default(probe, key, value);
            }
        }
    }
    if let Some(lifecycle) = container.get_mut("lifecycle") {
        for hook in ["postStart", "preStop"] {
            if let Some(hook) = lifecycle.get_mut(hook) {
                action(object_mut(hook));
            }
        }
    }
}

fn action(action: &mut Map<String, Value>) {
    if let Some(get) = action.get_mut("httpGet") {
        let get = object_mut(get);
        set_default(get, "path", "/");
        set_default(get, "scheme", "HTTP");
    }
    if let Some(grpc) = action.get_mut("grpc") {
        set_default(object_mut(grpc), "service", "");
    }
}

fn volume(volume: &mut Map<String, Value>) {
    if !volume.iter().any(|(key, source)| key != "name" && !source.is_null()) {
        volume.insert("emptyDir".to_owned(), json!({}));
    }
    for kind in ["secret", "configMap", "downwardAPI", "projected"] {
        let Some(source) = volume.get_mut(kind) else { continue };
        let source = object_mut(source);
        set_default(source, "defaultMode", FILE_MODE);
        objects_mut(source, "items").for_each(item);
        for projection in objects_mut(source, "sources") {
            if let Some(token) = projection.get_mut("serviceAccountToken") {
                set_default(object_mut(token), "expirationSeconds", 3600);
            }
            if let Some(downward) = projection.get_mut("downwardAPI") {
                objects_mut(object_mut(downward), "items").for_each(item);
            }
        }
    }
    if let Some(template) = nested(volume, "ephemeral.volumeClaimTemplate") {
        set_default(child(template, "spec"), "volumeMode", "Filesystem");
    }
    if let Some(image) = nested(volume, "image") {
        let reference = image.get("reference").and_then(Value::as_str).unwrap_or_default();
        let policy = image_pull_policy(reference);
        set_default(image, "pullPolicy", policy);
    }
    shared_sources(volume);
}

/// Defaults the volume sources that pods and PersistentVolumes share.
pub(super) fn shared_sources(volume: &mut Map<String, Value>) {
    for (kind, field, value) in [
        ("azureDisk", "cachingMode", "ReadWrite"),
        ("azureDisk", "fsType", "ext4"),
        ("azureDisk", "kind", "Shared"),
        ("hostPath", "type", ""),
        ("iscsi", "iscsiInterface", "default"),
        ("rbd", "keyring", "/etc/ceph/keyring"),
        ("rbd", "pool", "rbd"),
        ("rbd", "user", "admin"),
        ("scaleIO", "fsType", "xfs"),
        ("scaleIO", "storageMode", "ThinProvisioned"),
    ] {
        nested(volume, kind).into_iter().for_each(|source| set_default(source, field, value));
    }
    nested(volume, "azureDisk").into_iter().for_each(|disk| set_default(disk, "readOnly", false));
}

fn item(item: &mut Map<String, Value>) {
    if let Some(field) = item.get_mut("fieldRef") {
        set_default(object_mut(field), "apiVersion", "v1");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_image_pull_policy() {
        for (image, want) in [
            ("nginx", "Always"),
            ("nginx:latest", "Always"),
            ("nginx:1.25", "IfNotPresent"),
            ("host:5000/nginx", "Always"),
            ("host:5000/nginx:2", "IfNotPresent"),
            ("nginx@sha256:00", "IfNotPresent"),
            ("Not valid!", "IfNotPresent"),
        ] {
            assert_eq!(image_pull_policy(image), want, "{image}");
        }
    }

    #[test]
    fn requests_default_to_limits() {
        let mut spec = json!({"containers": [{"resources": {"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "1m"}}}]});
        spec = json!({ "spec": spec });
        pod(&mut spec);
        assert_eq!(
            spec["spec"]["containers"][0]["resources"]["requests"],
            json!({"cpu": "1m", "memory": "1Gi"})
        );
    }
}

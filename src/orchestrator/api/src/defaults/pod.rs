//! Pod defaults.

use serde_json::{Map, Value, json};

use super::{objects_mut, set_default};
use crate::meta::object_mut;

/// Default mode of volume files (0644).
const FILE_MODE: i64 = 420;

/// Applies the pod spec defaults, plus those that do not apply to templates.
pub(super) fn pod(pod: &mut Map<String, Value>) {
    spec(pod);
    set_default(pod, "enableServiceLinks", true);
    for list in ["containers", "initContainers"] {
        for container in objects_mut(pod, list) {
            requests_from_limits(container);
        }
    }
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
    let host_network = spec.get("hostNetwork") == Some(&Value::Bool(true));
    // `serviceAccount` is a deprecated alias of `serviceAccountName`.
    if let Some(account) =
        spec.get("serviceAccountName").or_else(|| spec.get("serviceAccount")).cloned()
    {
        spec.insert("serviceAccount".to_owned(), account.clone());
        spec.insert("serviceAccountName".to_owned(), account);
    }
    for list in ["containers", "initContainers", "ephemeralContainers"] {
        for entry in objects_mut(spec, list) {
            container(entry, host_network);
        }
    }
    objects_mut(spec, "volumes").for_each(volume);
}

/// Returns the default pull policy: `Always` for `latest` or no tag, otherwise `IfNotPresent`.
#[must_use]
pub fn image_pull_policy(image: &str) -> &'static str {
    let last = image.rsplit('/').next().unwrap_or(image);
    if image.contains('@') {
        return "IfNotPresent";
    }
    match last.rsplit_once(':') {
        Some((_, tag)) if tag != "latest" => "IfNotPresent",
        _ => "Always",
    }
}

fn container(container: &mut Map<String, Value>, host_network: bool) {
    let image = container.get("image").and_then(Value::as_str).unwrap_or_default().to_owned();
    set_default(container, "imagePullPolicy", image_pull_policy(&image));
    set_default(container, "terminationMessagePath", "/dev/termination-log");
    set_default(container, "terminationMessagePolicy", "File");
    set_default(container, "resources", json!({}));
    for port in objects_mut(container, "ports") {
        set_default(port, "protocol", "TCP");
        if host_network {
            let container_port = port.get("containerPort").cloned().unwrap_or_default();
            set_default(port, "hostPort", container_port);
        }
    }
    for variable in objects_mut(container, "env") {
        if let Some(field) = variable.get_mut("valueFrom").and_then(|from| from.get_mut("fieldRef"))
        {
            set_default(object_mut(field), "apiVersion", "v1");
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
    if let Some(path) = volume.get_mut("hostPath") {
        set_default(object_mut(path), "type", "");
    }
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
        ] {
            assert_eq!(image_pull_policy(image), want, "{image}");
        }
    }

    #[test]
    fn requests_default_to_limits() {
        let mut spec = json!({"containers": [{"resources": {"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "1m"}}}]});
        pod(object_mut(&mut spec));
        assert_eq!(
            spec["containers"][0]["resources"]["requests"],
            json!({"cpu": "1m", "memory": "1Gi"})
        );
    }
}

//! Pods: the largest part.

use serde_json::{Map, Value, json};

use super::{each, or};
use crate::meta::fields;

/// 0644: the mode of files in volumes.
const FILE_MODE: i64 = 420;

/// Defaults of a pod, beyond those that templates have too.
pub(super) fn pod(pod: &mut Map<String, Value>) {
    spec(pod);
    or(pod, "enableServiceLinks", true);
    for list in ["containers", "initContainers"] {
        for container in each(pod, list) {
            requests_from_limits(container);
        }
    }
}

/// Who limits a resource and requests nothing requests the limit.
fn requests_from_limits(container: &mut Map<String, Value>) {
    let resources = fields(container.entry("resources").or_insert_with(|| json!({})));
    let Some(Value::Object(limits)) = resources.get("limits").cloned() else { return };
    let requests = fields(resources.entry("requests").or_insert_with(|| json!({})));
    for (name, amount) in limits {
        or(requests, &name, amount);
    }
}

/// Defaults of a pod's or template's `spec`.
pub(super) fn spec(spec: &mut Map<String, Value>) {
    or(spec, "restartPolicy", "Always");
    or(spec, "dnsPolicy", "ClusterFirst");
    or(spec, "terminationGracePeriodSeconds", 30);
    or(spec, "schedulerName", "default-scheduler");
    or(spec, "securityContext", json!({}));
    let on_host = spec.get("hostNetwork") == Some(&Value::Bool(true));
    // Both names of one field.
    if let Some(account) =
        spec.get("serviceAccountName").or_else(|| spec.get("serviceAccount")).cloned()
    {
        spec.insert("serviceAccount".to_owned(), account.clone());
        spec.insert("serviceAccountName".to_owned(), account);
    }
    for list in ["containers", "initContainers", "ephemeralContainers"] {
        for one in each(spec, list) {
            container(one, on_host);
        }
    }
    each(spec, "volumes").for_each(volume);
}

/// `Always` for images whose content may change under their name.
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

fn container(container: &mut Map<String, Value>, on_host: bool) {
    let image = container.get("image").and_then(Value::as_str).unwrap_or_default().to_owned();
    or(container, "imagePullPolicy", image_pull_policy(&image));
    or(container, "terminationMessagePath", "/dev/termination-log");
    or(container, "terminationMessagePolicy", "File");
    or(container, "resources", json!({}));
    for port in each(container, "ports") {
        or(port, "protocol", "TCP");
        if on_host {
            let same = port.get("containerPort").cloned().unwrap_or_default();
            or(port, "hostPort", same);
        }
    }
    for variable in each(container, "env") {
        if let Some(field) = variable.get_mut("valueFrom").and_then(|from| from.get_mut("fieldRef"))
        {
            or(fields(field), "apiVersion", "v1");
        }
    }
    for name in ["livenessProbe", "readinessProbe", "startupProbe"] {
        if let Some(probe) = container.get_mut(name) {
            let probe = fields(probe);
            action(probe);
            for (key, value) in [
                ("timeoutSeconds", 1),
                ("periodSeconds", 10),
                ("successThreshold", 1),
                ("failureThreshold", 3),
            ] {
                or(probe, key, value);
            }
        }
    }
    if let Some(lifecycle) = container.get_mut("lifecycle") {
        for hook in ["postStart", "preStop"] {
            if let Some(hook) = lifecycle.get_mut(hook) {
                action(fields(hook));
            }
        }
    }
}

fn action(action: &mut Map<String, Value>) {
    if let Some(get) = action.get_mut("httpGet") {
        let get = fields(get);
        or(get, "path", "/");
        or(get, "scheme", "HTTP");
    }
    if let Some(grpc) = action.get_mut("grpc") {
        or(fields(grpc), "service", "");
    }
}

fn volume(volume: &mut Map<String, Value>) {
    if !volume.iter().any(|(key, source)| key != "name" && !source.is_null()) {
        volume.insert("emptyDir".to_owned(), json!({}));
    }
    for kind in ["secret", "configMap", "downwardAPI", "projected"] {
        let Some(source) = volume.get_mut(kind) else { continue };
        let source = fields(source);
        or(source, "defaultMode", FILE_MODE);
        each(source, "items").for_each(item);
        for part in each(source, "sources") {
            if let Some(token) = part.get_mut("serviceAccountToken") {
                or(fields(token), "expirationSeconds", 3600);
            }
            if let Some(downward) = part.get_mut("downwardAPI") {
                each(fields(downward), "items").for_each(item);
            }
        }
    }
    if let Some(path) = volume.get_mut("hostPath") {
        or(fields(path), "type", "");
    }
}

fn item(item: &mut Map<String, Value>) {
    if let Some(field) = item.get_mut("fieldRef") {
        or(fields(field), "apiVersion", "v1");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn images_are_pulled_again_where_their_content_may_change() {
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
    fn limits_are_requests_where_nothing_else_is_said() {
        let mut spec = json!({"containers": [{"resources": {"limits": {"cpu": "1", "memory": "1Gi"}, "requests": {"cpu": "1m"}}}]});
        pod(fields(&mut spec));
        assert_eq!(
            spec["containers"][0]["resources"]["requests"],
            json!({"cpu": "1m", "memory": "1Gi"})
        );
    }
}

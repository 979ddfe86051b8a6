//! The node authorizer. An agent may manage its own node and pods, and read the objects that they
//! use.

use serde_json::Value;
use tripod_kube_api::{
    kinds::Resource,
    meta::{items, text},
    selector::FieldSelector,
};

use super::Action;
use crate::{
    authn::{NODES_GROUP, User},
    cache::WatchCache,
    object::Object,
    resources::pods,
};

/// Prefix of node user names, followed by the node name.
pub const USER_PREFIX: &str = "system:node:";

/// Returns the node name if `user` is a node agent.
#[must_use]
pub fn node_name(user: &User) -> Option<&str> {
    user.name.strip_prefix(USER_PREFIX).filter(|_| user.is_in_group(NODES_GROUP))
}

/// Returns whether the agent of `node` may perform `action`.
pub(super) fn allows(cache: &WatchCache, node: &str, action: &Action<'_>) -> bool {
    let Action { verb, resource, subresource, namespace, name, .. } = *action;
    let is_read = ["get", "list", "watch"].contains(&verb);
    match resource {
        "nodes" if ["", "status"].contains(&subresource) => match verb {
            "create" => true,
            "get" | "list" | "watch" => true,
            "update" | "patch" => name == node,
            _ => false,
        },
        "pods" => match (verb, subresource) {
            ("list" | "watch", "") => FieldSelector::parse(action.field_selector)
                .is_ok_and(|fields| fields.exact("spec.nodeName") == Some(node)),
            ("get", "") => is_pod_on_node(cache, node, namespace, name),
            ("delete", "") | ("update" | "patch", "status") => {
                is_pod_on_node(cache, node, namespace, name)
            }
            _ => false,
        },
        "leases" => namespace == "kube-node-lease" && (name == node || verb == "create"),
        "events" => ["create", "update", "patch"].contains(&verb),
        "services" | "endpoints" | "endpointslices" | "namespaces" => {
            is_read && subresource.is_empty()
        }
        "secrets" | "configmaps" => {
            verb == "get" && is_referenced(cache, node, namespace, resource, name)
        }
        "serviceaccounts" if subresource == "token" => {
            verb == "create" && is_account_used(cache, node, namespace, name)
        }
        "serviceaccounts" => verb == "get" && is_account_used(cache, node, namespace, name),
        "certificatesigningrequests" if subresource.is_empty() => {
            ["create", "get", "watch", "list"].contains(&verb)
        }
        _ => false,
    }
}

fn is_pod_on_node(cache: &WatchCache, node: &str, namespace: &str, name: &str) -> bool {
    cache.object(pods(), namespace, name).is_some_and(|pod| *pod.pod().node == *node)
}

fn pods_on_node(cache: &WatchCache, node: &str, namespace: &str) -> impl Iterator<Item = Value> {
    let namespace_pods: Vec<_> = cache.objects(pods(), namespace);
    let is_on_node = |pod: &std::sync::Arc<Object>, node: &str| *pod.pod().node == *node;
    let node = node.to_owned();
    namespace_pods.into_iter().filter(move |pod| is_on_node(pod, &node)).map(|pod| pod.value())
}

fn is_account_used(cache: &WatchCache, node: &str, namespace: &str, name: &str) -> bool {
    pods_on_node(cache, node, namespace).any(|pod| text(&pod, "spec.serviceAccountName") == name)
}

/// Returns whether a pod on the node references the Secret or ConfigMap.
fn is_referenced(
    cache: &WatchCache,
    node: &str,
    namespace: &str,
    resource: &str,
    name: &str,
) -> bool {
    pods_on_node(cache, node, namespace)
        .any(|pod| referenced_names(&pod, resource == "secrets").iter().any(|used| used == name))
}

/// Returns the names of the Secrets or ConfigMaps that a pod references.
fn referenced_names(pod: &Value, secrets: bool) -> Vec<String> {
    let (volume, field, environment, key) = if secrets {
        ("secret", "secretName", "secretRef", "secretKeyRef")
    } else {
        ("configMap", "name", "configMapRef", "configMapKeyRef")
    };
    let mut names: Vec<&str> = Vec::new();
    for entry in items(pod, "spec.volumes") {
        names.push(text(&entry[volume], field));
        names.extend(items(entry, "projected.sources").map(|source| text(&source[volume], "name")));
    }
    for container in items(pod, "spec.containers").chain(items(pod, "spec.initContainers")) {
        names.extend(items(container, "envFrom").map(|source| text(&source[environment], "name")));
        names.extend(items(container, "env").map(|entry| text(&entry["valueFrom"][key], "name")));
    }
    if secrets {
        names.extend(items(pod, "spec.imagePullSecrets").map(|entry| text(entry, "name")));
    }
    names.into_iter().filter(|name| !name.is_empty()).map(str::to_owned).collect()
}

/// Returns the reason if the agent of `node` is not allowed to write `object`.
#[must_use]
pub fn write_violation(node: &str, resource: &Resource, object: &Value) -> Option<String> {
    let name = text(object, "metadata.name");
    match resource.builtin_kind() {
        "Node" if name != node => {
            Some(format!("node {node:?} is not allowed to modify node {name:?}"))
        }
        "Lease" if name != node => {
            Some(format!("node {node:?} is not allowed to write lease {name:?}"))
        }
        "Pod" if text(object, "spec.nodeName") != node => Some(format!(
            "node {node:?} can only update pod status for pods with spec.nodeName set to itself"
        )),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::resources::{leases, nodes};

    #[test]
    fn finds_referenced_secrets_and_config_maps() {
        let pod = json!({"spec": {
            "volumes": [{"secret": {"secretName": "a"}}, {"projected": {"sources": [{"secret": {"name": "b"}}]}}],
            "containers": [{"env": [{"valueFrom": {"secretKeyRef": {"name": "c"}}}], "envFrom": [{"configMapRef": {"name": "m"}}]}],
        }});
        assert_eq!(referenced_names(&pod, true), ["a", "b", "c"]);
        assert_eq!(referenced_names(&pod, false), ["m"]);
    }

    #[test]
    fn node_can_create_but_not_approve_csrs() {
        let action = Action {
            verb: "create",
            group: "certificates.k8s.io",
            resource: "certificatesigningrequests",
            subresource: "",
            namespace: "",
            name: "",
            field_selector: "",
        };
        assert!(allows(&WatchCache::default(), "a", &action));
        assert!(!allows(
            &WatchCache::default(),
            "a",
            &Action { subresource: "nodeclient", ..action }
        ));
    }

    #[test]
    fn node_can_write_only_its_own_objects() {
        let object = |name: &str| json!({"metadata": {"name": name}});
        assert!(write_violation("a", nodes(), &object("b")).is_some());
        assert!(write_violation("a", nodes(), &object("a")).is_none());
        assert!(write_violation("a", leases(), &object("b")).is_some());
    }
}

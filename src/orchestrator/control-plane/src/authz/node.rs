//! What the agent of a node may do: see to its own node and the pods on it, and read what they use.

use serde_json::Value;
use tripod_kube_api::{
    kinds::Resource,
    meta::{items, text},
    selector::Fields,
};

use super::Action;
use crate::{
    authn::{NODES, User},
    cache::Hub,
    object::Object,
    resources::pods,
};

/// What the names of agents begin with; their node's follows.
pub const NAMES: &str = "system:node:";

/// The node that a user is the agent of.
#[must_use]
pub fn name_of(user: &User) -> Option<&str> {
    user.name.strip_prefix(NAMES).filter(|_| user.is_in(NODES))
}

/// Whether the agent of a node may do something.
pub(super) fn allows(hub: &Hub, node: &str, action: &Action<'_>) -> bool {
    let Action { verb, resource, subresource, namespace, name, .. } = *action;
    let reads = ["get", "list", "watch"].contains(&verb);
    match resource {
        "nodes" if ["", "status"].contains(&subresource) => match verb {
            "create" => true,
            "get" | "list" | "watch" => true,
            "update" | "patch" => name == node,
            _ => false,
        },
        "pods" => match (verb, subresource) {
            ("list" | "watch", "") => Fields::parse(action.fields)
                .is_ok_and(|fields| fields.exact("spec.nodeName") == Some(node)),
            ("get", "") => is_here(hub, node, namespace, name),
            ("delete", "") | ("update" | "patch", "status") => is_here(hub, node, namespace, name),
            _ => false,
        },
        "leases" => namespace == "kube-node-lease" && (name == node || verb == "create"),
        "events" => ["create", "update", "patch"].contains(&verb),
        "services" | "endpoints" | "endpointslices" | "namespaces" => {
            reads && subresource.is_empty()
        }
        "secrets" | "configmaps" => verb == "get" && is_used(hub, node, namespace, resource, name),
        "serviceaccounts" if subresource == "token" => {
            verb == "create" && is_account_used(hub, node, namespace, name)
        }
        "serviceaccounts" => verb == "get" && is_account_used(hub, node, namespace, name),
        "certificatesigningrequests" if subresource.is_empty() => {
            ["create", "get", "watch", "list"].contains(&verb)
        }
        _ => false,
    }
}

fn is_here(hub: &Hub, node: &str, namespace: &str, name: &str) -> bool {
    hub.object(pods(), namespace, name).is_some_and(|pod| *pod.pod().node == *node)
}

fn pods_of(hub: &Hub, node: &str, namespace: &str) -> impl Iterator<Item = Value> {
    let here: Vec<_> = hub.objects(pods(), namespace);
    let is_here = |pod: &std::sync::Arc<Object>, node: &str| *pod.pod().node == *node;
    let node = node.to_owned();
    here.into_iter().filter(move |pod| is_here(pod, &node)).map(|pod| pod.value())
}

fn is_account_used(hub: &Hub, node: &str, namespace: &str, name: &str) -> bool {
    pods_of(hub, node, namespace).any(|pod| text(&pod, "spec.serviceAccountName") == name)
}

/// A pod on the node names the Secret or ConfigMap.
fn is_used(hub: &Hub, node: &str, namespace: &str, resource: &str, name: &str) -> bool {
    pods_of(hub, node, namespace)
        .any(|pod| names_of(&pod, resource == "secrets").iter().any(|used| used == name))
}

/// The Secrets or ConfigMaps that a pod uses.
fn names_of(pod: &Value, secrets: bool) -> Vec<String> {
    let (volume, field, environment, key) = if secrets {
        ("secret", "secretName", "secretRef", "secretKeyRef")
    } else {
        ("configMap", "name", "configMapRef", "configMapKeyRef")
    };
    let mut names: Vec<&str> = Vec::new();
    for one in items(pod, "spec.volumes") {
        names.push(text(&one[volume], field));
        names.extend(items(one, "projected.sources").map(|source| text(&source[volume], "name")));
    }
    for container in items(pod, "spec.containers").chain(items(pod, "spec.initContainers")) {
        names.extend(items(container, "envFrom").map(|from| text(&from[environment], "name")));
        names.extend(items(container, "env").map(|one| text(&one["valueFrom"][key], "name")));
    }
    if secrets {
        names.extend(items(pod, "spec.imagePullSecrets").map(|one| text(one, "name")));
    }
    names.into_iter().filter(|name| !name.is_empty()).map(str::to_owned).collect()
}

/// Why an agent must not write this object, if it must not.
#[must_use]
pub fn refuse_write(node: &str, resource: &Resource, object: &Value) -> Option<String> {
    let name = text(object, "metadata.name");
    match resource.kind {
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
    fn what_a_pod_uses_is_found() {
        let pod = json!({"spec": {
            "volumes": [{"secret": {"secretName": "a"}}, {"projected": {"sources": [{"secret": {"name": "b"}}]}}],
            "containers": [{"env": [{"valueFrom": {"secretKeyRef": {"name": "c"}}}], "envFrom": [{"configMapRef": {"name": "m"}}]}],
        }});
        assert_eq!(names_of(&pod, true), ["a", "b", "c"]);
        assert_eq!(names_of(&pod, false), ["m"]);
    }

    #[test]
    fn an_agent_asks_for_certificates_but_approves_none() {
        let action = Action {
            verb: "create",
            group: "certificates.k8s.io",
            resource: "certificatesigningrequests",
            subresource: "",
            namespace: "",
            name: "",
            fields: "",
        };
        assert!(allows(&Hub::default(), "a", &action));
        assert!(!allows(&Hub::default(), "a", &Action { subresource: "nodeclient", ..action }));
    }

    #[test]
    fn an_agent_writes_for_its_own_node() {
        let object = |name: &str| json!({"metadata": {"name": name}});
        assert!(refuse_write("a", nodes(), &object("b")).is_some());
        assert!(refuse_write("a", nodes(), &object("a")).is_none());
        assert!(refuse_write("a", leases(), &object("b")).is_some());
    }
}

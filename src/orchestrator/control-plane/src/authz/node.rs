//! The node authorizer. An agent may manage its own node and pods, and read the objects that they
//! use.

use serde_json::Value;
use tripod_kube_api::{
    local_volume::NODE_LABEL,
    meta::{items, text},
};

use super::{Action, ingress};
use crate::{
    authn::{NODES_GROUP, User},
    cache::WatchCache,
    resources::{pods, volumes},
};

/// Prefix of node user names, followed by the node name.
pub(crate) const USER_PREFIX: &str = "system:node:";
pub(crate) use crate::settings::LEASE_NAMESPACE;
const CERTIFICATES: &str = "certificates.k8s.io";

/// Returns the node name if `user` is a node agent.
#[must_use]
pub(crate) fn node_name(user: &User) -> Option<&str> {
    user.name.strip_prefix(USER_PREFIX).filter(|_| user.is_in_group(NODES_GROUP))
}

/// Returns whether the agent of `node` may perform `action`.
pub(super) fn allows(cache: &WatchCache, node: &str, action: &Action<'_>) -> bool {
    let Action { verb, group, resource, subresource, namespace, name, .. } = *action;
    let is_own_pod =
        || cache.object(pods(), namespace, name).is_some_and(|pod| *pod.pod().node == *node);
    let is_used = |uses: &dyn Fn(&Value, &str) -> bool| {
        let name = action.object_name();
        let mentions = |raw: &[u8]| std::str::from_utf8(raw).is_ok_and(|raw| raw.contains(&name));
        let mut own_pods = cache.pods_on_node(node).into_iter();
        !name.is_empty()
            && own_pods.any(|pod| {
                *pod.key.namespace == *namespace && mentions(&pod.raw) && uses(&pod.value(), &name)
            })
    };
    let uses_claim = |namespace: &str, name: &str| {
        cache.pods_on_node(node).iter().any(|pod| {
            *pod.key.namespace == *namespace
                && pod.pod().workload.claims.iter().any(|claim| **claim == *name)
        })
    };
    let volume = || cache.object(volumes(), "", name);
    let is_own_volume = || volume().is_some_and(|volume| volume.label(NODE_LABEL) == Some(node));
    match (group, resource, subresource, verb) {
        // The agent programs routes to other nodes and the rules of all Services and policies.
        ("", "nodes" | "services" | "endpoints" | "namespaces", "", "get" | "list" | "watch")
        | ("discovery.k8s.io", "endpointslices", "", "get" | "list" | "watch")
        | ("networking.k8s.io", "ingresses" | "ingressclasses", "", "list" | "watch")
        | ("networking.k8s.io", "networkpolicies", "", "list" | "watch")
        | ("node.k8s.io", "runtimeclasses", "", "get" | "list" | "watch")
        | ("", "nodes", "", "create")
        | ("" | "events.k8s.io", "events", "", "create" | "update" | "patch")
        | (CERTIFICATES, "certificatesigningrequests", "", "create" | "get" | "list" | "watch") => {
            true
        }
        // A kubelet is not ready without its CSINode, and has the callers of its own API reviewed.
        ("storage.k8s.io", "csidrivers", "", "get" | "list" | "watch")
        | ("storage.k8s.io", "csinodes", "", "create")
        | ("authentication.k8s.io", "tokenreviews", "", "create")
        | ("authorization.k8s.io", "subjectaccessreviews", "", "create") => true,
        ("storage.k8s.io", "csinodes", "", "get" | "update" | "patch" | "delete") => name == node,
        ("", "nodes", "" | "status", "get" | "update" | "patch") => name == node,
        ("", "pods", "", "list" | "watch") => {
            action.selected("spec.nodeName").is_some_and(|selected| selected == node)
        }
        ("", "pods", "", "get" | "delete")
        | ("", "pods", "status", "update" | "patch")
        | ("", "pods", "eviction", "create") => is_own_pod(),
        ("coordination.k8s.io", "leases", "", _) => {
            namespace == LEASE_NAMESPACE && (name == node || verb == "create")
        }
        ("", "secrets", "", "get") if ingress::needs_secret(cache, node, namespace, name) => true,
        ("", "secrets" | "configmaps", "", "get" | "list" | "watch") => {
            is_used(&|pod, name| referenced_names(pod, resource == "secrets").contains(&name))
        }
        ("", "persistentvolumeclaims", "", "get") => uses_claim(namespace, name),
        ("", "persistentvolumes", "", "get") => {
            // Tenants can name any volume in a claim, so only the volume's own reference counts.
            let value = volume().map(|volume| volume.value()).unwrap_or_default();
            let claim = &value["spec"]["claimRef"];
            is_own_volume()
                || claim["name"]
                    .as_str()
                    .is_some_and(|name| uses_claim(text(claim, "namespace"), name))
        }
        ("", "persistentvolumes", "", "list" | "watch") => {
            action.label_selector == format!("{NODE_LABEL}={node}")
        }
        ("", "persistentvolumes", "", "patch") => is_own_volume(),
        ("", "serviceaccounts", "", "get") | ("", "serviceaccounts", "token", "create") => {
            is_used(&|pod, name| text(pod, "spec.serviceAccountName") == name)
        }
        _ => false,
    }
}

/// Returns the names of the Secrets or ConfigMaps that a pod references.
pub(crate) fn referenced_names(pod: &Value, secrets: bool) -> Vec<&str> {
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
    let lists = ["spec.containers", "spec.initContainers", "spec.ephemeralContainers"];
    for container in lists.into_iter().flat_map(|list| items(pod, list)) {
        names.extend(items(container, "envFrom").map(|source| text(&source[environment], "name")));
        names.extend(items(container, "env").map(|entry| text(&entry["valueFrom"][key], "name")));
    }
    if secrets {
        names.extend(items(pod, "spec.imagePullSecrets").map(|entry| text(entry, "name")));
    }
    names.retain(|name| !name.is_empty());
    names
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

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
            label_selector: "",
        };
        assert!(allows(&WatchCache::default(), "a", &action));
        assert!(!allows(
            &WatchCache::default(),
            "a",
            &Action { subresource: "nodeclient", ..action }
        ));
    }
}

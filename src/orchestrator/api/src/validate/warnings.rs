//! Kubernetes-compatible warnings for objects that are valid but suspicious.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::{
    meta::{items, text, value_at},
    quantity::Quantity,
    resource::Resource,
    support,
};

/// Deprecated node labels as (label, deprecated since, replacement).
const DEPRECATED_NODE_LABELS: [(&str, &str, &str); 4] = [
    ("beta.kubernetes.io/arch", "v1.14", "kubernetes.io/arch"),
    ("beta.kubernetes.io/os", "v1.14", "kubernetes.io/os"),
    ("failure-domain.beta.kubernetes.io/region", "v1.17", "topology.kubernetes.io/region"),
    ("failure-domain.beta.kubernetes.io/zone", "v1.17", "topology.kubernetes.io/zone"),
];

/// Returns the warnings for a create or update.
#[must_use]
pub fn warnings(resource: &Resource, object: &Value) -> Vec<String> {
    let path = match resource.builtin_kind() {
        "Pod" => "spec",
        "Deployment"
        | "ReplicaSet"
        | "DaemonSet"
        | "StatefulSet"
        | "Job"
        | "ReplicationController" => "spec.template.spec",
        "CronJob" => "spec.jobTemplate.spec.template.spec",
        "PodTemplate" => "template.spec",
        "Service" => {
            let mut messages = resource.strategy().warnings(object);
            messages.extend(support::warnings("core.v1.ServiceSpec", &object["spec"], "spec"));
            return messages;
        }
        _ => return resource.strategy().warnings(object),
    };
    let spec = value_at(object, path);
    let mut messages = support::warnings("core.v1.PodSpec", spec, path);
    for (old, since, new) in DEPRECATED_NODE_LABELS {
        if !spec["nodeSelector"][old].is_null() {
            messages.push(format!(
                "{path}.nodeSelector[{old}]: deprecated since {since}; use \"{new}\" instead"
            ));
        }
    }
    for list in ["initContainers", "containers"] {
        for (index, container) in items(spec, list).enumerate() {
            container_warnings(container, &format!("{path}.{list}[{index}]"), &mut messages);
        }
    }
    messages.truncate(super::field::ERRORS_MAX);
    messages
}

fn container_warnings(container: &Value, path: &str, messages: &mut Vec<String>) {
    let mut names = BTreeSet::new();
    for (index, variable) in items(container, "env").enumerate() {
        let name = text(variable, "name");
        // A redefinition that references the earlier value is intentional.
        let is_self_reference = text(variable, "value").contains(&format!("$({name})"));
        if !names.insert(name) && !is_self_reference {
            messages.push(format!(
                "{path}.env[{index}]: hides previous definition of {name:?}, which may be dropped when using apply"
            ));
        }
    }
    let mut ports: BTreeMap<(i64, &str), usize> = BTreeMap::new();
    for (index, port) in items(container, "ports").enumerate() {
        let key = (port["containerPort"].as_i64().unwrap_or(0), text(port, "protocol"));
        if let Some(first) = ports.get(&key) {
            messages.push(format!(
                "{path}.ports[{index}]: duplicate port definition with {path}.ports[{first}]"
            ));
        } else {
            ports.insert(key, index);
        }
    }
    for kind in ["limits", "requests"] {
        for name in ["memory", "ephemeral-storage"] {
            let Some(value) = container["resources"][kind][name].as_str() else { continue };
            if Quantity::parse(value)
                .is_some_and(|quantity| quantity != Quantity::from_units(quantity.value()))
            {
                messages.push(format!(
                    "{path}.resources.{kind}[{name}]: fractional byte value {value:?} is invalid, must be an integer"
                ));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::kinds::find_by_kind;

    #[test]
    fn warns_about_common_mistakes() {
        let container = json!({
            "env": [{"name": "A"}, {"name": "A", "value": "$(A)b"}, {"name": "A"}],
            "ports": [{"containerPort": 80}, {"containerPort": 80}],
            "resources": {"limits": {"memory": "100m", "cpu": "100m"}},
        });
        let object = json!({"spec": {"template": {"spec": {"containers": [container]}}}});
        let path = "spec.template.spec.containers[0]";
        assert_eq!(
            warnings(find_by_kind("apps/v1", "Deployment").unwrap(), &object),
            [
                format!(
                    "{path}.env[2]: hides previous definition of \"A\", which may be dropped when using apply"
                ),
                format!("{path}.ports[1]: duplicate port definition with {path}.ports[0]"),
                format!(
                    "{path}.resources.limits[memory]: fractional byte value \"100m\" is invalid, must be an integer"
                ),
            ]
        );
    }
}

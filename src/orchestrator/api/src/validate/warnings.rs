//! What Kubernetes takes and warns of, in its words.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::{
    kinds::Resource,
    meta::{at, items, text},
    quantity::Quantity,
};

/// Labels of nodes that have new names.
const RENAMED: [(&str, &str, &str); 4] = [
    ("beta.kubernetes.io/arch", "v1.14", "kubernetes.io/arch"),
    ("beta.kubernetes.io/os", "v1.14", "kubernetes.io/os"),
    ("failure-domain.beta.kubernetes.io/region", "v1.17", "topology.kubernetes.io/region"),
    ("failure-domain.beta.kubernetes.io/zone", "v1.17", "topology.kubernetes.io/zone"),
];

/// What to tell whoever writes an object.
#[must_use]
pub fn warnings(resource: &Resource, object: &Value) -> Vec<String> {
    let path = match resource.kind {
        "Pod" => "spec",
        "Deployment"
        | "ReplicaSet"
        | "DaemonSet"
        | "StatefulSet"
        | "Job"
        | "ReplicationController" => "spec.template.spec",
        "CronJob" => "spec.jobTemplate.spec.template.spec",
        _ => return Vec::new(),
    };
    let spec = at(object, path);
    let mut found = Vec::new();
    for (old, since, new) in RENAMED {
        if !spec["nodeSelector"][old].is_null() {
            found.push(format!(
                "{path}.nodeSelector[{old}]: deprecated since {since}; use \"{new}\" instead"
            ));
        }
    }
    for list in ["initContainers", "containers"] {
        for (index, container) in items(spec, list).enumerate() {
            of_container(container, &format!("{path}.{list}[{index}]"), &mut found);
        }
    }
    found
}

fn of_container(container: &Value, path: &str, found: &mut Vec<String>) {
    let mut names: Vec<&str> = Vec::new();
    for (index, variable) in items(container, "env").enumerate() {
        let name = text(variable, "name");
        // Who refers to the earlier one means it.
        let refers = text(variable, "value").contains(&format!("$({name})"));
        if names.contains(&name) && !refers {
            found.push(format!(
                "{path}.env[{index}]: hides previous definition of {name:?}, which may be dropped when using apply"
            ));
        }
        names.push(name);
    }
    let mut ports: BTreeMap<(i64, &str), usize> = BTreeMap::new();
    for (index, port) in items(container, "ports").enumerate() {
        let key = (port["containerPort"].as_i64().unwrap_or(0), text(port, "protocol"));
        if let Some(first) = ports.get(&key) {
            found.push(format!(
                "{path}.ports[{index}]: duplicate port definition with {path}.ports[{first}]"
            ));
        } else {
            ports.insert(key, index);
        }
    }
    for kind in ["limits", "requests"] {
        for name in ["memory", "ephemeral-storage"] {
            let Some(value) = container["resources"][kind][name].as_str() else { continue };
            if Quantity::parse(value).is_some_and(|amount| amount != Quantity::of(amount.value())) {
                found.push(format!(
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
    use crate::kinds::of_kind;

    #[test]
    fn usual_slips_are_told() {
        let container = json!({
            "env": [{"name": "A"}, {"name": "A", "value": "$(A)b"}, {"name": "A"}],
            "ports": [{"containerPort": 80}, {"containerPort": 80}],
            "resources": {"limits": {"memory": "100m", "cpu": "100m"}},
        });
        let object = json!({"spec": {"template": {"spec": {"containers": [container]}}}});
        let at = "spec.template.spec.containers[0]";
        assert_eq!(
            warnings(of_kind("apps/v1", "Deployment").unwrap(), &object),
            [
                format!(
                    "{at}.env[2]: hides previous definition of \"A\", which may be dropped when using apply"
                ),
                format!("{at}.ports[1]: duplicate port definition with {at}.ports[0]"),
                format!(
                    "{at}.resources.limits[memory]: fractional byte value \"100m\" is invalid, must be an integer"
                ),
            ]
        );
    }
}

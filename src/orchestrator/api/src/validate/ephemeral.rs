//! Validation of ephemeral containers, which can be added but never changed or removed.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{Errors, add_invalid, names};
use crate::{
    meta::{items, text},
    status::FieldError,
};

const PATH: &str = "spec.ephemeralContainers";
/// Fields that ephemeral containers must not set.
const FORBIDDEN: [&str; 6] =
    ["ports", "livenessProbe", "readinessProbe", "startupProbe", "lifecycle", "restartPolicy"];

/// Validates an update to a pod's ephemeral containers.
#[must_use]
pub fn ephemeral_containers(old: &Value, new: &Value) -> Errors {
    let mut errors = Errors::new();
    let ephemeral = || items(new, PATH);
    for existing in items(old, PATH) {
        let name = text(existing, "name");
        match ephemeral().find(|container| text(container, "name") == name) {
            None => {
                let detail =
                    format!("existing ephemeral containers \"{name}\" may not be removed\n");
                errors.push(FieldError::forbidden(PATH, &detail));
            }
            Some(updated) if updated != existing => {
                let detail =
                    format!("existing ephemeral containers \"{name}\" may not be changed\n");
                errors.push(FieldError::forbidden(PATH, &detail));
            }
            Some(_) => {}
        }
    }
    let others = items(new, "spec.containers").chain(items(new, "spec.initContainers"));
    let mut used_names: BTreeSet<&str> = others.map(|container| text(container, "name")).collect();
    for (index, container) in ephemeral().enumerate() {
        let path = format!("{PATH}[{index}]");
        let name = text(container, "name");
        if name.is_empty() {
            errors.push(FieldError::required(format!("{path}.name"), ""));
        } else if !used_names.insert(name) {
            errors.push(FieldError::duplicate(format!("{path}.name"), name));
        } else {
            add_invalid(
                &format!("{path}.name"),
                name,
                names::validate_dns_label(name),
                &mut errors,
            );
        }
        if text(container, "image").is_empty() {
            errors.push(FieldError::required(format!("{path}.image"), ""));
        }
        let target = text(container, "targetContainerName");
        if !target.is_empty()
            && !items(new, "spec.containers").any(|other| text(other, "name") == target)
        {
            errors.push(FieldError::not_found(format!("{path}.targetContainerName"), target));
        }
        for field in FORBIDDEN.iter().filter(|field| !container[**field].is_null()) {
            let detail = "cannot be set for an Ephemeral Container";
            errors.push(FieldError::forbidden(format!("{path}.{field}"), detail));
        }
    }
    errors
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn ephemeral_containers_are_append_only() {
        let pod = |added: Value| {
            let containers = json!([{ "name": "a", "image": "i" }]);
            json!({ "spec": { "containers": containers, "ephemeralContainers": added } })
        };
        let container = json!({ "name": "b", "image": "i" });
        for (before, after, want) in [
            (json!(null), json!([container]), ""),
            (
                json!([container]),
                json!([container, { "name": "c", "image": "i", "targetContainerName": "a" }]),
                "",
            ),
            (json!([container]), json!([]), "\"b\" may not be removed"),
            (
                json!([container]),
                json!([{ "name": "b", "image": "j" }]),
                "\"b\" may not be changed",
            ),
            (json!(null), json!([{ "name": "a", "image": "i" }]), "Duplicate value: \"a\""),
            (json!(null), json!([{ "name": "b" }]), "image: Required value"),
            (
                json!(null),
                json!([{ "name": "b", "image": "i", "ports": [] }]),
                "Ephemeral Container",
            ),
        ] {
            let errors = ephemeral_containers(&pod(before), &pod(after.clone()));
            let messages = errors.iter().map(ToString::to_string).collect::<String>();
            assert_eq!(messages.is_empty(), want.is_empty(), "{after}: {messages}");
            assert!(messages.contains(want), "{after}: {messages}");
        }
    }
}

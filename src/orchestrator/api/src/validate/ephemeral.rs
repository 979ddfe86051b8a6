//! Containers that somebody adds to a running pod: they come, and never change or go.

use std::collections::BTreeSet;

use serde_json::Value;

use super::{Errors, faults, names};
use crate::{
    meta::{items, text},
    status::FieldError,
};

const AT: &str = "spec.ephemeralContainers";
/// What makes no sense in a container that ends when it wants to.
const FORBIDDEN: [&str; 6] =
    ["ports", "livenessProbe", "readinessProbe", "startupProbe", "lifecycle", "restartPolicy"];

/// What is wrong with the ephemeral containers of a pod, beside those that it had.
#[must_use]
pub fn added_containers(old: &Value, new: &Value) -> Errors {
    let mut errors = Errors::new();
    let all = || items(new, AT);
    for known in items(old, AT) {
        let name = text(known, "name");
        match all().find(|one| text(one, "name") == name) {
            None => {
                let why = format!("existing ephemeral containers \"{name}\" may not be removed\n");
                errors.push(FieldError::forbidden(AT, &why));
            }
            Some(now) if now != known => {
                let why = format!("existing ephemeral containers \"{name}\" may not be changed\n");
                errors.push(FieldError::forbidden(AT, &why));
            }
            Some(_) => {}
        }
    }
    let others = items(new, "spec.containers").chain(items(new, "spec.initContainers"));
    let mut taken: BTreeSet<&str> = others.map(|one| text(one, "name")).collect();
    for (index, one) in all().enumerate() {
        let at = format!("{AT}[{index}]");
        let name = text(one, "name");
        if name.is_empty() {
            errors.push(FieldError::required(format!("{at}.name"), ""));
        } else if !taken.insert(name) {
            errors.push(FieldError::duplicate(format!("{at}.name"), name));
        } else {
            faults(&format!("{at}.name"), name, names::of_label(name), &mut errors);
        }
        if text(one, "image").is_empty() {
            errors.push(FieldError::required(format!("{at}.image"), ""));
        }
        let target = text(one, "targetContainerName");
        if !target.is_empty()
            && !items(new, "spec.containers").any(|one| text(one, "name") == target)
        {
            errors.push(FieldError::not_found(format!("{at}.targetContainerName"), target));
        }
        for field in FORBIDDEN.iter().filter(|field| !one[**field].is_null()) {
            let why = "cannot be set for an Ephemeral Container";
            errors.push(FieldError::forbidden(format!("{at}.{field}"), why));
        }
    }
    errors
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn containers_are_added_and_stay_as_they_are() {
        let pod = |added: Value| {
            let containers = json!([{ "name": "a", "image": "i" }]);
            json!({ "spec": { "containers": containers, "ephemeralContainers": added } })
        };
        let one = json!({ "name": "b", "image": "i" });
        for (before, after, want) in [
            (json!(null), json!([one]), ""),
            (
                json!([one]),
                json!([one, { "name": "c", "image": "i", "targetContainerName": "a" }]),
                "",
            ),
            (json!([one]), json!([]), "\"b\" may not be removed"),
            (json!([one]), json!([{ "name": "b", "image": "j" }]), "\"b\" may not be changed"),
            (json!(null), json!([{ "name": "a", "image": "i" }]), "Duplicate value: \"a\""),
            (json!(null), json!([{ "name": "b" }]), "image: Required value"),
            (
                json!(null),
                json!([{ "name": "b", "image": "i", "ports": [] }]),
                "Ephemeral Container",
            ),
        ] {
            let errors = added_containers(&pod(before), &pod(after.clone()));
            let said = errors.iter().map(ToString::to_string).collect::<String>();
            assert_eq!(said.is_empty(), want.is_empty(), "{after}: {said}");
            assert!(said.contains(want), "{after}: {said}");
        }
    }
}

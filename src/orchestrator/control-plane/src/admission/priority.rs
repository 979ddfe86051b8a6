//! Priority admission: a pod's priority comes from its class, and one class at most is the default.

use serde_json::{Value, json};
use tripod_kube_api::{
    meta::{child_object_mut, text},
    status::Status,
};

use super::Attributes;
use crate::resources::{pods, priority_classes};

/// Returns the classes that are marked as the global default.
fn default_classes(attrs: &Attributes<'_>) -> impl Iterator<Item = Value> + use<> {
    // Most clusters have no default, and every new pod asks, so avoid parsing the other classes.
    const MARK: &[u8] = b"\"globalDefault\":true";
    let classes = attrs.cache.objects(priority_classes(), "").into_iter();
    classes
        .filter(|class| class.raw.windows(MARK.len()).any(|window| window == MARK))
        .map(|class| class.value())
        .filter(|class| class["globalDefault"] == true)
}

/// Sets a new pod's priority and preemption policy, and keeps them if an update omits them.
pub(super) fn mutate(attrs: &Attributes<'_>, pod: &mut Value) -> Result<(), Status> {
    if let Some(old) = attrs.old.filter(|_| attrs.is(pods()) && attrs.subresource.is_empty()) {
        for field in ["priority", "preemptionPolicy"] {
            if let Some(value) = old["spec"].get(field) {
                child_object_mut(pod, "spec").entry(field).or_insert_with(|| value.clone());
            }
        }
    }
    if !attrs.creates(pods()) {
        return Ok(());
    }
    let class = match text(pod, "spec.priorityClassName") {
        "" => default_classes(attrs).next().unwrap_or_default(),
        name => match attrs.lookup(priority_classes(), "", name) {
            Some(class) => class.value(),
            None => {
                let reason = format!("no PriorityClass with name {name} was found");
                return Err(attrs.forbidden(pod, &reason));
            }
        },
    };
    let priority = class["value"].as_i64().unwrap_or(0);
    let policy = class["preemptionPolicy"].as_str().unwrap_or("PreemptLowerPriority");
    // Both fields are derived from the class. Explicit values must match.
    for (description, field, computed) in [
        ("integer value of priority", "priority", json!(priority)),
        ("string value of PreemptionPolicy", "preemptionPolicy", json!(policy)),
    ] {
        let specified = &pod["spec"][field];
        if !specified.is_null() && *specified != computed {
            let reason = format!(
                "the {description} ({}) must not be provided in pod spec; priority admission \
                 controller computed {} from the given PriorityClass name",
                specified.to_string().trim_matches('"'),
                computed.to_string().trim_matches('"')
            );
            return Err(attrs.forbidden(pod, &reason));
        }
        child_object_mut(pod, "spec").insert(field.to_owned(), computed);
    }
    if !class.is_null() {
        pod["spec"]["priorityClassName"] = class["metadata"]["name"].clone();
    }
    Ok(())
}

/// Rejects a second global default.
pub(super) fn validate(attrs: &Attributes<'_>, class: &Value) -> Result<(), Status> {
    if !attrs.is(priority_classes()) || class["globalDefault"] != true {
        return Ok(());
    }
    let other = default_classes(attrs).find(|other| text(other, "metadata.name") != attrs.name);
    other.map_or(Ok(()), |other| {
        let reason = format!(
            "PriorityClass {} is already marked as default. Only one default can exist",
            text(&other, "metadata.name")
        );
        Err(attrs.forbidden(class, &reason))
    })
}

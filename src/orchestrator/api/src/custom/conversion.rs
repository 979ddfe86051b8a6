//! Conversion of custom objects between versions, without the webhook call itself.
//!
//! An object is stored in the version that was the storage version when it was last written, so
//! the source of a conversion is always the object's own `apiVersion`.

use serde_json::{Value, json};

use crate::{
    decode,
    definition::Definition,
    meta::{child_object_mut, items, object_mut, text},
    names,
    resource::Resource,
};

/// Prunes and defaults an object by the schema of its own version, and converts it to `target` if
/// that takes no webhook. Returns whether the object is now in the target version.
pub fn convert_locally(target: &Resource, object: &mut Value) -> bool {
    let Some(definition) = target.definition() else { return true };
    let version = text(object, "apiVersion").rsplit('/').next().unwrap_or_default().to_owned();
    coerce(definition, &version, object, true);
    if version == target.version {
        return true;
    }
    if definition.conversion_webhook().is_some() {
        return false;
    }
    object_mut(object).insert("apiVersion".to_owned(), target.api_version().into());
    finish(target, object);
    true
}

fn coerce(definition: &Definition, version: &str, object: &mut Value, with_defaults: bool) {
    let Some(schema) = definition.schema(version) else { return };
    // Pruning fails only for malformed metadata, and such an object must remain readable.
    let _ = decode::normalize(object, schema);
    if with_defaults {
        schema.apply_defaults(object);
    }
}

/// Prunes a converted object. The storage version also gets the defaults that a read would add.
fn finish(target: &Resource, object: &mut Value) {
    if let Some(definition) = target.definition() {
        coerce(definition, &target.version, object, target == target.storage_resource());
    }
}

/// Returns the `apiVersion` of the `ConversionReview` that the webhook of `target` prefers.
fn review_api_version(target: &Resource) -> String {
    let conversion = target.definition().map_or(&Value::Null, |found| &found.spec.conversion);
    let mut versions =
        items(conversion, "webhook.conversionReviewVersions").filter_map(Value::as_str);
    let version = versions.find(|version| ["v1", "v1beta1"].contains(version)).unwrap_or("v1");
    format!("apiextensions.k8s.io/{version}")
}

/// Builds the `ConversionReview` that asks for `objects` in the version of `target`.
#[must_use]
pub fn review(target: &Resource, uid: &str, objects: &[&mut Value]) -> Value {
    json!({
        "apiVersion": review_api_version(target), "kind": "ConversionReview",
        "request": { "uid": uid, "desiredAPIVersion": target.api_version(), "objects": objects },
    })
}

/// Replaces `objects` by their conversions in a webhook's `reply`. Of their metadata, the webhook
/// may change only labels and annotations.
///
/// # Errors
/// Describes the failure that the webhook reported, or what is wrong with its reply.
pub fn apply_reply(
    target: &Resource,
    uid: &str,
    mut reply: Value,
    objects: &mut [&mut Value],
) -> Result<(), String> {
    let api_version = review_api_version(target);
    if api_version.ends_with("/v1") {
        if reply["apiVersion"] != api_version || reply["kind"] != "ConversionReview" {
            return Err(format!(
                "expected webhook response of {api_version}, Kind=ConversionReview"
            ));
        }
        if reply["response"]["uid"] != uid {
            return Err(format!("expected response.uid={uid:?}, got {}", reply["response"]["uid"]));
        }
    }
    match (text(&reply, "response.result.status"), text(&reply, "response.result.message")) {
        ("Success", _) => {}
        (status, "") => {
            return Err(format!("response.result.status was '{status}', not 'Success'"));
        }
        (_, message) => return Err(message.to_owned()),
    }
    let converted = reply.pointer_mut("/response/convertedObjects").and_then(Value::as_array_mut);
    let converted = converted.map(std::mem::take).unwrap_or_default();
    if converted.len() != objects.len() {
        return Err(format!("returned {} objects, expected {}", converted.len(), objects.len()));
    }
    for (index, (object, converted)) in objects.iter_mut().zip(converted).enumerate() {
        **object = accept(target, object, converted)
            .map_err(|cause| format!("invalid converted object at index {index}: {cause}"))?;
    }
    Ok(())
}

fn accept(target: &Resource, original: &Value, mut converted: Value) -> Result<Value, String> {
    if converted["apiVersion"] != target.api_version() {
        let (expected, received) = (target.api_version(), text(&converted, "apiVersion"));
        return Err(format!("invalid groupVersion (expected {expected}, received {received})"));
    }
    for path in ["kind", "metadata.name", "metadata.namespace", "metadata.uid"] {
        let (before, after) = (text(original, path), text(&converted, path));
        if before != after {
            return Err(format!("must have the same {path}: {before} != {after}"));
        }
    }
    let mut returned = std::mem::take(child_object_mut(&mut converted, "metadata"));
    converted["metadata"] = original["metadata"].clone();
    let metadata = child_object_mut(&mut converted, "metadata");
    for field in ["labels", "annotations"] {
        let value = returned.remove(field).unwrap_or_default();
        if value == original["metadata"][field] {
            continue;
        }
        let is_valid = |(key, value): (&String, &Value)| match (field, value.as_str()) {
            ("labels", Some(value)) => names::is_qualified(key) && names::is_label_value(value),
            (_, value) => value.is_some() && names::is_qualified(&key.to_lowercase()),
        };
        match value {
            Value::Null => metadata.remove(field),
            Value::Object(entries) if entries.iter().all(is_valid) => {
                metadata.insert(field.to_owned(), entries.into())
            }
            _ => return Err(format!("invalid metadata.{field}")),
        };
    }
    finish(target, &mut converted);
    Ok(converted)
}

//! Validation of object metadata, labels, label selectors and conditions.

use serde_json::Value;

use super::field::{Field, Seen, Syntax};
use crate::{
    meta::{is_terminating, items},
    names::{validate_label_value, validate_qualified_name},
};

/// Maximum total size of an object's annotations.
const ANNOTATION_BYTES_MAX: usize = 256 << 10;
/// Finalizers that need no domain prefix.
const STANDARD_FINALIZERS: [&str; 3] = ["kubernetes", "orphan", "foregroundDeletion"];

/// Validates `metadata`. `name_syntax` is the kind's rule for names.
pub(super) fn object_meta(meta: &Field, name_syntax: Syntax) {
    let prefix = meta.get("generateName");
    // A prefix may end with a dash, because a suffix follows.
    let completed = match prefix.str().strip_suffix('-') {
        Some(stem) if !stem.is_empty() => format!("{stem}a"),
        _ => prefix.str().to_owned(),
    };
    if !prefix.is_empty() {
        name_syntax(&completed).iter().for_each(|detail| prefix.invalid(detail));
    }
    let name = meta.get("name");
    if name.is_empty() {
        name.required("name or generateName is required");
    } else {
        name.check(name_syntax);
    }
    labels_and_annotations(meta);
    owners(&meta.get("ownerReferences"));
    let finalizers = meta.get("finalizers");
    for finalizer in finalizers.items() {
        finalizers.check_text(finalizer.str(), validate_qualified_name);
    }
    if finalizers.contains("orphan") && finalizers.contains("foregroundDeletion") {
        finalizers.invalid("finalizer orphan and foregroundDeletion cannot be both set");
    }
}

/// Requires a domain prefix on a finalizer, as most built-in kinds do.
pub(super) fn qualified_finalizer(finalizer: &Field) {
    if !finalizer.str().contains('/') && !STANDARD_FINALIZERS.contains(&finalizer.str()) {
        finalizer.invalid("name is neither a standard finalizer name nor is it fully qualified");
    }
}

/// Rejects new finalizers on a terminating object.
pub(super) fn object_meta_update(old: &Value, new: &Field) {
    if !is_terminating(old) {
        return;
    }
    let existing: Seen = items(old, "metadata.finalizers").filter_map(Value::as_str).collect();
    let finalizers = new.get("metadata.finalizers");
    let added: Vec<&str> =
        finalizers.items().map(|item| item.str()).filter(|name| !existing.contains(name)).collect();
    if !added.is_empty() {
        finalizers.forbidden(&format!(
            "no new finalizers can be added if the object is being deleted, found new finalizers {added:?}"
        ));
    }
}

/// Validates the metadata of an object or a template.
pub(super) fn labels_and_annotations(meta: &Field) {
    labels(&meta.get("labels"));
    annotations(&meta.get("annotations"));
}

pub(super) fn annotations(annotations: &Field) {
    let mut bytes = 0;
    for (key, value) in annotations.entries() {
        annotations.check_text(key, |key| validate_qualified_name(&key.to_lowercase()));
        bytes += key.len() + value.len();
    }
    if bytes > ANNOTATION_BYTES_MAX {
        annotations.too_long(ANNOTATION_BYTES_MAX);
    }
}

pub(super) fn labels(labels: &Field) {
    for (key, value) in labels.entries() {
        labels.check_text(key, validate_qualified_name);
        labels.check_text(value.str(), validate_label_value);
    }
}

/// Splits an `apiVersion` into group and version. Returns `None` if it has several slashes.
pub(super) fn group_version(api_version: &str) -> Option<(&str, &str)> {
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    (!version.contains('/')).then_some((group, version))
}

fn owners(owners: &Field) {
    let mut controller = None;
    for owner in owners.items() {
        let (api_version, kind) = (owner.text("apiVersion"), owner.text("kind"));
        if group_version(api_version).is_none_or(|(_, version)| version.is_empty()) {
            owners.get("apiVersion").invalid_text(api_version, "version must not be empty");
        }
        for name in ["kind", "name", "uid"].into_iter().filter(|name| owner.count(name) == 0) {
            owners.get(name).invalid_text("", "must not be empty");
        }
        if (api_version, kind) == ("v1", "Event") {
            owners.invalid("/v1, Kind=Event is disallowed from being an owner");
        }
        if owner.is_true("controller") {
            let name = format!("{kind}/{}", owner.text("name"));
            match &controller {
                Some(first) => owners.invalid(&format!(
                    "Only one reference can have Controller set to true. Found \"true\" in references for {first} and {name}"
                )),
                None => controller = Some(name),
            }
        }
    }
}

/// Validates a `LabelSelector`. Returns whether it is valid.
pub(super) fn label_selector(selector: &Field) -> bool {
    let errors = selector.error_count();
    labels(&selector.get("matchLabels"));
    for expression in selector.list("matchExpressions") {
        set_operator(&expression);
        expression.get("key").check(validate_qualified_name);
        label_values(&expression);
    }
    selector.error_count() == errors
}

/// Checks that the `values` of a selector requirement fit its `operator`.
pub(super) fn set_operator(requirement: &Field) {
    let values = requirement.get("values");
    match requirement.text("operator") {
        "In" | "NotIn" if values.is_empty() => {
            values.required("must be specified when `operator` is 'In' or 'NotIn'");
        }
        "Exists" | "DoesNotExist" if !values.is_empty() => {
            values.forbidden("may not be specified when `operator` is 'Exists' or 'DoesNotExist'");
        }
        "In" | "NotIn" | "Exists" | "DoesNotExist" => {}
        _ => requirement.get("operator").invalid("not a valid selector operator"),
    }
}

pub(super) fn label_values(requirement: &Field) {
    for value in requirement.list("values") {
        value.check(validate_label_value);
    }
}

/// Validates a list of `metav1.Condition`.
pub(super) fn conditions(conditions: &Field) {
    let mut types = Seen::new();
    for condition in conditions.items() {
        condition.get("type").unique(&mut types);
        condition.get("type").check(validate_qualified_name);
        condition.get("status").required_one_of(&["False", "True", "Unknown"]);
        condition.get("observedGeneration").non_negative();
        condition.get("lastTransitionTime").require();
        let reason = condition.get("reason");
        let is_allowed = |ch: char| ch.is_ascii_alphanumeric() || "_,:".contains(ch);
        let is_valid = reason.str().starts_with(|ch: char| ch.is_ascii_alphabetic())
            && reason.str().chars().all(is_allowed)
            && !reason.str().ends_with([',', ':']);
        if reason.require() && !is_valid {
            reason.invalid(
                "must start with a letter and consist of letters, digits, '_', ',' or ':'",
            );
        }
        reason.max_len(1024);
        condition.get("message").max_len(32 << 10);
    }
}

//! The status of a CustomResourceDefinition: accepted names and conditions.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::{
    definition::{APPROVAL_ANNOTATION, Definition},
    meta::{items, object_mut, set_condition},
    time,
};

/// The fields of `spec.names` that must be unique in a group, and the reason for a conflict.
const UNIQUE_NAMES: [(&str, &str); 5] = [
    ("plural", "PluralConflict"),
    ("singular", "SingularConflict"),
    ("shortNames", "ShortNamesConflict"),
    ("kind", "KindConflict"),
    ("listKind", "ListKindConflict"),
];

/// The names in use in a group. Kinds, marked by `true`, do not collide with resource names.
type UsedNames = BTreeSet<(bool, String)>;
/// The reason and message of a name conflict.
type Conflict = (&'static str, String);

fn names_in<'a>(names: &'a Value, field: &str) -> impl Iterator<Item = (bool, String)> + use<'a> {
    let is_kind = matches!(field, "kind" | "listKind");
    let all = items(names, field).chain([&names[field]]).filter_map(Value::as_str);
    all.map(move |name| (is_kind, name.to_owned()))
}

fn reserve(names: &Value, used: &mut UsedNames) {
    used.extend(UNIQUE_NAMES.iter().flat_map(|(field, _)| names_in(names, field)));
}

/// Returns the names that a definition gets, and its last conflict.
fn accept_names(definition: &Definition, used: &UsedNames) -> (Value, Option<Conflict>) {
    let (requested, held) = (&definition.spec.names, &definition.status["acceptedNames"]);
    let (mut accepted, mut conflict) = (requested.clone(), None);
    for (field, reason) in UNIQUE_NAMES {
        let own: UsedNames = names_in(held, field).collect();
        let taken =
            names_in(requested, field).filter(|name| used.contains(name) && !own.contains(name));
        let messages: Vec<String> =
            taken.map(|(_, name)| format!("{name:?} is already in use")).collect();
        conflict = match messages.as_slice() {
            [] => continue,
            [only] => Some((reason, only.clone())),
            all => Some((reason, format!("[{}]", all.join(", ")))),
        };
        match held.get(field) {
            Some(name) => object_mut(&mut accepted).insert(field.to_owned(), name.clone()),
            None => object_mut(&mut accepted).remove(field),
        };
    }
    (accepted, conflict)
}

/// Like [`accept_names`], but older definitions that still wait for names come first. Their status
/// may be written concurrently, and two definitions must never get the same name.
fn accept_names_in_turn(
    definition: &Definition,
    group: &[&Definition],
) -> (Value, Option<Conflict>) {
    if definition.has_accepted_names() {
        return (definition.spec.names.clone(), None);
    }
    let mut used = UsedNames::new();
    for other in group {
        reserve(&other.status["acceptedNames"], &mut used);
    }
    let turn = |found: &Definition| (found.revision, found.name.clone());
    let mut waiting: Vec<&Definition> = group.to_vec();
    waiting.retain(|other| !other.has_accepted_names() && turn(other) < turn(definition));
    waiting.sort_by_cached_key(|other| turn(other));
    for other in waiting {
        reserve(&accept_names(other, &used).0, &mut used);
    }
    accept_names(definition, &used)
}

/// Returns the status that a definition should have, given all definitions of its `group` and
/// whether some of its objects are still to be deleted. `now` is in Unix seconds.
#[must_use]
pub fn status(
    definition: &Definition,
    group: &[&Definition],
    is_cleaning_up: bool,
    now: i64,
) -> Value {
    let mut object = json!({ "status": definition.status });
    let (accepted, conflict) = accept_names_in_turn(definition, group);
    object_mut(&mut object["status"]).insert("acceptedNames".to_owned(), accepted);
    let mut set = |name: &str, is_true: bool, reason: &str, message: &str| {
        set_definition_condition(&mut object, name, is_true, (reason, message), now);
    };
    match &conflict {
        Some((reason, message)) => set("NamesAccepted", false, reason, message),
        None => set("NamesAccepted", true, "NoConflicts", "no conflicts found"),
    }
    // A later conflict does not stop a definition from being served under its old names.
    if conflict.is_none() || definition.is_established() {
        set("Established", true, "InitialNamesAccepted", "the initial names have been accepted");
    } else {
        set("Established", false, "NotAccepted", "not all names are accepted");
    }
    if let Some((reason, message)) = approval(definition.group(), &definition.approval) {
        set(
            "KubernetesAPIApprovalPolicyConformant",
            reason == "ApprovedAnnotation",
            reason,
            &message,
        );
    }
    if is_cleaning_up {
        set(
            "Terminating",
            true,
            "InstanceDeletionInProgress",
            "CustomResource deletion is in progress",
        );
    } else if definition.is_terminating {
        set("Terminating", false, "InstanceDeletionCompleted", "removed all instances");
    }
    object["status"].take()
}

pub(crate) fn set_definition_condition(
    object: &mut Value,
    name: &str,
    is_true: bool,
    (reason, message): (&str, &str),
    now: i64,
) {
    if !object["status"]["conditions"].is_array() {
        object["status"]["conditions"] = json!([]);
    }
    let condition = json!({
        "type": name, "status": if is_true { "True" } else { "False" }, "reason": reason,
        "message": message, "lastTransitionTime": time::format(now),
    });
    set_condition(object, condition);
}

/// Judges the approval annotation of a definition. Returns a condition's reason and message, or
/// `None` if the group is not owned by Kubernetes and needs no approval.
pub(crate) fn approval(group: &str, annotation: &str) -> Option<(&'static str, String)> {
    let is_protected = |domain: &&str| {
        group.strip_suffix(*domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
    };
    ["k8s.io", "kubernetes.io"].into_iter().find(is_protected)?;
    let is_url = annotation.split_once("://").is_some_and(|(scheme, rest)| {
        !scheme.is_empty() && !scheme.contains(' ') && !rest.is_empty() && !rest.starts_with('/')
    });
    let needed = format!("protected groups must have approval annotation {APPROVAL_ANNOTATION:?}");
    let see = "see https://github.com/kubernetes/enhancements/pull/1111";
    Some(if annotation.is_empty() {
        ("MissingAnnotation", format!("{needed}, {see}"))
    } else if annotation.starts_with("unapproved") {
        ("UnapprovedAnnotation", format!("not approved: {annotation:?}"))
    } else if is_url {
        ("ApprovedAnnotation", format!("approved in {annotation}"))
    } else {
        let form = "with either a URL or a reason starting with \"unapproved\"";
        ("InvalidAnnotation", format!("{needed} {form}, {see}"))
    })
}

//! Field ownership (`metadata.managedFields`) and server-side apply.
//!
//! An applier owns the fields of its last applied configuration. A field it omits is removed unless
//! another manager also owns it, and changing another manager's field is a conflict. An updater
//! owns the fields it changed.
//!
//! Source: <https://kubernetes.io/docs/reference/using-api/server-side-apply/>.

mod entries;
mod fields;
#[cfg(test)]
mod tests;
mod types;
mod walk;

use std::borrow::Cow;

use serde_json::{Map, Value, json};

use entries::Entry;
pub use fields::FieldSet;
use fields::PATHS_MAX;
use types::Type;
use walk::{Changes, collect_fields, compare, merge, prune};

use crate::{
    decode,
    meta::{self, child_object_mut, object_mut, text},
    schema::Schema,
    status::Status,
};

/// Manager assigned to the existing fields of an untracked object on its first apply.
const PRE_APPLY_MANAGER: &str = "before-first-apply";
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// Maximum total size of an object's annotations in bytes, as in Kubernetes.
const ANNOTATION_BYTES_MAX: usize = 256 << 10;
/// The manager that may take over fields from client-side apply.
const KUBECTL: &str = "kubectl";
/// Keys of the `metadata` fields that identify an object or are set by the server.
const UNOWNED_METADATA: [&str; 8] = [
    "f:name",
    "f:namespace",
    "f:creationTimestamp",
    "f:selfLink",
    "f:uid",
    "f:generation",
    "f:managedFields",
    "f:resourceVersion",
];

/// The field manager and time of a write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldManager {
    /// The manager name.
    pub name: String,
    /// The API version of the request.
    pub api_version: String,
    /// The subresource written to, or empty.
    pub subresource: String,
    /// The RFC 3339 timestamp of the write.
    pub time: String,
}

/// Removes the fields that a write to `subresource` cannot change.
fn remove_unwritable(fields: &mut FieldSet, schema: &Schema, subresource: &str) {
    let paths: &[&[&str]] = match (schema.name, subresource) {
        ("apps.v1.Deployment", "status") => &[&["f:spec"], &["f:metadata", "f:labels"]],
        ("core.v1.Pod", "status") => &[&["f:spec"], &["f:metadata", "f:ownerReferences"]],
        ("certificates.v1.CertificateSigningRequest", "status") => {
            &[&["f:spec"], &["f:status", "f:conditions"]]
        }
        ("certificates.v1.CertificateSigningRequest", "") => &[&["f:spec"], &["f:status"]],
        (_, "status") => &[&["f:spec"]],
        (_, "approval") => &[&["f:spec"], &["f:status", "f:certificate"]],
        (_, "ephemeralcontainers" | "resize") => &[&["f:metadata"], &["f:status"]],
        _ if schema.has_status_subresource() => &[&["f:status"]],
        _ => &[],
    };
    paths.iter().for_each(|path| fields.remove(path));
}

/// Removes the fields that no manager owns.
fn remove_unowned(fields: &mut FieldSet) {
    fields.remove(&["f:apiVersion"]);
    fields.remove(&["f:kind"]);
    if let Some(metadata) = fields.children.get_mut("f:metadata") {
        metadata.is_member = false;
    }
    UNOWNED_METADATA.iter().for_each(|key| fields.remove(&["f:metadata", key]));
}

/// Returns the changes that a write to `subresource` makes to fields that can be owned.
fn changes(old: &Value, new: &Value, schema: &Schema, subresource: &str) -> Changes {
    let mut changes = compare(Some(old), Some(new), Type::root(schema));
    for fields in [&mut changes.changed, &mut changes.removed] {
        remove_unwritable(fields, schema, subresource);
        remove_unowned(fields);
    }
    changes
}

/// Returns the object against which a create is compared: one with all fields unset.
fn empty_object(schema: &Schema) -> Value {
    let mut object = json!({"metadata": {}});
    decode::normalize(&mut object, schema).expect("zero values have the right types");
    object
}

/// Returns the object with the zero values that defaulting or an older version left out.
fn normalized(object: &Value, schema: &Schema) -> Value {
    let mut copy = object.clone();
    if decode::normalize(&mut copy, schema).is_ok() {
        return copy;
    }
    drop(copy);
    object.clone()
}

/// Records field ownership for a create or update in `new`. `old` is null for a create.
///
/// Valid `managedFields` in `new` replace those of `old`, except in a write to a subresource, and
/// `[{}]` clears them. An existing object without entries stays untracked until it is applied.
pub fn track_update(old: &Value, new: &mut Value, schema: &Schema, manager: &FieldManager) {
    let submitted = child_object_mut(new, "metadata").remove("managedFields");
    let submitted = submitted.filter(|_| manager.subresource.is_empty()).unwrap_or_default();
    let mut entries = entries::parse(&submitted, schema);
    if entries.is_empty() && submitted != json!([{}]) {
        entries = entries::parse(&old["metadata"]["managedFields"], schema);
    }
    if entries.is_empty() && !old.is_null() {
        return;
    }
    let old = if old.is_null() { empty_object(schema) } else { normalized(old, schema) };
    let Changes { changed, removed } =
        changes(&old, &normalized(new, schema), schema, &manager.subresource);
    let lost = removed.union(&changed);
    let mut own = (!changed.is_empty()).then(|| Entry::new(manager, false, changed));
    for entry in &mut entries {
        entry.fields = entry.fields.difference(&lost);
        if let Some(own) = own.as_mut().filter(|own| own.identity() == entry.identity()) {
            own.fields = std::mem::take(&mut entry.fields).union(&own.fields);
        }
    }
    entries.extend(own);
    entries::cap_updaters(&mut entries);
    entries::store(new, entries);
}

/// Performs a server-side apply and returns the normalized result, without defaults.
///
/// `live` is null if the object does not exist. `applied` must not be normalized, because its zero
/// values are owned like any other.
///
/// # Errors
/// `Conflict` if it would change another manager's fields and `force` is not set. As in Kubernetes,
/// status 500 if `applied` does not match the schema, and `Invalid` if a custom resource ends up
/// with a null that its schema does not allow.
pub fn apply(
    live: &Value,
    applied: &Value,
    schema: &Schema,
    manager: &FieldManager,
    force: bool,
) -> Result<Value, Status> {
    let root = Type::root(schema);
    let subresource = manager.subresource.as_str();
    decode::check_depth(applied).map_err(|error| Status::bad_request(error.to_string()))?;
    root.check(applied).map_err(|error| invalid_configuration(applied, &error))?;
    let live = if live.is_null() { empty_object(schema) } else { normalized(live, schema) };
    let mut entries = entries::parse(&live["metadata"]["managedFields"], schema);
    if entries.is_empty() {
        let fields = changes(&empty_object(schema), &live, schema, subresource).changed;
        let before = FieldManager { name: PRE_APPLY_MANAGER.to_owned(), ..manager.clone() };
        entries.push(Entry::new(&before, false, fields));
    }
    let mut own = Entry::new(manager, true, collect_fields(applied, root));
    remove_unwritable(&mut own.fields, schema, subresource);
    let own_index = entries.iter().position(|entry| entry.identity() == own.identity());
    let previous = own_index.map(|index| entries.remove(index));

    let mut merged = live.clone();
    merge(&mut merged, applied, root);
    let previously = previous.as_ref().map(|previous| &previous.fields);
    if let Some(previously) = previously.filter(|set| !set.difference(&own.fields).is_empty()) {
        let owned = entries.iter().fold(own.fields.clone(), |all, entry| all.union(&entry.fields));
        prune(&mut merged, previously, &owned, root);
    }
    let Changes { changed, removed } = changes(&live, &merged, schema, subresource);
    if !force {
        let mut contested = Cow::Borrowed(&changed);
        if manager.name == KUBECTL {
            contested = Cow::Owned(changed.difference(&last_applied(&live, root)));
        }
        check_conflicts(&entries, &contested)?;
    }
    let lost = removed.union(&changed);
    entries.iter_mut().for_each(|entry| entry.fields = entry.fields.difference(&lost));
    if merged == live {
        own.time = previous.map(|previous| previous.time).unwrap_or_default();
    }
    remove_unowned(&mut own.fields);
    entries.push(own);
    let unpruned = schema.is_custom().then(|| merged.clone());
    decode::normalize(&mut merged, schema)
        .map_err(|error| invalid_configuration(applied, &format!(".: {error}")))?;
    if let Some(unpruned) = unpruned.filter(|unpruned| *unpruned != merged) {
        check_nulls(unpruned, &live, schema, subresource)?;
    }
    if manager.name == KUBECTL {
        update_last_applied(&mut merged, applied);
    }
    entries::store(&mut merged, entries);
    Ok(merged)
}

/// Rejects the nulls in a custom resource that other writes would drop. They are applied, or are
/// what remains of an object or list that has lost its last field.
fn check_nulls(
    mut merged: Value,
    live: &Value,
    schema: &Schema,
    subresource: &str,
) -> Result<(), Status> {
    if subresource == "status" {
        let Some(status) = object_mut(&mut merged).remove("status") else { return Ok(()) };
        merged = live.clone();
        merged["status"] = status;
    } else if schema.has_status_subresource() {
        object_mut(&mut merged).remove("status");
    }
    schema.apply_defaults(&mut merged);
    let errors = schema.validate_nulls(&merged, live);
    if errors.is_empty() {
        return Ok(());
    }
    let group = text(&merged, "apiVersion").rsplit_once('/').map_or("", |(group, _)| group);
    Err(Status::invalid_kind(group, text(&merged, "kind"), meta::name(&merged), &errors))
}

fn invalid_configuration(applied: &Value, error: &str) -> Status {
    let api_version = text(applied, "apiVersion");
    let message = format!(
        "failed to create typed patch object ({}/{}; {}{api_version}, Kind={}): {error}",
        meta::namespace(applied),
        meta::name(applied),
        if api_version.contains('/') { "" } else { "/" },
        text(applied, "kind"),
    );
    Status { code: 500, reason: "", message, details: Value::Null }
}

fn check_conflicts(others: &[Entry], changed: &FieldSet) -> Result<(), Status> {
    let conflicts = others.iter().flat_map(|entry| {
        let paths = entry.fields.intersection(changed).paths();
        paths.into_iter().map(|path| (entry.describe(), path))
    });
    let conflicts: Vec<(String, String)> = conflicts.take(PATHS_MAX).collect();
    if conflicts.is_empty() { Ok(()) } else { Err(Status::apply_conflict(&conflicts)) }
}

/// Returns the fields that still have the value set by client-side apply.
fn last_applied(live: &Value, root: Type<'_>) -> FieldSet {
    let text = live["metadata"]["annotations"][LAST_APPLIED].as_str().unwrap_or_default();
    let Ok((applied, _)) = decode::json(text.as_bytes()) else { return FieldSet::default() };
    let Changes { changed, removed } = compare(Some(&applied), Some(live), root);
    collect_fields(&applied, root).difference(&changed).difference(&removed)
}

/// Keeps the annotation of client-side apply current, so that a user can return to it.
fn update_last_applied(object: &mut Value, applied: &Value) {
    if object["metadata"]["annotations"][LAST_APPLIED].as_str().is_none_or(str::is_empty) {
        return;
    }
    let mut applied = applied.clone();
    if let Some(Value::Object(annotations)) = applied.pointer_mut("/metadata/annotations") {
        annotations.remove(LAST_APPLIED);
    }
    let annotations = child_object_mut(&mut object["metadata"], "annotations");
    annotations.insert(LAST_APPLIED.to_owned(), format!("{applied}\n").into());
    let bytes = |(key, value): (&String, &Value)| key.len() + value.as_str().map_or(0, str::len);
    if annotations.iter().map(bytes).sum::<usize>() > ANNOTATION_BYTES_MAX {
        annotations.remove(LAST_APPLIED);
    }
}

/// Restores the `managedFields` of `old` if the objects differ only in their times, so that a write
/// that is a no-op after defaulting is not stored. Ignores `resourceVersion`.
pub fn keep_timestamps_if_unchanged(old: &Value, new: &mut Value) {
    fn others<'a>(
        object: &'a Value,
        ignored: &'a [&str],
    ) -> impl Iterator<Item = (&'a String, &'a Value)> {
        let fields = object.as_object().into_iter().flat_map(Map::iter);
        fields.filter(|(name, _)| !ignored.contains(&name.as_str()))
    }
    let is_same =
        |a: &Value, b: &Value, ignored: &[&str]| others(a, ignored).eq(others(b, ignored));
    let (before, after) = (&old["metadata"], &new["metadata"]);
    let (Value::Array(old_entries), Value::Array(new_entries)) =
        (&before["managedFields"], &after["managedFields"])
    else {
        return;
    };
    if old_entries.len() != new_entries.len()
        || !is_same(old, new, &["metadata"])
        || !is_same(before, after, &["managedFields", "resourceVersion"])
    {
        return;
    }
    // Entries are stored in order of time.
    let [sorted_old, sorted_new] = [old_entries, new_entries].map(|entries| {
        let mut entries: Vec<&Value> = entries.iter().collect();
        let key = ["manager", "operation", "apiVersion", "subresource"];
        entries.sort_by_key(|entry| key.map(|field| text(entry, field)));
        entries
    });
    if sorted_old.into_iter().zip(sorted_new).all(|(a, b)| is_same(a, b, &["time"])) {
        new["metadata"]["managedFields"] = before["managedFields"].clone();
    }
}

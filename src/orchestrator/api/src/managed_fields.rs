//! Field ownership (`metadata.managedFields`) and server-side apply.
//!
//! An applier owns the fields of its last applied configuration. A field it omits is removed unless
//! another manager also owns it, and changing another manager's field is a conflict. An updater
//! owns the fields it changed.
//!
//! Source: <https://kubernetes.io/docs/reference/using-api/server-side-apply/>.

mod fields;
mod walk;

use serde_json::{Map, Value, json};

pub use fields::FieldSet;
use walk::{SchemaNode, collect_fields, compare, merge, prune};

use crate::{
    defaults::merge_string_data,
    meta::{child_object_mut, items, text},
    schema::Schema,
    status::Status,
};

/// Maximum number of Update entries. As in Kubernetes, the oldest are merged beyond this.
const UPDATERS_MAX: usize = 10;
const ANCIENT_MANAGER: &str = "ancient-changes";
/// Manager assigned to the existing fields of an untracked object on its first apply.
const PRE_APPLY_MANAGER: &str = "before-first-apply";
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// The subresource whose fields are managed separately.
const STATUS: &str = "status";
/// The manager that may take over fields from client-side apply.
const KUBECTL: &str = "kubectl";
/// `metadata` fields that are set by the server and never managed.
const SERVER_SET_METADATA: [&str; 10] = [
    "name",
    "namespace",
    "creationTimestamp",
    "selfLink",
    "uid",
    "generation",
    "managedFields",
    "resourceVersion",
    "generateName",
    "deletionTimestamp",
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

/// An entry in `managedFields`.
#[derive(Clone, Debug)]
struct Entry {
    manager: String,
    is_apply: bool,
    api_version: String,
    subresource: String,
    time: String,
    fields: FieldSet,
}

impl Entry {
    fn parse(value: &Value) -> Option<Self> {
        let get = |field: &str| text(value, field).to_owned();
        let fields = FieldSet::parse(&value["fieldsV1"]);
        (!fields.is_empty()).then(|| Self {
            manager: get("manager"),
            is_apply: text(value, "operation") == "Apply",
            api_version: get("apiVersion"),
            subresource: get("subresource"),
            time: get("time"),
            fields,
        })
    }

    fn new(manager: &FieldManager, is_apply: bool, fields: FieldSet) -> Self {
        Self {
            manager: manager.name.clone(),
            is_apply,
            api_version: manager.api_version.clone(),
            subresource: manager.subresource.clone(),
            time: manager.time.clone(),
            fields,
        }
    }

    fn to_json(&self) -> Value {
        let mut entry = json!({
            "manager": self.manager, "operation": if self.is_apply { "Apply" } else { "Update" },
            "apiVersion": self.api_version, "fieldsType": "FieldsV1", "fieldsV1": self.fields.to_json(),
        });
        for (field, value) in [("subresource", &self.subresource), ("time", &self.time)] {
            if !value.is_empty() {
                entry[field] = value.as_str().into();
            }
        }
        entry
    }

    /// Describes the manager for conflict messages.
    fn describe(&self) -> String {
        let subresource = if self.subresource.is_empty() {
            String::new()
        } else {
            format!(" with subresource {:?}", self.subresource)
        };
        let version =
            if self.is_apply { String::new() } else { format!(" using {}", self.api_version) };
        format!("{:?}{subresource}{version}", self.manager)
    }
}

fn entries(object: &Value) -> Vec<Entry> {
    items(object, "metadata.managedFields").filter_map(Entry::parse).collect()
}

fn set_entries(object: &mut Value, entries: &[Entry]) {
    let meta = child_object_mut(object, "metadata");
    let entries: Vec<Value> =
        entries.iter().filter(|entry| !entry.fields.is_empty()).map(Entry::to_json).collect();
    if entries.is_empty() {
        meta.remove("managedFields");
    } else {
        meta.insert("managedFields".to_owned(), entries.into());
    }
}

/// Returns the managed part of an object: only `status` for that subresource, otherwise everything
/// else.
fn managed_view(object: &Value, subresource: &str) -> Value {
    if subresource == STATUS {
        return only_field(object, STATUS);
    }
    let mut view = object.as_object().cloned().unwrap_or_default();
    for field in ["apiVersion", "kind", "status"] {
        view.remove(field);
    }
    if let Some(Value::Object(meta)) = view.get_mut("metadata") {
        SERVER_SET_METADATA.iter().for_each(|field| {
            meta.remove(*field);
        });
        if meta.is_empty() {
            view.remove("metadata");
        }
    }
    Value::Object(view)
}

/// Returns an object that contains only `field`.
fn only_field(object: &Value, field: &str) -> Value {
    object.get(field).map_or_else(|| json!({}), |value| json!({ field: value }))
}

fn field_set(object: &Value, subresource: &str, node: SchemaNode) -> FieldSet {
    let view = managed_view(object, subresource);
    if view.as_object().is_some_and(Map::is_empty) {
        FieldSet::default()
    } else {
        collect_fields(&view, node)
    }
}

/// Records field ownership for a create or update. `old` is null for a create.
pub fn track_update(old: &Value, new: &mut Value, schema: &'static Schema, manager: &FieldManager) {
    let node = SchemaNode::root(schema);
    let all_empty = items(new, "metadata.managedFields")
        .all(|entry| entry.as_object().is_some_and(Map::is_empty));
    let is_reset = new["metadata"]["managedFields"].is_array() && all_empty;
    let mut entries = match entries(new) {
        submitted if !submitted.is_empty() || is_reset => submitted,
        _ => entries(old),
    };
    let before = if old.is_null() { json!({}) } else { managed_view(old, "") };
    let (changed, removed) = compare(&before, &managed_view(new, ""), node);
    if is_reset || changed.is_empty() && removed.is_empty() {
        set_entries(new, &entries);
        return;
    }
    let is_own_entry = |entry: &Entry| {
        entry.manager == manager.name
            && !entry.is_apply
            && entry.api_version == manager.api_version
            && entry.subresource == manager.subresource
    };
    for entry in &mut entries {
        entry.fields = entry.fields.difference(&removed);
        if !is_own_entry(entry) {
            entry.fields = entry.fields.difference(&changed);
        }
    }
    match entries.iter().position(is_own_entry) {
        Some(index) => {
            let mut entry = entries.remove(index);
            entry.fields = entry.fields.union(&changed);
            entry.time.clone_from(&manager.time);
            entries.push(entry);
        }
        None => entries.push(Entry::new(manager, false, changed)),
    }
    cap_updaters(&mut entries);
    set_entries(new, &entries);
}

/// Merges the oldest Update entries until at most [`UPDATERS_MAX`] remain.
fn cap_updaters(entries: &mut Vec<Entry>) {
    let updaters = |entries: &[Entry]| {
        entries.iter().filter(|entry| !entry.is_apply && !entry.fields.is_empty()).count()
    };
    entries.retain(|entry| !entry.fields.is_empty());
    while updaters(entries) > UPDATERS_MAX {
        let mut old =
            entries.iter().enumerate().filter(|(_, entry)| !entry.is_apply).map(|(index, _)| index);
        let (Some(first), Some(second)) = (old.next(), old.next()) else { return };
        let removed = entries.remove(second);
        let oldest = &mut entries[first];
        oldest.fields = std::mem::take(&mut oldest.fields).union(&removed.fields);
        ANCIENT_MANAGER.clone_into(&mut oldest.manager);
        oldest.time = removed.time;
    }
}

/// Performs a server-side apply. `live` is null if the object does not exist.
///
/// # Errors
/// `Conflict` if it would change another manager's fields and `force` is not set.
pub fn apply(
    live: &Value,
    applied: &Value,
    schema: &'static Schema,
    manager: &FieldManager,
    force: bool,
) -> Result<Value, Status> {
    let node = SchemaNode::root(schema);
    let mut entries = entries(live);
    if entries.is_empty() && !live.is_null() {
        let before = FieldManager { name: PRE_APPLY_MANAGER.to_owned(), ..manager.clone() };
        entries.push(Entry::new(&before, false, field_set(live, "", node)));
    }
    let subresource = manager.subresource.as_str();
    let set = field_set(applied, subresource, node);
    let is_own_entry = |entry: &Entry| {
        entry.manager == manager.name && entry.is_apply && entry.subresource == subresource
    };
    let own_index = entries.iter().position(is_own_entry);
    let previous = own_index.map(|index| entries.remove(index));
    let previous_set =
        previous.as_ref().map(|previous| previous.fields.clone()).unwrap_or_default();
    let owned = entries.iter().fold(set.clone(), |fields, entry| fields.union(&entry.fields));
    let config = if subresource == STATUS { &only_field(applied, STATUS) } else { applied };
    let mut merged = if live.is_null() { config.clone() } else { merge(live, config, node) };
    prune(&mut merged, &previous_set.difference(&owned), &owned, node);
    let before = if live.is_null() { json!({}) } else { managed_view(live, subresource) };
    let (changed, removed) = compare(&before, &managed_view(&merged, subresource), node);
    let allowed =
        if manager.name == KUBECTL { last_applied(live, node) } else { FieldSet::default() };
    let mut conflicts = Vec::new();
    for entry in &mut entries {
        let contested = entry.fields.intersection(&changed);
        let has_conflict = !force && !contested.difference(&allowed).is_empty();
        if has_conflict {
            conflicts.extend(
                contested
                    .difference(&allowed)
                    .paths()
                    .into_iter()
                    .map(|path| (entry.describe(), path)),
            );
        }
        entry.fields = entry.fields.difference(&contested).difference(&removed);
    }
    if !conflicts.is_empty() {
        return Err(Status::apply_conflict(&conflicts));
    }
    let is_same = changed.is_empty() && removed.is_empty() && set == previous_set;
    let time =
        previous.filter(|_| is_same).map_or_else(|| manager.time.clone(), |previous| previous.time);
    // Keep the entry's position on a no-op apply, so that no write is needed.
    let index = own_index.filter(|_| is_same).unwrap_or(entries.len());
    entries.insert(index, Entry { time, ..Entry::new(manager, true, set) });
    if manager.name == KUBECTL && merged["metadata"]["annotations"][LAST_APPLIED].is_string() {
        merged["metadata"]["annotations"][LAST_APPLIED] = format!("{applied}\n").into();
    }
    set_entries(&mut merged, &entries);
    Ok(merged)
}

/// Returns the fields that still have the value set by client-side apply.
fn last_applied(live: &Value, node: SchemaNode) -> FieldSet {
    let text = live["metadata"]["annotations"][LAST_APPLIED].as_str();
    let Some(mut applied) = text.and_then(|text| serde_json::from_str::<Value>(text).ok()) else {
        return FieldSet::default();
    };
    if applied["kind"] == "Secret" {
        merge_string_data(&mut applied);
    }
    let (changed, removed) = compare(&managed_view(&applied, ""), &managed_view(live, ""), node);
    field_set(&applied, "", node).difference(&changed).difference(&removed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn manager(name: &str) -> FieldManager {
        let time = "1970-01-01T00:00:00Z".to_owned();
        FieldManager {
            name: name.to_owned(),
            api_version: "v1".to_owned(),
            time,
            ..FieldManager::default()
        }
    }

    fn config_map(data: Value) -> Value {
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}, "data": data})
    }

    fn find_schema(name: &str) -> &'static Schema {
        Schema::by_name(name).unwrap()
    }

    #[test]
    fn apply_prunes_omitted_fields() {
        let schema = find_schema("core.v1.ConfigMap");
        let first = apply(
            &Value::Null,
            &config_map(json!({"a": "1", "b": "2"})),
            schema,
            &manager("one"),
            false,
        )
        .unwrap();
        let mut patched = first.clone();
        patched["data"]["c"] = "3".into();
        track_update(&first, &mut patched, schema, &manager("other"));
        let second =
            apply(&patched, &config_map(json!({"a": "1"})), schema, &manager("one"), false)
                .unwrap();
        assert_eq!(second["data"], json!({"a": "1", "c": "3"}));
        let owners: Vec<&str> =
            items(&second, "metadata.managedFields").map(|entry| text(entry, "manager")).collect();
        assert_eq!(owners, ["other", "one"]);
    }

    #[test]
    fn status_is_applied_separately() {
        let schema = find_schema("core.v1.Service");
        let service = |fields: Value| {
            let mut service =
                json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "a"}});
            service.as_object_mut().unwrap().append(&mut fields.as_object().unwrap().clone());
            service
        };
        let status_manager = FieldManager { subresource: "status".to_owned(), ..manager("one") };
        let spec = service(json!({"spec": {"type": "LoadBalancer"}}));
        let first = apply(&Value::Null, &spec, schema, &manager("one"), false).unwrap();
        let with_status =
            service(json!({"status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}}}));
        let second = apply(&first, &with_status, schema, &status_manager, false).unwrap();
        assert_eq!(second["status"], with_status["status"]);
        assert_eq!(second["spec"], spec["spec"], "status apply uses a separate entry");
        let third = apply(&second, &service(json!({"status": {}})), schema, &status_manager, false)
            .unwrap();
        assert!(third["status"]["loadBalancer"]["ingress"].is_null(), "{third}");
    }

    #[test]
    fn apply_conflicts_unless_forced() {
        let schema = find_schema("core.v1.ConfigMap");
        let mut live = config_map(json!({"a": "1"}));
        track_update(&Value::Null, &mut live, schema, &manager("kubectl-create"));
        let other = config_map(json!({"a": "2"}));
        let error = apply(&live, &other, schema, &manager("one"), false).unwrap_err();
        assert_eq!(
            error.message,
            "Apply failed with 1 conflict: conflict with \"kubectl-create\" using v1: .data.a"
        );
        let forced = apply(&live, &other, schema, &manager("one"), true).unwrap();
        assert_eq!(forced["data"]["a"], "2");
        assert!(
            apply(&forced, &other, schema, &manager("two"), false).is_ok(),
            "the same value may have two owners"
        );
    }

    #[test]
    fn managers_own_separate_list_items() {
        let schema = find_schema("core.v1.Pod");
        let pod = |name: &str, image: &str| json!({"spec": {"containers": [{"name": name, "image": image}]}});
        let first = apply(&Value::Null, &pod("a", "1"), schema, &manager("one"), false).unwrap();
        let both = apply(&first, &pod("b", "1"), schema, &manager("two"), false).unwrap();
        let both = apply(&both, &pod("a", "2"), schema, &manager("one"), false).unwrap();
        assert_eq!(
            both["spec"]["containers"],
            json!([{"name": "a", "image": "2"}, {"name": "b", "image": "1"}])
        );
        let pruned =
            apply(&both, &json!({"spec": {"hostname": "x"}}), schema, &manager("two"), false)
                .unwrap();
        assert_eq!(pruned["spec"]["containers"], json!([{"name": "a", "image": "2"}]));
    }

    #[test]
    fn kubectl_takes_over_client_side_apply() {
        let schema = find_schema("core.v1.ConfigMap");
        let mut live = config_map(json!({"a": "1"}));
        live["metadata"]["annotations"] =
            json!({LAST_APPLIED: config_map(json!({"a": "1"})).to_string()});
        track_update(&Value::Null, &mut live, schema, &manager("kubectl-client-side-apply"));
        assert!(
            apply(&live, &config_map(json!({"a": "2"})), schema, &manager("kubectl"), false)
                .is_ok()
        );
        live["data"]["a"] = "3".into();
        assert!(
            apply(&live, &config_map(json!({"a": "2"})), schema, &manager("kubectl"), false)
                .is_err()
        );
    }

    #[test]
    fn string_data_is_tracked_as_data() {
        let schema = find_schema("core.v1.Secret");
        let secret = |text: &str| json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "a"}, "stringData": {"a": text}});
        let mut live = secret("1");
        live["metadata"]["annotations"] = json!({LAST_APPLIED: secret("1").to_string()});
        merge_string_data(&mut live);
        track_update(&Value::Null, &mut live, schema, &manager("kubectl-client-side-apply"));
        let mut applied = secret("2");
        merge_string_data(&mut applied);
        let new = apply(&live, &applied, schema, &manager("kubectl"), false).unwrap();
        assert_eq!(new["data"], json!({"a": "Mg=="}));
    }
}

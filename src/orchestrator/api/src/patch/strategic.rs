//! Strategic merge patches.
//!
//! Directives appear as fields of the patch: `$patch` (replace, delete, merge), `$retainKeys`,
//! `$setElementOrder/LIST` and `$deleteFromPrimitiveList/LIST`. Source: the Kubernetes
//! sig-api-machinery document `strategic-merge-patch.md`.

use std::collections::{HashMap, HashSet};

use serde_json::{Map, Value};

use super::PatchError;
use crate::schema::{Field, FieldType, Merge, Schema};

type Fields = Map<String, Value>;

const DIRECTIVE: &str = "$patch";
const RETAIN: &str = "$retainKeys";
const ORDER: &str = "$setElementOrder/";
const DELETE: &str = "$deleteFromPrimitiveList/";
/// Maximum number of patch items with the same merge key, such as one port with several protocols.
/// Each costs time linear in the item that it is merged into.
const MERGES_PER_ITEM_MAX: usize = 16;

/// Returns the patched object, or `None` if the patch deletes it.
pub(super) fn merge(
    mut old: Fields,
    patch: &Fields,
    schema: Option<&Schema>,
) -> Result<Option<Fields>, PatchError> {
    match patch.get(DIRECTIVE).map(|value| value.as_str().unwrap_or_default()) {
        None | Some("merge") => {}
        Some("delete") => return Ok(None),
        Some("replace") => old = Fields::new(),
        Some(other) => {
            return Err(PatchError::Malformed(format!("unknown patch type found: {other}")));
        }
    }
    if let Some(retained) = patch.get(RETAIN).and_then(Value::as_array) {
        let retained: HashSet<&str> = retained.iter().filter_map(Value::as_str).collect();
        old.retain(|key, _| retained.contains(key.as_str()));
    }
    for (key, value) in patch {
        if key == DIRECTIVE || key == RETAIN || key.starts_with(ORDER) {
            continue;
        }
        if let Some(list) = key.strip_prefix(DELETE) {
            if let (Some(Value::Array(items)), Value::Array(removed)) = (old.get_mut(list), value) {
                let removed: HashSet<&Value> = removed.iter().collect();
                items.retain(|item| !removed.contains(item));
            }
            continue;
        }
        let field = schema.and_then(|schema| schema.field(key));
        let inner_schema = field.and_then(|field| element_schema(field.field_type));
        match value {
            Value::Null => {
                old.remove(key);
            }
            Value::Object(changes) => {
                let before = match old.remove(key) {
                    Some(Value::Object(before)) if !is_replaced(field) => before,
                    _ => Fields::new(),
                };
                if let Some(after) = merge(before, changes, inner_schema)? {
                    old.insert(key.clone(), Value::Object(after));
                }
            }
            Value::Array(changes) => {
                let merge_key = match field.map(|field| field.merge) {
                    Some(Merge::ByKey(merge_key)) => merge_key,
                    _ => {
                        old.insert(key.clone(), Value::Array(changes.clone()));
                        continue;
                    }
                };
                let before = match old.remove(key) {
                    Some(Value::Array(before)) => before,
                    _ => Vec::new(),
                };
                let order = patch.get(&format!("{ORDER}{key}")).and_then(Value::as_array);
                let after = merge_list(before, changes, merge_key, inner_schema, order)?;
                old.insert(key.clone(), Value::Array(after));
            }
            other => {
                old.insert(key.clone(), other.clone());
            }
        }
    }
    reorder_untouched(&mut old, patch, schema);
    Ok(Some(old))
}

fn is_replaced(field: Option<&'static Field>) -> bool {
    field.is_some_and(|field| {
        field.merge == Merge::Replace && matches!(field.field_type, FieldType::Object(_))
    })
}

/// Applies `$setElementOrder` to lists that the patch does not otherwise change.
fn reorder_untouched(old: &mut Fields, patch: &Fields, schema: Option<&Schema>) {
    for (key, order) in patch {
        let Some(list) = key.strip_prefix(ORDER) else { continue };
        if patch.contains_key(list) {
            continue;
        }
        let merge_key = match schema.and_then(|schema| schema.field(list)).map(|field| field.merge)
        {
            Some(Merge::ByKey(merge_key)) => merge_key,
            _ => continue,
        };
        if let (Some(Value::Array(items)), Value::Array(order)) = (old.get_mut(list), order) {
            let before = positions(items, merge_key);
            *items = reorder(std::mem::take(items), &before, order, merge_key);
        }
    }
}

/// Returns the schema of an object or of a list's items.
fn element_schema(field_type: FieldType) -> Option<&'static Schema> {
    match field_type {
        FieldType::Object(index) => Some(Schema::by_index(index)),
        FieldType::List(inner) => element_schema(*inner),
        _ => None,
    }
}

/// Returns an item's merge key value, or the item itself if there is no merge key.
fn identity<'a>(item: &'a Value, merge_key: &str) -> &'a Value {
    if merge_key.is_empty() { item } else { &item[merge_key] }
}

fn merge_list(
    before: Vec<Value>,
    changes: &[Value],
    merge_key: &str,
    inner_schema: Option<&Schema>,
    order: Option<&Vec<Value>>,
) -> Result<Vec<Value>, PatchError> {
    let replaces = |change: &Value| {
        change[DIRECTIVE] == "replace" && change.as_object().is_some_and(|entry| entry.len() == 1)
    };
    if changes.iter().any(replaces) {
        return Ok(changes.iter().filter(|change| !replaces(change)).cloned().collect());
    }
    let old_positions = positions(&before, merge_key);
    let mut positions = old_positions.clone();
    let mut deleted = HashMap::new();
    let mut merges = HashMap::new();
    let mut after = before;
    for change in changes {
        let id = identity(change, merge_key);
        let index = positions.get(id).copied().unwrap_or(after.len());
        if merge_key.is_empty() {
            if index == after.len() {
                positions.insert(id.clone(), index);
                after.push(change.clone());
            }
            continue;
        }
        let Value::Object(fields) = change else {
            return Err(PatchError::Malformed(
                "patch items for a list of objects must be objects".to_owned(),
            ));
        };
        if id.is_null() {
            let message = format!("map: {change} does not contain declared merge key: {merge_key}");
            return Err(PatchError::MissingMergeKey(message));
        }
        let count = merges.entry(id).or_insert(0);
        *count += 1;
        if *count > MERGES_PER_ITEM_MAX {
            return Err(PatchError::TooLarge(format!(
                "more than {MERGES_PER_ITEM_MAX} items of a list have the same {merge_key}"
            )));
        }
        if index == after.len() {
            positions.insert(id.clone(), index);
            after.push(Value::Null);
        }
        let old = after[index].as_object_mut().map(std::mem::take).unwrap_or_default();
        match merge(old, fields, inner_schema)? {
            Some(merged) => after[index] = Value::Object(merged),
            None => {
                after[index] = Value::Null;
                positions.remove(id);
                deleted.insert(id, after.len());
            }
        }
    }
    // A deletion applies to every item that had the key at that point.
    let is_kept = |(index, item): &(usize, Value)| {
        !item.is_null() && deleted.get(identity(item, merge_key)).is_none_or(|end| index >= end)
    };
    let after = after.into_iter().enumerate().filter(is_kept).map(|(_, item)| item).collect();
    Ok(reorder(after, &old_positions, order.map_or(changes, Vec::as_slice), merge_key))
}

/// Maps each identity to the index of its first item.
fn positions(items: &[Value], merge_key: &str) -> HashMap<Value, usize> {
    let items = items.iter().enumerate().rev();
    items.map(|(index, item)| (identity(item, merge_key).clone(), index)).collect()
}

/// Sorts the items listed in `order` accordingly. Other items keep their relative order and go
/// before the first listed item that they originally preceded.
fn reorder(
    items: Vec<Value>,
    before: &HashMap<Value, usize>,
    order: &[Value],
    merge_key: &str,
) -> Vec<Value> {
    let order = &positions(order, merge_key);
    let position = |item: &Value, positions: &HashMap<Value, usize>| {
        positions.get(identity(item, merge_key)).copied()
    };
    let (mut ordered, others): (Vec<Value>, Vec<Value>) =
        items.into_iter().partition(|item| position(item, order).is_some());
    ordered.sort_by_cached_key(|item| position(item, order));
    let mut others: Vec<_> =
        others.into_iter().map(|item| (position(&item, before), item)).collect();
    others.sort_by_key(|(index, _)| *index);
    let mut sorted = Vec::with_capacity(ordered.len() + others.len());
    let mut others = others.into_iter().peekable();
    for item in ordered {
        let old_index = position(&item, before);
        while let Some((_, other)) = others.next_if(|(index, _)| *index < old_index) {
            sorted.push(other);
        }
        sorted.push(item);
    }
    sorted.extend(others.map(|(_, item)| item));
    sorted
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn patched(kind: &str, mut object: Value, patch: &Value) -> Value {
        super::super::strategic(&mut object, patch, Schema::by_name(kind).unwrap()).unwrap();
        object
    }

    fn names(pod: &Value) -> Vec<&str> {
        pod["containers"]
            .as_array()
            .unwrap()
            .iter()
            .map(|entry| entry["name"].as_str().unwrap())
            .collect()
    }

    #[test]
    fn lists_merge_by_their_key() {
        let pod = json!({"containers": [{"name": "a", "image": "1", "tty": true}, {"name": "b", "image": "1"}]});
        let patch = json!({"containers": [{"name": "a", "image": "2"}, {"name": "b", "$patch": "delete"}, {"name": "c"}]});
        let after = patched("core.v1.PodSpec", pod, &patch);
        assert_eq!(
            after["containers"],
            json!([{"name": "a", "image": "2", "tty": true}, {"name": "c"}])
        );
    }

    #[test]
    fn keeps_order_of_unlisted_items() {
        let pod = json!({"containers": [{"name": "a"}, {"name": "sidecar"}, {"name": "b"}]});
        let patch = json!({
            "$setElementOrder/containers": [{"name": "new"}, {"name": "b"}, {"name": "a"}],
            "containers": [{"name": "new"}],
        });
        assert_eq!(names(&patched("core.v1.PodSpec", pod, &patch)), ["new", "sidecar", "b", "a"]);
    }

    #[test]
    fn plain_lists_are_replaced_and_sets_merge() {
        let meta = json!({"finalizers": ["a", "b"], "labels": {"x": "1", "y": "2"}});
        let patch = json!({"finalizers": ["c"], "$deleteFromPrimitiveList/finalizers": ["a"], "labels": {"x": null}});
        let after = patched("meta.v1.ObjectMeta", meta, &patch);
        assert_eq!(after, json!({"finalizers": ["c", "b"], "labels": {"y": "2"}}));
        let container = json!({"args": ["a"], "resources": {"limits": {"cpu": "1"}}});
        let patch = json!({"args": ["b"], "resources": {"limits": {"memory": "1"}}});
        let after = patched("core.v1.Container", container, &patch);
        assert_eq!(
            after,
            json!({"args": ["b"], "resources": {"limits": {"cpu": "1", "memory": "1"}}})
        );
    }

    #[test]
    fn retain_keys_drops_other_fields() {
        let spec = json!({"strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1}}});
        let patch = json!({"strategy": {"$retainKeys": ["type"], "type": "Recreate"}});
        let after = patched("apps.v1.DeploymentSpec", spec, &patch);
        assert_eq!(after, json!({"strategy": {"type": "Recreate"}}));
    }

    #[test]
    fn rejects_item_without_merge_key() {
        let mut pod = json!({"containers": []});
        let patch = json!({"containers": [{"image": "x"}]});
        assert!(
            super::super::strategic(&mut pod, &patch, Schema::by_name("core.v1.PodSpec").unwrap())
                .is_err()
        );
    }

    #[test]
    fn deletes_every_item_with_the_key() {
        let container = json!({"env": [{"name": "a"}, {"name": "b"}, {"name": "a"}]});
        let patch = json!({"env": [{"name": "a", "$patch": "delete"}]});
        assert_eq!(patched("core.v1.Container", container, &patch)["env"], json!([{"name": "b"}]));
    }

    /// A quadratic merge of these lists takes minutes.
    #[test]
    fn merges_long_lists() {
        let env: Vec<Value> = (0..30_000).map(|name| json!({"name": name.to_string()})).collect();
        let patch = json!({"env": env.iter().rev().collect::<Vec<_>>()});
        assert_eq!(patched("core.v1.Container", json!({"env": env}), &patch), patch);
    }
}

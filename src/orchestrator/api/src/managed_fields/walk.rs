//! Schema-guided traversal: collecting field sets, comparing, merging and pruning.
//!
//! Each takes O(n log n) time in the size of the objects. Stored lists may repeat a key, such as
//! the name of an environment variable; such items are owned together.

use std::collections::{BTreeMap, HashMap, HashSet};

use serde_json::Value;

use super::{
    FieldSet,
    types::{Child, Type},
};

/// Groups children by key.
fn group<'v, 's>(children: Option<Vec<Child<'v, 's>>>) -> BTreeMap<String, Vec<Child<'v, 's>>> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for mut child in children.into_iter().flatten() {
        let key = std::mem::take(&mut child.key);
        groups.entry(key).or_insert_with(|| Vec::with_capacity(1)).push(child);
    }
    groups
}

/// Returns the fields that a value sets. A declared field with children is not itself included.
pub(super) fn collect_fields(value: &Value, value_type: Type<'_>) -> FieldSet {
    let children @ Some(_) = value_type.children(value) else { return FieldSet::leaf() };
    let mut fields = FieldSet::default();
    for (key, children) in group(children) {
        let mut nested = FieldSet::leaf();
        if let [Child { value, value_type, is_declared, .. }] = children[..] {
            nested = collect_fields(value, value_type);
            let is_empty = value.is_null() || value.as_object().is_some_and(|map| map.is_empty());
            nested.is_member |= is_empty || !is_declared;
        }
        fields.insert(key, nested);
    }
    fields
}

/// The difference between two objects.
#[derive(Default)]
pub(super) struct Changes {
    /// Added and modified fields.
    pub(super) changed: FieldSet,
    pub(super) removed: FieldSet,
}

/// Compares two values, either of which may be absent.
pub(super) fn compare(old: Option<&Value>, new: Option<&Value>, value_type: Type<'_>) -> Changes {
    let mut changes = Changes::default();
    if old == new {
        return changes;
    }
    let before = old.and_then(|old| value_type.children(old));
    let after = new.and_then(|new| value_type.children(new));
    let is_granular = matches!((&before, &after), (Some(a), Some(b)) if a.len() + b.len() > 0);
    changes.changed.is_member = new.is_some() && !is_granular;
    changes.removed.is_member = new.is_none();
    let (mut before, after) = (group(before), group(after));
    let mut record = |key: String, old: &[Child<'_, '_>], new: &[Child<'_, '_>]| {
        let nested = compare_items(old, new);
        changes.changed.insert(key.clone(), nested.changed);
        changes.removed.insert(key, nested.removed);
    };
    for (key, new) in after {
        let old = before.remove(&key).unwrap_or_default();
        record(key, &old, &new);
    }
    for (key, old) in before {
        record(key, &old, &[]);
    }
    changes
}

/// Compares the children that have one key.
fn compare_items(old: &[Child<'_, '_>], new: &[Child<'_, '_>]) -> Changes {
    if old.len() > 1 && new.len() > 1 {
        let is_same = old.iter().map(|child| child.value).eq(new.iter().map(|child| child.value));
        let changed = if is_same { FieldSet::default() } else { FieldSet::leaf() };
        return Changes { changed, removed: FieldSet::default() };
    }
    let value_type = old.first().map(|child| child.value_type);
    let value_type = value_type.or(new.first().map(|child| child.value_type));
    let mut changes = compare(
        old.first().filter(|_| old.len() == 1).map(|child| child.value),
        new.first().filter(|_| new.len() == 1).map(|child| child.value),
        value_type.unwrap_or(Type::Deduced),
    );
    changes.changed.is_member |= new.len() > 1;
    changes.removed.is_member |= old.len() > 1;
    changes
}

/// Merges `applied` into `live`.
pub(super) fn merge(live: &mut Value, applied: &Value, value_type: Type<'_>) {
    match (&mut *live, applied) {
        (Value::Object(fields), Value::Object(applied)) if value_type.is_granular_map() => {
            for (name, value) in applied {
                let field_type = value_type.field(name).map_or(Type::Deduced, |field| field.0);
                merge(fields.entry(name).or_insert(Value::Null), value, field_type);
            }
        }
        (Value::Array(items), Value::Array(applied)) if value_type.is_granular_list() => {
            *items = merge_list(std::mem::take(items), applied, value_type);
        }
        // Null removes only what the manager owned, which is left to pruning.
        (live, Value::Null)
            if value_type.children(live).is_some_and(|children| !children.is_empty()) => {}
        _ => *live = applied.clone(),
    }
}

/// Merges two lists. Applied items take the applied order. Every other live item stays ahead of
/// the first applied item that is still in sequence after it.
fn merge_list(mut live: Vec<Value>, applied: &[Value], list_type: Type<'_>) -> Vec<Value> {
    let keys_of = |items: &[Value]| -> Vec<String> {
        items.iter().map(|item| list_type.item_key(item)).collect()
    };
    let (live_keys, applied_keys) = (keys_of(&live), keys_of(applied));
    let is_applied: HashSet<&String> = applied_keys.iter().collect();
    // `None` marks a repeated key. The applied item replaces all of its items.
    let mut live_indexes = HashMap::new();
    for (index, key) in live_keys.iter().enumerate() {
        live_indexes.entry(key).and_modify(|slot| *slot = None).or_insert(Some(index));
    }
    let mut shared = applied_keys.iter().filter(|key| live_indexes.contains_key(key)).peekable();
    let mut merged = Vec::with_capacity(live.len().max(applied.len()));
    let mut cursor = 0;
    for (key, item) in applied_keys.iter().zip(applied) {
        let anchor = shared.peek().copied();
        while let Some(live_key) = live_keys.get(cursor).filter(|key| Some(*key) != anchor) {
            if !is_applied.contains(live_key) {
                merged.push(live[cursor].take());
            }
            cursor += 1;
        }
        if shared.next_if_eq(&key).is_some() {
            cursor += 1;
        }
        let index = live_indexes.get(key).copied().flatten();
        let mut value = index.map(|index| live[index].take()).unwrap_or_default();
        merge(&mut value, item, list_type.item());
        merged.push(value);
    }
    let rest = live.into_iter().zip(&live_keys).skip(cursor);
    merged.extend(rest.filter(|(_, key)| !is_applied.contains(key)).map(|(item, _)| item));
    merged
}

/// Removes from `merged` what the manager applied `previously` and nobody has in `owned`. An object
/// or list goes with its last owned field, even if it still holds defaults.
pub(super) fn prune(merged: &mut Value, previously: &FieldSet, owned: &FieldSet, root: Type<'_>) {
    let all_fields = |value: &Value| with_parents(collect_fields(value, root), root);
    let without = |fields: &FieldSet| {
        let mut value = merged.clone();
        remove(&mut value, fields, root);
        value
    };
    let (previously, present) = (with_parents(previously.clone(), root), all_fields(merged));
    let kept = all_fields(&without(&previously)).union(&with_parents(owned.clone(), root));
    let remaining = all_fields(&without(&present.difference(&kept)));
    // Unowned fields stay, unless they are inside something that is removed.
    remove(merged, &present.difference(&remaining).intersection(&previously), root);
}

/// Returns the type of the child with a `FieldsV1` key, and whether it is a declared field.
fn child_type<'a>(parent: Type<'a>, key: &str) -> (Type<'a>, bool) {
    match key.strip_prefix("f:") {
        Some(name) => parent.field(name).unwrap_or((Type::Deduced, false)),
        None => (parent.item(), false),
    }
}

/// Adds the declared fields on the way to each member.
fn with_parents(mut fields: FieldSet, value_type: Type<'_>) -> FieldSet {
    for (key, child) in &mut fields.children {
        let (child_type, is_declared) = child_type(value_type, key);
        *child = with_parents(std::mem::take(child), child_type);
        child.is_member |= is_declared;
    }
    fields
}

/// Turns ownership of a part of an atomic value into ownership of the value. Such entries remain
/// when a schema change makes a field atomic.
pub(super) fn collapse_atomic(fields: &mut FieldSet, value_type: Type<'_>) {
    if !value_type.is_granular_map() && !value_type.is_granular_list() {
        *fields = FieldSet::leaf();
    }
    for (key, child) in &mut fields.children {
        collapse_atomic(child, child_type(value_type, key).0);
    }
}

/// Removes the members of `fields`. An object or list that becomes empty becomes null.
fn remove(value: &mut Value, fields: &FieldSet, value_type: Type<'_>) {
    let keep = |key: &str, child: &mut Value| match fields.children.get(key) {
        Some(nested) if nested.is_member => false,
        Some(nested) => {
            remove(child, nested, child_type(value_type, key).0);
            true
        }
        None => true,
    };
    let is_empty = match value {
        Value::Object(map) => {
            map.retain(|name, child| keep(&format!("f:{name}"), child));
            map.is_empty()
        }
        Value::Array(items) => {
            items.retain_mut(|item| keep(&value_type.item_key(item), item));
            items.is_empty()
        }
        _ => false,
    };
    if is_empty {
        *value = Value::Null;
    }
}

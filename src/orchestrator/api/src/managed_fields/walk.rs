//! Schema-guided traversal: collecting field sets, diffing, merging and pruning.

use serde_json::{Map, Value};

use super::FieldSet;
use crate::schema::{Field, FieldType, Schema};

/// The schema at one position in an object.
#[derive(Clone, Copy, Debug)]
pub(super) struct SchemaNode {
    field_type: FieldType,
    field: Option<&'static Field>,
}

/// A child of a value: its `FieldsV1` key, value and schema.
type Child<'a> = (String, &'a Value, SchemaNode);

impl SchemaNode {
    pub(super) fn root(schema: &'static Schema) -> Self {
        let index = crate::schema::TYPES.iter().position(|candidate| candidate.name == schema.name);
        Self { field_type: FieldType::Object(index.unwrap_or(0)), field: None }
    }

    fn keys(&self) -> &'static [&'static str] {
        self.field.map_or(&[], |field| field.map_keys)
    }

    /// Returns the separately managed children of a value, or `None` if it is atomic.
    fn children<'a>(&self, value: &'a Value) -> Option<Vec<Child<'a>>> {
        if self.field.is_some_and(|field| field.is_atomic) {
            return None;
        }
        match (self.field_type, value) {
            (FieldType::Object(index), Value::Object(fields)) => {
                let schema = Schema::by_index(index);
                let child = |(name, value): (&String, &'a Value)| {
                    let field = schema.field(name);
                    let inner = field.map_or(FieldType::Any, |field| field.field_type);
                    (format!("f:{name}"), value, Self { field_type: inner, field })
                };
                (!schema.is_atomic).then(|| fields.iter().map(child).collect())
            }
            (FieldType::Map(inner), Value::Object(fields)) => {
                let child = |(name, value): (&String, &'a Value)| {
                    (format!("f:{name}"), value, Self { field_type: *inner, field: None })
                };
                Some(fields.iter().map(child).collect())
            }
            (FieldType::List(inner), Value::Array(items)) if !self.keys().is_empty() => {
                let child = |item: &'a Value| {
                    (self.item_key(item), item, Self { field_type: *inner, field: None })
                };
                Some(items.iter().map(child).collect())
            }
            (FieldType::List(_), Value::Array(items))
                if self.field.is_some_and(|field| field.is_set) =>
            {
                let node = Self { field_type: FieldType::Any, field: None };
                Some(items.iter().map(|item| (format!("v:{item}"), item, node)).collect())
            }
            _ => None,
        }
    }

    /// Returns the `k:` key that identifies a list item.
    fn item_key(&self, item: &Value) -> String {
        let mut keys = Map::new();
        for key in self.keys() {
            match item.get(*key) {
                Some(value) => keys.insert((*key).to_owned(), value.clone()),
                // `protocol` is the only list key with a default.
                None if *key == "protocol" => keys.insert("protocol".to_owned(), "TCP".into()),
                None => None,
            };
        }
        format!("k:{}", Value::Object(keys))
    }
}

/// Returns the set of fields present in a value.
pub(super) fn collect_fields(value: &Value, node: SchemaNode) -> FieldSet {
    let Some(children) = node.children(value).filter(|children| !children.is_empty()) else {
        return FieldSet::leaf();
    };
    let mut fields = FieldSet::default();
    for (name, value, node) in children {
        let mut nested = collect_fields(value, node);
        nested.is_member |= name.starts_with("k:");
        fields.insert(name, nested);
    }
    fields
}

/// Returns the added or modified fields, and the removed fields.
pub(super) fn compare(old: &Value, new: &Value, node: SchemaNode) -> (FieldSet, FieldSet) {
    if old == new {
        return Default::default();
    }
    let (Some(before), Some(after)) = (node.children(old), node.children(new)) else {
        return (FieldSet::leaf(), FieldSet::default());
    };
    let (mut changed, mut removed) = (FieldSet::default(), FieldSet::default());
    for (name, new, node) in &after {
        match before.iter().find(|(key, ..)| key == name) {
            Some((_, old, _)) => {
                let (nested, dropped) = compare(old, new, *node);
                changed.insert(name.clone(), nested);
                removed.insert(name.clone(), dropped);
            }
            None => {
                let mut nested = collect_fields(new, *node);
                nested.is_member |=
                    matches!(node.field_type, FieldType::Map(_)) || name.starts_with("k:");
                changed.insert(name.clone(), nested);
            }
        }
    }
    for (name, old, node) in before {
        if !after.iter().any(|(key, ..)| *key == name) {
            let mut dropped = collect_fields(old, node);
            dropped.is_member = true;
            removed.insert(name, dropped);
        }
    }
    (changed, removed)
}

/// Merges `applied` into `live`.
pub(super) fn merge(live: &Value, applied: &Value, node: SchemaNode) -> Value {
    let (Some(before), Some(after)) = (node.children(live), node.children(applied)) else {
        return applied.clone();
    };
    let find = |name: &str| before.iter().find(|(key, ..)| key == name).map(|(_, value, _)| *value);
    match (live, applied) {
        (Value::Object(live), Value::Object(_)) => {
            let mut merged = live.clone();
            for (name, value, node) in after {
                let value = find(&name)
                    .map_or_else(|| value.clone(), |existing| merge(existing, value, node));
                merged.insert(name.trim_start_matches("f:").to_owned(), value);
            }
            Value::Object(merged)
        }
        _ => {
            let find_applied = |name: &str| after.iter().find(|(key, ..)| key == name);
            let retained = before.iter().map(|(name, value, _)| {
                find_applied(name)
                    .map_or_else(|| (*value).clone(), |(_, new, node)| merge(value, new, *node))
            });
            let added = after
                .iter()
                .filter(|(name, ..)| find(name).is_none())
                .map(|(_, value, _)| (*value).clone());
            Value::Array(retained.chain(added).collect())
        }
    }
}

/// Deletes the `removed` fields, keeping any item or object that contains a `retained` field.
pub(super) fn prune(value: &mut Value, removed: &FieldSet, retained: &FieldSet, node: SchemaNode) {
    let Some(children) = node.children(value) else { return };
    let empty = FieldSet::default();
    let mut names = Vec::new();
    let mut values = Vec::new();
    for (name, value, node) in children {
        let retained = retained.children.get(&name).unwrap_or(&empty);
        let mut value = value.clone();
        if let Some(removed) = removed.children.get(&name) {
            if retained.is_empty()
                && (removed.is_member || value.as_object().is_some_and(Map::is_empty))
            {
                continue;
            }
            prune(&mut value, removed, retained, node);
        }
        names.push(name);
        values.push(value);
    }
    *value = if value.is_array() {
        Value::Array(values)
    } else {
        let names = names.iter().map(|name| name.trim_start_matches("f:").to_owned());
        Value::Object(names.zip(values).collect())
    };
}

//! Field sets in the `FieldsV1` format: `{"f:data": {"f:a": {}}}`.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use crate::schema::abbreviate;

/// Maximum number of paths that [`FieldSet::paths`] returns.
pub(super) const PATHS_MAX: usize = 1000;

/// A set of field paths, stored as a trie. Keys follow `FieldsV1`: `f:NAME` for a field, `k:{KEYS}`
/// for an item of a keyed list and `v:VALUE` for an item of a set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldSet {
    /// Whether the path to this node is itself in the set.
    pub(super) is_member: bool,
    pub(super) children: BTreeMap<String, FieldSet>,
}

impl FieldSet {
    /// Parses a `FieldsV1` value. Invalid input yields an empty set.
    #[must_use]
    pub fn parse(value: &Value) -> Self {
        let entries = value.as_object();
        let children = entries.into_iter().flatten().filter(|(name, _)| *name != ".");
        let children: BTreeMap<String, Self> =
            children.map(|(name, value)| (canonical_key(name), Self::parse_child(value))).collect();
        Self { is_member: false, children }
    }

    fn parse_child(value: &Value) -> Self {
        let is_member =
            value.as_object().is_none_or(|fields| fields.is_empty() || fields.contains_key("."));
        Self { is_member, ..Self::parse(value) }
    }

    /// Serializes the set as `FieldsV1`.
    #[must_use]
    pub fn to_json(&self) -> Value {
        let mut fields: Map<String, Value> =
            self.children.iter().map(|(name, child)| (name.clone(), child.to_json())).collect();
        if self.is_member && !fields.is_empty() {
            fields.insert(".".to_owned(), Value::Object(Map::new()));
        }
        Value::Object(fields)
    }

    /// Returns a set that contains only the current path.
    pub(super) fn leaf() -> Self {
        Self { is_member: true, children: BTreeMap::new() }
    }

    /// Returns whether the set is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        // No operation leaves an empty child.
        !self.is_member && self.children.is_empty()
    }

    pub(super) fn insert(&mut self, name: String, child: Self) {
        if !child.is_empty() {
            self.children.insert(name, child);
        }
    }

    /// Removes the field at a path of `FieldsV1` keys, and everything below it.
    pub(super) fn remove(&mut self, path: &[&str]) {
        let [first, rest @ ..] = path else { return *self = Self::default() };
        if let Some((key, mut child)) = self.children.remove_entry(*first) {
            child.remove(rest);
            self.insert(key, child);
        }
    }

    /// Returns the fields in either set.
    #[must_use]
    pub fn union(mut self, other: &Self) -> Self {
        self.is_member |= other.is_member;
        for (name, other_child) in &other.children {
            let child = self.children.remove(name).unwrap_or_default();
            self.insert(name.clone(), child.union(other_child));
        }
        self
    }

    /// Returns the fields in `self` but not in `other`.
    #[must_use]
    pub fn difference(&self, other: &Self) -> Self {
        let mut result =
            Self { is_member: self.is_member && !other.is_member, children: BTreeMap::new() };
        for (name, child) in &self.children {
            result.insert(
                name.clone(),
                other
                    .children
                    .get(name)
                    .map_or_else(|| child.clone(), |other_child| child.difference(other_child)),
            );
        }
        result
    }

    /// Returns the fields in both sets.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        let mut result =
            Self { is_member: self.is_member && other.is_member, children: BTreeMap::new() };
        for (name, child) in &self.children {
            if let Some(other_child) = other.children.get(name) {
                result.insert(name.clone(), child.intersection(other_child));
            }
        }
        result
    }

    /// Returns the first 1,000 paths, such as `.data.a` or `.spec.containers[name="a"].image`.
    #[must_use]
    pub fn paths(&self) -> Vec<String> {
        let mut paths = Vec::new();
        self.add_paths("", &mut paths);
        paths
    }

    fn add_paths(&self, prefix: &str, paths: &mut Vec<String>) {
        if self.is_member {
            paths.push(prefix.to_owned());
        }
        for (name, child) in &self.children {
            if paths.len() < PATHS_MAX {
                child.add_paths(&format!("{prefix:.1024}{}", describe(name)), paths);
            }
        }
    }
}

/// Formats the `k:` or `v:` key of a list item, with the escapes of Go's JSON encoder.
pub(super) fn item_key(prefix: char, value: &Value) -> String {
    let key = format!("{prefix}:{value}");
    if !key.contains(['<', '>', '&']) {
        return key;
    }
    key.replace('<', "\\u003c").replace('>', "\\u003e").replace('&', "\\u0026")
}

/// Parses the JSON in a list item's key, unless that is long and has parts, which take much memory.
fn parse_key(json: &str) -> Option<Value> {
    let has_few_parts = json.len() <= 64 << 10 || json.starts_with('"');
    has_few_parts.then(|| serde_json::from_str(json).ok())?
}

/// Rewrites the JSON in a list item's key, which clients may format differently.
fn canonical_key(key: &str) -> String {
    let canonical = ['k', 'v'].into_iter().find_map(|prefix| {
        let json = key.strip_prefix(prefix)?.strip_prefix(':')?;
        Some(item_key(prefix, &parse_key(json)?))
    });
    canonical.unwrap_or_else(|| key.to_owned())
}

/// Formats a `FieldsV1` key as an element of a path.
pub(super) fn describe(key: &str) -> String {
    let (kind, rest) = key.split_once(':').unwrap_or(("", key));
    let value = parse_key(rest).unwrap_or_default();
    match (kind, value) {
        ("k", Value::Object(keys)) => {
            let keys: Vec<String> =
                keys.iter().map(|(key, value)| format!("{key}={value}")).collect();
            format!("[{}]", abbreviate(&keys.join(",")))
        }
        ("v", value) => format!("[={}]", abbreviate(&value.to_string())),
        _ => format!(".{}", abbreviate(rest)),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn set_operations_and_round_trip() {
        let text = json!({"f:data": {".": {}, "f:a": {}}, "f:list": {"k:{\"name\":\"x\"}": {"f:image": {}}}});
        let first = FieldSet::parse(&text);
        assert_eq!(first.to_json(), text);
        assert_eq!(first.paths(), [".data", ".data.a", ".list[name=\"x\"].image"]);
        let second = FieldSet::parse(&json!({"f:data": {"f:a": {}, "f:b": {}}}));
        assert_eq!(first.intersection(&second).paths(), [".data.a"]);
        assert_eq!(second.difference(&first).paths(), [".data.b"]);
        assert_eq!(first.difference(&first), FieldSet::default());
        assert_eq!(second.clone().union(&first).paths().len(), 4);
    }
}

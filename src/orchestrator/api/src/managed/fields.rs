//! Sets of fields, as `managedFields` has them: `{"f:data": {"f:a": {}}}`.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

/// A field, and what is below it. The names are those of `FieldsV1`: `f:NAME`, `k:{KEYS}` for an item of a list that has
/// keys, `v:VALUE` for one of a set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fields {
    /// The field itself belongs to the set.
    pub(super) is_in: bool,
    pub(super) below: BTreeMap<String, Fields>,
}

impl Fields {
    /// Reads a set; what is none is empty.
    #[must_use]
    pub fn parse(value: &Value) -> Self {
        let entries = value.as_object();
        let below = entries.into_iter().flatten().filter(|(name, _)| *name != ".");
        let below: BTreeMap<String, Self> =
            below.map(|(name, value)| (name.clone(), Self::parse_below(value))).collect();
        Self { is_in: false, below }
    }

    fn parse_below(value: &Value) -> Self {
        let is_in =
            value.as_object().is_none_or(|fields| fields.is_empty() || fields.contains_key("."));
        Self { is_in, ..Self::parse(value) }
    }

    /// As it is written down.
    #[must_use]
    pub fn json(&self) -> Value {
        let mut fields: Map<String, Value> =
            self.below.iter().map(|(name, below)| (name.clone(), below.json())).collect();
        if self.is_in && !fields.is_empty() {
            fields.insert(".".to_owned(), Value::Object(Map::new()));
        }
        Value::Object(fields)
    }

    /// The field itself.
    pub(super) fn one() -> Self {
        Self { is_in: true, below: BTreeMap::new() }
    }

    /// There is nothing in it.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        !self.is_in && self.below.values().all(Self::is_empty)
    }

    pub(super) fn put(&mut self, name: String, below: Self) {
        if !below.is_empty() {
            self.below.insert(name, below);
        }
    }

    /// What is in either.
    #[must_use]
    pub fn with(mut self, other: &Self) -> Self {
        self.is_in |= other.is_in;
        for (name, theirs) in &other.below {
            let own = self.below.remove(name).unwrap_or_default();
            self.put(name.clone(), own.with(theirs));
        }
        self
    }

    /// What is in this one alone.
    #[must_use]
    pub fn without(&self, other: &Self) -> Self {
        let mut left = Self { is_in: self.is_in && !other.is_in, below: BTreeMap::new() };
        for (name, own) in &self.below {
            left.put(
                name.clone(),
                other.below.get(name).map_or_else(|| own.clone(), |theirs| own.without(theirs)),
            );
        }
        left
    }

    /// What is in both.
    #[must_use]
    pub fn shared(&self, other: &Self) -> Self {
        let mut shared = Self { is_in: self.is_in && other.is_in, below: BTreeMap::new() };
        for (name, own) in &self.below {
            if let Some(theirs) = other.below.get(name) {
                shared.put(name.clone(), own.shared(theirs));
            }
        }
        shared
    }

    /// Its fields as people write them: `.data.a`, `.spec.containers[name="a"].image`.
    #[must_use]
    pub fn paths(&self) -> Vec<String> {
        let mut paths = Vec::new();
        self.add_paths("", &mut paths);
        paths
    }

    fn add_paths(&self, way: &str, paths: &mut Vec<String>) {
        if self.is_in {
            paths.push(way.to_owned());
        }
        for (name, below) in &self.below {
            below.add_paths(&format!("{way}{}", part(name)), paths);
        }
    }
}

fn part(name: &str) -> String {
    let (kind, rest) = name.split_once(':').unwrap_or(("", name));
    let value: Value = serde_json::from_str(rest).unwrap_or_default();
    match (kind, value) {
        ("k", Value::Object(keys)) => {
            let keys: Vec<String> =
                keys.iter().map(|(key, value)| format!("{key}={value}")).collect();
            format!("[{}]", keys.join(","))
        }
        ("v", value) => format!("[={value}]"),
        _ => format!(".{rest}"),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn sets_are_read_compared_and_written() {
        let text = json!({"f:data": {".": {}, "f:a": {}}, "f:list": {"k:{\"name\":\"x\"}": {"f:image": {}}}});
        let all = Fields::parse(&text);
        assert_eq!(all.json(), text);
        assert_eq!(all.paths(), [".data", ".data.a", ".list[name=\"x\"].image"]);
        let part = Fields::parse(&json!({"f:data": {"f:a": {}, "f:b": {}}}));
        assert_eq!(all.shared(&part).paths(), [".data.a"]);
        assert_eq!(part.without(&all).paths(), [".data.b"]);
        assert_eq!(all.without(&all), Fields::default());
        assert_eq!(part.clone().with(&all).paths().len(), 4);
    }
}

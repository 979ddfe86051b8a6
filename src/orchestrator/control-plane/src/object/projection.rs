//! Parses selected paths of a JSON document and skips the rest without allocating.
//!
//! Every write is decoded by every member, and most of an object (managed fields, environment,
//! data) is irrelevant to its summary.

use std::fmt;

use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

/// A set of dotted paths. A path passes through arrays, and selects the whole value at its end.
#[derive(Debug, Default)]
pub(super) struct Projection {
    is_whole: bool,
    fields: Vec<(String, Self)>,
}

impl Projection {
    pub(super) fn new<'a>(paths: impl IntoIterator<Item = &'a str>) -> Self {
        let mut root = Self::default();
        for path in paths {
            let mut node = &mut root;
            for name in path.split('.') {
                let found = node.fields.iter().position(|(existing, _)| existing == name);
                let index = found.unwrap_or_else(|| {
                    node.fields.push((name.to_owned(), Self::default()));
                    node.fields.len() - 1
                });
                node = &mut node.fields[index].1;
            }
            node.is_whole = true;
        }
        root
    }

    /// Returns the selected parts of `json`, or `None` if it is malformed.
    pub(super) fn parse(&self, json: &[u8]) -> Option<Value> {
        let mut deserializer = serde_json::Deserializer::from_slice(json);
        let value = self.deserialize(&mut deserializer).ok()?;
        deserializer.end().ok().map(|()| value)
    }
}

impl<'de> DeserializeSeed<'de> for &Projection {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        if self.is_whole {
            serde::Deserialize::deserialize(deserializer)
        } else {
            deserializer.deserialize_any(self)
        }
    }
}

/// Defines visitor methods that turn a scalar into null, since it has none of the selected fields.
macro_rules! skip_scalars {
    ($($method:ident($($scalar:ty)?)),*) => {
        $(fn $method<E>(self $(, _: $scalar)?) -> Result<Value, E> { Ok(Value::Null) })*
    };
}

impl<'de> Visitor<'de> for &Projection {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any JSON value")
    }

    skip_scalars!(visit_unit(), visit_bool(bool), visit_str(&str));
    skip_scalars!(visit_i64(i64), visit_u64(u64), visit_f64(f64));

    fn visit_seq<A: SeqAccess<'de>>(self, mut access: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = access.next_element_seed(self)? {
            items.push(item);
        }
        Ok(items.into())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut access: A) -> Result<Value, A::Error> {
        let mut map = Map::new();
        while let Some(selected) = access.next_key_seed(FieldName(self))? {
            if let Some((name, projection)) = selected {
                map.insert(name.clone(), access.next_value_seed(projection)?);
            } else {
                access.next_value::<IgnoredAny>()?;
            }
        }
        Ok(map.into())
    }
}

/// Looks up a field name in a projection without copying it.
struct FieldName<'a>(&'a Projection);

impl<'de, 'a> DeserializeSeed<'de> for FieldName<'a> {
    type Value = Option<&'a (String, Projection)>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl<'a> Visitor<'_> for FieldName<'a> {
    type Value = Option<&'a (String, Projection)>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a field name")
    }

    fn visit_str<E>(self, name: &str) -> Result<Self::Value, E> {
        Ok(self.0.fields.iter().find(|(selected, _)| selected == name))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn keeps_only_the_selected_paths() {
        let projection = Projection::new(["a.b", "list.x", "whole", "whole.part", "scalar.y"]);
        let document = json!({
            "a": { "b": { "c": 1 }, "d": 2 }, "list": [{ "x": 1, "y": 2 }, { "y": 3 }],
            "whole": { "part": 1, "rest": 2 }, "scalar": "text", "other": [[{}]],
        });
        let expected = json!({
            "a": { "b": { "c": 1 } }, "list": [{ "x": 1 }, {}],
            "whole": { "part": 1, "rest": 2 }, "scalar": null,
        });
        assert_eq!(projection.parse(document.to_string().as_bytes()), Some(expected));
        assert_eq!(projection.parse(b"{\"other\": [}"), None);
        assert_eq!(projection.parse(b"{} {}"), None);
    }
}

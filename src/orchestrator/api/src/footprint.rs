//! Estimates the memory of an object's typed form from its JSON, without building that form.
//!
//! The size of the text says little: `{}` in a list becomes a struct of up to several KiB. The
//! estimate follows the layout of the `k8s-openapi` types, which the schemas describe, and rounds
//! up. A value without a schema counts as a [`serde_json::Value`].

use std::{fmt, sync::LazyLock};

use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};

use crate::schema::{FieldType, Schema};

/// Size of a `String`, `Vec` or time, also in an `Option`.
const STRING_BYTES: usize = 24;
/// Size of a JSON value, a map or a union, also in an `Option`.
const VALUE_BYTES: usize = 32;
/// What the allocator adds to a string.
const ALLOCATION_BYTES: usize = 16;
/// A `Vec` starts with four items, unless they exceed 1 KiB.
const FIRST_ITEMS: usize = 4;
/// A node of a `BTreeMap` has room for 11 entries. Sorted insertion leaves 6 in it.
const NODE_CAPACITY: usize = 11;
const NODE_ENTRIES: usize = 6;
const NODE_HEADER_BYTES: usize = 32;

/// Returns an upper estimate of the bytes that the typed form of `json` takes, without the text of
/// its strings, which the length of `json` bounds, and without the contents of managed fields.
///
/// `schema` is `None` for a custom resource. Invalid JSON has no typed form, and counts as zero.
/// Cost: one pass over `json`.
#[must_use]
pub fn structure_bytes(schema: Option<&Schema>, json: &[u8]) -> usize {
    let (shape, inline) = match schema {
        Some(schema) => (Shape::Struct(schema), struct_bytes(schema)),
        None => (Shape::Custom, VALUE_BYTES),
    };
    shape
        .deserialize(&mut serde_json::Deserializer::from_slice(json))
        .map_or(0, |heap| inline + heap)
}

/// Returns whether a field has the type of its own struct, and is therefore boxed.
fn is_boxed(parent: &Schema, field_type: FieldType) -> bool {
    matches!(field_type, FieldType::Object(index) if Schema::by_index(index).name == parent.name)
}

fn struct_bytes(schema: &Schema) -> usize {
    let field_bytes = |field_type| match field_type {
        _ if is_boxed(schema, field_type) => size_of::<usize>(),
        FieldType::Object(index) => struct_bytes(Schema::by_index(index)),
        other => inline_bytes(other),
    };
    // One more word covers the tag of an `Option`.
    schema.fields.iter().map(|field| field_bytes(field.field_type)).sum::<usize>() + 8
}

/// Returns the bytes that a value takes within its struct, list or map.
fn inline_bytes(field_type: FieldType) -> usize {
    static STRUCTS: LazyLock<Vec<usize>> =
        LazyLock::new(|| Schema::builtin().iter().map(struct_bytes).collect());
    match field_type {
        FieldType::Boolean | FieldType::Integer { bits: 32 } => 8,
        FieldType::Integer { .. } | FieldType::Number => 16,
        FieldType::IntOrString | FieldType::Any | FieldType::FieldsV1 | FieldType::Map(_) => {
            VALUE_BYTES
        }
        FieldType::Object(index) => STRUCTS[index],
        _ => STRING_BYTES,
    }
}

/// What a value is decoded into. As a visitor, it returns the heap bytes of the value.
#[derive(Clone, Copy)]
enum Shape<'a> {
    Struct(&'a Schema),
    /// The root of a custom resource, of which only `metadata` has a known type.
    Custom,
    Other(FieldType),
}

impl Shape<'_> {
    fn of(field_type: FieldType) -> Self {
        match field_type {
            FieldType::Object(index) => Self::Struct(Schema::by_index(index)),
            other => Self::Other(other),
        }
    }

    /// Returns the type of the items of a list or map.
    fn item_type(self) -> FieldType {
        match self {
            Self::Other(FieldType::List(item) | FieldType::Map(item)) => *item,
            _ => FieldType::Any,
        }
    }
}

impl<'de> DeserializeSeed<'de> for Shape<'_> {
    type Value = usize;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<usize, D::Error> {
        match self {
            Self::Other(FieldType::FieldsV1) => {
                deserializer.deserialize_ignored_any(IgnoredAny).map(|_| 0)
            }
            _ => deserializer.deserialize_any(self),
        }
    }
}

impl<'de> Visitor<'de> for Shape<'_> {
    type Value = usize;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any JSON value")
    }

    fn visit_unit<E>(self) -> Result<usize, E> {
        Ok(0)
    }

    fn visit_bool<E>(self, _: bool) -> Result<usize, E> {
        Ok(0)
    }

    fn visit_i64<E>(self, _: i64) -> Result<usize, E> {
        Ok(0)
    }

    fn visit_u64<E>(self, _: u64) -> Result<usize, E> {
        Ok(0)
    }

    fn visit_f64<E>(self, _: f64) -> Result<usize, E> {
        Ok(0)
    }

    fn visit_str<E>(self, _: &str) -> Result<usize, E> {
        Ok(ALLOCATION_BYTES)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<usize, A::Error> {
        let (item_type, mut count, mut heap) = (self.item_type(), 0_usize, 0);
        while let Some(bytes) = items.next_element_seed(Self::of(item_type))? {
            (count, heap) = (count + 1, heap + bytes);
        }
        let item = inline_bytes(item_type);
        let first = FIRST_ITEMS * item.min(1024);
        Ok(if count == 0 { 0 } else { heap + first.max(count.next_power_of_two() * item) })
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<usize, A::Error> {
        let (mut count, mut heap) = (0, 0);
        while let Some((shape, key_bytes)) = entries.next_key_seed(Key(self))? {
            (count, heap) = (count + 1, heap + key_bytes + entries.next_value_seed(shape)?);
        }
        if count == 0 || matches!(self, Self::Struct(_)) {
            return Ok(heap);
        }
        let entry = STRING_BYTES + inline_bytes(self.item_type());
        Ok(heap + (1 + count / NODE_ENTRIES) * (NODE_HEADER_BYTES + NODE_CAPACITY * entry))
    }
}

/// Reads a key of an object of this shape. Returns the shape of its value, and the heap bytes of the
/// key or of the value's box.
struct Key<'a>(Shape<'a>);

impl<'de, 'a> DeserializeSeed<'de> for Key<'a> {
    type Value = (Shape<'a>, usize);

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl<'a> Visitor<'_> for Key<'a> {
    type Value = (Shape<'a>, usize);

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a key")
    }

    fn visit_str<E>(self, key: &str) -> Result<Self::Value, E> {
        Ok(match self.0 {
            Shape::Struct(schema) => {
                let field_type = schema.field(key).map_or(FieldType::Any, |field| field.field_type);
                let boxed = if is_boxed(schema, field_type) { inline_bytes(field_type) } else { 0 };
                (Shape::of(field_type), boxed)
            }
            Shape::Custom if key == "metadata" => {
                (Shape::Struct(Schema::object_meta()), struct_bytes(Schema::object_meta()))
            }
            other => (Shape::of(other.item_type()), ALLOCATION_BYTES),
        })
    }
}

#[cfg(test)]
mod tests {
    use k8s_openapi::{
        api::{
            apps::v1 as apps, core::v1 as core, discovery::v1 as discovery,
            networking::v1 as networking,
        },
        apiextensions_apiserver::pkg::apis::apiextensions::v1::JSONSchemaProps,
    };
    use serde_json::{Value, json};

    use super::*;

    fn estimate(type_name: &str, value: &Value) -> usize {
        structure_bytes(Schema::by_name(type_name), value.to_string().as_bytes())
    }

    #[test]
    fn struct_sizes_are_close_upper_bounds() {
        for (name, actual) in [
            ("core.v1.Pod", size_of::<core::Pod>()),
            ("core.v1.Container", size_of::<core::Container>()),
            ("core.v1.ContainerStatus", size_of::<core::ContainerStatus>()),
            ("core.v1.EnvVar", size_of::<core::EnvVar>()),
            ("core.v1.Volume", size_of::<core::Volume>()),
            ("core.v1.VolumeProjection", size_of::<core::VolumeProjection>()),
            ("core.v1.ServicePort", size_of::<core::ServicePort>()),
            ("apps.v1.StatefulSet", size_of::<apps::StatefulSet>()),
            ("discovery.v1.Endpoint", size_of::<discovery::Endpoint>()),
            ("networking.v1.NetworkPolicyPeer", size_of::<networking::NetworkPolicyPeer>()),
            ("apiextensions.v1.JSONSchemaProps", size_of::<JSONSchemaProps>()),
        ] {
            let estimated = estimate(name, &json!({}));
            assert!((actual..actual * 3 / 2).contains(&estimated), "{name}: {estimated}, {actual}");
        }
    }

    #[test]
    fn every_list_item_counts_however_short_it_is() {
        let sources = json!({ "sources": vec![json!({}); 1000] });
        let actual = 1000 * size_of::<core::VolumeProjection>();
        assert!(estimate("core.v1.ProjectedVolumeSource", &sources) > actual);
        let arguments = json!({ "args": vec![""; 1000] });
        assert!(estimate("core.v1.Container", &arguments) > 1000 * size_of::<String>());
        for item in [json!({}), json!([]), json!(""), json!(0), json!(null)] {
            let custom = json!({ "spec": vec![item; 1000] }).to_string();
            assert!(structure_bytes(None, custom.as_bytes()) > 1000 * size_of::<Value>());
        }
    }
}

//! How server-side apply divides a value into separately owned parts, for any kind of schema.

use std::collections::HashSet;

use serde_json::{Map, Value};

use super::fields::{describe, item_key};
use crate::schema::{
    Additional, Field, FieldType, JsonType, ListType, Node, Schema, Unset, abbreviate,
};

/// The schema at one position in an object.
#[derive(Clone, Copy, Debug)]
pub(super) enum Type<'a> {
    Struct(&'a Schema),
    /// Any other built-in type, with the field that has it.
    BuiltIn(FieldType, Option<&'static Field>),
    Custom(&'a Node),
    /// A value without a schema. Its objects are granular and its lists atomic.
    Deduced,
}

/// A separately owned part of a value.
pub(super) struct Child<'v, 's> {
    /// The `FieldsV1` key.
    pub(super) key: String,
    pub(super) value: &'v Value,
    pub(super) value_type: Type<'s>,
    /// Whether this is a field named in the schema, as opposed to a map entry or list item.
    pub(super) is_declared: bool,
}

impl<'a> Type<'a> {
    pub(super) fn root(schema: &'a Schema) -> Self {
        schema.custom_root().map_or(Self::Struct(schema), Self::Custom)
    }

    fn built_in(field_type: FieldType, field: Option<&'static Field>) -> Self {
        match field_type {
            FieldType::Object(index) if !field.is_some_and(|field| field.is_atomic) => {
                Self::Struct(Schema::by_index(index))
            }
            _ => Self::BuiltIn(field_type, field),
        }
    }

    /// Returns the type of a field or map entry, and whether the schema names it.
    pub(super) fn field(self, name: &str) -> Option<(Self, bool)> {
        match self {
            Self::Struct(schema) => {
                let field = schema.field(name)?;
                // The one granular field of an atomic type, so that binding can add the UID.
                if (schema.name, name) == ("core.v1.PersistentVolumeSpec", "claimRef") {
                    return Some((Self::BuiltIn(field.field_type, Some(field)), true));
                }
                Some((Self::built_in(field.field_type, Some(field)), true))
            }
            Self::BuiltIn(FieldType::Object(index), _) => {
                Self::Struct(Schema::by_index(index)).field(name)
            }
            Self::BuiltIn(FieldType::Map(inner), _) => Some((Self::built_in(*inner, None), false)),
            Self::Custom(node) if node.is_resource_field(name) => Some(match name {
                "metadata" => (Self::Struct(Schema::object_meta()), true),
                _ => (Self::BuiltIn(FieldType::String, None), true),
            }),
            Self::Custom(node) => match (node.property(name), &node.additional) {
                (Some(property), _) => Some((Self::Custom(property), true)),
                (_, Additional::Schema(values)) => Some((Self::Custom(values), false)),
                (_, Additional::Forbidden) => None,
                (_, Additional::Allowed) => Some((Self::Deduced, false)),
                (_, Additional::Unspecified) => (node.preserves_unknown_fields
                    || node.properties.is_empty())
                .then_some((Self::Deduced, false)),
            },
            Self::BuiltIn(..) | Self::Deduced => Some((Self::Deduced, false)),
        }
    }

    pub(super) fn item(self) -> Self {
        match self {
            Self::BuiltIn(FieldType::List(inner), _) => Self::built_in(*inner, None),
            Self::Custom(node) => node.items.as_deref().map_or(Self::Deduced, Self::Custom),
            _ => Self::Deduced,
        }
    }

    /// Returns whether the fields of an object of this type are owned separately.
    pub(super) fn is_granular_map(self) -> bool {
        match self {
            Self::Struct(schema) => !schema.is_atomic,
            Self::BuiltIn(FieldType::Map(_) | FieldType::Object(_), field) => {
                !field.is_some_and(|field| field.is_atomic)
            }
            Self::BuiltIn(..) => false,
            Self::Custom(node) => {
                !node.is_atomic_map && matches!(node.json_type, None | Some(JsonType::Object))
            }
            Self::Deduced => true,
        }
    }

    /// Returns whether the items of a list of this type are owned separately.
    pub(super) fn is_granular_list(self) -> bool {
        match self {
            Self::BuiltIn(_, Some(field)) => field.is_set || !field.map_keys.is_empty(),
            Self::Custom(node) => node.list_type != ListType::Atomic,
            _ => false,
        }
    }

    /// Returns the fields that identify a list item. Empty for a set.
    fn list_keys(self) -> Vec<&'a str> {
        match self {
            Self::BuiltIn(_, Some(field)) => field.map_keys.to_vec(),
            Self::Custom(Node { list_type: ListType::Map(keys), .. }) => {
                keys.iter().map(String::as_str).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Returns the value of a list key that an item of this type omits.
    fn key_default(self, name: &str) -> Option<Value> {
        match self {
            Self::Custom(node) => node.property(name)?.default_value().cloned(),
            Self::Struct(_) if name == "protocol" => Some("TCP".into()),
            Self::Struct(schema) => {
                let is_defaulted = |field: &&Field| {
                    field.unset == Unset::Zero || schema.go_name() == "LocalObjectReference"
                };
                match schema.field(name).filter(is_defaulted)?.field_type {
                    FieldType::Integer { .. } => Some(0.into()),
                    _ => Some("".into()),
                }
            }
            _ => None,
        }
    }

    /// Returns the `FieldsV1` key of an item of this list.
    pub(super) fn item_key(self, item: &Value) -> String {
        let names = self.list_keys();
        if names.is_empty() {
            return item_key('v', item);
        }
        let key = |name: &&str| {
            let value = item.get(*name).cloned().or_else(|| self.item().key_default(name))?;
            Some(((*name).to_owned(), value))
        };
        item_key('k', &Value::Object(names.iter().filter_map(key).collect::<Map<_, _>>()))
    }

    /// Returns the separately owned parts of a value, or `None` if it is owned as a whole.
    pub(super) fn children(self, value: &Value) -> Option<Vec<Child<'_, 'a>>> {
        match value {
            Value::Object(fields) if self.is_granular_map() => {
                let children = fields.iter().map(|(name, value)| {
                    let (value_type, is_declared) =
                        self.field(name).unwrap_or((Self::Deduced, false));
                    Child { key: format!("f:{name}"), value, value_type, is_declared }
                });
                Some(children.collect())
            }
            Value::Array(items) if self.is_granular_list() => {
                let value_type = self.item();
                let children = items.iter().map(|value| Child {
                    key: self.item_key(value),
                    value,
                    value_type,
                    is_declared: false,
                });
                Some(children.collect())
            }
            Value::Null if self.is_granular_map() || self.is_granular_list() => Some(Vec::new()),
            _ => None,
        }
    }

    /// Returns the JSON type that a value must have, or `None` if several are allowed.
    fn json_type(self) -> Option<JsonType> {
        match self {
            Self::Struct(_) => Some(JsonType::Object),
            Self::Custom(node) => node.json_type,
            Self::Deduced => None,
            Self::BuiltIn(field_type, _) => match field_type {
                FieldType::Object(_) | FieldType::Map(_) => Some(JsonType::Object),
                FieldType::List(_) => Some(JsonType::Array),
                FieldType::Integer { .. } | FieldType::Number => Some(JsonType::Number),
                FieldType::Boolean => Some(JsonType::Boolean),
                FieldType::String | FieldType::Bytes => Some(JsonType::String),
                _ => None,
            },
        }
    }

    /// Checks the structure of an applied configuration. The error has the path and the cause.
    pub(super) fn check(self, value: &Value) -> Result<(), String> {
        let expected = match (self.json_type(), value) {
            (None, _) | (_, Value::Null) => None,
            (Some(JsonType::Object), _) => (!value.is_object()).then_some("map"),
            (Some(JsonType::Array), _) => (!value.is_array()).then_some("list"),
            (Some(JsonType::String), _) => (!value.is_string()).then_some("string"),
            (Some(JsonType::Boolean), _) => (!value.is_boolean()).then_some("boolean"),
            (Some(_), _) => (!value.is_number()).then_some("numeric (int or float)"),
        };
        if let Some(expected) = expected {
            return Err(format!(": expected {expected}, got {}", abbreviate(&value.to_string())));
        }
        match value {
            Value::Object(fields) => fields.iter().try_for_each(|(name, value)| {
                let checked = match self.field(name) {
                    Some((field_type, _)) => field_type.check(value),
                    None => Err(": field not declared in schema".to_owned()),
                };
                checked.map_err(|error| format!(".{}{error}", abbreviate(name)))
            }),
            Value::Array(items) if self.is_granular_list() => self.check_granular_list(items),
            Value::Array(items) => items.iter().enumerate().try_for_each(|(index, item)| {
                self.item().check(item).map_err(|error| format!("[{index}]{error}"))
            }),
            _ => Ok(()),
        }
    }

    fn check_granular_list(self, items: &[Value]) -> Result<(), String> {
        let names = self.list_keys();
        let mut seen = HashSet::new();
        for (index, item) in items.iter().enumerate() {
            let key = self.item_key(item);
            if item.is_null() {
                return Err(format!(": element {index}: associative list has a null element"));
            }
            if key == "k:{}" {
                return Err(format!(
                    ": element {index}: associative list with keys has an element that omits all \
                     key fields {names:?}"
                ));
            }
            if seen.contains(&key) {
                return Err(format!(": duplicate entries for key {}", describe(&key)));
            }
            self.item().check(item).map_err(|error| format!("{}{error}", describe(&key)))?;
            seen.insert(key);
        }
        Ok(())
    }
}

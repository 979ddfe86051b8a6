//! The protobuf encoding of an OpenAPI v2 document, the only one that Go clients read.
//!
//! It holds what those clients use: types, descriptions, defaults and extensions, but no value
//! constraints. Source of the field numbers: `openapiv2/OpenAPIv2.proto` in google/gnostic-models.

use serde_json::Value;

use crate::meta::items;

/// Wire type of a length-delimited field.
const LENGTH_DELIMITED: usize = 2;

/// A protobuf message under construction.
#[derive(Default)]
struct Message(Vec<u8>);

impl Message {
    fn varint(&mut self, value: usize) {
        prost::encoding::encode_varint(value as u64, &mut self.0);
    }

    fn bytes(mut self, number: usize, bytes: &[u8]) -> Self {
        self.varint((number << 3) | LENGTH_DELIMITED);
        self.varint(bytes.len());
        self.0.extend_from_slice(bytes);
        self
    }

    fn message(self, number: usize, message: &Self) -> Self {
        self.bytes(number, &message.0)
    }

    /// Appends a string, or each string of a list. Other values are skipped.
    fn strings(self, number: usize, value: &Value) -> Self {
        match value {
            Value::String(text) => self.bytes(number, text.as_bytes()),
            Value::Array(items) => items.iter().fold(self, |this, item| this.strings(number, item)),
            _ => self,
        }
    }

    /// Appends `encode(value)` unless the value is null.
    fn optional(self, number: usize, value: &Value, encode: impl Fn(&Value) -> Self) -> Self {
        if value.is_null() { self } else { self.message(number, &encode(value)) }
    }

    /// Appends one `Named*` message for each entry whose key starts with `prefix`.
    fn named(self, number: usize, map: &Value, prefix: &str, encode: fn(&Value) -> Self) -> Self {
        let entries = map.as_object().into_iter().flatten();
        entries.filter(|(name, _)| name.starts_with(prefix)).fold(self, |this, (name, value)| {
            let entry = Self::default().bytes(1, name.as_bytes()).message(2, &encode(value));
            this.message(number, &entry)
        })
    }

    /// Returns a message whose only field is this one.
    fn wrap(&self, number: usize) -> Self {
        Self::default().message(number, self)
    }
}

/// Encodes a document of [`super::v2`] as an `openapi.v2.Document` message.
#[must_use]
pub fn encode_v2(document: &Value) -> Vec<u8> {
    let info = &document["info"];
    Message::default()
        .strings(1, &document["swagger"])
        .message(2, &Message::default().strings(1, &info["title"]).strings(2, &info["version"]))
        .message(8, &Message::default().named(2, &document["paths"], "", path_item))
        .message(9, &schemas(&document["definitions"]))
        .0
}

/// Encodes any value as YAML, of which JSON is a subset.
fn any(value: &Value) -> Message {
    Message::default().bytes(2, value.to_string().as_bytes())
}

fn path_item(item: &Value) -> Message {
    let methods = [(2, "get"), (3, "put"), (4, "post"), (5, "delete"), (8, "patch")];
    methods.iter().fold(Message::default(), |message, (number, method)| {
        message.optional(*number, &item[method], operation)
    })
}

fn operation(operation: &Value) -> Message {
    let mut message = Message::default().strings(7, &operation["consumes"]);
    for parameter in items(operation, "parameters").filter(|parameter| parameter["in"] == "query") {
        let query = Message::default()
            .strings(2, &parameter["in"])
            .strings(4, &parameter["name"])
            .strings(6, &parameter["type"]);
        // NonBodyParameter, Parameter, ParametersItem.
        message = message.message(8, &query.wrap(3).wrap(2).wrap(1));
    }
    let response = |value: &Value| Message::default().strings(1, &value["description"]).wrap(1);
    message
        .message(9, &Message::default().named(1, &operation["responses"], "", response))
        .named(13, operation, "x-", any)
}

fn schemas(map: &Value) -> Message {
    Message::default().named(1, map, "", schema)
}

fn schema(value: &Value) -> Message {
    let additional = Some(&value["additionalProperties"]).filter(|child| child.is_object());
    Message::default()
        .strings(1, &value["$ref"])
        .strings(2, &value["format"])
        .strings(4, &value["description"])
        .optional(5, &value["default"], any)
        .strings(19, &value["required"])
        .optional(21, additional.unwrap_or(&Value::Null), |child| schema(child).wrap(1))
        .optional(22, &value["type"], |name| Message::default().strings(1, name))
        .optional(23, &value["items"], |child| schema(child).wrap(1))
        .optional(25, &value["properties"], schemas)
        .named(31, value, "x-", any)
}

//! The Kubernetes protobuf encoding, which kubectl's typed commands send.
//!
//! A body is the prefix `k8s\0` followed by an envelope with the type (field 1) and the object
//! (field 2). Fields are looked up by number in the schema. Unknown numbers, sent by newer clients,
//! are skipped.

mod encode;

use base64::{Engine as _, engine::general_purpose::STANDARD};
pub use encode::{encode, encode_event, encode_list};
use serde_json::{Map, Value};

use crate::{
    decode::{self, DEPTH_MAX},
    resource_info::schema_name,
    schema::{FieldType, OBJECTS_MAX, Schema},
    time,
};

/// The media type of a protobuf body.
pub const MEDIA_TYPE: &str = "application/vnd.kubernetes.protobuf";
/// The prefix of every protobuf body.
pub const MAGIC: &[u8] = b"k8s\0";

/// An error decoding a protobuf body.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The body does not start with [`MAGIC`].
    #[error(
        "provided data does not appear to be a protobuf message, expected prefix [107 56 115 0]"
    )]
    BadMagic,
    /// A message is truncated or a field has the wrong wire type.
    #[error("malformed protobuf message")]
    Corrupt,
    /// The body has too many messages and embedded JSON objects.
    #[error("exceeded max of {OBJECTS_MAX} nested objects")]
    TooLarge,
    /// The kind is not served.
    #[error("no kind \"{kind}\" is registered for version \"{api_version}\"")]
    UnknownKind {
        /// The API version, such as `apps/v1`.
        api_version: String,
        /// The kind, such as `Deployment`.
        kind: String,
    },
}

/// A raw field value.
#[derive(Clone, Copy)]
enum WireValue<'a> {
    Number(u64),
    Bytes(&'a [u8]),
}

/// Reads the fields of a message sequentially.
struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    fn varint(&mut self) -> Option<u64> {
        prost::encoding::decode_varint(&mut self.0).ok()
    }

    fn take(&mut self, length: usize) -> Option<&'a [u8]> {
        let (bytes, rest) = self.0.split_at_checked(length)?;
        self.0 = rest;
        Some(bytes)
    }

    fn next(&mut self) -> Result<Option<(u32, WireValue<'a>)>, DecodeError> {
        if self.0.is_empty() {
            return Ok(None);
        }
        self.field().map(Some).ok_or(DecodeError::Corrupt)
    }

    fn field(&mut self) -> Option<(u32, WireValue<'a>)> {
        let key = self.varint()?;
        let number = u32::try_from(key >> 3).ok()?;
        let value = match key & 7 {
            0 => WireValue::Number(self.varint()?),
            1 => WireValue::Number(u64::from_le_bytes(self.take(8)?.try_into().ok()?)),
            2 => {
                let length = usize::try_from(self.varint()?).ok()?;
                WireValue::Bytes(self.take(length)?)
            }
            5 => WireValue::Number(u32::from_le_bytes(self.take(4)?.try_into().ok()?).into()),
            _ => return None,
        };
        Some((number, value))
    }
}

fn text(bytes: &[u8]) -> Result<&str, DecodeError> {
    std::str::from_utf8(bytes).map_err(|_| DecodeError::Corrupt)
}

/// Returns the last occurrence of a field by scanning the message.
fn find_field(message: &[u8], field_number: u32) -> Result<Option<WireValue<'_>>, DecodeError> {
    let mut reader = Reader(message);
    let mut found = None;
    while let Some((number, value)) = reader.next()? {
        if number == field_number {
            found = Some(value);
        }
    }
    Ok(found)
}

fn string_field(message: &[u8], field_number: u32) -> Result<String, DecodeError> {
    match find_field(message, field_number)? {
        Some(WireValue::Bytes(bytes)) => Ok(text(bytes)?.to_owned()),
        Some(WireValue::Number(_)) => Err(DecodeError::Corrupt),
        None => Ok(String::new()),
    }
}

/// Decodes an object to JSON, including `apiVersion` and `kind`.
///
/// # Errors
/// [`DecodeError`].
pub fn decode(body: &[u8]) -> Result<Value, DecodeError> {
    let envelope = body.strip_prefix(MAGIC).ok_or(DecodeError::BadMagic)?;
    let Some(WireValue::Bytes(type_meta)) = find_field(envelope, 1)? else {
        return Err(DecodeError::Corrupt);
    };
    let (api_version, kind) = (string_field(type_meta, 1)?, string_field(type_meta, 2)?);
    let object = match find_field(envelope, 2)? {
        Some(WireValue::Bytes(object)) => object,
        Some(WireValue::Number(_)) => return Err(DecodeError::Corrupt),
        None => &[],
    };
    let Some(schema) = find_schema(&api_version, &kind) else {
        return Err(DecodeError::UnknownKind { api_version, kind });
    };
    let mut fields = decode_message(object, schema, 0, 0, &mut 0)?;
    fields.insert("apiVersion".to_owned(), api_version.into());
    fields.insert("kind".to_owned(), kind.into());
    Ok(Value::Object(fields))
}

fn find_schema(api_version: &str, kind: &str) -> Option<&'static Schema> {
    let (group, version) = api_version.rsplit_once('/').unwrap_or(("", api_version));
    let group_schema = Schema::by_name(&schema_name(group, version, kind));
    // Options kinds are sent with the group of their target object.
    group_schema.or_else(|| {
        kind.ends_with("Options").then(|| Schema::by_name(&format!("meta.v1.{kind}")))?
    })
}

/// Decodes a message. `inline_number` is nonzero for an embedded message whose fields are inlined
/// in JSON.
fn decode_message(
    bytes: &[u8],
    schema: &'static Schema,
    inline_number: u32,
    depth: usize,
    messages: &mut usize,
) -> Result<Map<String, Value>, DecodeError> {
    if depth > DEPTH_MAX {
        return Err(DecodeError::Corrupt);
    }
    *messages += 1;
    if *messages > OBJECTS_MAX {
        return Err(DecodeError::TooLarge);
    }
    let mut fields = Map::new();
    let mut reader = Reader(bytes);
    while let Some((number, wire)) = reader.next()? {
        let is_match = |field: &&_| {
            let field: &crate::schema::Field = field;
            field.number == number && field.inline_number == inline_number && field.number != 0
        };
        let Some(field) = schema.fields.iter().find(is_match) else {
            let nested = inline_number.saturating_mul(256).saturating_add(number);
            let is_inlined = (1..256).contains(&number)
                && schema.fields.iter().any(|field| {
                    field.inline_number == nested || field.inline_number >> 8 == nested
                });
            if let (true, WireValue::Bytes(inner)) = (is_inlined, wire) {
                fields.extend(decode_message(inner, schema, nested, depth + 1, messages)?);
            }
            continue;
        };
        match field.field_type {
            FieldType::List(inner) => {
                let item = decode_value(wire, *inner, depth, messages)?;
                let list = fields.entry(field.name).or_insert_with(|| Value::Array(Vec::new()));
                if let (Value::Array(items), Some(item)) = (list, item) {
                    items.push(item);
                }
            }
            FieldType::Map(inner) => {
                let WireValue::Bytes(entry) = wire else { return Err(DecodeError::Corrupt) };
                let name = string_field(entry, 1)?;
                let wire = find_field(entry, 2)?.unwrap_or(WireValue::Bytes(&[]));
                let item =
                    decode_value(wire, *inner, depth, messages)?.unwrap_or_else(|| "".into());
                let map = fields.entry(field.name).or_insert_with(|| Value::Object(Map::new()));
                if let Value::Object(entries) = map {
                    entries.insert(name, item);
                }
            }
            _ if schema.holds_subschema(field) => {
                let WireValue::Bytes(union) = wire else { return Err(DecodeError::Corrupt) };
                let schema_number = if field.name == "items" { 1 } else { 2 };
                let value = match (find_field(union, schema_number)?, find_field(union, 1)?) {
                    (Some(WireValue::Bytes(inner)), _) => {
                        decode_message(inner, schema, 0, depth + 1, messages)?.into()
                    }
                    (_, Some(WireValue::Number(allows))) => (allows != 0).into(),
                    _ => Value::Array(Vec::new()),
                };
                fields.insert(field.name.to_owned(), value);
            }
            field_type => {
                if let Some(value) = decode_value(wire, field_type, depth, messages)? {
                    fields.insert(field.name.to_owned(), value);
                }
            }
        }
    }
    Ok(fields)
}

/// Decodes one value. Returns `None` for an unset timestamp.
fn decode_value(
    wire: WireValue<'_>,
    field_type: FieldType,
    depth: usize,
    messages: &mut usize,
) -> Result<Option<Value>, DecodeError> {
    Ok(Some(match (field_type, wire) {
        (FieldType::Integer { .. }, WireValue::Number(number)) => number.cast_signed().into(),
        (FieldType::Boolean, WireValue::Number(number)) => (number != 0).into(),
        (FieldType::Number, WireValue::Number(number)) => f64::from_bits(number).into(),
        (FieldType::String, WireValue::Bytes(bytes)) => text(bytes)?.into(),
        (FieldType::Bytes, WireValue::Bytes(bytes)) => STANDARD.encode(bytes).into(),
        (FieldType::Quantity, WireValue::Bytes(bytes)) => string_field(bytes, 1)?.into(),
        (FieldType::Time | FieldType::MicroTime, WireValue::Bytes(bytes)) => {
            if bytes.is_empty() {
                return Ok(None);
            }
            let number = |field_number| match find_field(bytes, field_number) {
                Ok(Some(WireValue::Number(number))) => Ok(number.cast_signed()),
                Ok(None) => Ok(0),
                _ => Err(DecodeError::Corrupt),
            };
            let (seconds, nanos) = (number(1)?, number(2)?);
            match field_type {
                FieldType::Time => time::format(seconds).into(),
                _ => {
                    let micros = seconds.saturating_mul(1_000_000).saturating_add(nanos / 1000);
                    time::format_micro(micros).into()
                }
            }
        }
        (FieldType::IntOrString, WireValue::Bytes(bytes)) => match find_field(bytes, 1)? {
            Some(WireValue::Number(1)) => string_field(bytes, 3)?.into(),
            _ => match find_field(bytes, 2)? {
                Some(WireValue::Number(number)) => number.cast_signed().into(),
                _ => 0.into(),
            },
        },
        (FieldType::Any | FieldType::FieldsV1, WireValue::Bytes(bytes)) => {
            match find_field(bytes, 1)? {
                Some(WireValue::Bytes(raw)) => match decode::embedded_json(raw, messages) {
                    Ok((value, _)) => value,
                    Err(_) if *messages > OBJECTS_MAX => return Err(DecodeError::TooLarge),
                    Err(_) => return Err(DecodeError::Corrupt),
                },
                _ => return Ok(None),
            }
        }
        (FieldType::Object(index), WireValue::Bytes(bytes)) => {
            Value::Object(decode_message(bytes, Schema::by_index(index), 0, depth + 1, messages)?)
        }
        // Lists only reach here as map values, which wrap their items in a message.
        (FieldType::List(inner), WireValue::Bytes(bytes)) => {
            let mut reader = Reader(bytes);
            let mut items = Vec::new();
            while let Some((_, wire)) = reader.next()? {
                items.extend(decode_value(wire, *inner, depth + 1, messages)?);
            }
            Value::Array(items)
        }
        _ => return Err(DecodeError::Corrupt),
    }))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Encodes a length-delimited field.
    fn field(number: u8, bytes: &[u8]) -> Vec<u8> {
        let mut encoded = vec![number << 3 | 2, u8::try_from(bytes.len()).unwrap()];
        encoded.extend_from_slice(bytes);
        encoded
    }

    fn body(api_version: &str, kind: &str, object: &[u8]) -> Vec<u8> {
        let type_meta = [field(1, api_version.as_bytes()), field(2, kind.as_bytes())].concat();
        [MAGIC.to_vec(), field(1, &type_meta), field(2, object)].concat()
    }

    #[test]
    fn decodes_config_map_and_secret() {
        let metadata = field(1, &[field(1, b"a"), field(8, b"")].concat());
        let entry = field(2, &[field(1, b"k"), field(2, b"v")].concat());
        let map = decode(&body("v1", "ConfigMap", &[metadata.clone(), entry.clone()].concat()));
        let want = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}, "data": {"k": "v"}});
        assert_eq!(map, Ok(want));
        let secret = decode(&body("v1", "Secret", &[metadata, entry].concat())).unwrap();
        assert_eq!(secret["data"]["k"], "dg==", "bytes are base64");
    }

    #[test]
    fn decodes_inlined_fields() {
        let source = field(2, &field(2, b""));
        let volume = field(1, &[field(1, b"tmp"), source].concat());
        let pod = decode(&body("v1", "Pod", &field(2, &volume))).unwrap();
        assert_eq!(pod["spec"]["volumes"][0], json!({"name": "tmp", "emptyDir": {}}));
    }

    #[test]
    fn rejects_malformed_bodies() {
        assert_eq!(decode(b"{}"), Err(DecodeError::BadMagic));
        assert_eq!(decode(b"k8s\0\x0a\x7f"), Err(DecodeError::Corrupt));
        let unknown = decode(&body("v1", "Nothing", b""));
        assert!(matches!(unknown, Err(DecodeError::UnknownKind { .. })));
    }

    #[test]
    fn limits_the_number_of_messages() {
        let subsets = field(2, b"").repeat(OBJECTS_MAX);
        let schema = Schema::by_name("core.v1.Endpoints").unwrap();
        assert_eq!(decode_message(&subsets, schema, 0, 0, &mut 0), Err(DecodeError::TooLarge));
    }

    #[test]
    fn embedded_json_counts_toward_the_limit() {
        let raw = field(1, br#"{"f:a":{}}"#);
        let mut messages = OBJECTS_MAX - 1;
        for expected in [Ok(Some(json!({"f:a": {}}))), Err(DecodeError::TooLarge)] {
            let wire = WireValue::Bytes(&raw);
            assert_eq!(decode_value(wire, FieldType::FieldsV1, 0, &mut messages), expected);
        }
    }

    #[test]
    fn decodes_nested_custom_resource_schemas() {
        let schema = Schema::by_name("apiextensions.v1.JSONSchemaProps").unwrap();
        let union = field(1, &field(5, b"string"));
        let items = [&[0xc2, 1, u8::try_from(union.len()).unwrap()], &union[..]].concat();
        let decoded = decode_message(&items, schema, 0, 0, &mut 0).unwrap();
        assert_eq!(decoded["items"], json!({"type": "string"}));
    }
}

//! Decodes JSON bodies: detects unknown fields and type errors, and applies Go's `omitempty` rules.
//!
//! Normalization is idempotent, because clients compare what they wrote with what they read back.

use std::fmt::{self, Write as _};

use serde::{
    Deserialize,
    de::{DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor},
};
use serde_json::{Map, Value};

use crate::{
    quantity::Quantity,
    schema::{Field, FieldType, Schema},
};

/// Maximum nesting depth of a body.
const DEPTH_MAX: usize = 100;
/// Maximum number of unknown or duplicate fields to report.
const WARNINGS_MAX: usize = 100;

/// An error decoding a JSON body.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The body is not valid JSON.
    #[error("{0}")]
    Syntax(String),
    /// A string has an invalid format, e.g. a malformed quantity.
    #[error("{0}")]
    InvalidValue(String),
    /// A type mismatch in a value with a custom unmarshaler.
    #[error("json: cannot unmarshal {found} into Go value of type {expected}")]
    Value {
        /// The JSON type found.
        found: &'static str,
        /// The expected Go type.
        expected: &'static str,
    },
    /// A type mismatch in a struct field. Uses Go's message, which clients display.
    #[error(
        "json: cannot unmarshal {found} into Go struct field {owner}.{path} of type {expected}"
    )]
    Type {
        /// The JSON type found.
        found: String,
        /// The type that contains the field.
        owner: &'static str,
        /// Path of the field from the object root.
        path: String,
        /// The expected Go type.
        expected: String,
    },
}

impl DecodeError {
    /// Returns the message for a strategic merge patch, where Kubernetes converts already decoded
    /// values.
    #[must_use]
    pub fn to_patch_message(&self) -> String {
        let Self::Type { found, expected, .. } = self else { return self.to_string() };
        let found = match found.as_str() {
            "array" => "slice",
            "object" => "map",
            number if number.starts_with("number") => "int64",
            other => other,
        };
        match expected.as_str() {
            "string" if found == "int64" => "cannot convert int64 to string".to_owned(),
            list if list.starts_with("[]") => format!("cannot restore slice from {found}"),
            map if map.starts_with("map[") => format!("cannot restore map from {found}"),
            structure if structure.contains('.') => format!("cannot restore struct from: {found}"),
            other => format!("unrecognized type: {other}"),
        }
    }
}

/// Non-fatal problems in a body: unknown and duplicate fields.
pub type FieldWarnings = Vec<String>;

/// Parses JSON and reports duplicate fields. The last occurrence wins.
///
/// # Errors
/// [`DecodeError::Syntax`].
pub fn json(body: &[u8]) -> Result<(Value, FieldWarnings), DecodeError> {
    let mut duplicates = Vec::new();
    let mut reader = serde_json::Deserializer::from_slice(body);
    let seed = ValueSeed { duplicates: &mut duplicates, path: String::new(), depth: 0 };
    let syntax_error = |error: serde_json::Error| DecodeError::Syntax(error.to_string());
    let value = seed.deserialize(&mut reader).map_err(syntax_error)?;
    reader.end().map_err(syntax_error)?;
    Ok((value, duplicates))
}

struct ValueSeed<'a> {
    duplicates: &'a mut FieldWarnings,
    path: String,
    depth: usize,
}

impl<'de> DeserializeSeed<'de> for ValueSeed<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, reader: D) -> Result<Value, D::Error> {
        reader.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for ValueSeed<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    fn visit_bool<E>(self, value: bool) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_i64<E>(self, value: i64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_u64<E>(self, value: u64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_str<E>(self, value: &str) -> Result<Value, E> {
        Ok(value.into())
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        let mut list = Vec::new();
        loop {
            let path = format!("{}[{}]", self.path, list.len());
            let next = ValueSeed { duplicates: self.duplicates, path, depth: self.depth + 1 };
            match items.next_element_seed(next)? {
                Some(item) => list.push(item),
                None => return Ok(Value::Array(list)),
            }
        }
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Value, A::Error> {
        if self.depth > DEPTH_MAX {
            return Err(serde::de::Error::custom("exceeded max depth"));
        }
        let mut map = Map::new();
        while let Some(key) = entries.next_key::<Key>()? {
            let path = join(&self.path, &key.0);
            if map.contains_key(&key.0) && self.duplicates.len() < WARNINGS_MAX {
                self.duplicates.push(format!("duplicate field \"{path}\""));
            }
            let next = ValueSeed { duplicates: self.duplicates, path, depth: self.depth + 1 };
            map.insert(key.0, entries.next_value_seed(next)?);
        }
        Ok(Value::Object(map))
    }
}

#[derive(Deserialize)]
struct Key(String);

fn join(path: &str, field: &str) -> String {
    if path.is_empty() { field.to_owned() } else { format!("{path}.{field}") }
}

/// Normalizes an object to the form Go would serialize, dropping unknown fields, nulls and
/// `omitempty` zero values. Returns the unknown fields.
///
/// # Errors
/// [`DecodeError::Type`] for the first value with the wrong type.
pub fn normalize(
    object: &mut Value,
    schema: &'static Schema,
) -> Result<FieldWarnings, DecodeError> {
    let mut unknown = Vec::new();
    let mut path = String::new();
    let Value::Object(fields) = object else {
        return Err(DecodeError::Syntax("request body is not a JSON object".to_owned()));
    };
    normalize_fields(fields, schema, &mut path, &mut unknown)?;
    Ok(unknown)
}

fn normalize_fields(
    fields: &mut Map<String, Value>,
    schema: &'static Schema,
    path: &mut String,
    unknown: &mut FieldWarnings,
) -> Result<(), DecodeError> {
    let mut dropped = Vec::new();
    let length = path.len();
    for (name, value) in fields.iter_mut() {
        path.truncate(length);
        if length > 0 {
            path.push('.');
        }
        path.push_str(name);
        let Some(field) = schema.field(name) else {
            if unknown.len() < WARNINGS_MAX {
                unknown.push(format!("unknown field \"{path}\""));
            }
            dropped.push(name.clone());
            continue;
        };
        if value.is_null() {
            dropped.push(name.clone());
            continue;
        }
        normalize_value(value, field.field_type, schema, path, unknown)?;
        if field.omit_empty && is_zero(value, field) {
            dropped.push(name.clone());
        }
    }
    path.truncate(length);
    for name in dropped {
        fields.remove(&name);
    }
    Ok(())
}

/// Returns whether Go's `omitempty` omits the value. Structs are never omitted.
fn is_zero(value: &Value, field: &Field) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(value) => !value,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty() && matches!(field.field_type, FieldType::Map(_)),
    }
}

fn normalize_value(
    value: &mut Value,
    expected: FieldType,
    owner: &'static Schema,
    path: &mut String,
    unknown: &mut FieldWarnings,
) -> Result<(), DecodeError> {
    let is_valid = match (expected, &mut *value) {
        (FieldType::Any | FieldType::FieldsV1, _) => true,
        (FieldType::Object(index), Value::Object(fields)) => {
            normalize_fields(fields, Schema::by_index(index), path, unknown)?;
            true
        }
        (FieldType::List(inner), Value::Array(items)) => {
            let length = path.len();
            for (index, item) in items.iter_mut().enumerate() {
                path.truncate(length);
                let _ = write!(path, "[{index}]");
                normalize_value(item, *inner, owner, path, unknown)?;
            }
            path.truncate(length);
            true
        }
        (FieldType::Map(inner), Value::Object(entries)) => {
            let length = path.len();
            for (name, entry) in entries.iter_mut() {
                path.truncate(length);
                // Bracketed keys are stripped from type errors, as in Go.
                let _ = write!(path, "[{name}]");
                // Go decodes null as the zero value.
                match inner {
                    FieldType::String | FieldType::Bytes if entry.is_null() => *entry = "".into(),
                    FieldType::Quantity if entry.is_null() => *entry = "0".into(),
                    _ => {}
                }
                normalize_value(entry, *inner, owner, path, unknown)?;
            }
            path.truncate(length);
            true
        }
        (FieldType::Integer { bits: 32 }, Value::Number(number)) => {
            number.as_i64().is_some_and(|number| i32::try_from(number).is_ok())
        }
        (FieldType::Integer { .. }, Value::Number(number)) => number.is_i64(),
        (FieldType::Number, Value::Number(_)) | (FieldType::Boolean, Value::Bool(_)) => true,
        (FieldType::String | FieldType::Time | FieldType::MicroTime, Value::String(_)) => true,
        (FieldType::Bytes, Value::String(text)) => {
            text.retain(|ch| !['\r', '\n'].contains(&ch));
            if let Some(offset) = invalid_base64_offset(text) {
                let message = format!("illegal base64 data at input byte {offset}");
                return Err(DecodeError::InvalidValue(message));
            }
            true
        }
        (FieldType::IntOrString, Value::String(_)) => true,
        (FieldType::IntOrString, Value::Number(number)) if number.is_i64() => true,
        (FieldType::IntOrString, other) => {
            return Err(DecodeError::Value { found: json_type_name(other), expected: "int32" });
        }
        (FieldType::Quantity, quantity) => {
            let text = quantity
                .as_str()
                .map_or_else(|| quantity.to_string(), |text| text.trim().to_owned());
            let canonical = Quantity::canonical(&text);
            // Quantities are accepted as numbers or strings and stored in canonical form.
            *quantity = canonical
                .ok_or_else(|| DecodeError::InvalidValue(Quantity::parse_error(&text).to_owned()))?
                .into();
            true
        }
        _ => false,
    };
    if is_valid {
        return Ok(());
    }
    let found = match (&*value, expected) {
        (Value::Number(number), FieldType::Integer { .. }) => format!("number {number}"),
        (other, _) => json_type_name(other).to_owned(),
    };
    let path = strip_subscripts(path);
    Err(DecodeError::Type { found, owner: owner.go_name(), path, expected: go_type(expected) })
}

/// Returns the offset that Go reports for invalid base64, or `None` if the input is valid.
fn invalid_base64_offset(text: &str) -> Option<usize> {
    let bytes = text.as_bytes();
    let is_digit = |byte: &u8| byte.is_ascii_alphanumeric() || [b'+', b'/'].contains(byte);
    let digits = bytes.iter().take_while(|byte| is_digit(byte)).count();
    let (aligned_len, remainder) = (digits - digits % 4, digits % 4);
    match (&bytes[digits..], remainder) {
        ([], 0) | ([b'='], 3) | ([b'=', b'='], 2) => None,
        ([], _) => Some(aligned_len),
        ([b'='], 2) => Some(bytes.len()),
        ([b'=', b'=', ..], 2) => Some(digits + 2),
        ([b'=', ..], 3) => Some(digits + 1),
        _ => Some(digits),
    }
}

/// Removes list indexes and map keys from a path, as Go's errors do.
fn strip_subscripts(path: &str) -> String {
    let mut text = String::new();
    let mut depth = 0_usize;
    for ch in path.chars() {
        match ch {
            '[' => depth += 1,
            ']' => depth = depth.saturating_sub(1),
            _ if depth == 0 => text.push(ch),
            _ => {}
        }
    }
    text
}

fn json_type_name(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

fn go_type(field_type: FieldType) -> String {
    match field_type {
        FieldType::String => "string".to_owned(),
        FieldType::Integer { bits } => format!("int{bits}"),
        FieldType::Number => "float64".to_owned(),
        FieldType::Boolean => "bool".to_owned(),
        FieldType::Bytes => "[]uint8".to_owned(),
        FieldType::Time => "v1.Time".to_owned(),
        FieldType::MicroTime => "v1.MicroTime".to_owned(),
        FieldType::Quantity => "resource.Quantity".to_owned(),
        FieldType::IntOrString => "intstr.IntOrString".to_owned(),
        FieldType::Any | FieldType::FieldsV1 => "interface {}".to_owned(),
        FieldType::Object(index) => {
            let mut parts = Schema::by_index(index).name.rsplit('.');
            let (name, version) = (parts.next().unwrap_or(""), parts.next().unwrap_or(""));
            format!("{version}.{name}")
        }
        FieldType::List(inner) => format!("[]{}", go_type(*inner)),
        FieldType::Map(inner) => format!("map[string]{}", go_type(*inner)),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn deployment(mut object: Value) -> Result<(Value, FieldWarnings), DecodeError> {
        let schema = Schema::by_name("apps.v1.Deployment").unwrap();
        let unknown = normalize(&mut object, schema)?;
        Ok((object, unknown))
    }

    #[test]
    fn reports_unknown_and_duplicate_fields() {
        let body = br#"{"spec":{"replicas":1,"replicas":2,"template":{"spec":{"containers":[{"imag":"x"}]}}}}"#;
        let (object, duplicates) = json(body).unwrap();
        assert_eq!(duplicates, ["duplicate field \"spec.replicas\""]);
        let (object, unknown) = deployment(object).unwrap();
        assert_eq!(unknown, ["unknown field \"spec.template.spec.containers[0].imag\""]);
        assert_eq!(object["spec"]["replicas"], 2);
    }

    #[test]
    fn type_errors_match_go() {
        let error = deployment(json!({"spec": {"replicas": "three"}})).unwrap_err().to_string();
        assert_eq!(
            error,
            "json: cannot unmarshal string into Go struct field DeploymentSpec.spec.replicas of type int32"
        );
    }

    #[test]
    fn value_errors_match_go() {
        let cases = [
            (
                "core.v1.ConfigMap",
                json!({"data": {"y.z": 5}}),
                "json: cannot unmarshal number into Go struct field ConfigMap.data of type string",
                "cannot convert int64 to string",
            ),
            (
                "core.v1.Service",
                json!({"spec": {"ports": [{"port": 1.5}]}}),
                "json: cannot unmarshal number 1.5 into Go struct field ServicePort.spec.ports.port of type int32",
                "unrecognized type: int32",
            ),
            (
                "core.v1.Service",
                json!({"spec": {"ports": {}}}),
                "json: cannot unmarshal object into Go struct field ServiceSpec.spec.ports of type []v1.ServicePort",
                "cannot restore slice from map",
            ),
            (
                "core.v1.Service",
                json!({"spec": {"ports": [{"targetPort": true}]}}),
                "json: cannot unmarshal bool into Go value of type int32",
                "json: cannot unmarshal bool into Go value of type int32",
            ),
            (
                "core.v1.Secret",
                json!({"data": {"a": "not-base64"}}),
                "illegal base64 data at input byte 3",
                "illegal base64 data at input byte 3",
            ),
        ];
        for (schema, mut object, decoded, converted) in cases {
            let error = normalize(&mut object, Schema::by_name(schema).unwrap()).unwrap_err();
            assert_eq!(
                (error.to_string().as_str(), error.to_patch_message().as_str()),
                (decoded, converted)
            );
        }
    }

    #[test]
    fn reports_invalid_base64_offset() {
        for (text, offset) in [
            ("", None),
            ("YWJj", None),
            ("YWI=", None),
            ("YQ==", None),
            ("YWJjZA", Some(4)),
            ("YQ=", Some(3)),
            ("YQ==a", Some(4)),
            ("a b", Some(1)),
            ("=", Some(0)),
        ] {
            assert_eq!(invalid_base64_offset(text), offset, "{text}");
        }
    }

    #[test]
    fn canonicalizes_quantities() {
        let container = json!({"name": "a", "resources": {"limits": {"cpu": 0.5, "memory": "1024Mi", "a/b": null}}});
        let (object, _) =
            deployment(json!({"spec": {"template": {"spec": {"containers": [container]}}}}))
                .unwrap();
        let limits = &object["spec"]["template"]["spec"]["containers"][0]["resources"]["limits"];
        assert_eq!(*limits, json!({"cpu": "500m", "memory": "1Gi", "a/b": "0"}));
    }

    #[test]
    fn drops_only_omitempty_zeros() {
        let (object, _) = deployment(json!({
            "metadata": {"name": "a", "labels": {}, "creationTimestamp": null},
            "spec": {"replicas": 0, "minReadySeconds": 0, "template": {"spec": {"volumes": [{"emptyDir": {}}]}}},
        }))
        .unwrap();
        let expected = json!({
            "metadata": {"name": "a"},
            "spec": {"replicas": 0, "template": {"spec": {"volumes": [{"emptyDir": {}}]}}},
        });
        assert_eq!(object, expected);
    }

    #[test]
    fn rejects_deeply_nested_body() {
        let body = format!("{}1{}", "{\"a\":".repeat(120), "}".repeat(120));
        assert!(json(body.as_bytes()).is_err());
    }
}

//! Normalizes built-in objects as Go's JSON decoder and encoder would.

use base64::{
    Engine as _, alphabet,
    engine::{GeneralPurpose, GeneralPurposeConfig},
};
use serde_json::{Map, Value};

use super::{DecodeError, Normalizer, count_object, drop_zero_fraction};
use crate::{
    quantity::Quantity,
    schema::{Field, FieldType, Path, Schema, Unset, abbreviate},
    time,
};

/// Like Go's decoder, and unlike that of `k8s-openapi`, this ignores the unused bits at the end.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true),
);
/// Go's zero time, `0001-01-01T00:00:00Z`, in Unix microseconds. It is serialized as null.
const ZERO_TIME_US: i64 = -62_135_596_800_000_000;
/// `0000-01-01T00:00:00Z` in Unix microseconds. RFC 3339 has no earlier time.
const TIME_US_MIN: i64 = -62_167_219_200_000_000;
/// `9999-12-30T22:00:00Z` in Unix microseconds. `k8s-openapi` cannot decode a later time.
const TIME_US_MAX: i64 = 253_402_207_200_000_000;

impl Normalizer {
    pub(super) fn fields(
        &mut self,
        fields: &mut Map<String, Value>,
        schema: &Schema,
        path: &Path<'_>,
    ) -> Result<(), DecodeError> {
        count_object(&mut self.objects)?;
        let mut result = Ok(());
        fields.retain(|name, value| {
            let path = path.field(name);
            let Some(field) = schema.field(name) else {
                self.report_unknown(&path);
                return false;
            };
            if result.is_ok() && !value.is_null() {
                result = match value {
                    Value::Object(fields) if schema.holds_subschema(field) => {
                        self.fields(fields, schema, &path)
                    }
                    Value::String(_) | Value::Number(_) if schema.holds_subschema(field) => {
                        Err(DecodeError::InvalidValue(format!("{path}: must be a JSON schema")))
                    }
                    _ => self.value(value, field.field_type, schema, &path),
                };
            }
            // The caller quotes the object in its error.
            result.is_err() || !is_unset(value, field)
        });
        result?;
        for field in schema.fields.iter().filter(|field| field.unset != Unset::Omitted) {
            if !fields.contains_key(field.name) {
                let mut value = Value::Null;
                if field.unset == Unset::Zero {
                    self.element(&mut value, field.field_type, schema, &path.field(field.name))?;
                }
                fields.insert(field.name.to_owned(), value);
            }
        }
        Ok(())
    }

    /// Normalizes a value for which Go decodes null as the zero value.
    fn element(
        &mut self,
        value: &mut Value,
        expected: FieldType,
        owner: &Schema,
        path: &Path<'_>,
    ) -> Result<(), DecodeError> {
        if value.is_null() {
            *value = match expected {
                FieldType::String | FieldType::Bytes => "".into(),
                FieldType::Integer { .. } | FieldType::Number | FieldType::IntOrString => 0.into(),
                FieldType::Boolean => false.into(),
                FieldType::Quantity => "0".into(),
                FieldType::List(_) => Value::Array(Vec::new()),
                FieldType::Object(_) | FieldType::Map(_) => Value::Object(Map::new()),
                FieldType::Time | FieldType::MicroTime => time::format(0).into(),
                FieldType::Any | FieldType::FieldsV1 => Value::Null,
            };
        }
        self.value(value, expected, owner, path)
    }

    fn value(
        &mut self,
        value: &mut Value,
        expected: FieldType,
        owner: &Schema,
        path: &Path<'_>,
    ) -> Result<(), DecodeError> {
        match (expected, &mut *value) {
            (FieldType::Object(index), Value::Object(fields)) => {
                return self.fields(fields, Schema::by_index(index), path);
            }
            (FieldType::List(inner), Value::Array(items)) => {
                return items.iter_mut().enumerate().try_for_each(|(index, item)| {
                    self.element(item, *inner, owner, &path.index(index))
                });
            }
            (FieldType::Map(inner), Value::Object(entries)) => {
                return entries.iter_mut().try_for_each(|(key, entry)| {
                    self.element(entry, *inner, owner, &path.key(key))
                });
            }
            (FieldType::Time | FieldType::MicroTime, _) => return timestamp(value, expected),
            (FieldType::Quantity, _) => return quantity(value),
            (FieldType::Number, Value::Number(number)) => {
                drop_zero_fraction(number);
                return Ok(());
            }
            (FieldType::Bytes, Value::String(text)) => return bytes(text),
            (FieldType::Integer { bits: 32 } | FieldType::IntOrString, Value::Number(number))
                if number.as_i64().is_some_and(|number| i32::try_from(number).is_ok()) =>
            {
                return Ok(());
            }
            (FieldType::Integer { bits: 64 }, Value::Number(number)) if number.is_i64() => {
                return Ok(());
            }
            (FieldType::Any | FieldType::FieldsV1, _)
            | (FieldType::Boolean, Value::Bool(_))
            | (FieldType::String | FieldType::IntOrString, Value::String(_)) => return Ok(()),
            _ => {}
        }
        let found = match (&*value, expected) {
            (Value::Number(number), FieldType::Integer { .. } | FieldType::IntOrString) => {
                format!("number {number}")
            }
            (other, _) => json_type_name(other).to_owned(),
        };
        if expected == FieldType::IntOrString {
            return Err(DecodeError::Value { found, expected: "int32" });
        }
        let path = path.without_subscripts();
        Err(DecodeError::Type { found, owner: owner.go_name(), path, expected: go_type(expected) })
    }
}

/// Returns whether the value is stored in the same way as an absent one.
fn is_unset(value: &Value, field: &Field) -> bool {
    // Protobuf, in which kube-apiserver stores objects, has no empty list or map.
    match value {
        Value::Null => field.unset != Unset::Null,
        Value::Bool(value) => field.omit_empty && !value,
        Value::Number(number) => field.omit_empty && number.as_f64() == Some(0.0),
        Value::String(text) => field.omit_empty && text.is_empty(),
        // A list that is marked as a pointer stays, because an empty one suppresses its default.
        Value::Array(items) => {
            let is_pointer = !field.omit_empty && field.unset != Unset::Null;
            items.is_empty() && matches!(field.field_type, FieldType::List(_)) && !is_pointer
        }
        Value::Object(fields) => fields.is_empty() && matches!(field.field_type, FieldType::Map(_)),
    }
}

/// Converts a timestamp to UTC and to the precision of its type.
fn timestamp(value: &mut Value, expected: FieldType) -> Result<(), DecodeError> {
    let Value::String(text) = value else {
        let found = json_type_name(value).to_owned();
        return Err(DecodeError::Value { found, expected: "string" });
    };
    let is_micro = expected == FieldType::MicroTime;
    // RFC 3339 allows lower-case letters and leap seconds; Go does not.
    let is_go_syntax = !text.contains(['t', 'z']) && text.get(17..19) != Some("60");
    let micros = time::parse_micro(text).filter(|micros| is_go_syntax && *micros >= TIME_US_MIN);
    let Some(micros) = micros else {
        let fraction = if is_micro { ".000000" } else { "" };
        return Err(DecodeError::InvalidValue(format!(
            "parsing time {:?} as \"2006-01-02T15:04:05{fraction}Z07:00\": not an RFC 3339 timestamp",
            abbreviate(text)
        )));
    };
    let micros = micros.min(TIME_US_MAX);
    let micros = if is_micro { micros } else { micros - micros.rem_euclid(1_000_000) };
    *value = match micros {
        ZERO_TIME_US => Value::Null,
        _ if is_micro => time::format_micro(micros).into(),
        _ => time::format(micros / 1_000_000).into(),
    };
    Ok(())
}

/// Converts a number or string to a canonical quantity.
fn quantity(value: &mut Value) -> Result<(), DecodeError> {
    let text = value.as_str().map_or_else(|| value.to_string(), |text| text.trim().to_owned());
    let invalid = || DecodeError::InvalidValue(Quantity::parse_error(&text).to_owned());
    *value = Quantity::canonical(&text).ok_or_else(invalid)?.into();
    Ok(())
}

/// Converts base64 to its canonical form.
fn bytes(text: &mut String) -> Result<(), DecodeError> {
    text.retain(|ch| !['\r', '\n'].contains(&ch));
    if let Some(offset) = invalid_base64_offset(text) {
        let message = format!("illegal base64 data at input byte {offset}");
        return Err(DecodeError::InvalidValue(message));
    }
    let last_group = text.len().saturating_sub(4);
    if let Ok(decoded) = BASE64.decode(&text[last_group..]) {
        text.replace_range(last_group.., &BASE64.encode(decoded));
    }
    Ok(())
}

/// Returns the offset that Go reports for invalid base64, or `None` if the input is valid.
pub(super) fn invalid_base64_offset(text: &str) -> Option<usize> {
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

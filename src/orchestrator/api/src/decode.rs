//! JSON bodies in: what the schema does not know, wrong types, and what Go would leave out.
//!
//! An object that passed once comes out unchanged: readers compare what they wrote with what they get.

use std::fmt::{self, Write as _};

use serde::{
    Deserialize,
    de::{DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor},
};
use serde_json::{Map, Value};

use crate::{
    quantity::Quantity,
    schema::{Field, Shape, Type},
};

/// Deepest nesting of a body.
const DEPTH_MAX: usize = 100;
/// Unknown and repeated fields named; more are counted only.
const FINDINGS_MAX: usize = 100;

/// A body that cannot be the object it should be.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Malformed {
    /// No JSON.
    #[error("{0}")]
    Syntax(String),
    /// A text that cannot be what it should be, such as an amount.
    #[error("{0}")]
    Text(String),
    /// Something else where a type of its own stands.
    #[error("json: cannot unmarshal {found} into Go value of type {wanted}")]
    Value {
        /// What stands there.
        found: &'static str,
        /// What should stand there, in Go's words.
        wanted: &'static str,
    },
    /// A value of another type. Go's text: clients show it.
    #[error("json: cannot unmarshal {found} into Go struct field {owner}.{path} of type {wanted}")]
    Type {
        /// What stands there.
        found: String,
        /// The type that has the field.
        owner: &'static str,
        /// Way to the field from the object's root.
        path: String,
        /// What should stand there, in Go's words.
        wanted: String,
    },
}

impl Malformed {
    /// What strategic merge patches say instead: they convert values that are decoded already.
    #[must_use]
    pub fn converted(&self) -> String {
        let Self::Type { found, wanted, .. } = self else { return self.to_string() };
        let found = match found.as_str() {
            "array" => "slice",
            "object" => "map",
            number if number.starts_with("number") => "int64",
            other => other,
        };
        match wanted.as_str() {
            "string" if found == "int64" => "cannot convert int64 to string".to_owned(),
            list if list.starts_with("[]") => format!("cannot restore slice from {found}"),
            map if map.starts_with("map[") => format!("cannot restore map from {found}"),
            structure if structure.contains('.') => format!("cannot restore struct from: {found}"),
            other => format!("unrecognized type: {other}"),
        }
    }
}

/// What is wrong with a body that can be used all the same.
pub type Findings = Vec<String>;

/// Reads JSON and finds repeated fields, of which the last one counts.
///
/// # Errors
/// [`Malformed::Syntax`].
pub fn json(body: &[u8]) -> Result<(Value, Findings), Malformed> {
    let mut repeated = Vec::new();
    let mut reader = serde_json::Deserializer::from_slice(body);
    let seed = Node { repeated: &mut repeated, path: String::new(), depth: 0 };
    let wrong = |error: serde_json::Error| Malformed::Syntax(error.to_string());
    let value = seed.deserialize(&mut reader).map_err(wrong)?;
    reader.end().map_err(wrong)?;
    Ok((value, repeated))
}

struct Node<'a> {
    repeated: &'a mut Findings,
    path: String,
    depth: usize,
}

impl<'de> DeserializeSeed<'de> for Node<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, reader: D) -> Result<Value, D::Error> {
        reader.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Node<'_> {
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
            let next = Node { repeated: self.repeated, path, depth: self.depth + 1 };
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
            if map.contains_key(&key.0) && self.repeated.len() < FINDINGS_MAX {
                self.repeated.push(format!("duplicate field \"{path}\""));
            }
            let next = Node { repeated: self.repeated, path, depth: self.depth + 1 };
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

/// Brings an object into the form in which Go would write it: no unknown fields, no nulls, no zeros that it leaves
/// out. Returns the unknown fields, which are dropped.
///
/// # Errors
/// [`Malformed::Type`] for the first value that cannot stand where it stands.
pub fn conform(object: &mut Value, shape: &'static Type) -> Result<Findings, Malformed> {
    let mut unknown = Vec::new();
    let mut path = String::new();
    let Value::Object(fields) = object else {
        return Err(Malformed::Syntax("the body is no object".to_owned()));
    };
    fields_of(fields, shape, &mut path, &mut unknown)?;
    Ok(unknown)
}

fn fields_of(
    fields: &mut Map<String, Value>,
    shape: &'static Type,
    path: &mut String,
    unknown: &mut Findings,
) -> Result<(), Malformed> {
    let mut dropped = Vec::new();
    let length = path.len();
    for (name, value) in fields.iter_mut() {
        path.truncate(length);
        if length > 0 {
            path.push('.');
        }
        path.push_str(name);
        let Some(field) = shape.field(name) else {
            if unknown.len() < FINDINGS_MAX {
                unknown.push(format!("unknown field \"{path}\""));
            }
            dropped.push(name.clone());
            continue;
        };
        if value.is_null() {
            dropped.push(name.clone());
            continue;
        }
        value_of(value, field.shape, shape, path, unknown)?;
        if field.omits_zero && is_zero(value, field) {
            dropped.push(name.clone());
        }
    }
    path.truncate(length);
    for name in dropped {
        fields.remove(&name);
    }
    Ok(())
}

/// What Go leaves out with `omitempty`. Structures are never empty to it.
fn is_zero(value: &Value, field: &Field) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(value) => !value,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(items) => items.is_empty(),
        Value::Object(fields) => fields.is_empty() && matches!(field.shape, Shape::Map(_)),
    }
}

fn value_of(
    value: &mut Value,
    wanted: Shape,
    owner: &'static Type,
    path: &mut String,
    unknown: &mut Findings,
) -> Result<(), Malformed> {
    let fits = match (wanted, &mut *value) {
        (Shape::Any | Shape::Fields, _) => true,
        (Shape::Object(place), Value::Object(fields)) => {
            fields_of(fields, Type::at(place), path, unknown)?;
            true
        }
        (Shape::List(inner), Value::Array(items)) => {
            let length = path.len();
            for (index, item) in items.iter_mut().enumerate() {
                path.truncate(length);
                let _ = write!(path, "[{index}]");
                value_of(item, *inner, owner, path, unknown)?;
            }
            path.truncate(length);
            true
        }
        (Shape::Map(inner), Value::Object(entries)) => {
            let length = path.len();
            for (name, entry) in entries.iter_mut() {
                path.truncate(length);
                // Brackets keep the name out of errors about types, as Go does.
                let _ = write!(path, "[{name}]");
                // Go reads null as the zero of its type.
                match inner {
                    Shape::Text | Shape::Bytes if entry.is_null() => *entry = "".into(),
                    Shape::Quantity if entry.is_null() => *entry = "0".into(),
                    _ => {}
                }
                value_of(entry, *inner, owner, path, unknown)?;
            }
            path.truncate(length);
            true
        }
        (Shape::Integer { bits: 32 }, Value::Number(number)) => {
            number.as_i64().is_some_and(|number| i32::try_from(number).is_ok())
        }
        (Shape::Integer { .. }, Value::Number(number)) => number.is_i64(),
        (Shape::Number, Value::Number(_)) | (Shape::Boolean, Value::Bool(_)) => true,
        (Shape::Text | Shape::Time | Shape::MicroTime, Value::String(_)) => true,
        (Shape::Bytes, Value::String(text)) => {
            text.retain(|one| !['\r', '\n'].contains(&one));
            if let Some(place) = not_base64(text) {
                let why = format!("illegal base64 data at input byte {place}");
                return Err(Malformed::Text(why));
            }
            true
        }
        (Shape::IntOrText, Value::String(_)) => true,
        (Shape::IntOrText, Value::Number(number)) if number.is_i64() => true,
        (Shape::IntOrText, other) => {
            return Err(Malformed::Value { found: name_of(other), wanted: "int32" });
        }
        (Shape::Quantity, amount) => {
            let text =
                amount.as_str().map_or_else(|| amount.to_string(), |text| text.trim().to_owned());
            let kept = Quantity::canonical(&text);
            // Written as a number or a text, kept as the text that everybody reads back.
            *amount =
                kept.ok_or_else(|| Malformed::Text(Quantity::fault(&text).to_owned()))?.into();
            true
        }
        _ => false,
    };
    if fits {
        return Ok(());
    }
    let found = match (&*value, wanted) {
        (Value::Number(number), Shape::Integer { .. }) => format!("number {number}"),
        (other, _) => name_of(other).to_owned(),
    };
    let path = without_places(path);
    Err(Malformed::Type { found, owner: owner.go_name(), path, wanted: go_type(wanted) })
}

/// The first byte at which a text is no base64, as Go counts.
fn not_base64(text: &str) -> Option<usize> {
    let bytes = text.as_bytes();
    let is_digit = |one: &u8| one.is_ascii_alphanumeric() || [b'+', b'/'].contains(one);
    let digits = bytes.iter().take_while(|one| is_digit(one)).count();
    let (full, part) = (digits - digits % 4, digits % 4);
    match (&bytes[digits..], part) {
        ([], 0) | ([b'='], 3) | ([b'=', b'='], 2) => None,
        ([], _) => Some(full),
        ([b'='], 2) => Some(bytes.len()),
        ([b'=', b'=', ..], 2) => Some(digits + 2),
        ([b'=', ..], 3) => Some(digits + 1),
        _ => Some(digits),
    }
}

/// Go names fields without the places in lists and maps.
fn without_places(path: &str) -> String {
    let mut text = String::new();
    let mut depth = 0_usize;
    for one in path.chars() {
        match one {
            '[' => depth += 1,
            ']' => depth = depth.saturating_sub(1),
            _ if depth == 0 => text.push(one),
            _ => {}
        }
    }
    text
}

fn name_of(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

fn go_type(shape: Shape) -> String {
    match shape {
        Shape::Text => "string".to_owned(),
        Shape::Integer { bits } => format!("int{bits}"),
        Shape::Number => "float64".to_owned(),
        Shape::Boolean => "bool".to_owned(),
        Shape::Bytes => "[]uint8".to_owned(),
        Shape::Time => "v1.Time".to_owned(),
        Shape::MicroTime => "v1.MicroTime".to_owned(),
        Shape::Quantity => "resource.Quantity".to_owned(),
        Shape::IntOrText => "intstr.IntOrString".to_owned(),
        Shape::Any | Shape::Fields => "interface {}".to_owned(),
        Shape::Object(place) => {
            let mut parts = Type::at(place).name.rsplit('.');
            let (name, version) = (parts.next().unwrap_or(""), parts.next().unwrap_or(""));
            format!("{version}.{name}")
        }
        Shape::List(inner) => format!("[]{}", go_type(*inner)),
        Shape::Map(inner) => format!("map[string]{}", go_type(*inner)),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn deployment(mut object: Value) -> Result<(Value, Findings), Malformed> {
        let shape = Type::named("apps.v1.Deployment").unwrap();
        let unknown = conform(&mut object, shape)?;
        Ok((object, unknown))
    }

    #[test]
    fn unknown_and_repeated_fields_are_found_with_their_way() {
        let body = br#"{"spec":{"replicas":1,"replicas":2,"template":{"spec":{"containers":[{"imag":"x"}]}}}}"#;
        let (object, repeated) = json(body).unwrap();
        assert_eq!(repeated, ["duplicate field \"spec.replicas\""]);
        let (object, unknown) = deployment(object).unwrap();
        assert_eq!(unknown, ["unknown field \"spec.template.spec.containers[0].imag\""]);
        assert_eq!(object["spec"]["replicas"], 2);
    }

    #[test]
    fn wrong_types_are_told_as_go_does() {
        let error = deployment(json!({"spec": {"replicas": "three"}})).unwrap_err().to_string();
        assert_eq!(
            error,
            "json: cannot unmarshal string into Go struct field DeploymentSpec.spec.replicas of type int32"
        );
    }

    #[test]
    fn values_that_cannot_be_are_told_as_go_does() {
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
        for (shape, mut object, decoded, converted) in cases {
            let error = conform(&mut object, Type::named(shape).unwrap()).unwrap_err();
            assert_eq!(
                (error.to_string().as_str(), error.converted().as_str()),
                (decoded, converted)
            );
        }
    }

    #[test]
    fn the_place_where_base64_ends_is_found() {
        for (text, place) in [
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
            assert_eq!(not_base64(text), place, "{text}");
        }
    }

    #[test]
    fn amounts_are_kept_in_one_form_wherever_they_stand() {
        let container = json!({"name": "a", "resources": {"limits": {"cpu": 0.5, "memory": "1024Mi", "a/b": null}}});
        let (object, _) =
            deployment(json!({"spec": {"template": {"spec": {"containers": [container]}}}}))
                .unwrap();
        let limits = &object["spec"]["template"]["spec"]["containers"][0]["resources"]["limits"];
        assert_eq!(*limits, json!({"cpu": "500m", "memory": "1Gi", "a/b": "0"}));
    }

    #[test]
    fn zeros_that_go_leaves_out_go_and_others_stay() {
        let (object, _) = deployment(json!({
            "metadata": {"name": "a", "labels": {}, "creationTimestamp": null},
            "spec": {"replicas": 0, "minReadySeconds": 0, "template": {"spec": {"volumes": [{"emptyDir": {}}]}}},
        }))
        .unwrap();
        let left = json!({
            "metadata": {"name": "a"},
            "spec": {"replicas": 0, "template": {"spec": {"volumes": [{"emptyDir": {}}]}}},
        });
        assert_eq!(object, left);
    }

    #[test]
    fn a_body_too_deep_is_refused() {
        let body = format!("{}1{}", "{\"a\":".repeat(120), "}".repeat(120));
        assert!(json(body.as_bytes()).is_err());
    }
}

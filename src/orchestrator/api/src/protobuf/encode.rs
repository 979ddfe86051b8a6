//! Encodes objects, lists and watch events for clients that accept only protobuf.
//!
//! The input has passed the decoder, so its values match the schema. Nulls are omitted.

use std::collections::BTreeSet;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::Value;

use super::{MAGIC, find_schema};
use crate::{
    meta::text,
    schema::{FieldType, Schema},
    time,
};

/// Builds a message from its fields.
#[derive(Default)]
struct Writer(Vec<u8>);

impl Writer {
    fn varint(&mut self, value: u64) {
        prost::encoding::encode_varint(value, &mut self.0);
    }

    fn integer(&mut self, number: u32, value: i64) {
        self.varint(u64::from(number) << 3);
        self.varint(value.cast_unsigned());
    }

    fn bytes(&mut self, number: u32, bytes: impl AsRef<[u8]>) {
        self.varint(u64::from(number) << 3 | 2);
        self.varint(bytes.as_ref().len() as u64);
        self.0.extend_from_slice(bytes.as_ref());
    }

    fn nested(&mut self, number: u32, write: impl FnOnce(&mut Self)) {
        let mut message = Self::default();
        write(&mut message);
        self.bytes(number, message.0);
    }

    /// Writes the fields of an object. `inline_number` is as in [`crate::schema::Field`].
    fn object(&mut self, object: &Value, schema: &'static Schema, inline_number: u32) {
        let mut inlined = BTreeSet::new();
        for field in schema.fields.iter().filter(|field| field.number != 0) {
            let value = &object[field.name];
            if value.is_null() {
                continue;
            }
            if field.inline_number != inline_number {
                let enclosing = [field.inline_number, field.inline_number >> 8].into_iter();
                inlined.extend(enclosing.filter(|n| *n != 0 && n >> 8 == inline_number));
            } else if schema.holds_subschema(field) {
                self.nested(field.number, |union| union.subschema(field.name, value, schema));
            } else {
                self.value(field.number, value, field.field_type);
            }
        }
        for nested in inlined {
            self.nested(nested & 0xff, |message| message.object(object, schema, nested));
        }
    }

    /// Writes a union of a JSON schema and a boolean, or for `items`, a list of schemas.
    fn subschema(&mut self, name: &str, value: &Value, schema: &'static Schema) {
        match value {
            Value::Bool(allows) => self.integer(1, (*allows).into()),
            Value::Array(items) => {
                for item in items {
                    self.nested(2, |message| message.object(item, schema, 0));
                }
            }
            _ if name == "items" => self.nested(1, |message| message.object(value, schema, 0)),
            _ => {
                self.integer(1, 1);
                self.nested(2, |message| message.object(value, schema, 0));
            }
        }
    }

    fn value(&mut self, number: u32, value: &Value, field_type: FieldType) {
        let string = value.as_str().unwrap_or_default();
        match field_type {
            FieldType::Integer { .. } => self.integer(number, value.as_i64().unwrap_or(0)),
            FieldType::Boolean => self.integer(number, (*value == true).into()),
            FieldType::Number => {
                self.varint(u64::from(number) << 3 | 1);
                self.0.extend(value.as_f64().unwrap_or(0.0).to_le_bytes());
            }
            FieldType::String => self.bytes(number, string),
            FieldType::Bytes => self.bytes(number, STANDARD.decode(string).unwrap_or_default()),
            FieldType::Quantity if value.is_string() => {
                self.nested(number, |message| message.bytes(1, string));
            }
            FieldType::Quantity | FieldType::Any | FieldType::FieldsV1 => {
                self.nested(number, |message| message.bytes(1, value.to_string()));
            }
            FieldType::Time | FieldType::MicroTime => self.nested(number, |message| {
                if let Some(micros) = time::parse_micro(string) {
                    message.integer(1, micros.div_euclid(1_000_000));
                    message.integer(2, micros.rem_euclid(1_000_000) * 1000);
                }
            }),
            FieldType::IntOrString => self.nested(number, |message| {
                message.integer(1, value.is_string().into());
                message.integer(2, value.as_i64().unwrap_or(0));
                message.bytes(3, string);
            }),
            FieldType::Object(index) => {
                self.nested(number, |message| message.object(value, Schema::by_index(index), 0));
            }
            FieldType::List(inner) => {
                for item in value.as_array().into_iter().flatten() {
                    self.value(number, item, *inner);
                }
            }
            FieldType::Map(inner) => {
                for (key, item) in value.as_object().into_iter().flatten() {
                    self.nested(number, |entry| {
                        entry.bytes(1, key);
                        match inner {
                            // A map value cannot be repeated, so a list is wrapped in a message.
                            FieldType::List(_) => {
                                entry.nested(2, |list| list.value(1, item, *inner))
                            }
                            _ => entry.value(2, item, *inner),
                        }
                    });
                }
            }
        }
    }
}

/// Wraps a message in the envelope that names the type of `object`.
fn envelope(object: &Value, write: impl FnOnce(&mut Writer)) -> Vec<u8> {
    let mut body = Writer(MAGIC.to_vec());
    body.nested(1, |type_meta| {
        type_meta.bytes(1, text(object, "apiVersion"));
        type_meta.bytes(2, text(object, "kind"));
    });
    body.nested(2, write);
    body.0
}

fn response_schema(api_version: &str, kind: &str) -> Option<&'static Schema> {
    match kind {
        "Status" => Schema::by_name("meta.v1.Status"),
        // OpenAPI lacks this kind. Its only field has the same number as in every object.
        "PartialObjectMetadata" => find_schema("v1", "ConfigMap"),
        _ => find_schema(api_version, kind),
    }
}

/// Encodes a built-in object, metadata or a `Status`. Returns `None` if its kind has no schema.
#[must_use]
pub fn encode(object: &Value) -> Option<Vec<u8>> {
    let schema = response_schema(text(object, "apiVersion"), text(object, "kind"))?;
    Some(envelope(object, |message| message.object(object, schema, 0)))
}

/// Encodes a list from its `apiVersion`, `kind` and `metadata` in `head`, and its items, which are
/// consumed one at a time. Returns `None` if their kind has no schema.
#[must_use]
pub fn encode_list(head: &Value, items: impl Iterator<Item = Value>) -> Option<Vec<u8>> {
    let api_version = text(head, "apiVersion");
    let schema = response_schema(api_version, text(head, "kind").strip_suffix("List")?)?;
    let (meta_number, item_number) =
        if api_version == "meta.k8s.io/v1beta1" { (2, 1) } else { (1, 2) };
    let list_meta = Schema::by_name("meta.v1.ListMeta")?;
    Some(envelope(head, |list| {
        list.nested(meta_number, |metadata| metadata.object(&head["metadata"], list_meta, 0));
        for item in items {
            list.nested(item_number, |message| message.object(&item, schema, 0));
        }
    }))
}

/// Encodes a watch event with `type` and `object` as a frame: a 32-bit big-endian length and a
/// `WatchEvent` message. Returns `None` if the object's kind has no schema.
#[must_use]
pub fn encode_event(event: &Value) -> Option<Vec<u8>> {
    let object = encode(&event["object"])?;
    let mut message = Writer::default();
    message.bytes(1, text(event, "type"));
    message.nested(2, |raw| raw.bytes(1, object));
    let length = u32::try_from(message.0.len()).ok()?;
    Some([&length.to_be_bytes()[..], &message.0].concat())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::protobuf::decode;

    #[test]
    fn objects_survive_a_round_trip() {
        let metadata = json!({
            "name": "a", "labels": {"k": "v"}, "creationTimestamp": "2026-01-02T03:04:05Z",
            "managedFields": [{"fieldsV1": {"f:data": {}}}],
        });
        let container = json!({
            "name": "c", "resources": {"limits": {"cpu": "100m"}},
            "livenessProbe": {"httpGet": {"port": "web"}}, "readinessProbe": {"tcpSocket": {"port": 80}},
        });
        let pod = json!({
            "priority": -300, "automountServiceAccountToken": false, "containers": [container],
            "volumes": [{"name": "v", "configMap": {"name": "m", "defaultMode": 420}}],
        });
        let rule = json!({"operations": ["CREATE"], "apiGroups": [""], "resourceNames": ["n"]});
        let schema = json!({"properties": {
            "list": {"items": {"maximum": 1.5, "default": {"a": 1}}},
            "map": {"additionalProperties": {"type": "string"}},
            "closed": {"additionalProperties": false},
        }});
        let cases = [
            ("v1", "Pod", "spec", pod),
            ("v1", "Secret", "data", json!({"k": "dg=="})),
            (
                "coordination.k8s.io/v1",
                "Lease",
                "spec",
                json!({"renewTime": "2026-01-02T03:04:05.000006Z"}),
            ),
            (
                "certificates.k8s.io/v1",
                "CertificateSigningRequest",
                "spec",
                json!({"extra": {"k": ["a", "b"]}}),
            ),
            (
                "admissionregistration.k8s.io/v1",
                "ValidatingAdmissionPolicy",
                "spec",
                json!({"matchConstraints": {"resourceRules": [rule]}}),
            ),
            (
                "apiextensions.k8s.io/v1",
                "CustomResourceDefinition",
                "spec",
                json!({"versions": [{"schema": {"openAPIV3Schema": schema}}]}),
            ),
        ];
        for (api_version, kind, field, value) in cases {
            let mut object = json!({"apiVersion": api_version, "kind": kind, "metadata": metadata});
            object[field] = value;
            assert_eq!(decode(&encode(&object).unwrap()), Ok(object));
        }
    }

    #[test]
    fn encodes_lists_and_events() {
        let head =
            json!({"apiVersion": "v1", "kind": "PodList", "metadata": {"resourceVersion": "7"}});
        let list = encode_list(&head, [json!({"metadata": {"name": "a"}})].into_iter());
        let want = b"k8s\0\x0a\x0d\x0a\x02v1\x12\x07PodList\x12\x0c\x0a\x03\x12\x017\x12\x05\x0a\x03\x0a\x01a";
        assert_eq!(list.unwrap(), want);
        let status = json!({"apiVersion": "v1", "kind": "Status", "code": 410});
        let event = encode_event(&json!({"type": "ERROR", "object": status}));
        let want = b"\0\0\0\x22\x0a\x05ERROR\x12\x19\x0a\x17k8s\0\x0a\x0c\x0a\x02v1\x12\x06Status\x12\x03\x30\x9a\x03";
        assert_eq!(event.unwrap(), want);
    }
}

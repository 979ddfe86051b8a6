//! Decodes JSON bodies and normalizes objects to the form that kube-apiserver would store.
//!
//! Invariants:
//! - normalization is idempotent, because clients compare what they wrote with what they read back;
//! - a normalized built-in object decodes into its Go and `k8s-openapi` types;
//! - time and memory are linear in the size of the input.

mod built_in;
mod custom;
mod parse;

use serde_json::{Number, Value};

use crate::schema::{Node, OBJECTS_MAX, Path, Schema};

pub(crate) use parse::embedded_json;
pub use parse::{deserialize, json, sort_warnings};

/// Maximum nesting depth of a body. The margin to `serde_json`'s limit of 128 leaves room for
/// `managedFields` and for the lists and reviews that wrap an object.
pub(crate) const DEPTH_MAX: usize = 100;
/// Maximum number of unknown or duplicate fields to report.
const WARNINGS_MAX: usize = 100;

/// An error decoding a JSON body.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The body is not valid JSON.
    #[error("{0}")]
    Syntax(String),
    /// The body has too many objects.
    #[error("exceeded max of {OBJECTS_MAX} nested objects")]
    TooLarge,
    /// A string has an invalid format, e.g. a malformed quantity.
    #[error("{0}")]
    InvalidValue(String),
    /// A type mismatch in a value with a custom unmarshaler.
    #[error("json: cannot unmarshal {found} into Go value of type {expected}")]
    Value {
        /// The JSON type found.
        found: String,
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

/// Normalizes an object in place and returns the unknown fields that were dropped.
///
/// A built-in object becomes what Go would serialize after decoding it: nulls and `omitempty` zero
/// values are dropped, the other zero values are added, and timestamps and quantities are made
/// canonical. A custom resource is pruned.
///
/// # Errors
/// [`DecodeError`] for the first invalid value, or if the object is too deep or too large.
pub fn normalize(object: &mut Value, schema: &Schema) -> Result<FieldWarnings, DecodeError> {
    check_depth(object)?;
    let mut normalizer = Normalizer::default();
    match (schema.custom_root(), object) {
        (Some(root), object @ Value::Object(_)) => normalizer.prune(object, root, &Path::ROOT)?,
        (None, Value::Object(fields)) => normalizer.fields(fields, schema, &Path::ROOT)?,
        _ => return Err(DecodeError::Syntax("request body is not a JSON object".to_owned())),
    }
    Ok(normalizer.unknown)
}

/// Prunes a part of a custom resource and returns the unknown fields.
pub(crate) fn prune(value: &mut Value, node: &Node) -> Result<FieldWarnings, DecodeError> {
    let mut normalizer = Normalizer::default();
    normalizer.prune(value, node, &Path::ROOT)?;
    Ok(normalizer.unknown)
}

/// Checks that a value is nested at most 100 levels deep.
///
/// # Errors
/// [`DecodeError::Syntax`].
pub fn check_depth(value: &Value) -> Result<(), DecodeError> {
    if fits_depth(value, DEPTH_MAX) {
        Ok(())
    } else {
        Err(DecodeError::Syntax("exceeded max depth".to_owned()))
    }
}

/// Returns whether a value has at most `levels` nested lists and objects.
pub(crate) fn fits_depth(value: &Value, levels: usize) -> bool {
    match value {
        Value::Array(items) => levels > 0 && items.iter().all(|item| fits_depth(item, levels - 1)),
        Value::Object(fields) => {
            levels > 0 && fields.values().all(|field| fits_depth(field, levels - 1))
        }
        _ => true,
    }
}

fn count_object(objects: &mut usize) -> Result<(), DecodeError> {
    *objects += 1;
    if *objects > OBJECTS_MAX {
        return Err(DecodeError::TooLarge);
    }
    Ok(())
}

/// Turns 1.0 into 1, as Go's encoder does. Typed clients reject the former for an integer.
fn drop_zero_fraction(number: &mut Number) {
    let is_exact = |float: &f64| float.fract() == 0.0 && float.abs() < 2_f64.powi(53);
    if let Some(float) = number.as_f64().filter(|_| number.is_f64()).filter(is_exact) {
        #[expect(clippy::cast_possible_truncation, reason = "checked above")]
        let integer = float as i64;
        *number = integer.into();
    }
}

/// The state of one normalization.
#[derive(Default)]
struct Normalizer {
    unknown: FieldWarnings,
    objects: usize,
}

impl Normalizer {
    fn report_unknown(&mut self, path: &Path<'_>) {
        if self.unknown.len() < WARNINGS_MAX {
            self.unknown.push(format!("unknown field \"{path}\""));
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{built_in::invalid_base64_offset, *};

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
            "spec": {"replicas": 0, "selector": null, "strategy": {}, "template": {
                "metadata": {}, "spec": {"containers": null, "volumes": [{"emptyDir": {}, "name": ""}]},
            }},
            "status": {},
        });
        assert_eq!(object, expected);
    }

    #[test]
    fn rejects_deeply_nested_body() {
        let body = format!("{}1{}", "{\"a\":".repeat(120), "}".repeat(120));
        assert!(json(body.as_bytes()).is_err());
    }

    fn normalized(name: &str, mut object: Value) -> Result<Value, DecodeError> {
        normalize(&mut object, Schema::by_name(name).unwrap()).map(|_| object)
    }

    #[test]
    fn adds_the_zero_values_that_clients_require() {
        let set = normalized("apps.v1.StatefulSet", json!({})).unwrap();
        assert_eq!(set["status"], json!({"replicas": 0, "availableReplicas": 0}));
        let condition = normalized("core.v1.PodCondition", json!({"type": "Ready"})).unwrap();
        let expected = json!({"type": "Ready", "status": "", "lastProbeTime": null, "lastTransitionTime": null});
        assert_eq!(condition, expected);
    }

    #[test]
    fn timestamps_are_parsed_and_canonical() {
        let event = |time: &str| normalized("core.v1.Event", json!({"lastTimestamp": time}));
        for (time, expected) in [
            ("2026-01-01T02:00:00.9+02:00", json!("2026-01-01T00:00:00Z")),
            ("0001-01-01T00:00:00Z", Value::Null),
            ("9999-12-31T23:59:59-23:00", json!("9999-12-30T22:00:00Z")),
        ] {
            assert_eq!(event(time).unwrap()["lastTimestamp"], expected);
        }
        for time in
            ["yesterday", "", "2026-01-01", "2026-01-01T23:59:60Z", "0000-01-01T00:00:00+01:00"]
        {
            assert!(event(time).is_err(), "{time}");
        }
    }

    #[test]
    fn accepted_values_decode_into_typed_structs() {
        use k8s_openapi::api::{core::v1, policy::v1::PodDisruptionBudgetSpec};
        fn check<T: serde::de::DeserializeOwned>(name: &str, object: Value) {
            let object = normalized(name, object).unwrap();
            assert_eq!(normalized(name, object.clone()).as_ref(), Ok(&object), "idempotent");
            serde_json::from_value::<T>(object).unwrap();
        }
        check::<v1::Secret>("core.v1.Secret", json!({"data": {"a": "YR==", "b": null}}));
        let times =
            json!({"eventTime": "9999-12-31T23:59:59Z", "lastTimestamp": "0000-01-01T00:00:00Z"});
        check::<v1::Event>("core.v1.Event", times);
        check::<v1::Pod>("core.v1.Pod", json!({"spec": {"containers": [null, {"args": [null]}]}}));
        let budget = "policy.v1.PodDisruptionBudgetSpec";
        check::<PodDisruptionBudgetSpec>(budget, json!({"minAvailable": i32::MAX}));
        assert!(normalized(budget, json!({"minAvailable": 1_i64 << 40})).is_err());
        let huge = json!({"limits": {"cpu": "1e2147483647"}});
        assert!(normalized("core.v1.ResourceRequirements", huge).is_err());
    }

    #[test]
    fn work_and_memory_are_bounded() {
        // This takes minutes if the path is copied for each item.
        let body = format!("{{\"{}\":[{}0]}}", "k".repeat(1_500_000), "0,".repeat(300_000));
        let (mut object, _) = json(body.as_bytes()).unwrap();
        let unknown = normalize(&mut object, Schema::object_meta()).unwrap();
        assert!(unknown[0].len() < 1000);
        assert!(json(format!("{}{}", "[".repeat(101), "]".repeat(101)).as_bytes()).is_err());
        let subsets = json!({"subsets": vec![json!({}); OBJECTS_MAX]});
        assert!(normalized("core.v1.Endpoints", subsets).is_err());
    }
}

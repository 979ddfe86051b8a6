//! JSON, merge and strategic merge patches.

mod strategic;

use serde_json::{Map, Value};

use crate::schema::Schema;

/// Maximum number of operations in a JSON patch, as in Kubernetes.
const OPERATIONS_MAX: usize = 10_000;
/// Maximum bytes added by `copy` operations, as in Kubernetes. Each copy can double the object.
const COPIED_BYTES_MAX: usize = 3 << 20;

/// An error applying a patch.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PatchError {
    /// The patch is malformed.
    #[error("{0}")]
    Malformed(String),
    /// The patch has too many operations.
    #[error("{0}")]
    TooLarge(String),
    /// The patch does not apply: a `test` failed or a path is missing.
    #[error("{0}")]
    NotApplicable(String),
}

/// Applies a JSON patch (RFC 6902). The object is unchanged on error.
///
/// # Errors
/// [`PatchError`].
pub fn json(object: &mut Value, patch: &Value) -> Result<(), PatchError> {
    let Some(operations) = patch.as_array().filter(|items| items.iter().all(Value::is_object))
    else {
        let found = if patch.is_object() { "object" } else { "value" };
        return Err(PatchError::Malformed(format!(
            "error decoding patch: json: cannot unmarshal {found} into Go value of type []handlers.jsonPatchOp"
        )));
    };
    if operations.len() > OPERATIONS_MAX {
        let count = operations.len();
        return Err(PatchError::TooLarge(format!(
            "The allowed maximum operations in a JSON patch is {OPERATIONS_MAX}, got {count}"
        )));
    }
    let not_applicable =
        |error: &dyn std::fmt::Display| PatchError::NotApplicable(error.to_string());
    let operations: json_patch::Patch =
        serde_json::from_value(patch.clone()).map_err(|error| not_applicable(&error))?;
    let (mut patched, mut copied) = (object.clone(), 0_usize);
    for operation in &operations.0 {
        if let json_patch::PatchOperation::Copy(copy) = operation {
            let source = patched.pointer(copy.from.as_str());
            copied += source.map_or(0, |source| source.to_string().len());
            if copied > COPIED_BYTES_MAX {
                return Err(PatchError::NotApplicable(format!(
                    "Unable to complete the copy, the accumulated size increase of copy is {copied}, exceeding the \
                     limit {COPIED_BYTES_MAX}"
                )));
            }
        }
        json_patch::patch_unsafe(&mut patched, std::slice::from_ref(operation))
            .map_err(|error| not_applicable(&error))?;
    }
    *object = patched;
    Ok(())
}

/// Applies a merge patch (RFC 7396).
pub fn merge(object: &mut Value, patch: &Value) {
    json_patch::merge(object, patch);
}

/// Applies a strategic merge patch, merging lists by the keys in the schema.
///
/// # Errors
/// [`PatchError::Malformed`] for an invalid directive.
pub fn strategic(
    object: &mut Value,
    patch: &Value,
    schema: &'static Schema,
) -> Result<(), PatchError> {
    let (Value::Object(fields), Value::Object(patch)) = (object, patch) else {
        return Err(PatchError::Malformed("cannot restore slice from map".to_owned()));
    };
    let merged = strategic::merge(std::mem::take(fields), patch, Some(schema))?;
    *fields = merged.unwrap_or_else(Map::new);
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn patch_error(patch: &Value) -> PatchError {
        let mut object = json!({"a": "x".repeat(1000), "b": []});
        let before = object.clone();
        let error = super::json(&mut object, patch).unwrap_err();
        assert_eq!(object, before, "a failed patch must not change the object");
        error
    }

    #[test]
    fn json_patch_is_bounded_and_atomic() {
        let copy = json!({"op": "copy", "from": "", "path": "/b/-"});
        let doubled = patch_error(&json!(vec![copy; 9000]));
        assert!(
            matches!(&doubled, PatchError::NotApplicable(message) if message.contains("exceeding the limit 3145728")),
            "{doubled}"
        );
        let many =
            patch_error(&json!(vec![json!({"op": "test", "path": "/b", "value": []}); 10_001]));
        let message = "The allowed maximum operations in a JSON patch is 10000, got 10001";
        assert_eq!(many, PatchError::TooLarge(message.to_owned()));
        let add = json!({"op": "add", "path": "/c", "value": 1});
        for (patch, is_malformed) in [
            (json!([add, {"op": "remove", "path": "/none"}]), false),
            (json!([add, {"op": "test", "path": "/a", "value": "y"}]), false),
            (json!([{"op": "none", "path": "/a"}]), false),
            (json!({"op": "remove", "path": "/a"}), true),
        ] {
            assert_eq!(
                matches!(patch_error(&patch), PatchError::Malformed(_)),
                is_malformed,
                "{patch}"
            );
        }
    }
}

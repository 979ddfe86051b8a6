//! JSON, merge and strategic merge patches.

mod strategic;

use json_patch::PatchOperation;
use serde_json::{Map, Value};

use crate::{
    decode::{DEPTH_MAX, fits_depth},
    schema::Schema,
};

/// Maximum number of operations in a JSON patch, as in Kubernetes.
const OPERATIONS_MAX: usize = 10_000;
/// Maximum bytes added by `copy` operations, as in Kubernetes. Each copy can double the object.
const COPIED_BYTES_MAX: usize = 3 << 20;
/// Maximum work of a JSON patch, in values visited. Shifting a list item counts as 1/32.
const WORK_MAX: usize = 1 << 22;
/// The extra work of copying a value, which limits the memory that copies take.
const COPY_WORK: usize = 16;

/// An error applying a patch.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PatchError {
    /// The patch is malformed.
    #[error("{0}")]
    Malformed(String),
    /// A list item of a strategic merge patch lacks its merge key. Kubernetes responds with 500.
    #[error("{0}")]
    MissingMergeKey(String),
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
    let (mut patched, mut copied, mut work) = (object.clone(), 0_usize, 0_usize);
    for operation in &operations.0 {
        work += check_operation(&patched, operation)?;
        if work > WORK_MAX {
            return Err(PatchError::TooLarge(format!(
                "the JSON patch moves more than {WORK_MAX} values; split it"
            )));
        }
        if let PatchOperation::Copy(copy) = operation {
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

/// Checks that an operation keeps the object within the maximum depth, and returns its work.
fn check_operation(object: &Value, operation: &PatchOperation) -> Result<usize, PatchError> {
    let shifts = |path: &str| {
        let parent = path.rsplit_once('/').and_then(|(parent, _)| object.pointer(parent));
        let is_append = path.ends_with("/-");
        parent.and_then(Value::as_array).filter(|_| !is_append).map_or(0, |list| list.len() / 32)
    };
    let path = operation.path().as_str();
    let (value, work) = match operation {
        PatchOperation::Add(add) => (Some(&add.value), shifts(path)),
        PatchOperation::Replace(replace) => (Some(&replace.value), 0),
        PatchOperation::Copy(copy) => {
            let source = object.pointer(copy.from.as_str());
            (source, shifts(path) + source.map_or(0, count_values) * COPY_WORK)
        }
        PatchOperation::Move(moved) => {
            let from = moved.from.as_str();
            (object.pointer(from), shifts(from) + shifts(path))
        }
        PatchOperation::Remove(_) => (None, shifts(path)),
        PatchOperation::Test(_) => (None, 0),
    };
    let levels = DEPTH_MAX.saturating_sub(path.matches('/').count());
    if value.is_some_and(|value| !fits_depth(value, levels)) {
        return Err(PatchError::NotApplicable("exceeded max depth".to_owned()));
    }
    Ok(work + value.map_or(0, count_values))
}

fn count_values(value: &Value) -> usize {
    1 + match value {
        Value::Array(items) => items.iter().map(count_values).sum(),
        // A map takes as much memory as many other values.
        Value::Object(fields) if !fields.is_empty() => {
            4 + fields.values().map(count_values).sum::<usize>()
        }
        _ => 0,
    }
}

/// Applies a merge patch (RFC 7396).
pub fn merge(object: &mut Value, patch: &Value) {
    json_patch::merge(object, patch);
}

/// Applies a strategic merge patch, merging lists by the keys in the schema.
///
/// # Errors
/// [`PatchError`] for an invalid directive or list item.
pub fn strategic(object: &mut Value, patch: &Value, schema: &Schema) -> Result<(), PatchError> {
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

    #[test]
    fn json_patch_is_bounded_in_depth_and_work() {
        let mut operations = vec![json!({"op": "add", "path": "/c", "value": {}})];
        operations.extend((0..16).map(
            |round| json!({"op": "copy", "from": "/c", "path": "/c".repeat((1 << round) + 1)}),
        ));
        let too_deep = PatchError::NotApplicable("exceeded max depth".to_owned());
        assert_eq!(patch_error(&operations.into()), too_deep);
        let mut operations = vec![json!({"op": "add", "path": "/c", "value": vec![0; 50_000]})];
        operations.extend(vec![json!({"op": "move", "from": "/c", "path": "/c"}); 9000]);
        assert!(matches!(patch_error(&operations.into()), PatchError::TooLarge(_)));
    }
}

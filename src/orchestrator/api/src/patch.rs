//! Patches: three ways to say what changes.

mod strategic;

use serde_json::{Map, Value};

use crate::schema::Type;

/// Operations that one JSON patch may have, as in Kubernetes.
const OPERATIONS_MAX: usize = 10_000;
/// Bytes that the `copy` operations of one JSON patch may add, as in Kubernetes: each may double the object.
const COPIED_BYTES_MAX: usize = 3 << 20;

/// A patch that cannot be applied.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    /// It is no patch.
    #[error("{0}")]
    Malformed(String),
    /// It has too many operations.
    #[error("{0}")]
    TooLarge(String),
    /// It does not fit the object: a test fails, or a path is not there.
    #[error("{0}")]
    Unfit(String),
}

/// Applies a JSON patch (RFC 6902); on an error the object is as it was.
///
/// # Errors
/// [`Refused`].
pub fn json(object: &mut Value, patch: &Value) -> Result<(), Refused> {
    let Some(operations) = patch.as_array().filter(|all| all.iter().all(Value::is_object)) else {
        let found = if patch.is_object() { "object" } else { "value" };
        return Err(Refused::Malformed(format!(
            "error decoding patch: json: cannot unmarshal {found} into Go value of type []handlers.jsonPatchOp"
        )));
    };
    if operations.len() > OPERATIONS_MAX {
        let count = operations.len();
        return Err(Refused::TooLarge(format!(
            "The allowed maximum operations in a JSON patch is {OPERATIONS_MAX}, got {count}"
        )));
    }
    let unfit = |error: &dyn std::fmt::Display| Refused::Unfit(error.to_string());
    let operations: json_patch::Patch =
        serde_json::from_value(patch.clone()).map_err(|error| unfit(&error))?;
    let (mut changed, mut copied) = (object.clone(), 0_usize);
    for operation in &operations.0 {
        if let json_patch::PatchOperation::Copy(copy) = operation {
            let source = changed.pointer(copy.from.as_str());
            copied += source.map_or(0, |source| source.to_string().len());
            if copied > COPIED_BYTES_MAX {
                return Err(Refused::Unfit(format!(
                    "Unable to complete the copy, the accumulated size increase of copy is {copied}, exceeding the \
                     limit {COPIED_BYTES_MAX}"
                )));
            }
        }
        json_patch::patch_unsafe(&mut changed, std::slice::from_ref(operation))
            .map_err(|error| unfit(&error))?;
    }
    *object = changed;
    Ok(())
}

/// Applies a merge patch (RFC 7396): null removes, objects merge, all else is replaced.
pub fn merge(object: &mut Value, patch: &Value) {
    json_patch::merge(object, patch);
}

/// Applies a strategic merge patch: lists merge by the keys that their type has.
///
/// # Errors
/// [`Refused::Malformed`] for a directive that makes no sense.
pub fn strategic(object: &mut Value, patch: &Value, shape: &'static Type) -> Result<(), Refused> {
    let (Value::Object(fields), Value::Object(patch)) = (object, patch) else {
        return Err(Refused::Malformed("cannot restore slice from map".to_owned()));
    };
    let merged = strategic::merge(std::mem::take(fields), patch, Some(shape))?;
    *fields = merged.unwrap_or_else(Map::new);
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn refused(patch: &Value) -> Refused {
        let mut object = json!({"a": "x".repeat(1000), "b": []});
        let before = object.clone();
        let error = super::json(&mut object, patch).unwrap_err();
        assert_eq!(object, before, "a refused patch changes nothing");
        error
    }

    #[test]
    fn json_patches_have_bounds_and_leave_no_traces() {
        let copy = json!({"op": "copy", "from": "", "path": "/b/-"});
        let doubled = refused(&json!(vec![copy; 9000]));
        assert!(
            matches!(&doubled, Refused::Unfit(why) if why.contains("exceeding the limit 3145728")),
            "{doubled}"
        );
        let many = refused(&json!(vec![json!({"op": "test", "path": "/b", "value": []}); 10_001]));
        let why = "The allowed maximum operations in a JSON patch is 10000, got 10001";
        assert_eq!(many, Refused::TooLarge(why.to_owned()));
        let add = json!({"op": "add", "path": "/c", "value": 1});
        for (patch, is_malformed) in [
            (json!([add, {"op": "remove", "path": "/none"}]), false),
            (json!([add, {"op": "test", "path": "/a", "value": "y"}]), false),
            (json!([{"op": "none", "path": "/a"}]), false),
            (json!({"op": "remove", "path": "/a"}), true),
        ] {
            assert_eq!(matches!(refused(&patch), Refused::Malformed(_)), is_malformed, "{patch}");
        }
    }
}

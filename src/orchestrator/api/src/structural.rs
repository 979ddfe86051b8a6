//! Structural schemas of custom resources: validation of a schema, validation of an object against
//! it, and publication as OpenAPI.
//!
//! Field paths and error types are those of kube-apiserver. Pruning is in [`crate::decode`] and
//! defaulting in [`crate::schema`].
//!
//! Source: <https://kubernetes.io/docs/tasks/extend-kubernetes/custom-resources/custom-resource-definitions/>.

mod definition;
mod formats;
mod publish;
mod rules;
#[cfg(test)]
mod tests;
mod values;

use std::collections::HashMap;

use serde_json::Value;

pub use definition::validate_definition;
pub use publish::{publish_v2, publish_v3};

use crate::{
    schema::{ListType, Node, Path, Schema, abbreviate},
    status::{Cause, FieldError},
};

/// Maximum number of errors to report.
const ERRORS_MAX: usize = 100;
/// The field of an error that concerns the whole object.
const NO_FIELD: &str = "<nil>";
const RULES_NOT_CHECKED: &str = "some validation rules were not checked because the object was \
                                 invalid; correct the existing errors to complete validation";

impl Schema {
    /// Validates a pruned and defaulted custom resource, apart from its `metadata`. Returns at most
    /// 100 errors, and none for a built-in type.
    ///
    /// With `old`, transition rules apply and unchanged values are not checked again (ratcheting).
    /// Work is bounded: an object whose validation is too expensive is invalid.
    #[must_use]
    pub fn validate(&self, new: &Value, old: Option<&Value>) -> Vec<FieldError> {
        let Some(root) = self.custom_root() else { return Vec::new() };
        validate(new, old, root, &Path::ROOT, &mut Budget::default())
    }

    /// Like [`Self::validate`] if `new` has a null that the schema does not allow. Otherwise,
    /// returns no errors and evaluates no rules.
    pub(crate) fn validate_nulls(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        let Some(root) = self.custom_root() else { return Vec::new() };
        let mut work = Budget::default().keywords;
        let errors = values::validate(new, Some(old), root, &Path::ROOT, &mut work);
        let is_null = |error: &FieldError| error.cause == Some(Cause::Null);
        if errors.iter().any(is_null) { self.validate(new, Some(old)) } else { Vec::new() }
    }
}

/// The work left for one request.
struct Budget {
    /// For OpenAPI keywords, in values visited.
    keywords: usize,
    /// For CEL rules, in units of cost.
    rules: usize,
}

impl Default for Budget {
    fn default() -> Self {
        // The budget for rules is that of Kubernetes.
        Self { keywords: 20_000_000, rules: 10_000_000 }
    }
}

fn validate(
    new: &Value,
    old: Option<&Value>,
    node: &Node,
    path: &Path<'_>,
    budget: &mut Budget,
) -> Vec<FieldError> {
    let mut errors = values::validate(new, old, node, path, &mut budget.keywords);
    // Rules assume that types, required fields and size limits hold.
    let is_blocking = |error: &FieldError| {
        !["FieldValueInvalid", "FieldValueDuplicate"].contains(&error.reason())
    };
    if node.has_rules && errors.iter().any(is_blocking) {
        let error = FieldError::invalid(NO_FIELD, Value::Null, RULES_NOT_CHECKED);
        errors.push(error.caused_by(Cause::RulesNotChecked));
    } else {
        errors.extend(rules::validate(new, old, node, path, &mut budget.rules));
    }
    errors.truncate(ERRORS_MAX);
    errors
}

fn field_name(path: &Path<'_>) -> String {
    Some(path.to_string()).filter(|name| !name.is_empty()).unwrap_or_else(|| NO_FIELD.to_owned())
}

/// Shortens a value for use in an error.
fn quote(value: &Value) -> Value {
    let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    let short = abbreviate(&text);
    if short.len() == text.len() { value.clone() } else { format!("{short}...").into() }
}

/// Returns what identifies an item of a set or map list.
fn identity(item: &Value, list_type: &ListType) -> Value {
    match list_type {
        ListType::Map(keys) => {
            let fields = keys.iter().filter_map(|key| Some((key.clone(), item.get(key)?.clone())));
            Value::Object(fields.collect())
        }
        _ => item.clone(),
    }
}

/// Returns the old version of each item. Only the items of a map list can be correlated.
fn correlate<'a>(items: &[Value], old: Option<&'a Value>, node: &Node) -> Vec<Option<&'a Value>> {
    let (ListType::Map(_), Some(Value::Array(old))) = (&node.list_type, old) else {
        return vec![None; items.len()];
    };
    let by_key: HashMap<Value, &Value> =
        old.iter().rev().map(|item| (identity(item, &node.list_type), item)).collect();
    items.iter().map(|item| by_key.get(&identity(item, &node.list_type)).copied()).collect()
}

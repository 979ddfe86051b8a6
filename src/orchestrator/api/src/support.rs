//! Which fields of pods and Services have an effect.
//!
//! One table classifies every field. The API server derives its warnings from it, the agent refuses
//! pods by it, and `docs/kubernetes/support.md` is generated from it.

mod table;
#[cfg(test)]
mod tests;

use serde_json::Value;

use crate::schema::{FieldType, Schema};
use table::TABLE;

/// Maximum number of findings for one object.
const FINDINGS_MAX: usize = 100;

/// What happens if a field is set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Support {
    /// It works as in Kubernetes, except for nested fields that have their own rows.
    Implemented,
    /// The API server warns, and the object works without the field.
    Warning,
    /// The API server warns, and a real node does not start the pod.
    StopsPod,
}

/// Classifies some fields of one `core/v1` type.
struct Row {
    type_name: &'static str,
    /// Field names, separated by white space.
    fields: &'static str,
    /// If not empty, the row applies only to values that start with this.
    value: &'static str,
    support: Support,
    /// Why the fields are not implemented, and what to use instead.
    note: &'static str,
}

impl Row {
    fn covers(&self, type_name: &str, field: &str) -> bool {
        self.type_name == type_name && self.fields.split_whitespace().any(|name| name == field)
    }

    fn matches(&self, value: &Value) -> bool {
        match value {
            // Charts often render a disabled feature as an empty object.
            Value::Object(fields) => self.value.is_empty() && !fields.is_empty(),
            Value::Array(list) => list.iter().any(|item| self.matches(item)),
            Value::String(text) => text.starts_with(self.value),
            Value::Null => false,
            other => other.to_string().starts_with(self.value),
        }
    }
}

/// Returns the name under which the table lists a type.
fn table_name(schema: &Schema) -> &'static str {
    match schema.go_name() {
        "EphemeralContainer" => "Container",
        name => name,
    }
}

/// Returns the `core/v1` type of a field or of its items. Other types have no rows of their own.
fn nested_schema(field_type: FieldType) -> Option<&'static Schema> {
    match field_type {
        FieldType::Object(index) => {
            Some(Schema::by_index(index)).filter(|schema| schema.name.starts_with("core.v1."))
        }
        FieldType::List(item) => nested_schema(*item),
        _ => None,
    }
}

/// A search for fields whose support is one of `wanted`.
struct Search<'a> {
    wanted: &'a [Support],
    /// The path to the current value: field names, each with a list index if it is a list.
    path: Vec<(&'a str, Option<usize>)>,
    findings: Vec<String>,
}

impl<'a> Search<'a> {
    fn run(type_name: &str, value: &'a Value, path: &'a str, wanted: &'a [Support]) -> Vec<String> {
        let mut search = Self { wanted, path: vec![(path, None)], findings: Vec::new() };
        if let Some(schema) = Schema::by_name(type_name) {
            search.visit(schema, value);
        }
        search.findings
    }

    fn visit(&mut self, schema: &Schema, object: &'a Value) {
        let type_name = table_name(schema);
        for (name, value) in object.as_object().into_iter().flatten() {
            let mut rows = TABLE.iter().filter(|row| self.wanted.contains(&row.support));
            if let Some(row) = rows.find(|row| row.covers(type_name, name) && row.matches(value)) {
                self.report(name, row);
            } else if let Some(nested) =
                schema.field(name).and_then(|it| nested_schema(it.field_type))
            {
                let list = value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice);
                for (index, item) in list.iter().enumerate() {
                    self.path.push((name, value.is_array().then_some(index)));
                    self.visit(nested, item);
                    self.path.pop();
                }
            }
        }
    }

    fn report(&mut self, field: &str, row: &Row) {
        if self.findings.len() >= FINDINGS_MAX {
            return;
        }
        let segments = self.path.iter().map(|(name, index)| match index {
            Some(index) => format!("{name}[{index}]"),
            None => (*name).to_owned(),
        });
        let path = segments.collect::<Vec<_>>().join(".");
        let sequel = if row.support == Support::StopsPod { "; the pod will not start" } else { "" };
        self.findings.push(format!("{path}.{field}: {}{sequel}", row.note));
    }
}

/// Returns a warning for each field of `value` that is not implemented, at most 100. `type_name` is
/// a schema's name, such as `core.v1.PodSpec`, and `path` is where `value` lies in its object.
pub(crate) fn warnings(type_name: &str, value: &Value, path: &str) -> Vec<String> {
    Search::run(type_name, value, path, &[Support::Warning, Support::StopsPod])
}

fn check(type_name: &str, value: &Value, path: &str) -> Result<(), String> {
    Search::run(type_name, value, path, &[Support::StopsPod]).into_iter().next().map_or(Ok(()), Err)
}

/// Checks that a node can run a pod with this spec.
///
/// # Errors
/// Names the first unsupported field without which the pod must not run, and the reason.
pub fn check_pod(spec: &Value) -> Result<(), String> {
    check("core.v1.PodSpec", spec, "spec")
}

/// Checks that a node can run one container.
///
/// # Errors
/// As for [`check_pod`].
pub fn check_container(container: &Value) -> Result<(), String> {
    check("core.v1.Container", container, "container")
}

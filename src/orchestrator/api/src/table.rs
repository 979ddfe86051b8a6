//! Server-side table output for `kubectl get`.

pub(crate) mod apps;
pub(crate) mod core;
pub(crate) mod others;
pub(crate) mod storage;

use serde_json::{Value, json};

use crate::{
    meta::{items, text, value_at},
    resource::Resource,
    selector::format_selector,
    time,
};

/// Placeholder for an empty cell.
pub(crate) const NONE: &str = "<none>";
const UNKNOWN: &str = "<unknown>";

/// Returns the column definitions of a resource.
#[must_use]
pub fn columns(resource: &Resource) -> Value {
    resource.strategy().columns()
}

/// Returns an object's row, one cell per column, at Unix time `now`.
#[must_use]
pub fn cells(resource: &Resource, object: &Value, now: i64) -> Vec<Value> {
    resource.strategy().cells(object, now)
}

/// Returns the definition of a built-in column. A trailing `+` means only with `-o wide`.
pub(crate) fn column(name: &str) -> Value {
    let (name, priority) = name.strip_suffix('+').map_or((name, 0), |name| (name, 1));
    let column_type = match name {
        "Desired" | "Current" | "Up-to-date" | "Available" | "Data" | "Value" => "integer",
        _ => "string",
    };
    let format = if name == "Name" && priority == 0 { "name" } else { "" };
    json!({ "name": name, "type": column_type, "format": format, "description": "", "priority": priority })
}

/// Returns a row of the name and the creation timestamp.
pub(crate) fn created_at(object: &Value, _now: i64) -> Vec<Value> {
    vec![name(object), text(object, "metadata.creationTimestamp").into()]
}

/// Returns a row of the name, the scalars or lists of strings at `paths`, and the age.
pub(crate) fn fields(object: &Value, paths: &[&str], now: i64) -> Vec<Value> {
    let cell = |path: &&str| match value_at(object, path) {
        Value::Null => NONE.into(),
        Value::String(text) => or_none(text),
        Value::Array(items) => {
            or_none(&items.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(","))
        }
        other => other.to_string().into(),
    };
    [name(object)].into_iter().chain(paths.iter().map(cell)).chain([age(object, now)]).collect()
}

/// Returns a row of the name, the length of the list at `path`, and the age.
pub(crate) fn length(object: &Value, path: &str, now: i64) -> Vec<Value> {
    vec![name(object), items(object, path).count().to_string().into(), age(object, now)]
}

pub(crate) fn name(object: &Value) -> Value {
    text(object, "metadata.name").into()
}

pub(crate) fn or_none(text: &str) -> Value {
    if text.is_empty() { NONE } else { text }.into()
}

/// Formats the time elapsed since an RFC 3339 timestamp.
pub(crate) fn format_elapsed(timestamp: &str, now: i64) -> String {
    time::parse(timestamp)
        .map_or_else(|| UNKNOWN.to_owned(), |timestamp| time::age(now - timestamp))
}

pub(crate) fn age(object: &Value, now: i64) -> Value {
    format_elapsed(text(object, "metadata.creationTimestamp"), now).into()
}

/// Returns the container names and images of a pod spec.
pub(crate) fn containers(spec: &Value) -> [Value; 2] {
    ["name", "image"].map(|field| {
        let values: Vec<&str> =
            items(spec, "containers").map(|container| text(container, field)).collect();
        values.join(",").into()
    })
}

/// Formats labels as `a=b,c=d`.
pub(crate) fn format_labels(labels: &Value) -> Value {
    let pair =
        |(key, value): (&String, &Value)| format!("{key}={}", value.as_str().unwrap_or_default());
    let values: Vec<String> = labels.as_object().into_iter().flatten().map(pair).collect();
    or_none(&values.join(","))
}

/// Formats a label selector.
pub(crate) fn selector(selector: &Value) -> Value {
    or_none(&format_selector(selector))
}

/// Returns the integer at `path`, or 0 if missing.
pub(crate) fn count(object: &Value, path: &str) -> i64 {
    value_at(object, path).as_i64().unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_has_as_many_cells_as_columns() {
        for resource in crate::kinds::builtin().iter().filter(|resource| resource.is_stored()) {
            let columns = columns(resource);
            let cells = cells(resource, &json!({"metadata": {"name": "a"}}), 0);
            assert_eq!(columns.as_array().unwrap().len(), cells.len(), "{}", resource.kind);
        }
    }
}

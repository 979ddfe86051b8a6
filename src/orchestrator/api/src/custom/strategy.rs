//! The strategy of one version of a custom resource.

use std::sync::Arc;

use serde_json::{Value, json};

use crate::{
    definition::{Definition, Version},
    json_path::JsonPath,
    meta::{items, object_mut, text, value_at},
    resource_info::{ResourceInfo, ScalePaths},
    schema::Schema,
    status::FieldError,
    strategy::Strategy,
    table, time,
};

pub(super) struct Custom {
    definition: Option<Arc<Definition>>,
    version: String,
    has_status: bool,
    scale: Option<ScalePaths>,
    /// The columns after `Name`: the definition of each, and its path.
    columns: Vec<(Value, JsonPath)>,
}

impl Custom {
    pub(super) fn new(
        info: &ResourceInfo,
        version: &Version,
        definition: Option<Arc<Definition>>,
    ) -> Self {
        let age =
            [json!({ "name": "Age", "type": "date", "jsonPath": ".metadata.creationTimestamp" })];
        let declared = version.additional_printer_columns.as_array().filter(|all| !all.is_empty());
        Self {
            definition,
            version: version.name.clone(),
            has_status: version.has_status(),
            scale: info.scale_paths.clone(),
            // As in Kubernetes, the table ends before a column whose path is malformed.
            columns: declared.map_or(&age[..], Vec::as_slice).iter().map_while(column).collect(),
        }
    }

    fn schema(&self) -> Option<&Schema> {
        self.definition.as_ref()?.schema(&self.version)
    }

    fn validate_object(&self, new: &Value, old: Option<&Value>, errors: &mut Vec<FieldError>) {
        errors.extend(self.schema().into_iter().flat_map(|schema| schema.validate(new, old)));
        let Some(scale) = &self.scale else { return };
        validate_replicas(new, &scale.spec_replicas, errors);
        validate_replicas(new, &scale.status_replicas, errors);
        if let Some(path) = &scale.label_selector
            && !matches!(value_at(new, path), Value::Null | Value::String(_))
        {
            let value = value_at(new, path).clone();
            errors.push(FieldError::invalid(format!(".{path}"), value, "must be a string"));
        }
    }
}

fn validate_replicas(object: &Value, path: &str, errors: &mut Vec<FieldError>) {
    let value = value_at(object, path);
    let detail = match value.as_i64() {
        _ if value.is_null() => return,
        Some(..0) | None => "should be a non-negative integer",
        Some(count) if count > i64::from(i32::MAX) => "should be less than or equal to 2147483647",
        Some(_) => return,
    };
    errors.push(FieldError::invalid(format!(".{path}"), value.clone(), detail));
}

fn column(declared: &Value) -> Option<(Value, JsonPath)> {
    let path = text(declared, "jsonPath");
    let description = match text(declared, "description") {
        "" => format!("Custom resource definition column (in JSONPath format): {path}"),
        description => description.to_owned(),
    };
    let definition = json!({
        "name": declared["name"], "type": declared["type"], "format": text(declared, "format"),
        "description": description, "priority": declared["priority"].as_i64().unwrap_or(0),
    });
    Some((definition, JsonPath::parse(path)?))
}

/// Returns the cell for a value, or null if the value does not have the column's type.
fn cell(column_type: &str, value: &Value, now: i64) -> Value {
    match (column_type, value) {
        ("string", Value::String(_))
        | ("boolean", Value::Bool(_))
        | ("number", Value::Number(_)) => value.clone(),
        ("string", _) if !value.is_null() => value.to_string().into(),
        ("integer", Value::Number(number)) => {
            let truncated = || format!("{:.0}", number.as_f64()?.trunc()).parse().ok();
            number.as_i64().or_else(truncated).into()
        }
        ("date", Value::String(text)) => match time::parse(text) {
            Some(seconds) => time::age(now.saturating_sub(seconds)).into(),
            None => "<invalid>".into(),
        },
        _ => Value::Null,
    }
}

impl Strategy for Custom {
    fn apply_defaults(&self, object: &mut Value) {
        if let Some(schema) = self.schema() {
            schema.apply_defaults(object);
        }
    }

    fn prepare_for_create(&self, object: &mut Value) {
        if self.has_status {
            object_mut(object).remove("status");
        }
    }

    fn prepare_for_status_update(&self, mut submitted: Value, object: &mut Value) {
        match object_mut(&mut submitted).remove("status") {
            Some(status) => object_mut(object).insert("status".to_owned(), status),
            None => object_mut(object).remove("status"),
        };
    }

    fn validate(&self, object: &Value, errors: &mut Vec<FieldError>) {
        self.validate_object(object, None, errors);
    }

    fn validate_update(&self, old: &Value, new: &Value, errors: &mut Vec<FieldError>) {
        self.validate_object(new, Some(old), errors);
    }

    fn validate_status(&self, old: &Value, new: &Value, errors: &mut Vec<FieldError>) {
        self.validate_object(new, Some(old), errors);
    }

    fn warnings(&self, object: &Value) -> Vec<String> {
        let standard = ["kubernetes", "orphan", "foregroundDeletion"];
        let finalizers = items(object, "metadata.finalizers").filter_map(Value::as_str);
        let unqualified = finalizers.filter(|name| !name.contains('/') && !standard.contains(name));
        let warning = |name: &str| {
            let path = if name.contains('.') { " including a path (/)" } else { "" };
            format!(
                "metadata.finalizers: {name:?}: prefer a domain-qualified finalizer name{path} to \
                 avoid accidental conflicts with other finalizer writers"
            )
        };
        // One is enough to point out the habit, and keeps the response headers small.
        unqualified.take(1).map(warning).collect()
    }

    fn columns(&self) -> Value {
        let others = self.columns.iter().map(|(definition, _)| definition.clone());
        [table::column("Name")].into_iter().chain(others).collect()
    }

    fn cells(&self, object: &Value, now: i64) -> Vec<Value> {
        let others = self.columns.iter().map(|(definition, path)| {
            cell(text(definition, "type"), path.first(object).unwrap_or(&Value::Null), now)
        });
        [table::name(object)].into_iter().chain(others).collect()
    }
}

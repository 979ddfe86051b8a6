//! Validates a value against OpenAPI keywords, list types and the rules for embedded resources.

use std::{cmp::Ordering, collections::HashMap};

use serde_json::{Map, Number, Value};

use super::{ERRORS_MAX, NO_FIELD, correlate, field_name, formats, identity, quote};
use crate::{
    names,
    schema::{Additional, Constraints, JsonType, ListType, Node, Path, abbreviate},
    status::{Cause, FieldError},
};

/// The work of reporting an error, relative to visiting a value.
const ERROR_WORK: usize = 20;
/// Maximum number of allowed values to list in an error.
const SUPPORTED_VALUES_MAX: usize = 100;

pub(super) fn validate(
    value: &Value,
    old: Option<&Value>,
    node: &Node,
    path: &Path<'_>,
    work_left: &mut usize,
) -> Vec<FieldError> {
    let mut validator = Validator { errors: Vec::new(), work_left: *work_left };
    validator.value(value, old, node, path);
    *work_left = validator.work_left;
    if *work_left == 0 {
        let detail = "the object is too large to validate against its schema";
        return vec![FieldError::forbidden(field_name(path), detail)];
    }
    validator.errors
}

fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "boolean",
        Value::Number(number) if number.is_i64() => "integer",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

fn compare(a: &Number, b: &Number) -> Ordering {
    match (a.as_i64(), b.as_i64()) {
        (Some(a), Some(b)) => a.cmp(&b),
        _ => a.as_f64().partial_cmp(&b.as_f64()).unwrap_or(Ordering::Equal),
    }
}

fn is_multiple(number: &Number, factor: &Number) -> bool {
    if let (Some(number), Some(factor)) = (number.as_i64(), factor.as_i64()) {
        return factor > 0 && number % factor == 0;
    }
    let quotient = number.as_f64().unwrap_or(f64::NAN) / factor.as_f64().unwrap_or(f64::NAN);
    // Decimal fractions such as 0.1 are not exact in binary.
    (quotient - quotient.round()).abs() <= quotient.abs() * 1e-9
}

struct Validator {
    errors: Vec<FieldError>,
    work_left: usize,
}

impl Validator {
    /// Charges work and returns whether to go on.
    fn charge(&mut self, work: usize) -> bool {
        self.work_left = self.work_left.saturating_sub(work);
        self.work_left > 0 && self.errors.len() < ERRORS_MAX
    }

    fn report(&mut self, error: FieldError) {
        if self.charge(ERROR_WORK + error.field.len() / 10) {
            self.errors.push(error);
        }
    }

    fn invalid(&mut self, path: &Path<'_>, value: Value, expectation: &str) {
        let detail = format!("{path} in body should {expectation}");
        self.report(FieldError::invalid(field_name(path), value, &detail));
    }

    fn wrong_type(&mut self, path: &Path<'_>, value: &Value, expected: &str, found: &str) {
        let found = abbreviate(found);
        let detail = format!("{path} in body must be of type {expected}: {found:?}");
        let error = FieldError::type_invalid(field_name(path), found, &detail);
        self.report(if value.is_null() { error.caused_by(Cause::Null) } else { error });
    }

    fn value(&mut self, value: &Value, old: Option<&Value>, node: &Node, path: &Path<'_>) {
        if !self.charge(1) || old == Some(value) {
            return;
        }
        let found = type_name(value);
        match node.json_type {
            _ if value.is_null() && node.is_nullable => {}
            _ if node.is_int_or_string && ["integer", "string"].contains(&found) => {}
            _ if node.is_int_or_string => self.wrong_type(path, value, "integer,string", found),
            Some(JsonType::Number) if value.is_number() => {}
            Some(expected) if expected.name() != found => {
                self.wrong_type(path, value, expected.name(), found);
            }
            _ => {}
        }
        if let Some(constraints) = &node.constraints {
            self.constraints(value, constraints, path);
        }
        match value {
            Value::String(text)
                if !node.format.is_empty()
                    && self.charge(text.len() / 10)
                    && !formats::is_valid(&node.format, text) =>
            {
                self.wrong_type(path, value, &node.format, text);
            }
            Value::Number(number)
                if &*node.format == "int32"
                    && number.as_i64().is_some_and(|number| i32::try_from(number).is_err()) =>
            {
                self.invalid(path, value.clone(), "be of type integer with format int32");
            }
            Value::Array(items) => self.list(items, old, node, path),
            Value::Object(fields) => self.object(fields, old, node, path),
            _ => {}
        }
    }

    fn list(&mut self, items: &[Value], old: Option<&Value>, node: &Node, path: &Path<'_>) {
        if let Some(item_node) = node.items.as_deref().filter(|_| self.charge(items.len())) {
            for (index, (item, old)) in items.iter().zip(correlate(items, old, node)).enumerate() {
                self.value(item, old, item_node, &path.index(index));
            }
        }
        if matches!(node.list_type, ListType::Map(_))
            && let Some(index) = items.iter().position(|item| !item.is_object() && !item.is_null())
        {
            let detail = "must be an object for an array of list-type map";
            return self.report(FieldError::invalid(
                path.index(index),
                quote(&items[index]),
                detail,
            ));
        }
        let old_items = old.and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
        let found = duplicates(items, &node.list_type);
        if !found.is_empty() && duplicates(old_items, &node.list_type).is_empty() {
            for index in found {
                let key = quote(&identity(&items[index], &node.list_type));
                self.report(FieldError::duplicate(path.index(index), key));
            }
        }
    }

    fn object(
        &mut self,
        fields: &Map<String, Value>,
        old: Option<&Value>,
        node: &Node,
        path: &Path<'_>,
    ) {
        if !self.charge(fields.len()) {
            return;
        }
        for (name, value) in fields {
            if let Some(child) = node.child(name) {
                self.value(value, old.and_then(|old| old.get(name)), child, &path.field(name));
            } else if matches!(node.additional, Additional::Forbidden) && self.charge(1) {
                let detail = format!("{} in body is a forbidden property", path.field(name));
                self.report(FieldError::invalid(field_name(path), abbreviate(name), &detail));
            }
        }
        if node.is_resource && !matches!(path, Path::Root(_)) {
            self.embedded_resource(fields, path);
        }
    }

    fn embedded_resource(&mut self, fields: &Map<String, Value>, path: &Path<'_>) {
        for name in ["apiVersion", "kind"] {
            let field = path.field(name);
            let Some(value) = fields.get(name) else {
                self.report(FieldError::required(field, ""));
                continue;
            };
            let text = value.as_str().unwrap_or_default();
            let detail = match name {
                _ if text.is_empty() => "must not be empty",
                "apiVersion" if text.matches('/').count() > 1 => "unexpected GroupVersion string",
                "kind"
                    if !names::is_dns_label(&text.to_lowercase())
                        || !text.starts_with(char::is_alphabetic) =>
                {
                    "may have mixed case, but should otherwise be a DNS-1035 label"
                }
                _ => continue,
            };
            self.report(FieldError::invalid(field, quote(value), detail));
        }
        if let Some(metadata) = fields.get("metadata") {
            self.embedded_metadata(metadata, &path.field("metadata"));
        }
    }

    fn embedded_metadata(&mut self, metadata: &Value, path: &Path<'_>) {
        let mut check = |field: &str, text: &str, is_valid: bool, what: &str| {
            if !is_valid && self.charge(1) {
                let detail = format!("must be a valid {what}");
                self.report(FieldError::invalid(path.field(field), abbreviate(text), &detail));
            }
        };
        let text = |field: &str| metadata[field].as_str().unwrap_or_default();
        let entries = |field: &str| metadata[field].as_object().into_iter().flatten();
        for field in ["name", "generateName"] {
            let name = text(field);
            let is_dots = field == "name" && [".", ".."].contains(&name);
            check(field, name, !is_dots && !name.contains(['/', '%']), "path segment");
        }
        let namespace = text("namespace");
        let is_valid = namespace.is_empty() || names::is_dns_label(namespace);
        check("namespace", namespace, is_valid, "RFC 1123 label");
        for (key, value) in entries("labels") {
            let value = value.as_str().unwrap_or_default();
            check("labels", key, names::is_qualified(key), "qualified name");
            check("labels", value, names::is_label_value(value), "label value");
        }
        for (key, _) in entries("annotations") {
            check("annotations", key, names::is_qualified(&key.to_lowercase()), "qualified name");
        }
        for name in
            metadata["finalizers"].as_array().into_iter().flatten().filter_map(Value::as_str)
        {
            check("finalizers", name, names::is_qualified(name), "qualified name");
        }
    }

    fn constraints(&mut self, value: &Value, constraints: &Constraints, path: &Path<'_>) {
        match value {
            Value::Null | Value::Bool(_) => {}
            Value::String(text) => self.string(text, constraints, path),
            Value::Number(number) => self.number(number, constraints, path),
            Value::Array(items) => self.count(items.len(), constraints.items, "items", path),
            Value::Object(fields) => {
                self.count(fields.len(), constraints.properties, "properties", path);
                for name in &constraints.required {
                    if self.charge(1) && !fields.contains_key(name) {
                        self.report(FieldError::required(path.field(name), ""));
                    }
                }
            }
        }
        let allowed = &constraints.allowed;
        let is_value = |option: &Value| match (option, value) {
            (Value::Number(a), Value::Number(b)) => compare(a, b).is_eq(),
            _ => option == value,
        };
        if !allowed.is_empty() && self.charge(allowed.len()) && !allowed.iter().any(is_value) {
            let options = allowed.iter().take(SUPPORTED_VALUES_MAX).map(quote);
            let options: Vec<String> = options
                .map(|option| option.as_str().map_or_else(|| option.to_string(), str::to_owned))
                .collect();
            let options: Vec<&str> = options.iter().map(String::as_str).collect();
            self.report(FieldError::unsupported_value(field_name(path), &quote(value), &options));
        }
        if !value.is_null() {
            self.junctors(value, constraints, path);
        }
    }

    fn string(&mut self, text: &str, constraints: &Constraints, path: &Path<'_>) {
        if !self.charge(text.len() / 100) {
            return;
        }
        let (length, (min, max)) = (text.chars().count(), constraints.length);
        if length > max {
            self.report(FieldError::too_long(field_name(path), max));
        } else if length < min {
            self.invalid(path, abbreviate(text).into(), &format!("be at least {min} chars long"));
        } else if let Some(pattern) = &constraints.pattern {
            let is_match = pattern.compiled().is_ok_and(|compiled| {
                self.charge((text.len() / 10).saturating_mul(compiled.size / 1024))
                    && compiled.regex.is_match(text)
            });
            if !is_match {
                let expectation = format!("match '{}'", abbreviate(&pattern.source));
                self.invalid(path, abbreviate(text).into(), &expectation);
            }
        }
    }

    fn number(&mut self, number: &Number, constraints: &Constraints, path: &Path<'_>) {
        if let Some(factor) = &constraints.multiple_of
            && !is_multiple(number, factor)
        {
            self.invalid(path, number.clone().into(), &format!("be a multiple of {factor}"));
        }
        for (bound, outside, relation) in [
            (&constraints.minimum, Ordering::Less, "greater"),
            (&constraints.maximum, Ordering::Greater, "less"),
        ] {
            let Some((bound, is_exclusive)) = bound else { continue };
            let order = compare(number, bound);
            if order == outside || order.is_eq() && *is_exclusive {
                let or_equal = if *is_exclusive { "" } else { " or equal to" };
                let expectation = format!("be {relation} than{or_equal} {bound}");
                self.invalid(path, number.clone().into(), &expectation);
            }
        }
    }

    fn count(&mut self, count: usize, (min, max): (usize, usize), unit: &str, path: &Path<'_>) {
        if count < min {
            self.invalid(path, count.into(), &format!("have at least {min} {unit}"));
        } else if count > max {
            self.report(FieldError::too_many(field_name(path), count, max));
        }
    }

    /// Returns the errors of a value against an alternative, without reporting them.
    fn attempt(&mut self, value: &Value, node: &Node, path: &Path<'_>) -> Vec<FieldError> {
        let outer = std::mem::take(&mut self.errors);
        self.value(value, None, node, path);
        std::mem::replace(&mut self.errors, outer)
    }

    /// Checks `allOf`, `anyOf`, `oneOf` and `not`.
    fn junctors(&mut self, value: &Value, constraints: &Constraints, path: &Path<'_>) {
        let Constraints { all_of, any_of, one_of, not, .. } = constraints;
        for (keyword, nodes) in [
            ("anyOf", &any_of[..]),
            ("oneOf", &one_of[..]),
            ("allOf", &all_of[..]),
            ("not", not.as_slice()),
        ] {
            if nodes.is_empty() || !self.charge(nodes.len()) {
                continue;
            }
            let (mut passed, mut causes) = (0, Vec::new());
            for node in nodes {
                let errors = self.attempt(value, node, path);
                if errors.is_empty() {
                    passed += 1;
                } else if causes.is_empty() || keyword == "allOf" && causes.len() < ERRORS_MAX {
                    causes.extend(errors);
                }
            }
            let expectation = match (keyword, passed) {
                ("anyOf", 0) => "validate at least one schema (anyOf)".to_owned(),
                ("oneOf", 0) => {
                    "validate one and only one schema (oneOf). Found none valid".to_owned()
                }
                ("oneOf", 2..) => {
                    causes.clear();
                    format!(
                        "validate one and only one schema (oneOf). Found {passed} valid alternatives"
                    )
                }
                ("allOf", _) if passed < nodes.len() => {
                    "validate all the schemas (allOf)".to_owned()
                }
                ("not", 1) => "not validate the schema (not)".to_owned(),
                _ => continue,
            };
            self.report(FieldError::invalid(
                NO_FIELD,
                "",
                &format!("\"{path}\" must {expectation}"),
            ));
            causes.into_iter().for_each(|cause| self.report(cause));
        }
    }
}

/// Returns the index of the second item of each repeated identity in a set or map list.
fn duplicates(items: &[Value], list_type: &ListType) -> Vec<usize> {
    if *list_type == ListType::Atomic || items.len() < 2 {
        return Vec::new();
    }
    let mut counts = HashMap::new();
    let is_second = |index: &usize| {
        let count = counts.entry(identity(&items[*index], list_type)).or_insert(0_usize);
        *count += 1;
        *count == 2
    };
    (0..items.len()).filter(is_second).take(ERRORS_MAX).collect()
}

//! Evaluates `x-kubernetes-validations`.

use serde_json::Value;

use super::{ERRORS_MAX, correlate, field_name};
use crate::{
    cel::{self, Binding},
    schema::{JsonType, Node, Path, Rule, abbreviate},
    status::FieldError,
};

/// Maximum length of the result of a `messageExpression` in bytes, as in Kubernetes.
const MESSAGE_BYTES_MAX: usize = 5 << 10;

pub(super) fn validate(
    value: &Value,
    old: Option<&Value>,
    node: &Node,
    path: &Path<'_>,
    budget: &mut usize,
) -> Vec<FieldError> {
    let mut validator = Validator { errors: Vec::new(), budget, is_stopped: false };
    validator.value(Subject { value, old, is_unchanged: false }, node, path);
    validator.errors
}

/// A value with its old version.
#[derive(Clone, Copy)]
struct Subject<'a> {
    value: &'a Value,
    old: Option<&'a Value>,
    /// Whether the value or an ancestor equals its old version.
    is_unchanged: bool,
}

struct Validator<'a> {
    errors: Vec<FieldError>,
    budget: &'a mut usize,
    is_stopped: bool,
}

impl Validator<'_> {
    fn is_done(&self) -> bool {
        self.is_stopped || self.errors.len() >= ERRORS_MAX
    }

    fn value(&mut self, subject: Subject<'_>, node: &Node, path: &Path<'_>) {
        let (value, old) = (subject.value, subject.old.filter(|old| !old.is_null()));
        if !node.has_rules || value.is_null() || self.is_done() {
            return;
        }
        let is_unchanged = subject.is_unchanged || old == Some(value);
        for rule in &node.rules {
            if !self.is_done() {
                self.rule(rule, Subject { value, old, is_unchanged }, node, path);
            }
        }
        match (value, &node.items) {
            (Value::Array(items), Some(item_node)) => {
                let pairs = items.iter().zip(correlate(items, old, node));
                for (index, (value, old)) in pairs.enumerate() {
                    self.value(Subject { value, old, is_unchanged }, item_node, &path.index(index));
                }
            }
            (Value::Object(fields), _) => {
                for (name, value) in fields {
                    let Some(child) = node.child(name) else { continue };
                    let path =
                        if node.values().is_some() { path.key(name) } else { path.field(name) };
                    let old = old.and_then(|old| old.get(name));
                    self.value(Subject { value, old, is_unchanged }, child, &path);
                }
            }
            _ => {}
        }
    }

    fn rule(&mut self, rule: &Rule, subject: Subject<'_>, node: &Node, path: &Path<'_>) {
        let type_name = node.json_type.map_or("", JsonType::name);
        let invalid = |detail: &str| FieldError::invalid(field_name(path), type_name, detail);
        // A skipped rule is not free, because a schema can have thousands for each item of a list.
        *self.budget = self.budget.saturating_sub(1);
        if *self.budget == 0 {
            self.is_stopped = true;
            return self.errors.push(invalid(
                "validation failed due to running out of cost budget, no further validation rules \
                 will be run",
            ));
        }
        let program = match rule.rule.program() {
            Ok(program) => program,
            Err(error) => {
                return self.errors.push(invalid(&format!("rule compile error: {error}")));
            }
        };
        let is_skipped = match program.uses("oldSelf") {
            true => subject.old.is_none() && !rule.is_old_self_optional,
            false => subject.is_unchanged,
        };
        if is_skipped {
            return;
        }
        let bindings = [
            Binding { value: Some(subject.value), declaration: Some(node), is_optional: false },
            Binding {
                value: subject.old,
                declaration: Some(node),
                is_optional: rule.is_old_self_optional,
            },
        ];
        let name = if rule.message.is_empty() { rule.rule.source.trim() } else { &rule.message };
        let name = abbreviate(name);
        let error = match program.test(&bindings, self.budget) {
            Ok(true) => return,
            Ok(false) => self.violation(rule, &bindings, node, path),
            Err(error @ cel::Error::CostLimit) => {
                self.is_stopped = true;
                invalid(&format!(
                    "'{error}': no further validation rules will be run due to call cost exceeds \
                     limit for rule: {name}"
                ))
            }
            Err(error @ cel::Error::NoSuchOverload) => invalid(&format!(
                "'{error}': call arguments did not match a supported operator, function or macro \
                 signature for rule: {name}"
            )),
            Err(error) => {
                self.is_stopped = error == cel::Error::Aborted;
                invalid(&format!("{error} evaluating rule: {name}"))
            }
        };
        self.errors.push(error);
    }

    /// Returns the error for a rule that evaluated to false.
    fn violation(
        &mut self,
        rule: &Rule,
        bindings: &[Binding<'_>],
        node: &Node,
        path: &Path<'_>,
    ) -> FieldError {
        let computed = rule.message_expression.as_ref().and_then(|expression| {
            let text = expression.program().ok()?.text(bindings, self.budget).ok()?;
            let text = text.trim();
            let is_usable = (1..=MESSAGE_BYTES_MAX).contains(&text.len()) && !text.contains('\n');
            is_usable.then(|| text.to_owned())
        });
        let message = computed.unwrap_or_else(|| match rule.message.as_str() {
            "" => format!("failed rule: {:.MESSAGE_BYTES_MAX$}", rule.rule.source.trim()),
            message => format!("{message:.MESSAGE_BYTES_MAX$}"),
        });
        let field = match resolve_field_path(&rule.field_path, node).as_deref() {
            None | Some("") => field_name(path),
            Some(relative) => path.field(relative).into(),
        };
        let type_name = node.json_type.map_or("", JsonType::name);
        match rule.reason.as_str() {
            "FieldValueForbidden" => FieldError::forbidden(field, &message),
            "FieldValueRequired" => FieldError::required(field, &message),
            "FieldValueDuplicate" => FieldError::duplicate(field, type_name),
            _ => FieldError::invalid(field, type_name, &message),
        }
    }
}

/// Converts a `fieldPath` such as `.a['b.c']` to the form used in errors. Returns `None` if it is
/// malformed or the schema has no such field.
pub(super) fn resolve_field_path(mut rest: &str, mut node: &Node) -> Option<String> {
    let mut resolved = String::new();
    while !rest.is_empty() {
        let name = if let Some(quoted) = rest.strip_prefix("['") {
            let (name, tail) = quoted.split_once("']")?;
            rest = tail;
            name.replace("\\'", "'").replace("\\\\", "\\")
        } else {
            let plain = rest.strip_prefix('.')?;
            let (name, tail) = plain.split_at(plain.find(['.', '[']).unwrap_or(plain.len()));
            rest = tail;
            name.to_owned()
        };
        let parent = Path::Root(&resolved);
        let path = if node.values().is_some() { parent.key(&name) } else { parent.field(&name) };
        resolved = path.to_string();
        node = node.child(&name)?;
    }
    Some(resolved)
}

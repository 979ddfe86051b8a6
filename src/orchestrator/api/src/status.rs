//! API errors with the same reasons and messages as Kubernetes.

use std::fmt::Write as _;

use serde_json::{Map, Value, json};

use crate::resource_info::ResourceInfo;

/// An API error, serialized as a `Status` object.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
#[error("{message}")]
pub struct Status {
    /// HTTP status code.
    pub code: u16,
    /// Machine-readable reason, such as `NotFound`.
    pub reason: &'static str,
    /// Human-readable description.
    pub message: String,
    /// The `details` field, or null.
    pub details: Value,
}

/// A validation error for one field.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct FieldError {
    /// The field path.
    pub field: String,
    reason: &'static str,
    message: String,
    pub(crate) cause: Option<Cause>,
}

/// The errors that code treats specially, and that their reason does not tell from others.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum Cause {
    /// An endpoint has a loopback address.
    Loopback,
    /// A custom resource has a null that its schema does not allow.
    Null,
    /// Other errors kept the validation rules from being evaluated.
    RulesNotChecked,
}

fn error(field: impl Into<String>, reason: &'static str, message: String) -> FieldError {
    FieldError { field: field.into(), reason, message, cause: None }
}

impl FieldError {
    pub(crate) fn caused_by(self, cause: Cause) -> Self {
        Self { cause: Some(cause), ..self }
    }

    /// A required field is missing.
    pub fn required(field: impl Into<String>, detail: &str) -> Self {
        let mut message = "Required value".to_owned();
        if !detail.is_empty() {
            let _ = write!(message, ": {detail}");
        }
        error(field, "FieldValueRequired", message)
    }

    /// The value is invalid.
    pub fn invalid(field: impl Into<String>, value: impl Into<Value>, detail: &str) -> Self {
        let value = value.into();
        error(field, "FieldValueInvalid", format!("Invalid value: {value}: {detail}"))
    }

    /// The value has the wrong type or format.
    pub fn type_invalid(field: impl Into<String>, value: impl Into<Value>, detail: &str) -> Self {
        Self { reason: "FieldValueTypeInvalid", ..Self::invalid(field, value, detail) }
    }

    /// Returns the cause's type, such as `FieldValueRequired`.
    #[must_use]
    pub fn reason(&self) -> &'static str {
        self.reason
    }

    /// The value is not one of `supported`.
    pub fn unsupported(field: impl Into<String>, value: &str, supported: &[&str]) -> Self {
        Self::unsupported_value(field, &value.into(), supported)
    }

    /// Like [`Self::unsupported`], for a non-string value.
    pub fn unsupported_value(field: impl Into<String>, value: &Value, supported: &[&str]) -> Self {
        let list: Vec<String> = supported.iter().map(|option| format!("{option:?}")).collect();
        let message = format!("Unsupported value: {value}: supported values: {}", list.join(", "));
        error(field, "FieldValueNotSupported", message)
    }

    /// The value must be unique.
    pub fn duplicate(field: impl Into<String>, value: impl Into<Value>) -> Self {
        error(field, "FieldValueDuplicate", format!("Duplicate value: {}", value.into()))
    }

    /// The value refers to something that does not exist.
    pub fn not_found(field: impl Into<String>, value: &str) -> Self {
        error(field, "FieldValueNotFound", format!("Not found: {value:?}"))
    }

    /// The field must not be set or changed.
    pub fn forbidden(field: impl Into<String>, detail: &str) -> Self {
        error(field, "FieldValueForbidden", format!("Forbidden: {detail}"))
    }

    /// The list has too many items.
    pub fn too_many(field: impl Into<String>, count: usize, count_max: usize) -> Self {
        let message = format!("Too many: {count}: must have at most {count_max} items");
        error(field, "FieldValueTooMany", message)
    }

    /// The value is too long.
    pub fn too_long(field: impl Into<String>, bytes_max: usize) -> Self {
        let message = format!("Too long: may not be more than {bytes_max} bytes");
        error(field, "FieldValueTooLong", message)
    }
}

impl std::fmt::Display for FieldError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}: {}", self.field, self.message)
    }
}

impl Status {
    fn new(code: u16, reason: &'static str, message: impl Into<String>) -> Self {
        Self { code, reason, message: message.into(), details: Value::Null }
    }

    fn with_details(mut self, resource: &ResourceInfo, name: &str) -> Self {
        let mut details = Map::new();
        if !name.is_empty() {
            details.insert("name".to_owned(), name.into());
        }
        if !resource.group.is_empty() {
            details.insert("group".to_owned(), resource.group.as_str().into());
        }
        details.insert("kind".to_owned(), resource.plural.as_str().into());
        self.details = Value::Object(details);
        self
    }

    /// The object does not exist.
    #[must_use]
    pub fn not_found(resource: &ResourceInfo, name: &str) -> Self {
        let message = format!("{} \"{name}\" not found", resource.qualified_name());
        Self::new(404, "NotFound", message).with_details(resource, name)
    }

    /// The request path does not exist.
    #[must_use]
    pub fn no_such_path() -> Self {
        let message = "the server could not find the requested resource";
        Self { details: json!({}), ..Self::new(404, "NotFound", message) }
    }

    /// An object with this name already exists.
    #[must_use]
    pub fn already_exists(resource: &ResourceInfo, name: &str) -> Self {
        let message = format!("{} \"{name}\" already exists", resource.qualified_name());
        Self::new(409, "AlreadyExists", message).with_details(resource, name)
    }

    /// The object was modified concurrently.
    #[must_use]
    pub fn modified(resource: &ResourceInfo, name: &str) -> Self {
        const MESSAGE: &str = "the object has been modified; please apply your changes to the latest version and try again";
        Self::conflict(resource, name, MESSAGE)
    }

    /// Server-side apply conflicts, given as `(manager, path)` pairs.
    #[must_use]
    pub fn apply_conflict(conflicts: &[(String, String)]) -> Self {
        let message = if let [(manager, path)] = conflicts {
            format!("Apply failed with 1 conflict: conflict with {manager}: {path}")
        } else {
            let mut managers: Vec<&String> = conflicts.iter().map(|(manager, _)| manager).collect();
            managers.sort_unstable();
            managers.dedup();
            let mut lines = Vec::new();
            for manager in managers {
                lines.push(format!("conflicts with {manager}:"));
                lines.extend(
                    conflicts
                        .iter()
                        .filter(|(owner, _)| owner == manager)
                        .map(|(_, path)| format!("- {path}")),
                );
            }
            format!("Apply failed with {} conflicts: {}", conflicts.len(), lines.join("\n"))
        };
        let cause = |(manager, path): &(String, String)| json!({ "reason": "FieldManagerConflict", "message": format!("conflict with {manager}"), "field": path });
        let causes: Vec<Value> = conflicts.iter().map(cause).collect();
        Self { details: json!({ "causes": causes }), ..Self::new(409, "Conflict", message) }
    }

    /// The request conflicts with the object's current state.
    #[must_use]
    pub fn conflict(resource: &ResourceInfo, name: &str, detail: &str) -> Self {
        let message = format!(
            "Operation cannot be fulfilled on {} \"{name}\": {detail}",
            resource.qualified_name()
        );
        Self::new(409, "Conflict", message).with_details(resource, name)
    }

    /// The object failed validation.
    #[must_use]
    pub fn invalid(resource: &ResourceInfo, name: &str, errors: &[FieldError]) -> Self {
        Self::invalid_kind(&resource.group, &resource.kind, name, errors)
    }

    /// Like [`Self::invalid`], for a kind that is not stored.
    #[must_use]
    pub fn invalid_kind(group: &str, kind: &str, name: &str, errors: &[FieldError]) -> Self {
        let qualified_kind =
            if group.is_empty() { kind.to_owned() } else { format!("{kind}.{group}") };
        let messages: Vec<String> = errors.iter().map(ToString::to_string).collect();
        let text = if let [only] = messages.as_slice() {
            only.clone()
        } else {
            format!("[{}]", messages.join(", "))
        };
        let cause = |error: &FieldError| json!({ "reason": error.reason, "message": error.message, "field": error.field });
        let causes: Vec<Value> = errors.iter().map(cause).collect();
        let mut details = json!({ "kind": kind, "causes": causes });
        for (field, value) in [("name", name), ("group", group)] {
            if !value.is_empty() {
                details[field] = value.into();
            }
        }
        Self {
            details,
            ..Self::new(422, "Invalid", format!("{qualified_kind} \"{name}\" is invalid: {text}"))
        }
    }

    /// The result of a patch, `patched`, cannot be decoded as its kind.
    #[must_use]
    pub fn invalid_patch(patched: &str, detail: &str) -> Self {
        let mut status =
            Self::invalid_kind("", "", "", &[FieldError::invalid("patch", patched, detail)]);
        // kubectl prints "the request" if there is no kind.
        if let Value::Object(details) = &mut status.details {
            details.remove("kind");
        }
        status
    }

    /// A JSON patch cannot be applied. As in Kubernetes, the cause is not reported.
    #[must_use]
    pub fn failed_patch() -> Self {
        let message = "the server rejected our request due to an error in our request";
        Self { details: json!({}), ..Self::new(422, "Invalid", message) }
    }

    /// The request is malformed.
    #[must_use]
    pub fn bad_request(message: impl Into<String>) -> Self {
        Self::new(400, "BadRequest", message)
    }

    /// Authentication failed.
    #[must_use]
    pub fn unauthorized() -> Self {
        Self::new(401, "Unauthorized", "Unauthorized")
    }

    /// The operation is forbidden on the object, or on the collection if `name` is empty.
    #[must_use]
    pub fn forbidden(resource: &ResourceInfo, name: &str, detail: &str) -> Self {
        let quoted_name = if name.is_empty() { String::new() } else { format!(" \"{name}\"") };
        let message = format!("{}{quoted_name} is forbidden: {detail}", resource.qualified_name());
        Self::new(403, "Forbidden", message).with_details(resource, name)
    }

    /// Access to a non-resource path is forbidden.
    #[must_use]
    pub fn forbidden_path(user: &str, verb: &str, path: &str) -> Self {
        let message = format!("forbidden: User \"{user}\" cannot {verb} path \"{path}\"");
        Self { details: json!({}), ..Self::new(403, "Forbidden", message) }
    }

    /// The resource does not support the verb.
    #[must_use]
    pub fn method_not_allowed() -> Self {
        let message = "the server does not allow this method on the requested resource";
        Self::new(405, "MethodNotAllowed", message)
    }

    /// None of the accepted media types is supported.
    #[must_use]
    pub fn not_acceptable() -> Self {
        const MESSAGE: &str =
            "only the following media types are accepted: application/json, application/yaml";
        Self::new(406, "NotAcceptable", MESSAGE)
    }

    /// The requested history is no longer available.
    #[must_use]
    pub fn expired(message: impl Into<String>) -> Self {
        Self::new(410, "Expired", message)
    }

    /// The request body is too large.
    #[must_use]
    pub fn too_large(bytes_max: usize) -> Self {
        Self::entity_too_large(&format!("limit is {bytes_max}"))
    }

    /// The request exceeds a size limit.
    #[must_use]
    pub fn entity_too_large(detail: &str) -> Self {
        Self::new(413, "RequestEntityTooLarge", format!("Request entity too large: {detail}"))
    }

    /// The body's media type is not supported.
    #[must_use]
    pub fn unsupported_media(accepted: &str) -> Self {
        let message = format!(
            "the body of the request was in an unknown format - accepted media types include: {accepted}"
        );
        Self::new(415, "UnsupportedMediaType", message)
    }

    /// The client must retry later.
    #[must_use]
    pub fn too_many_requests(message: impl Into<String>, cause: &str) -> Self {
        let message = message.into();
        let cause = json!([{ "reason": cause, "message": message }]);
        Self { details: json!({ "causes": cause }), ..Self::new(429, "TooManyRequests", message) }
    }

    /// The requested revision is ahead of the store.
    #[must_use]
    pub fn resource_version_too_large(revision: i64, current: i64) -> Self {
        let message = format!("Too large resource version: {revision}, current: {current}");
        let cause = json!([{ "reason": "ResourceVersionTooLarge", "message": "Too large resource version" }]);
        let details = json!({ "causes": cause, "retryAfterSeconds": 1 });
        Self { details, ..Self::new(504, "Timeout", message) }
    }

    /// The request timed out and its outcome is unknown.
    #[must_use]
    pub fn timeout(message: impl Into<String>) -> Self {
        Self::new(504, "Timeout", message)
    }

    /// The server is temporarily unavailable.
    #[must_use]
    pub fn unavailable(message: impl Into<String>) -> Self {
        Self::new(503, "ServiceUnavailable", message)
    }

    /// An internal server error.
    #[must_use]
    pub fn internal(message: impl std::fmt::Display) -> Self {
        Self::new(500, "InternalError", format!("Internal error occurred: {message}"))
    }

    /// Returns whether this is a `Conflict`, which may succeed if retried on the latest state.
    #[must_use]
    pub fn is_conflict(&self) -> bool {
        self.reason == "Conflict"
    }

    /// Returns whether the reason is `AlreadyExists`.
    #[must_use]
    pub fn is_already_exists(&self) -> bool {
        self.reason == "AlreadyExists"
    }

    /// Returns whether the reason is `NotFound`.
    #[must_use]
    pub fn is_not_found(&self) -> bool {
        self.reason == "NotFound"
    }

    /// Serializes the error as a `Status` object.
    #[must_use]
    pub fn to_json(&self) -> Value {
        let mut object = json!({
            "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
            "message": self.message, "reason": self.reason, "code": self.code,
        });
        if !self.details.is_null() {
            object["details"] = self.details.clone();
        }
        object
    }
}

/// Returns the `Status` response for a completed deletion.
#[must_use]
pub fn deleted(resource: &ResourceInfo, name: &str, uid: &str) -> Value {
    let details = Status::new(200, "", "").with_details(resource, name).details;
    let mut object = json!({
        "kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Success", "details": details,
    });
    object["details"]["uid"] = uid.into();
    object
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::kinds;

    #[test]
    fn messages_match_kubernetes() {
        let deployments = kinds::find("apps", "v1", "deployments").unwrap();
        let invalid = Status::invalid(
            deployments,
            "web",
            &[
                FieldError::required("spec.selector", ""),
                FieldError::invalid("spec.replicas", -1, "must be greater than or equal to 0"),
            ],
        );
        assert_eq!(
            invalid.message,
            "Deployment.apps \"web\" is invalid: [spec.selector: Required value, spec.replicas: Invalid value: -1: \
             must be greater than or equal to 0]"
        );
        assert_eq!(invalid.details["causes"][0]["field"], "spec.selector");
        let patch = Status::invalid_patch("map[a:1]", "unrecognized type: string");
        assert_eq!(
            patch.message,
            " \"\" is invalid: patch: Invalid value: \"map[a:1]\": unrecognized type: string"
        );
        assert_eq!(patch.details["kind"], Value::Null, "patch errors have no kind");
        let missing = Status::not_found(deployments, "web");
        assert_eq!(missing.message, "deployments.apps \"web\" not found");
        assert_eq!(missing.to_json()["details"]["kind"], "deployments");
    }
}

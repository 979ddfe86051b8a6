//! The behaviour that differs between kinds.
//!
//! Generic code calls a resource's [`Strategy`] and never tests the kind's name, so a custom
//! resource that is called `Service` gets nothing of the built-in kind. All methods are pure.

use serde_json::Value;

use crate::status::FieldError;

/// The kind-specific steps of a request. Rules that hold for all kinds, such as those for
/// `metadata`, are the caller's.
pub trait Strategy: Send + Sync {
    /// Sets the fields that have defaults and are missing. Idempotent.
    fn apply_defaults(&self, object: &mut Value);

    /// Resets the fields of a new object that a client may not choose, such as `status`.
    fn prepare_for_create(&self, object: &mut Value);

    /// Keeps or derives the fields that an update of the main resource may not choose.
    fn prepare_for_update(&self, _old: &Value, _new: &mut Value) {}

    /// Moves what a `status` update may change from `submitted` to the stored `object`.
    fn prepare_for_status_update(&self, submitted: Value, object: &mut Value);

    /// Fills in what a `status` or `approval` update left out. `now` is in Unix seconds.
    fn complete_status(&self, _old: &Value, _new: &mut Value, _now: i64) {}

    /// Adjusts an object that is about to be deleted, such as by adding a finalizer. `now` is in
    /// Unix seconds.
    fn prepare_for_delete(&self, _object: &mut Value, _now: i64) {}

    /// Returns the grace period of a delete in seconds, given the one that the client asked for.
    fn grace_period(&self, _object: &Value, _requested_s: Option<i64>) -> i64 {
        0
    }

    /// Returns whether the kind has finalizers outside `metadata`, and some remain.
    fn has_own_finalizers(&self, _object: &Value) -> bool {
        false
    }

    /// Validates a new object.
    fn validate(&self, object: &Value, errors: &mut Vec<FieldError>);

    /// Validates an update of the main resource, including everything that [`Self::validate`] does.
    fn validate_update(&self, old: &Value, new: &Value, errors: &mut Vec<FieldError>);

    /// Validates an update of the `status` subresource.
    fn validate_status(&self, old: &Value, new: &Value, errors: &mut Vec<FieldError>);

    /// Returns the warnings for a create or update.
    fn warnings(&self, object: &Value) -> Vec<String>;

    /// Converts the fields of an object in this version to those of the storage version.
    fn convert_to_storage(&self, _object: &mut Value) {}

    /// Converts the fields of an object in the storage version to those of this version.
    fn convert_from_storage(&self, _object: &mut Value) {}

    /// Returns the `columnDefinitions` of the kind's table.
    fn columns(&self) -> Value;

    /// Returns an object's table row, one cell per column, at Unix time `now`.
    fn cells(&self, object: &Value, now: i64) -> Vec<Value>;
}

//! The set of validation rules that a kind's declaration in `kinds` refers to.

use serde_json::Value;

use super::{
    field::{Errors, Field, Syntax, collect},
    metadata,
};
use crate::{names::validate_subdomain, status::FieldError};

/// A rule for one object.
type Rule = fn(&Field);
/// A rule for a change. It takes the stored object and the new one.
type Transition = fn(&Value, &Field);

/// The validation rules of one kind.
#[derive(Clone, Copy)]
pub(crate) struct Rules {
    name: Syntax,
    /// Whether finalizers need a domain prefix.
    qualifies_finalizers: bool,
    object: Rule,
    create: Rule,
    update: Transition,
    status: Transition,
}

impl Rules {
    /// The rules for `metadata` alone.
    pub(crate) const METADATA: Self = Self::new(|_| {});

    pub(super) const fn new(object: Rule) -> Self {
        Self {
            name: validate_subdomain,
            qualifies_finalizers: true,
            object,
            create: |_| {},
            update: |_, _| {},
            status: |_, _| {},
        }
    }

    pub(super) const fn name(self, name: Syntax) -> Self {
        Self { name, ..self }
    }

    pub(crate) const fn any_finalizer(self) -> Self {
        Self { qualifies_finalizers: false, ..self }
    }

    pub(super) const fn create(self, create: Rule) -> Self {
        Self { create, ..self }
    }

    pub(super) const fn update(self, update: Transition) -> Self {
        Self { update, ..self }
    }

    pub(super) const fn status(self, status: Transition) -> Self {
        Self { status, ..self }
    }

    /// Validates a new object.
    pub(crate) fn validate(&self, object: &Value) -> Vec<FieldError> {
        collect(object, |object| {
            self.all(object);
            (self.create)(object);
        })
    }

    /// Validates an update of the main resource.
    pub(crate) fn validate_update(&self, old: &Value, new: &Value) -> Vec<FieldError> {
        new_errors(old, new, |old, new| {
            self.all(new);
            metadata::object_meta_update(old, new);
            (self.update)(old, new);
        })
    }

    /// Validates a write to the `status` subresource.
    pub(crate) fn validate_status(&self, old: &Value, new: &Value) -> Vec<FieldError> {
        new_errors(old, new, |old, new| {
            self.metadata(new);
            metadata::object_meta_update(old, new);
            (self.status)(old, new);
        })
    }

    fn metadata(&self, object: &Field) {
        let meta = object.get("metadata");
        metadata::object_meta(&meta, self.name);
        if self.qualifies_finalizers {
            meta.list("finalizers").for_each(|finalizer| metadata::qualified_finalizer(&finalizer));
        }
    }

    fn all(&self, object: &Field) {
        self.metadata(object);
        (self.object)(object);
    }
}

pub(super) fn immutable_spec(old: &Value, new: &Field) {
    new.immutable(old, &["spec"]);
}

/// Returns the errors of the change from `old` to `new` that writing `old` again would not have.
pub(super) fn new_errors(
    old: &Value,
    new: &Value,
    check: impl Fn(&Value, &Field),
) -> Vec<FieldError> {
    // Most updates are valid, and need only one pass.
    if collect(new, |new| check(old, new)).is_empty() {
        return Vec::new();
    }
    let errors = Errors::excusing(old, |unchanged| check(old, unchanged));
    errors.run(new, |new| check(old, new)).kept
}

//! Validation of the built-in kinds, with Kubernetes' rules and field paths.
//!
//! Invariants:
//! - objects must already be defaulted;
//! - the cost is O(n log n) in the size of the object, and at most 100 errors are returned;
//! - an update is not blamed for errors that the stored object already had, so they block neither
//!   unrelated changes nor a controller releasing the object.
//!
//! The checks specific to CustomResourceDefinitions bypass the last two invariants.
//!
//! Each kind has one `Rules` constant, which its declaration in `kinds` refers to.
//! Reference: kube-apiserver, through `tests/compat/kubernetes-diff`.

mod address;
pub(crate) mod admission;
mod affinity;
pub(crate) mod autoscaler;
pub(crate) mod batch;
pub(crate) mod certificates;
pub(crate) mod cluster;
mod container;
pub(crate) mod csi;
pub(crate) mod data;
pub(crate) mod device;
mod env;
mod field;
pub(crate) mod flow_control;
mod job_status;
mod metadata;
pub(crate) mod network;
pub(crate) mod pod;
mod pod_update;
pub(crate) mod quota;
pub(crate) mod rbac;
mod resources;
mod rules;
mod security;
pub(crate) mod service;
pub(crate) mod storage;
#[cfg(test)]
mod tests;
mod volume;
mod volume_source;
mod warnings;
pub(crate) mod workload;

use serde_json::Value;

use self::{field::collect, rules::new_errors};
use crate::{resource::Resource, status::FieldError};

pub use address::is_loopback_error;
pub(crate) use rules::Rules;
pub use warnings::warnings;

/// The rules for the metadata of a custom resource. Its schema has the others.
const CUSTOM: Rules = Rules::METADATA.any_finalizer();

/// Validates a new object before it is stored.
#[must_use]
pub fn object(resource: &Resource, object: &Value) -> Vec<FieldError> {
    let mut errors = if resource.is_custom() { CUSTOM.validate(object) } else { Vec::new() };
    resource.strategy().validate(object, &mut errors);
    errors
}

/// Applies the rules that only the API version of the request has, which are those for Events in
/// `events.k8s.io`. Both objects are in the storage version, and `old` is null on create.
#[must_use]
pub fn request_version(resource: &Resource, old: &Value, new: &Value) -> Vec<FieldError> {
    match resource.builtin_kind() {
        "Event" if !resource.group.is_empty() => collect(new, |new| cluster::events_api(old, new)),
        _ => Vec::new(),
    }
}

/// Validates an update of the main resource, including its immutable fields.
#[must_use]
pub fn on_update(resource: &Resource, old: &Value, new: &Value) -> Vec<FieldError> {
    let mut errors =
        if resource.is_custom() { CUSTOM.validate_update(old, new) } else { Vec::new() };
    resource.strategy().validate_update(old, new, &mut errors);
    errors
}

/// Validates a write to the `status` subresource.
#[must_use]
pub fn validate_status(resource: &Resource, old: &Value, new: &Value) -> Vec<FieldError> {
    let mut errors =
        if resource.is_custom() { CUSTOM.validate_status(old, new) } else { Vec::new() };
    resource.strategy().validate_status(old, new, &mut errors);
    errors
}

/// Validates a write to a CertificateSigningRequest's `approval` subresource.
#[must_use]
pub fn validate_approval(old: &Value, new: &Value) -> Vec<FieldError> {
    new_errors(old, new, certificates::approval)
}

/// Validates a write to a pod's `ephemeralcontainers` subresource.
#[must_use]
pub fn ephemeral_containers(old: &Value, new: &Value) -> Vec<FieldError> {
    new_errors(old, new, |old, new| {
        pod::pod(new);
        pod_update::ephemeral_containers(old, new);
    })
}

/// Validates a webhook's `clientConfig`, and reports the errors under `path`.
pub(crate) fn client_config(config: &Value, path: &str) -> Vec<FieldError> {
    collect(config, |root| admission::client_config(&root.get(path).with(root.value)))
}

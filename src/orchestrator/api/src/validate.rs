//! Validation of the built-in kinds, with Kubernetes' rules and field paths.
//!
//! Invariants:
//! - objects must already be defaulted;
//! - the cost is O(n log n) in the size of the object, and at most 100 errors are returned;
//! - an update is not blamed for errors that the stored object already had, so they block neither
//!   unrelated changes nor a controller releasing the object.
//!
//! A custom resource gets only the rules for metadata here; its schema has the others.
//! Reference: kube-apiserver, through `tests/compat/kubernetes-diff`.

mod address;
mod admission;
mod affinity;
mod autoscaler;
mod batch;
mod certificates;
mod cluster;
mod container;
mod csi;
mod data;
mod device;
mod env;
mod field;
mod flow_control;
mod job_status;
mod metadata;
mod network;
mod pod;
mod pod_update;
mod quota;
mod rbac;
mod resources;
mod security;
mod service;
mod storage;
#[cfg(test)]
mod tests;
mod volume;
mod volume_source;
mod warnings;
mod workload;

use serde_json::Value;

use self::field::{ERRORS_MAX, Field, Syntax, collect};
use crate::{
    names::{
        validate_dns_label, validate_ip_name, validate_path_segment, validate_service_name,
        validate_subdomain,
    },
    resource::Resource,
    status::FieldError,
};

pub use address::is_loopback_error;
pub use warnings::warnings;

/// A rule for one object.
type Rule = fn(&Field);
/// A rule for a change. It takes the stored object and the new one.
type Transition = fn(&Value, &Field);

/// The validation rules of one kind.
struct Rules {
    name: Syntax,
    /// Whether finalizers need a domain prefix.
    qualifies_finalizers: bool,
    object: Rule,
    create: Rule,
    update: Transition,
    status: Transition,
}

impl Rules {
    fn new(object: Rule) -> Self {
        let (name, create) = (validate_subdomain, |_: &Field| {});
        Self {
            name,
            qualifies_finalizers: true,
            object,
            create,
            update: |_, _| {},
            status: |_, _| {},
        }
    }

    fn name(self, name: Syntax) -> Self {
        Self { name, ..self }
    }

    fn any_finalizer(self) -> Self {
        Self { qualifies_finalizers: false, ..self }
    }

    fn create(self, create: Rule) -> Self {
        Self { create, ..self }
    }

    fn update(self, update: Transition) -> Self {
        Self { update, ..self }
    }

    fn status(self, status: Transition) -> Self {
        Self { status, ..self }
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

fn immutable_spec(old: &Value, new: &Field) {
    new.immutable(old, &["spec"]);
}

#[rustfmt::skip]
fn rules(resource: &Resource) -> Rules {
    let new = Rules::new;
    let workload = |rule| new(rule).update(workload::selector_update).status(workload::status);
    let rbac = |rule| new(rule).name(validate_path_segment);
    match resource.builtin_kind() {
        "APIService" => new(admission::api_service).name(validate_path_segment).any_finalizer().status(admission::api_service_status),
        "CSIDriver" => new(csi::driver).update(csi::driver_update),
        "CSINode" => new(csi::node).update(csi::node_update),
        "CSIStorageCapacity" => new(csi::storage_capacity).update(csi::storage_capacity_update),
        "CertificateSigningRequest" => new(certificates::signing_request).name(validate_path_segment).status(certificates::status),
        "ClusterRole" => rbac(rbac::cluster_role),
        "ClusterRoleBinding" => rbac(rbac::cluster_role_binding).update(rbac::binding_update),
        "ConfigMap" => new(data::config_map).update(data::update),
        "ControllerRevision" => new(workload::controller_revision).update(workload::controller_revision_update),
        "CronJob" => new(batch::cron_job).create(batch::cron_job_create),
        "DaemonSet" => workload(workload::daemon_set),
        "Deployment" => workload(workload::deployment),
        "DeviceClass" => new(device::class),
        "EndpointSlice" => new(service::endpoint_slice).update(service::endpoint_slice_update),
        "Endpoints" => new(service::endpoints),
        "Event" => new(cluster::event).name(validate_path_segment).any_finalizer(),
        "FlowSchema" => new(flow_control::flow_schema),
        "HorizontalPodAutoscaler" => new(autoscaler::autoscaler).status(autoscaler::status),
        "IPAddress" => new(network::ip_address).name(validate_ip_name).update(network::ip_address_update),
        "Ingress" => new(network::ingress).create(network::ingress_create).status(network::ingress_status),
        "IngressClass" => new(network::ingress_class).update(network::ingress_class_update),
        "Job" => new(batch::job).update(batch::job_update).status(job_status::job_status),
        "Lease" => new(cluster::lease).any_finalizer(),
        "LimitRange" => new(quota::limit_range),
        "MutatingAdmissionPolicy" => new(admission::mutating_policy).any_finalizer(),
        "MutatingAdmissionPolicyBinding" => new(admission::policy_binding).any_finalizer(),
        "MutatingWebhookConfiguration" | "ValidatingWebhookConfiguration" => new(admission::webhook_configuration).any_finalizer(),
        "Namespace" => new(cluster::namespace).name(validate_dns_label).status(cluster::namespace_status),
        "NetworkPolicy" => new(network::policy),
        "Node" => new(cluster::node).update(cluster::node_update).status(cluster::node_status),
        "PersistentVolume" => new(storage::volume).update(storage::volume_update),
        "PersistentVolumeClaim" => new(storage::claim).update(storage::claim_update).status(storage::claim_status),
        "Pod" => new(pod::pod).create(pod::pod_create).update(pod_update::pod_update).status(pod_update::pod_status),
        "PodDisruptionBudget" => new(workload::disruption_budget).name(validate_path_segment).any_finalizer().status(workload::disruption_budget_status),
        "PodTemplate" => new(pod::pod_template),
        "PriorityClass" => new(cluster::priority_class).update(cluster::priority_class_update),
        "PriorityLevelConfiguration" => new(flow_control::priority_level),
        "ReplicaSet" => workload(workload::replica_set),
        "ReplicationController" => new(workload::replication_controller).status(workload::status),
        "ResourceClaim" => new(device::claim).update(immutable_spec),
        "ResourceClaimTemplate" => new(device::claim_template).update(immutable_spec),
        "ResourceQuota" => new(quota::quota).update(quota::quota_update).status(quota::quota_status),
        "ResourceSlice" => new(device::slice).update(device::slice_update),
        "Role" => rbac(rbac::role),
        "RoleBinding" => rbac(rbac::role_binding).update(rbac::binding_update),
        "RuntimeClass" => new(cluster::runtime_class).any_finalizer().update(cluster::runtime_class_update),
        "Secret" => new(data::secret).update(data::update),
        "Service" => new(service::service).name(validate_service_name).update(service::service_update).status(service::service_status),
        "ServiceAccount" => new(|_| {}),
        "ServiceCIDR" => new(network::service_cidr).update(network::service_cidr_update),
        "StatefulSet" => new(workload::stateful_set).name(validate_dns_label).create(workload::stateful_set_create).update(workload::stateful_set_update).status(workload::status),
        "StorageClass" => new(storage::class).update(storage::class_update),
        "ValidatingAdmissionPolicy" => new(admission::validating_policy).any_finalizer(),
        "ValidatingAdmissionPolicyBinding" => new(admission::validating_policy_binding).any_finalizer(),
        "VolumeAttachment" => new(csi::attachment).update(immutable_spec).status(csi::attachment_status),
        "VolumeAttributesClass" => new(csi::attributes_class).update(storage::class_update),
        _ => new(|_| {}).any_finalizer(),
    }
}

/// Validates a new object before it is stored.
#[must_use]
pub fn object(resource: &Resource, object: &Value) -> Vec<FieldError> {
    let rules = rules(resource);
    let mut errors = collect(object, |object| {
        rules.all(object);
        (rules.create)(object);
    });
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
    let rules = rules(resource);
    let mut errors = new_errors(old, new, |old, new| {
        rules.all(new);
        metadata::object_meta_update(old, new);
        (rules.update)(old, new);
    });
    if errors.is_empty() {
        resource.strategy().validate_update(old, new, &mut errors);
    }
    errors
}

/// Validates a write to the `status` subresource.
#[must_use]
pub fn validate_status(resource: &Resource, old: &Value, new: &Value) -> Vec<FieldError> {
    let rules = rules(resource);
    let mut errors = new_errors(old, new, |old, new| {
        rules.metadata(new);
        metadata::object_meta_update(old, new);
        (rules.status)(old, new);
    });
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

/// Returns the errors of the change from `old` to `new` that writing `old` again would not have.
fn new_errors(old: &Value, new: &Value, check: impl Fn(&Value, &Field)) -> Vec<FieldError> {
    let mut errors = collect(new, |new| check(old, new));
    // A full list may be incomplete, so nothing can be excused from it.
    if !errors.is_empty() && errors.len() < ERRORS_MAX {
        let preexisting = collect(old, |unchanged| check(old, unchanged));
        errors.retain(|error| !preexisting.contains(error));
    }
    errors
}

//! Accessors for the built-in resource types.

use tripod_kube_api::kinds::{Resource, find_by_kind};

/// Returns the resource of a built-in kind.
///
/// # Panics
/// Panics if the kind is not served, which is a programming error.
#[must_use]
pub fn kind(api_version: &str, kind: &str) -> &'static Resource {
    find_by_kind(api_version, kind).expect("the kind is served")
}

macro_rules! kinds {
    ($($name:ident = $version:literal $kind:literal;)*) => { $(
        #[doc = concat!("Returns the resource for ", $version, " ", $kind, ".")]
        #[must_use]
        pub fn $name() -> &'static Resource {
            static RESOURCE: std::sync::LazyLock<&'static Resource> =
                std::sync::LazyLock::new(|| kind($version, $kind));
            *RESOURCE
        }
    )* };
}

kinds! {
    pods = "v1" "Pod";
    nodes = "v1" "Node";
    namespaces = "v1" "Namespace";
    services = "v1" "Service";
    endpoints = "v1" "Endpoints";
    events = "v1" "Event";
    config_maps = "v1" "ConfigMap";
    secrets = "v1" "Secret";
    service_accounts = "v1" "ServiceAccount";
    replication_controllers = "v1" "ReplicationController";
    deployments = "apps/v1" "Deployment";
    replica_sets = "apps/v1" "ReplicaSet";
    daemon_sets = "apps/v1" "DaemonSet";
    stateful_sets = "apps/v1" "StatefulSet";
    autoscalers = "autoscaling/v2" "HorizontalPodAutoscaler";
    claims = "v1" "PersistentVolumeClaim";
    volumes = "v1" "PersistentVolume";
    quotas = "v1" "ResourceQuota";
    limit_ranges = "v1" "LimitRange";
    controller_revisions = "apps/v1" "ControllerRevision";
    jobs = "batch/v1" "Job";
    cron_jobs = "batch/v1" "CronJob";
    leases = "coordination.k8s.io/v1" "Lease";
    endpoint_slices = "discovery.k8s.io/v1" "EndpointSlice";
    ingresses = "networking.k8s.io/v1" "Ingress";
    ingress_classes = "networking.k8s.io/v1" "IngressClass";
    disruption_budgets = "policy/v1" "PodDisruptionBudget";
    priority_classes = "scheduling.k8s.io/v1" "PriorityClass";
    runtime_classes = "node.k8s.io/v1" "RuntimeClass";
    api_services = "apiregistration.k8s.io/v1" "APIService";
    custom_resource_definitions = "apiextensions.k8s.io/v1" "CustomResourceDefinition";
    mutating_webhook_configurations = "admissionregistration.k8s.io/v1" "MutatingWebhookConfiguration";
    validating_webhook_configurations = "admissionregistration.k8s.io/v1" "ValidatingWebhookConfiguration";
    admission_policies = "admissionregistration.k8s.io/v1" "ValidatingAdmissionPolicy";
    admission_policy_bindings = "admissionregistration.k8s.io/v1" "ValidatingAdmissionPolicyBinding";
    signing_requests = "certificates.k8s.io/v1" "CertificateSigningRequest";
}

//! Prints `src/orchestrator/api/schemas.json`, so that no build compiles `k8s-openapi` twice.
//!
//! It has every kind of that crate, in every version and whether or not it is served. The
//! descriptions are Kubernetes', under the Apache License 2.0.

use k8s_openapi::{
    api, apiextensions_apiserver::pkg::apis::apiextensions, apimachinery::pkg::apis::meta,
    kube_aggregator::pkg::apis::apiregistration,
};
use schemars::generate::SchemaSettings;

/// Schema definitions by their `k8s-openapi` name.
type Definitions = serde_json::Map<String, serde_json::Value>;

/// Prints both maps as an array, with one line per type.
fn main() {
    let maps = [definitions(), described()].map(|map| {
        let lines: Vec<_> = map.iter().map(|(name, schema)| format!("{name:?}:{schema}")).collect();
        lines.join(",\n")
    });
    println!("[{{\n{}\n}},{{\n{}\n}}]", maps[0], maps[1]);
}

/// Returns the schemas of the types that are described, but never decoded.
fn described() -> Definitions {
    let mut generator = SchemaSettings::openapi3().into_generator();
    generator.subschema_for::<meta::v1::APIGroupList>();
    generator.subschema_for::<meta::v1::APIResourceList>();
    generator.subschema_for::<meta::v1::APIVersions>();
    generator.subschema_for::<meta::v1::WatchEvent<()>>();
    generator.subschema_for::<k8s_openapi::apimachinery::pkg::version::Info>();
    generator.take_definitions(true)
}

macro_rules! kinds {
    ($($module:path: $($kind:ident)+;)+) => {
        /// Returns the schemas of the kinds, and of all types that they refer to.
        fn definitions() -> Definitions {
            let mut generator = SchemaSettings::openapi3().into_generator();
            $({
                use $module as version;
                $(generator.subschema_for::<version::$kind>();)+
            })+
            generator.take_definitions(true)
        }
    };
}

kinds! {
    api::admissionregistration::v1: MutatingAdmissionPolicy MutatingAdmissionPolicyBinding
        MutatingWebhookConfiguration ValidatingAdmissionPolicy ValidatingAdmissionPolicyBinding
        ValidatingWebhookConfiguration;
    api::admissionregistration::v1alpha1: MutatingAdmissionPolicy MutatingAdmissionPolicyBinding;
    api::admissionregistration::v1beta1: MutatingAdmissionPolicy MutatingAdmissionPolicyBinding;
    api::apiserverinternal::v1alpha1: StorageVersion;
    api::apps::v1: ControllerRevision DaemonSet Deployment ReplicaSet StatefulSet;
    api::authentication::v1: SelfSubjectReview TokenRequest TokenReview;
    api::authorization::v1: LocalSubjectAccessReview SelfSubjectAccessReview SelfSubjectRulesReview
        SubjectAccessReview;
    api::autoscaling::v1: HorizontalPodAutoscaler Scale;
    api::autoscaling::v2: HorizontalPodAutoscaler;
    api::batch::v1: CronJob Job;
    api::certificates::v1: CertificateSigningRequest;
    api::certificates::v1alpha1: ClusterTrustBundle;
    api::certificates::v1beta1: ClusterTrustBundle PodCertificateRequest;
    api::coordination::v1: Lease;
    api::coordination::v1alpha2: LeaseCandidate;
    api::coordination::v1beta1: LeaseCandidate;
    api::core::v1: Binding ComponentStatus ConfigMap Endpoints Event LimitRange Namespace Node
        PersistentVolume PersistentVolumeClaim Pod PodTemplate ReplicationController ResourceQuota
        Secret Service ServiceAccount;
    api::discovery::v1: EndpointSlice;
    api::events::v1: Event;
    api::flowcontrol::v1: FlowSchema PriorityLevelConfiguration;
    api::networking::v1: IPAddress Ingress IngressClass NetworkPolicy ServiceCIDR;
    api::networking::v1beta1: IPAddress ServiceCIDR;
    api::node::v1: RuntimeClass;
    api::policy::v1: Eviction PodDisruptionBudget;
    api::rbac::v1: ClusterRole ClusterRoleBinding Role RoleBinding;
    api::resource::v1: DeviceClass ResourceClaim ResourceClaimTemplate ResourceSlice;
    api::resource::v1alpha3: DeviceTaintRule ResourcePoolStatusRequest;
    api::resource::v1beta1: DeviceClass ResourceClaim ResourceClaimTemplate ResourceSlice;
    api::resource::v1beta2: DeviceClass DeviceTaintRule ResourceClaim ResourceClaimTemplate
        ResourceSlice;
    api::scheduling::v1: PriorityClass;
    api::scheduling::v1alpha2: PodGroup Workload;
    api::storage::v1: CSIDriver CSINode CSIStorageCapacity StorageClass VolumeAttachment
        VolumeAttributesClass;
    api::storage::v1beta1: VolumeAttributesClass;
    api::storagemigration::v1beta1: StorageVersionMigration;
    apiextensions::v1: CustomResourceDefinition;
    apiregistration::v1: APIService;
    meta::v1: DeleteOptions Patch Status;
}

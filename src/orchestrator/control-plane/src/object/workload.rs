//! Pod fields that the workload controllers need for every pod, so that they decode none.

use serde_json::Value;
use tripod_kube_api::meta::{items, text};

/// Annotation of a Job's pod with the number of earlier failures of its index.
pub(crate) const INDEX_FAILURES_ANNOTATION: &str = "batch.kubernetes.io/job-index-failure-count";
const DELETION_COST_ANNOTATION: &str = "controller.kubernetes.io/pod-deletion-cost";

/// The JSON paths that [`WorkloadInfo::from_pod`] reads.
pub(super) const PATHS: [&str; 8] = [
    "metadata.name",
    "metadata.annotations",
    "metadata.deletionGracePeriodSeconds",
    "spec.affinity.nodeAffinity.requiredDuringSchedulingIgnoredDuringExecution",
    "spec.volumes.name",
    "spec.volumes.persistentVolumeClaim.claimName",
    "spec.volumes.ephemeral",
    "status.initContainerStatuses.restartCount",
];

/// The part of a pod's summary that only the workload controllers read.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WorkloadInfo {
    /// Rank for scale-down. Lower costs are deleted first.
    pub deletion_cost: i32,
    /// Number of earlier failures of a Job pod's completion index.
    pub index_failures: u32,
    /// Total restart count of the init containers.
    pub init_restarts: u32,
    /// Whether the pod is terminating with no grace period left.
    pub is_force_deleted: bool,
    /// The node that an unbound pod's affinity names. Empty for all other pods.
    pub pinned_node: Box<str>,
    /// Names of the PersistentVolumeClaims that the pod uses.
    pub claims: Box<[Box<str>]>,
}

impl WorkloadInfo {
    pub(super) fn from_pod(pod: &Value) -> Self {
        let metadata = &pod["metadata"];
        let annotation = |key: &str| metadata["annotations"][key].as_str().unwrap_or_default();
        let restarts = items(pod, "status.initContainerStatuses")
            .filter_map(|status| u32::try_from(status["restartCount"].as_u64()?).ok());
        let claim = |volume: &Value| match volume["persistentVolumeClaim"]["claimName"].as_str() {
            Some(name) => Some(name.into()),
            None if volume["ephemeral"].is_null() => None,
            None => Some(format!("{}-{}", text(metadata, "name"), text(volume, "name")).into()),
        };
        Self {
            deletion_cost: annotation(DELETION_COST_ANNOTATION).parse().unwrap_or(0),
            index_failures: annotation(INDEX_FAILURES_ANNOTATION).parse().unwrap_or(0),
            init_restarts: restarts.fold(0, u32::saturating_add),
            is_force_deleted: metadata["deletionGracePeriodSeconds"] == 0,
            pinned_node: pinned_node(pod).unwrap_or_default().into(),
            claims: items(pod, "spec.volumes").filter_map(claim).collect(),
        }
    }
}

fn pinned_node(pod: &Value) -> Option<&str> {
    let required =
        &pod["spec"]["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"];
    let terms =
        items(required, "nodeSelectorTerms").filter(|_| text(pod, "spec.nodeName").is_empty());
    let mut fields = terms.flat_map(|term| items(term, "matchFields"));
    fields.find(|field| field["operator"] == "In")?["values"][0].as_str()
}

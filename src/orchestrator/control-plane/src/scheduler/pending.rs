//! A pending pod, decoded for one scheduling attempt.

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;

use super::{
    filter::PodConstraints,
    queue::Trigger,
    terms::{self, Rule, RuleKind, TERM_REQUIREMENTS_MAX, TERMS_MAX},
    volumes::PodVolumes,
};
use crate::object::Object;

/// Maximum number of tolerations and node selector requirements of a pod.
const NODE_RULES_MAX: usize = 256;
/// Maximum number of host ports and extended resources of a pod.
const PORTS_AND_RESOURCES_MAX: usize = 1024;

/// Why a pod is not considered for any node.
#[derive(Debug)]
pub(super) enum Blocked {
    /// The pod has scheduling gates.
    Gated,
    /// The pod exceeds a limit. The message is for its `PodScheduled` condition.
    Invalid(String),
    /// A claim of the pod cannot be used on any node until one of the triggers fires.
    Waiting { message: String, triggers: Vec<Trigger> },
}

/// A pod and its compiled constraints.
#[derive(Debug)]
pub(super) struct PendingPod {
    pub(super) object: Arc<Object>,
    pub(super) constraints: PodConstraints,
    pub(super) rules: Vec<Rule>,
    /// Empty until the claims are resolved against a snapshot.
    pub(super) volumes: PodVolumes,
    pub(super) may_preempt: bool,
    /// Work units to evaluate one node.
    pub(super) node_cost: usize,
}

impl PendingPod {
    pub(super) fn new(object: &Arc<Object>) -> Result<Self, Blocked> {
        let pod = object.typed::<Pod>();
        let Some(spec) = pod.as_ref().and_then(|pod| pod.spec.as_ref()) else {
            return Err(Blocked::Invalid("failed to decode the pod; create it again".to_owned()));
        };
        if spec.scheduling_gates.as_ref().is_some_and(|gates| !gates.is_empty()) {
            return Err(Blocked::Gated);
        }
        let too_many = |limit: usize, what: &str| {
            Blocked::Invalid(format!("the scheduler supports at most {limit} {what} per pod"))
        };
        let constraints = PodConstraints::new(spec);
        if constraints.size() > NODE_RULES_MAX {
            return Err(too_many(NODE_RULES_MAX, "tolerations and node selector requirements"));
        }
        let resources = object.pod().host_ports.len() + object.pod().requests.extended.len();
        if resources > PORTS_AND_RESOURCES_MAX {
            return Err(too_many(PORTS_AND_RESOURCES_MAX, "host ports and extended resources"));
        }
        let rules = terms::rules(spec, object, &constraints).ok_or_else(|| {
            let what = format!(
                "affinity terms and topology spread constraints with {TERM_REQUIREMENTS_MAX} \
                 selector requirements"
            );
            too_many(TERMS_MAX, &what)
        })?;
        Ok(Self {
            object: Arc::clone(object),
            node_cost: 1 + constraints.size() + resources + rules.len(),
            may_preempt: spec.preemption_policy.as_deref() != Some("Never"),
            constraints,
            rules,
            volumes: PodVolumes::default(),
        })
    }

    /// Returns `status.nominatedNodeName`, or the empty string.
    pub(super) fn nominated_node(pod: &Object) -> &str {
        pod.field("status.nominatedNodeName").unwrap_or_default()
    }

    /// Returns whether the pod has a controller and leaves its placement to the scheduler, and so
    /// is spread over centers.
    pub(super) fn is_spread_by_default(&self) -> bool {
        let is_preference =
            |rule: &Rule| matches!(rule.kind, RuleKind::Spread { .. } | RuleKind::Preferred(_));
        self.object.controller().is_some()
            && self.constraints.preferred.is_empty()
            && !self.rules.iter().any(is_preference)
    }

    /// Returns whether both pods fit the same nodes and can preempt the same pods.
    pub(super) fn is_equivalent(&self, other: &Self) -> bool {
        let (this, that) = (self.object.pod(), other.object.pod());
        (this.priority, &this.requests, &this.host_ports)
            == (that.priority, &that.requests, &that.host_ports)
            && self.object.key.namespace == other.object.key.namespace
            // Labels matter because of other pods' anti-affinity.
            && self.object.labels == other.object.labels
            && this.workload.claims == that.workload.claims
            && self.may_preempt == other.may_preempt
            && self.constraints == other.constraints
            && self.rules == other.rules
    }
}

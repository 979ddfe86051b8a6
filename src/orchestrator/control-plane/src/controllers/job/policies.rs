//! Job pod failure policy, success policy and per-index backoff limit.

use std::{collections::HashMap, sync::Arc, time::Duration};

use k8s_openapi::api::{
    batch::v1::{JobSpec, JobStatus, PodFailurePolicyRule, SuccessPolicyRule},
    core::v1::{Pod, PodStatus},
};

use super::{
    JobState, index_count,
    index_set::{self, IndexSet},
    tracking::{COMPLETION_INDEX, JobPod, Outcome},
};
use crate::{
    controllers::workload::to_usize,
    object::{Key, Object, Phase},
};

/// Returns the outcome of a failed pod under the first pod failure policy rule that matches.
pub(super) fn failure_outcome(spec: &JobSpec, pod: &Arc<Object>) -> Outcome {
    let Some(policy) = &spec.pod_failure_policy else { return Outcome::Failed };
    let typed = pod.typed::<Pod>();
    let Some(status) = typed.as_ref().and_then(|pod| pod.status.as_ref()) else {
        return Outcome::Failed;
    };
    for (position, rule) in policy.rules.iter().enumerate() {
        let cause = match_exit_codes(rule, status, &pod.key);
        let Some(cause) = cause.or_else(|| match_conditions(rule, status, &pod.key)) else {
            continue;
        };
        return match rule.action.as_str() {
            "Ignore" => Outcome::Ignored,
            "FailIndex" => Outcome::FailIndex,
            "FailJob" => {
                Outcome::FailJob(format!("{cause} matching FailJob rule at index {position}"))
            }
            _ => Outcome::Failed,
        };
    }
    Outcome::Failed
}

/// Returns a message if a container matches the rule's `onExitCodes`.
fn match_exit_codes(rule: &PodFailurePolicyRule, status: &PodStatus, pod: &Key) -> Option<String> {
    let requirement = rule.on_exit_codes.as_ref()?;
    let mut containers =
        status.container_statuses.iter().chain(&status.init_container_statuses).flatten();
    containers.find_map(|container| {
        let (name, code) =
            (&container.name, container.state.as_ref()?.terminated.as_ref()?.exit_code);
        let is_match = code != 0
            && requirement.container_name.as_ref().is_none_or(|wanted| wanted == name)
            && requirement.values.contains(&code) == (requirement.operator == "In");
        is_match.then(|| format!("Container {name} for pod {pod} failed with exit code {code}"))
    })
}

/// Returns a message if the pod matches the rule's `onPodConditions`.
fn match_conditions(rule: &PodFailurePolicyRule, status: &PodStatus, pod: &Key) -> Option<String> {
    let matched = rule.on_pod_conditions.iter().flatten().find(|pattern| {
        let state = pattern.status.as_deref().unwrap_or("True");
        let mut conditions = status.conditions.iter().flatten();
        conditions.any(|entry| entry.type_ == pattern.type_ && entry.status == state)
    })?;
    Some(format!("Pod {pod} has condition {}", matched.type_))
}

/// The failures of one index.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct IndexHistory {
    pub(super) failures: u32,
    /// The highest failure count in a pod's annotation, which is the only place that stores it.
    stored: u32,
    /// When the last failed pod was observed.
    pub(super) failed_at: Option<Duration>,
}

/// Per-index failures of a Job with `backoffLimitPerIndex`.
#[derive(Debug, Default)]
pub(super) struct IndexFailures {
    pub(super) history: HashMap<usize, IndexHistory>,
    /// Indexes that are no longer retried.
    pub(super) failed: IndexSet,
}

impl IndexFailures {
    pub(super) fn new(
        spec: &JobSpec,
        status: Option<&JobStatus>,
        pods: &[JobPod<'_>],
        completed: &IndexSet,
    ) -> Self {
        let Some(limit) = spec.backoff_limit_per_index else { return Self::default() };
        let recorded = status.and_then(|status| status.failed_indexes.as_deref());
        let mut failed: Vec<_> =
            index_set::parse(recorded.unwrap_or(""), index_count(spec)).collect();
        let mut history = HashMap::<usize, IndexHistory>::new();
        for pod in pods {
            let Some(index) = pod.index else { continue };
            let (entry, info) = (history.entry(index).or_default(), pod.object.pod());
            let prior = info.workload.index_failures;
            entry.stored = entry.stored.max(prior);
            entry.failures = entry.failures.max(prior.saturating_add(pod.has_failed().into()));
            if info.phase == Phase::Failed {
                entry.failed_at = entry.failed_at.max(Some(pod.object.observed_at));
            }
            if pod.outcome == Outcome::FailIndex || i64::from(entry.failures) > i64::from(limit) {
                failed.push(index..index + 1);
            }
        }
        Self { history, failed: IndexSet::from_iter(failed).difference(completed) }
    }
}

impl JobState<'_> {
    /// Returns whether a failed pod keeps its finalizer until a replacement stores the index's
    /// failure count. Otherwise deleting the pod would reset the count.
    pub(super) fn is_held(&self, pod: &Object) -> bool {
        let index = pod.label(COMPLETION_INDEX).and_then(|index| index.parse().ok());
        let index = index.filter(|index| !self.is_index_finished(*index));
        let history = index.and_then(|index| self.failures.history.get(&index));
        history.is_some_and(|history| history.failures > history.stored)
    }
}

/// Returns a message if a success policy rule is met.
pub(super) fn match_success_policy(spec: &JobSpec, completed: &IndexSet) -> Option<String> {
    let is_met = |rule: &SuccessPolicyRule| {
        let (count, total) = match &rule.succeeded_indexes {
            Some(text) => {
                let listed: IndexSet = index_set::parse(text, index_count(spec)).collect();
                (listed.count_common(completed), listed.len())
            }
            None => (completed.len(), usize::MAX),
        };
        count > 0 && count >= rule.succeeded_count.map_or(total, to_usize)
    };
    let position = spec.success_policy.as_ref()?.rules.iter().position(is_met)?;
    Some(format!("Matched rules at index {position}"))
}

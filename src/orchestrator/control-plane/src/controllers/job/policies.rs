//! Job pod failure policy, success policy and per-index backoff limit.

use std::collections::BTreeMap;

use serde_json::Value;
use tripod_kube_api::meta::{items, text};

use super::{COMPLETION_INDEX, IndexSet, parse_indexes};
use crate::object::{Object, Phase};

/// Pod annotation with the number of earlier failures of its index.
pub(super) const FAILURE_COUNT_ANNOTATION: &str = "batch.kubernetes.io/job-index-failure-count";

/// How a pod failure affects its Job.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum FailureAction {
    /// The failure counts toward the backoff limit.
    Count,
    /// The pod is replaced and the failure is not counted.
    Ignore,
    /// The pod's index fails permanently.
    FailIndex,
    /// The Job fails with this message.
    FailJob(String),
}

/// Returns the action of the first pod failure policy rule that matches.
pub(super) fn failure_action(job: &Value, pod: &Object) -> FailureAction {
    let rules = &job["spec"]["podFailurePolicy"]["rules"];
    if rules.is_null() || pod.pod().phase != Phase::Failed {
        return FailureAction::Count;
    }
    let value = pod.value();
    for (index, rule) in rules.as_array().into_iter().flatten().enumerate() {
        let Some(message) =
            match_exit_codes(rule, &value, pod).or_else(|| match_pod_conditions(rule, &value, pod))
        else {
            continue;
        };
        return match text(rule, "action") {
            "Ignore" => FailureAction::Ignore,
            "FailIndex" => FailureAction::FailIndex,
            "FailJob" => {
                FailureAction::FailJob(format!("{message} matching FailJob rule at index {index}"))
            }
            _ => FailureAction::Count,
        };
    }
    FailureAction::Count
}

/// Returns a message if a container matches the rule's `onExitCodes`.
fn match_exit_codes(rule: &Value, value: &Value, pod: &Object) -> Option<String> {
    let requirement = rule.get("onExitCodes").filter(|requirement| requirement.is_object())?;
    let container_name = text(requirement, "containerName");
    let matches_code = |code: i64| {
        let is_listed = items(requirement, "values").any(|entry| entry.as_i64() == Some(code));
        code != 0 && is_listed == (text(requirement, "operator") == "In")
    };
    let init_statuses = items(value, "status.initContainerStatuses");
    let statuses = init_statuses.chain(items(value, "status.containerStatuses"));
    for container in
        statuses.filter(|entry| container_name.is_empty() || text(entry, "name") == container_name)
    {
        let Some(code) = container["state"]["terminated"]["exitCode"].as_i64() else { continue };
        if matches_code(code) {
            let name = text(container, "name");
            return Some(format!(
                "Container {name} for pod {} failed with exit code {code}",
                pod.key
            ));
        }
    }
    None
}

/// Returns a message if the pod matches the rule's `onPodConditions`.
fn match_pod_conditions(rule: &Value, value: &Value, pod: &Object) -> Option<String> {
    let is_present = |requirement: &&Value| {
        let status = requirement["status"].as_str().unwrap_or("True");
        let is_match =
            |entry: &Value| entry["type"] == requirement["type"] && entry["status"] == status;
        items(value, "status.conditions").any(is_match)
    };
    let matched = items(rule, "onPodConditions").find(is_present)?;
    Some(format!("Pod {} has condition {}", pod.key, text(matched, "type")))
}

pub(super) fn completion_index(pod: &Object) -> Option<usize> {
    pod.label(COMPLETION_INDEX)?.parse().ok()
}

/// Per-index failures of a Job with `backoffLimitPerIndex`.
#[derive(Debug, Default)]
pub(super) struct IndexFailures {
    /// Failure count by index, derived from the pods' failure count annotations.
    pub(super) counts: BTreeMap<usize, u64>,
    /// Indexes that are no longer retried.
    pub(super) failed_indexes: IndexSet,
}

impl IndexFailures {
    pub(super) fn from_pods<'a>(job: &Value, pods: impl Iterator<Item = &'a Object>) -> Self {
        let Some(limit) = job["spec"]["backoffLimitPerIndex"].as_u64() else {
            return Self::default();
        };
        let mut failures = Self::default();
        let mut failed: Vec<_> = parse_indexes(job, text(job, "status.failedIndexes")).collect();
        for pod in pods {
            let Some(index) = completion_index(pod) else { continue };
            let prior = pod.value()["metadata"]["annotations"][FAILURE_COUNT_ANNOTATION]
                .as_str()
                .map(str::parse);
            let prior = prior.and_then(Result::ok).unwrap_or(0);
            let phase = pod.pod().phase;
            // Without a failure policy, a pod deleted before it succeeds counts as failed, unless
            // the Job is suspended.
            let was_deleted = pod.is_terminating
                && super::is_tracked(pod)
                && phase != Phase::Succeeded
                && job["spec"]["podFailurePolicy"].is_null()
                && job["spec"]["suspend"] != true;
            let (increment, fails_index) = match failure_action(job, pod) {
                _ if phase != Phase::Failed && !was_deleted => (0, false),
                FailureAction::Ignore => (0, false),
                FailureAction::FailIndex => (1, true),
                FailureAction::Count | FailureAction::FailJob(_) => (1, false),
            };
            let count = failures.counts.entry(index).or_default();
            *count = (*count).max(u64::saturating_add(prior, increment));
            if fails_index || *count > limit {
                failed.push(index..index.saturating_add(1));
            }
        }
        // `completions` may have been reduced.
        let completions = job["spec"]["completions"].as_u64().unwrap_or(0);
        failed.retain(|interval| {
            u64::try_from(interval.start).is_ok_and(|index| index < completions)
        });
        failures.failed_indexes = failed.into_iter().collect();
        failures
    }
}

/// Returns a message if a success policy rule is met.
pub(super) fn match_success_policy(job: &Value, succeeded: &IndexSet) -> Option<String> {
    let is_met = |rule: &Value| {
        let listed: Option<IndexSet> =
            rule["succeededIndexes"].as_str().map(|text| parse_indexes(job, text).collect());
        let (count, total) = match &listed {
            Some(listed) => (listed.len() - listed.difference(succeeded).len(), listed.len()),
            None => (succeeded.len(), usize::MAX),
        };
        let required =
            rule["succeededCount"].as_u64().and_then(|count| usize::try_from(count).ok());
        count > 0 && count >= required.unwrap_or(total)
    };
    let index = items(job, "spec.successPolicy.rules").position(is_met)?;
    Some(format!("Matched rules at index {index}"))
}

//! What a Job makes of pods that fail, and when enough of it is done: its policies, and a limit for each index.

use std::collections::BTreeMap;

use serde_json::Value;
use tripod_kube_api::meta::{items, text};

use super::{INDEX, IndexSet, spans};
use crate::object::{Object, Phase};

/// How many pods of an index had failed before this one, as an annotation.
pub(super) const FAILURES: &str = "batch.kubernetes.io/job-index-failure-count";

/// What a failed pod means for its Job.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// One more of those that the Job bears.
    Counts,
    /// Another one takes its place, and nobody is blamed.
    Ignored,
    /// Its index is given up.
    FailsIndex,
    /// The whole Job is; why.
    FailsJob(String),
}

/// What the failure policy says of a pod; the first rule that fits decides.
pub(super) fn verdict(job: &Value, pod: &Object) -> Verdict {
    let rules = &job["spec"]["podFailurePolicy"]["rules"];
    if rules.is_null() || pod.pod().phase != Phase::Failed {
        return Verdict::Counts;
    }
    let value = pod.value();
    for (place, rule) in rules.as_array().into_iter().flatten().enumerate() {
        let Some(why) = exit_of(rule, &value, pod).or_else(|| condition_of(rule, &value, pod))
        else {
            continue;
        };
        return match text(rule, "action") {
            "Ignore" => Verdict::Ignored,
            "FailIndex" => Verdict::FailsIndex,
            "FailJob" => Verdict::FailsJob(format!("{why} matching FailJob rule at index {place}")),
            _ => Verdict::Counts,
        };
    }
    Verdict::Counts
}

/// The container whose exit code a rule is about.
fn exit_of(rule: &Value, value: &Value, pod: &Object) -> Option<String> {
    let wanted = rule.get("onExitCodes").filter(|wanted| wanted.is_object())?;
    let only = text(wanted, "containerName");
    let fits = |code: i64| {
        let is_named = items(wanted, "values").any(|one| one.as_i64() == Some(code));
        code != 0 && is_named == (text(wanted, "operator") == "In")
    };
    let first = items(value, "status.initContainerStatuses");
    let all = first.chain(items(value, "status.containerStatuses"));
    for container in all.filter(|one| only.is_empty() || text(one, "name") == only) {
        let Some(code) = container["state"]["terminated"]["exitCode"].as_i64() else { continue };
        if fits(code) {
            let name = text(container, "name");
            return Some(format!(
                "Container {name} for pod {} failed with exit code {code}",
                pod.key
            ));
        }
    }
    None
}

/// The condition of the pod that a rule is about.
fn condition_of(rule: &Value, value: &Value, pod: &Object) -> Option<String> {
    let has = |wanted: &&Value| {
        let status = wanted["status"].as_str().unwrap_or("True");
        let is_it = |one: &Value| one["type"] == wanted["type"] && one["status"] == status;
        items(value, "status.conditions").any(is_it)
    };
    let found = items(rule, "onPodConditions").find(has)?;
    Some(format!("Pod {} has condition {}", pod.key, text(found, "type")))
}

/// The index of a pod.
pub(super) fn index_of(pod: &Object) -> Option<usize> {
    pod.label(INDEX)?.parse().ok()
}

/// What has become of the indexes that failed, where each has a limit of its own.
#[derive(Debug, Default)]
pub(super) struct Failures {
    /// How often each has failed. Every pod knows how often that was before it.
    pub(super) counts: BTreeMap<usize, u64>,
    /// Those that are given up.
    pub(super) given_up: IndexSet,
}

impl Failures {
    pub(super) fn of<'a>(job: &Value, pods: impl Iterator<Item = &'a Object>) -> Self {
        let Some(limit) = job["spec"]["backoffLimitPerIndex"].as_u64() else {
            return Self::default();
        };
        let mut found = Self::default();
        let mut failed: Vec<_> = spans(job, text(job, "status.failedIndexes")).collect();
        for pod in pods {
            let Some(index) = index_of(pod) else { continue };
            let before = pod.value()["metadata"]["annotations"][FAILURES].as_str().map(str::parse);
            let before = before.and_then(Result::ok).unwrap_or(0);
            let phase = pod.pod().phase;
            // Without a policy whoever goes before he is done has failed; who was let go by a pause has not.
            let was_sent_away = pod.is_terminating
                && super::is_tracked(pod)
                && phase != Phase::Succeeded
                && job["spec"]["podFailurePolicy"].is_null()
                && job["spec"]["suspend"] != true;
            let (own, is_last) = match verdict(job, pod) {
                _ if phase != Phase::Failed && !was_sent_away => (0, false),
                Verdict::Ignored => (0, false),
                Verdict::FailsIndex => (1, true),
                Verdict::Counts | Verdict::FailsJob(_) => (1, false),
            };
            let count = found.counts.entry(index).or_default();
            *count = (*count).max(u64::saturating_add(before, own));
            if is_last || *count > limit {
                failed.push(index..index.saturating_add(1));
            }
        }
        // There may have been more once.
        let wanted = job["spec"]["completions"].as_u64().unwrap_or(0);
        failed.retain(|interval| u64::try_from(interval.start).is_ok_and(|index| index < wanted));
        found.given_up = failed.into_iter().collect();
        found
    }
}

/// The rule by which a Job has succeeded before all of it is done.
pub(super) fn enough(job: &Value, done: &IndexSet) -> Option<String> {
    let is_met = |rule: &Value| {
        let named: Option<IndexSet> =
            rule["succeededIndexes"].as_str().map(|text| spans(job, text).collect());
        let (count, all) = match &named {
            Some(named) => (named.len() - named.difference(done).len(), named.len()),
            None => (done.len(), usize::MAX),
        };
        let wanted = rule["succeededCount"].as_u64().and_then(|count| usize::try_from(count).ok());
        count > 0 && count >= wanted.unwrap_or(all)
    };
    let place = items(job, "spec.successPolicy.rules").position(is_met)?;
    Some(format!("Matched rules at index {place}"))
}

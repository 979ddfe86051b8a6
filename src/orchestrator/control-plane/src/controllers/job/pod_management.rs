//! Creates a Job's missing pods, subject to failure backoff, and dismisses the ones it does not need.

use std::{cmp::Reverse, collections::HashSet, time::Duration};

use k8s_openapi::api::core::v1::{EnvVar, Pod};

use super::{
    JobState, index_count,
    index_set::IndexSet,
    is_indexed,
    tracking::{
        COMPLETION_INDEX, JobPod, TRACKING_FINALIZER, dismiss, has_stopped, waits_for_termination,
    },
};
use crate::{
    controllers::workload::{
        pods_to_delete,
        template::{pod_from_template, set_annotation, set_label},
        to_usize,
    },
    object::{Phase, workload::INDEX_FAILURES_ANNOTATION},
    runtime::controller::{Plan, Write},
};

/// Initial backoff after a pod failure. It doubles with each failure.
const BACKOFF_MIN: Duration = Duration::from_secs(10);
const BACKOFF_MAX: Duration = Duration::from_secs(600);
/// Length to which the API shortens `generateName`.
const GENERATE_NAME_LEN_MAX: usize = 58;
const INDEX_VARIABLE: &str = "JOB_COMPLETION_INDEX";

impl JobState<'_> {
    pub(super) fn manage_pods(&self, plan: &mut Plan) {
        let mut active: Vec<&JobPod<'_>> = self.active().collect();
        let mut used_indexes = HashSet::new();
        if is_indexed(self.spec) {
            // Each unfinished index keeps one pod, preferably a running one.
            active.sort_by_key(|pod| (pod.index, Reverse(pod.object.pod().phase)));
            let (needed, unneeded): (Vec<_>, Vec<_>) = active.into_iter().partition(|pod| {
                pod.index.is_some_and(|index| {
                    !self.is_index_finished(index) && used_indexes.insert(index)
                })
            });
            plan.extend(unneeded.into_iter().filter_map(|pod| dismiss(pod.object)));
            active = needed;
        }
        let parallelism = to_usize(self.spec.parallelism.unwrap_or(1));
        let desired = match self.spec.completions {
            Some(completions) => {
                let finished = self.succeeded() + self.failures.failed.len();
                to_usize(completions).saturating_sub(finished).min(parallelism)
            }
            // Without `completions`, no pods are created after the first success.
            None if self.succeeded() > 0 => active.len(),
            None => parallelism,
        };
        if active.len() > desired {
            let (surplus, pods) =
                (active.len() - desired, active.iter().rev().map(|pod| pod.object));
            // An Indexed Job loses its highest indexes.
            let excess = if is_indexed(self.spec) {
                pods.take(surplus).collect()
            } else {
                pods_to_delete(pods.collect(), surplus, |_| None)
            };
            plan.extend(excess.into_iter().filter_map(dismiss));
            return;
        }
        let mut missing = desired - active.len();
        if waits_for_termination(self.spec) {
            missing = missing.saturating_sub(self.terminating);
            let terminating = self.pods.iter().filter(|pod| !has_stopped(pod.object));
            used_indexes.extend(terminating.filter_map(|pod| pod.index));
        }
        if missing == 0 {
            return;
        }
        if let Some(remaining) = self.job_backoff() {
            plan.requeue_after(remaining);
        } else if is_indexed(self.spec) {
            self.create_indexed_pods(missing, &used_indexes, plan);
        } else {
            let namespace = &self.job.object().key.namespace;
            plan.extend((0..missing).map(|_| Write::create(namespace, &self.build_pod())));
        }
    }

    /// Returns the backoff that remains after `failures` failures, the last at `failed_at`.
    fn remaining_backoff(&self, failures: u32, failed_at: Duration) -> Option<Duration> {
        let factor = 2_u32.saturating_pow(failures.saturating_sub(1));
        let backoff = BACKOFF_MIN.saturating_mul(factor).min(BACKOFF_MAX);
        let remaining = backoff.saturating_sub(self.now.monotonic.saturating_sub(failed_at));
        (!remaining.is_zero()).then_some(remaining)
    }

    /// Returns the backoff for the failures since the last success, including ignored ones.
    fn job_backoff(&self) -> Option<Duration> {
        if self.spec.backoff_limit_per_index.is_some() {
            return None;
        }
        let recent = || {
            let failed = self.pods.iter().filter(|pod| pod.object.pod().phase == Phase::Failed);
            failed.map(|pod| pod.object).filter(|pod| Some(pod.revision) > self.last_success)
        };
        // The counter also covers failed pods that have been deleted.
        let counted = if self.succeeded() == 0 { self.counts.failed() } else { 0 };
        let failures = u32::try_from(recent().count().max(counted)).unwrap_or(u32::MAX);
        self.remaining_backoff(failures, recent().map(|pod| pod.observed_at).max()?)
    }

    /// Creates up to `missing` pods for the lowest free indexes. Every index that the loop skips
    /// has a pod, so its length does not depend on `completions`.
    fn create_indexed_pods(&self, mut missing: usize, used: &HashSet<usize>, plan: &mut Plan) {
        let all: IndexSet = std::iter::once(0..index_count(self.spec)).collect();
        let pending = all.difference(&self.completed).difference(&self.failures.failed);
        for index in pending.iter().filter(|index| !used.contains(index)) {
            if missing == 0 || plan.is_full() {
                return;
            }
            let history = self.failures.history.get(&index).copied().unwrap_or_default();
            let backoff =
                history.failed_at.and_then(|at| self.remaining_backoff(history.failures, at));
            if let Some(remaining) = backoff {
                plan.requeue_after(remaining);
                continue;
            }
            let mut pod = self.build_pod();
            self.set_index(&mut pod, index);
            if self.spec.backoff_limit_per_index.is_some() {
                set_annotation(&mut pod.metadata, INDEX_FAILURES_ANNOTATION, history.failures);
            }
            plan.push(Write::create(&self.job.object().key.namespace, &pod));
            missing -= 1;
        }
    }

    fn build_pod(&self) -> Pod {
        let mut pod = pod_from_template(&self.spec.template, self.job.object());
        let finalizers = pod.metadata.finalizers.get_or_insert_default();
        finalizers.retain(|name| name != TRACKING_FINALIZER);
        finalizers.push(TRACKING_FINALIZER.to_owned());
        pod
    }

    fn set_index(&self, pod: &mut Pod, index: usize) {
        set_label(&mut pod.metadata, COMPLETION_INDEX, index);
        set_annotation(&mut pod.metadata, COMPLETION_INDEX, index);
        let (name, suffix) = (&*self.job.object().key.name, format!("-{index}-"));
        let prefix = name.get(..GENERATE_NAME_LEN_MAX - suffix.len()).unwrap_or(name);
        pod.metadata.generate_name = Some(format!("{}{suffix}", prefix.trim_end_matches('.')));
        let spec = pod.spec.get_or_insert_default();
        // Lets the pods address each other through a headless Service.
        spec.hostname = Some(format!("{name}-{index}"));
        for container in spec.init_containers.iter_mut().flatten().chain(&mut spec.containers) {
            let variables = container.env.get_or_insert_default();
            if variables.iter().all(|variable| variable.name != INDEX_VARIABLE) {
                let (name, value) = (INDEX_VARIABLE.to_owned(), Some(index.to_string()));
                variables.push(EnvVar { name, value, value_from: None });
            }
        }
    }
}

//! How many pods of a Job have ended, though pods may be deleted at any time.
//!
//! Each pod has a finalizer until it is counted. First the status names the pods that have ended, then they lose their
//! finalizer, then they are numbers in the status: whoever leads next goes on wherever this was left.
//!
//! Jobs from before that have pods without a finalizer and a status without names. These pods are counted as they stand,
//! until all that run have one.

use std::{
    collections::{BTreeSet, HashSet},
    sync::Arc,
};

use serde_json::{Value, json};
use tripod_kube_api::meta::{inner, items};

use super::policies::{Verdict, verdict};
use crate::{
    object::{Object, Phase},
    runtime::controller::Write,
};

/// Keeps a pod until it is counted.
pub(super) const TRACKING: &str = "batch.kubernetes.io/job-tracking";
/// The label of pods that are too many.
pub(super) const DISMISSED: &str = "tripod.io/dismissed";
/// Where the status has the pods that are not numbers yet.
const OPEN: &str = "uncountedTerminatedPods";

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Tally {
    /// Pods that have succeeded.
    pub(super) done: usize,
    /// Pods that have failed, or went before they were done.
    pub(super) failed: usize,
    /// Those of them that are not numbers yet, by their uids.
    open: [BTreeSet<String>; 2],
    /// Some pods of an old Job may still end unnoticed.
    is_old: bool,
}

/// Fields of the status, in the order of [`Tally`]'s.
const FIELDS: [&str; 2] = ["succeeded", "failed"];

pub(super) fn is_tracked(pod: &Object) -> bool {
    pod.finalizers.iter().any(|one| &**one == TRACKING)
}

/// The field that a pod counts for, once it is over. Nobody is blamed for going while the Job is suspended.
fn counts_for(pod: &Object, job: &Value) -> Option<&'static str> {
    let (is_suspended, [succeeded, failed]) = (is_suspended(job), FIELDS);
    let is_gone = || pod.value()["metadata"]["deletionGracePeriodSeconds"] == 0;
    match pod.pod().phase {
        Phase::Succeeded => Some(succeeded),
        _ if pod.is_terminating && is_suspended => None,
        Phase::Failed => (verdict(job, pod) != Verdict::Ignored).then_some(failed),
        // With a policy only its end tells.
        _ if !job["spec"]["podFailurePolicy"].is_null() => None,
        _ => (pod.is_terminating && is_gone()).then_some(failed),
    }
}

fn named(job: &Value, field: &str) -> BTreeSet<String> {
    let uids = items(&job["status"][OPEN], field).filter_map(Value::as_str);
    uids.map(str::to_owned).collect()
}

fn is_suspended(job: &Value) -> bool {
    job["spec"]["suspend"] == true
}

impl Tally {
    /// Counts the pods of a Job.
    pub(super) fn of(job: &Value, pods: &[&Arc<Object>]) -> Self {
        let tracked: Vec<_> = pods.iter().filter(|pod| is_tracked(pod)).collect();
        let there: HashSet<&str> = tracked.iter().map(|pod| &*pod.uid).collect();
        let open = FIELDS.map(|field| named(job, field));
        let new = |field: &str| {
            let known = open.iter().flatten().collect::<HashSet<_>>();
            let over = tracked.iter().filter(|pod| {
                !known.contains(&pod.uid.to_string()) && counts_for(pod, job) == Some(field)
            });
            over.map(|pod| pod.uid.to_string()).collect::<Vec<_>>()
        };
        let new = FIELDS.map(new);
        let is_old = job["status"][OPEN].is_null();
        let untracked = || pods.iter().filter(|pod| !is_tracked(pod));
        let mut tally = Self {
            is_old: is_old && untracked().any(|pod| !pod.pod().phase.has_ended()),
            ..Self::default()
        };
        let totals = [&mut tally.done, &mut tally.failed];
        for (((place, total), mut open), new) in totals.into_iter().enumerate().zip(open).zip(new) {
            let field = FIELDS[place];
            let counted = if is_old {
                untracked().filter(|pod| counts_for(pod, job) == Some(field)).count()
            } else {
                usize::try_from(job["status"][field].as_u64().unwrap_or(0)).unwrap_or(0)
            };
            // Whoever was named and is no longer tracked is a number from now on, and none is forgotten.
            *total = counted + open.len() + new.len();
            open.retain(|uid| there.contains(uid.as_str()));
            open.extend(new);
            tally.open[place] = open;
        }
        tally
    }

    /// All are numbers.
    pub(super) fn is_whole(&self) -> bool {
        !self.is_old && self.open.iter().all(BTreeSet::is_empty)
    }

    /// Puts it into the status of a Job.
    pub(super) fn write(&self, job: &mut Value) {
        let mut names = json!({});
        let status = inner(job, "status");
        for (place, total) in [self.done, self.failed].into_iter().enumerate() {
            let (field, open) = (FIELDS[place], &self.open[place]);
            let number = if self.is_old { total } else { total - open.len() };
            status.remove(field);
            if number > 0 {
                status.insert(field.to_owned(), number.into());
            }
            if !open.is_empty() {
                names[field] = json!(open);
            }
        }
        if !self.is_old {
            status.insert(OPEN.to_owned(), names);
        }
    }
}

/// What has to change at the pods of a Job: new ones are tracked, and whoever its status names, or does not count, no longer.
pub(super) fn track(job: &Value, pods: &[&Arc<Object>]) -> Vec<Write> {
    let named: BTreeSet<String> = FIELDS.iter().flat_map(|field| named(job, field)).collect();
    let change = |pod: &&Arc<Object>| {
        if !is_tracked(pod) {
            return (!pod.pod().phase.has_ended() && !pod.is_terminating).then(|| hold(pod));
        }
        let leaves = pod.is_terminating && is_suspended(job) && pod.pod().phase != Phase::Succeeded;
        let is_over = || {
            let grace = &pod.value()["metadata"]["deletionGracePeriodSeconds"];
            pod.pod().phase.has_ended() || pod.is_terminating && *grace == 0
        };
        let counts_for_nothing = || is_over() && counts_for(pod, job).is_none();
        (named.contains(&*pod.uid) || leaves || counts_for_nothing()).then(|| release(pod))
    };
    pods.iter().filter_map(change).collect()
}

fn hold(pod: &Object) -> Write {
    let mut held = pod.value();
    let finalizers = inner(&mut held, "metadata").entry("finalizers").or_insert_with(|| json!([]));
    if let Value::Array(finalizers) = finalizers {
        finalizers.push(TRACKING.into());
    }
    Write::update(pod, held)
}

/// Lets a pod go.
pub(super) fn release(pod: &Object) -> Write {
    freed(pod, pod.value())
}

/// Lets a pod go because fewer may run at once: it is deleted next, and counts for nothing.
pub(super) fn dismiss(pod: &Object) -> Write {
    let mut marked = pod.value();
    inner(&mut marked["metadata"], "labels").insert(DISMISSED.to_owned(), "true".into());
    freed(pod, marked)
}

fn freed(pod: &Object, mut free: Value) -> Write {
    if let Some(Value::Array(all)) = inner(&mut free, "metadata").get_mut("finalizers") {
        all.retain(|one| one != TRACKING);
    }
    Write::update(pod, free)
}

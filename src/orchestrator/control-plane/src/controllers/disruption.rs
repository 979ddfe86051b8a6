//! Computes how many evictions each PodDisruptionBudget currently allows.

use std::{collections::BTreeMap, sync::Arc};

use serde_json::{Value, json};
use tripod_kube_api::{
    meta::{child_object_mut, is_terminating, set_condition},
    selector::Selector,
    time,
};

use super::workload::{is_active, resolve_int_or_percent};
use crate::{
    cache::{Change, snapshot::Snapshot},
    object::{Key, Object},
    resources::{disruption_budgets, pods},
    runtime::controller::{Controller, Now, Plan, Write, key_if_kind},
};

/// How long an approved eviction counts against the budget if the pod's deletion is not observed.
const DELETION_TIMEOUT_S: i64 = 120;

#[derive(Debug)]
pub(super) struct DisruptionController;

impl Controller for DisruptionController {
    fn name(&self) -> &'static str {
        "disruption-controller"
    }

    fn keys_to_reconcile(&self, change: &Change, snapshot: &Snapshot) -> Vec<Key> {
        let budget_key = key_if_kind(change, disruption_budgets());
        let is_pod = budget_key.is_none() && change.object().pod.is_some();
        let budgets = snapshot.in_namespace(disruption_budgets(), &change.object().key.namespace);
        let affected = budgets.filter(|_| is_pod).map(|budget| budget.key.clone());
        budget_key.into_iter().chain(affected).collect()
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan {
        let Some(object) = snapshot.get(disruption_budgets(), key) else { return Plan::default() };
        let value = object.value();
        let Some(selector) = Selector::from_label_selector(&value["spec"]["selector"])
            .filter(|_| !is_terminating(&value))
        else {
            return Plan::default();
        };
        let selected: Vec<_> = snapshot
            .in_namespace(pods(), &key.namespace)
            .filter(|pod| is_active(pod) && selector.matches(|key| pod.label(key)))
            .collect();
        // Approved evictions whose deletion has not been observed yet.
        let mut evicted = value["status"]["disruptedPods"].as_object().cloned().unwrap_or_default();
        evicted.retain(|name, evicted_at| {
            let is_recent = evicted_at
                .as_str()
                .and_then(time::parse)
                .is_some_and(|evicted_at| now.seconds - evicted_at < DELETION_TIMEOUT_S);
            is_recent && selected.iter().any(|pod| *pod.key.name == **name)
        });
        let healthy = selected
            .iter()
            .filter(|pod| pod.pod().is_ready && !evicted.contains_key(&*pod.key.name))
            .count();
        let healthy = i64::try_from(healthy).unwrap_or(0);
        let is_absolute = value["spec"]["minAvailable"].is_i64();
        // A percentage is relative to the desired replica count, not to the remaining pods.
        let expected =
            if is_absolute { selected.len() } else { expected_pod_count(&selected, snapshot) };
        let expected = i64::try_from(expected).unwrap_or(0);
        let desired_healthy =
            match (&value["spec"]["minAvailable"], &value["spec"]["maxUnavailable"]) {
                (Value::Null, Value::Null) => expected - 1,
                (Value::Null, max) => expected - resolve_int_or_percent(max, expected, true),
                (min, _) => resolve_int_or_percent(min, expected, true),
            };
        let desired_healthy = desired_healthy.max(0);
        let allowed = (healthy - desired_healthy).max(0);
        let mut next = value.clone();
        let status = child_object_mut(&mut next, "status");
        for (field, count) in [
            ("currentHealthy", healthy),
            ("desiredHealthy", desired_healthy),
            ("expectedPods", expected),
            ("disruptionsAllowed", allowed),
        ] {
            status.insert(field.to_owned(), count.into());
        }
        status.insert("observedGeneration".to_owned(), value["metadata"]["generation"].clone());
        status.remove("disruptedPods");
        if !evicted.is_empty() {
            status.insert("disruptedPods".to_owned(), json!(evicted));
        }
        let (state, reason) =
            if allowed > 0 { ("True", "SufficientPods") } else { ("False", "InsufficientPods") };
        set_condition(
            &mut next,
            json!({
                "type": "DisruptionAllowed", "status": state, "reason": reason, "message": "",
                "observedGeneration": value["metadata"]["generation"], "lastTransitionTime": time::format(now.seconds),
            }),
        );
        if next["status"] == value["status"] {
            Plan::default()
        } else {
            vec![Write::status(object, next)].into()
        }
    }
}

/// Returns the total desired replicas of the pods' owners. A pod without a scalable owner counts as
/// one.
fn expected_pod_count(pods: &[&Arc<Object>], snapshot: &Snapshot) -> usize {
    let (mut owners, mut unmanaged) = (BTreeMap::new(), 0);
    for pod in pods {
        let scalable_owner = |object: &Object| {
            let owner = object.controller().and_then(|owner| snapshot.get_by_uid(&owner.uid));
            owner.filter(|owner| !owner.value()["spec"]["replicas"].is_null()).cloned()
        };
        match scalable_owner(pod) {
            // Prefer the Deployment's replica count, which covers all of its ReplicaSets.
            Some(set) => {
                let top_owner = scalable_owner(&set).unwrap_or(set);
                owners.insert(top_owner.uid.clone(), top_owner);
            }
            None => unmanaged += 1,
        }
    }
    let desired = |owner: &Arc<Object>| owner.value()["spec"]["replicas"].as_u64().unwrap_or(0);
    let desired: u64 = owners.values().map(desired).sum();
    unmanaged + usize::try_from(desired).unwrap_or(0)
}

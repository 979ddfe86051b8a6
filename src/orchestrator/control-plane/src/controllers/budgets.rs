//! PodDisruptionBudgets: how many pods may be evicted now.

use std::{collections::BTreeMap, sync::Arc};

use serde_json::{Value, json};
use tripod_kube_api::{
    meta::{inner, is_terminating, set_condition},
    selector::Selector,
    time,
};

use super::workload::{is_active, share_of};
use crate::{
    cache::{Change, snapshot::World},
    object::{Key, Object},
    resources::{disruption_budgets, pods},
    runtime::controller::{Controller, Now, Plan, Write, own},
};

/// An eviction that was allowed counts so long, until the pod is seen to go.
const EVICTED_S: i64 = 120;

/// See the module.
#[derive(Debug)]
pub(super) struct Budgets;

impl Controller for Budgets {
    fn name(&self) -> &'static str {
        "disruption-controller"
    }

    fn touched(&self, change: &Change, world: &World) -> Vec<Key> {
        let own = own(change, disruption_budgets());
        let around = own.is_none() && change.object().pod.is_some();
        let all = world.of_namespace(disruption_budgets(), &change.object().key.namespace);
        let others = all.filter(|_| around).map(|one| one.key.clone());
        own.into_iter().chain(others).collect()
    }

    fn reconcile(&self, key: &Key, world: &World, now: Now) -> Plan {
        let Some(object) = world.get(disruption_budgets(), key) else { return Plan::default() };
        let value = object.value();
        let Some(selector) =
            Selector::of_object(&value["spec"]["selector"]).filter(|_| !is_terminating(&value))
        else {
            return Plan::default();
        };
        let all: Vec<_> = world
            .of_namespace(pods(), &key.namespace)
            .filter(|pod| is_active(pod) && selector.matches(|key| pod.label(key)))
            .collect();
        // Evictions on their way: allowed, and not seen yet.
        let mut evicted = value["status"]["disruptedPods"].as_object().cloned().unwrap_or_default();
        evicted.retain(|name, at| {
            let is_recent =
                at.as_str().and_then(time::parse).is_some_and(|at| now.seconds - at < EVICTED_S);
            is_recent && all.iter().any(|pod| *pod.key.name == **name)
        });
        let healthy = all
            .iter()
            .filter(|pod| pod.pod().is_ready && !evicted.contains_key(&*pod.key.name))
            .count();
        let healthy = i64::try_from(healthy).unwrap_or(0);
        let is_number = value["spec"]["minAvailable"].is_i64();
        // A share is of what should be there, not of what is left.
        let expected = if is_number { all.len() } else { should_be(&all, world) };
        let expected = i64::try_from(expected).unwrap_or(0);
        let needed = match (&value["spec"]["minAvailable"], &value["spec"]["maxUnavailable"]) {
            (Value::Null, Value::Null) => expected - 1,
            (Value::Null, most) => expected - share_of(most, expected, true),
            (least, _) => share_of(least, expected, true),
        };
        let needed = needed.max(0);
        let allowed = (healthy - needed).max(0);
        let mut next = value.clone();
        let status = inner(&mut next, "status");
        for (field, count) in [
            ("currentHealthy", healthy),
            ("desiredHealthy", needed),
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

/// How many pods the owners of these want to have; pods without such an owner count as themselves.
fn should_be(pods: &[&Arc<Object>], world: &World) -> usize {
    let (mut owners, mut alone) = (BTreeMap::new(), 0);
    for pod in pods {
        let above = |object: &Object| {
            let owner = object.controller().and_then(|owner| world.of_uid(&owner.uid));
            owner.filter(|owner| !owner.value()["spec"]["replicas"].is_null()).cloned()
        };
        match above(pod) {
            // A Deployment wants more than one of its sets.
            Some(set) => {
                let top = above(&set).unwrap_or(set);
                owners.insert(top.uid.clone(), top);
            }
            None => alone += 1,
        }
    }
    let wanted = |owner: &Arc<Object>| owner.value()["spec"]["replicas"].as_u64().unwrap_or(0);
    let wanted: u64 = owners.values().map(wanted).sum();
    alone + usize::try_from(wanted).unwrap_or(0)
}

//! DaemonSets: one pod on every node that fits.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use serde_json::{Value, json};
use tripod_kube_api::{
    meta::{inner, items, text},
    selector::Selector,
    status::Status,
};

use super::{
    create_budget::CreateBudget,
    workload::{
        REVISION as HASH, claimed, is_active, is_available, pod_of, remember, share_of,
        tell_refusal, template_hash,
    },
};
use crate::{
    cache::{Change, snapshot::World},
    object::{Key, Object},
    resources::{daemon_sets, nodes, pods},
    runtime::controller::{Controller, Now, Plan, Write, own, owners},
    scheduler::{filter::Wishes, nodes::Node},
};

/// What these pods live with: they see to their node when it is ill.
const TOLERATED: [(&str, &str); 6] = [
    ("node.kubernetes.io/not-ready", "NoExecute"),
    ("node.kubernetes.io/unreachable", "NoExecute"),
    ("node.kubernetes.io/disk-pressure", "NoSchedule"),
    ("node.kubernetes.io/memory-pressure", "NoSchedule"),
    ("node.kubernetes.io/pid-pressure", "NoSchedule"),
    ("node.kubernetes.io/unschedulable", "NoSchedule"),
];

/// See the module.
#[derive(Debug)]
pub(super) struct DaemonSets;

/// The node that a pod is on or is meant for.
fn node_of(pod: &Object) -> String {
    if !pod.pod().node.is_empty() {
        return pod.pod().node.to_string();
    }
    let value = pod.value();
    let required = &value["spec"]["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"];
    let fields = items(required, "nodeSelectorTerms").flat_map(|term| items(term, "matchFields"));
    let names = fields.flat_map(|field| items(field, "values"));
    names.filter_map(Value::as_str).next().unwrap_or_default().to_owned()
}

/// A pod for one node.
fn pod_for(node: &str, template: &Value, hash: &str, owner: &Object) -> Value {
    let mut pod = pod_of(template, owner);
    inner(&mut pod["metadata"], "labels").insert(HASH.to_owned(), hash.into());
    let here =
        json!({ "matchFields": [{ "key": "metadata.name", "operator": "In", "values": [node] }] });
    let spec = inner(&mut pod, "spec");
    let affinity = spec.entry("affinity").or_insert_with(|| json!({}));
    let required = inner(affinity, "nodeAffinity")
        .entry("requiredDuringSchedulingIgnoredDuringExecution")
        .or_insert_with(|| json!({}));
    let terms = inner_list(required, "nodeSelectorTerms");
    if terms.is_empty() {
        terms.push(here);
    } else {
        for term in terms {
            term["matchFields"] = here["matchFields"].clone();
        }
    }
    let tolerations = spec.entry("tolerations").or_insert_with(|| json!([]));
    if let Value::Array(list) = tolerations {
        list.extend(
            TOLERATED
                .map(|(key, effect)| json!({ "key": key, "operator": "Exists", "effect": effect })),
        );
    }
    pod
}

fn inner_list<'a>(value: &'a mut Value, key: &str) -> &'a mut Vec<Value> {
    if !value[key].is_array() {
        value[key] = json!([]);
    }
    value[key].as_array_mut().expect("it was just made one")
}

/// Whether a pod of the template belongs on a node, and whether one that is there may stay.
fn belongs(template: &Value, owner: &Object, node: &Arc<Object>) -> (bool, bool) {
    let pod = pod_for(&node.key.name, template, "", owner);
    let wishes = Wishes::of(&pod, owner);
    let node = Node::of(node);
    let repels =
        |effect| node.taints.iter().any(|one| one.effect == effect && !wishes.tolerates(one));
    let may_stay = wishes.wants(&node.object) && !repels("NoExecute");
    (may_stay && !repels("NoSchedule"), may_stay)
}

impl Controller for DaemonSets {
    fn name(&self) -> &'static str {
        "daemonset-controller"
    }

    fn touched(&self, change: &Change, world: &World) -> Vec<Key> {
        if own(change, nodes()).is_some() {
            return world.all(daemon_sets()).map(|set| set.key.clone()).collect();
        }
        let mut keys = owners(change, daemon_sets());
        keys.extend(own(change, daemon_sets()));
        keys
    }

    fn reconcile(&self, key: &Key, world: &World, now: Now) -> Plan {
        let Some(object) = world.get(daemon_sets(), key) else { return Plan::default() };
        let value = object.value();
        let Some(selector) = Selector::of_object(&value["spec"]["selector"]) else {
            return Plan::default();
        };
        let template = &value["spec"]["template"];
        let hash = template_hash(template, 0);
        let (claimed, writes) = claimed(pods(), object, &selector, world);
        let mut plan = Plan::from(writes);
        let mut by_node: BTreeMap<String, Vec<&Arc<Object>>> = BTreeMap::new();
        // The next one waits for the end of the last: both may need the same files or ports.
        let mut leaving = BTreeSet::new();
        for pod in claimed {
            if !pod.is_terminating {
                by_node.entry(node_of(pod)).or_default().push(pod);
            } else if !pod.pod().phase.has_ended() {
                leaving.insert(node_of(pod));
            }
        }
        let (mut wanted, mut patient) = (Vec::<&Arc<Object>>::new(), BTreeSet::<&str>::new());
        for node in world.all(nodes()).filter(|node| !node.is_terminating) {
            match belongs(template, object, node) {
                (true, _) => wanted.push(node),
                (false, true) => _ = patient.insert(&node.key.name),
                (false, false) => {}
            }
        }
        let mut counts = Counts { wanted: wanted.len(), ..Counts::default() };
        let min_ready_s = value["spec"]["minReadySeconds"].as_i64().unwrap_or(0);
        let mut old = Vec::new();
        let surge = surge_of(&value, wanted.len());
        let make = |node: &str| Write::Create {
            resource: pods(),
            namespace: key.namespace.to_string(),
            object: pod_for(node, template, &hash, object),
        };
        let mut budget = CreateBudget::default();
        for node in &wanted {
            let here = by_node.remove(&*node.key.name).unwrap_or_default();
            let (mut live, ended): (Vec<&Arc<Object>>, Vec<_>) =
                here.into_iter().partition(|pod| is_active(pod));
            plan.writes.extend(ended.into_iter().map(|pod| Write::delete(pod)));
            // Of several the one that serves stays.
            live.sort_by_key(|pod| !pod.pod().is_ready);
            let is_new = |pod: &Arc<Object>| pod.label(HASH) == Some(&hash);
            let has_old = live.iter().any(|pod| !is_new(pod));
            if let Some(place) = live.iter().position(|pod| surge > 0 && has_old && is_new(pod)) {
                let next = live.remove(place);
                match is_available(next.pod(), min_ready_s, now) {
                    Ok(()) => live.insert(0, next),
                    // The old one serves until then.
                    Err(left) => {
                        left.into_iter().for_each(|left| plan.look_again(left));
                        counts.surging += 1;
                        live.retain(|pod| !is_new(pod));
                        counts.current += 1;
                        counts.ready += usize::from(live[0].pod().is_ready);
                        let is_well = is_available(live[0].pod(), min_ready_s, now).is_ok();
                        counts.available += usize::from(is_well);
                        continue;
                    }
                }
            }
            let Some((pod, others)) = live.split_first() else {
                if !object.is_terminating
                    && !leaving.contains(&*node.key.name)
                    && !budget.is_exhausted(&plan)
                {
                    plan.writes.push(make(&node.key.name));
                }
                continue;
            };
            plan.writes.extend(others.iter().map(|pod| Write::delete(pod)));
            counts.current += 1;
            counts.ready += usize::from(pod.pod().is_ready);
            let available = is_available(pod.pod(), min_ready_s, now);
            if let Err(Some(left)) = available {
                plan.look_again(left);
            }
            counts.available += usize::from(available.is_ok());
            if is_new(pod) {
                counts.updated += 1;
            } else {
                old.push((*pod, available.is_ok()));
            }
        }
        // Pods where none belongs.
        counts.astray = by_node.len();
        by_node.retain(|node, _| !patient.contains(&**node));
        plan.writes.extend(by_node.into_values().flatten().map(|pod| Write::delete(pod)));
        if !object.is_terminating {
            if surge > 0 {
                let (well, ill): (Vec<_>, Vec<_>) = old.iter().partition(|(_, is_well)| *is_well);
                plan.writes.extend(ill.iter().map(|(pod, _)| Write::delete(pod)));
                let room = surge.saturating_sub(counts.surging);
                for (pod, _) in well.iter().take(room) {
                    if budget.is_exhausted(&plan) {
                        break;
                    }
                    plan.writes.push(make(&node_of(pod)));
                }
            } else {
                renew(&value, &old, &counts, &mut plan);
            }
            remember(object, &value, &hash, world, &mut plan);
        }
        report(object, value, &counts, &mut plan);
        plan
    }

    fn refused(&self, key: &Key, world: &World, _now: Now, why: &Status) -> Plan {
        tell_refusal(daemon_sets(), key, world, self.name(), why)
    }
}

#[derive(Debug, Default)]
struct Counts {
    wanted: usize,
    current: usize,
    ready: usize,
    available: usize,
    updated: usize,
    astray: usize,
    /// New pods that are not available yet, beside old ones.
    surging: usize,
}

/// How many nodes may have a new pod beside the old one during an update.
fn surge_of(value: &Value, wanted: usize) -> usize {
    let strategy = &value["spec"]["updateStrategy"];
    if text(strategy, "type") != "RollingUpdate" {
        return 0;
    }
    let all = i64::try_from(wanted).unwrap_or(0);
    usize::try_from(share_of(&strategy["rollingUpdate"]["maxSurge"], all, true)).unwrap_or(0)
}

/// Replaces pods of an old template, a few at a time.
fn renew(value: &Value, old: &[(&Arc<Object>, bool)], counts: &Counts, plan: &mut Plan) {
    if text(value, "spec.updateStrategy.type") != "RollingUpdate" {
        return;
    }
    let all = i64::try_from(counts.wanted).unwrap_or(0);
    let most =
        share_of(&value["spec"]["updateStrategy"]["rollingUpdate"]["maxUnavailable"], all, true)
            .max(1);
    let missing = i64::try_from(counts.wanted.saturating_sub(counts.available)).unwrap_or(0);
    let mut room = usize::try_from(most - missing).unwrap_or(0);
    for (pod, is_available) in old {
        if *is_available {
            if room == 0 {
                continue;
            }
            room -= 1;
        }
        plan.writes.push(Write::delete(pod));
    }
}

fn report(object: &Arc<Object>, mut value: Value, counts: &Counts, plan: &mut Plan) {
    let mut status = json!({
        "currentNumberScheduled": counts.current, "desiredNumberScheduled": counts.wanted,
        "numberMisscheduled": counts.astray, "numberReady": counts.ready,
        "observedGeneration": value["metadata"]["generation"],
    });
    for (field, count) in [
        ("updatedNumberScheduled", counts.updated),
        ("numberAvailable", counts.available),
        ("numberUnavailable", counts.wanted.saturating_sub(counts.available)),
    ] {
        if count > 0 {
            status[field] = count.into();
        }
    }
    if value["status"] != status {
        value["status"] = status;
        plan.writes.push(Write::status(object, value));
    }
}

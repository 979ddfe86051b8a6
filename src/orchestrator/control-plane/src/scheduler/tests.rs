//! The scheduler against a second opinion: a checker that tries every node, written from Kubernetes' documentation and
//! on plain JSON, without any of the scheduler's own parts.
//!
//! Source: "Assigning Pods to Nodes", "Taints and Tolerations", "Pod Topology Spread Constraints" in the documentation.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use serde_json::{Value, json};

use super::Scheduler;
use crate::{
    resources::{nodes, pods},
    testing::Memory,
};

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";

fn list<'a>(value: &'a Value, field: &str) -> impl Iterator<Item = &'a Value> + use<'a> {
    value[field].as_array().into_iter().flatten()
}

fn word<'a>(value: &'a Value, field: &str) -> &'a str {
    value[field].as_str().unwrap_or("")
}

/// "500m" and "2" in thousandths, "64Mi" in bytes.
fn amount(text: &str) -> i64 {
    if let Some(milli) = text.strip_suffix('m') {
        return milli.parse().unwrap();
    }
    match text.strip_suffix("Mi") {
        Some(mebi) => mebi.parse::<i64>().unwrap() << 20,
        None => text.parse::<i64>().unwrap() * 1000,
    }
}

fn requested(pod: &Value, what: &str) -> i64 {
    let requests =
        list(&pod["spec"], "containers").map(|one| one["resources"]["requests"][what].as_str());
    requests.flatten().map(amount).sum()
}

fn expression_holds(one: &Value, value: Option<&str>) -> bool {
    let is_named = || value.is_some_and(|value| list(one, "values").any(|wanted| wanted == value));
    match word(one, "operator") {
        "In" => is_named(),
        "NotIn" => !is_named(),
        "Exists" => value.is_some(),
        "DoesNotExist" => value.is_none(),
        other => panic!("{other} is not drawn"),
    }
}

fn selects(selector: &Value, labels: &Value) -> bool {
    let plain = selector["matchLabels"].as_object().into_iter().flatten();
    selector.is_object()
        && plain.into_iter().all(|(key, value)| labels[key] == *value)
        && list(selector, "matchExpressions")
            .all(|one| expression_holds(one, labels[word(one, "key")].as_str()))
}

fn is_wanted(pod: &Value, node: &Value) -> bool {
    let labels = &node["metadata"]["labels"];
    let plain = pod["spec"]["nodeSelector"].as_object().into_iter().flatten();
    let required = &pod["spec"]["affinity"]["nodeAffinity"][REQUIRED];
    let term = |term: &Value| {
        list(term, "matchExpressions").next().is_some()
            && list(term, "matchExpressions")
                .all(|one| expression_holds(one, labels[word(one, "key")].as_str()))
    };
    plain.into_iter().all(|(key, value)| labels[key] == *value)
        && (required.is_null() || list(required, "nodeSelectorTerms").any(term))
}

fn tolerates(pod: &Value, taint: &Value) -> bool {
    list(&pod["spec"], "tolerations").any(|one| {
        let effect = word(one, "effect");
        let key = word(one, "key");
        (effect.is_empty() || effect == word(taint, "effect"))
            && (key.is_empty() || key == word(taint, "key"))
            && (word(one, "operator") == "Exists" || word(one, "value") == word(taint, "value"))
    })
}

fn host_ports(pod: &Value) -> BTreeSet<i64> {
    let ports = list(&pod["spec"], "containers").flat_map(|one| list(one, "ports"));
    ports.filter_map(|port| port["hostPort"].as_i64()).collect()
}

/// Everything about the cluster that decides about one more pod.
struct Cluster {
    nodes: Vec<Value>,
    /// Those that have a node.
    pods: Vec<Value>,
}

impl Cluster {
    fn on<'a>(&'a self, node: &'a Value) -> impl Iterator<Item = &'a Value> {
        self.pods.iter().filter(|pod| pod["spec"]["nodeName"] == node["metadata"]["name"])
    }

    fn node_of(&self, pod: &Value) -> &Value {
        self.nodes.iter().find(|node| node["metadata"]["name"] == pod["spec"]["nodeName"]).unwrap()
    }

    /// Pods that a selector means, by the value of a label of their nodes.
    fn count(
        &self,
        selector: &Value,
        key: &str,
        counts_there: impl Fn(&Value) -> bool,
    ) -> BTreeMap<String, i64> {
        let mut counts = BTreeMap::new();
        for pod in self.pods.iter().filter(|pod| selects(selector, &pod["metadata"]["labels"])) {
            let node = self.node_of(pod);
            if let Some(value) =
                node["metadata"]["labels"][key].as_str().filter(|_| counts_there(node))
            {
                *counts.entry(value.to_owned()).or_default() += 1;
            }
        }
        counts
    }

    /// Why a pod may not be on a node, in the first words that Kubernetes has for it.
    fn objection(&self, pod: &Value, node: &Value) -> Option<Vec<String>> {
        let one = |text: &str| Some(vec![text.to_owned()]);
        let cordon = json!({ "key": "node.kubernetes.io/unschedulable", "effect": "NoSchedule" });
        if node["spec"]["unschedulable"] == true && !tolerates(pod, &cordon) {
            return one("node(s) were unschedulable");
        }
        let keeps =
            |taint: &&Value| word(taint, "effect") != "PreferNoSchedule" && !tolerates(pod, taint);
        if list(&node["spec"], "taints").any(|taint| keeps(&taint)) {
            return one("node(s) had untolerated taint(s)");
        }
        if !is_wanted(pod, node) {
            return one("node(s) didn't match Pod's node affinity/selector");
        }
        if self.on(node).any(|other| !host_ports(other).is_disjoint(&host_ports(pod))) {
            return one("node(s) didn't have free ports for the requested pod ports");
        }
        let has = &node["status"]["allocatable"];
        let mut short = Vec::new();
        if self.on(node).count() >= has["pods"].as_str().unwrap().parse().unwrap() {
            short.push("Too many pods".to_owned());
        }
        for what in ["cpu", "memory"] {
            let (wanted, used) =
                (requested(pod, what), self.on(node).map(|pod| requested(pod, what)).sum::<i64>());
            if wanted > 0 && used + wanted > amount(has[what].as_str().unwrap()) {
                short.push(format!("Insufficient {what}"));
            }
        }
        if short.is_empty() {
            self.objection_of_others(pod, node).and_then(one)
        } else {
            Some(short)
        }
    }

    fn objection_of_others(&self, pod: &Value, node: &Value) -> Option<&'static str> {
        let labels = &node["metadata"]["labels"];
        let own = &pod["metadata"]["labels"];
        for rule in list(&pod["spec"], "topologySpreadConstraints") {
            let (key, selector) = (word(rule, "topologyKey"), &rule["labelSelector"]);
            let Some(here) = labels[key].as_str() else {
                return Some(
                    "node(s) didn't match pod topology spread constraints (missing required label)",
                );
            };
            let eligible = self.nodes.iter().filter(|node| is_wanted(pod, node));
            let places: BTreeSet<&str> =
                eligible.filter_map(|node| node["metadata"]["labels"][key].as_str()).collect();
            let counts = self.count(selector, key, |node| is_wanted(pod, node));
            let of = |place: &str| counts.get(place).copied().unwrap_or(0);
            let least = places.iter().map(|place| of(place)).min().unwrap_or(0);
            if of(here) + i64::from(selects(selector, own)) - least
                > rule["maxSkew"].as_i64().unwrap()
            {
                return Some("node(s) didn't match pod topology spread constraints");
            }
        }
        let affinity = &pod["spec"]["affinity"];
        for term in list(&affinity["podAffinity"], REQUIRED) {
            let counts = self.count(&term["labelSelector"], word(term, "topologyKey"), |_| true);
            let is_first = counts.is_empty() && selects(&term["labelSelector"], own);
            let is_near = |place: &str| is_first || counts.contains_key(place);
            if !labels[word(term, "topologyKey")].as_str().is_some_and(is_near) {
                return Some("node(s) didn't match pod affinity rules");
            }
        }
        let same = |key: &str, other: &Value| {
            let there = &self.node_of(other)["metadata"]["labels"][key];
            !there.is_null() && *there == labels[key]
        };
        for term in list(&affinity["podAntiAffinity"], REQUIRED) {
            let is_bad =
                |other: &&Value| selects(&term["labelSelector"], &other["metadata"]["labels"]);
            if self.pods.iter().filter(is_bad).any(|other| same(word(term, "topologyKey"), other)) {
                return Some("node(s) didn't match pod anti-affinity rules");
            }
        }
        let minds = |other: &&Value| {
            let mut terms = list(&other["spec"]["affinity"]["podAntiAffinity"], REQUIRED);
            terms.any(|term| {
                selects(&term["labelSelector"], own) && same(word(term, "topologyKey"), other)
            })
        };
        self.pods
            .iter()
            .find(minds)
            .map(|_| "node(s) didn't satisfy existing pods anti-affinity rules")
    }

    /// The first half of what a pod must say that fits nowhere.
    fn message(&self, pod: &Value) -> String {
        let mut reasons: BTreeMap<String, usize> = BTreeMap::new();
        for reason in self.nodes.iter().filter_map(|node| self.objection(pod, node)).flatten() {
            *reasons.entry(reason).or_default() += 1;
        }
        let mut reasons: Vec<String> =
            reasons.into_iter().map(|(why, count)| format!("{count} {why}")).collect();
        reasons.sort();
        format!("0/{} nodes are available: {}. preemption:", self.nodes.len(), reasons.join(", "))
    }
}

fn node() -> impl Strategy<Value = Value> {
    let taint = prop_oneof![
        4 => Just(json!([])),
        1 => Just(json!([{ "key": "dedicated", "value": "db", "effect": "NoSchedule" }])),
        1 => Just(json!([{ "key": "ill", "effect": "NoExecute" }])),
        1 => Just(json!([{ "key": "old", "effect": "PreferNoSchedule" }])),
    ];
    let zone = prop_oneof![3 => Just(Some("a")), 3 => Just(Some("b")), 1 => Just(None)];
    (taint, zone, any::<bool>(), 1..5_i64, 1..6_i64, prop::bool::weighted(0.1)).prop_map(
        |(taints, zone, has_disk, cpu, most, is_cordoned)| {
            let mut labels = json!({ "disk": if has_disk { "ssd" } else { "hdd" } });
            if let Some(zone) = zone {
                labels["zone"] = zone.into();
            }
            json!({
                "metadata": { "labels": labels }, "spec": { "taints": taints, "unschedulable": is_cordoned },
                "status": {
                    "allocatable": { "cpu": cpu.to_string(), "memory": "256Mi", "pods": most.to_string() },
                    "conditions": [{ "type": "Ready", "status": "True" }],
                },
            })
        },
    )
}

/// Something that a pod may want besides room, with the field of `spec` that it stands in.
fn wish() -> impl Strategy<Value = Option<(&'static str, Value)>> {
    let app = |app: &str| json!({ "matchLabels": { "app": app } });
    let near = |field: &str, of: &str, key: &str| {
        let term = json!({ "labelSelector": { "matchLabels": { "app": of } }, "topologyKey": key });
        let mut affinity = json!({});
        affinity[field][REQUIRED] = json!([term]);
        Some(("affinity", affinity))
    };
    let ssd =
        json!({ "matchExpressions": [{ "key": "disk", "operator": "NotIn", "values": ["hdd"] }] });
    let spread = |of: &str| {
        let rule = json!({ "maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule", "labelSelector": app(of) });
        Some(("topologySpreadConstraints", json!([rule])))
    };
    prop_oneof![
        4 => Just(None),
        1 => Just(Some(("nodeSelector", json!({ "disk": "ssd" })))),
        1 => Just(Some(("affinity", json!({ "nodeAffinity": { REQUIRED: { "nodeSelectorTerms": [ssd] } } })))),
        1 => Just(near("podAffinity", "a", "zone")),
        1 => Just(near("podAffinity", "b", "zone")),
        2 => Just(near("podAntiAffinity", "a", "name")),
        1 => Just(near("podAntiAffinity", "b", "zone")),
        1 => Just(spread("a")),
        1 => Just(spread("b")),
    ]
}

fn pod() -> impl Strategy<Value = Value> {
    let toleration = prop_oneof![
        3 => Just(json!([])),
        1 => Just(json!([{ "operator": "Exists" }])),
        1 => Just(json!([{ "key": "dedicated", "value": "db", "effect": "NoSchedule" }])),
        1 => Just(json!([{ "key": "dedicated", "value": "web" }])),
    ];
    let port = prop_oneof![4 => Just(None), 1 => Just(Some(80)), 1 => Just(Some(81))];
    (
        prop_oneof![Just("a"), Just("b"), Just("c")],
        0..8_i64,
        0..3_i64,
        toleration,
        port,
        wish(),
        0..3_i64,
    )
        .prop_map(|(app, cpu, memory, tolerations, port, wish, priority)| {
            let mut requests = json!({ "memory": format!("{}Mi", memory * 64) });
            if cpu > 0 {
                requests["cpu"] = format!("{}m", cpu * 250).into();
            }
            let mut container =
                json!({ "name": "c", "image": "i", "resources": { "requests": requests } });
            if let Some(port) = port {
                container["ports"] = json!([{ "containerPort": port, "hostPort": port }]);
            }
            let mut pod = json!({
                "metadata": { "labels": { "app": app } },
                // Nobody is driven out: the order alone follows from priorities.
                "spec": {
                    "containers": [container], "tolerations": tolerations, "priority": priority,
                    "preemptionPolicy": "Never",
                },
            });
            if let Some((field, value)) = wish {
                pod["spec"][field] = value;
            }
            pod
        })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]
    #[test]
    fn every_pod_is_where_it_may_be_or_says_why_it_is_nowhere(
        machines in prop::collection::vec(node(), 1..6), wanted in prop::collection::vec(pod(), 1..14),
    ) {
        let mut memory = Memory::new(vec![Box::new(Scheduler)]);
        for (place, mut node) in machines.into_iter().enumerate() {
            let name = format!("node-{place}");
            node["metadata"]["labels"]["name"] = name.clone().into();
            node["metadata"]["name"] = name.into();
            memory.create(nodes(), "", node);
        }
        for (place, mut pod) in wanted.into_iter().enumerate() {
            pod["metadata"]["name"] = format!("pod-{place}").into();
            memory.create(pods(), "default", pod);
        }
        let mut cluster =
            Cluster { nodes: memory.world.all(nodes()).map(|node| node.value()).collect(), pods: Vec::new() };
        // Each binding is judged in the order in which they were decided.
        while let Some((_, plan)) = memory.decide(0) {
            for write in plan.writes {
                if let crate::runtime::controller::Write::Bind { key, node, .. } = &write {
                    let mut pod = memory.world.get(pods(), key).unwrap().value();
                    let place = cluster.nodes.iter().find(|one| one["metadata"]["name"] == **node).unwrap();
                    let objection = cluster.objection(&pod, place);
                    prop_assert_eq!(objection, None, "{} on {}", pod, place);
                    pod["spec"]["nodeName"] = node.as_str().into();
                    cluster.pods.push(pod);
                }
                memory.write(write).expect("nobody else writes");
            }
        }
        for pod in memory.pods().iter().filter(|pod| pod.pod().node.is_empty()) {
            let pod = pod.value();
            let fitting = cluster.nodes.iter().find(|node| cluster.objection(&pod, node).is_none());
            prop_assert_eq!(fitting, None, "{} waits, though there is a node", pod);
            let said = list(&pod["status"], "conditions").find(|one| one["type"] == "PodScheduled").unwrap();
            prop_assert_eq!((word(said, "status"), word(said, "reason")), ("False", "Unschedulable"));
            let (said, want) = (word(said, "message"), cluster.message(&pod));
            prop_assert!(said.starts_with(&want), "{}\nis not\n{}", said, want);
        }
    }
}

#[test]
fn a_pod_of_high_priority_drives_out_as_little_as_it_must() {
    let mut memory = Memory::new(vec![Box::new(Scheduler)]);
    memory.create(
        nodes(),
        "",
        json!({
            "metadata": { "name": "n" },
            "status": {
                "allocatable": { "cpu": "2", "memory": "1Gi", "pods": "9" },
                "conditions": [{ "type": "Ready", "status": "True" }],
            },
        }),
    );
    let pod = |name: &str, priority: i64, policy: &str| {
        let container =
            json!({ "name": "c", "image": "i", "resources": { "requests": { "cpu": "1" } } });
        json!({
            "metadata": { "name": name },
            "spec": { "containers": [container], "priority": priority, "preemptionPolicy": policy },
        })
    };
    for (name, priority) in [("low", 1), ("middle", 2)] {
        memory.create(pods(), "default", pod(name, priority, "PreemptLowerPriority"));
    }
    memory.settle();
    let modest = memory.create(pods(), "default", pod("modest", 9, "Never"));
    memory.settle();
    let said = |memory: &Memory, key: &crate::object::Key| {
        let pod = memory.world.get(pods(), key).unwrap().value();
        let why = pod["status"]["conditions"][0]["message"].as_str().unwrap_or_default().to_owned();
        (why, pod["status"]["nominatedNodeName"].clone())
    };
    let short = "0/1 nodes are available: 1 Insufficient cpu.";
    let why = format!("{short} preemption: not eligible due to preemptionPolicy=Never.");
    assert_eq!(said(&memory, &modest), (why, Value::Null));
    let high = memory.create(pods(), "default", pod("high", 9, "PreemptLowerPriority"));
    memory.settle();
    assert_eq!(said(&memory, &high), (short.to_owned(), json!("n")));
    let going: Vec<_> = memory.pods().into_iter().filter(|pod| pod.is_terminating).collect();
    assert_eq!(going.iter().map(|pod| &*pod.key.name).collect::<Vec<_>>(), ["low"]);
    memory.bury(&going[0].key);
    memory.settle();
    // The modest one is older, and of the same priority: the place was not kept for it.
    assert_eq!(&*memory.world.get(pods(), &high).unwrap().pod().node, "n");
}

#[test]
fn large_pods_are_processed_in_small_batches() {
    let mut memory = Memory::new(vec![Box::new(Scheduler)]);
    let container = json!({ "name": "c", "image": "i", "args": ["a".repeat(40_000)] });
    for number in 0..20 {
        let metadata = json!({ "name": format!("p{number}") });
        let pod = json!({ "metadata": metadata, "spec": { "containers": [container] } });
        memory.create(pods(), "default", pod);
    }
    assert_eq!(memory.decide(0).unwrap().1.writes.len(), super::LARGE_POD_BATCH);
    memory.restart();
    memory.settle();
    for pod in memory.pods() {
        assert_eq!(pod.value()["status"]["conditions"][0]["reason"], "Unschedulable");
    }
}

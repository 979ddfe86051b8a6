//! Tests the scheduler against a brute-force reference model that works on raw JSON and shares no
//! code with it.
//!
//! Source: "Assigning Pods to Nodes", "Taints and Tolerations" and "Pod Topology Spread
//! Constraints" in the Kubernetes documentation.

mod fixture;
mod gang;
mod incremental;
mod scale;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use proptest::prelude::*;
use serde_json::{Value, json};

use self::fixture::Fixture;
use super::{Scheduler, writes::binding_number};
use crate::{
    resources::{nodes, pods},
    testing::TestCluster,
};

const REQUIRED: &str = "requiredDuringSchedulingIgnoredDuringExecution";

fn list<'a>(value: &'a Value, field: &str) -> impl Iterator<Item = &'a Value> + use<'a> {
    value[field].as_array().into_iter().flatten()
}

fn str_field<'a>(value: &'a Value, field: &str) -> &'a str {
    value[field].as_str().unwrap_or("")
}

/// Parses "500m" and "2" to millicores, and "64Mi" to bytes.
fn parse_quantity(text: &str) -> i64 {
    if let Some(milli) = text.strip_suffix('m') {
        return milli.parse().unwrap();
    }
    match text.strip_suffix("Mi") {
        Some(mebi) => mebi.parse::<i64>().unwrap() << 20,
        None => text.parse::<i64>().unwrap() * 1000,
    }
}

fn requested(pod: &Value, resource: &str) -> i64 {
    let requests = list(&pod["spec"], "containers")
        .map(|entry| entry["resources"]["requests"][resource].as_str());
    requests.flatten().map(parse_quantity).sum()
}

fn expression_holds(entry: &Value, value: Option<&str>) -> bool {
    let is_listed =
        || value.is_some_and(|value| list(entry, "values").any(|listed| listed == value));
    match str_field(entry, "operator") {
        "In" => is_listed(),
        "NotIn" => !is_listed(),
        "Exists" => value.is_some(),
        "DoesNotExist" => value.is_none(),
        other => panic!("unexpected operator {other}"),
    }
}

fn selects(selector: &Value, labels: &Value) -> bool {
    let match_labels = selector["matchLabels"].as_object().into_iter().flatten();
    selector.is_object()
        && match_labels.into_iter().all(|(key, value)| labels[key] == *value)
        && list(selector, "matchExpressions")
            .all(|entry| expression_holds(entry, labels[str_field(entry, "key")].as_str()))
}

fn matches_node(pod: &Value, node: &Value) -> bool {
    let labels = &node["metadata"]["labels"];
    let match_labels = pod["spec"]["nodeSelector"].as_object().into_iter().flatten();
    let required = &pod["spec"]["affinity"]["nodeAffinity"][REQUIRED];
    let term = |term: &Value| {
        list(term, "matchExpressions").next().is_some()
            && list(term, "matchExpressions")
                .all(|entry| expression_holds(entry, labels[str_field(entry, "key")].as_str()))
    };
    match_labels.into_iter().all(|(key, value)| labels[key] == *value)
        && (required.is_null() || list(required, "nodeSelectorTerms").any(term))
}

fn tolerates(pod: &Value, taint: &Value) -> bool {
    list(&pod["spec"], "tolerations").any(|entry| {
        let effect = str_field(entry, "effect");
        let key = str_field(entry, "key");
        (effect.is_empty() || effect == str_field(taint, "effect"))
            && (key.is_empty() || key == str_field(taint, "key"))
            && (str_field(entry, "operator") == "Exists"
                || str_field(entry, "value") == str_field(taint, "value"))
    })
}

fn host_ports(pod: &Value) -> BTreeSet<i64> {
    let ports = list(&pod["spec"], "containers").flat_map(|entry| list(entry, "ports"));
    ports.filter_map(|port| port["hostPort"].as_i64()).collect()
}

/// The reference model's cluster state.
struct Model {
    nodes: Vec<Value>,
    /// Bound pods.
    pods: Vec<Value>,
}

impl Model {
    fn pods_on<'a>(&'a self, node: &'a Value) -> impl Iterator<Item = &'a Value> {
        self.pods.iter().filter(|pod| pod["spec"]["nodeName"] == node["metadata"]["name"])
    }

    fn node_of(&self, pod: &Value) -> &Value {
        self.nodes.iter().find(|node| node["metadata"]["name"] == pod["spec"]["nodeName"]).unwrap()
    }

    /// Counts the pods that match `selector` in each topology domain.
    fn count(
        &self,
        selector: &Value,
        key: &str,
        is_eligible: impl Fn(&Value) -> bool,
    ) -> BTreeMap<String, i64> {
        let mut counts = BTreeMap::new();
        for pod in self.pods.iter().filter(|pod| selects(selector, &pod["metadata"]["labels"])) {
            let node = self.node_of(pod);
            if let Some(value) =
                node["metadata"]["labels"][key].as_str().filter(|_| is_eligible(node))
            {
                *counts.entry(value.to_owned()).or_default() += 1;
            }
        }
        counts
    }

    /// Returns the kube-scheduler messages of the first filter that rejects `node`.
    fn violation(&self, pod: &Value, node: &Value) -> Option<Vec<String>> {
        let fail = |text: &str| Some(vec![text.to_owned()]);
        let cordon = json!({ "key": "node.kubernetes.io/unschedulable", "effect": "NoSchedule" });
        if node["spec"]["unschedulable"] == true && !tolerates(pod, &cordon) {
            return fail("node(s) were unschedulable");
        }
        let is_untolerated = |taint: &&Value| {
            str_field(taint, "effect") != "PreferNoSchedule" && !tolerates(pod, taint)
        };
        if list(&node["spec"], "taints").any(|taint| is_untolerated(&taint)) {
            return fail("node(s) had untolerated taint(s)");
        }
        if !matches_node(pod, node) {
            return fail("node(s) didn't match Pod's node affinity/selector");
        }
        if self.pods_on(node).any(|other| !host_ports(other).is_disjoint(&host_ports(pod))) {
            return fail("node(s) didn't have free ports for the requested pod ports");
        }
        let allocatable = &node["status"]["allocatable"];
        let mut reasons = Vec::new();
        if self.pods_on(node).count() >= allocatable["pods"].as_str().unwrap().parse().unwrap() {
            reasons.push("Too many pods".to_owned());
        }
        for resource in ["cpu", "memory"] {
            let (request, used) = (
                requested(pod, resource),
                self.pods_on(node).map(|pod| requested(pod, resource)).sum::<i64>(),
            );
            if request > 0
                && used + request > parse_quantity(allocatable[resource].as_str().unwrap())
            {
                reasons.push(format!("Insufficient {resource}"));
            }
        }
        if reasons.is_empty() {
            self.topology_violation(pod, node).and_then(fail)
        } else {
            Some(reasons)
        }
    }

    fn topology_violation(&self, pod: &Value, node: &Value) -> Option<&'static str> {
        let labels = &node["metadata"]["labels"];
        let pod_labels = &pod["metadata"]["labels"];
        for rule in list(&pod["spec"], "topologySpreadConstraints") {
            let (key, selector) = (str_field(rule, "topologyKey"), &rule["labelSelector"]);
            let Some(node_domain) = labels[key].as_str() else {
                return Some(
                    "node(s) didn't match pod topology spread constraints (missing required label)",
                );
            };
            let eligible = self.nodes.iter().filter(|node| matches_node(pod, node));
            let domains: BTreeSet<&str> =
                eligible.filter_map(|node| node["metadata"]["labels"][key].as_str()).collect();
            let counts = self.count(selector, key, |node| matches_node(pod, node));
            let count_in = |domain: &str| counts.get(domain).copied().unwrap_or(0);
            let min = domains.iter().map(|domain| count_in(domain)).min().unwrap_or(0);
            if count_in(node_domain) + i64::from(selects(selector, pod_labels)) - min
                > rule["maxSkew"].as_i64().unwrap()
            {
                return Some("node(s) didn't match pod topology spread constraints");
            }
        }
        let affinity = &pod["spec"]["affinity"];
        for term in list(&affinity["podAffinity"], REQUIRED) {
            let counts =
                self.count(&term["labelSelector"], str_field(term, "topologyKey"), |_| true);
            let is_first = counts.is_empty() && selects(&term["labelSelector"], pod_labels);
            let is_satisfied = |domain: &str| is_first || counts.contains_key(domain);
            if !labels[str_field(term, "topologyKey")].as_str().is_some_and(is_satisfied) {
                return Some("node(s) didn't match pod affinity rules");
            }
        }
        let same_domain = |key: &str, other: &Value| {
            let other_domain = &self.node_of(other)["metadata"]["labels"][key];
            !other_domain.is_null() && *other_domain == labels[key]
        };
        for term in list(&affinity["podAntiAffinity"], REQUIRED) {
            let is_selected =
                |other: &&Value| selects(&term["labelSelector"], &other["metadata"]["labels"]);
            if self
                .pods
                .iter()
                .filter(is_selected)
                .any(|other| same_domain(str_field(term, "topologyKey"), other))
            {
                return Some("node(s) didn't match pod anti-affinity rules");
            }
        }
        let excludes_pod = |other: &&Value| {
            let mut terms = list(&other["spec"]["affinity"]["podAntiAffinity"], REQUIRED);
            terms.any(|term| {
                selects(&term["labelSelector"], pod_labels)
                    && same_domain(str_field(term, "topologyKey"), other)
            })
        };
        self.pods
            .iter()
            .find(excludes_pod)
            .map(|_| "node(s) didn't satisfy existing pods anti-affinity rules")
    }

    /// Returns the expected message prefix for an unschedulable pod.
    fn message(&self, pod: &Value) -> String {
        let mut reasons: BTreeMap<String, usize> = BTreeMap::new();
        for reason in self.nodes.iter().filter_map(|node| self.violation(pod, node)).flatten() {
            *reasons.entry(reason).or_default() += 1;
        }
        let mut reasons: Vec<String> =
            reasons.into_iter().map(|(reason, count)| format!("{count} {reason}")).collect();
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
        |(taints, zone, has_disk, cpu, pods_max, is_cordoned)| {
            let mut labels = json!({ "disk": if has_disk { "ssd" } else { "hdd" } });
            if let Some(zone) = zone {
                labels["zone"] = zone.into();
            }
            json!({
                "metadata": { "labels": labels }, "spec": { "taints": taints, "unschedulable": is_cordoned },
                "status": {
                    "allocatable": { "cpu": cpu.to_string(), "memory": "256Mi", "pods": pods_max.to_string() },
                    "conditions": [{ "type": "Ready", "status": "True" }],
                },
            })
        },
    )
}

/// Generates an optional placement constraint and the name of its `spec` field.
fn constraint() -> impl Strategy<Value = Option<(&'static str, Value)>> {
    let app = |app: &str| json!({ "matchLabels": { "app": app } });
    let affinity_rule = |field: &str, target: &str, key: &str| {
        let term =
            json!({ "labelSelector": { "matchLabels": { "app": target } }, "topologyKey": key });
        let mut affinity = json!({});
        affinity[field][REQUIRED] = json!([term]);
        Some(("affinity", affinity))
    };
    let ssd =
        json!({ "matchExpressions": [{ "key": "disk", "operator": "NotIn", "values": ["hdd"] }] });
    let spread = |target: &str| {
        let rule = json!({ "maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule", "labelSelector": app(target) });
        Some(("topologySpreadConstraints", json!([rule])))
    };
    prop_oneof![
        4 => Just(None),
        1 => Just(Some(("nodeSelector", json!({ "disk": "ssd" })))),
        1 => Just(Some(("affinity", json!({ "nodeAffinity": { REQUIRED: { "nodeSelectorTerms": [ssd] } } })))),
        1 => Just(affinity_rule("podAffinity", "a", "zone")),
        1 => Just(affinity_rule("podAffinity", "b", "zone")),
        2 => Just(affinity_rule("podAntiAffinity", "a", "name")),
        1 => Just(affinity_rule("podAntiAffinity", "b", "zone")),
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
        constraint(),
        0..3_i64,
    )
        .prop_map(|(app, cpu, memory, tolerations, port, constraint, priority)| {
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
                // Preemption is disabled, so priority affects only the order.
                "spec": {
                    "containers": [container], "tolerations": tolerations, "priority": priority,
                    "preemptionPolicy": "Never",
                },
            });
            if let Some((field, value)) = constraint {
                pod["spec"][field] = value;
            }
            pod
        })
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]
    #[test]
    fn scheduler_matches_reference_model(
        node_specs in prop::collection::vec(node(), 1..6), pod_specs in prop::collection::vec(pod(), 1..14),
    ) {
        let Fixture { mut cluster, scheduler } = Fixture::new(0);
        for (index, mut node) in node_specs.into_iter().enumerate() {
            let name = format!("node-{index}");
            node["metadata"]["labels"]["name"] = name.clone().into();
            node["metadata"]["name"] = name.into();
            cluster.create(nodes(), "", node);
        }
        for (index, mut pod) in pod_specs.into_iter().enumerate() {
            pod["metadata"]["name"] = format!("pod-{index}").into();
            cluster.create(pods(), "default", pod);
        }
        let mut model =
            Model { nodes: cluster.snapshot.all(nodes()).map(|node| node.value()).collect(), pods: Vec::new() };
        // Check the bindings in the order in which they were planned, letting any backoff end.
        while let Some((_, plan)) = cluster.reconcile_next(0) {
            for number in plan.enqueued.iter().filter_map(binding_number) {
                let (pod, node) = scheduler.borrow().bindings[&number].pods[0].clone();
                let mut pod = pod.value();
                let target = model.nodes.iter().find(|entry| entry["metadata"]["name"] == *node).unwrap();
                let violation = model.violation(&pod, target);
                prop_assert_eq!(violation, None, "{} on {}", pod, target);
                pod["spec"]["nodeName"] = (*node).into();
                model.pods.push(pod);
            }
            plan.writes.into_iter().for_each(|write| cluster.write(write).expect("no concurrent writers"));
            cluster.advance(Duration::from_secs(10));
        }
        for pod in cluster.pods() {
            let planned = model.pods.iter().find(|entry| entry["metadata"]["name"] == *pod.key.name);
            prop_assert_eq!(planned.map_or("", |entry| str_field(&entry["spec"], "nodeName")), &*pod.pod().node);
        }
        // A message describes the pod's last attempt. A restart makes that the final state, and
        // must not find a node for any pod.
        let pending: Vec<_> = cluster.pods().into_iter().filter(|pod| pod.pod().node.is_empty()).collect();
        cluster.restart();
        cluster.run_until_idle();
        for pod in pending {
            let pod = cluster.snapshot.get(pods(), &pod.key).unwrap().value();
            let fitting = model.nodes.iter().find(|node| model.violation(&pod, node).is_none());
            prop_assert_eq!(fitting, None, "{} is pending although a node fits", pod);
            let condition = list(&pod["status"], "conditions").find(|entry| entry["type"] == "PodScheduled").unwrap();
            prop_assert_eq!((str_field(condition, "status"), str_field(condition, "reason")), ("False", "Unschedulable"));
            let (message, want) = (str_field(condition, "message"), model.message(&pod));
            prop_assert!(message.starts_with(&want), "{}\ndoes not start with\n{}", message, want);
        }
    }
}

#[test]
fn preempts_only_lowest_priority_victim() {
    let mut cluster = TestCluster::new(vec![Box::new(Scheduler::default())]);
    cluster.create(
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
        cluster.create(pods(), "default", pod(name, priority, "PreemptLowerPriority"));
    }
    cluster.run_until_idle();
    let non_preempting = cluster.create(pods(), "default", pod("modest", 9, "Never"));
    cluster.run_until_idle();
    let scheduling_status = |cluster: &TestCluster, key: &crate::object::Key| {
        let pod = cluster.snapshot.get(pods(), key).unwrap().value();
        let reason =
            pod["status"]["conditions"][0]["message"].as_str().unwrap_or_default().to_owned();
        (reason, pod["status"]["nominatedNodeName"].clone())
    };
    let insufficient = "0/1 nodes are available: 1 Insufficient cpu.";
    let reason = format!("{insufficient} preemption: not eligible due to preemptionPolicy=Never.");
    assert_eq!(scheduling_status(&cluster, &non_preempting), (reason, Value::Null));
    let high = cluster.create(pods(), "default", pod("high", 9, "PreemptLowerPriority"));
    cluster.run_until_idle();
    assert_eq!(scheduling_status(&cluster, &high), (insufficient.to_owned(), json!("n")));
    let terminating: Vec<_> = cluster.pods().into_iter().filter(|pod| pod.is_terminating).collect();
    assert_eq!(terminating.iter().map(|pod| &*pod.key.name).collect::<Vec<_>>(), ["low"]);
    cluster.force_delete_pod(&terminating[0].key);
    cluster.run_until_idle();
    // The freed resources go to the preemptor, not to the older pod with the same priority.
    assert_eq!(&*cluster.snapshot.get(pods(), &high).unwrap().pod().node, "n");
}

#[test]
fn large_pods_are_processed_in_small_batches() {
    // Returns the highest number of pods that one scheduling cycle tries.
    let largest_batch = |argument_bytes: usize| {
        let mut cluster = TestCluster::new(vec![Box::new(Scheduler::default())]);
        let container = json!({ "name": "c", "image": "i", "args": ["a".repeat(argument_bytes)] });
        for number in 0..20 {
            let metadata = json!({ "name": format!("p{number}") });
            let pod = json!({ "metadata": metadata, "spec": { "containers": [container] } });
            cluster.create(pods(), "default", pod);
        }
        let mut largest = 0;
        while let Some((_, plan)) = cluster.reconcile_next(0) {
            let tried = plan.enqueued.iter().filter(|key| &*key.namespace == "default");
            largest = largest.max(tried.count());
            assert!(plan.writes.len() <= 1);
            plan.writes.into_iter().for_each(|write| cluster.write(write).unwrap());
        }
        for pod in cluster.pods() {
            assert_eq!(pod.value()["status"]["conditions"][0]["reason"], "Unschedulable");
        }
        largest
    };
    assert_eq!([1, 200_000].map(largest_batch), [20, 4]);
}

/// Creates a node with room for 10 pods, 10 large high-priority pods, and one small pod.
fn large_pods_and_one_small(node_selector: &Value) -> TestCluster {
    let mut cluster = TestCluster::new(vec![Box::new(Scheduler::default())]);
    let status = json!({
        "allocatable": { "cpu": "1", "memory": "1Gi", "pods": "10" },
        "conditions": [{ "type": "Ready", "status": "True" }],
    });
    cluster.create(nodes(), "", json!({ "metadata": { "name": "n" }, "status": status }));
    let large = json!({
        "priority": 1, "preemptionPolicy": "Never", "nodeSelector": node_selector,
        "containers": [{ "name": "c", "args": ["a".repeat(40_000)] }],
    });
    let small = json!({ "containers": [{ "name": "c" }] });
    for spec in [&large; 10].into_iter().chain([&small]) {
        let pod = json!({ "metadata": { "generateName": "p" }, "spec": spec });
        cluster.create(pods(), "default", pod);
    }
    cluster
}

#[test]
fn small_pods_do_not_overtake_large_pods_of_higher_priority() {
    let mut cluster = large_pods_and_one_small(&json!({}));
    cluster.run_until_idle();
    for pod in cluster.pods() {
        assert_eq!(pod.pod().node.is_empty(), pod.pod().priority == 0);
    }
}

#[test]
fn large_unschedulable_pods_do_not_delay_others() {
    let mut cluster = large_pods_and_one_small(&json!({ "missing": "label" }));
    let (_, plan) = cluster.reconcile_next(0).unwrap();
    assert_eq!(plan.enqueued.iter().filter_map(binding_number).count(), 1);
}

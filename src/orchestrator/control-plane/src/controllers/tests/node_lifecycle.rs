//! Tests for node health, eviction and fencing.

use std::{cell::RefCell, rc::Rc, time::Duration};

use serde_json::{Value, json};
use tripod_kube_api::meta::{items, text};

use super::{
    super::{
        CENTER_LOST_TAINT, OUT_OF_SERVICE_TAINT, Outages, cleanup::PodGcController,
        node_lifecycle::NodeLifecycleController, replica_set::ReplicaSetController,
        stateful_set::StatefulSetController,
    },
    Key, Scheduler, TestCluster, converge, delete_first,
    misc::drain_events,
    node, template,
};
use crate::{
    resources::{leases, nodes, pods, replica_sets, stateful_sets},
    runtime::controller::{Controller, Write},
    store::Promotion,
};

fn lost(center: &str) -> Outages {
    Outages { lost_centers: [center.to_owned()].into(), promotion: None }
}

/// Advances time in steps of one second, while the nodes in `alive` send heartbeats.
fn run_for(cluster: &mut TestCluster, seconds: u64, alive: &[&str]) {
    for _ in 0..seconds {
        cluster.advance(Duration::from_secs(1));
        alive.iter().for_each(|name| heartbeat(cluster, name));
        cluster.run_until_idle();
    }
}

fn terminating(cluster: &TestCluster) -> Vec<String> {
    let matching = cluster.pods().into_iter().filter(|pod| pod.is_terminating);
    matching.map(|pod| pod.key.name.to_string()).collect()
}

fn taint_keys(cluster: &TestCluster, name: &str) -> Vec<String> {
    let node = cluster.snapshot.get(nodes(), &Key::new("", name)).unwrap().value();
    items(&node, "spec.taints").map(|taint| text(taint, "key").to_owned()).collect()
}

/// Sends a heartbeat and reports the node ready, as a returning agent does.
fn return_to_service(cluster: &mut TestCluster, name: &str) {
    heartbeat(cluster, name);
    let node = cluster.snapshot.get(nodes(), &Key::new("", name)).unwrap().clone();
    let mut value = node.value();
    value["status"]["conditions"] = json!([{ "type": "Ready", "status": "True" }]);
    cluster.write(Write::status(&node, value)).unwrap();
    cluster.run_until_idle();
}

/// Returns a node lifecycle controller for which every center is reachable.
fn node_controller() -> Box<dyn Controller> {
    Box::new(NodeLifecycleController::new(Outages::default))
}

/// Renews a node's Lease.
fn heartbeat(cluster: &mut TestCluster, name: &str) {
    let key = Key::new("kube-node-lease", name);
    if cluster.snapshot.get(leases(), &key).is_none() {
        cluster.create(leases(), "kube-node-lease", json!({ "metadata": { "name": name } }));
    }
    let timestamp = cluster.now.seconds;
    cluster.edit(leases(), &key, |lease| lease["spec"]["renewTime"] = timestamp.into());
    cluster.run_until_idle();
}

/// Creates a pod bound to `node`, with the default tolerations.
fn bound_pod(cluster: &mut TestCluster, name: &str, node: &str) -> Key {
    let tolerations = ["not-ready", "unreachable"].map(|key| {
        let key = format!("node.kubernetes.io/{key}");
        json!({ "key": key, "operator": "Exists", "effect": "NoExecute", "tolerationSeconds": 300 })
    });
    let spec = json!({ "nodeName": node, "containers": [], "tolerations": tolerations });
    cluster.create(pods(), "default", json!({ "metadata": { "name": name }, "spec": spec }))
}

#[test]
fn node_survives_leader_change_and_clock_jump() {
    let mut cluster = TestCluster::new(vec![node_controller()]);
    let key = node(&mut cluster, "a", json!([]));
    heartbeat(&mut cluster, "a");
    let is_unreachable = |cluster: &TestCluster| {
        let node = cluster.snapshot.get(nodes(), &key).unwrap().value();
        items(&node, "spec.taints").any(|entry| entry["key"] == "node.kubernetes.io/unreachable")
    };
    // Simulate a system suspend: the wall clock advances, but the monotonic clock does not.
    cluster.now.seconds += 8 * 3600;
    cluster.restart();
    cluster.run_until_idle();
    assert!(!is_unreachable(&cluster));
    // A new leader also observed the last heartbeat and measures from there.
    cluster.advance(Duration::from_secs(30));
    cluster.restart();
    cluster.run_until_idle();
    assert!(!is_unreachable(&cluster));
    let pod = bound_pod(&mut cluster, "p", "a");
    cluster.set_ready(&pod, true);
    let is_ready =
        |cluster: &TestCluster| cluster.snapshot.get(pods(), &pod).unwrap().pod().is_ready;
    cluster.run_until_idle();
    assert!(is_ready(&cluster));
    cluster.advance(Duration::from_secs(11));
    cluster.run_until_idle();
    assert!(is_unreachable(&cluster));
    assert!(!is_ready(&cluster), "marked not ready before eviction");
}

#[test]
fn evicts_immediately_from_lost_center() {
    let controller = NodeLifecycleController::new(|| lost("lost"));
    let mut cluster = TestCluster::new(vec![Box::new(controller)]);
    for name in ["lost", "well"] {
        node_in(&mut cluster, name, name);
        bound_pod(&mut cluster, name, name);
    }
    run_for(&mut cluster, 39, &["witness"]);
    assert!(terminating(&cluster).is_empty(), "still within the grace period");
    run_for(&mut cluster, 2, &["witness"]);
    assert_eq!(terminating(&cluster), ["lost"]);
    run_for(&mut cluster, 301, &["witness"]);
    assert_eq!(terminating(&cluster), ["lost", "well"]);
}

#[test]
fn pods_of_a_lost_center_leave_their_services_before_they_are_evicted() {
    let controller = NodeLifecycleController::new(|| lost("lost"));
    let mut cluster = TestCluster::new(vec![Box::new(controller)]);
    for name in ["lost", "well"] {
        node_in(&mut cluster, name, name);
        let pod = bound_pod(&mut cluster, name, name);
        cluster.set_ready(&pod, true);
    }
    let ready = |cluster: &TestCluster| -> Vec<bool> {
        cluster.pods().iter().map(|pod| pod.pod().is_ready).collect()
    };
    run_for(&mut cluster, 19, &["witness"]);
    assert_eq!(ready(&cluster), [true, true]);
    run_for(&mut cluster, 2, &["witness"]);
    assert_eq!(ready(&cluster), [false, true]);
    assert_eq!(terminating(&cluster), [""; 0]);
}

/// Creates a node in `center`.
fn node_in(cluster: &mut TestCluster, name: &str, center: &str) {
    let key = node(cluster, name, json!([]));
    cluster.edit(nodes(), &key, |node| {
        node["metadata"]["labels"]["topology.kubernetes.io/zone"] = center.into();
    });
    heartbeat(cluster, name);
}

#[test]
fn reschedules_lost_center_pods_by_priority() {
    let controller = NodeLifecycleController::new(|| lost("lost"));
    let mut cluster = TestCluster::new(vec![
        Box::new(controller),
        Box::new(ReplicaSetController::for_replica_sets()),
        Box::new(Scheduler::default()),
    ]);
    for name in ["a", "b"] {
        node_in(&mut cluster, name, "lost");
    }
    for (name, priority) in [("low", 0), ("high", 10)] {
        let mut template = template(0);
        template["metadata"]["labels"] = json!({ "app": name });
        template["spec"]["priority"] = priority.into();
        template["spec"]["containers"][0]["resources"] = json!({ "requests": { "cpu": "3" } });
        let selector = json!({ "matchLabels": { "app": name } });
        let spec = json!({ "replicas": 1, "selector": selector, "template": template });
        let set = json!({ "metadata": { "name": name }, "spec": spec });
        cluster.create(replica_sets(), "default", set);
    }
    converge(&mut cluster);
    node_in(&mut cluster, "c", "well");
    cluster.advance(Duration::from_secs(39));
    heartbeat(&mut cluster, "c");
    cluster.advance(Duration::from_secs(2));
    cluster.run_until_idle();
    let nodes_of = |app: &str| {
        let matching = cluster.pods().into_iter().filter(|pod| !pod.is_terminating);
        matching
            .filter(|pod| pod.label("app") == Some(app))
            .map(|pod| pod.pod().node.to_string())
            .collect::<Vec<_>>()
    };
    assert_eq!((nodes_of("high"), nodes_of("low")), (vec!["c".to_owned()], vec![String::new()]));
}

#[test]
fn pressure_conditions_taint_the_node_while_they_are_true() {
    let mut cluster = TestCluster::new(vec![node_controller()]);
    let key = node(&mut cluster, "n", json!([]));
    for (status, expected) in [("True", &["node.kubernetes.io/disk-pressure"][..]), ("False", &[])]
    {
        let object = cluster.snapshot.get(nodes(), &key).unwrap().clone();
        let mut value = object.value();
        value["status"]["conditions"] = json!([{ "type": "Ready", "status": "True" }, { "type": "DiskPressure", "status": status }]);
        cluster.write(Write::status(&object, value)).unwrap();
        heartbeat(&mut cluster, "n");
        assert_eq!(taint_keys(&cluster, "n"), expected);
    }
}

#[test]
fn deletes_pods_of_deleted_node() {
    let mut cluster = TestCluster::new(vec![Box::new(PodGcController)]);
    for name in ["gone", "there"] {
        node(&mut cluster, name, json!([]));
        bound_pod(&mut cluster, name, name);
    }
    cluster.run_until_idle();
    cluster.advance(Duration::from_secs(60));
    delete_first(&mut cluster, nodes(), "Background");
    cluster.run_until_idle();
    let remaining: Vec<String> =
        cluster.pods().iter().map(|pod| pod.key.name.to_string()).collect();
    assert_eq!(remaining, ["there"]);
}

#[test]
fn taint_eviction_records_event() {
    let mut cluster = TestCluster::new(vec![node_controller(), Box::new(Scheduler::default())]);
    node(&mut cluster, "a", json!([]));
    let pod = json!({ "metadata": { "name": "p" }, "spec": { "containers": [] } });
    cluster.create(pods(), "default", pod);
    cluster.run_until_idle();
    let taint = json!([{ "key": "ill", "effect": "NoExecute" }]);
    cluster.edit(nodes(), &Key::new("", "a"), |node| node["spec"]["taints"] = taint);
    assert!(drain_events(&mut cluster).contains("Marking for deletion Pod default/p"));
}

#[test]
fn evicts_nothing_from_a_lost_center_during_full_disruption() {
    let controller = NodeLifecycleController::new(|| lost("lost"));
    let mut cluster = TestCluster::new(vec![Box::new(controller)]);
    for name in ["lost", "well"] {
        node_in(&mut cluster, name, name);
        bound_pod(&mut cluster, name, name);
    }
    run_for(&mut cluster, 600, &[]);
    assert_eq!(terminating(&cluster), [""; 0]);
    run_for(&mut cluster, 3, &["well"]);
    assert_eq!(terminating(&cluster), ["lost"]);
}

#[test]
fn evicts_nothing_during_full_disruption() {
    let mut cluster = TestCluster::new(vec![node_controller()]);
    for name in ["a", "b", "dead"] {
        // Heartbeats are staggered, so the nodes do not time out together.
        run_for(&mut cluster, 4, &[]);
        node_in(&mut cluster, name, name);
        let spec = json!({ "nodeName": name, "containers": [] });
        cluster.create(pods(), "default", json!({ "metadata": { "name": name }, "spec": spec }));
    }
    bound_pod(&mut cluster, "patient", "dead");
    run_for(&mut cluster, 600, &[]);
    assert_eq!(terminating(&cluster), [""; 0]);
    return_to_service(&mut cluster, "a");
    run_for(&mut cluster, 15, &["a"]);
    assert_eq!(terminating(&cluster), [""; 0], "the others get time to reconnect");
    return_to_service(&mut cluster, "b");
    run_for(&mut cluster, 10, &["a", "b"]);
    assert_eq!(terminating(&cluster), ["dead"], "tolerations count from the end of the outage");
    run_for(&mut cluster, 300, &["a", "b"]);
    assert_eq!(terminating(&cluster), ["dead", "patient"]);
}

#[test]
fn new_leader_waits_for_heartbeats_that_it_could_not_have_received() {
    let mut cluster = TestCluster::new(vec![node_controller()]);
    node(&mut cluster, "a", json!([]));
    cluster.create(leases(), "kube-node-lease", json!({ "metadata": { "name": "a" } }));
    cluster.advance(Duration::from_secs(600));
    run_for(&mut cluster, 15, &[]);
    assert_eq!(taint_keys(&cluster, "a"), [""; 0]);
    run_for(&mut cluster, 10, &[]);
    assert_eq!(taint_keys(&cluster, "a"), ["node.kubernetes.io/unreachable"]);
}

#[test]
fn lost_center_is_unschedulable_before_its_first_eviction() {
    let controller = NodeLifecycleController::new(|| lost("lost"));
    let mut cluster = TestCluster::new(vec![Box::new(controller)]);
    for name in ["stale", "alive"] {
        node_in(&mut cluster, name, "lost");
    }
    run_for(&mut cluster, 25, &["alive"]);
    assert_eq!(taint_keys(&cluster, "stale"), [CENTER_LOST_TAINT]);
    assert_eq!(taint_keys(&cluster, "alive"), [""; 0]);
    heartbeat(&mut cluster, "stale");
    assert_eq!(taint_keys(&cluster, "stale"), [""; 0]);
}

/// A StatefulSet pod on the node `home`, and a spare node `away`. Each is its own center and site.
struct StatefulCluster {
    cluster: TestCluster,
    outages: Rc<RefCell<Outages>>,
}

impl StatefulCluster {
    fn new() -> Self {
        let outages = Rc::<RefCell<Outages>>::default();
        let shared = Rc::clone(&outages);
        let mut cluster = TestCluster::new(vec![
            Box::new(NodeLifecycleController::new(move || shared.borrow().clone())),
            Box::new(PodGcController),
            Box::new(StatefulSetController),
            Box::new(Scheduler::default()),
        ]);
        let selector = json!({ "matchLabels": { "app": "a" } });
        let spec = json!({ "replicas": 1, "selector": selector, "template": template(0) });
        let set = json!({ "metadata": { "name": "s" }, "spec": spec });
        cluster.create(stateful_sets(), "default", set);
        for name in ["home", "away"] {
            node_in(&mut cluster, name, name);
            cluster.edit(nodes(), &Key::new("", name), |node| {
                node["metadata"]["labels"]["topology.kubernetes.io/region"] = name.into();
            });
            converge(&mut cluster);
        }
        Self { cluster, outages }
    }

    fn pod_node(&self) -> String {
        self.cluster.pods()[0].pod().node.to_string()
    }

    fn add_taint(&mut self, taint: &Value) {
        self.cluster.edit(nodes(), &Key::new("", "home"), |node| {
            node["spec"]["taints"] = items(node, "spec.taints").chain([taint]).cloned().collect();
        });
        self.cluster.run_until_idle();
    }

    fn promote(&mut self) {
        let fork_revision = self.cluster.snapshot.revision();
        self.outages.borrow_mut().promotion =
            Some(Promotion { site: "away".into(), fork_revision });
        self.cluster.restart();
    }
}

fn out_of_service() -> Value {
    json!({ "key": OUT_OF_SERVICE_TAINT, "value": "nodeshutdown", "effect": "NoExecute" })
}

#[test]
fn stateful_pod_leaves_a_lost_center_only_after_fencing() {
    let mut test = StatefulCluster::new();
    *test.outages.borrow_mut() = lost("home");
    run_for(&mut test.cluster, 600, &["away"]);
    assert_eq!((test.pod_node(), terminating(&test.cluster).len()), ("home".into(), 1));
    test.add_taint(&out_of_service());
    assert_eq!((test.pod_node(), terminating(&test.cluster).len()), ("away".into(), 0));
    return_to_service(&mut test.cluster, "home");
    let taints = taint_keys(&test.cluster, "home");
    assert_eq!(taints, [OUT_OF_SERVICE_TAINT], "only the operator lifts the operator's fence");
}

#[test]
fn out_of_service_taint_on_a_ready_node_waits_for_its_agent() {
    let mut test = StatefulCluster::new();
    test.add_taint(&out_of_service());
    run_for(&mut test.cluster, 60, &["home", "away"]);
    assert_eq!((test.pod_node(), terminating(&test.cluster).len()), ("home".into(), 1));
}

#[test]
fn promotion_fences_the_lost_site_until_its_agents_return() {
    let mut test = StatefulCluster::new();
    test.promote();
    test.cluster.run_until_idle();
    assert_eq!(test.pod_node(), "away", "no time has passed");
    assert_eq!(taint_keys(&test.cluster, "away"), [""; 0], "it has not sent a heartbeat either");
    test.outages.borrow_mut().promotion = None;
    run_for(&mut test.cluster, 60, &["away"]);
    let is_fenced = taint_keys(&test.cluster, "home").iter().any(|key| key == OUT_OF_SERVICE_TAINT);
    assert!(is_fenced, "failback does not lift the fence");
    return_to_service(&mut test.cluster, "home");
    assert_eq!(taint_keys(&test.cluster, "home"), [""; 0]);
}

#[test]
fn promotion_does_not_fence_a_node_that_the_new_cluster_has_heard() {
    let mut test = StatefulCluster::new();
    test.promote();
    run_for(&mut test.cluster, 1, &["home"]);
    assert_eq!((test.pod_node(), terminating(&test.cluster).len()), ("home".into(), 0));
    // It may be running pods of the new cluster, so a later outage is an ordinary one.
    run_for(&mut test.cluster, 600, &["away"]);
    assert_eq!(test.pod_node(), "home");
}

#[test]
fn evicts_higher_priorities_first() {
    let mut cluster = TestCluster::new(vec![node_controller()]);
    node(&mut cluster, "a", json!([{ "key": "ill", "effect": "NoExecute" }]));
    for (name, priority) in [("a-low", 0), ("b-high", 10)] {
        let spec = json!({ "nodeName": "a", "containers": [], "priority": priority });
        cluster.create(pods(), "default", json!({ "metadata": { "name": name }, "spec": spec }));
    }
    while terminating(&cluster).is_empty() {
        let (_, plan) = cluster.reconcile_next(0).unwrap();
        plan.writes.into_iter().for_each(|write| _ = cluster.write(write));
    }
    assert_eq!(terminating(&cluster), ["b-high"]);
    cluster.run_until_idle();
    assert_eq!(terminating(&cluster), ["a-low", "b-high"]);
}

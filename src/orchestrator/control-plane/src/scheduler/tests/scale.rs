//! Tests sampling, the cost of a pod, the queue and the limits on one tenant.

use std::time::Duration;

use serde_json::{Value, json};
use tripod_kube_api::status::Status;

use super::{
    REQUIRED,
    fixture::{Fixture, HOSTNAME, app_pod, with_controller},
};
use crate::{
    metrics::Metrics,
    object::{Key, ZONE_LABEL},
    resources::{nodes, pods},
    runtime::controller::{Controller as _, Write},
    scheduler::{Scheduler, queue::Queue, writes::binding_key},
    testing::TestCluster,
};

const PREFERRED: &str = "preferredDuringSchedulingIgnoredDuringExecution";

fn term(app: &str, key: &str) -> Value {
    json!({ "topologyKey": key, "labelSelector": { "matchLabels": { "app": app } } })
}

/// Returns a pod with zone spread and hostname anti-affinity.
fn spread_pod(app: &str) -> Value {
    let (mut pod, mut constraint) = (app_pod(app, "1m"), term(app, ZONE_LABEL));
    constraint["maxSkew"] = 1.into();
    constraint["whenUnsatisfiable"] = "DoNotSchedule".into();
    pod["spec"]["topologySpreadConstraints"] = json!([constraint]);
    pod["spec"]["affinity"]["podAntiAffinity"][REQUIRED] = json!([term(app, HOSTNAME)]);
    pod
}

/// Returns a pod that requires one node, as a DaemonSet's does.
fn daemon_pod(node: &str) -> Value {
    let mut pod = with_controller(app_pod("daemon", "1m"), "daemon");
    let name = json!({ "key": "metadata.name", "operator": "In", "values": [node] });
    pod["spec"]["affinity"]["nodeAffinity"][REQUIRED] =
        json!({ "nodeSelectorTerms": [{ "matchFields": [name] }] });
    pod
}

#[test]
fn work_per_pod_does_not_grow_with_the_cluster() {
    let kinds = [
        app_pod("plain", "1m"),
        with_controller(app_pod("replica", "1m"), "replica"),
        spread_pod("shared"),
        daemon_pod("n7"),
    ];
    let [small, large] = [300, 1500].map(|size| {
        let mut fixture = Fixture::new(size);
        for index in 0..size / 2 {
            let app = if index % 5 == 0 { "shared".to_owned() } else { format!("app{index}") };
            let mut pod = spread_pod(&app);
            pod["spec"]["nodeName"] = format!("n{index}").into();
            fixture.add_pods("default", 1, &pod);
        }
        kinds.each_ref().map(|pod| {
            // The first pod of a workload pays for counting.
            fixture.run(1, pod);
            let before = fixture.work();
            let keys = fixture.run(6, pod);
            assert_eq!(fixture.nodes_of(&keys).len(), 6);
            fixture.work() - before
        })
    });
    for (small, large) in small.into_iter().zip(large) {
        assert!(large * 10 <= small * 11, "{small} units grew to {large}");
    }
}

#[test]
fn sampling_finds_small_zones_and_preferred_nodes() {
    let mut fixture = Fixture::new(0);
    (0..600).for_each(|index| fixture.add_node(&format!("n{index}"), "large"));
    fixture.add_node("lone", "small");
    let mut soft = app_pod("soft", "1m");
    let mut constraint = term("soft", ZONE_LABEL);
    constraint["maxSkew"] = 1.into();
    constraint["whenUnsatisfiable"] = "ScheduleAnyway".into();
    soft["spec"]["topologySpreadConstraints"] = json!([constraint]);
    for pod in [with_controller(app_pod("replica", "1m"), "replica"), soft] {
        let keys = fixture.run(10, &pod);
        let in_small = fixture.nodes_of(&keys).into_iter().filter(|node| node == "lone").count();
        assert_eq!(in_small, 5, "{pod}");
    }
    let mut picky = app_pod("picky", "1m");
    let name = json!({ "key": HOSTNAME, "operator": "In", "values": ["n77"] });
    picky["spec"]["affinity"]["nodeAffinity"][PREFERRED] =
        json!([{ "weight": 100, "preference": { "matchExpressions": [name] } }]);
    let mut follower = app_pod("follower", "1m");
    follower["spec"]["affinity"]["podAffinity"][PREFERRED] =
        json!([{ "weight": 100, "podAffinityTerm": term("picky", HOSTNAME) }]);
    // No index covers `Exists`, so only a complete search finds this node.
    fixture
        .cluster
        .edit(nodes(), &Key::new("", "n77"), |node| node["metadata"]["labels"]["gpu"] = "1".into());
    let mut rare = app_pod("rare", "1m");
    rare["spec"]["affinity"]["nodeAffinity"][REQUIRED] = json!({ "nodeSelectorTerms": [{ "matchExpressions": [{ "key": "gpu", "operator": "Exists" }] }] });
    for pod in [picky, follower, rare] {
        let keys = fixture.run(5, &pod);
        assert_eq!(fixture.nodes_of(&keys), ["n77"; 5], "{pod}");
    }
}

#[test]
fn only_relevant_changes_retry_unschedulable_pods() {
    let mut fixture = Fixture::new(3);
    let mut picky = app_pod("picky", "1m");
    picky["spec"]["nodeSelector"] = json!({ "gpu": "1" });
    let waiting = fixture.run(20, &picky);
    let attempts = |fixture: &Fixture| fixture.scheduler.borrow().metrics.unschedulable.get();
    let other = fixture.run(1, &app_pod("other", "1m"));
    fixture.cluster.force_delete_pod(&other[0]);
    let key = Key::new("", "n0");
    fixture.cluster.edit(nodes(), &key, |node| node["metadata"]["annotations"]["a"] = "b".into());
    fixture.cluster.run_until_idle();
    assert_eq!(attempts(&fixture), 20);
    fixture.cluster.edit(nodes(), &key, |node| node["metadata"]["labels"]["gpu"] = "1".into());
    fixture.cluster.run_until_idle();
    assert_eq!(fixture.nodes_of(&waiting), ["n0"; 20]);
}

#[test]
fn repeated_failures_back_off_but_are_retried() {
    let mut fixture = Fixture::new(1);
    let hog = fixture.run(1, &app_pod("hog", "500m"));
    let waiting = fixture.run(1, &app_pod("waiting", "900m"));
    for _ in 0..30 {
        let other = fixture.run(1, &app_pod("other", "1m"));
        fixture.cluster.force_delete_pod(&other[0]);
    }
    fixture.cluster.force_delete_pod(&hog[0]);
    fixture.cluster.run_until_idle();
    assert_eq!(fixture.scheduler.borrow().metrics.unschedulable.get(), 5);
    fixture.cluster.advance(Duration::from_secs(1));
    fixture.cluster.run_until_idle();
    assert_eq!(fixture.nodes_of(&waiting), ["n0"]);
}

#[test]
fn a_gated_pod_is_scheduled_when_its_gates_are_removed() {
    let mut fixture = Fixture::new(1);
    let mut pod = app_pod("gated", "1m");
    pod["spec"]["schedulingGates"] = json!([{ "name": "example.com/gate" }]);
    let keys = fixture.run(1, &pod);
    assert!(fixture.nodes_of(&keys).is_empty());
    fixture.cluster.edit(pods(), &keys[0], |pod| pod["spec"]["schedulingGates"] = json!([]));
    fixture.cluster.run_until_idle();
    assert_eq!(fixture.nodes_of(&keys), ["n0"]);
}

#[test]
fn a_lost_binding_frees_its_node_and_is_retried() {
    let mut fixture = Fixture::new(1);
    let keys = fixture.add_pods("default", 1, &app_pod("a", "1"));
    while fixture.cluster.reconcile_next(0).unwrap().1.writes.is_empty() {}
    fixture.cluster.run_until_idle();
    assert_eq!(fixture.nodes_of(&keys), ["n0"]);
    assert_eq!(fixture.scheduler.borrow().metrics.errors.get(), 1);
}

#[test]
fn a_binding_that_timed_out_keeps_its_resources() {
    for (error, is_kept) in [(Status::timeout("slow"), true), (Status::bad_request("no"), false)] {
        let mut fixture = Fixture::new(1);
        fixture.add_pods("default", 1, &app_pod("a", "1"));
        while fixture.cluster.reconcile_next(0).unwrap().1.writes.is_empty() {}
        let (cluster, mut scheduler) = (&fixture.cluster, fixture.scheduler.borrow_mut());
        let key = binding_key("default", 1);
        scheduler.on_write_rejected(&key, &cluster.snapshot, cluster.now, &error);
        let pod = cluster.snapshot.all(pods()).next().unwrap();
        assert_eq!(scheduler.cluster.is_placed_on(pod, "n0"), is_kept, "{error}");
    }
}

#[test]
fn a_backlog_does_not_delay_another_namespace() {
    let mut fixture = Fixture::new(3);
    fixture.add_pods("busy", 200, &app_pod("a", "1m"));
    fixture.add_pods("quiet", 1, &app_pod("b", "1m"));
    let (_, first_cycle) = fixture.cluster.reconcile_next(0).unwrap();
    let first: Vec<&str> = first_cycle.enqueued.iter().take(2).map(|key| &*key.namespace).collect();
    assert_eq!(first, ["busy", "quiet"]);
}

#[test]
fn a_namespace_over_its_rate_of_work_waits_even_at_a_higher_priority() {
    let mut fixture = Fixture::new(0);
    let mut urgent = app_pod("a", "1m");
    urgent["spec"]["priority"] = 1000.into();
    fixture.add_pods("costly", 1, &urgent);
    fixture.add_pods("quiet", 1, &app_pod("b", "1m"));
    let (mut queue, now) = (Queue::default(), Duration::ZERO);
    fixture.cluster.pods().iter().for_each(|pod| queue.insert(pod));
    let next = |queue: &Queue, now| queue.peek(now).unwrap().key.clone();
    let costly = next(&queue, now);
    assert_eq!(&*costly.namespace, "costly");
    queue.charge(&costly.namespace, 30_000_000, now);
    let quiet = next(&queue, now);
    assert_eq!(&*quiet.namespace, "quiet");
    queue.remove(&quiet);
    assert_eq!(queue.next_attempt_at(now), Some(Duration::from_secs(2)));
    assert_eq!(next(&queue, Duration::from_secs(2)), costly);
}

#[test]
fn oversized_constraints_are_reported_and_cost_others_little() {
    let mut fixture = Fixture::new(3);
    let many = |entry: &dyn Fn(usize) -> Value| (0..2000).map(entry).collect::<Value>();
    let terms = many(&|index| term(&format!("a{index}"), HOSTNAME));
    let exists = many(&|index| json!({ "key": format!("k{index}"), "operator": "Exists" }));
    let wide =
        json!([{ "topologyKey": HOSTNAME, "labelSelector": { "matchExpressions": exists } }]);
    let ports = many(&|index| json!({ "containerPort": index + 1, "hostPort": index + 1 }));
    for (field, value) in [
        ("affinity", json!({ "podAntiAffinity": { REQUIRED: terms } })),
        ("affinity", json!({ "podAffinity": { REQUIRED: wide } })),
        ("tolerations", exists),
        ("containers", json!([{ "name": "c", "ports": ports }])),
    ] {
        let mut pod = app_pod("large", "1m");
        pod["spec"][field] = value;
        let message = fixture.run(1, &pod).pop().map(|key| fixture.message(&key)).unwrap();
        assert!(message.starts_with("the scheduler supports at most"), "{field}: {message}");
    }
    // Pods that bypass the scheduler, with distinct terms about all namespaces.
    for index in 0..30 {
        let term = |number| {
            let exists = json!({ "key": format!("k{index}-{number}"), "operator": "Exists" });
            let selector = json!({ "matchExpressions": [exists] });
            json!({ "topologyKey": HOSTNAME, "namespaceSelector": {}, "labelSelector": selector })
        };
        let mut pod = app_pod("hostile", "1m");
        pod["spec"]["nodeName"] = "n0".into();
        pod["spec"]["affinity"]["podAntiAffinity"][REQUIRED] = (0..20).map(term).collect();
        fixture.add_pods("hostile", 1, &pod);
    }
    let before = fixture.work();
    let keys = fixture.run(1, &app_pod("victim", "1m"));
    assert_eq!(fixture.nodes_of(&keys).len(), 1);
    assert!(fixture.work() - before < 400, "{}", fixture.work() - before);
}

#[test]
fn a_higher_priority_takes_over_a_reservation_without_deleting_its_holder() {
    let mut fixture = Fixture::new(1);
    let [low, middle, high] = [1, 2, 3].map(|priority| {
        let mut pod = app_pod("a", "1");
        pod["spec"]["priority"] = priority.into();
        fixture.run(1, &pod)
    });
    let terminating = fixture.cluster.pods().into_iter().filter(|pod| pod.is_terminating);
    assert_eq!(terminating.map(|pod| pod.key.clone()).collect::<Vec<_>>(), low);
    fixture.cluster.force_delete_pod(&low[0]);
    fixture.cluster.run_until_idle();
    assert_eq!((fixture.nodes_of(&middle).len(), fixture.nodes_of(&high).len()), (0, 1));
}

#[test]
fn large_pods_are_bound_in_small_batches() {
    let mut fixture = Fixture::new(1);
    let mut pod = app_pod("large", "1m");
    pod["spec"]["containers"][0]["args"] = json!(["a".repeat(300_000)]);
    let keys = fixture.add_pods("default", 10, &pod);
    while let Some((_, plan)) = fixture.cluster.reconcile_next(0) {
        assert!(fixture.scheduler.borrow().bindings.len() <= 4);
        plan.writes.into_iter().for_each(|write: Write| fixture.cluster.write(write).unwrap());
    }
    assert_eq!(fixture.nodes_of(&keys).len(), 10);
}

#[test]
fn unfinished_bindings_delay_only_their_namespace() {
    let mut fixture = Fixture::new(1);
    let mut pod = app_pod("large", "1m");
    pod["spec"]["containers"][0]["args"] = json!(["a".repeat(1 << 20)]);
    pod["spec"]["priority"] = 1000.into();
    fixture.add_pods("slow", 2, &pod);
    fixture.add_pods("other", 1, &app_pod("b", "1m"));
    let mut scheduler = fixture.scheduler.borrow_mut();
    let mut cycle = || scheduler.run_cycle(&fixture.cluster.snapshot, Duration::ZERO).enqueued;
    let started = [cycle(), cycle(), cycle()].concat();
    let namespaces = started.iter().map(|key| &*key.namespace).filter(|name| !name.is_empty());
    assert_eq!(namespaces.collect::<Vec<_>>(), ["slow", "other"]);
}

#[test]
fn reports_metrics_until_it_is_dropped() {
    let metrics = Metrics::default();
    let mut cluster = TestCluster::new(vec![Box::new(Scheduler::new(&metrics))]);
    cluster.create(pods(), "default", app_pod("a", "1m"));
    cluster.run_until_idle();
    let pending = |count| format!("scheduler_pending_pods{{queue=\"unschedulable\"}} {count}");
    let text = metrics.render();
    assert!(text.contains(&pending(1)) && text.contains("result=\"unschedulable\"} 1"), "{text}");
    drop(cluster);
    assert!(metrics.render().contains(&pending(0)));
}

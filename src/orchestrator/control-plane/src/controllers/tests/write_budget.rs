//! Tests that controllers update large pods in batches and still converge.

use serde_json::{Value, json};

use super::template;
use crate::{
    controllers::{
        garbage_collector::GarbageCollector, job::JobController,
        stateful_set::StatefulSetController,
    },
    object::Key,
    resources::{jobs, pods, stateful_sets},
    runtime::controller::Write,
    strategy::DeleteOptions,
    testing::TestCluster,
};

const PODS: usize = 5;

/// Creates orphaned pods, any two of which exhaust a budget.
fn create_large_pods(cluster: &mut TestCluster, prefix: &str) {
    for index in 0..PODS {
        let mut pod = template(0);
        pod["metadata"]["name"] = format!("{prefix}-{index}").into();
        pod["spec"]["containers"][0]["args"] = json!(["a".repeat(530_000)]);
        cluster.create(pods(), "default", pod);
    }
}

fn owner(mut spec: Value) -> Value {
    spec["selector"] = json!({ "matchLabels": { "app": "a" } });
    spec["template"] = template(0);
    json!({ "metadata": { "name": "owner" }, "spec": spec })
}

/// Runs until idle, and checks that no plan creates a pod or updates more than two.
fn run_in_batches(cluster: &mut TestCluster) {
    for _ in 0..super::ROUNDS_MAX {
        let Some((_, plan)) = cluster.reconcile_next(0) else { return };
        let mut updates = 0;
        for write in plan.writes {
            match &write {
                Write::Create { resource, .. } => assert_ne!(resource.builtin_kind(), "Pod"),
                Write::Update { resource, .. } if resource.builtin_kind() == "Pod" => updates += 1,
                _ => {}
            }
            cluster.write(write).unwrap();
        }
        assert!(updates <= 2, "{updates} pod updates in one plan");
    }
    panic!("cluster did not converge");
}

fn job_with_adopted_pods() -> (TestCluster, Key) {
    let mut cluster = TestCluster::new(vec![Box::new(JobController::default())]);
    create_large_pods(&mut cluster, "p");
    let job = owner(json!({ "parallelism": PODS, "manualSelector": true }));
    let key = cluster.create(jobs(), "default", job);
    run_in_batches(&mut cluster);
    (cluster, key)
}

#[test]
fn job_scales_down_in_batches() {
    let (mut cluster, key) = job_with_adopted_pods();
    cluster.edit(jobs(), &key, |job| job["spec"]["parallelism"] = 0.into());
    run_in_batches(&mut cluster);
    assert!(super::active(&cluster).is_empty());
    assert!(cluster.snapshot.get(jobs(), &key).unwrap().value()["status"]["failed"].is_null());
}

#[test]
fn job_counts_each_pod_once_across_batches() {
    let (mut cluster, key) = job_with_adopted_pods();
    for pod in cluster.pods() {
        cluster.finish_pod(&pod.key, "Succeeded");
    }
    run_in_batches(&mut cluster);
    assert_eq!(cluster.snapshot.get(jobs(), &key).unwrap().value()["status"]["succeeded"], PODS);
}

#[test]
fn stateful_set_pods_are_adopted_and_orphaned_in_batches() {
    let mut cluster =
        TestCluster::new(vec![Box::new(StatefulSetController), Box::new(GarbageCollector)]);
    // Pods with other names must not use up the budget.
    create_large_pods(&mut cluster, "other");
    create_large_pods(&mut cluster, "owner");
    let key = cluster.create(stateful_sets(), "default", owner(json!({ "replicas": PODS })));
    run_in_batches(&mut cluster);
    let set = cluster.snapshot.get(stateful_sets(), &key).unwrap().clone();
    assert_eq!(
        cluster.snapshot.owned_by(&set.uid).filter(|owned| owned.pod.is_some()).count(),
        PODS
    );

    let options = DeleteOptions { grace_s: None, propagation: Some("Orphan".to_owned()) };
    cluster.write(Write::delete_with(&set, options)).unwrap();
    run_in_batches(&mut cluster);
    assert_eq!(cluster.pods().iter().filter(|pod| pod.owners.is_empty()).count(), 2 * PODS);
}

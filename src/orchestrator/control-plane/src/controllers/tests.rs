//! Controller tests against an in-memory cluster. Reconciles run one at a time in arbitrary order,
//! interleaved with leader changes and user edits.

use std::{collections::BTreeSet, net::SocketAddr, sync::Arc, time::Duration};

use proptest::prelude::*;
use serde_json::{Value, json};
use tripod_kube_api::{
    kinds::Resource,
    meta::{condition, text},
    status::Status,
};

use super::{
    Dependencies, Outages, csr_signer::CsrSigner, daemon_set::DaemonSetController,
    deployment::DeploymentController, garbage_collector::GarbageCollector,
    node_lifecycle::NodeLifecycleController, replica_set::ReplicaSetController,
    service_account::ServiceAccountController, token_secret::TokenSecretController,
};
use crate::{
    ca::ClusterCa,
    object::{Key, Object},
    resources::{daemon_sets, deployments, nodes, pods, replica_sets},
    runtime::controller::{Controller, Plan, Write},
    scheduler::Scheduler,
    settings::Settings,
    sim::NodeSimulator,
    strategy::DeleteOptions,
    testing::TestCluster,
};

mod autoscaler;
mod deletion;
mod disruption;
mod housekeeping;
mod ingress;
mod job_policies;
mod jobs;
mod load_balancer;
mod manager;
mod misc;
mod node_lifecycle;
mod provisioning;
mod services;
mod spreading;
mod volumes;
mod with_manager;
mod workload_cost;
mod workloads;
mod write_budget;

/// Upper bound on the rounds needed to converge.
const ROUNDS_MAX: usize = 100;

/// The CA certificate that [`object_controllers`] publish.
const ROOT_CA: &str = "the real CA";

/// Returns the built-in controllers without those that act on nodes, place pods or sign.
fn object_controllers(
    settings: &Settings,
    api_address: Option<SocketAddr>,
) -> Vec<Box<dyn Controller>> {
    let ca = ClusterCa::generate(0).unwrap();
    let excluded = [
        CsrSigner(ca.clone(), settings.services).name(),
        TokenSecretController(ca.clone()).name(),
        NodeLifecycleController::new(Outages::default).name(),
        Scheduler::default().name(),
        NodeSimulator::from_settings(settings).name(),
    ];
    let (metrics, usage, outages) =
        (&Default::default(), &Default::default(), Box::new(Outages::default));
    let mut all = super::all(Dependencies { settings, ca, api_address, metrics, usage, outages });
    all.retain(|controller| !excluded.contains(&controller.name()));
    let accounts = ServiceAccountController { root_ca: ROOT_CA.into() };
    let index = all.iter().position(|controller| controller.name() == accounts.name()).unwrap();
    all[index] = Box::new(accounts);
    all
}

fn template(image: usize) -> Value {
    json!({
        "metadata": { "labels": { "app": "a" } },
        "spec": { "containers": [{ "name": "c", "image": format!("image:{image}") }] },
    })
}

/// Returns the pods that are neither finished nor terminating.
fn active(cluster: &TestCluster) -> Vec<Arc<Object>> {
    cluster
        .pods()
        .into_iter()
        .filter(|pod| !pod.is_terminating && !pod.pod().phase.is_terminal())
        .collect()
}

fn ready(cluster: &TestCluster) -> i64 {
    i64::try_from(active(cluster).iter().filter(|pod| pod.pod().is_ready).count()).unwrap()
}

/// Binds a pod if needed and reports its readiness, as an agent would.
fn run_pod(cluster: &mut TestCluster, pod: &Object, is_ready: bool) {
    if pod.pod().node.is_empty() {
        let (key, uid, node) = (pod.key.clone(), pod.uid.to_string(), "n".to_owned());
        cluster.write(Write::Bind { key, uid, node }).unwrap();
    }
    cluster.set_ready(&pod.key, is_ready);
}

/// Runs the controllers and simulates healthy agents until nothing changes.
fn converge(cluster: &mut TestCluster) {
    for _ in 0..ROUNDS_MAX {
        cluster.run_until_idle();
        let pending: Vec<_> = cluster
            .pods()
            .into_iter()
            .filter(|pod| {
                pod.is_terminating || !pod.pod().is_ready && !pod.pod().phase.is_terminal()
            })
            .collect();
        if pending.is_empty() {
            return;
        }
        for pod in pending {
            if pod.is_terminating {
                cluster.force_delete_pod(&pod.key)
            } else {
                run_pod(cluster, &pod, true)
            }
        }
    }
    panic!("cluster did not converge");
}

#[derive(Clone, Debug)]
enum Step {
    /// Runs one reconcile, optionally losing leadership after the given number of writes.
    Reconcile(usize, Option<usize>),
    Ready(usize),
    Unready(usize),
    ForceDelete(usize),
    Image(usize),
    Scale(i64),
    Restart,
}

fn step() -> impl Strategy<Value = Step> {
    let any = || 0..1000_usize;
    prop_oneof![
        30 => any().prop_map(|choice| Step::Reconcile(choice, None)),
        2 => (any(), 0..4_usize).prop_map(|(choice, applied)| Step::Reconcile(choice, Some(applied))),
        15 => any().prop_map(Step::Ready),
        2 => any().prop_map(Step::Unready),
        8 => any().prop_map(Step::ForceDelete),
        1 => (0..3_usize).prop_map(Step::Image),
        1 => (0..8_i64).prop_map(Step::Scale),
        1 => Just(Step::Restart),
    ]
}

/// Returns whether the pod's ReplicaSet has more pods than desired.
fn is_surplus(cluster: &TestCluster, pod: &Object) -> bool {
    let Some(set) = pod.controller().and_then(|owner| cluster.snapshot.get_by_uid(&owner.uid))
    else {
        return true;
    };
    let is_owned = |pod: &&Arc<Object>| pod.controller().is_some_and(|owner| owner.uid == set.uid);
    let count = active(cluster).iter().filter(is_owned).count();
    set.value()["spec"]["replicas"].as_u64() < u64::try_from(count).ok()
}

/// A Deployment under test and its rollout limits.
struct Rollout {
    cluster: TestCluster,
    key: Key,
    surge: i64,
    unavailable: i64,
    /// Maximum total and minimum ready pods, over all specs that may still be in effect.
    bounds: (i64, i64),
    /// Pods that became unready, which in-flight scaling decisions could not account for.
    failed: i64,
}

impl Rollout {
    fn new(replicas: i64, surge: i64, unavailable: i64) -> Self {
        let controllers: Vec<Box<dyn Controller>> = vec![
            Box::new(DeploymentController::default()),
            Box::new(ReplicaSetController::for_replica_sets()),
            Box::new(GarbageCollector),
        ];
        let mut cluster = TestCluster::new(controllers);
        let rolling = json!({ "maxSurge": surge, "maxUnavailable": unavailable });
        let key = cluster.create(
            deployments(),
            "default",
            json!({
                "metadata": { "name": "d" },
                "spec": {
                    "replicas": replicas, "selector": { "matchLabels": { "app": "a" } }, "template": template(0),
                    "strategy": { "type": "RollingUpdate", "rollingUpdate": rolling },
                },
            }),
        );
        Self { cluster, key, surge, unavailable, bounds: (i64::MIN, i64::MAX), failed: 0 }
    }

    fn replicas(&self) -> i64 {
        self.cluster.snapshot.get(deployments(), &self.key).unwrap().value()["spec"]["replicas"]
            .as_i64()
            .unwrap()
    }

    /// Runs one reconcile and checks that no write violates `maxSurge` or `maxUnavailable`.
    fn reconcile(&mut self, choice: usize, applied: usize) {
        let Some((_, plan)) = self.cluster.reconcile_next(choice) else { return };
        let desired = self.replicas();
        let current = (desired + self.surge, desired - self.unavailable);
        let (max_pods, min_ready) = (self.bounds.0.max(current.0), self.bounds.1.min(current.1));
        self.bounds = (max_pods, min_ready);
        for write in plan.writes.into_iter().take(applied) {
            let is_new_pod = matches!(&write, Write::Create { resource, .. } if resource.builtin_kind() == "Pod");
            let before = ready(&self.cluster);
            let _ = self.cluster.write(write);
            let (after, total) = (ready(&self.cluster), active(&self.cluster).len());
            assert!(
                !is_new_pod || i64::try_from(total).unwrap() <= max_pods,
                "{total} pods, at most {max_pods} allowed"
            );
            assert!(
                after == before || after >= min_ready - self.failed,
                "{after} ready, at least {min_ready} required"
            );
        }
        if self.is_up_to_date() {
            (self.bounds, self.failed) = (current, 0);
        }
    }

    /// Returns whether the latest spec was observed and all ReplicaSets have converged.
    fn is_up_to_date(&self) -> bool {
        let snapshot = &self.cluster.snapshot;
        let deployment = snapshot.get(deployments(), &self.key).unwrap().value();
        let is_done = |set: &Arc<Object>| {
            let count = active(&self.cluster)
                .iter()
                .filter(|pod| pod.controller().is_some_and(|owner| owner.uid == set.uid))
                .count();
            set.value()["spec"]["replicas"].as_u64() == u64::try_from(count).ok()
        };
        deployment["status"]["observedGeneration"] == deployment["metadata"]["generation"]
            && snapshot.all(replica_sets()).all(is_done)
    }

    fn apply(&mut self, step: Step) {
        let cluster = &mut self.cluster;
        let pick = |candidates: Vec<Arc<Object>>, choice: usize| {
            candidates.get(choice % candidates.len().max(1)).cloned()
        };
        match step {
            Step::Reconcile(choice, None) => self.reconcile(choice, usize::MAX),
            Step::Reconcile(choice, Some(applied)) => {
                self.reconcile(choice, applied);
                self.cluster.restart();
            }
            Step::Ready(choice) => {
                // Pods that were scaled down while unready are deleted even if they become ready
                // later.
                let pod = pick(active(cluster), choice);
                if let Some(pod) = pod.filter(|pod| !is_surplus(cluster, pod)) {
                    run_pod(cluster, &pod, true);
                }
            }
            Step::Unready(choice) => {
                if let Some(pod) = pick(active(cluster), choice) {
                    self.failed += i64::from(pod.pod().is_ready);
                    run_pod(cluster, &pod, false);
                }
            }
            Step::ForceDelete(choice) => {
                let terminating =
                    cluster.pods().into_iter().filter(|pod| pod.is_terminating).collect();
                if let Some(pod) = pick(terminating, choice) {
                    cluster.force_delete_pod(&pod.key);
                }
            }
            Step::Image(image) => cluster.edit(deployments(), &self.key, |object| {
                object["spec"]["template"] = template(image)
            }),
            Step::Scale(replicas) => cluster.edit(deployments(), &self.key, |object| {
                object["spec"]["replicas"] = replicas.into()
            }),
            Step::Restart => cluster.restart(),
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(100))]
    #[test]
    fn rollout_respects_limits_and_completes(
        replicas in 0..7_i64, surge in 0..4_i64, unavailable in 0..4_i64, steps in prop::collection::vec(step(), 0..400),
    ) {
        // Validation rejects both being zero.
        let unavailable = if surge == 0 { unavailable.max(1) } else { unavailable };
        let mut rollout = Rollout::new(replicas, surge, unavailable);
        for step in steps {
            rollout.apply(step);
        }
        converge(&mut rollout.cluster);
        let deployment = rollout.cluster.snapshot.get(deployments(), &rollout.key).unwrap().value();
        let image = &deployment["spec"]["template"]["spec"]["containers"][0]["image"];
        let all_pods = rollout.cluster.pods();
        prop_assert_eq!(i64::try_from(all_pods.len()).unwrap(), rollout.replicas());
        prop_assert!(all_pods.iter().all(|pod| pod.value()["spec"]["containers"][0]["image"] == *image));
        let status = &deployment["status"];
        prop_assert_eq!(status["availableReplicas"].as_i64().unwrap_or(0), rollout.replicas(), "{}", status);
        prop_assert_eq!(status["updatedReplicas"].as_i64().unwrap_or(0), rollout.replicas(), "{}", status);
        prop_assert_eq!(&status["observedGeneration"], &deployment["metadata"]["generation"]);
    }
}

#[test]
fn recreate_never_runs_two_templates() {
    let mut rollout = Rollout::new(3, 0, 3);
    let cluster = &mut rollout.cluster;
    cluster.edit(deployments(), &rollout.key, |object| {
        object["spec"]["strategy"] = json!({ "type": "Recreate" })
    });
    converge(cluster);
    cluster.edit(deployments(), &rollout.key, |object| object["spec"]["template"] = template(1));
    for _ in 0..ROUNDS_MAX {
        cluster.run_until_idle();
        let images: BTreeSet<String> = cluster
            .pods()
            .iter()
            .map(|pod| pod.value()["spec"]["containers"][0]["image"].to_string())
            .collect();
        assert!(images.len() <= 1, "{images:?}");
        let Some(pod) = cluster.pods().into_iter().find(|pod| pod.is_terminating) else { break };
        cluster.force_delete_pod(&pod.key);
    }
    assert_eq!(active(cluster).len(), 3);
}

fn delete(cluster: &mut TestCluster, policy: &str) {
    delete_first(cluster, deployments(), policy);
}

/// Deletes the first object of a kind.
fn delete_first(cluster: &mut TestCluster, resource: &Resource, policy: &str) {
    let object = cluster.snapshot.all(resource).next().unwrap().clone();
    let options = DeleteOptions { grace_s: None, propagation: Some(policy.to_owned()) };
    cluster.write(Write::delete_with(&object, options)).unwrap();
}

#[test]
fn honors_deletion_propagation_policies() {
    let counts = |cluster: &TestCluster| {
        (
            cluster.snapshot.all(deployments()).count(),
            cluster.snapshot.all(replica_sets()).count(),
            active(cluster).len(),
        )
    };
    for (policy, during, after) in [
        ("Background", (0, 0, 0), (0, 0, 0)),
        ("Foreground", (1, 1, 0), (0, 0, 0)),
        ("Orphan", (0, 1, 2), (0, 1, 2)),
    ] {
        let mut rollout = Rollout::new(2, 1, 0);
        let cluster = &mut rollout.cluster;
        converge(cluster);
        delete(cluster, policy);
        cluster.run_until_idle();
        cluster.advance(Duration::from_secs(3));
        cluster.run_until_idle();
        assert_eq!(counts(cluster), during, "{policy}, while pods terminate");
        converge(cluster);
        cluster.advance(Duration::from_secs(3));
        cluster.run_until_idle();
        assert_eq!(counts(cluster), after, "{policy}, afterwards");
    }
}

#[test]
fn deployment_adopts_orphans_and_resolves_name_collisions() {
    let names = |cluster: &TestCluster| -> Vec<String> {
        cluster.snapshot.all(replica_sets()).map(|set| set.key.name.to_string()).collect()
    };
    let status = |rollout: &Rollout| {
        rollout.cluster.snapshot.get(deployments(), &rollout.key).unwrap().value()["status"].take()
    };
    let mut rollout = Rollout::new(2, 1, 0);
    converge(&mut rollout.cluster);
    let before = names(&rollout.cluster);
    let manifest = rollout.cluster.snapshot.get(deployments(), &rollout.key).unwrap().value();
    delete(&mut rollout.cluster, "Orphan");
    converge(&mut rollout.cluster);
    rollout.cluster.create(deployments(), "default", manifest.clone());
    converge(&mut rollout.cluster);
    assert_eq!(names(&rollout.cluster), before, "the ReplicaSet is adopted");
    assert_eq!(
        (&status(&rollout)["availableReplicas"], active(&rollout.cluster).len()),
        (&json!(2), 2)
    );

    // Relabeling releases the ReplicaSet, whose name then causes a collision.
    let released = Key::new("default", &before[0]);
    rollout
        .cluster
        .edit(replica_sets(), &released, |set| set["metadata"]["labels"] = json!({ "app": "b" }));
    converge(&mut rollout.cluster);
    assert!(
        rollout.cluster.snapshot.get(replica_sets(), &released).unwrap().controller().is_none()
    );
    assert_eq!(
        (names(&rollout.cluster).len(), &status(&rollout)["collisionCount"]),
        (2, &json!(1))
    );
    assert_eq!(status(&rollout)["availableReplicas"], 2);
}

impl Rollout {
    /// Returns the status, reason and message of a Deployment condition.
    fn condition(&self, condition_type: &str) -> Option<[String; 3]> {
        let deployment = self.cluster.snapshot.get(deployments(), &self.key).unwrap().value();
        let found = condition(&deployment, condition_type)?;
        Some(["status", "reason", "message"].map(|field| text(found, field).to_owned()))
    }

    /// Runs one reconcile of the Deployment controller, which is registered first.
    fn reconcile_deployment(&mut self) {
        let (_, plan) = self.cluster.reconcile_next(0).unwrap();
        plan.writes.into_iter().for_each(|write| self.cluster.write(write).unwrap());
    }
}

#[test]
fn reports_replica_failure_until_pods_exist() {
    let mut rollout = Rollout::new(2, 1, 0);
    converge(&mut rollout.cluster);
    let set = rollout.cluster.snapshot.all(replica_sets()).next().unwrap().key.clone();
    let error = Status::forbidden(pods(), "d-x-1", "exceeded quota: q");
    let reject = |rollout: &Rollout, error: &Status| {
        let cluster = &rollout.cluster;
        ReplicaSetController::for_replica_sets().on_write_rejected(
            &set,
            &cluster.snapshot,
            cluster.now,
            error,
        )
    };
    let plan = reject(&rollout, &error);
    let events = format!("{:?}", plan.events);
    let expected = r#"Error creating: pods \"d-x-1\" is forbidden: exceeded quota: q"#;
    assert!(events.contains(expected) && events.contains("FailedCreate"), "{events}");
    plan.writes.into_iter().for_each(|write| rollout.cluster.write(write).unwrap());
    assert_eq!(reject(&rollout, &error).writes, [], "the condition is written once");
    assert_eq!(reject(&rollout, &Status::timeout("late")), Plan::default());
    rollout.reconcile_deployment();
    let [status, reason, message] = rollout.condition("ReplicaFailure").unwrap();
    assert_eq!([status.as_str(), &reason, &message], ["True", "FailedCreate", &error.message]);
    converge(&mut rollout.cluster);
    assert_eq!(rollout.condition("ReplicaFailure"), None);
}

#[test]
fn deployment_reports_pause_and_resume() {
    let mut rollout = Rollout::new(1, 1, 0);
    rollout.reconcile_deployment();
    let set = rollout.cluster.snapshot.all(replica_sets()).next().unwrap().key.name.clone();
    let expected = format!("Created new replica set \"{set}\"");
    assert_eq!(rollout.condition("Progressing").unwrap()[1..], ["NewReplicaSetCreated", &expected]);
    let key = rollout.key.clone();
    for (is_paused, reason, message) in [
        (true, "DeploymentPaused", "Deployment is paused"),
        (false, "DeploymentResumed", "Deployment is resumed"),
    ] {
        converge(&mut rollout.cluster);
        rollout
            .cluster
            .edit(deployments(), &key, |object| object["spec"]["paused"] = is_paused.into());
        rollout.reconcile_deployment();
        assert_eq!(rollout.condition("Progressing").unwrap(), ["Unknown", reason, message]);
    }
    converge(&mut rollout.cluster);
    assert_eq!(rollout.condition("Progressing").unwrap()[1], "NewReplicaSetAvailable");
}

#[test]
fn stalled_rollout_scales_proportionally() {
    // Example from the Kubernetes documentation: scale from 10 to 15 with maxSurge 3 and
    // maxUnavailable 2.
    let mut rollout = Rollout::new(10, 3, 2);
    let key = rollout.key.clone();
    converge(&mut rollout.cluster);
    rollout.cluster.edit(deployments(), &key, |object| object["spec"]["template"] = template(1));
    let sizes = |cluster: &mut TestCluster| {
        for _ in 0..ROUNDS_MAX {
            cluster.run_until_idle();
            let terminating = cluster.pods().into_iter().filter(|pod| pod.is_terminating);
            terminating.for_each(|pod| cluster.force_delete_pod(&pod.key));
        }
        let sets =
            cluster.snapshot.all(replica_sets()).map(|set| set.value()["spec"]["replicas"].take());
        let mut sizes: Vec<i64> = sets.filter_map(|size| size.as_i64()).collect();
        sizes.sort_unstable();
        sizes
    };
    assert_eq!(sizes(&mut rollout.cluster), [5, 8]);
    rollout.cluster.edit(deployments(), &key, |object| object["spec"]["replicas"] = 15.into());
    assert_eq!(sizes(&mut rollout.cluster), [7, 11]);
}

fn node(cluster: &mut TestCluster, name: &str, taints: Value) -> Key {
    cluster.create(
        nodes(),
        "",
        json!({
            "metadata": { "name": name, "labels": { "kubernetes.io/hostname": name } }, "spec": { "taints": taints },
            "status": {
                "allocatable": { "cpu": "4", "memory": "8Gi", "pods": "110" },
                "conditions": [{ "type": "Ready", "status": "True" }],
            },
        }),
    )
}

#[test]
fn daemon_set_runs_one_pod_per_eligible_node() {
    let mut cluster = TestCluster::new(vec![
        Box::new(DaemonSetController::default()),
        Box::new(Scheduler::default()),
    ]);
    node(&mut cluster, "a", json!([]));
    cluster.create(daemon_sets(), "default", json!({
        "metadata": { "name": "s" }, "spec": { "selector": { "matchLabels": { "app": "a" } }, "template": template(0) },
    }));
    let node_names = |cluster: &TestCluster| -> Vec<String> {
        let mut node_names: Vec<String> =
            active(cluster).iter().map(|pod| pod.pod().node.to_string()).collect();
        node_names.sort();
        node_names
    };
    cluster.run_until_idle();
    assert_eq!(node_names(&cluster), ["a"]);
    node(&mut cluster, "b", json!([]));
    node(&mut cluster, "c", json!([{ "key": "dedicated", "effect": "NoSchedule" }]));
    cluster.run_until_idle();
    assert_eq!(node_names(&cluster), ["a", "b"], "skips the tainted node");
    let b = Key::new("", "b");
    cluster.edit(nodes(), &b, |node| node["spec"]["unschedulable"] = true.into());
    let deleted = active(&cluster).into_iter().find(|pod| &*pod.pod().node == "b").unwrap();
    cluster.force_delete_pod(&deleted.key);
    cluster.run_until_idle();
    assert_eq!(node_names(&cluster), ["a", "b"], "tolerates a cordoned node");
    assert!(cluster.snapshot.get(pods(), &deleted.key).is_none());
    let set = cluster.snapshot.all(daemon_sets()).next().unwrap().value();
    assert_eq!(
        (text(&set, "metadata.name"), &set["status"]["desiredNumberScheduled"]),
        ("s", &json!(2))
    );
    let taint = json!([{ "key": "dedicated", "effect": "NoSchedule" }]);
    cluster.edit(nodes(), &Key::new("", "a"), |node| node["spec"]["taints"] = taint);
    cluster.run_until_idle();
    assert_eq!(node_names(&cluster), ["a", "b"], "NoSchedule does not evict");
    let set = cluster.snapshot.all(daemon_sets()).next().unwrap().value();
    assert_eq!(set["status"]["numberMisscheduled"], 1);
    let taint = json!([{ "key": "dedicated", "effect": "NoExecute" }]);
    cluster.edit(nodes(), &Key::new("", "a"), |node| node["spec"]["taints"] = taint);
    cluster.run_until_idle();
    assert_eq!(node_names(&cluster), ["b"]);
}

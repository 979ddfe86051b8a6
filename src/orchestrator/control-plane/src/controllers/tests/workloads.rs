//! Tests for the documented behaviour of Deployments, ReplicaSets, StatefulSets and DaemonSets.

use std::{sync::Arc, time::Duration};

use serde_json::{Value, json};
use tripod_kube_api::{
    kinds::Resource,
    meta::{items, text},
    status::Status,
};

use super::{
    super::{
        daemon_set::DaemonSetController, deployment::DeploymentController,
        replica_set::ReplicaSetController, stateful_set::StatefulSetController,
        workload::template::template_hash,
    },
    Rollout, active, converge,
    misc::drain_events,
    node, ready, run_pod, template,
};
use crate::{
    object::{Key, Object},
    resources::{
        claims, controller_revisions, daemon_sets, deployments, nodes, pods, replica_sets,
        replication_controllers, stateful_sets,
    },
    runtime::controller::{Controller, Write},
    strategy::Subresource,
    testing::TestCluster,
};

pub(super) fn workload_cluster() -> TestCluster {
    TestCluster::new(vec![
        Box::new(DeploymentController::default()),
        Box::new(ReplicaSetController::for_replica_sets()),
        Box::new(ReplicaSetController::for_replication_controllers()),
        Box::new(StatefulSetController),
        Box::new(DaemonSetController::default()),
    ])
}

/// Creates a workload named `w` with the selector and template of [`template`].
pub(super) fn create(
    cluster: &mut TestCluster,
    resource: &'static Resource,
    mut spec: Value,
) -> Key {
    if !resource.is(replication_controllers()) {
        spec["selector"] = json!({ "matchLabels": { "app": "a" } });
    }
    if spec["template"].is_null() {
        spec["template"] = template(0);
    }
    cluster.create(resource, "default", json!({ "metadata": { "name": "w" }, "spec": spec }))
}

pub(super) fn get(cluster: &TestCluster, resource: &Resource, key: &Key) -> Value {
    cluster.snapshot.get(resource, key).unwrap().value()
}

pub(super) fn wait(cluster: &mut TestCluster, seconds: u64) {
    cluster.advance(Duration::from_secs(seconds));
    cluster.run_until_idle();
}

fn pod(cluster: &TestCluster, name: &str) -> Arc<Object> {
    cluster.snapshot.get(pods(), &Key::new("default", name)).unwrap().clone()
}

fn names(pods: &[Arc<Object>]) -> Vec<&str> {
    pods.iter().map(|pod| &*pod.key.name).collect()
}

fn image(pod: &Object) -> Value {
    pod.value()["spec"]["containers"][0]["image"].take()
}

fn set_template(cluster: &mut TestCluster, resource: &'static Resource, key: &Key, image: usize) {
    cluster.edit(resource, key, |object| object["spec"]["template"] = template(image));
    cluster.run_until_idle();
}

fn sizes(cluster: &TestCluster) -> Vec<i64> {
    let sets = cluster.snapshot.all(replica_sets());
    let mut sizes: Vec<_> =
        sets.filter_map(|set| set.value()["spec"]["replicas"].as_i64()).collect();
    sizes.sort_unstable();
    sizes
}

#[test]
fn template_hash_matches_earlier_releases() {
    let stored = json!({
        "metadata": { "labels": { "app": "web" } },
        "spec": {
            "containers": [{
                "name": "c", "image": "nginx:1", "imagePullPolicy": "IfNotPresent", "resources": {},
                "terminationMessagePath": "/dev/termination-log", "terminationMessagePolicy": "File",
            }],
            "dnsPolicy": "ClusterFirst", "restartPolicy": "Always", "schedulerName": "default-scheduler",
            "securityContext": {}, "terminationGracePeriodSeconds": 30,
        },
    });
    assert_eq!(template_hash(&stored, 0), "dlpwkc67q");
}

/// An earlier release stored the template without one of today's defaults, and so with another hash.
#[test]
fn upgrade_that_adds_a_default_restarts_no_pod() {
    let strip = |template: &mut Value| {
        let container = template["spec"]["containers"][0].as_object_mut().unwrap();
        container.remove("terminationMessagePolicy").unwrap();
    };
    for resource in [deployments(), stateful_sets(), daemon_sets()] {
        let mut cluster = workload_cluster();
        node(&mut cluster, "n", json!([]));
        let key = create(&mut cluster, resource, json!({}));
        let mut old = get(&cluster, resource, &key);
        strip(&mut old["spec"]["template"]);
        let old_hash = template_hash(&old["spec"]["template"], 0);
        let (resource_id, subresource) = (resource.clone(), Subresource::All);
        cluster.write(Write::Update { resource: resource_id, subresource, object: old }).unwrap();
        converge(&mut cluster);
        let uids = |cluster: &TestCluster| -> Vec<_> {
            let kinds = [pods(), replica_sets(), controller_revisions()].into_iter();
            kinds
                .flat_map(|kind| cluster.snapshot.all(kind))
                .map(|found| found.uid.clone())
                .collect()
        };
        let before = uids(&cluster);
        assert!(cluster.pods()[0].labels.iter().any(|(_, value)| value.ends_with(&old_hash)));

        // Any update applies today's defaults.
        cluster.edit(resource, &key, |object| object["metadata"]["labels"] = json!({ "a": "b" }));
        assert_ne!(template_hash(&get(&cluster, resource, &key)["spec"]["template"], 0), old_hash);
        cluster.restart();
        converge(&mut cluster);
        assert_eq!(uids(&cluster), before, "{}", resource.kind);
    }
}

#[test]
fn rollover_with_min_ready_seconds_keeps_serving_pods() {
    let Rollout { mut cluster, key, .. } = Rollout::new(2, 1, 0);
    converge(&mut cluster);
    cluster.edit(deployments(), &key, |object| object["spec"]["minReadySeconds"] = 10.into());
    for image in [1, 2] {
        cluster.edit(deployments(), &key, |object| object["spec"]["template"] = template(image));
        cluster.run_until_idle();
        assert_eq!(ready(&cluster), 2);
    }
    converge(&mut cluster);
    assert_eq!(ready(&cluster), 3, "the new pod is not available yet");
    wait(&mut cluster, 10);
    assert_eq!(sizes(&cluster), [0, 1, 2]);
}

#[test]
fn stalled_rollout_scales_down_proportionally() {
    let Rollout { mut cluster, key, .. } = Rollout::new(10, 3, 2);
    converge(&mut cluster);
    set_template(&mut cluster, deployments(), &key, 1);
    assert_eq!(sizes(&cluster), [5, 8]);
    cluster.edit(deployments(), &key, |object| object["spec"]["replicas"] = 5.into());
    cluster
        .reconcile_next(0)
        .unwrap()
        .1
        .writes
        .into_iter()
        .for_each(|write| _ = cluster.write(write));
    assert_eq!(sizes(&cluster), [3, 5]);
    cluster.run_until_idle();
    assert_eq!(ready(&cluster), 3);
}

#[test]
fn losing_pods_is_not_progress() {
    let mut rollout = Rollout::new(2, 1, 0);
    converge(&mut rollout.cluster);
    set_template(&mut rollout.cluster, deployments(), &rollout.key, 1);
    wait(&mut rollout.cluster, 500);
    let old = active(&rollout.cluster).into_iter().find(|pod| pod.pod().is_ready).unwrap();
    run_pod(&mut rollout.cluster, &old, false);
    wait(&mut rollout.cluster, 99);
    assert_eq!(rollout.condition("Progressing").unwrap()[1], "ReplicaSetUpdated");
    wait(&mut rollout.cluster, 1);
    assert_eq!(
        rollout.condition("Progressing").unwrap()[..2],
        ["False", "ProgressDeadlineExceeded"]
    );
    converge(&mut rollout.cluster);
    assert_eq!(rollout.condition("Progressing").unwrap()[1], "NewReplicaSetAvailable");
}

#[test]
fn recreate_deployment_is_available_only_with_all_pods() {
    let mut rollout = Rollout::new(2, 1, 0);
    let recreate = |object: &mut Value| object["spec"]["strategy"] = json!({ "type": "Recreate" });
    rollout.cluster.edit(deployments(), &rollout.key, recreate);
    rollout.cluster.run_until_idle();
    assert_eq!(rollout.condition("Available").unwrap()[0], "False");
    converge(&mut rollout.cluster);
    assert_eq!(rollout.condition("Available").unwrap()[0], "True");
}

#[test]
fn history_is_pruned_after_the_rollout_and_records_rollbacks() {
    let Rollout { mut cluster, key, .. } = Rollout::new(1, 1, 0);
    cluster.edit(deployments(), &key, |object| object["spec"]["revisionHistoryLimit"] = 1.into());
    converge(&mut cluster);
    for image in [1, 2, 3] {
        set_template(&mut cluster, deployments(), &key, image);
    }
    assert_eq!(sizes(&cluster), [0, 0, 1, 1]);
    set_template(&mut cluster, deployments(), &key, 1);
    converge(&mut cluster);
    assert_eq!(sizes(&cluster), [0, 1]);
    let set = cluster.snapshot.get_by_uid(&cluster.pods()[0].owners[0].uid).unwrap().value();
    let annotation =
        |name: &str| &set["metadata"]["annotations"][format!("deployment.kubernetes.io/{name}")];
    assert_eq!([annotation("revision"), annotation("revision-history")], ["5", "2"]);
}

#[test]
fn deployment_reports_rejected_replica_set() {
    let mut rollout = Rollout::new(1, 1, 0);
    let (cluster, error) =
        (&mut rollout.cluster, Status::forbidden(replica_sets(), "d-x", "quota"));
    let mut controller = DeploymentController::default();
    let plan = controller.on_write_rejected(&rollout.key, &cluster.snapshot, cluster.now, &error);
    plan.writes.into_iter().for_each(|write| cluster.write(write).unwrap());
    assert_eq!(rollout.condition("Progressing").unwrap()[..2], ["False", "ReplicaSetCreateError"]);
    converge(&mut rollout.cluster);
    assert_eq!(rollout.condition("Progressing").unwrap()[1], "NewReplicaSetAvailable");
}

#[test]
fn replicas_honor_deletion_cost_and_follow_labels() {
    for resource in [replica_sets(), replication_controllers()] {
        let mut cluster = workload_cluster();
        let key = create(&mut cluster, resource, json!({ "replicas": 3 }));
        converge(&mut cluster);
        let all = cluster.pods();
        for (pod, cost) in all.iter().zip(["5", "-1", "0"]) {
            let annotations = json!({ "controller.kubernetes.io/pod-deletion-cost": cost });
            cluster.edit(pods(), &pod.key, |pod| pod["metadata"]["annotations"] = annotations);
        }
        cluster.edit(resource, &key, |set| set["spec"]["replicas"] = 2.into());
        converge(&mut cluster);
        assert_eq!(names(&cluster.pods()), [&*all[0].key.name, &*all[2].key.name]);
        for (app, total) in [("b", 3), ("a", 2)] {
            cluster.edit(pods(), &all[0].key, |pod| pod["metadata"]["labels"]["app"] = app.into());
            converge(&mut cluster);
            let is_owned = pod(&cluster, &all[0].key.name).controller().is_some();
            assert_eq!((is_owned, cluster.pods().len()), (app == "a", total));
            assert_eq!(get(&cluster, resource, &key)["status"]["availableReplicas"], 2);
        }
    }
}

fn stateful_set(spec: Value) -> (TestCluster, Key) {
    let mut cluster = workload_cluster();
    let key = create(&mut cluster, stateful_sets(), spec);
    converge(&mut cluster);
    (cluster, key)
}

#[test]
fn ordered_stateful_set_does_not_shrink_while_lower_pods_are_unready() {
    let (mut cluster, key) = stateful_set(json!({ "replicas": 3 }));
    cluster.pods().iter().for_each(|pod| cluster.set_ready(&pod.key, false));
    cluster.edit(stateful_sets(), &key, |set| set["spec"]["replicas"] = 0.into());
    cluster.run_until_idle();
    assert_eq!(active(&cluster).len(), 3);
    cluster.pods()[..2].iter().for_each(|pod| cluster.set_ready(&pod.key, true));
    cluster.run_until_idle();
    assert_eq!(names(&active(&cluster)), ["w-0", "w-1"]);
}

#[test]
fn deleted_stateful_pod_keeps_its_revision_only_below_the_partition() {
    let partitioned = json!({ "type": "RollingUpdate", "rollingUpdate": { "partition": 1 } });
    for (strategy, expected) in
        [(json!({ "type": "OnDelete" }), "image:2"), (partitioned, "image:0")]
    {
        let (mut cluster, key) = stateful_set(json!({
            "replicas": 3, "ordinals": { "start": 5 }, "updateStrategy": strategy, "revisionHistoryLimit": 0,
        }));
        for image in [1, 2] {
            set_template(&mut cluster, stateful_sets(), &key, image);
            converge(&mut cluster);
        }
        assert_eq!(cluster.snapshot.all(controller_revisions()).count(), 2, "one is still in use");
        cluster.force_delete_pod(&Key::new("default", "w-5"));
        converge(&mut cluster);
        assert_eq!(image(&pod(&cluster, "w-5")), expected);
    }
}

#[test]
fn stateful_set_updates_up_to_max_unavailable_pods() {
    let strategy = json!({ "type": "RollingUpdate", "rollingUpdate": { "maxUnavailable": "60%" } });
    let (mut cluster, key) = stateful_set(json!({
        "replicas": 5, "podManagementPolicy": "Parallel", "updateStrategy": strategy,
    }));
    cluster.set_ready(&Key::new("default", "w-0"), false);
    set_template(&mut cluster, stateful_sets(), &key, 1);
    assert_eq!(names(&active(&cluster)), ["w-0", "w-1", "w-2"]);
    converge(&mut cluster);
    assert!(cluster.pods().iter().all(|pod| image(pod) == "image:1"));
}

#[test]
fn stateful_pod_waits_for_its_claims_and_becomes_available_on_time() {
    let mut cluster = workload_cluster();
    let templates = json!([{ "metadata": { "name": "data" }, "spec": {} }]);
    let spec = json!({ "volumeClaimTemplates": templates, "minReadySeconds": 5 });
    let key = create(&mut cluster, stateful_sets(), spec);
    while let Some((_, plan)) = cluster.reconcile_next(0) {
        let has_claim = cluster.snapshot.all(claims()).count() == 1;
        plan.writes.into_iter().for_each(|write| cluster.write(write).unwrap());
        assert!(has_claim || cluster.pods().is_empty());
    }
    converge(&mut cluster);
    assert_eq!(get(&cluster, stateful_sets(), &key)["status"]["availableReplicas"], 0);
    wait(&mut cluster, 5);
    assert_eq!(get(&cluster, stateful_sets(), &key)["status"]["availableReplicas"], 1);
}

#[test]
fn daemon_set_follows_labels_and_node_names() {
    let by_name =
        json!({ "matchFields": [{ "key": "metadata.name", "operator": "In", "values": ["a"] }] });
    let by_label = json!({ "matchExpressions": [{ "key": "run", "operator": "Exists" }] });
    let required = json!({ "nodeSelectorTerms": [by_name, by_label] });
    let mut template = template(0);
    template["spec"]["hostNetwork"] = true.into();
    template["spec"]["affinity"]["nodeAffinity"]["requiredDuringSchedulingIgnoredDuringExecution"] =
        required;
    let mut cluster = workload_cluster();
    node(
        &mut cluster,
        "a",
        json!([{ "key": "node.kubernetes.io/network-unavailable", "effect": "NoSchedule" }]),
    );
    let b = node(&mut cluster, "b", json!([]));
    let key = create(&mut cluster, daemon_sets(), json!({ "template": template }));
    for (labels, count) in [(json!({}), 1), (json!({ "run": "" }), 2), (json!({}), 1)] {
        cluster.edit(nodes(), &b, |node| node["metadata"]["labels"] = labels);
        cluster.run_until_idle();
        assert_eq!(active(&cluster).len(), count);
        assert_eq!(get(&cluster, daemon_sets(), &key)["status"]["currentNumberScheduled"], count);
    }
    let pod = cluster.pods()[0].value();
    assert_eq!(
        items(&pod, "spec.tolerations").filter(|entry| text(entry, "operator") == "Exists").count(),
        7
    );
}

#[test]
fn failed_daemon_pods_are_replaced_with_backoff() {
    let mut cluster = workload_cluster();
    node(&mut cluster, "n", json!([]));
    create(&mut cluster, daemon_sets(), json!({}));
    cluster.run_until_idle();
    cluster.finish_pod(&cluster.pods()[0].key, "Failed");
    assert!(drain_events(&mut cluster).contains("FailedDaemonPod"));
    for delay_s in [1, 2, 4] {
        cluster.finish_pod(&active(&cluster)[0].key, "Failed");
        cluster.run_until_idle();
        wait(&mut cluster, delay_s - 1);
        assert_eq!(active(&cluster).len(), 0);
        wait(&mut cluster, 1);
        assert_eq!(active(&cluster).len(), 1);
    }
}

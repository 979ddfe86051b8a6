//! Tests that the work of the workload controllers depends on neither the cluster's size nor the
//! numbers in an object. Work is counted in reconciles and objects read, not in time.

use serde_json::{Value, json};
use tripod_kube_api::kinds::Resource;

use super::{
    super::{
        autoscaler::HpaController, cron_job::CronJobController, daemon_set::DaemonSetController,
        deployment::DeploymentController, disruption::DisruptionController, job::JobController,
        replica_set::ReplicaSetController, stateful_set::StatefulSetController,
        volume_binder::VolumeBinder, volume_protection::VolumeProtectionController,
    },
    converge, node, template,
    volumes::{claim, volume},
    workloads::{create, get},
};
use crate::{
    object::Key,
    resources::{
        autoscalers, claims, cron_jobs, daemon_sets, deployments, disruption_budgets, jobs, nodes,
        pods, replica_sets, replication_controllers, stateful_sets,
    },
    runtime::controller::Write,
    testing::TestCluster,
};

fn cluster() -> TestCluster {
    TestCluster::new(vec![
        Box::new(DeploymentController::default()),
        Box::new(ReplicaSetController::for_replica_sets()),
        Box::new(ReplicaSetController::for_replication_controllers()),
        Box::new(StatefulSetController),
        Box::new(DaemonSetController::default()),
        Box::new(JobController::default()),
        Box::new(CronJobController),
        Box::new(DisruptionController::default()),
        Box::new(HpaController::default()),
        Box::new(VolumeBinder::default()),
        Box::new(VolumeProtectionController),
    ])
}

/// Returns the work that `change` and its consequences cause.
pub(super) fn cost(cluster: &mut TestCluster, change: impl FnOnce(&mut TestCluster)) -> u64 {
    let before = cluster.work();
    change(cluster);
    cluster.run_until_idle();
    cluster.work() - before
}

/// Checks that `measure` returns the same costs at two sizes.
pub(super) fn assert_flat<const N: usize>(measure: impl Fn(usize) -> [u64; N]) {
    assert_eq!(measure(5), measure(50));
}

fn run_daemon_pod(cluster: &mut TestCluster, key: &Key) {
    let pod = cluster.snapshot.get(pods(), key).unwrap().clone();
    let (uid, node) = (pod.uid.to_string(), pod.pod().workload.pinned_node.to_string());
    cluster.write(Write::Bind { key: key.clone(), uid, node }).unwrap();
    cluster.set_ready(key, true);
}

#[test]
fn daemon_set_work_per_node_is_constant() {
    assert_flat(|size| {
        let mut cluster = cluster();
        let key = create(&mut cluster, daemon_sets(), json!({}));
        let mut added = 0;
        for index in 0..size {
            added =
                cost(&mut cluster, |cluster| _ = node(cluster, &format!("n{index}"), json!([])));
        }
        let mut started = 0;
        for pod in cluster.pods() {
            started = cost(&mut cluster, |cluster| run_daemon_pod(cluster, &pod.key));
        }
        assert_eq!(get(&cluster, daemon_sets(), &key)["status"]["numberAvailable"], size);

        let node = cluster.snapshot.get(nodes(), &Key::new("", "n0")).unwrap().clone();
        let mut heartbeat = node.value();
        heartbeat["status"]["conditions"][0]["lastHeartbeatTime"] = "2026-01-01T00:00:00Z".into();
        cluster.write(Write::status(&node, heartbeat)).unwrap();
        assert!(cluster.reconcile_next(0).is_none(), "a heartbeat queues nothing");

        cluster.edit(daemon_sets(), &key, |set| set["spec"]["template"] = template(1));
        cluster.run_until_idle();
        let old = cluster.pods().into_iter().find(|pod| pod.is_terminating).unwrap();
        let replaced = cost(&mut cluster, |cluster| cluster.force_delete_pod(&old.key));
        let new = cluster.pods().into_iter().find(|pod| !pod.pod().is_ready).unwrap();
        let next = cost(&mut cluster, |cluster| run_daemon_pod(cluster, &new.key));
        assert_eq!(cluster.pods().iter().filter(|pod| pod.is_terminating).count(), 1);
        [added, started, replaced, next]
    });
}

#[test]
fn pod_change_visits_neither_its_siblings_nor_its_namespace() {
    assert_flat(|size| {
        let mut cluster = cluster();
        let standalone = |cluster: &mut TestCluster, name: &str| {
            let mounted = json!({ "name": "v", "persistentVolumeClaim": { "claimName": name } });
            let spec = json!({ "containers": [], "volumes": [mounted] });
            let metadata = json!({ "name": name, "labels": { "app": "standalone" } });
            cluster.create(pods(), "default", json!({ "metadata": metadata, "spec": spec }))
        };
        for name in (0..size).map(|index| format!("other{index}")) {
            let mut template = template(0);
            template["metadata"]["labels"]["app"] = name.as_str().into();
            let selector = json!({ "matchLabels": { "app": name } });
            let target = json!({ "apiVersion": "apps/v1", "kind": "Deployment", "name": name });
            let workload = json!({ "replicas": 0, "selector": selector, "template": template });
            for (resource, spec) in [
                (deployments(), workload.clone()),
                (stateful_sets(), workload),
                (disruption_budgets(), json!({ "selector": selector, "minAvailable": 1 })),
                (autoscalers(), json!({ "scaleTargetRef": target, "maxReplicas": 1 })),
            ] {
                cluster.create(
                    resource,
                    "default",
                    json!({ "metadata": { "name": name }, "spec": spec }),
                );
            }
            claim(&mut cluster, &name, "1Gi", json!({}));
            standalone(&mut cluster, &name);
        }
        let key = create(&mut cluster, deployments(), json!({ "replicas": size }));
        let all = json!({ "metadata": { "name": "all" }, "spec": { "selector": {}, "maxUnavailable": 2 } });
        let budget = cluster.create(disruption_budgets(), "default", all);
        converge(&mut cluster);
        let replica = cluster.pods().into_iter().find(|pod| pod.controller().is_some()).unwrap();
        let unready = cost(&mut cluster, |cluster| cluster.set_ready(&replica.key, false));
        assert_eq!(get(&cluster, deployments(), &key)["status"]["readyReplicas"], size - 1);
        assert_eq!(
            get(&cluster, disruption_budgets(), &budget)["status"]["currentHealthy"],
            2 * size - 1
        );
        let replaced = cost(&mut cluster, |cluster| cluster.force_delete_pod(&replica.key));
        let added = cost(&mut cluster, |cluster| _ = standalone(cluster, "new"));
        let released = cost(&mut cluster, |cluster| {
            let claim =
                cluster.snapshot.get(claims(), &Key::new("default", "other0")).unwrap().clone();
            cluster.write(Write::delete(&claim)).unwrap();
            cluster.run_until_idle();
            cluster.force_delete_pod(&claim.key);
        });
        [unready, replaced, added, released]
    });
}

#[test]
fn job_does_not_visit_its_counted_pods() {
    assert_flat(|size| {
        let mut cluster = cluster();
        create(&mut cluster, jobs(), json!({ "completions": 1000, "completionMode": "Indexed" }));
        cluster.run_until_idle();
        let mut completed = 0;
        for _ in 0..size {
            let pod = super::active(&cluster)[0].key.clone();
            completed = cost(&mut cluster, |cluster| cluster.finish_pod(&pod, "Succeeded"));
        }
        [completed]
    });
}

#[test]
fn binding_is_linear_in_claims_and_volumes() {
    for (claims_first, is_labeled) in [(true, false), (false, false), (true, true), (false, true)] {
        let total_cost = |size: usize| {
            let mut cluster = cluster();
            for is_claim in [claims_first, !claims_first] {
                for name in (0..size).map(|index| format!("x{index}")) {
                    let labels = if is_labeled { json!({ "id": name }) } else { json!({}) };
                    if is_claim {
                        claim(
                            &mut cluster,
                            &name,
                            "2Gi",
                            json!({ "selector": { "matchLabels": labels } }),
                        );
                    } else {
                        volume(&mut cluster, &name, "2Gi", labels.clone(), json!({}));
                        volume(&mut cluster, &format!("small-{name}"), "1Gi", labels, json!({}));
                    }
                }
                cluster.run_until_idle();
            }
            let work = cluster.work();
            assert!(
                cluster
                    .snapshot
                    .all(claims())
                    .all(|claim| claim.value()["status"]["phase"] == "Bound")
            );
            work
        };
        let (small, large) = (total_cost(8), total_cost(64));
        assert!(large <= 9 * small, "{small} for 8 claims and {large} for 64");
    }
}

/// Debug builds panic on overflow, and a loop over any of these numbers would not end.
#[test]
fn extreme_numbers_yield_bounded_plans() {
    let (max, percent) = (i32::MAX, "9223372036854775807%");
    let rolling = |limits: Value| json!({ "type": "RollingUpdate", "rollingUpdate": limits });
    let job = json!({
        "parallelism": max, "completions": max, "backoffLimit": max, "activeDeadlineSeconds": i64::MAX,
        "ttlSecondsAfterFinished": max, "completionMode": "Indexed", "backoffLimitPerIndex": max,
        "maxFailedIndexes": max, "successPolicy": { "rules": [{ "succeededIndexes": "0-2147483646" }] },
    });
    let cases: [(&'static Resource, Value); 7] = [
        (
            deployments(),
            json!({ "progressDeadlineSeconds": max - 1, "strategy": rolling(json!({ "maxSurge": percent, "maxUnavailable": max })) }),
        ),
        (replication_controllers(), json!({})),
        (
            stateful_sets(),
            json!({
                "podManagementPolicy": "Parallel", "ordinals": { "start": max },
                "updateStrategy": rolling(json!({ "partition": max, "maxUnavailable": percent })),
            }),
        ),
        (daemon_sets(), json!({ "updateStrategy": rolling(json!({ "maxSurge": percent })) })),
        (replica_sets(), json!({})),
        (jobs(), json!({ "parallelism": max })),
        (jobs(), job),
    ];
    for (resource, mut spec) in cases {
        for field in ["replicas", "minReadySeconds", "revisionHistoryLimit"] {
            spec[field] = max.into();
        }
        let mut cluster = cluster();
        node(&mut cluster, "n", json!([]));
        let key = create(&mut cluster, resource, spec);
        for step in 0..8 {
            if let Some((_, plan)) = cluster.reconcile_next(step) {
                assert!(plan.writes.len() <= 502, "{}: {}", resource.kind, plan.writes.len());
                plan.writes.into_iter().take(2).for_each(|write| _ = cluster.write(write));
            }
            cluster.pods().iter().for_each(|pod| cluster.set_ready(&pod.key, true));
            if step == 4 && !resource.is(jobs()) {
                cluster.edit(resource, &key, |object| object["spec"]["template"] = template(1));
            }
        }
    }
}

#[test]
fn cron_job_starts_one_of_any_number_of_missed_runs() {
    let mut cluster = TestCluster::new(vec![Box::new(CronJobController)]);
    let spec = json!({
        "schedule": "* * * * *", "startingDeadlineSeconds": i64::MAX, "timeZone": "Europe/Berlin",
        "jobTemplate": { "spec": { "template": template(0) } },
    });
    cluster.create(cron_jobs(), "default", json!({ "metadata": { "name": "c" }, "spec": spec }));
    super::workloads::wait(&mut cluster, 200_000_000_000);
    assert_eq!(cluster.snapshot.all(jobs()).count(), 1);
}

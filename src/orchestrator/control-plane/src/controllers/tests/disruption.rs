//! Tests for PodDisruptionBudgets and HorizontalPodAutoscalers.

use std::sync::Arc;

use serde_json::{Value, json};
use tripod_kube_api::{
    catalog::Catalog,
    kinds::Resource,
    meta::{condition, text},
    status::Status,
    time,
};

use super::{
    super::{
        autoscaler::HpaController, deployment::DeploymentController,
        disruption::DisruptionController, job::JobController, replica_set::ReplicaSetController,
    },
    converge,
    misc::drain_events,
    template,
    workloads::{create, get, wait},
};
use crate::{
    object::Key,
    resources::{autoscalers, deployments, disruption_budgets, jobs, pods},
    runtime::controller::{Controller as _, Write},
    testing::TestCluster,
};

fn cluster() -> TestCluster {
    TestCluster::new(vec![
        Box::new(DisruptionController::default()),
        Box::new(HpaController::default()),
        Box::new(DeploymentController::default()),
        Box::new(ReplicaSetController::for_replica_sets()),
        Box::new(JobController::default()),
    ])
}

fn budget(cluster: &mut TestCluster, mut spec: Value) -> Key {
    spec["selector"] = json!({ "matchLabels": { "app": "a" } });
    cluster.create(
        disruption_budgets(),
        "default",
        json!({ "metadata": { "name": "b" }, "spec": spec }),
    )
}

/// Returns the expected, desired healthy and healthy pods, and the allowed disruptions.
fn counts(cluster: &mut TestCluster, key: &Key) -> [i64; 4] {
    cluster.run_until_idle();
    let budget = get(cluster, disruption_budgets(), key);
    ["expectedPods", "desiredHealthy", "currentHealthy", "disruptionsAllowed"]
        .map(|field| budget["status"][field].as_i64().unwrap())
}

#[test]
fn budget_follows_pods_selector_and_evictions() {
    let mut cluster = cluster();
    let key = budget(&mut cluster, json!({ "maxUnavailable": "50%" }));
    assert_eq!(counts(&mut cluster, &key), [0; 4]);
    create(&mut cluster, deployments(), json!({ "replicas": 4 }));
    converge(&mut cluster);
    assert_eq!(counts(&mut cluster, &key), [4, 2, 4, 2]);
    let all = cluster.pods();
    cluster.set_ready(&all[0].key, false);
    assert_eq!(counts(&mut cluster, &key), [4, 2, 3, 1]);

    // The eviction is approved, but the pod is never deleted.
    let object = cluster.snapshot.get(disruption_budgets(), &key).unwrap().clone();
    let mut approved = object.value();
    approved["status"]["disruptedPods"][&*all[1].key.name] =
        time::format(cluster.now.seconds).into();
    cluster.write(Write::status(&object, approved)).unwrap();
    assert_eq!(counts(&mut cluster, &key), [4, 2, 2, 0]);
    wait(&mut cluster, 120);
    assert_eq!(counts(&mut cluster, &key), [4, 2, 3, 1]);

    cluster.edit(disruption_budgets(), &key, |budget| {
        budget["spec"] =
            json!({ "minAvailable": 0, "selector": { "matchLabels": { "role": "x" } } });
    });
    assert_eq!(counts(&mut cluster, &key), [0; 4]);
    cluster.edit(pods(), &all[1].key, |pod| pod["metadata"]["labels"]["role"] = "x".into());
    assert_eq!(counts(&mut cluster, &key), [1, 0, 1, 1]);
}

#[test]
fn relative_budget_allows_nothing_without_a_replica_count() {
    let mut cluster = cluster();
    let key = budget(&mut cluster, json!({ "maxUnavailable": 1 }));
    let mut pod = template(0);
    pod["metadata"]["name"] = "standalone".into();
    cluster.create(pods(), "default", pod);
    converge(&mut cluster);
    assert_eq!(counts(&mut cluster, &key), [0, 0, 1, 0]);
    create(&mut cluster, jobs(), json!({}));
    converge(&mut cluster);
    assert_eq!(counts(&mut cluster, &key)[3], 0);
    let budget = get(&cluster, disruption_budgets(), &key);
    assert_eq!(text(condition(&budget, "DisruptionAllowed").unwrap(), "reason"), "SyncFailed");
}

#[test]
fn autoscaler_keeps_its_target_within_bounds() {
    let mut cluster = cluster();
    let target = json!({ "apiVersion": "apps/v1", "kind": "Deployment", "name": "w" });
    let spec = json!({ "scaleTargetRef": target, "minReplicas": 2, "maxReplicas": 3 });
    let key = cluster.create(
        autoscalers(),
        "default",
        json!({ "metadata": { "name": "h" }, "spec": spec }),
    );
    let reason = |cluster: &TestCluster, type_| {
        text(condition(&get(cluster, autoscalers(), &key), type_).unwrap(), "reason").to_owned()
    };
    cluster.run_until_idle();
    assert_eq!(reason(&cluster, "AbleToScale"), "FailedGetScale");
    let target = create(&mut cluster, deployments(), json!({}));
    for (replicas, expected) in [(1, 2), (9, 3), (0, 0)] {
        cluster.edit(deployments(), &target, |object| object["spec"]["replicas"] = replicas.into());
        cluster.run_until_idle();
        assert_eq!(get(&cluster, deployments(), &target)["spec"]["replicas"], expected);
    }
    assert_eq!(reason(&cluster, "ScalingActive"), "ScalingDisabled");
}

#[test]
fn autoscaler_reports_a_rescale_only_after_it_happened() {
    let mut cluster = TestCluster::new(vec![Box::new(HpaController::default())]);
    create(&mut cluster, deployments(), json!({ "replicas": 9 }));
    let target = json!({ "apiVersion": "apps/v1", "kind": "Deployment", "name": "w" });
    let spec = json!({ "scaleTargetRef": target, "maxReplicas": 3 });
    let hpa = json!({ "metadata": { "name": "h" }, "spec": spec });
    let key = cluster.create(autoscalers(), "default", hpa);
    let (error, mut events) = (Status::forbidden(deployments(), "w", "denied"), String::new());
    for _ in 0..4 {
        let (_, mut plan) = cluster.reconcile_next(0).unwrap();
        events += &format!("{:?}", plan.events);
        if matches!(&plan.writes[0], Write::Update { resource, .. } if resource.is(deployments())) {
            plan = HpaController::default().on_write_rejected(
                &key,
                &cluster.snapshot,
                cluster.now,
                &error,
            );
            events += &format!("{:?}", plan.events);
        }
        plan.writes.into_iter().for_each(|write| cluster.write(write).unwrap());
    }
    assert!(events.contains("FailedRescale") && !events.contains("SuccessfulRescale"), "{events}");
    let hpa = get(&cluster, autoscalers(), &key);
    assert_eq!(condition(&hpa, "AbleToScale").unwrap()["reason"], "FailedUpdateScale");
    assert!(hpa["status"]["lastScaleTime"].is_null());
    cluster.restart();
    assert_eq!(drain_events(&mut cluster).matches("SuccessfulRescale").count(), 1);
    assert!(get(&cluster, autoscalers(), &key)["status"]["lastScaleTime"].is_string());
}

/// Serves the kind `Widget` with the given subresources.
fn define_widgets(cluster: &mut TestCluster, subresources: &Value) -> Resource {
    let names = json!({ "plural": "widgets", "singular": "widget", "kind": "Widget", "listKind": "WidgetList" });
    let version =
        json!({ "name": "v1", "served": true, "storage": true, "subresources": subresources });
    let definition = json!({
        "metadata": { "name": "widgets.example.com", "uid": "u", "generation": 1 },
        "spec": { "group": "example.com", "scope": "Namespaced", "names": names, "versions": [version] },
        "status": { "acceptedNames": names, "conditions": [{ "type": "Established", "status": "True" }] },
    });
    let mut catalog = Catalog::default();
    catalog.insert_definition("widgets.example.com", definition.to_string().into(), 1).unwrap();
    let resource = catalog.find_group_kind("example.com", "Widget").unwrap().clone();
    cluster.snapshot.set_catalog(Arc::new(catalog));
    resource
}

#[test]
fn budgets_and_autoscalers_use_the_scale_of_custom_resources() {
    let mut cluster = cluster();
    let widgets = define_widgets(&mut cluster, &json!({}));
    let widget = json!({ "metadata": { "name": "w" }, "spec": { "pool": { "size": 9 } } });
    let widget = cluster.create(&widgets, "default", widget);
    let reference = json!({ "apiVersion": "example.com/v1", "kind": "Widget", "name": "w" });
    let mut owner = reference.clone();
    owner["uid"] = get(&cluster, &widgets, &widget)["metadata"]["uid"].take();
    owner["controller"] = true.into();
    for name in ["a", "b", "c"] {
        let mut pod = template(0);
        pod["metadata"]["name"] = name.into();
        pod["metadata"]["ownerReferences"] = json!([owner]);
        cluster.create(pods(), "default", pod);
    }
    let key = budget(&mut cluster, json!({ "maxUnavailable": 2 }));
    let spec = json!({ "scaleTargetRef": reference, "maxReplicas": 4 });
    cluster.create(autoscalers(), "default", json!({ "metadata": { "name": "h" }, "spec": spec }));
    converge(&mut cluster);
    assert_eq!(counts(&mut cluster, &key), [0, 0, 3, 0], "there is no scale subresource yet");

    let scale =
        json!({ "specReplicasPath": ".spec.pool.size", "statusReplicasPath": ".status.size" });
    let widgets = define_widgets(&mut cluster, &json!({ "scale": scale }));
    wait(&mut cluster, 30);
    assert_eq!(get(&cluster, &widgets, &widget)["spec"]["pool"]["size"], 4);
    assert_eq!(counts(&mut cluster, &key), [4, 2, 3, 1]);
}

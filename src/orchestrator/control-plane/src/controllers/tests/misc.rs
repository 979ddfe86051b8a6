//! Tests for StatefulSets, DaemonSets, role aggregation and endpoint mirroring.

use serde_json::{Value, json};
use tripod_kube_api::meta::items;

use super::{
    super::{
        daemon_set::DaemonSetController, endpoints_mirroring::MirroringController,
        garbage_collector::GarbageCollector, role_aggregation::RoleAggregationController,
        stateful_set::StatefulSetController,
    },
    Scheduler, TestCluster, converge, delete_first, node, template,
    workload_cost::{assert_flat, cost},
};
use crate::resources::{
    claims, daemon_sets, endpoint_slices, endpoints, jobs, kind, services, stateful_sets,
};

/// Reconciles until the queue is empty and returns all recorded Events.
pub(super) fn drain_events(cluster: &mut TestCluster) -> String {
    let mut events = String::new();
    while let Some((_, plan)) = cluster.reconcile_next(0) {
        events += &format!("{:?}", plan.events);
        plan.writes.into_iter().for_each(|write| _ = cluster.write(write));
    }
    events
}

#[test]
fn honors_claim_retention_policy() {
    for (when_deleted, when_scaled, scaled, deleted) in [
        ("Retain", "Retain", 2, 2),
        ("Retain", "Delete", 1, 1),
        ("Delete", "Retain", 2, 0),
        ("Delete", "Delete", 1, 0),
    ] {
        let mut cluster =
            TestCluster::new(vec![Box::new(StatefulSetController), Box::new(GarbageCollector)]);
        let claim = json!({ "metadata": { "name": "data" }, "spec": {} });
        let policy = json!({ "whenDeleted": when_deleted, "whenScaled": when_scaled });
        let key = cluster.create(
            stateful_sets(),
            "default",
            json!({ "metadata": { "name": "s" }, "spec": {
            "replicas": 2, "selector": { "matchLabels": { "app": "a" } }, "template": template(0),
            "volumeClaimTemplates": [claim], "persistentVolumeClaimRetentionPolicy": policy,
        } }),
        );
        assert!(
            drain_events(&mut cluster)
                .contains("create Claim data-s-0 Pod s-0 in StatefulSet s success")
        );
        converge(&mut cluster);
        cluster.edit(stateful_sets(), &key, |set| set["spec"]["replicas"] = 1.into());
        assert!(drain_events(&mut cluster).contains("delete Pod s-1 in StatefulSet s successful"));
        converge(&mut cluster);
        let count = |cluster: &TestCluster| cluster.snapshot.all(claims()).count();
        assert_eq!(count(&cluster), scaled, "{when_deleted} {when_scaled}, scaled");
        delete_first(&mut cluster, stateful_sets(), "Background");
        converge(&mut cluster);
        assert_eq!(count(&cluster), deleted, "{when_deleted} {when_scaled}, deleted");
    }
}

#[test]
fn parallel_stateful_set_updates_one_pod_at_a_time() {
    let mut cluster = TestCluster::new(vec![Box::new(StatefulSetController)]);
    let spec = json!({
        "replicas": 3, "podManagementPolicy": "Parallel", "updateStrategy": { "type": "RollingUpdate" },
        "selector": { "matchLabels": { "app": "a" } }, "template": template(0),
    });
    let set = json!({ "metadata": { "name": "s" }, "spec": spec });
    let key = cluster.create(stateful_sets(), "default", set);
    converge(&mut cluster);
    cluster.edit(stateful_sets(), &key, |set| set["spec"]["template"] = template(1));
    for _ in 0..20 {
        cluster.run_until_idle();
        let ready = super::ready(&cluster);
        assert!(ready >= 2, "only {ready} pods are ready");
        let Some(pod) = cluster.pods().into_iter().find(|pod| pod.is_terminating) else {
            let Some(new) = cluster.pods().into_iter().find(|pod| !pod.pod().is_ready) else {
                break;
            };
            super::run_pod(&mut cluster, &new, true);
            continue;
        };
        cluster.force_delete_pod(&pod.key);
    }
    let image = |pod: &std::sync::Arc<crate::object::Object>| {
        pod.value()["spec"]["containers"][0]["image"].take()
    };
    assert!(cluster.pods().iter().all(|pod| image(pod) == "image:1"));
}

#[test]
fn daemon_set_surge_keeps_pods_available() {
    let mut cluster = TestCluster::new(vec![
        Box::new(DaemonSetController::default()),
        Box::new(Scheduler::default()),
    ]);
    for name in ["a", "b"] {
        node(&mut cluster, name, json!([]));
    }
    let rolling = json!({ "maxSurge": 1, "maxUnavailable": 0 });
    let spec = json!({
        "updateStrategy": { "type": "RollingUpdate", "rollingUpdate": rolling },
        "selector": { "matchLabels": { "app": "a" } }, "template": template(0),
    });
    let set = json!({ "metadata": { "name": "s" }, "spec": spec });
    let key = cluster.create(daemon_sets(), "default", set);
    converge(&mut cluster);
    cluster.edit(daemon_sets(), &key, |set| set["spec"]["template"] = template(1));
    for _ in 0..20 {
        cluster.run_until_idle();
        assert!(super::ready(&cluster) >= 2 && super::active(&cluster).len() <= 3);
        let is_pending =
            |pod: &std::sync::Arc<crate::object::Object>| pod.is_terminating || !pod.pod().is_ready;
        let Some(pod) = cluster.pods().into_iter().find(is_pending) else { break };
        if pod.is_terminating {
            cluster.force_delete_pod(&pod.key)
        } else {
            super::run_pod(&mut cluster, &pod, true)
        }
    }
    let images: Vec<Value> = cluster
        .pods()
        .iter()
        .map(|pod| pod.value()["spec"]["containers"][0]["image"].take())
        .collect();
    assert_eq!(images, ["image:1", "image:1"]);
}

#[test]
fn daemon_set_waits_briefly_for_the_removal_of_an_ended_pod() {
    let mut cluster = TestCluster::new(vec![
        Box::new(DaemonSetController::default()),
        Box::new(Scheduler::default()),
    ]);
    node(&mut cluster, "a", json!([]));
    let spec = json!({ "selector": { "matchLabels": { "app": "a" } }, "template": template(0) });
    let set = json!({ "metadata": { "name": "s" }, "spec": spec });
    let key = cluster.create(daemon_sets(), "default", set);
    for (image, is_removed) in [(1, true), (2, false)] {
        converge(&mut cluster);
        let old = cluster.pods().remove(0).key.clone();
        cluster.edit(daemon_sets(), &key, |set| set["spec"]["template"] = template(image));
        cluster.run_until_idle();
        cluster.finish_pod(&old, "Succeeded");
        cluster.run_until_idle();
        assert_eq!((cluster.pods().len(), super::active(&cluster).len()), (1, 0));
        if is_removed {
            cluster.force_delete_pod(&old);
        } else {
            cluster.advance(std::time::Duration::from_secs(10));
        }
        cluster.run_until_idle();
        assert_eq!(super::active(&cluster).len(), 1);
    }
}

#[test]
fn exposes_field_selector_aliases() {
    let mut cluster = TestCluster::new(Vec::new());
    let successful_field = |cluster: &mut TestCluster, status: Value| {
        let job = cluster.create(
            jobs(),
            "default",
            json!({ "metadata": { "generateName": "j" }, "spec": {}, "status": status }),
        );
        cluster.snapshot.get(jobs(), &job).unwrap().field("status.successful").map(str::to_owned)
    };
    assert_eq!(successful_field(&mut cluster, json!({})).as_deref(), Some("0"));
}

#[test]
fn aggregates_cluster_roles() {
    let mut cluster = TestCluster::new(vec![Box::new(RoleAggregationController)]);
    let roles = kind("rbac.authorization.k8s.io/v1", "ClusterRole");
    let rule = |name: &str| json!({ "verbs": ["get"], "apiGroups": [""], "resources": [name] });
    let selector = json!({ "matchLabels": { "to": "all" } });
    let aggregate = cluster.create(roles, "", json!({
        "metadata": { "name": "all" }, "aggregationRule": { "clusterRoleSelectors": [selector] }, "rules": [rule("old")],
    }));
    for (name, target) in [("a", "all"), ("b", "none"), ("c", "all")] {
        let meta = json!({ "name": name, "labels": { "to": target } });
        cluster.create(roles, "", json!({ "metadata": meta, "rules": [rule(name)] }));
    }
    cluster.run_until_idle();
    let found = cluster.snapshot.get(roles, &aggregate).unwrap().value()["rules"].take();
    assert_eq!(found, json!([rule("a"), rule("c")]));
}

#[test]
fn role_is_read_once_however_many_selectors_match_it() {
    assert_flat(|selectors| {
        let mut cluster = TestCluster::new(vec![Box::new(RoleAggregationController)]);
        let roles = kind("rbac.authorization.k8s.io/v1", "ClusterRole");
        let rule = json!({ "clusterRoleSelectors": vec![json!({}); selectors] });
        let role = json!({ "metadata": { "name": "all" }, "aggregationRule": rule });
        [cost(&mut cluster, |cluster| drop(cluster.create(roles, "", role)))]
    });
}

#[test]
fn mirrors_manual_endpoints() {
    let mut cluster = TestCluster::new(vec![Box::new(MirroringController)]);
    let key = cluster.create(endpoints(), "default", json!({ "metadata": { "name": "db" }, "subsets": [{
        "addresses": [{ "ip": "192.0.2.1" }], "notReadyAddresses": [{ "ip": "192.0.2.2" }], "ports": [{ "port": 5432 }],
    }] }));
    let slices = |cluster: &mut TestCluster| -> Vec<Value> {
        cluster.run_until_idle();
        cluster.snapshot.all(endpoint_slices()).map(|slice| slice.value()).collect()
    };
    assert_eq!(slices(&mut cluster).len(), 0, "the Service does not exist yet");
    cluster.create(services(), "default", json!({ "metadata": { "name": "db" }, "spec": {} }));
    let found = slices(&mut cluster);
    assert_eq!(found[0]["metadata"]["labels"]["kubernetes.io/service-name"], "db");
    assert_eq!(found[0]["ports"][0]["port"], 5432);
    let ready: Vec<_> =
        items(&found[0], "endpoints").map(|entry| &entry["conditions"]["ready"]).collect();
    assert_eq!(ready, [true, false]);
    cluster.edit(endpoints(), &key, |entry| entry["subsets"] = json!([]));
    assert_eq!(slices(&mut cluster).len(), 0);
}

//! Tests for deletion: orphans, finalizers and shared ownership.

use std::time::Duration;

use serde_json::{Value, json};

use super::{
    super::{
        cleanup::PodGcController, endpoints::EndpointsController,
        garbage_collector::GarbageCollector, job::JobController,
        stateful_set::StatefulSetController, volume_binder::VolumeBinder,
        volume_protection::VolumeProtectionController,
    },
    Key, TestCluster, converge, delete_first, node, template,
};
use crate::{
    object::{PV_PROTECTION_FINALIZER, PVC_PROTECTION_FINALIZER},
    resources::{
        claims, config_maps, controller_revisions, endpoints, jobs, nodes, pods, services,
        stateful_sets, volumes,
    },
};

/// Orphaning and recreating a StatefulSet is the usual way to change its immutable fields.
#[test]
fn recreated_stateful_set_adopts_orphans() {
    let mut cluster =
        TestCluster::new(vec![Box::new(StatefulSetController), Box::new(GarbageCollector)]);
    let set = |replicas: i64| {
        json!({ "metadata": { "name": "s" }, "spec": {
            "replicas": replicas, "selector": { "matchLabels": { "app": "a" } }, "template": template(0),
        } })
    };
    cluster.create(stateful_sets(), "default", set(2));
    converge(&mut cluster);
    let uids = |cluster: &TestCluster| -> Vec<String> {
        cluster.pods().iter().map(|pod| pod.uid.to_string()).collect()
    };
    let before = uids(&cluster);
    delete_first(&mut cluster, stateful_sets(), "Orphan");
    cluster.run_until_idle();
    assert!(cluster.pods().iter().all(|pod| pod.controller().is_none()));
    // This pod matches the selector but not the naming scheme.
    let other = json!({ "metadata": { "name": "other", "labels": { "app": "a" } }, "spec": { "containers": [] } });
    let other = cluster.create(pods(), "default", other);
    let key = cluster.create(stateful_sets(), "default", set(3));
    converge(&mut cluster);
    let new = cluster.snapshot.get(stateful_sets(), &key).unwrap().uid.clone();
    let all_pods = cluster.pods();
    let is_adopted = |uid: &str| {
        let pod = all_pods.iter().find(|pod| *pod.uid == *uid).unwrap();
        pod.controller().is_some_and(|owner| owner.uid == new)
    };
    assert!(before.iter().all(|uid| is_adopted(uid)), "existing pods are adopted");
    assert_eq!(all_pods.len(), 4, "a third replica was created");
    assert!(cluster.snapshot.get(pods(), &other).unwrap().controller().is_none());
    assert_eq!(cluster.snapshot.all(controller_revisions()).count(), 1);
}

#[test]
fn object_survives_until_last_owner_is_deleted() {
    for policy in ["Foreground", "Background"] {
        let mut cluster = TestCluster::new(vec![Box::new(GarbageCollector)]);
        let owners: Vec<Value> = ["a", "b"]
            .map(|name| {
                let key = cluster.create(services(), "default", json!({ "metadata": { "name": name }, "spec": {} }));
                let uid = cluster.snapshot.get(services(), &key).unwrap().uid.to_string();
                json!({ "apiVersion": "v1", "kind": "Service", "name": name, "uid": uid, "blockOwnerDeletion": true })
            })
            .into();
        let meta = json!({ "name": "shared", "ownerReferences": owners });
        let shared = cluster.create(config_maps(), "default", json!({ "metadata": meta }));
        delete_first(&mut cluster, services(), policy);
        cluster.run_until_idle();
        assert_eq!(cluster.snapshot.all(services()).count(), 1, "{policy}");
        assert!(
            cluster
                .snapshot
                .get(config_maps(), &shared)
                .is_some_and(|object| !object.is_terminating)
        );
        delete_first(&mut cluster, services(), policy);
        cluster.run_until_idle();
        assert_eq!(cluster.snapshot.all(services()).count(), 0, "{policy}");
        assert!(
            cluster.snapshot.get(config_maps(), &shared).is_none(),
            "{policy}: no owner remains"
        );
    }
}

#[test]
fn dependent_that_gains_an_owner_during_collection_survives() {
    let mut cluster = TestCluster::new(vec![Box::new(GarbageCollector)]);
    let key = cluster.create(services(), "default", json!({ "metadata": { "name": "s" } }));
    let uid = cluster.snapshot.get(services(), &key).unwrap().uid.clone();
    let owners =
        |uid: &str| json!([{ "apiVersion": "v1", "kind": "Service", "name": "s", "uid": uid }]);
    let metadata = json!({ "name": "d", "ownerReferences": owners("deleted") });
    let key = cluster.create(config_maps(), "default", json!({ "metadata": metadata }));
    let (_, mut plan) = cluster.reconcile_next(0).unwrap();
    cluster.edit(config_maps(), &key, |map| map["metadata"]["ownerReferences"] = owners(&uid));
    assert!(cluster.write(plan.writes.remove(0)).is_err());
    cluster.run_until_idle();
    assert!(cluster.snapshot.get(config_maps(), &key).is_some());
}

#[test]
fn pod_gc_converges_on_pod_with_finalizer() {
    let mut cluster = TestCluster::new(vec![Box::new(PodGcController)]);
    node(&mut cluster, "a", json!([]));
    let meta = json!({ "name": "p", "finalizers": ["example.com/mine"] });
    let pod = json!({ "metadata": meta, "spec": { "nodeName": "a", "containers": [] } });
    let key = cluster.create(pods(), "default", pod);
    cluster.run_until_idle();
    cluster.advance(Duration::from_secs(60));
    delete_first(&mut cluster, nodes(), "Background");
    // Panics if the controller keeps writing.
    cluster.run_until_idle();
    assert!(cluster.snapshot.get(pods(), &key).unwrap().is_terminating);
    cluster.edit(pods(), &key, |pod| pod["metadata"]["finalizers"] = json!([]));
    assert!(cluster.pods().is_empty());
}

#[test]
fn endpoints_can_precede_service() {
    let mut cluster = TestCluster::new(vec![Box::new(EndpointsController)]);
    let manual = json!({ "metadata": { "name": "db" }, "subsets": [{ "addresses": [{ "ip": "192.0.2.1" }] }] });
    let key = cluster.create(endpoints(), "default", manual);
    cluster.restart();
    cluster.run_until_idle();
    assert!(cluster.snapshot.get(endpoints(), &key).is_some());
    cluster.create(services(), "default", json!({ "metadata": { "name": "db" }, "spec": {} }));
    cluster.run_until_idle();
    let found = cluster.snapshot.get(endpoints(), &key).unwrap().value();
    assert_eq!(found["subsets"][0]["addresses"][0]["ip"], "192.0.2.1");
    delete_first(&mut cluster, services(), "Background");
    cluster.run_until_idle();
    assert!(cluster.snapshot.get(endpoints(), &key).is_none(), "deleted with the Service");
}

#[test]
fn deleting_job_removes_pod_finalizers() {
    for policy in ["Background", "Foreground", "Orphan"] {
        let mut cluster =
            TestCluster::new(vec![Box::new(JobController::default()), Box::new(GarbageCollector)]);
        let spec = json!({ "completions": 2, "parallelism": 2, "template": {
            "spec": { "restartPolicy": "Never", "containers": [{ "name": "c", "image": "i" }] },
        } });
        cluster.create(jobs(), "default", json!({ "metadata": { "name": "j" }, "spec": spec }));
        cluster.run_until_idle();
        let finished = cluster.pods()[0].key.clone();
        cluster.finish_pod(&finished, "Succeeded");
        delete_first(&mut cluster, jobs(), policy);
        cluster.run_until_idle();
        let remaining = cluster.pods();
        assert_eq!(remaining.len(), if policy == "Orphan" { 2 } else { 0 }, "{policy}");
        assert!(remaining.iter().all(|pod| pod.finalizers.is_empty()), "{policy}");
        assert!(cluster.snapshot.get(jobs(), &Key::new("default", "j")).is_none(), "{policy}");
    }
}

#[test]
fn protects_volumes_and_claims_in_use() {
    let mut cluster = TestCluster::new(vec![
        Box::new(VolumeProtectionController),
        Box::new(VolumeBinder::default()),
    ]);
    let with_finalizer =
        |name: &str, finalizer: &str| json!({ "name": name, "finalizers": [finalizer] });
    let reference = json!({ "namespace": "default", "name": "c" });
    let volume = json!({ "metadata": with_finalizer("v", PV_PROTECTION_FINALIZER), "spec": { "claimRef": reference } });
    cluster.create(volumes(), "", volume);
    let spec = json!({ "volumeName": "v" });
    cluster.create(
        claims(),
        "default",
        json!({ "metadata": with_finalizer("c", PVC_PROTECTION_FINALIZER), "spec": spec }),
    );
    let mounted = json!({ "name": "d", "persistentVolumeClaim": { "claimName": "c" } });
    let pod =
        json!({ "metadata": { "name": "p" }, "spec": { "containers": [], "volumes": [mounted] } });
    let pod = cluster.create(pods(), "default", pod);
    cluster.run_until_idle();
    for resource in [volumes(), claims()] {
        delete_first(&mut cluster, resource, "Background");
    }
    cluster.run_until_idle();
    let remaining = |cluster: &TestCluster| {
        [volumes(), claims()].map(|kind| cluster.snapshot.all(kind).count())
    };
    assert_eq!(remaining(&cluster), [1, 1]);
    // A pod created after the deletion does not block it.
    cluster.now.seconds += 10;
    let later = json!({ "metadata": { "name": "later" }, "spec": { "containers": [], "volumes": [mounted] } });
    cluster.create(pods(), "default", later);
    cluster.force_delete_pod(&pod);
    cluster.run_until_idle();
    assert_eq!(remaining(&cluster), [0, 0]);
}

#[test]
fn reserved_volume_is_deleted_immediately() {
    let mut cluster = TestCluster::new(vec![Box::new(VolumeProtectionController)]);
    let reference = json!({ "namespace": "default", "name": "c" });
    let meta = json!({ "name": "v", "finalizers": [PV_PROTECTION_FINALIZER] });
    cluster.create(volumes(), "", json!({ "metadata": meta, "spec": { "claimRef": reference } }));
    cluster.create(claims(), "default", json!({ "metadata": { "name": "c" }, "spec": {} }));
    delete_first(&mut cluster, volumes(), "Background");
    cluster.run_until_idle();
    assert_eq!(cluster.snapshot.all(volumes()).count(), 0);
}

#[test]
fn stateful_set_recreates_deleted_claim() {
    let mut cluster = TestCluster::new(vec![
        Box::new(StatefulSetController),
        Box::new(VolumeProtectionController),
    ]);
    let claim = json!({ "metadata": { "name": "data" }, "spec": {} });
    let set = json!({ "metadata": { "name": "web" }, "spec": {
        "replicas": 1, "selector": { "matchLabels": { "app": "a" } },
        "template": { "metadata": { "labels": { "app": "a" } }, "spec": { "containers": [] } },
        "volumeClaimTemplates": [claim],
    } });
    cluster.create(stateful_sets(), "default", set);
    cluster.run_until_idle();
    let key = Key::new("default", "data-web-0");
    cluster.edit(claims(), &key, |claim| {
        claim["metadata"]["finalizers"] = json!([PVC_PROTECTION_FINALIZER]);
    });
    let old = cluster.snapshot.get(claims(), &key).unwrap().uid.clone();
    delete_first(&mut cluster, claims(), "Background");
    cluster.run_until_idle();
    cluster.force_delete_pod(&Key::new("default", "web-0"));
    cluster.run_until_idle();
    cluster.advance(Duration::from_secs(2));
    cluster.run_until_idle();
    assert_ne!(cluster.snapshot.get(claims(), &key).unwrap().uid, old);
    assert_eq!(cluster.pods().len(), 1);
}

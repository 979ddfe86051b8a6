//! Tests for provisioning and volume-aware scheduling, with all controllers involved.

use serde_json::{Value, json};
use tripod_kube_api::{
    kinds::Resource,
    local_volume::{CLASS, DIRECTORY_ANNOTATION, NODE_LABEL},
    meta::text,
};

use super::{
    misc::drain_events,
    node, object_controllers,
    volumes::{claim, volume},
    workloads::get,
};
use crate::{
    object::{Key, PVC_PROTECTION_FINALIZER},
    resources::{claims, kind, nodes, pods, volumes},
    runtime::controller::Write,
    scheduler::Scheduler,
    settings::Settings,
    strategy::DeleteOptions,
    testing::TestCluster,
    volumes::{NO_PROVISIONER, SELECTED_NODE},
};

fn cluster_with(settings: Settings, node_names: &[&str]) -> TestCluster {
    let mut all = object_controllers(&settings, None);
    all.push(Box::new(Scheduler::default()));
    let mut cluster = TestCluster::new(all);
    for name in node_names {
        node(&mut cluster, name, json!([]));
    }
    cluster.run_until_idle();
    cluster
}

fn cluster(node_names: &[&str]) -> TestCluster {
    cluster_with(Settings::default(), node_names)
}

fn class(cluster: &mut TestCluster, name: &str, provisioner: &str) {
    let class = json!({ "metadata": { "name": name }, "provisioner": provisioner, "volumeBindingMode": "WaitForFirstConsumer" });
    cluster.create(kind("storage.k8s.io/v1", "StorageClass"), "", class);
}

fn pod_with(cluster: &mut TestCluster, name: &str, volumes: Value, labels: Value) -> Key {
    let container = json!({ "name": "c", "resources": { "requests": { "cpu": "1" } } });
    let spec = json!({ "containers": [container], "volumes": volumes });
    let pod = json!({ "metadata": { "name": name, "labels": labels }, "spec": spec });
    cluster.create(pods(), "default", pod)
}

fn mounts(claims: &[&str]) -> Value {
    let mount = |name| json!({ "name": name, "persistentVolumeClaim": { "claimName": name } });
    claims.iter().map(mount).collect()
}

fn pod(cluster: &mut TestCluster, name: &str, claims: &[&str]) -> Key {
    pod_with(cluster, name, mounts(claims), json!({}))
}

/// Runs the controllers, and returns a pod's node or else why it has none.
fn placement(cluster: &mut TestCluster, key: &Key) -> Result<String, String> {
    cluster.run_until_idle();
    let pod = get(cluster, pods(), key);
    match text(&pod, "spec.nodeName") {
        "" => Err(text(&pod["status"]["conditions"][0], "message").to_owned()),
        node => Ok(node.to_owned()),
    }
}

fn assert_pending(cluster: &mut TestCluster, key: &Key, reason: &str) {
    let message = placement(cluster, key).unwrap_err();
    assert!(message.contains(reason), "{message}");
}

fn delete(cluster: &mut TestCluster, resource: &Resource, key: &Key) {
    cluster.write(Write::delete(cluster.snapshot.get(resource, key).unwrap())).unwrap();
    cluster.run_until_idle();
}

fn volume_of(cluster: &TestCluster, claim: &Key) -> Key {
    Key::new("", text(&get(cluster, claims(), claim), "spec.volumeName"))
}

fn local_to(node: &str, class: &str) -> Value {
    let hostname = json!({ "key": "kubernetes.io/hostname", "operator": "In", "values": [node] });
    let required = json!({ "nodeSelectorTerms": [{ "matchExpressions": [hostname] }] });
    json!({ "storageClassName": class, "nodeAffinity": { "required": required } })
}

#[test]
fn volume_is_provisioned_for_its_first_pod_and_keeps_later_pods_on_that_node() {
    let mut cluster = cluster(&["a", "b", "c"]);
    let early = pod(&mut cluster, "first", &["data"]);
    assert_pending(&mut cluster, &early, "persistentvolumeclaim \"data\" not found");
    let unused = claim(&mut cluster, "unused", "1Gi", json!({}));
    assert!(drain_events(&mut cluster).contains("WaitForFirstConsumer"));
    assert_eq!(get(&cluster, claims(), &unused)["spec"]["storageClassName"], CLASS);
    assert_eq!(cluster.snapshot.count(volumes()), 0);

    let data = claim(&mut cluster, "data", "1Gi", json!({}));
    let home = placement(&mut cluster, &early).unwrap();
    let volume = get(&cluster, volumes(), &volume_of(&cluster, &data));
    assert_eq!(volume["metadata"]["labels"][NODE_LABEL], home);
    cluster.restart();
    let second = pod(&mut cluster, "second", &["data"]);
    assert_eq!(placement(&mut cluster, &second), Ok(home.clone()));

    delete(&mut cluster, nodes(), &Key::new("", &home));
    let third = pod(&mut cluster, "third", &["data"]);
    assert_pending(&mut cluster, &third, "2 node(s) didn't match PersistentVolume's node affinity");
    assert_pending(&mut cluster, &third, &format!("claim \"data\" is only on node {home:?}"));
    node(&mut cluster, &home, json!([]));
    assert_eq!(placement(&mut cluster, &third), Ok(home));
}

#[test]
fn default_class_takes_only_claims_that_it_can_serve_and_no_volume_matches() {
    let mut cluster = cluster(&["a", "b"]);
    volume(&mut cluster, "disk", "1Gi", json!({}), local_to("b", ""));
    for (name, spec, class, volume) in [
        ("static", json!({}), None, "disk"),
        ("dynamic", json!({}), Some(CLASS), ""),
        ("opted-out", json!({ "storageClassName": "" }), Some(""), ""),
        ("block", json!({ "volumeMode": "Block" }), None, ""),
    ] {
        let key = claim(&mut cluster, name, "1Gi", spec);
        cluster.run_until_idle();
        let spec = get(&cluster, claims(), &key)["spec"].take();
        let actual = (spec["storageClassName"].as_str(), text(&spec, "volumeName"));
        assert_eq!(actual, (class, volume), "{name}");
    }
    let user = pod(&mut cluster, "user", &["static"]);
    assert_eq!(placement(&mut cluster, &user).as_deref(), Ok("b"));
    let waiting = pod(&mut cluster, "waiting", &["opted-out"]);
    assert_pending(&mut cluster, &waiting, "unbound immediate PersistentVolumeClaims");
    claim(&mut cluster, "raw", "1Gi", json!({ "volumeMode": "Block", "storageClassName": CLASS }));
    let raw = pod(&mut cluster, "raw", &["raw"]);
    assert_pending(&mut cluster, &raw, "does not support volumeMode Block");

    let settings = Settings { has_default_storage_class: false, ..Settings::default() };
    let snapshot = cluster_with(settings, &[]).snapshot;
    assert_eq!(snapshot.count(kind("storage.k8s.io/v1", "StorageClass")), 0);
}

#[test]
fn pods_that_share_new_claims_go_to_one_node() {
    let group = json!({ "scheduling.x-k8s.io/pod-group": "g", "pod-group.scheduling.sigs.k8s.io/min-available": "3" });
    for labels in [json!({}), group] {
        let mut cluster = cluster(&["a", "b", "c"]);
        for name in ["x", "y"] {
            claim(&mut cluster, name, "1Gi", json!({}));
        }
        let keys = ["p", "q", "r"]
            .map(|name| pod_with(&mut cluster, name, mounts(&["x", "y"]), labels.clone()));
        assert!(!drain_events(&mut cluster).contains("FailedScheduling"));
        let nodes = keys.map(|key| placement(&mut cluster, &key).unwrap());
        assert!(nodes.iter().all(|node| *node == nodes[0]), "{nodes:?}");
    }
}

#[test]
fn scheduler_binds_existing_volumes_on_a_node_that_has_enough() {
    let mut cluster = cluster(&["a", "b"]);
    class(&mut cluster, "disks", NO_PROVISIONER);
    for (name, size, node) in [("a1", "9Gi", "a"), ("b1", "1Gi", "b"), ("b2", "5Gi", "b")] {
        volume(&mut cluster, name, size, json!({}), local_to(node, "disks"));
    }
    let [small, large, ..] =
        [("small", "1Gi"), ("large", "4Gi"), ("x", "1Gi"), ("y", "1Gi")].map(|(name, size)| {
            claim(&mut cluster, name, size, json!({ "storageClassName": "disks" }))
        });
    cluster.run_until_idle();
    assert_eq!(get(&cluster, claims(), &small)["status"]["phase"], "Pending");
    let both = pod(&mut cluster, "both", &["small", "large"]);
    let [x, y] = ["x", "y"].map(|name| pod(&mut cluster, name, &[name]));
    assert!(!drain_events(&mut cluster).contains("failed to bind"), "choices must not collide");
    assert_eq!(placement(&mut cluster, &both).as_deref(), Ok("b"));
    assert_eq!([small, large].map(|key| volume_of(&cluster, &key).to_string()), ["b1", "b2"]);
    assert_eq!(placement(&mut cluster, &x).as_deref(), Ok("a"));
    assert_pending(&mut cluster, &y, "2 node(s) didn't find available persistent volumes to bind");
    volume(&mut cluster, "b3", "1Gi", json!({}), local_to("b", "disks"));
    assert_eq!(placement(&mut cluster, &y).as_deref(), Ok("b"));
}

#[test]
fn pod_waits_for_an_external_provisioner() {
    let mut cluster = cluster(&["a"]);
    class(&mut cluster, "other", "example.com/disk");
    let data = claim(&mut cluster, "data", "1Gi", json!({ "storageClassName": "other" }));
    let user = pod(&mut cluster, "user", &["data"]);
    assert!(placement(&mut cluster, &user).is_err());
    let metadata = get(&cluster, claims(), &data)["metadata"].take();
    assert_eq!(metadata["annotations"][SELECTED_NODE], "a");
    assert_eq!(
        metadata["annotations"]["volume.kubernetes.io/storage-provisioner"],
        "example.com/disk"
    );
    cluster.advance(std::time::Duration::from_secs(60));
    assert!(drain_events(&mut cluster).contains("was not bound in time"));
    let mut spec = local_to("a", "other");
    spec["claimRef"] = json!({ "namespace": "default", "name": "data", "uid": metadata["uid"] });
    volume(&mut cluster, "external", "1Gi", json!({}), spec);
    assert_eq!(placement(&mut cluster, &user).as_deref(), Ok("a"));
}

#[test]
fn read_write_once_pod_admits_one_pod_at_a_time() {
    let mut cluster = cluster(&["a"]);
    let data = claim(&mut cluster, "data", "1Gi", json!({}));
    cluster.edit(claims(), &data, |it| it["spec"]["accessModes"] = json!(["ReadWriteOncePod"]));
    let [first, second] = ["first", "second"].map(|name| pod(&mut cluster, name, &["data"]));
    assert!(placement(&mut cluster, &first).is_ok());
    assert_pending(&mut cluster, &second, "ReadWriteOncePod");
    cluster.force_delete_pod(&first);
    assert!(placement(&mut cluster, &second).is_ok());
}

#[test]
fn reclaim_policy_decides_about_a_released_volume() {
    for (policy, has_data, expected) in [
        ("Delete", true, Some(("Released", true))),
        ("Delete", false, None),
        ("Retain", true, Some(("Released", false))),
        ("Recycle", true, Some(("Failed", false))),
    ] {
        let mut cluster = cluster(&["a"]);
        let data = claim(&mut cluster, "data", "1Gi", json!({}));
        let user = pod(&mut cluster, "user", &["data"]);
        cluster.run_until_idle();
        let key = volume_of(&cluster, &data);
        cluster.edit(volumes(), &key, |volume| {
            volume["spec"]["persistentVolumeReclaimPolicy"] = policy.into();
            if has_data {
                volume["metadata"]["annotations"][DIRECTORY_ANNOTATION] = "/data".into();
            }
        });
        cluster.force_delete_pod(&user);
        delete(&mut cluster, claims(), &data);
        let volume =
            cluster.snapshot.get(volumes(), &key).map(|it| (it.value(), it.is_terminating));
        let actual =
            volume.as_ref().map(|(it, is_deleted)| (text(it, "status.phase"), *is_deleted));
        assert_eq!(actual, expected, "{policy}");
        // Nobody is left to delete the data.
        delete(&mut cluster, nodes(), &Key::new("", "a"));
        assert_eq!(cluster.snapshot.count(volumes()), usize::from(policy != "Delete"), "{policy}");
    }
}

#[test]
fn ephemeral_claim_ends_with_its_pod_and_is_never_a_foreign_one() {
    let mut cluster = cluster(&["a"]);
    let spec = json!({ "accessModes": ["ReadWriteOnce"], "resources": { "requests": { "storage": "1Gi" } } });
    let scratch =
        json!([{ "name": "v", "ephemeral": { "volumeClaimTemplate": { "spec": spec } } }]);
    let foreign = claim(&mut cluster, "p-v", "1Gi", json!({}));
    let user = pod_with(&mut cluster, "p", scratch, json!({}));
    assert_pending(&mut cluster, &user, "was not created for pod");
    cluster.edit(claims(), &foreign, |claim| claim["metadata"]["finalizers"] = json!([]));
    delete(&mut cluster, claims(), &foreign);
    assert!(placement(&mut cluster, &user).is_ok());
    let finalizers = json!([PVC_PROTECTION_FINALIZER]);
    cluster.edit(claims(), &foreign, |claim| claim["metadata"]["finalizers"] = finalizers);
    let options = DeleteOptions { grace_s: Some(0), propagation: Some("Foreground".to_owned()) };
    let write = Write::delete_with(cluster.snapshot.get(pods(), &user).unwrap(), options);
    cluster.write(write).unwrap();
    cluster.run_until_idle();
    assert_eq!([pods(), claims(), volumes()].map(|it| cluster.snapshot.count(it)), [0; 3]);
}

#[test]
fn volume_of_a_simulated_node_moves_to_the_first_real_node() {
    let mut cluster = cluster(&["simulated-a"]);
    let data = claim(&mut cluster, "data", "1Gi", json!({}));
    let simulated = pod(&mut cluster, "simulated", &["data"]);
    assert!(placement(&mut cluster, &simulated).is_ok());
    cluster.force_delete_pod(&simulated);
    delete(&mut cluster, nodes(), &Key::new("", "simulated-a"));
    node(&mut cluster, "a", json!([]));
    let real = pod(&mut cluster, "real", &["data"]);
    assert_eq!(placement(&mut cluster, &real).as_deref(), Ok("a"));
    let volume = get(&cluster, volumes(), &volume_of(&cluster, &data));
    assert_eq!(volume["metadata"]["labels"][NODE_LABEL], "a");
}

#[test]
fn work_per_claim_does_not_grow_with_other_claims() {
    let cost = |others: usize| {
        let mut cluster = cluster(&["a"]);
        for name in (0..others).map(|index| format!("other{index}")) {
            claim(&mut cluster, &name, "1Gi", json!({}));
            pod(&mut cluster, &format!("{name}-waits"), &["missing"]);
            let bound = json!({ "storageClassName": "" });
            volume(&mut cluster, &name, "1Gi", json!({}), bound.clone());
            claim(&mut cluster, &format!("{name}-bound"), "1Gi", bound);
            cluster.run_until_idle();
        }
        let before = cluster.work();
        claim(&mut cluster, "data", "1Gi", json!({}));
        let user = pod(&mut cluster, "user", &["data"]);
        assert!(placement(&mut cluster, &user).is_ok());
        cluster.work() - before
    };
    assert_eq!(cost(3), cost(30));
}

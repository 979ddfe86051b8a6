//! Tests for the volume binder.

use serde_json::{Value, json};
use tripod_kube_api::meta::text;

use super::{super::volume_binder::VolumeBinder, misc::drain_events, workloads::get};
use crate::{
    object::Key,
    resources::{claims, volumes},
    runtime::controller::Write,
    testing::TestCluster,
};

pub(super) fn volume(
    cluster: &mut TestCluster,
    name: &str,
    size: &str,
    labels: Value,
    mut spec: Value,
) -> Key {
    spec["capacity"] = json!({ "storage": size });
    spec["accessModes"] = json!(["ReadWriteOnce"]);
    cluster.create(
        volumes(),
        "",
        json!({ "metadata": { "name": name, "labels": labels }, "spec": spec }),
    )
}

pub(super) fn claim(cluster: &mut TestCluster, name: &str, size: &str, mut spec: Value) -> Key {
    spec["resources"] = json!({ "requests": { "storage": size } });
    spec["accessModes"] = json!(["ReadWriteOnce"]);
    let metadata = json!({ "name": name, "finalizers": [crate::object::PVC_PROTECTION_FINALIZER] });
    cluster.create(claims(), "default", json!({ "metadata": metadata, "spec": spec }))
}

/// Runs the binder and returns a claim's phase and volume.
fn binding(cluster: &mut TestCluster, key: &Key) -> [String; 2] {
    cluster.run_until_idle();
    let claim = get(cluster, claims(), key);
    ["status.phase", "spec.volumeName"].map(|path| text(&claim, path).to_owned())
}

fn binder() -> TestCluster {
    TestCluster::new(vec![Box::new(VolumeBinder::default())])
}

#[test]
fn claim_gets_its_reservation_or_the_smallest_match() {
    let mut cluster = binder();
    let reservation = json!({ "claimRef": { "namespace": "default", "name": "reserved" } });
    for (name, size, spec) in [
        ("a", "9Gi", json!({})),
        ("b", "3Gi", json!({})),
        ("c", "1Gi", json!({})),
        ("d", "2Gi", json!({ "storageClassName": "fast" })),
        ("e", "2Gi", json!({ "volumeMode": "Block" })),
        ("f", "20Gi", reservation),
    ] {
        volume(&mut cluster, name, size, json!({}), spec);
    }
    for (name, spec, expected) in [
        ("reserved", json!({}), ["Bound", "f"]),
        ("too-large", json!({ "volumeName": "c" }), ["Pending", "c"]),
        ("first", json!({}), ["Bound", "b"]),
        ("second", json!({}), ["Bound", "a"]),
        ("third", json!({}), ["Pending", ""]),
    ] {
        let key = claim(&mut cluster, name, "2Gi", spec);
        assert_eq!(binding(&mut cluster, &key), expected, "{name}");
    }
    cluster.restart();
    cluster.run_until_idle();
    volume(&mut cluster, "g", "2Gi", json!({}), json!({}));
    assert_eq!(binding(&mut cluster, &Key::new("default", "third")), ["Bound", "g"]);
}

#[test]
fn concurrent_claims_pick_different_volumes() {
    let mut cluster = binder();
    for name in ["a", "b", "c"] {
        volume(&mut cluster, name, "1Gi", json!({}), json!({}));
    }
    cluster.run_until_idle();
    for name in ["x", "y", "z"] {
        claim(&mut cluster, name, "1Gi", json!({}));
    }
    let plans = [0, 1, 2].map(|choice| cluster.reconcile_next(choice).unwrap().1);
    let writes: Vec<_> = plans.into_iter().flat_map(|plan| plan.writes).collect();
    assert_eq!(writes.len(), 3);
    writes.into_iter().for_each(|write| cluster.write(write).unwrap());
}

#[test]
fn released_volume_is_not_given_to_a_new_claim_with_the_same_name() {
    let mut cluster = binder();
    let volume = volume(&mut cluster, "v", "1Gi", json!({}), json!({}));
    let key = claim(&mut cluster, "c", "1Gi", json!({}));
    assert_eq!(binding(&mut cluster, &key), ["Bound", "v"]);
    cluster.edit(claims(), &key, |claim| claim["metadata"]["finalizers"] = json!([]));
    cluster.write(Write::delete(cluster.snapshot.get(claims(), &key).unwrap())).unwrap();
    claim(&mut cluster, "c", "1Gi", json!({}));
    assert_eq!(binding(&mut cluster, &key), ["Pending", ""]);
    assert_eq!(get(&cluster, volumes(), &volume)["status"]["phase"], "Released");

    cluster.edit(volumes(), &volume, |volume| volume["spec"]["claimRef"] = Value::Null);
    assert_eq!(binding(&mut cluster, &key), ["Bound", "v"]);
    cluster.edit(volumes(), &volume, |volume| volume["metadata"]["finalizers"] = json!([]));
    cluster.write(Write::delete(cluster.snapshot.get(volumes(), &volume).unwrap())).unwrap();
    assert!(drain_events(&mut cluster).contains("ClaimLost"));
    assert_eq!(binding(&mut cluster, &key), ["Lost", "v"]);
}

//! Tests that replicas are spread over centers unless their pods ask for something else.

use serde_json::{Value, json};

use super::{
    super::replica_set::ReplicaSetController, Key, Scheduler, TestCluster, active, converge, node,
    template,
};
use crate::{
    object::ZONE_LABEL,
    resources::{nodes, pods, replica_sets},
};

/// Runs a ReplicaSet on centers `a` (one nearly full node), `b` (one idle node) and `c` (four).
fn deploy(replicas: usize, affinity: &Value) -> TestCluster {
    let controller = ReplicaSetController::for_replica_sets();
    let mut cluster = TestCluster::new(vec![Box::new(controller), Box::new(Scheduler::default())]);
    for name in ["a1", "b1", "c1", "c2", "c3", "c4"] {
        let key = node(&mut cluster, name, json!([]));
        cluster
            .edit(nodes(), &key, |node| node["metadata"]["labels"][ZONE_LABEL] = name[..1].into());
    }
    let hog = json!({ "name": "c", "resources": { "requests": { "cpu": "3900m" } } });
    let spec = json!({ "nodeName": "a1", "containers": [hog] });
    cluster.create(pods(), "default", json!({ "metadata": { "name": "hog" }, "spec": spec }));
    let mut template = template(0);
    template["spec"]["affinity"] = affinity.clone();
    let selector = json!({ "matchLabels": { "app": "a" } });
    let spec = json!({ "replicas": replicas, "selector": selector, "template": template });
    cluster.create(replica_sets(), "default", json!({ "metadata": { "name": "r" }, "spec": spec }));
    converge(&mut cluster);
    cluster
}

fn replicas_per_center(cluster: &TestCluster) -> [usize; 3] {
    let mut replicas = active(cluster);
    replicas.retain(|pod| pod.controller().is_some());
    ['a', 'b', 'c']
        .map(|center| replicas.iter().filter(|pod| pod.pod().node.starts_with(center)).count())
}

#[test]
fn replicas_stay_spread_over_centers_when_scaled() {
    let mut cluster = deploy(3, &json!({}));
    assert_eq!(replicas_per_center(&cluster), [1, 1, 1]);
    for per_center in [4, 2, 1] {
        cluster.edit(replica_sets(), &Key::new("default", "r"), |set| {
            set["spec"]["replicas"] = (3 * per_center).into();
        });
        converge(&mut cluster);
        assert_eq!(replicas_per_center(&cluster), [per_center; 3]);
    }
}

#[test]
fn preferred_affinity_overrides_default_spreading() {
    let in_c = json!({ "key": ZONE_LABEL, "operator": "In", "values": ["c"] });
    let term = json!({ "weight": 100, "preference": { "matchExpressions": [in_c] } });
    let preferred = json!({ "preferredDuringSchedulingIgnoredDuringExecution": [term] });
    assert_eq!(replicas_per_center(&deploy(3, &json!({ "nodeAffinity": preferred }))), [0, 0, 3]);
}

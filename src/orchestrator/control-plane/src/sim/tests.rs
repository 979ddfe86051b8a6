//! Lifecycle tests for pods on simulated nodes.

use std::time::Duration;

use serde_json::{Value, json};
use tripod_kube_api::meta::{condition, items, set_condition, text};

use super::{NodeSimulator, SimulatedNode};
use crate::{
    object::Key,
    resources::{namespaces, nodes, pods},
    runtime::controller::Write,
    strategy::Subresource,
    testing::TestCluster,
};

fn new_cluster() -> TestCluster {
    let node = SimulatedNode { name: "a".into(), site: "s".into(), center: "c".into() };
    let mut cluster = TestCluster::new(vec![Box::new(NodeSimulator::new([node], true))]);
    cluster.create(namespaces(), "", json!({ "metadata": { "name": "default" } }));
    cluster.run_until_idle();
    cluster
}

fn create_pod(cluster: &mut TestCluster, mut spec: Value) -> Key {
    spec["nodeName"] = "simulated-a".into();
    let pod = json!({ "metadata": { "generateName": "p" }, "spec": spec });
    cluster.create(pods(), "default", pod)
}

/// Advances time in one-second steps.
fn advance(cluster: &mut TestCluster, seconds: u64) {
    for _ in 0..seconds {
        cluster.advance(Duration::from_secs(1));
        cluster.run_until_idle();
    }
}

fn pod(cluster: &TestCluster, key: &Key) -> Value {
    cluster.snapshot.get(pods(), key).unwrap().value()
}

#[test]
fn pod_phase_follows_command() {
    let cases = [
        ("Never", json!(["echo", "hi"]), "Succeeded", 0),
        ("Never", json!(["sh", "-c", "exit 7"]), "Failed", 0),
        ("Never", json!(["sleep", "infinity"]), "Running", 0),
        ("Never", json!(["sleep", "60"]), "Running", 0),
        // Restarts immediately, then after 10 and 20 seconds.
        ("OnFailure", json!(["false"]), "Running", 2),
        ("Always", json!(["echo", "hi"]), "Running", 0),
    ];
    for (policy, args, phase, restarts) in cases {
        let mut cluster = new_cluster();
        let container = json!({ "name": "c", "image": "busybox", "args": args });
        let key =
            create_pod(&mut cluster, json!({ "restartPolicy": policy, "containers": [container] }));
        advance(&mut cluster, 25);
        let status = pod(&cluster, &key)["status"].take();
        let actual = (text(&status, "phase"), &status["containerStatuses"][0]["restartCount"]);
        assert_eq!(actual, (phase, &json!(restarts)), "{policy} {args}: {status}");
    }
}

#[test]
fn runs_init_containers_and_sidecars() {
    let mut cluster = new_cluster();
    let key = create_pod(
        &mut cluster,
        json!({
            "hostNetwork": true, "readinessGates": [{ "conditionType": "example.com/open" }],
            "initContainers": [
                { "name": "first", "image": "i", "command": ["sleep", "9"] },
                { "name": "sidecar", "image": "i", "restartPolicy": "Always" },
            ],
            "containers": [{ "name": "c", "image": "i" }],
        }),
    );
    advance(&mut cluster, 5);
    let early = pod(&cluster, &key);
    let missing = condition(&early, "Initialized").unwrap();
    assert_eq!(missing["message"], "containers with incomplete status: [first sidecar]");
    assert_eq!(
        (text(&early, "status.phase"), text(&early, "status.podIP")),
        ("Pending", text(&early, "status.hostIP"))
    );
    advance(&mut cluster, 10);
    let mut late = pod(&cluster, &key);
    let ready: Vec<bool> = items(&late, "status.initContainerStatuses")
        .chain(items(&late, "status.containerStatuses"))
        .map(|status| status["ready"] == true)
        .collect();
    assert_eq!(ready, [true, true, true]);
    let gated = condition(&late, "Ready").unwrap();
    assert_eq!(
        gated["message"],
        "corresponding condition of pod readiness gate \"example.com/open\" does not exist."
    );
    set_condition(&mut late, json!({ "type": "example.com/open", "status": "True" }));
    cluster
        .write(Write::Update {
            resource: pods().clone(),
            subresource: Subresource::Status,
            object: late,
        })
        .unwrap();
    cluster.run_until_idle();
    assert!(cluster.snapshot.get(pods(), &key).unwrap().pod().is_ready);
}

#[test]
fn real_node_replaces_simulated_nodes() {
    let node = SimulatedNode { name: "a".into(), site: "s".into(), center: "c".into() };
    let simulated = NodeSimulator::new([node], false);
    let mut cluster = TestCluster::new(vec![
        Box::new(simulated),
        Box::new(crate::scheduler::Scheduler::default()),
    ]);
    cluster.create(namespaces(), "", json!({ "metadata": { "name": "default" } }));
    let spec = json!({ "containers": [{ "name": "c", "image": "i" }] });
    let key =
        cluster.create(pods(), "default", json!({ "metadata": { "name": "p" }, "spec": spec }));
    // Finished pods and daemon pods do not block removal of the node.
    let done = json!({ "nodeName": "simulated-a", "restartPolicy": "Never", "containers": spec["containers"] });
    let done =
        cluster.create(pods(), "default", json!({ "metadata": { "name": "done" }, "spec": done }));
    cluster.edit(pods(), &done, |pod| pod["status"]["phase"] = "Succeeded".into());
    let owner = json!({ "apiVersion": "apps/v1", "kind": "DaemonSet", "name": "d", "uid": "u", "controller": true });
    let daemon_spec = json!({ "nodeName": "simulated-a", "containers": spec["containers"] });
    let metadata = json!({ "name": "of-node", "ownerReferences": [owner] });
    cluster.create(pods(), "default", json!({ "metadata": metadata, "spec": daemon_spec }));
    advance(&mut cluster, 4);
    assert_eq!(pod(&cluster, &key)["spec"]["nodeName"], "simulated-a");
    let real = cluster.create(
        nodes(),
        "",
        json!({
            "metadata": { "name": "real" },
            "status": {
                "allocatable": { "cpu": "1", "memory": "1Gi" },
                "conditions": [{ "type": "Ready", "status": "True" }],
            },
        }),
    );
    advance(&mut cluster, 4);
    assert_eq!(pod(&cluster, &key)["spec"]["nodeName"], "real");
    let names = |cluster: &TestCluster| -> Vec<String> {
        cluster.snapshot.all(nodes()).map(|node| node.key.name.to_string()).collect()
    };
    assert_eq!(names(&cluster), ["real"]);
    // Simulated nodes do not return while the real node is not ready.
    cluster.edit(nodes(), &real, |node| node["status"]["conditions"][0]["status"] = "False".into());
    advance(&mut cluster, 4);
    assert_eq!(names(&cluster), ["real"]);
}

//! Pods on a simulated node, from their first moment to the last.

use std::time::Duration;

use serde_json::{Value, json};
use tripod_kube_api::meta::{condition, items, set_condition, text};

use super::{Place, Simulated};
use crate::{
    object::Key,
    resources::{namespaces, nodes, pods},
    runtime::controller::Write,
    strategy::Part,
    testing::Memory,
};

fn cluster() -> Memory {
    let place = Place { name: "a".into(), site: "s".into(), center: "c".into() };
    let mut memory =
        Memory::new(vec![Box::new(Simulated { places: vec![place], is_wanted: true })]);
    memory.create(namespaces(), "", json!({ "metadata": { "name": "default" } }));
    memory.settle();
    memory
}

fn start(memory: &mut Memory, mut spec: Value) -> Key {
    spec["nodeName"] = "simulated-a".into();
    let pod = json!({ "metadata": { "generateName": "p" }, "spec": spec });
    memory.create(pods(), "default", pod)
}

/// Lets so many seconds pass, one by one.
fn pass(memory: &mut Memory, seconds: u64) {
    for _ in 0..seconds {
        memory.wait(Duration::from_secs(1));
        memory.settle();
    }
}

fn pod(memory: &Memory, key: &Key) -> Value {
    memory.world.get(pods(), key).unwrap().value()
}

#[test]
fn pods_end_as_their_commands_do() {
    let cases = [
        ("Never", json!(["echo", "hi"]), "Succeeded", 0),
        ("Never", json!(["sh", "-c", "exit 7"]), "Failed", 0),
        ("Never", json!(["sleep", "infinity"]), "Running", 0),
        ("Never", json!(["sleep", "60"]), "Running", 0),
        // At once, then after 10 and 20 seconds.
        ("OnFailure", json!(["false"]), "Running", 2),
        ("Always", json!(["echo", "hi"]), "Running", 0),
    ];
    for (policy, words, phase, restarts) in cases {
        let mut memory = cluster();
        let container = json!({ "name": "c", "image": "busybox", "args": words });
        let key = start(&mut memory, json!({ "restartPolicy": policy, "containers": [container] }));
        pass(&mut memory, 25);
        let status = pod(&memory, &key)["status"].take();
        let found = (text(&status, "phase"), &status["containerStatuses"][0]["restartCount"]);
        assert_eq!(found, (phase, &json!(restarts)), "{policy} {words}: {status}");
    }
}

#[test]
fn init_containers_go_first_and_sidecars_stay() {
    let mut memory = cluster();
    let key = start(
        &mut memory,
        json!({
            "hostNetwork": true, "readinessGates": [{ "conditionType": "example.com/open" }],
            "initContainers": [
                { "name": "first", "image": "i", "command": ["sleep", "9"] },
                { "name": "beside", "image": "i", "restartPolicy": "Always" },
            ],
            "containers": [{ "name": "c", "image": "i" }],
        }),
    );
    pass(&mut memory, 5);
    let early = pod(&memory, &key);
    let missing = condition(&early, "Initialized").unwrap();
    assert_eq!(missing["message"], "containers with incomplete status: [first beside]");
    assert_eq!(
        (text(&early, "status.phase"), text(&early, "status.podIP")),
        ("Pending", text(&early, "status.hostIP"))
    );
    pass(&mut memory, 10);
    let mut late = pod(&memory, &key);
    let ready: Vec<bool> = items(&late, "status.initContainerStatuses")
        .chain(items(&late, "status.containerStatuses"))
        .map(|one| one["ready"] == true)
        .collect();
    assert_eq!(ready, [true, true, true]);
    let closed = condition(&late, "Ready").unwrap();
    assert_eq!(
        closed["message"],
        "corresponding condition of pod readiness gate \"example.com/open\" does not exist."
    );
    set_condition(&mut late, json!({ "type": "example.com/open", "status": "True" }));
    memory.write(Write::Update { resource: pods(), part: Part::Status, object: late }).unwrap();
    memory.settle();
    assert!(memory.world.get(pods(), &key).unwrap().pod().is_ready);
}

#[test]
fn the_first_real_node_takes_over() {
    let place = Place { name: "a".into(), site: "s".into(), center: "c".into() };
    let simulated = Simulated { places: vec![place], is_wanted: false };
    let mut memory = Memory::new(vec![Box::new(simulated), Box::new(crate::scheduler::Scheduler)]);
    memory.create(namespaces(), "", json!({ "metadata": { "name": "default" } }));
    let spec = json!({ "containers": [{ "name": "c", "image": "i" }] });
    let key =
        memory.create(pods(), "default", json!({ "metadata": { "name": "p" }, "spec": spec }));
    // Neither what has ended nor what belongs to the node itself keeps it.
    let done = json!({ "nodeName": "simulated-a", "restartPolicy": "Never", "containers": spec["containers"] });
    let done =
        memory.create(pods(), "default", json!({ "metadata": { "name": "done" }, "spec": done }));
    memory.edit(pods(), &done, |pod| pod["status"]["phase"] = "Succeeded".into());
    let owner = json!({ "apiVersion": "apps/v1", "kind": "DaemonSet", "name": "d", "uid": "u", "controller": true });
    let of_node = json!({ "nodeName": "simulated-a", "containers": spec["containers"] });
    let metadata = json!({ "name": "of-node", "ownerReferences": [owner] });
    memory.create(pods(), "default", json!({ "metadata": metadata, "spec": of_node }));
    pass(&mut memory, 4);
    assert_eq!(pod(&memory, &key)["spec"]["nodeName"], "simulated-a");
    let real = memory.create(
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
    pass(&mut memory, 4);
    assert_eq!(pod(&memory, &key)["spec"]["nodeName"], "real");
    let names = |memory: &Memory| -> Vec<String> {
        memory.world.all(nodes()).map(|node| node.key.name.to_string()).collect()
    };
    assert_eq!(names(&memory), ["real"]);
    // While it rests, its pods wait for it.
    memory.edit(nodes(), &real, |node| node["status"]["conditions"][0]["status"] = "False".into());
    pass(&mut memory, 4);
    assert_eq!(names(&memory), ["real"]);
}

//! A test cluster whose scheduler can be inspected, and objects for it.

use std::{cell::RefCell, rc::Rc};

use serde_json::{Value, json};

use crate::{
    cache::{Change, snapshot::Snapshot},
    object::{Key, ZONE_LABEL},
    resources::{nodes, pods},
    runtime::controller::{Controller, Now, Plan, Watches},
    scheduler::Scheduler,
    testing::TestCluster,
};

pub(super) const HOSTNAME: &str = "kubernetes.io/hostname";

struct Shared(Rc<RefCell<Scheduler>>);

impl Controller for Shared {
    fn name(&self) -> &'static str {
        self.0.borrow().name()
    }

    fn watches(&self) -> Watches {
        self.0.borrow().watches()
    }

    fn observe(&mut self, change: &Change, snapshot: &Snapshot) -> Vec<Key> {
        self.0.borrow_mut().observe(change, snapshot)
    }

    fn reset(&mut self) {
        self.0.borrow_mut().reset();
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan {
        self.0.borrow_mut().reconcile(key, snapshot, now)
    }
}

pub(super) struct Fixture {
    pub(super) cluster: TestCluster,
    pub(super) scheduler: Rc<RefCell<Scheduler>>,
}

impl Fixture {
    /// Creates nodes `n0`, `n1` and so on with one CPU, which take turns among three zones.
    pub(super) fn new(node_count: usize) -> Self {
        let scheduler = Rc::new(RefCell::new(Scheduler::default()));
        let cluster = TestCluster::new(vec![Box::new(Shared(Rc::clone(&scheduler)))]);
        let mut fixture = Self { cluster, scheduler };
        for index in 0..node_count {
            fixture.add_node(&format!("n{index}"), &format!("z{}", index % 3));
        }
        fixture
    }

    pub(super) fn add_node(&mut self, name: &str, zone: &str) {
        let node = json!({
            "metadata": { "name": name, "labels": { HOSTNAME: name, ZONE_LABEL: zone } },
            "status": {
                "allocatable": { "cpu": "1", "memory": "1Gi" },
                "conditions": [{ "type": "Ready", "status": "True" }],
            },
        });
        self.cluster.create(nodes(), "", node);
    }

    /// Creates `count` copies of a pod.
    pub(super) fn add_pods(&mut self, namespace: &str, count: usize, pod: &Value) -> Vec<Key> {
        (0..count).map(|_| self.cluster.create(pods(), namespace, pod.clone())).collect()
    }

    /// Creates pods in the default namespace, and runs the scheduler.
    pub(super) fn run(&mut self, count: usize, pod: &Value) -> Vec<Key> {
        let keys = self.add_pods("default", count, pod);
        self.cluster.run_until_idle();
        keys
    }

    /// Returns the nodes of those pods that are bound.
    pub(super) fn nodes_of(&self, keys: &[Key]) -> Vec<String> {
        let node = |key| self.cluster.snapshot.get(pods(), key).unwrap().pod().node.to_string();
        keys.iter().map(node).filter(|node| !node.is_empty()).collect()
    }

    pub(super) fn message(&self, key: &Key) -> String {
        let pod = self.cluster.snapshot.get(pods(), key).unwrap().value();
        pod["status"]["conditions"][0]["message"].as_str().unwrap_or_default().to_owned()
    }

    pub(super) fn work(&self) -> u64 {
        self.scheduler.borrow().cluster.work()
    }
}

/// Returns a pod with an `app` label and a CPU request.
pub(super) fn app_pod(app: &str, cpu: &str) -> Value {
    let container = json!({ "name": "c", "resources": { "requests": { "cpu": cpu } } });
    json!({
        "metadata": { "generateName": format!("{app}-"), "labels": { "app": app } },
        "spec": { "containers": [container] },
    })
}

pub(super) fn with_controller(mut pod: Value, uid: &str) -> Value {
    let owner = json!({ "apiVersion": "batch/v1", "kind": "Job", "name": uid, "uid": uid, "controller": true });
    pod["metadata"]["ownerReferences"] = json!([owner]);
    pod
}

//! The objects that the benchmark writes.
//!
//! Half of the nodes have a label that a third of the templates select, and a tenth have a taint
//! that a fifth tolerate. Three of four templates have zone spread and hostname anti-affinity; the
//! fourth gets the scheduler's default spreading.

use serde_json::{Value, json};

use super::Plan;

/// Nodes per replica that required anti-affinity needs, given selectors, taints and zone spread.
const NODES_PER_REPLICA_MIN: usize = 4;

pub(super) fn namespace(index: usize) -> String {
    format!("bench-{index}")
}

/// Returns the name that `--sim-nodes` gives to a node.
pub(super) fn node_name(index: usize) -> String {
    format!("simulated-{:04}", index + 1)
}

fn dedicated() -> Value {
    json!([{ "key": "dedicated", "value": "batch", "effect": "NoSchedule" }])
}

/// Returns the merge patch that labels and taints a node.
pub(super) fn node_patch(index: usize) -> Value {
    let disk = if index.is_multiple_of(2) { "ssd" } else { "hdd" };
    let mut patch = json!({ "metadata": { "labels": { "disk": disk } } });
    if index % 10 == 9 {
        patch["spec"]["taints"] = dedicated();
    }
    patch
}

/// Returns the path and merge patch of a node update. One in ten changes a label, and the others
/// change the status.
pub(super) fn node_update(index: usize, plan: &Plan) -> (String, Value) {
    let path = format!("/api/v1/nodes/{}", node_name(index % plan.nodes));
    if index.is_multiple_of(10) {
        return (path, json!({ "metadata": { "labels": { "update": index.to_string() } } }));
    }
    let image = json!({ "names": [format!("example.com/image:{index}")], "sizeBytes": 1 << 20 });
    (format!("{path}/status"), json!({ "status": { "images": [image] } }))
}

fn pod_spec(index: usize) -> Value {
    let (cpu, memory) = (100 + index % 5 * 100, 64 << (index % 4));
    let requests = json!({ "cpu": format!("{cpu}m"), "memory": format!("{memory}Mi") });
    let image = "registry.k8s.io/pause";
    json!({ "containers": [{ "name": "c", "image": image, "resources": { "requests": requests } }] })
}

/// Adds zone spread and hostname anti-affinity among the pods of `app`. The anti-affinity is only
/// preferred if there are too few nodes to require it.
fn spread(spec: &mut Value, app: &str, replicas: usize, plan: &Plan) {
    let selector = json!({ "matchLabels": { "app": app } });
    spec["topologySpreadConstraints"] = json!([{
        "maxSkew": 1, "topologyKey": "topology.kubernetes.io/zone",
        "whenUnsatisfiable": "DoNotSchedule", "labelSelector": selector,
    }]);
    let term = json!({ "topologyKey": "kubernetes.io/hostname", "labelSelector": selector });
    spec["affinity"]["podAntiAffinity"] = if replicas * NODES_PER_REPLICA_MIN <= plan.nodes {
        json!({ "requiredDuringSchedulingIgnoredDuringExecution": [term] })
    } else {
        let weighted = json!({ "weight": 100, "podAffinityTerm": term });
        json!({ "preferredDuringSchedulingIgnoredDuringExecution": [weighted] })
    };
}

pub(super) fn deployment(index: usize, plan: &Plan) -> Value {
    let name = format!("load-{index}");
    let replicas = plan.pods / plan.templates + usize::from(index < plan.pods % plan.templates);
    let mut spec = pod_spec(index);
    if index.is_multiple_of(3) {
        spec["nodeSelector"] = json!({ "disk": "ssd" });
    }
    if index.is_multiple_of(5) {
        spec["tolerations"] = dedicated();
    }
    if index % 4 != 3 {
        spread(&mut spec, &name, replicas, plan);
    }
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": { "name": name },
        "spec": {
            "replicas": replicas, "selector": { "matchLabels": { "app": name } },
            "template": { "metadata": { "labels": { "app": name } }, "spec": spec },
        },
    })
}

/// Returns a Service for the pods of the Deployment with index `target`.
pub(super) fn service(name: &str, target: usize) -> Value {
    let spec =
        json!({ "selector": { "app": format!("load-{target}") }, "ports": [{ "port": 80 }] });
    json!({ "apiVersion": "v1", "kind": "Service", "metadata": { "name": name }, "spec": spec })
}

/// Returns a pod without a controller, which is spread within a group of 25.
pub(super) fn standalone_pod(index: usize, plan: &Plan) -> Value {
    const GROUP: usize = 25;
    let (app, mut spec) = (format!("standalone-{}", index / GROUP), pod_spec(0));
    spread(&mut spec, &app, GROUP, plan);
    let metadata = json!({ "name": format!("standalone-{index}"), "labels": { "app": app } });
    json!({ "apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec })
}

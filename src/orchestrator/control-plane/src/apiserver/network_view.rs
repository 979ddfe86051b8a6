//! The network view of pods: `GET /api/v1/pods?view=network`, as a list or a watch.
//!
//! To enforce NetworkPolicies, a node needs the labels, address and named ports of every pod. It
//! must not read the rest of other nodes' pods, such as their environment and annotations, so it is
//! authorized for this view and not for the resource.

use hyper::Method;
use serde_json::{Value, json};
use tripod_kube_api::meta::{items, text};

use super::{RequestContext, negotiation::Format, target::Target};

/// Returns whether a request lists or watches the view.
pub(super) fn is_requested(target: &Target, ctx: &RequestContext) -> bool {
    ctx.method == Method::GET
        && ctx.query.get("view") == "network"
        && target.resource.builtin_kind() == "Pod"
        && target.name.is_empty()
        && target.subresource.is_empty()
}

/// Returns the format of a list or watch. The view overrides the `Accept` header.
pub(super) fn negotiate(target: &Target, ctx: &RequestContext) -> Format {
    if is_requested(target, ctx) {
        return Format::NetworkView;
    }
    ctx.accepts.format
}

/// Returns the view of a pod, which is itself a Pod.
pub(super) fn render(pod: &Value) -> Value {
    let containers = |list: &str| -> Vec<Value> {
        let view = |container: &Value| {
            let named = items(container, "ports").filter(|port| !text(port, "name").is_empty());
            let ports: Vec<Value> =
                named.map(|port| pick(port, &["name", "containerPort", "protocol"])).collect();
            (!ports.is_empty()).then(|| json!({ "name": container["name"], "ports": ports }))
        };
        items(pod, list).filter_map(view).collect()
    };
    let mut spec = pick(&pod["spec"], &["nodeName", "hostNetwork"]);
    spec["containers"] = containers("spec.containers").into();
    spec["initContainers"] = containers("spec.initContainers").into();
    let metadata = ["namespace", "name", "uid", "resourceVersion", "labels"];
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": pick(&pod["metadata"], &metadata),
        "spec": spec, "status": pick(&pod["status"], &["phase", "podIP"]),
    })
}

fn pick(object: &Value, fields: &[&str]) -> Value {
    let copy = |field: &&str| Some(((*field).to_owned(), object.get(*field)?.clone()));
    Value::Object(fields.iter().filter_map(copy).collect())
}

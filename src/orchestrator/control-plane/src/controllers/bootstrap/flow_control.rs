//! Creates kube-apiserver's default FlowSchemas and PriorityLevelConfigurations.
//!
//! They exist for the manifests and tools that refer to them. Tripod's flow control does not read them.

use k8s_openapi::api::flowcontrol::v1::{FlowSchema, PriorityLevelConfiguration};
use serde_json::{Value, json};

use super::{create_if_missing, typed};
use crate::runtime::controller::{Key, Plan, Snapshot};

/// The name, concurrency shares, lendable percent, queues and hand size of each limited level.
const LEVELS: [(&str, u8, u8, u8, u8); 7] = [
    ("catch-all", 5, 0, 0, 0),
    ("global-default", 20, 50, 128, 6),
    ("leader-election", 10, 0, 16, 4),
    ("node-high", 40, 25, 64, 6),
    ("system", 30, 33, 64, 6),
    ("workload-high", 40, 50, 128, 6),
    ("workload-low", 100, 90, 128, 6),
];

pub(super) fn sync(snapshot: &Snapshot, plan: &mut Plan) {
    let limited = LEVELS.map(|(name, shares, lendable, queues, hand)| {
        let queuing = json!({ "queues": queues, "handSize": hand, "queueLengthLimit": 50 });
        let response =
            if queues == 0 { json!({ "type": "Reject" }) } else { json!({ "type": "Queue", "queuing": queuing }) };
        let limited = json!({
            "nominalConcurrencyShares": shares, "lendablePercent": lendable, "limitResponse": response,
        });
        (name, json!({ "type": "Limited", "limited": limited }))
    });
    let exempt = json!({ "type": "Exempt", "exempt": { "nominalConcurrencyShares": 0, "lendablePercent": 0 } });
    let object = |name, spec| json!({ "metadata": { "name": name }, "spec": spec });
    for (name, spec) in limited.into_iter().chain([("exempt", exempt)]) {
        let level: PriorityLevelConfiguration = typed(&object(name, spec));
        plan.push(create_if_missing(&Key::new("", name), &level, snapshot));
    }
    for (name, level, precedence, distinguisher, rule) in schemas() {
        let spec = json!({
            "priorityLevelConfiguration": { "name": level }, "matchingPrecedence": precedence, "rules": [rule],
            "distinguisherMethod": (!distinguisher.is_empty()).then(|| json!({ "type": distinguisher })),
        });
        let schema: FlowSchema = typed(&object(name, spec));
        plan.push(create_if_missing(&Key::new("", name), &schema, snapshot));
    }
}

/// Returns the name, level, precedence, distinguisher and rule of each schema.
fn schemas() -> [(&'static str, &'static str, u16, &'static str, Value); 11] {
    let group =
        |name: &str| json!({ "kind": "Group", "group": { "name": format!("system:{name}") } });
    let user = |name: &str| json!({ "kind": "User", "user": { "name": format!("system:{name}") } });
    let (manager, scheduler) = (user("kube-controller-manager"), user("kube-scheduler"));
    let system = json!({ "kind": "ServiceAccount", "serviceAccount": { "namespace": "kube-system", "name": "*" } });
    let everyone = [group("unauthenticated"), group("authenticated")];
    let cluster_wide = |group: &str, resources: &[&str]| json!({ "verbs": ["*"], "apiGroups": [group], "resources": resources, "clusterScope": true, "namespaces": ["*"] });
    let leases = |verbs: &[&str]| json!({ "verbs": verbs, "apiGroups": ["coordination.k8s.io"], "resources": ["leases"], "namespaces": ["*"] });
    let all = |subjects: &[Value]| {
        let urls = json!({ "verbs": ["*"], "nonResourceURLs": ["*"] });
        json!({ "subjects": subjects, "resourceRules": [cluster_wide("*", &["*"])], "nonResourceRules": [urls] })
    };
    let health = json!({ "verbs": ["get"], "nonResourceURLs": ["/healthz", "/readyz", "/livez"] });
    let probes = json!({ "subjects": everyone, "nonResourceRules": [health] });
    let elections = json!({
        "subjects": [manager, scheduler, system], "resourceRules": [leases(&["get", "create", "update"])],
    });
    let heartbeats = json!({
        "subjects": [group("nodes")], "resourceRules": [cluster_wide("", &["nodes", "nodes/status"]), leases(&["*"])],
    });
    [
        ("exempt", "exempt", 1, "", all(&[group("masters")])),
        ("probes", "exempt", 2, "", probes),
        ("system-leader-election", "leader-election", 100, "ByUser", elections),
        ("system-node-high", "node-high", 400, "ByUser", heartbeats),
        ("system-nodes", "system", 500, "ByUser", all(&[group("nodes")])),
        ("kube-controller-manager", "workload-high", 800, "ByNamespace", all(&[manager])),
        ("kube-scheduler", "workload-high", 800, "ByNamespace", all(&[scheduler])),
        ("kube-system-service-accounts", "workload-high", 900, "ByNamespace", all(&[system])),
        ("service-accounts", "workload-low", 9000, "ByUser", all(&[group("serviceaccounts")])),
        ("global-default", "global-default", 9900, "ByUser", all(&everyone)),
        ("catch-all", "catch-all", 10_000, "ByUser", all(&everyone)),
    ]
}

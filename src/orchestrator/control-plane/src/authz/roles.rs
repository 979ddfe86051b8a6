//! The roles that every cluster has from its first day.

use serde_json::{Value, json};

const READ: [&str; 3] = ["get", "list", "watch"];
const WRITE: [&str; 5] = ["create", "delete", "deletecollection", "patch", "update"];

/// What users work with, by group.
const WORK: [(&str, &[&str]); 8] = [
    (
        "",
        &[
            "configmaps",
            "events",
            "persistentvolumeclaims",
            "pods",
            "replicationcontrollers",
            "replicationcontrollers/scale",
            "serviceaccounts",
            "services",
        ],
    ),
    (
        "apps",
        &[
            "daemonsets",
            "deployments",
            "deployments/scale",
            "replicasets",
            "replicasets/scale",
            "statefulsets",
            "statefulsets/scale",
        ],
    ),
    ("autoscaling", &["horizontalpodautoscalers"]),
    ("batch", &["cronjobs", "jobs"]),
    ("coordination.k8s.io", &["leases"]),
    ("events.k8s.io", &["events"]),
    ("networking.k8s.io", &["ingresses", "networkpolicies"]),
    ("policy", &["poddisruptionbudgets"]),
];

/// What they only see. Whoever writes endpoints sends a service's traffic to other namespaces (CVE-2021-25740).
const SEEN: [(&str, &[&str]); 7] = [
    (
        "",
        &[
            "endpoints",
            "persistentvolumeclaims/status",
            "pods/log",
            "pods/status",
            "replicationcontrollers/status",
            "services/status",
        ],
    ),
    (
        "apps",
        &[
            "controllerrevisions",
            "daemonsets/status",
            "deployments/status",
            "replicasets/status",
            "statefulsets/status",
        ],
    ),
    ("autoscaling", &["horizontalpodautoscalers/status"]),
    ("batch", &["cronjobs/status", "jobs/status"]),
    ("discovery.k8s.io", &["endpointslices"]),
    ("networking.k8s.io", &["ingresses/status"]),
    ("policy", &["poddisruptionbudgets/status"]),
];

fn rules(work: &[(&str, &[&str])], verbs: &[&str]) -> Vec<Value> {
    let rule = |(group, resources): &(&str, &[&str])| json!({ "apiGroups": [group], "resources": resources, "verbs": verbs });
    work.iter().map(rule).collect()
}

/// Roles that have the rules of all with their label, and the next one that has theirs.
const GATHERING: [(&str, &str); 3] = [("admin", ""), ("edit", "admin"), ("view", "edit")];

/// The labels of a ClusterRole that every cluster has, and which others it gathers, or null.
#[must_use]
pub fn place_of(role: &str) -> (Value, Value) {
    let label = |of: &str| format!("rbac.authorization.k8s.io/aggregate-to-{of}");
    let mut labels = json!({ "kubernetes.io/bootstrapping": "rbac-defaults" });
    let known = GATHERING.iter().find(|(name, _)| *name == role);
    let next = known.map(|(_, next)| *next).or(role.strip_prefix("system:aggregate-to-"));
    if let Some(next) = next.filter(|next| !next.is_empty()) {
        labels[label(next)] = "true".into();
    }
    let gathers =
        |_| json!({ "clusterRoleSelectors": [{ "matchLabels": { label(role): "true" } }] });
    (labels, known.map_or(Value::Null, gathers))
}

/// Names and rules of the ClusterRoles.
#[must_use]
pub fn cluster_roles() -> Vec<(&'static str, Vec<Value>)> {
    let secrets =
        |verbs: &[&str]| json!({ "apiGroups": [""], "resources": ["secrets"], "verbs": verbs });
    let streams = json!({
        "apiGroups": [""], "resources": ["pods/attach", "pods/exec", "pods/portforward", "pods/eviction"],
        "verbs": ["create", "get"],
    });
    let namespaces = json!({ "apiGroups": [""], "resources": ["namespaces", "limitranges", "resourcequotas"], "verbs": READ });
    let all: Vec<&str> = [READ.as_slice(), &WRITE].concat();
    let accounts = |resource: &str, verb: &str| json!({ "apiGroups": [""], "resources": [resource], "verbs": [verb] });
    let accounts =
        [accounts("serviceaccounts/token", "create"), accounts("serviceaccounts", "impersonate")];
    let edit = [
        rules(&WORK, &all),
        rules(&SEEN, &READ),
        vec![secrets(&all), streams, namespaces.clone()],
        accounts.to_vec(),
    ]
    .concat();
    let view = [rules(&WORK, &READ), rules(&SEEN, &READ), vec![namespaces]].concat();
    let roles = json!({
        "apiGroups": ["rbac.authorization.k8s.io"], "resources": ["roles", "rolebindings"], "verbs": all,
    });
    let everything = vec![
        json!({ "apiGroups": ["*"], "resources": ["*"], "verbs": ["*"] }),
        json!({ "nonResourceURLs": ["*"], "verbs": ["*"] }),
    ];
    let own = vec![
        json!({
            "apiGroups": ["authorization.k8s.io"], "resources": ["selfsubjectaccessreviews", "selfsubjectrulesreviews"],
            "verbs": ["create"],
        }),
        json!({ "apiGroups": ["authentication.k8s.io"], "resources": ["selfsubjectreviews"], "verbs": ["create"] }),
    ];
    let delegator = vec![
        json!({ "apiGroups": ["authentication.k8s.io"], "resources": ["tokenreviews"], "verbs": ["create"] }),
        json!({ "apiGroups": ["authorization.k8s.io"], "resources": ["subjectaccessreviews"], "verbs": ["create"] }),
    ];
    let public = json!({ "nonResourceURLs": ["/healthz", "/livez", "/readyz", "/version", "/version/"], "verbs": ["get"] });
    let discovery = json!({
        "nonResourceURLs": ["/api", "/api/*", "/apis", "/apis/*", "/openapi", "/openapi/*", "/version", "/version/"],
        "verbs": ["get"],
    });
    vec![
        ("cluster-admin", everything),
        ("admin", [edit.clone(), vec![roles.clone()]].concat()),
        ("edit", edit.clone()),
        ("view", view.clone()),
        ("system:aggregate-to-admin", vec![roles]),
        ("system:aggregate-to-edit", edit),
        ("system:aggregate-to-view", view),
        ("system:auth-delegator", delegator),
        ("system:basic-user", own),
        ("system:discovery", vec![discovery]),
        ("system:public-info-viewer", vec![public]),
    ]
}

/// Names, roles and groups of the ClusterRoleBindings.
#[must_use]
pub fn cluster_role_bindings() -> [(&'static str, &'static str, &'static str); 4] {
    [
        ("cluster-admin", "cluster-admin", crate::authority::MASTERS),
        ("system:basic-user", "system:basic-user", "system:authenticated"),
        ("system:discovery", "system:discovery", "system:authenticated"),
        ("system:public-info-viewer", "system:public-info-viewer", "system:authenticated"),
    ]
}

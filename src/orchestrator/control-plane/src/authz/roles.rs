//! The default ClusterRoles and ClusterRoleBindings.

use serde_json::{Value, json};

const READ: [&str; 3] = ["get", "list", "watch"];
const WRITE: [&str; 5] = ["create", "delete", "deletecollection", "patch", "update"];

/// Resources that the `edit` role can write, by API group.
const EDITABLE_RESOURCES: [(&str, &[&str]); 8] = [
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

/// Resources that the `edit` role can only read. Write access to endpoints would allow forwarding
/// traffic across namespaces (CVE-2021-25740).
const READ_ONLY_RESOURCES: [(&str, &[&str]); 7] = [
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

fn rules(groups: &[(&str, &[&str])], verbs: &[&str]) -> Vec<Value> {
    let rule = |(group, resources): &(&str, &[&str])| json!({ "apiGroups": [group], "resources": resources, "verbs": verbs });
    groups.iter().map(rule).collect()
}

/// The aggregated roles, each with the role that it aggregates into.
const AGGREGATED_ROLES: [(&str, &str); 3] = [("admin", ""), ("edit", "admin"), ("view", "edit")];

/// Returns the labels of a default ClusterRole and its `aggregationRule`, which may be null.
#[must_use]
pub fn labels_and_aggregation(role: &str) -> (Value, Value) {
    let label = |target: &str| format!("rbac.authorization.k8s.io/aggregate-to-{target}");
    let mut labels = json!({ "kubernetes.io/bootstrapping": "rbac-defaults" });
    let aggregated = AGGREGATED_ROLES.iter().find(|(name, _)| *name == role);
    let parent =
        aggregated.map(|(_, parent)| *parent).or(role.strip_prefix("system:aggregate-to-"));
    if let Some(parent) = parent.filter(|parent| !parent.is_empty()) {
        labels[label(parent)] = "true".into();
    }
    let aggregation_rule =
        |_| json!({ "clusterRoleSelectors": [{ "matchLabels": { label(role): "true" } }] });
    (labels, aggregated.map_or(Value::Null, aggregation_rule))
}

/// Returns the names and rules of the default ClusterRoles.
#[must_use]
pub fn cluster_roles() -> Vec<(&'static str, Vec<Value>)> {
    let secrets =
        |verbs: &[&str]| json!({ "apiGroups": [""], "resources": ["secrets"], "verbs": verbs });
    let streams = json!({
        "apiGroups": [""], "resources": ["pods/attach", "pods/exec", "pods/portforward", "pods/eviction"],
        "verbs": ["create", "get"],
    });
    let namespaces = json!({ "apiGroups": [""], "resources": ["namespaces", "limitranges", "resourcequotas"], "verbs": READ });
    let all_verbs: Vec<&str> = [READ.as_slice(), &WRITE].concat();
    let accounts = |resource: &str, verb: &str| json!({ "apiGroups": [""], "resources": [resource], "verbs": [verb] });
    let accounts =
        [accounts("serviceaccounts/token", "create"), accounts("serviceaccounts", "impersonate")];
    let edit = [
        rules(&EDITABLE_RESOURCES, &all_verbs),
        rules(&READ_ONLY_RESOURCES, &READ),
        vec![secrets(&all_verbs), streams, namespaces.clone()],
        accounts.to_vec(),
    ]
    .concat();
    let view =
        [rules(&EDITABLE_RESOURCES, &READ), rules(&READ_ONLY_RESOURCES, &READ), vec![namespaces]]
            .concat();
    let roles = json!({
        "apiGroups": ["rbac.authorization.k8s.io"], "resources": ["roles", "rolebindings"], "verbs": all_verbs,
    });
    let cluster_admin = vec![
        json!({ "apiGroups": ["*"], "resources": ["*"], "verbs": ["*"] }),
        json!({ "nonResourceURLs": ["*"], "verbs": ["*"] }),
    ];
    let basic_user = vec![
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
        ("cluster-admin", cluster_admin),
        ("admin", [edit.clone(), vec![roles.clone()]].concat()),
        ("edit", edit.clone()),
        ("view", view.clone()),
        ("system:aggregate-to-admin", vec![roles]),
        ("system:aggregate-to-edit", edit),
        ("system:aggregate-to-view", view),
        ("system:auth-delegator", delegator),
        ("system:basic-user", basic_user),
        ("system:discovery", vec![discovery]),
        ("system:public-info-viewer", vec![public]),
    ]
}

/// Returns the name, role and group of each default ClusterRoleBinding.
#[must_use]
pub fn cluster_role_bindings() -> [(&'static str, &'static str, &'static str); 4] {
    [
        ("cluster-admin", "cluster-admin", crate::ca::MASTERS_GROUP),
        ("system:basic-user", "system:basic-user", "system:authenticated"),
        ("system:discovery", "system:discovery", "system:authenticated"),
        ("system:public-info-viewer", "system:public-info-viewer", "system:authenticated"),
    ]
}

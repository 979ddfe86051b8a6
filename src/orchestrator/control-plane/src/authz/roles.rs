//! The default ClusterRoles and ClusterRoleBindings.

use serde_json::{Value, json};

const READ: [&str; 3] = ["get", "list", "watch"];
const WRITE: [&str; 5] = ["create", "delete", "deletecollection", "patch", "update"];

/// Resources that the `edit` role can write, by API group.
const EDITABLE_RESOURCES: [(&str, &[&str]); 9] = [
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
    (
        "extensions",
        &[
            "daemonsets",
            "deployments",
            "deployments/scale",
            "ingresses",
            "networkpolicies",
            "replicasets",
            "replicasets/scale",
        ],
    ),
    ("events.k8s.io", &["events"]),
    ("networking.k8s.io", &["ingresses", "networkpolicies"]),
    ("policy", &["poddisruptionbudgets"]),
    ("resource.k8s.io", &["resourceclaims", "resourceclaimtemplates"]),
];

/// Resources that the `edit` role can only read. Write access to endpoints would allow forwarding
/// traffic across namespaces (CVE-2021-25740).
const READ_ONLY_RESOURCES: [(&str, &[&str]); 9] = [
    (
        "",
        &[
            "bindings",
            "endpoints",
            "limitranges",
            "namespaces",
            "namespaces/status",
            "persistentvolumeclaims/status",
            "pods/log",
            "pods/status",
            "replicationcontrollers/status",
            "resourcequotas",
            "resourcequotas/status",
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
    ("metrics.k8s.io", &["nodes", "pods"]),
    ("networking.k8s.io", &["ingresses/status"]),
    ("policy", &["poddisruptionbudgets/status"]),
    ("resource.k8s.io", &["resourceclaims/status"]),
];

fn rules(groups: &[(&str, &[&str])], verbs: &[&str]) -> Vec<Value> {
    groups.iter().map(|(group, resources)| rule(group, resources, verbs)).collect()
}

/// The aggregated roles, each with the role that it aggregates into.
const AGGREGATED_ROLES: [(&str, &str); 3] = [("admin", ""), ("edit", "admin"), ("view", "edit")];

/// Returns the labels of a default ClusterRole and its `aggregationRule`, which may be null.
#[must_use]
pub(crate) fn labels_and_aggregation(role: &str) -> (Value, Value) {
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

/// Returns the names of the default roles that the aggregated default `role` takes its rules from.
pub(crate) fn aggregation_sources(role: &str) -> impl Iterator<Item = String> {
    let nested = AGGREGATED_ROLES.iter().filter(move |(_, parent)| *parent == role);
    nested.map(|(name, _)| (*name).to_owned()).chain([format!("system:aggregate-to-{role}")])
}

fn rule(group: &str, resources: &[&str], verbs: &[&str]) -> Value {
    json!({ "apiGroups": [group], "resources": resources, "verbs": verbs })
}

fn get_paths(paths: &[&str]) -> Value {
    json!({ "nonResourceURLs": paths, "verbs": ["get"] })
}

/// Returns the rules of `cluster-admin`.
pub(super) fn cluster_admin() -> Vec<Value> {
    vec![rule("*", &["*"], &["*"]), json!({ "nonResourceURLs": ["*"], "verbs": ["*"] })]
}

/// Returns the names and rules of the default ClusterRoles.
#[must_use]
pub(crate) fn cluster_roles() -> Vec<(&'static str, Vec<Value>)> {
    let all_verbs = [READ.as_slice(), &WRITE].concat();
    let sensitive =
        ["pods/attach", "pods/exec", "pods/portforward", "pods/proxy", "secrets", "services/proxy"];
    let read_only = rules(&READ_ONLY_RESOURCES, &READ);
    let view = [rules(&EDITABLE_RESOURCES, &READ), read_only.clone()].concat();
    let mut edit = [rules(&EDITABLE_RESOURCES, &all_verbs), read_only].concat();
    edit.extend([
        rule("", &sensitive, &all_verbs),
        rule("", &["pods/eviction", "serviceaccounts/token"], &["create"]),
        rule("", &["serviceaccounts"], &["impersonate"]),
        rule("coordination.k8s.io", &["leases"], &all_verbs),
    ]);
    let admin = vec![
        rule("authorization.k8s.io", &["localsubjectaccessreviews"], &["create"]),
        rule("rbac.authorization.k8s.io", &["roles", "rolebindings"], &all_verbs),
    ];
    let mut all = vec![
        ("cluster-admin", cluster_admin()),
        ("admin", [edit.clone(), admin.clone()].concat()),
        ("edit", edit.clone()),
        ("view", view.clone()),
        ("system:aggregate-to-admin", admin),
        ("system:aggregate-to-edit", edit),
        ("system:aggregate-to-view", view),
    ];
    all.extend(system_roles());
    all
}

/// Returns the roles for clients of the control plane, which third-party manifests bind.
fn system_roles() -> Vec<(&'static str, Vec<Value>)> {
    let authentication = |resource| rule("authentication.k8s.io", &[resource], &["create"]);
    let authorization = |resources| rule("authorization.k8s.io", resources, &["create"]);
    let certificates = |resource, verbs| rule("certificates.k8s.io", &[resource], verbs);
    let events = rule("", &["events"], &["create", "patch", "update"]);
    let self_reviews = authorization(&["selfsubjectaccessreviews", "selfsubjectrulesreviews"]);
    let public = ["/healthz", "/livez", "/readyz", "/version", "/version/"];
    let discovery = ["/api", "/api/*", "/apis", "/apis/*", "/openapi", "/openapi/*"];
    let monitoring = ["/healthz/*", "/livez/*", "/metrics", "/metrics/resource", "/readyz/*"];
    let issuer = ["/.well-known/openid-configuration", "/openid/v1/jwks"];
    vec![
        (
            "system:auth-delegator",
            vec![authentication("tokenreviews"), authorization(&["subjectaccessreviews"])],
        ),
        ("system:basic-user", vec![self_reviews, authentication("selfsubjectreviews")]),
        (
            "system:certificates.k8s.io:certificatesigningrequests:nodeclient",
            vec![certificates("certificatesigningrequests/nodeclient", &["create"])],
        ),
        ("system:discovery", vec![get_paths(&[&discovery[..], &public].concat())]),
        ("system:monitoring", vec![get_paths(&monitoring), rule("", &["nodes/metrics"], &["get"])]),
        (
            "system:node-bootstrapper",
            vec![certificates("certificatesigningrequests", &["create", "get", "list", "watch"])],
        ),
        (
            "system:node-problem-detector",
            vec![rule("", &["nodes"], &["get"]), rule("", &["nodes/status"], &["patch"]), events],
        ),
        ("system:public-info-viewer", vec![get_paths(&public)]),
        ("system:service-account-issuer-discovery", vec![get_paths(&issuer)]),
    ]
}

/// Returns the name, role and group of each default ClusterRoleBinding.
#[must_use]
pub(crate) fn cluster_role_bindings() -> [(&'static str, &'static str, &'static str); 6] {
    [
        ("cluster-admin", crate::ca::MASTERS_GROUP),
        ("system:basic-user", "system:authenticated"),
        ("system:discovery", "system:authenticated"),
        ("system:monitoring", "system:monitoring"),
        ("system:public-info-viewer", "system:authenticated"),
        ("system:service-account-issuer-discovery", "system:serviceaccounts"),
    ]
    .map(|(role, group)| (role, role, group))
}

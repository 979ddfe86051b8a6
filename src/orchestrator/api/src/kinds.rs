//! The served resources, with their names, storage key prefixes and subresources.
//!
//! This table is shared by the API server, discovery, OpenAPI, the controllers and the build
//! script. Names and key prefixes match kube-apiserver, so each can read the other's data.

/// Group, version and kind.
type GroupVersionKind = (&'static str, &'static str, &'static str);

/// A subresource, such as `status`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Subresource {
    /// The last path segment.
    pub name: &'static str,
    /// The request and response kind, if it differs from the parent's.
    pub kind: Option<GroupVersionKind>,
    /// Supported verbs, in discovery order.
    pub verbs: &'static [&'static str],
}

/// One resource in one version of its group.
#[derive(Debug, PartialEq, Eq)]
pub struct Resource {
    /// API group; empty for the core group.
    pub group: &'static str,
    /// Version, such as `v1`.
    pub version: &'static str,
    /// Kind, such as `Pod`.
    pub kind: &'static str,
    /// Plural name, such as `pods`.
    pub plural: &'static str,
    /// Short names, such as `po`.
    pub short_names: &'static [&'static str],
    /// Whether `kubectl get all` includes the resource.
    pub is_in_all_category: bool,
    /// Whether the resource is namespaced.
    pub is_namespaced: bool,
    /// Key prefix under `/registry/`; empty if the resource is not stored.
    pub key_prefix: &'static str,
    /// The resource's subresources.
    pub subresources: &'static [Subresource],
    /// Fields supported in field selectors, in addition to name and namespace.
    pub selectable_fields: &'static [&'static str],
}

const UPDATE_VERBS: &[&str] = &["get", "patch", "update"];
const STATUS: Subresource = Subresource { name: "status", kind: None, verbs: UPDATE_VERBS };
const SCALE: Subresource =
    Subresource { name: "scale", kind: Some(("autoscaling", "v1", "Scale")), verbs: UPDATE_VERBS };

const fn sub(
    name: &'static str,
    kind: Option<GroupVersionKind>,
    verbs: &'static [&'static str],
) -> Subresource {
    Subresource { name, kind, verbs }
}

const fn resource(
    group: &'static str,
    kind: &'static str,
    plural: &'static str,
    key_prefix: &'static str,
) -> Resource {
    Resource {
        group,
        version: "v1",
        kind,
        plural,
        short_names: &[],
        is_in_all_category: false,
        is_namespaced: true,
        key_prefix,
        subresources: &[],
        selectable_fields: &[],
    }
}

impl Resource {
    const fn short(mut self, names: &'static [&'static str]) -> Self {
        self.short_names = names;
        self
    }

    const fn in_all_category(mut self) -> Self {
        self.is_in_all_category = true;
        self
    }

    const fn version(mut self, version: &'static str) -> Self {
        self.version = version;
        self
    }

    const fn cluster_scoped(mut self) -> Self {
        self.is_namespaced = false;
        self
    }

    const fn with_subresources(mut self, subresources: &'static [Subresource]) -> Self {
        self.subresources = subresources;
        self
    }

    const fn with_selectable_fields(mut self, fields: &'static [&'static str]) -> Self {
        self.selectable_fields = fields;
        self
    }

    /// Returns the `apiVersion`, such as `v1` or `apps/v1`.
    #[must_use]
    pub fn api_version(&self) -> String {
        if self.group.is_empty() {
            self.version.to_owned()
        } else {
            format!("{}/{}", self.group, self.version)
        }
    }

    /// Returns the name used in errors, such as `pods` or `deployments.apps`.
    #[must_use]
    pub fn qualified_name(&self) -> String {
        if self.group.is_empty() {
            self.plural.to_owned()
        } else {
            format!("{}.{}", self.plural, self.group)
        }
    }

    /// Returns the schema name, such as `core.v1.Pod`.
    #[must_use]
    pub fn schema_name(&self) -> String {
        schema_name(self.group, self.version, self.kind)
    }

    /// Returns whether objects are persisted. Reviews, for example, are not.
    #[must_use]
    pub fn is_stored(&self) -> bool {
        !self.key_prefix.is_empty()
    }

    /// Returns the storage version: the first resource with the same key prefix.
    #[must_use]
    pub fn storage_resource(&self) -> &'static Self {
        let found = RESOURCES.iter().find(|resource| {
            resource.key_prefix == self.key_prefix && resource.plural == self.plural
        });
        found.expect("every resource is in RESOURCES")
    }

    /// Returns whether the resource has the named subresource.
    #[must_use]
    pub fn has_subresource(&self, subresource: &str) -> bool {
        self.subresources.iter().any(|sub| sub.name == subresource)
    }
}

/// Returns the schema name of a kind.
#[must_use]
pub fn schema_name(group: &str, version: &str, kind: &str) -> String {
    let group = group.split('.').next().filter(|group| !group.is_empty()).unwrap_or("core");
    format!("{group}.{version}.{kind}")
}

/// API groups in discovery order, starting with the core group.
pub static GROUPS: &[&str] = &[
    "",
    "apps",
    "events.k8s.io",
    "authentication.k8s.io",
    "authorization.k8s.io",
    "autoscaling",
    "batch",
    "certificates.k8s.io",
    "networking.k8s.io",
    "policy",
    "rbac.authorization.k8s.io",
    "storage.k8s.io",
    "scheduling.k8s.io",
    "coordination.k8s.io",
    "discovery.k8s.io",
];

/// Returns the versions of a group, preferred version first.
#[must_use]
pub fn versions(group: &str) -> Vec<&'static str> {
    let mut versions: Vec<&str> = Vec::new();
    for resource in RESOURCES.iter().filter(|resource| resource.group == group) {
        if !versions.contains(&resource.version) {
            versions.push(resource.version);
        }
    }
    versions
}

/// All served resources, by group and name. If two share a key prefix, the first is the storage
/// version.
pub static RESOURCES: &[Resource] = &[
    resource("", "Binding", "bindings", ""),
    resource("", "ConfigMap", "configmaps", "configmaps").short(&["cm"]),
    resource("", "Endpoints", "endpoints", "services/endpoints").short(&["ep"]),
    resource("", "Event", "events", "events").short(&["ev"]).with_selectable_fields(EVENT_FIELDS),
    resource("", "LimitRange", "limitranges", "limitranges").short(&["limits"]),
    resource("", "Namespace", "namespaces", "namespaces")
        .short(&["ns"])
        .cluster_scoped()
        .with_subresources(&[sub("finalize", None, &["update"]), STATUS])
        .with_selectable_fields(&["status.phase"]),
    resource("", "Node", "nodes", "minions")
        .short(&["no"])
        .cluster_scoped()
        .with_subresources(&[STATUS])
        .with_selectable_fields(&["spec.unschedulable"]),
    resource("", "PersistentVolumeClaim", "persistentvolumeclaims", "persistentvolumeclaims")
        .short(&["pvc"])
        .with_subresources(&[STATUS]),
    resource("", "PersistentVolume", "persistentvolumes", "persistentvolumes")
        .short(&["pv"])
        .cluster_scoped()
        .with_subresources(&[STATUS]),
    resource("", "Pod", "pods", "pods")
        .short(&["po"])
        .in_all_category()
        .with_subresources(&[
            sub("attach", Some(("", "v1", "PodAttachOptions")), &["create", "get"]),
            sub("binding", Some(("", "v1", "Binding")), &["create"]),
            sub("ephemeralcontainers", None, UPDATE_VERBS),
            sub("eviction", Some(("policy", "v1", "Eviction")), &["create"]),
            sub("exec", Some(("", "v1", "PodExecOptions")), &["create", "get"]),
            sub("log", None, &["get"]),
            sub("portforward", Some(("", "v1", "PodPortForwardOptions")), &["create", "get"]),
            STATUS,
        ])
        .with_selectable_fields(&[
            "spec.hostNetwork",
            "spec.nodeName",
            "spec.restartPolicy",
            "spec.schedulerName",
            "spec.serviceAccountName",
            "status.nominatedNodeName",
            "status.phase",
            "status.podIP",
        ]),
    resource("", "PodTemplate", "podtemplates", "podtemplates"),
    resource("", "ReplicationController", "replicationcontrollers", "controllers")
        .short(&["rc"])
        .in_all_category()
        .with_subresources(&[SCALE, STATUS])
        .with_selectable_fields(&["status.replicas"]),
    resource("", "ResourceQuota", "resourcequotas", "resourcequotas")
        .short(&["quota"])
        .with_subresources(&[STATUS]),
    resource("", "Secret", "secrets", "secrets").with_selectable_fields(&["type"]),
    resource("", "ServiceAccount", "serviceaccounts", "serviceaccounts")
        .short(&["sa"])
        .with_subresources(&[sub(
            "token",
            Some(("authentication.k8s.io", "v1", "TokenRequest")),
            &["create"],
        )]),
    resource("", "Service", "services", "services/specs")
        .short(&["svc"])
        .in_all_category()
        .with_subresources(&[STATUS])
        .with_selectable_fields(&["spec.clusterIP", "spec.type"]),
    resource("apps", "ControllerRevision", "controllerrevisions", "controllerrevisions"),
    resource("apps", "DaemonSet", "daemonsets", "daemonsets")
        .short(&["ds"])
        .in_all_category()
        .with_subresources(&[STATUS]),
    resource("apps", "Deployment", "deployments", "deployments")
        .short(&["deploy"])
        .in_all_category()
        .with_subresources(&[SCALE, STATUS]),
    resource("apps", "ReplicaSet", "replicasets", "replicasets")
        .short(&["rs"])
        .in_all_category()
        .with_subresources(&[SCALE, STATUS])
        .with_selectable_fields(&["status.replicas"]),
    resource("apps", "StatefulSet", "statefulsets", "statefulsets")
        .short(&["sts"])
        .in_all_category()
        .with_subresources(&[SCALE, STATUS]),
    resource("authentication.k8s.io", "SelfSubjectReview", "selfsubjectreviews", "")
        .cluster_scoped(),
    resource("authentication.k8s.io", "TokenReview", "tokenreviews", "").cluster_scoped(),
    resource("authorization.k8s.io", "LocalSubjectAccessReview", "localsubjectaccessreviews", ""),
    resource("authorization.k8s.io", "SelfSubjectAccessReview", "selfsubjectaccessreviews", "")
        .cluster_scoped(),
    resource("authorization.k8s.io", "SelfSubjectRulesReview", "selfsubjectrulesreviews", "")
        .cluster_scoped(),
    resource("authorization.k8s.io", "SubjectAccessReview", "subjectaccessreviews", "")
        .cluster_scoped(),
    autoscaler("v2"),
    autoscaler("v1"),
    resource("batch", "CronJob", "cronjobs", "cronjobs")
        .short(&["cj"])
        .in_all_category()
        .with_subresources(&[STATUS]),
    resource("batch", "Job", "jobs", "jobs")
        .in_all_category()
        .with_subresources(&[STATUS])
        .with_selectable_fields(&["status.successful"]),
    resource(
        "certificates.k8s.io",
        "CertificateSigningRequest",
        "certificatesigningrequests",
        "certificatesigningrequests",
    )
    .short(&["csr"])
    .cluster_scoped()
    .with_subresources(&[sub("approval", None, UPDATE_VERBS), STATUS])
    .with_selectable_fields(&["spec.signerName"]),
    resource("coordination.k8s.io", "Lease", "leases", "leases"),
    resource("discovery.k8s.io", "EndpointSlice", "endpointslices", "endpointslices"),
    resource("events.k8s.io", "Event", "events", "events")
        .short(&["ev"])
        .with_selectable_fields(EVENT_FIELDS),
    resource("networking.k8s.io", "Ingress", "ingresses", "ingress")
        .short(&["ing"])
        .with_subresources(&[STATUS]),
    resource("networking.k8s.io", "IngressClass", "ingressclasses", "ingressclasses")
        .cluster_scoped(),
    resource("networking.k8s.io", "NetworkPolicy", "networkpolicies", "networkpolicies")
        .short(&["netpol"]),
    resource("policy", "PodDisruptionBudget", "poddisruptionbudgets", "poddisruptionbudgets")
        .short(&["pdb"])
        .with_subresources(&[STATUS]),
    resource(
        "rbac.authorization.k8s.io",
        "ClusterRoleBinding",
        "clusterrolebindings",
        "clusterrolebindings",
    )
    .cluster_scoped(),
    resource("rbac.authorization.k8s.io", "ClusterRole", "clusterroles", "clusterroles")
        .cluster_scoped(),
    resource("rbac.authorization.k8s.io", "RoleBinding", "rolebindings", "rolebindings"),
    resource("rbac.authorization.k8s.io", "Role", "roles", "roles"),
    resource("scheduling.k8s.io", "PriorityClass", "priorityclasses", "priorityclasses")
        .short(&["pc"])
        .cluster_scoped(),
    resource("storage.k8s.io", "StorageClass", "storageclasses", "storageclasses")
        .short(&["sc"])
        .cluster_scoped(),
];

const fn autoscaler(version: &'static str) -> Resource {
    let plural = "horizontalpodautoscalers";
    resource("autoscaling", "HorizontalPodAutoscaler", plural, plural)
        .version(version)
        .short(&["hpa"])
        .in_all_category()
        .with_subresources(&[STATUS])
}

const EVENT_FIELDS: &[&str] = &[
    "involvedObject.apiVersion",
    "involvedObject.fieldPath",
    "involvedObject.kind",
    "involvedObject.name",
    "involvedObject.namespace",
    "involvedObject.resourceVersion",
    "involvedObject.uid",
    "reason",
    "reportingComponent",
    "source",
    "type",
];

/// Finds a resource by group, version and plural name.
#[must_use]
pub fn find(group: &str, version: &str, plural: &str) -> Option<&'static Resource> {
    let is_match = |resource: &&Resource| {
        resource.group == group && resource.version == version && resource.plural == plural
    };
    RESOURCES.iter().find(is_match)
}

/// Finds a resource by `apiVersion` and kind.
#[must_use]
pub fn find_by_kind(api_version: &str, kind: &str) -> Option<&'static Resource> {
    let (group, version) = api_version.rsplit_once('/').unwrap_or(("", api_version));
    let is_match = |resource: &&Resource| {
        resource.group == group && resource.version == version && resource.kind == kind
    };
    RESOURCES.iter().find(is_match)
}

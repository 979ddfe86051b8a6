//! What is served: each resource with its names, its folder in the store and its subresources.
//!
//! One table for the API server, discovery, OpenAPI and the controllers; `build.rs` reads it too. The names and
//! folders are those of a Kubernetes API server, so that either can read what the other has stored.

/// Another group's kind that a subresource speaks: group, version, kind.
type Foreign = (&'static str, &'static str, &'static str);

/// Something below an object's path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Subresource {
    /// Last part of the path.
    pub name: &'static str,
    /// What it takes and answers, where that is not the object itself.
    pub kind: Option<Foreign>,
    /// Verbs in discovery's order.
    pub verbs: &'static [&'static str],
}

/// One resource in one version of its group.
#[derive(Debug, PartialEq, Eq)]
pub struct Resource {
    /// API group, empty for the core.
    pub group: &'static str,
    /// Version, such as `v1`.
    pub version: &'static str,
    /// `Pod`.
    pub kind: &'static str,
    /// `pods`.
    pub plural: &'static str,
    /// `po`.
    pub short_names: &'static [&'static str],
    /// It belongs to `kubectl get all`.
    pub is_in_all: bool,
    /// Its objects lie in namespaces.
    pub is_namespaced: bool,
    /// Its folder below `/registry/`; empty where nothing is stored.
    pub folder: &'static str,
    /// What lies below an object.
    pub subresources: &'static [Subresource],
    /// Fields that a field selector may name besides name and namespace.
    pub fields: &'static [&'static str],
}

const CHANGE: &[&str] = &["get", "patch", "update"];
const STATUS: Subresource = Subresource { name: "status", kind: None, verbs: CHANGE };
const SCALE: Subresource =
    Subresource { name: "scale", kind: Some(("autoscaling", "v1", "Scale")), verbs: CHANGE };

const fn sub(
    name: &'static str,
    kind: Option<Foreign>,
    verbs: &'static [&'static str],
) -> Subresource {
    Subresource { name, kind, verbs }
}

const fn resource(
    group: &'static str,
    kind: &'static str,
    plural: &'static str,
    folder: &'static str,
) -> Resource {
    Resource {
        group,
        version: "v1",
        kind,
        plural,
        short_names: &[],
        is_in_all: false,
        is_namespaced: true,
        folder,
        subresources: &[],
        fields: &[],
    }
}

impl Resource {
    const fn short(mut self, names: &'static [&'static str]) -> Self {
        self.short_names = names;
        self
    }

    const fn in_all(mut self) -> Self {
        self.is_in_all = true;
        self
    }

    const fn version(mut self, version: &'static str) -> Self {
        self.version = version;
        self
    }

    const fn of_cluster(mut self) -> Self {
        self.is_namespaced = false;
        self
    }

    const fn with(mut self, subresources: &'static [Subresource]) -> Self {
        self.subresources = subresources;
        self
    }

    const fn selected_by(mut self, fields: &'static [&'static str]) -> Self {
        self.fields = fields;
        self
    }

    /// `v1` or `apps/v1`.
    #[must_use]
    pub fn api_version(&self) -> String {
        if self.group.is_empty() {
            self.version.to_owned()
        } else {
            format!("{}/{}", self.group, self.version)
        }
    }

    /// The name in error messages: `pods` or `deployments.apps`.
    #[must_use]
    pub fn qualified(&self) -> String {
        if self.group.is_empty() {
            self.plural.to_owned()
        } else {
            format!("{}.{}", self.plural, self.group)
        }
    }

    /// Its name in the tables of shapes: `core.v1.Pod`.
    #[must_use]
    pub fn shape(&self) -> String {
        shape_of(self.group, self.version, self.kind)
    }

    /// Something is stored; else it is only asked, as a review is.
    #[must_use]
    pub fn is_stored(&self) -> bool {
        !self.folder.is_empty()
    }

    /// The resource in whose form its objects are stored: the first of those that share a folder.
    #[must_use]
    pub fn stored(&self) -> &'static Self {
        let found =
            RESOURCES.iter().find(|one| one.folder == self.folder && one.plural == self.plural);
        found.expect("it is one of them")
    }

    /// It has the subresource.
    #[must_use]
    pub fn has(&self, subresource: &str) -> bool {
        self.subresources.iter().any(|sub| sub.name == subresource)
    }
}

/// The name of a kind in the tables of shapes.
#[must_use]
pub fn shape_of(group: &str, version: &str, kind: &str) -> String {
    let group = group.split('.').next().filter(|group| !group.is_empty()).unwrap_or("core");
    format!("{group}.{version}.{kind}")
}

/// Groups in the order in which discovery tells them, the core first.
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

/// The versions of a group, the preferred one first.
#[must_use]
pub fn versions(group: &str) -> Vec<&'static str> {
    let mut versions: Vec<&str> = Vec::new();
    for one in RESOURCES.iter().filter(|one| one.group == group) {
        if !versions.contains(&one.version) {
            versions.push(one.version);
        }
    }
    versions
}

/// Everything that is served, by group and name; where two share a folder, its objects are stored as the first.
pub static RESOURCES: &[Resource] = &[
    resource("", "Binding", "bindings", ""),
    resource("", "ConfigMap", "configmaps", "configmaps").short(&["cm"]),
    resource("", "Endpoints", "endpoints", "services/endpoints").short(&["ep"]),
    resource("", "Event", "events", "events").short(&["ev"]).selected_by(EVENT_FIELDS),
    resource("", "LimitRange", "limitranges", "limitranges").short(&["limits"]),
    resource("", "Namespace", "namespaces", "namespaces")
        .short(&["ns"])
        .of_cluster()
        .with(&[sub("finalize", None, &["update"]), STATUS])
        .selected_by(&["status.phase"]),
    resource("", "Node", "nodes", "minions")
        .short(&["no"])
        .of_cluster()
        .with(&[STATUS])
        .selected_by(&["spec.unschedulable"]),
    resource("", "PersistentVolumeClaim", "persistentvolumeclaims", "persistentvolumeclaims")
        .short(&["pvc"])
        .with(&[STATUS]),
    resource("", "PersistentVolume", "persistentvolumes", "persistentvolumes")
        .short(&["pv"])
        .of_cluster()
        .with(&[STATUS]),
    resource("", "Pod", "pods", "pods")
        .short(&["po"])
        .in_all()
        .with(&[
            sub("attach", Some(("", "v1", "PodAttachOptions")), &["create", "get"]),
            sub("binding", Some(("", "v1", "Binding")), &["create"]),
            sub("ephemeralcontainers", None, CHANGE),
            sub("eviction", Some(("policy", "v1", "Eviction")), &["create"]),
            sub("exec", Some(("", "v1", "PodExecOptions")), &["create", "get"]),
            sub("log", None, &["get"]),
            sub("portforward", Some(("", "v1", "PodPortForwardOptions")), &["create", "get"]),
            STATUS,
        ])
        .selected_by(&[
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
        .in_all()
        .with(&[SCALE, STATUS])
        .selected_by(&["status.replicas"]),
    resource("", "ResourceQuota", "resourcequotas", "resourcequotas")
        .short(&["quota"])
        .with(&[STATUS]),
    resource("", "Secret", "secrets", "secrets").selected_by(&["type"]),
    resource("", "ServiceAccount", "serviceaccounts", "serviceaccounts")
        .short(&["sa"])
        .with(&[sub("token", Some(("authentication.k8s.io", "v1", "TokenRequest")), &["create"])]),
    resource("", "Service", "services", "services/specs")
        .short(&["svc"])
        .in_all()
        .with(&[STATUS])
        .selected_by(&["spec.clusterIP", "spec.type"]),
    resource("apps", "ControllerRevision", "controllerrevisions", "controllerrevisions"),
    resource("apps", "DaemonSet", "daemonsets", "daemonsets")
        .short(&["ds"])
        .in_all()
        .with(&[STATUS]),
    resource("apps", "Deployment", "deployments", "deployments")
        .short(&["deploy"])
        .in_all()
        .with(&[SCALE, STATUS]),
    resource("apps", "ReplicaSet", "replicasets", "replicasets")
        .short(&["rs"])
        .in_all()
        .with(&[SCALE, STATUS])
        .selected_by(&["status.replicas"]),
    resource("apps", "StatefulSet", "statefulsets", "statefulsets")
        .short(&["sts"])
        .in_all()
        .with(&[SCALE, STATUS]),
    resource("authentication.k8s.io", "SelfSubjectReview", "selfsubjectreviews", "").of_cluster(),
    resource("authentication.k8s.io", "TokenReview", "tokenreviews", "").of_cluster(),
    resource("authorization.k8s.io", "LocalSubjectAccessReview", "localsubjectaccessreviews", ""),
    resource("authorization.k8s.io", "SelfSubjectAccessReview", "selfsubjectaccessreviews", "")
        .of_cluster(),
    resource("authorization.k8s.io", "SelfSubjectRulesReview", "selfsubjectrulesreviews", "")
        .of_cluster(),
    resource("authorization.k8s.io", "SubjectAccessReview", "subjectaccessreviews", "")
        .of_cluster(),
    autoscaler("v2"),
    autoscaler("v1"),
    resource("batch", "CronJob", "cronjobs", "cronjobs").short(&["cj"]).in_all().with(&[STATUS]),
    resource("batch", "Job", "jobs", "jobs")
        .in_all()
        .with(&[STATUS])
        .selected_by(&["status.successful"]),
    resource(
        "certificates.k8s.io",
        "CertificateSigningRequest",
        "certificatesigningrequests",
        "certificatesigningrequests",
    )
    .short(&["csr"])
    .of_cluster()
    .with(&[sub("approval", None, CHANGE), STATUS])
    .selected_by(&["spec.signerName"]),
    resource("coordination.k8s.io", "Lease", "leases", "leases"),
    resource("discovery.k8s.io", "EndpointSlice", "endpointslices", "endpointslices"),
    resource("events.k8s.io", "Event", "events", "events").short(&["ev"]).selected_by(EVENT_FIELDS),
    resource("networking.k8s.io", "Ingress", "ingresses", "ingress")
        .short(&["ing"])
        .with(&[STATUS]),
    resource("networking.k8s.io", "IngressClass", "ingressclasses", "ingressclasses").of_cluster(),
    resource("networking.k8s.io", "NetworkPolicy", "networkpolicies", "networkpolicies")
        .short(&["netpol"]),
    resource("policy", "PodDisruptionBudget", "poddisruptionbudgets", "poddisruptionbudgets")
        .short(&["pdb"])
        .with(&[STATUS]),
    resource(
        "rbac.authorization.k8s.io",
        "ClusterRoleBinding",
        "clusterrolebindings",
        "clusterrolebindings",
    )
    .of_cluster(),
    resource("rbac.authorization.k8s.io", "ClusterRole", "clusterroles", "clusterroles")
        .of_cluster(),
    resource("rbac.authorization.k8s.io", "RoleBinding", "rolebindings", "rolebindings"),
    resource("rbac.authorization.k8s.io", "Role", "roles", "roles"),
    resource("scheduling.k8s.io", "PriorityClass", "priorityclasses", "priorityclasses")
        .short(&["pc"])
        .of_cluster(),
    resource("storage.k8s.io", "StorageClass", "storageclasses", "storageclasses")
        .short(&["sc"])
        .of_cluster(),
];

const fn autoscaler(version: &'static str) -> Resource {
    let plural = "horizontalpodautoscalers";
    resource("autoscaling", "HorizontalPodAutoscaler", plural, plural)
        .version(version)
        .short(&["hpa"])
        .in_all()
        .with(&[STATUS])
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

/// The resource of a group, version and plural name.
#[must_use]
pub fn find(group: &str, version: &str, plural: &str) -> Option<&'static Resource> {
    let is_it =
        |one: &&Resource| one.group == group && one.version == version && one.plural == plural;
    RESOURCES.iter().find(is_it)
}

/// The stored resource of an `apiVersion` and a kind.
#[must_use]
pub fn of_kind(api_version: &str, kind: &str) -> Option<&'static Resource> {
    let (group, version) = api_version.rsplit_once('/').unwrap_or(("", api_version));
    let is_it = |one: &&Resource| one.group == group && one.version == version && one.kind == kind;
    RESOURCES.iter().find(is_it)
}

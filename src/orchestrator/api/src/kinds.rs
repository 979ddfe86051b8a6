//! The served resources, with their names, storage key prefixes and subresources.
//!
//! This table is shared by the API server, discovery, OpenAPI, the controllers and the build
//! script. Names and key prefixes match kube-apiserver, so each can read the other's data.

use std::{
    fmt,
    ops::Deref,
    sync::{Arc, LazyLock},
};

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

/// Identifies a stored collection. All versions of a resource share it, and it is never reused.
/// It is local to one process.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ResourceId(pub(crate) u64);

/// One resource in one version of its group. Cheap to clone.
#[derive(Clone)]
pub struct Resource(Arc<ResourceInfo>);

/// The names and properties of a [`Resource`].
#[derive(Default)]
pub struct ResourceInfo {
    /// The stored collection.
    pub id: ResourceId,
    /// API group; empty for the core group.
    pub group: String,
    /// Version, such as `v1`.
    pub version: String,
    /// Kind, such as `Pod`. Not unique across groups: see [`Resource::builtin_kind`].
    pub kind: String,
    /// Kind of a list, such as `PodList`.
    pub list_kind: String,
    /// Plural name, such as `pods`.
    pub plural: String,
    /// Singular name, such as `pod`.
    pub singular: String,
    /// Short names, such as `po`.
    pub short_names: Vec<String>,
    /// Categories, such as `all`.
    pub categories: Vec<String>,
    /// Whether the resource is namespaced.
    pub is_namespaced: bool,
    /// Key prefix under `/registry/`; empty if the resource is not stored.
    pub key_prefix: String,
    /// The resource's subresources.
    pub subresources: Vec<Subresource>,
    /// Fields supported in field selectors, in addition to name and namespace.
    pub selectable_fields: Vec<String>,
    builtin_kind: &'static str,
    /// The storage version, if it is another one.
    storage: Option<Resource>,
}

impl Deref for Resource {
    type Target = ResourceInfo;

    fn deref(&self) -> &ResourceInfo {
        &self.0
    }
}

impl PartialEq for Resource {
    fn eq(&self, other: &Self) -> bool {
        self.id == other.id && self.version == other.version && self.group == other.group
    }
}

impl Eq for Resource {}

impl fmt::Debug for Resource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.api_version(), self.plural)
    }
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

const fn proxy(options: &'static str) -> Subresource {
    sub("proxy", Some(("", "v1", options)), &["create", "delete", "get", "patch", "update"])
}

fn strings(texts: &[&str]) -> Vec<String> {
    texts.iter().map(|text| (*text).to_owned()).collect()
}

fn resource(group: &str, kind: &'static str, plural: &str, key_prefix: &str) -> ResourceInfo {
    ResourceInfo {
        group: group.to_owned(),
        version: "v1".to_owned(),
        kind: kind.to_owned(),
        list_kind: format!("{kind}List"),
        plural: plural.to_owned(),
        singular: kind.to_lowercase(),
        is_namespaced: true,
        key_prefix: key_prefix.to_owned(),
        builtin_kind: kind,
        ..ResourceInfo::default()
    }
}

/// A cluster-scoped resource whose key prefix is its plural name.
fn cluster_resource(group: &str, kind: &'static str, plural: &str) -> ResourceInfo {
    resource(group, kind, plural, plural).cluster_scoped()
}

impl ResourceInfo {
    fn short(self, names: &[&str]) -> Self {
        Self { short_names: strings(names), ..self }
    }

    fn category(self, category: &str) -> Self {
        Self { categories: strings(&[category]), ..self }
    }

    fn version(self, version: &str) -> Self {
        Self { version: version.to_owned(), ..self }
    }

    fn cluster_scoped(self) -> Self {
        Self { is_namespaced: false, ..self }
    }

    fn with_subresources(self, subresources: &[Subresource]) -> Self {
        Self { subresources: subresources.to_vec(), ..self }
    }

    fn with_selectable_fields(self, fields: &[&str]) -> Self {
        Self { selectable_fields: strings(fields), ..self }
    }
}

impl Resource {
    /// Returns the kind of a built-in resource, or an empty string for a custom resource, which
    /// may have the same kind in another group.
    #[must_use]
    pub fn builtin_kind(&self) -> &'static str {
        self.0.builtin_kind
    }

    /// Returns whether a CustomResourceDefinition defines the resource.
    #[must_use]
    pub fn is_custom(&self) -> bool {
        self.0.builtin_kind.is_empty()
    }

    /// Returns whether both are versions of the same resource.
    #[must_use]
    pub fn is(&self, other: &Self) -> bool {
        self.id == other.id
    }

    /// Returns the `apiVersion`, such as `v1` or `apps/v1`.
    #[must_use]
    pub fn api_version(&self) -> String {
        if self.group.is_empty() {
            self.version.clone()
        } else {
            format!("{}/{}", self.group, self.version)
        }
    }

    /// Returns the name used in errors, such as `pods` or `deployments.apps`.
    #[must_use]
    pub fn qualified_name(&self) -> String {
        if self.group.is_empty() {
            self.plural.clone()
        } else {
            format!("{}.{}", self.plural, self.group)
        }
    }

    /// Returns the schema name, such as `core.v1.Pod`.
    #[must_use]
    pub fn schema_name(&self) -> String {
        schema_name(&self.group, &self.version, &self.kind)
    }

    /// Returns whether objects are persisted. Reviews, for example, are not.
    #[must_use]
    pub fn is_stored(&self) -> bool {
        !self.key_prefix.is_empty()
    }

    /// Returns the storage version.
    #[must_use]
    pub fn storage_resource(&self) -> &Self {
        self.storage.as_ref().unwrap_or(self)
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
    "apiregistration.k8s.io",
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
    "admissionregistration.k8s.io",
    "apiextensions.k8s.io",
    "scheduling.k8s.io",
    "coordination.k8s.io",
    "node.k8s.io",
    "discovery.k8s.io",
    "resource.k8s.io",
    "flowcontrol.apiserver.k8s.io",
];

/// Returns the versions of a group, preferred version first.
#[must_use]
pub fn versions(group: &str) -> Vec<&'static str> {
    let mut versions: Vec<&str> = Vec::new();
    for resource in builtin().iter().filter(|resource| resource.group == group) {
        if !versions.contains(&resource.version.as_str()) {
            versions.push(&resource.version);
        }
    }
    versions
}

/// Returns the built-in resources. If two share a key prefix, the first is the storage version.
#[must_use]
pub fn builtin() -> &'static [Resource] {
    static RESOURCES: LazyLock<Vec<Resource>> = LazyLock::new(|| {
        let mut resources: Vec<Resource> = Vec::new();
        let infos = [core(), groups(), extensions()].into_iter().flatten();
        for (index, info) in (0..).zip(infos) {
            let storage = resources
                .iter()
                .find(|other| other.is_stored() && other.key_prefix == info.key_prefix);
            let id = storage.map_or(ResourceId(index), |storage| storage.id);
            let info = ResourceInfo { id, storage: storage.cloned(), ..info };
            resources.push(Resource(Arc::new(info)));
        }
        resources
    });
    &RESOURCES
}

fn core() -> Vec<ResourceInfo> {
    vec![
        resource("", "Binding", "bindings", ""),
        resource("", "ConfigMap", "configmaps", "configmaps").short(&["cm"]),
        resource("", "Endpoints", "endpoints", "services/endpoints").short(&["ep"]),
        resource("", "Event", "events", "events")
            .short(&["ev"])
            .with_selectable_fields(EVENT_FIELDS),
        resource("", "LimitRange", "limitranges", "limitranges").short(&["limits"]),
        resource("", "Namespace", "namespaces", "namespaces")
            .short(&["ns"])
            .cluster_scoped()
            .with_subresources(&[sub("finalize", None, &["update"]), STATUS])
            .with_selectable_fields(&["status.phase"]),
        resource("", "Node", "nodes", "minions")
            .short(&["no"])
            .cluster_scoped()
            .with_subresources(&[proxy("NodeProxyOptions"), STATUS])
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
            .category("all")
            .with_subresources(&[
                sub("attach", Some(("", "v1", "PodAttachOptions")), &["create", "get"]),
                sub("binding", Some(("", "v1", "Binding")), &["create"]),
                sub("ephemeralcontainers", None, UPDATE_VERBS),
                sub("eviction", Some(("policy", "v1", "Eviction")), &["create"]),
                sub("exec", Some(("", "v1", "PodExecOptions")), &["create", "get"]),
                sub("log", None, &["get"]),
                sub("portforward", Some(("", "v1", "PodPortForwardOptions")), &["create", "get"]),
                proxy("PodProxyOptions"),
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
            .category("all")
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
            .category("all")
            .with_subresources(&[proxy("ServiceProxyOptions"), STATUS])
            .with_selectable_fields(&["spec.clusterIP", "spec.type"]),
    ]
}

fn groups() -> Vec<ResourceInfo> {
    vec![
        resource("apps", "ControllerRevision", "controllerrevisions", "controllerrevisions"),
        resource("apps", "DaemonSet", "daemonsets", "daemonsets")
            .short(&["ds"])
            .category("all")
            .with_subresources(&[STATUS]),
        resource("apps", "Deployment", "deployments", "deployments")
            .short(&["deploy"])
            .category("all")
            .with_subresources(&[SCALE, STATUS]),
        resource("apps", "ReplicaSet", "replicasets", "replicasets")
            .short(&["rs"])
            .category("all")
            .with_subresources(&[SCALE, STATUS])
            .with_selectable_fields(&["status.replicas"]),
        resource("apps", "StatefulSet", "statefulsets", "statefulsets")
            .short(&["sts"])
            .category("all")
            .with_subresources(&[SCALE, STATUS]),
        resource("authentication.k8s.io", "SelfSubjectReview", "selfsubjectreviews", "")
            .cluster_scoped(),
        resource("authentication.k8s.io", "TokenReview", "tokenreviews", "").cluster_scoped(),
        resource(
            "authorization.k8s.io",
            "LocalSubjectAccessReview",
            "localsubjectaccessreviews",
            "",
        ),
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
            .category("all")
            .with_subresources(&[STATUS]),
        resource("batch", "Job", "jobs", "jobs")
            .category("all")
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
    ]
}

fn extensions() -> Vec<ResourceInfo> {
    let admission = |kind, plural| {
        cluster_resource("admissionregistration.k8s.io", kind, plural).category("api-extensions")
    };
    let extension = |group: &str, kind, plural: &str| {
        resource(group, kind, plural, &format!("{group}/{plural}"))
            .cluster_scoped()
            .category("api-extensions")
            .with_subresources(&[STATUS])
    };
    let flow_control = |kind, plural| {
        cluster_resource("flowcontrol.apiserver.k8s.io", kind, plural).with_subresources(&[STATUS])
    };
    let namespaced = |group, kind, plural| resource(group, kind, plural, plural);
    vec![
        admission("MutatingAdmissionPolicy", "mutatingadmissionpolicies"),
        admission("MutatingAdmissionPolicyBinding", "mutatingadmissionpolicybindings"),
        admission("MutatingWebhookConfiguration", "mutatingwebhookconfigurations"),
        admission("ValidatingAdmissionPolicy", "validatingadmissionpolicies")
            .with_subresources(&[STATUS]),
        admission("ValidatingAdmissionPolicyBinding", "validatingadmissionpolicybindings"),
        admission("ValidatingWebhookConfiguration", "validatingwebhookconfigurations"),
        extension("apiextensions.k8s.io", "CustomResourceDefinition", "customresourcedefinitions")
            .short(&["crd", "crds"]),
        extension("apiregistration.k8s.io", "APIService", "apiservices"),
        flow_control("FlowSchema", "flowschemas"),
        flow_control("PriorityLevelConfiguration", "prioritylevelconfigurations"),
        cluster_resource("networking.k8s.io", "IPAddress", "ipaddresses").short(&["ip"]),
        cluster_resource("networking.k8s.io", "ServiceCIDR", "servicecidrs")
            .with_subresources(&[STATUS]),
        cluster_resource("node.k8s.io", "RuntimeClass", "runtimeclasses"),
        cluster_resource("resource.k8s.io", "DeviceClass", "deviceclasses"),
        namespaced("resource.k8s.io", "ResourceClaim", "resourceclaims")
            .with_subresources(&[STATUS]),
        namespaced("resource.k8s.io", "ResourceClaimTemplate", "resourceclaimtemplates"),
        cluster_resource("resource.k8s.io", "ResourceSlice", "resourceslices")
            .with_selectable_fields(&["spec.driver", "spec.nodeName"]),
        cluster_resource("storage.k8s.io", "CSIDriver", "csidrivers"),
        cluster_resource("storage.k8s.io", "CSINode", "csinodes"),
        namespaced("storage.k8s.io", "CSIStorageCapacity", "csistoragecapacities"),
        cluster_resource("storage.k8s.io", "VolumeAttachment", "volumeattachments")
            .with_subresources(&[STATUS]),
        cluster_resource("storage.k8s.io", "VolumeAttributesClass", "volumeattributesclasses")
            .short(&["vac"]),
    ]
}

fn autoscaler(version: &str) -> ResourceInfo {
    let plural = "horizontalpodautoscalers";
    resource("autoscaling", "HorizontalPodAutoscaler", plural, plural)
        .version(version)
        .short(&["hpa"])
        .category("all")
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

/// Finds a built-in resource by group, version and plural name.
#[must_use]
pub fn find(group: &str, version: &str, plural: &str) -> Option<&'static Resource> {
    let is_match = |resource: &&Resource| {
        resource.group == group && resource.version == version && resource.plural == plural
    };
    builtin().iter().find(is_match)
}

/// Finds a built-in resource by `apiVersion` and kind.
#[must_use]
pub fn find_by_kind(api_version: &str, kind: &str) -> Option<&'static Resource> {
    let (group, version) = api_version.rsplit_once('/').unwrap_or(("", api_version));
    let is_match = |resource: &&Resource| {
        resource.group == group && resource.version == version && resource.kind == kind
    };
    builtin().iter().find(is_match)
}

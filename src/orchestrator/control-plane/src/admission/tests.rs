//! Tests the plugins that protect tenants and nodes from each other.

use std::time::Duration;

use serde_json::json;
use tripod_kube_api::load_balancer::{Mode, Pool};
use tripod_storage::{
    KeyValue,
    command::{Event, EventKind},
};

use super::*;
use crate::{
    authn::NODES_GROUP,
    ca::MASTERS_GROUP,
    resources::{
        config_maps, deployments, events, leases, nodes, pods, runtime_classes, service_accounts,
        services,
    },
    settings::{PodSecurityLevel, tests::FakeEnvironment},
    store::WatchEvent,
};

const LABEL: &str = "pod-security.kubernetes.io/";

/// A request in namespace `ns`, by default a create by a user without groups.
struct Request {
    cache: WatchCache,
    settings: Settings,
    user: User,
    namespace: &'static str,
    subresource: &'static str,
    old: Option<Value>,
}

impl Request {
    fn new() -> Self {
        let cache = WatchCache::default();
        cache.apply(WatchEvent::List { revision: 1, kvs: Vec::new() }, Duration::ZERO);
        let (settings, user) = (Settings::default(), User::default());
        let request = Self { cache, settings, user, namespace: "ns", subresource: "", old: None };
        request.label(&[]);
        request
    }

    fn from_node() -> Self {
        let user = User::new("system:node:n1".into(), vec![NODES_GROUP.into()], String::new());
        Self { user, ..Self::new() }
    }

    fn store(&self, resource: &Resource, namespace: &str, name: &str, mut object: Value) {
        object["metadata"]["name"] = name.into();
        let kv = KeyValue {
            key: object_key(resource, namespace, name).into(),
            value: object.to_string().into(),
            mod_revision: self.cache.revision() + 1,
            ..KeyValue::default()
        };
        let event = Event { kind: EventKind::Put, kv, prev_kv: None };
        self.cache.apply(WatchEvent::Events(vec![event]), Duration::ZERO);
    }

    fn label(&self, labels: &[(&str, &str)]) {
        self.store(namespaces(), "", self.namespace, namespace(labels));
    }

    /// Runs `plugin`. Returns the warnings, or the error message.
    fn run(
        &self,
        resource: &Resource,
        name: &str,
        plugin: impl FnOnce(&Attributes<'_>) -> Result<(), Status>,
    ) -> Result<Vec<String>, String> {
        let warnings = Warnings::default();
        let caller = Caller { warnings: Some(warnings.clone()), ..Caller::default() };
        let attrs = Attributes {
            user: &self.user,
            operation: if self.old.is_some() { Operation::Update } else { Operation::Create },
            resource,
            subresource: self.subresource,
            namespace: self.namespace,
            name,
            old: self.old.as_ref(),
            old_revision: 0,
            dry_run: false,
            delete_options: None,
            caller: &caller,
            cache: &self.cache,
            env: &FakeEnvironment::default(),
            settings: &self.settings,
            misses: Mutex::default(),
        };
        plugin(&attrs).map(|()| warnings.take()).map_err(|status| status.message)
    }

    /// Runs all validating plugins.
    fn validate(&self, resource: &Resource, object: &Value) -> Result<Vec<String>, String> {
        self.run(resource, text(object, "metadata.name"), |attrs| validate(attrs, object))
    }

    #[track_caller]
    fn assert_rejects(&self, resource: &Resource, object: &Value, reason: &str) {
        let outcome = self.validate(resource, object);
        assert!(outcome.as_ref().is_err_and(|message| message.contains(reason)), "{outcome:?}");
    }
}

fn namespace(labels: &[(&str, &str)]) -> Value {
    let labels: Value =
        labels.iter().map(|(key, value)| (format!("{LABEL}{key}"), *value)).collect();
    json!({ "metadata": { "name": "ns", "labels": labels } })
}

fn host_pod(image: &str) -> Value {
    let spec = json!({ "hostPID": true, "containers": [{ "name": "c", "image": image }] });
    json!({ "metadata": { "name": "p" }, "spec": spec })
}

/// The expected messages were recorded from kube-apiserver 1.34.
#[test]
fn pod_security_rejects_what_kubernetes_rejects() {
    let cases: Value = serde_json::from_str(include_str!("pod_security/reference.json")).unwrap();
    let request = Request::new();
    for case in cases.as_array().unwrap() {
        for (profile, expected) in case["expected"].as_object().unwrap() {
            let (level, version) = profile.split_once(':').unwrap();
            request.label(&[("enforce", level), ("enforce-version", version)]);
            let message = request.validate(pods(), &case["pod"]).err();
            assert_eq!(message.as_deref(), expected.as_str(), "{profile}");
        }
    }
}

#[test]
fn default_level_spares_kube_system_and_labeled_namespaces() {
    let mut request = Request::new();
    assert_eq!(request.validate(pods(), &host_pod("a")), Ok(vec![]));
    request.settings.pod_security_level = PodSecurityLevel::Baseline;
    request.assert_rejects(pods(), &host_pod("a"), "violates PodSecurity \"baseline:latest\"");
    let warning = "would violate PodSecurity \"baseline:latest\": host namespaces (hostPID=true)";
    let deployment = json!({ "spec": { "template": host_pod("a") } });
    assert_eq!(request.validate(deployments(), &deployment), Ok(vec![warning.to_owned()]));
    request.label(&[("enforce", "privileged"), ("warn", "baseline")]);
    assert_eq!(request.validate(pods(), &host_pod("a")), Ok(vec![warning.to_owned()]));
    request.label(&[("enforce", "invalid")]);
    request.assert_rejects(pods(), &host_pod("a"), "\"restricted:latest\"");
    request.namespace = "kube-system";
    request.label(&[]);
    assert_eq!(request.validate(pods(), &host_pod("a")), Ok(vec![]));
}

#[test]
fn missing_namespace_rejects_only_new_containers() {
    let request = Request { namespace: "gone", old: Some(host_pod("a")), ..Request::new() };
    request.assert_rejects(pods(), &host_pod("b"), "namespaces \"gone\" not found");
    assert_eq!(request.validate(pods(), &host_pod("a")), Ok(vec![]));
    let deployment = json!({ "spec": { "template": host_pod("a") } });
    assert_eq!(request.validate(deployments(), &deployment), Ok(vec![]));
}

#[test]
fn existing_pod_is_checked_only_for_new_images_and_containers() {
    let mut request = Request { old: Some(host_pod("a")), ..Request::new() };
    request.label(&[("enforce", "baseline")]);
    let mut pod = host_pod("a");
    pod["metadata"]["labels"] = json!({ "a": "b" });
    assert_eq!(request.validate(pods(), &pod), Ok(vec![]));
    request.assert_rejects(pods(), &host_pod("b"), "hostPID=true");
    request.subresource = "ephemeralcontainers";
    let context = json!({ "privileged": true });
    pod["spec"]["ephemeralContainers"] = json!([{ "name": "debug", "securityContext": context }]);
    request.assert_rejects(pods(), &pod, "privileged (container \"debug\"");
}

#[test]
fn namespace_labels_are_validated_and_existing_pods_reported() {
    let mut request = Request::new();
    let invalid = namespace(&[("warn", "strict"), ("audit-version", "v1.07")]);
    request.assert_rejects(namespaces(), &invalid, "must be one of privileged, baseline");
    request.assert_rejects(namespaces(), &invalid, "must be \"latest\" or \"v1.x\"");
    request.old = Some(invalid.clone());
    assert_eq!(request.validate(namespaces(), &invalid), Ok(vec![]));
    for name in ["p1", "p2"] {
        request.store(pods(), "ns", name, host_pod("a"));
    }
    let expected = [
        "existing pods in namespace \"ns\" violate the new PodSecurity enforce level \"baseline:latest\"",
        "p1 (and 1 other pod): host namespaces",
    ];
    assert_eq!(
        request.validate(namespaces(), &namespace(&[("enforce", "baseline")])).unwrap(),
        expected
    );
}

#[test]
fn node_cannot_attract_pods() {
    let mut request = Request::from_node();
    let labeled = |key: &str| json!({ "metadata": { "name": "n1", "labels": { key: "x" } } });
    request.assert_rejects(nodes(), &json!({ "metadata": { "name": "n2" } }), "modify node \"n2\"");
    for (key, is_allowed) in [
        ("topology.kubernetes.io/zone", true),
        ("a.node.kubernetes.io/b", true),
        ("notkubernetes.io/a", true),
        ("node-restriction.kubernetes.io/a", false),
        ("node-role.kubernetes.io/control-plane", false),
        ("x.k8s.io/a", false),
    ] {
        assert_eq!(request.validate(nodes(), &labeled(key)).is_ok(), is_allowed, "{key}");
    }
    let mut old = labeled("node-role.kubernetes.io/edge");
    old["spec"] = json!({ "taints": [{ "key": "a", "effect": "NoSchedule" }] });
    request.old = Some(old.clone());
    for (parent, field, value, reason) in [
        ("spec", "taints", json!([]), "modify taints"),
        ("metadata", "labels", json!({}), "modify labels: node-role.kubernetes.io/edge"),
        ("metadata", "ownerReferences", json!([{ "uid": "gone" }]), "modify ownerReferences"),
    ] {
        let mut new = old.clone();
        new[parent][field] = value;
        request.assert_rejects(nodes(), &new, reason);
    }
    assert!(request.validate(nodes(), &old).is_ok());
}

#[test]
fn node_writes_only_its_own_lease_and_pod_status() {
    let mut request = Request { namespace: "kube-node-lease", ..Request::from_node() };
    assert!(request.validate(leases(), &json!({ "metadata": { "name": "n1" } })).is_ok());
    request.assert_rejects(leases(), &json!({ "metadata": { "name": "n2" } }), "same name");
    let pod = |node: &str, app: &str| json!({ "metadata": { "labels": { "app": app } }, "spec": { "nodeName": node } });
    request.assert_rejects(pods(), &pod("n1", "a"), "only create mirror pods");
    (request.subresource, request.old) = ("status", Some(pod("n1", "a")));
    assert!(request.validate(pods(), &pod("n1", "a")).is_ok());
    request.assert_rejects(pods(), &pod("n1", "b"), "cannot update labels");
    request.old = Some(pod("n2", "a"));
    request.assert_rejects(pods(), &pod("n1", "a"), "spec.nodeName set to itself");
}

#[test]
fn node_only_records_the_creation_and_deletion_of_volume_data() {
    use tripod_kube_api::local_volume::{DIRECTORY_ANNOTATION, FINALIZER, NODE_LABEL};
    let (mut request, volumes) = (Request::from_node(), crate::resources::volumes());
    let metadata = json!({ "labels": { NODE_LABEL: "n1" }, "annotations": { "a": "b" }, "finalizers": [FINALIZER] });
    let mut volume = json!({ "metadata": metadata, "spec": { "claimRef": { "name": "c" } } });
    request.old = Some(volume.clone());
    volume["metadata"]["annotations"][DIRECTORY_ANNOTATION] = "/data".into();
    assert!(request.validate(volumes, &volume).is_ok());
    request.old = Some(volume.clone());
    for (parent, field, value) in [
        ("spec", "claimRef", json!({ "name": "other" })),
        ("metadata", "labels", json!({ NODE_LABEL: "n2" })),
        ("metadata", "annotations", json!({ "a": "b" })),
        ("metadata", "finalizers", json!([])),
    ] {
        let mut new = volume.clone();
        new[parent][field] = value;
        request.assert_rejects(volumes, &new, "can only add the annotation");
    }
    volume["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
    request.old = Some(volume.clone());
    volume["metadata"].as_object_mut().unwrap().remove("finalizers");
    assert!(request.validate(volumes, &volume).is_ok());
}

#[test]
fn node_gets_only_tokens_that_its_pods_mount() {
    let request = Request { subresource: "token", ..Request::from_node() };
    let sources =
        json!([{ "serviceAccountToken": {} }, { "serviceAccountToken": { "audience": "vault" } }]);
    for node in ["n1", "n2"] {
        let spec =
            json!({ "nodeName": node, "volumes": [{ "projected": { "sources": sources } }] });
        request.store(pods(), "ns", node, json!({ "metadata": { "uid": "u" }, "spec": spec }));
    }
    let token = |pod: &str, audiences: &[&str]| json!({ "spec": { "audiences": audiences, "boundObjectRef": { "kind": "Pod", "name": pod, "uid": "u" } } });
    for audiences in [&[][..], &["vault"], &[crate::ca::ISSUER]] {
        assert_eq!(request.validate(service_accounts(), &token("n1", audiences)), Ok(vec![]));
    }
    for (token, reason) in [
        (token("n1", &["db"]), "not found in pod spec volume"),
        (token("n1", &["vault", "db"]), "0 or 1 audiences"),
        (token("n2", &[]), "different node"),
        (json!({}), "not bound to a pod"),
    ] {
        request.assert_rejects(service_accounts(), &token, reason);
    }
}

#[test]
fn runtime_class_sets_overhead_and_scheduling() {
    let request = Request::new();
    let scheduling = json!({ "nodeSelector": { "vm": "yes" }, "tolerations": [{ "key": "vm" }] });
    let class = json!({ "overhead": { "podFixed": { "cpu": "1" } }, "scheduling": scheduling });
    request.store(runtime_classes(), "", "vm", class);
    let admit = |spec: Value| {
        let mut pod = json!({ "spec": spec });
        let outcome = request.run(pods(), "p", |attrs| {
            runtime_class::mutate(attrs, &mut pod)?;
            runtime_class::mutate(attrs, &mut pod)?;
            validate(attrs, &pod)
        });
        outcome.map(|_| pod["spec"].take())
    };
    let spec = admit(json!({ "runtimeClassName": "vm" })).unwrap();
    assert_eq!(spec["overhead"], json!({ "cpu": "1" }));
    assert!(["nodeSelector", "tolerations"].iter().all(|field| spec[field] == scheduling[field]));
    for (spec, reason) in [
        (json!({ "runtimeClassName": "gone" }), "RuntimeClass \"gone\" not found"),
        (json!({ "runtimeClassName": "vm", "overhead": { "cpu": "0" } }), "doesn't match"),
        (json!({ "runtimeClassName": "vm", "nodeSelector": { "vm": "no" } }), "conflict"),
        (json!({ "overhead": { "cpu": "-50" } }), "without corresponding RuntimeClass"),
    ] {
        assert!(admit(spec).unwrap_err().contains(reason), "{reason}");
    }
}

fn pool() -> Pool {
    let address = [192, 0, 2, 6].into();
    Pool { center: String::new(), mode: Mode::L2, ranges: vec![(address, address)] }
}

#[test]
fn load_balancer_service_warns_only_without_a_pool_or_another_class() {
    let mut request = Request::new();
    let warnings = |request: &Request, class: Option<&str>| {
        let service = json!({ "spec": { "type": "LoadBalancer", "loadBalancerClass": class } });
        request.run(services(), "s", |attrs| validate(attrs, &service)).unwrap().len()
    };
    assert_eq!((warnings(&request, None), warnings(&request, Some("a.test/b"))), (1, 0));
    request.settings.load_balancer_pools = vec![pool()];
    assert_eq!(warnings(&request, None), 0);
}

#[test]
fn external_ips_cannot_capture_traffic() {
    let mut request = Request::new();
    request.settings.load_balancer_pools = vec![pool()];
    let service = |ip: &str, port: u16| json!({ "spec": { "externalIPs": [ip], "ports": [{ "port": port }] } });
    let annotations = json!({ "tripod.io/address": "192.0.2.1:7443" });
    request.store(
        leases(),
        "kube-system",
        "member",
        json!({ "metadata": { "annotations": annotations } }),
    );
    // The address and port, and whether a tenant and an administrator may use them.
    for (ip, port, expected) in [
        ("10.96.0.10", 53, [false, false]),
        ("::ffff:10.96.0.1", 443, [false, false]),
        ("10.244.1.2", 80, [false, false]),
        ("192.0.2.1", 7443, [false, false]),
        ("192.0.2.1", 2379, [false, false]),
        ("192.0.2.1", 80, [false, true]),
        ("192.0.2.2", 22, [false, true]),
        ("8.8.8.8", 53, [false, true]),
        ("192.0.2.6", 80, [false, false]),
    ] {
        let is_allowed = ["tenants", MASTERS_GROUP].map(|group| {
            request.user.groups = vec![group.to_owned()];
            request.validate(services(), &service(ip, port)).is_ok()
        });
        assert_eq!(is_allowed, expected, "{ip}:{port}");
    }
}

#[test]
fn node_cannot_choose_its_pod_cidr() {
    let request = Request::from_node();
    let node = |cidr: &str| {
        let metadata = json!({ "name": "n1" });
        json!({ "apiVersion": "v1", "kind": "Node", "metadata": metadata, "spec": { "podCIDR": cidr } })
    };
    assert!(request.validate(nodes(), &node("")).is_ok());
    for cidr in ["10.244.1.0/24", "0.0.0.0/0", "10.244.0.0/16", "10.244.2.0/25", "10.96.0.0/24"] {
        request.assert_rejects(nodes(), &node(cidr), "not allowed to set podCIDR");
    }
}

#[test]
fn node_cannot_fill_the_store() {
    let mut request = Request { namespace: "kube-system", ..Request::from_node() };
    request.label(&[]);
    request.settings.namespace_storage_bytes = Some(10_000);
    assert!(request.validate(events(), &json!({})).is_ok());
    request.store(events(), "kube-system", "large", json!({ "message": "a".repeat(5_000) }));
    request.assert_rejects(events(), &json!({}), "exceeded the storage limit");

    request.namespace = "";
    let resource = crate::resources::signing_requests();
    let csr = |node: &str, signer: &str| {
        let user = format!("system:node:{node}");
        json!({
            "apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest",
            "spec": { "username": user, "signerName": signer, "request": "" },
        })
    };
    request.assert_rejects(resource, &csr("n1", &"a".repeat(20_000)), "at most 16384 bytes");
    for (node, is_allowed) in [("n2", true), ("n1", false)] {
        (0..64).for_each(|i| request.store(resource, "", &format!("{node}-{i}"), csr(node, "a")));
        assert_eq!(request.validate(resource, &csr("n1", "a")).is_ok(), is_allowed, "{node}");
    }
}

#[test]
fn full_namespace_can_only_shrink() {
    let mut request = Request::new();
    request.settings.namespace_storage_bytes = Some(10_000);
    let sized = |bytes: usize| json!({ "metadata": {}, "data": { "a": "a".repeat(bytes) } });
    assert!(request.validate(config_maps(), &sized(20_000)).is_ok());
    request.store(config_maps(), "ns", "large", sized(20_000));
    request.assert_rejects(config_maps(), &sized(1), "exceeded the storage limit of namespace ns");
    assert!(request.validate(events(), &json!({})).is_ok(), "Events have their own limit");
    let reviews = crate::resources::kind("authorization.k8s.io/v1", "LocalSubjectAccessReview");
    assert!(request.validate(reviews, &json!({})).is_ok(), "a review is not stored");
    request.old = Some(sized(20_000));
    request.assert_rejects(config_maps(), &sized(20_001), "exceeded the storage limit");
    assert!(request.validate(config_maps(), &sized(19_000)).is_ok());
    request.user.groups = vec![MASTERS_GROUP.to_owned()];
    assert!(request.validate(config_maps(), &sized(20_001)).is_ok());
}

#[test]
fn shorter_update_cannot_take_more_memory_than_a_limit_allows() {
    let padded =
        |text: &str| json!({ "metadata": { "annotations": { "a": text.repeat(200_000) } } });
    let labels: Value = (0..4000).map(|i| (i.to_string(), "")).collect();
    let labeled = json!({ "metadata": { "labels": labels } });
    let containers = json!({ "metadata": {}, "spec": { "containers": vec![json!({}); 60_000] } });
    for (memory_limit, namespace_limit, new, reason) in [
        (1 << 30, 10_000, &labeled, "exceeded the storage limit"),
        (1 << 20, 1 << 30, &labeled, "short of memory"),
        (1 << 30, 1 << 30, &containers, "when it is decoded"),
    ] {
        let mut request = Request::new();
        let environment = std::sync::Arc::new(FakeEnvironment::default());
        request.cache.memory = crate::memory::Memory::new(memory_limit, environment).into();
        request.settings.namespace_storage_bytes = Some(namespace_limit);
        request.store(pods(), "ns", "a", padded("a"));
        request.old = Some(padded("a"));
        let update = |new| request.run(pods(), "a", |attrs| storage_limit::validate(attrs, new));
        let same_size = padded("b");
        assert_eq!(update(&same_size), Ok(Vec::new()));
        assert!(new.to_string().len() < same_size.to_string().len());
        assert!(update(new).is_err_and(|error| error.contains(reason)), "{reason}");
    }
}

#[test]
fn removing_a_finalizer_has_priority_only_without_growth() {
    let mut request = Request::new();
    request.settings.namespace_storage_bytes = Some(10_000);
    let sized = |bytes: usize| json!({ "metadata": {}, "data": { "a": "a".repeat(bytes) } });
    request.store(config_maps(), "ns", "large", sized(20_000));
    request.cache.set_store_size(90_000, 100_000);
    request.old = Some(json!({ "metadata": { "finalizers": ["a/b"] }, "data": { "a": "a" } }));
    assert!(request.validate(config_maps(), &sized(1)).is_ok());
    request.assert_rejects(config_maps(), &sized(1000), "exceeded the storage limit");
    request.cache.set_store_size(99_000, 100_000);
    request.assert_rejects(config_maps(), &sized(1), "namespace ns has stored or recently written");
    let mut last = sized(1);
    last["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
    assert!(request.validate(config_maps(), &last).is_ok(), "this write removes the object");
}

#[test]
fn restart_gives_a_tenant_no_new_share_of_a_full_store() {
    let mut request = Request::new();
    request.store(config_maps(), "ns", "large", json!({ "data": { "a": "a".repeat(1000) } }));
    request.old = Some(json!({ "metadata": { "finalizers": ["a/b"] } }));
    for (used, is_allowed) in [(93_000, true), (94_000, false)] {
        request.cache.set_store_size(used, 100_000);
        assert_eq!(request.validate(config_maps(), &json!({ "metadata": {} })).is_ok(), is_allowed);
    }
}

#[test]
fn new_namespace_gives_a_tenant_no_share_of_the_last_reserve() {
    let mut request = Request::new();
    let object = json!({ "metadata": {}, "status": { "phase": "Failed" } });
    let mut finalized = object.clone();
    finalized["metadata"]["finalizers"] = json!(["a/b"]);
    for (old, used_max) in
        [(None, 62_000_000), (Some(finalized), 63_000_000), (Some(json!({})), 63_000_000)]
    {
        request.old = old;
        for (used, is_allowed) in [(used_max, true), (used_max + 1, false)] {
            request.cache.set_store_size(used, 64_000_000);
            let outcome = request.run(pods(), "a", |attrs| storage_limit::validate(attrs, &object));
            assert_eq!(outcome.is_ok(), is_allowed, "at {used}: {outcome:?}");
        }
    }
}

#[test]
fn service_account_does_not_multiply_a_pod() {
    let request = Request::new();
    for (name, count) in [("few", 100), ("many", 5000)] {
        let account = json!({ "imagePullSecrets": vec![json!({ "name": "a" }); count] });
        request.store(crate::resources::service_accounts(), "ns", name, account);
    }
    let volume = json!({ "name": format!("kube-api-access-{}", "a".repeat(100_000)) });
    for (account, containers, is_allowed) in
        [("few", 1, true), ("few", 500, true), ("many", 1, false)]
    {
        let containers = vec![json!({ "name": "a" }); containers];
        let mut pod = json!({ "spec": { "serviceAccountName": account, "containers": containers, "volumes": [volume] } });
        let outcome = request.run(pods(), "p", |attrs| mutate(attrs, &mut pod));
        assert_eq!(outcome.is_ok(), is_allowed, "{outcome:?}");
        assert!(pod.to_string().len() < 300_000);
    }
}

#[test]
fn repeated_deletes_are_throttled_like_updates() {
    let mut request = Request::new();
    request.store(config_maps(), "ns", "large", json!({ "data": { "a": "a".repeat(20_000) } }));
    let terminating = |grace_s: i64| {
        let at = "2026-01-01T00:00:00Z";
        json!({ "metadata": { "deletionTimestamp": at, "deletionGracePeriodSeconds": grace_s } })
    };
    for (old, grace_s, is_allowed) in [
        (json!({ "metadata": {} }), 30, true),
        (terminating(30), 29, false),
        (terminating(30), 0, true),
        (terminating(0), 0, false),
    ] {
        request.old = Some(old);
        let new = terminating(grace_s);
        for (used, is_allowed) in [(90_000, is_allowed), (99_000, false)] {
            request.cache.set_store_size(used, 100_000);
            let outcome =
                request.run(pods(), "p", |attrs| storage_limit::validate_delete(attrs, &new));
            assert_eq!(outcome.is_ok(), is_allowed, "{:?} to {grace_s} at {used}", request.old);
        }
    }
}

#[test]
fn system_scopes_and_pod_subresources_have_a_budget_too() {
    let large = json!({ "data": { "a": "a".repeat(20_000) } });
    for (namespace, resource, subresource) in [
        ("kube-system", config_maps(), ""),
        ("kube-node-lease", config_maps(), ""),
        ("", runtime_classes(), ""),
        ("ns", pods(), "binding"),
        ("ns", pods(), "eviction"),
    ] {
        let request = Request { namespace, subresource, ..Request::new() };
        request.store(resource, namespace, "large", large.clone());
        for (used, is_allowed) in [(90_000, true), (99_000, false)] {
            request.cache.set_store_size(used, 100_000);
            let outcome =
                request.run(resource, "a", |attrs| storage_limit::validate(attrs, &large));
            assert_eq!(outcome.is_ok(), is_allowed, "{namespace:?} {subresource:?} at {used}");
        }
    }
}

#[test]
fn node_is_limited_in_size_and_in_bytes_written() {
    let sized =
        |name: &str, bytes| json!({ "metadata": { "name": name }, "status": "a".repeat(bytes) });
    for (namespace, resource, subresource, bytes_max) in [
        ("kube-node-lease", leases(), "", 16_384),
        ("", nodes(), "", 262_144),
        ("", nodes(), "status", 262_144),
        ("kube-system", pods(), "status", 262_144),
    ] {
        let mut request = Request { namespace, subresource, ..Request::from_node() };
        let mut is_allowed = |old: Value, new: Value| {
            request.old = Some(old);
            request.run(resource, "", |attrs| storage_limit::validate(attrs, &new)).is_ok()
        };
        assert!(is_allowed(sized("n1", 1), sized("n1", bytes_max - 100)));
        assert!(!is_allowed(sized("n1", 1), sized("n1", bytes_max)));
        assert!(is_allowed(sized("n1", 2 * bytes_max), sized("n1", bytes_max)));

        (0..2).for_each(|_| request.store(resource, namespace, "n1", sized("n1", 8000)));
        request.cache.set_store_size(90_000, 100_000);
        // Pods count against their namespace.
        for (name, is_allowed) in [("n1", false), ("n2", !resource.is(pods()))] {
            request.old = Some(sized(name, 1));
            let outcome = request
                .run(resource, name, |attrs| storage_limit::validate(attrs, &sized(name, 2)));
            assert_eq!(outcome.is_ok(), is_allowed, "{} {name}", resource.kind);
        }
    }
}

#[test]
fn node_cannot_fill_the_store_through_many_namespaces() {
    let object = json!({ "metadata": { "name": "a" }, "status": "a" });
    for (resource, subresource, used_max) in [(events(), "", 75_000), (pods(), "status", 87_500)] {
        let mut request = Request { namespace: "unused", subresource, ..Request::from_node() };
        request.old = Some(object.clone());
        for (used, is_allowed) in [(used_max, true), (used_max + 1, false)] {
            request.cache.set_store_size(used, 100_000);
            let outcome =
                request.run(resource, "a", |attrs| storage_limit::validate(attrs, &object));
            assert_eq!(outcome.is_ok(), is_allowed, "{} at {used}", resource.kind);
        }
        // A pod can still end, but an Event gains nothing from losing a finalizer.
        let running =
            json!({ "metadata": { "finalizers": ["a/b"] }, "status": {}, "a": "a".repeat(99) });
        let mut ended = json!({ "metadata": {}, "status": { "phase": "Failed" } });
        if resource.is(pods()) {
            ended["metadata"] = running["metadata"].clone();
        }
        request.old = Some(running);
        let outcome = request.run(resource, "a", |attrs| storage_limit::validate(attrs, &ended));
        assert_eq!(outcome.is_ok(), resource.is(pods()));
    }
}

#[test]
fn new_node_is_tainted_unless_it_is_ready() {
    let taint = json!({ "key": "node.kubernetes.io/not-ready", "effect": "NoSchedule" });
    for (status, want) in [("False", json!([taint])), ("True", Value::Null)] {
        let mut node =
            json!({ "status": { "conditions": [{ "type": "Ready", "status": status }] } });
        for _ in 0..2 {
            Request::new()
                .run(nodes(), "n", |attrs| defaults::taint_new_node(attrs, &mut node))
                .unwrap();
        }
        assert_eq!(node["spec"]["taints"], want);
    }
}

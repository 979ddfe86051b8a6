//! Creates the system namespaces, default roles, priority classes and the `kubernetes` Service.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

use k8s_openapi::api::{
    coordination::v1::Lease,
    core::v1::{Endpoints, Namespace, Service},
    discovery::v1::EndpointSlice,
    rbac::v1::{ClusterRole, ClusterRoleBinding, PolicyRule, Role},
    scheduling::v1::PriorityClass,
};
use serde_json::{Value, json};
use tripod_kube_api::{
    kinds::Resource,
    meta::{child_object_mut, items},
    selector::Selector,
};
use tripod_storage::Revision;

use super::endpoint_slices::SERVICE_NAME_LABEL;
use crate::{
    aggregation::AUTHENTICATION_CONFIG_MAP,
    authz::roles::{
        aggregation_sources, cluster_role_bindings, cluster_roles, labels_and_aggregation,
    },
    cache::{Change, snapshot::Snapshot},
    object::Key,
    registry::{
        Registry,
        members::{BOOTSTRAP_CONTROLLER, LEASE_DURATION_S, advertised_address},
    },
    resources::{endpoint_slices, endpoints, kind, leases, namespaces, priority_classes, services},
    runtime::controller::{Controller, Now, Plan, Typed, Watches, Write},
    settings::Settings,
};

const SYSTEM_NAMESPACES: [&str; 4] = ["default", "kube-system", "kube-public", "kube-node-lease"];
const RBAC: &str = "rbac.authorization.k8s.io/v1";
/// Annotation that, if `false`, keeps a default role as its owner left it.
const AUTOUPDATE_ANNOTATION: &str = "rbac.authorization.kubernetes.io/autoupdate";
/// The Role in `kube-system` that the manifests of aggregated API servers bind.
const AUTHENTICATION_READER: &str = "extension-apiserver-authentication-reader";
/// The service through which pods reach the API.
const SERVICE: &str = "kubernetes";

/// Ensures that the cluster's built-in objects exist.
#[derive(Clone, Debug)]
pub struct BootstrapController {
    /// The cluster's settings.
    pub settings: Settings,
    /// Address of this member's API server, if any. Other members publish theirs in Leases.
    pub local_address: Option<SocketAddr>,
    /// The last revision before the latest site promotion, or 0. A member that has not renewed its
    /// Lease since then was lost with its site.
    pub fork_revision: Revision,
}

/// The key of the `kubernetes` Service and its endpoints.
fn service_key() -> Key {
    Key::new("", SERVICE)
}

/// The key of all other objects.
fn singleton_key() -> Key {
    Key::new("", "all")
}

impl Controller for BootstrapController {
    fn name(&self) -> &'static str {
        BOOTSTRAP_CONTROLLER
    }

    fn watches(&self) -> Watches {
        let on_deletion = |change: &Change, _: &Snapshot| {
            change.new.is_none().then(singleton_key).into_iter().collect()
        };
        let on_service_change = |change: &Change, _: &Snapshot| {
            let is_relevant = change.states().any(|object| {
                let name = object.label(SERVICE_NAME_LABEL).unwrap_or(&object.key.name);
                &*object.key.namespace == "default" && name == SERVICE
            });
            is_relevant.then(service_key).into_iter().collect()
        };
        Watches::new()
            .on_start(singleton_key())
            .on_start(service_key())
            .watches::<Namespace>(|change, _| {
                let is_system = SYSTEM_NAMESPACES.contains(&&*change.object().key.name);
                if is_system { vec![singleton_key(), service_key()] } else { Vec::new() }
            })
            .watches::<ClusterRole>(on_deletion)
            .watches::<ClusterRoleBinding>(on_deletion)
            .watches::<Role>(|change, _| {
                let is_default =
                    change.object().key == Key::new("kube-system", AUTHENTICATION_READER);
                is_default.then(singleton_key).into_iter().collect()
            })
            .watches::<PriorityClass>(on_deletion)
            .watches::<Service>(on_service_change)
            .watches::<Endpoints>(on_service_change)
            .watches::<EndpointSlice>(on_service_change)
            // A renewal may mean that a member is back.
            .watches::<Lease>(|change, _| {
                advertised_address(change.object()).map(|_| service_key()).into_iter().collect()
            })
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan {
        let mut plan = Plan::default();
        if *key == service_key() {
            if snapshot.get(namespaces(), &Key::new("", "default")).is_some() {
                self.sync_kubernetes_service(snapshot, now, &mut plan);
            }
            return plan;
        }
        let mut ensure = |resource: &Resource, namespace: &str, object: Value| {
            let name = tripod_kube_api::meta::name(&object).to_owned();
            if snapshot.get(resource, &Key::new(namespace, &name)).is_none() {
                plan.push(Write::Create {
                    resource: resource.clone(),
                    namespace: namespace.to_owned(),
                    object,
                });
            }
        };
        for name in SYSTEM_NAMESPACES {
            ensure(namespaces(), "", json!({ "metadata": { "name": name } }));
        }
        if snapshot.get(namespaces(), &Key::new("", "kube-system")).is_some() {
            ensure(kind(RBAC, "Role"), "kube-system", authentication_reader());
        }
        let roles = kind(RBAC, "ClusterRole");
        let mut migrations = Vec::new();
        for (name, rules) in cluster_roles() {
            let (labels, aggregation_rule) = labels_and_aggregation(name);
            let mut role =
                json!({ "metadata": { "name": name, "labels": labels }, "rules": rules });
            // Preserve custom rules that were added to the role before it became aggregated.
            let aggregate_role = name.strip_prefix("system:aggregate-to-");
            let aggregate_role =
                aggregate_role.and_then(|name| snapshot.get(roles, &Key::new("", name)));
            if let Some(value) = aggregate_role.map(|existing| existing.value())
                && value["aggregationRule"].is_null()
                && let Value::Array(merged) = &mut role["rules"]
            {
                let custom: Vec<Value> =
                    items(&value, "rules").filter(|rule| !merged.contains(rule)).cloned().collect();
                merged.extend(custom);
            }
            if !aggregation_rule.is_null() {
                role["aggregationRule"] = aggregation_rule;
                // In older clusters the role is not aggregated. Migrate it only after its rules
                // were copied to the source role.
                let sources_exist = aggregation_sources(name)
                    .all(|source| snapshot.get(roles, &Key::new("", &source)).is_some());
                // Aggregation would also remove the rules of a source that is not created yet.
                if !sources_exist {
                    continue;
                }
                let existing = snapshot
                    .get(roles, &Key::new("", name))
                    .map(|existing| (existing, existing.value()));
                if let Some((existing, mut value)) = existing
                    && value["aggregationRule"].is_null()
                    && value["metadata"]["labels"]["kubernetes.io/bootstrapping"].is_string()
                {
                    value["aggregationRule"] = role["aggregationRule"].take();
                    if let Value::Object(labels) = role["metadata"]["labels"].take() {
                        child_object_mut(&mut value["metadata"], "labels").extend(labels);
                    }
                    migrations.push(Write::update(existing, value));
                    continue;
                }
            }
            if role["aggregationRule"].is_null() {
                let existing = snapshot.lister().get(&Key::new("", name));
                migrations
                    .extend(existing.and_then(|existing| add_missing_rules(&existing, &role)));
            }
            ensure(roles, "", role);
        }
        for (name, role, group) in cluster_role_bindings() {
            let object = json!({
                "metadata": { "name": name }, "roleRef": { "kind": "ClusterRole", "name": role },
                "subjects": [{ "kind": "Group", "name": group }],
            });
            ensure(kind(RBAC, "ClusterRoleBinding"), "", object);
        }
        for (name, value) in
            [("system-cluster-critical", 2_000_000_000), ("system-node-critical", 2_000_001_000)]
        {
            ensure(priority_classes(), "", json!({ "metadata": { "name": name }, "value": value }));
        }
        plan.extend(migrations);
        plan
    }
}

/// Returns the Role without which an aggregated API server cannot learn whom to trust.
fn authentication_reader() -> Value {
    json!({
        "metadata": { "name": AUTHENTICATION_READER, "labels": labels_and_aggregation(AUTHENTICATION_READER).0 },
        "rules": [{
            "apiGroups": [""], "resources": ["configmaps"], "resourceNames": [AUTHENTICATION_CONFIG_MAP],
            "verbs": ["get", "list", "watch"],
        }],
    })
}

/// Adds the rules of `default` that an existing role lacks, such as those of a newer version.
fn add_missing_rules(existing: &Typed<ClusterRole>, default: &Value) -> Option<Write> {
    let annotations = existing.metadata.annotations.as_ref();
    if annotations
        .and_then(|all| all.get(AUTOUPDATE_ANNOTATION))
        .is_some_and(|value| value == "false")
        || existing.aggregation_rule.is_some()
    {
        return None;
    }
    // Empty lists are not stored.
    let lists = |rule: &PolicyRule| {
        let lists =
            [&rule.api_groups, &rule.resources, &rule.resource_names, &rule.non_resource_urls];
        (rule.verbs.clone(), lists.map(|list| list.clone().unwrap_or_default()))
    };
    let present: BTreeSet<_> = existing.rules.iter().flatten().map(lists).collect();
    let rules: Vec<PolicyRule> =
        serde_json::from_slice(default["rules"].to_string().as_bytes()).ok()?;
    existing.update(|role| {
        for rule in rules.into_iter().filter(|rule| !present.contains(&lists(rule))) {
            role.rules.get_or_insert_default().push(rule);
        }
    })
}

impl Registry {
    /// Waits for the bootstrap objects, which are created once a new cluster has a leader.
    pub async fn wait_for_bootstrap(&self) {
        let mut revisions = self.cache.revisions();
        while self.cache.object(namespaces(), "", "default").is_none() {
            if revisions.changed().await.is_err() {
                return;
            }
        }
    }
}

impl BootstrapController {
    /// Syncs the `kubernetes` Service and its endpoints, which point to the members.
    fn sync_kubernetes_service(&self, snapshot: &Snapshot, now: Now, plan: &mut Plan) {
        let key = Key::new("default", SERVICE);
        if snapshot.get(services(), &key).is_none() {
            let object = json!({
                "metadata": { "name": SERVICE, "labels": { "component": "apiserver", "provider": "kubernetes" } },
                "spec": { "clusterIP": self.settings.api_address().to_string(),
                    "ports": [{ "name": "https", "port": 443, "targetPort": 6443, "protocol": "TCP" }] },
            });
            plan.push(Write::Create {
                resource: services().clone(),
                namespace: "default".to_owned(),
                object,
            });
        }
        let members = self.live_members(snapshot, now, plan);
        let ports = |port: u16| json!([{ "name": "https", "port": port, "protocol": "TCP" }]);
        let subsets = members.iter().map(|(port, ips)| {
            let addresses: Vec<Value> = ips.iter().map(|ip| json!({ "ip": ip })).collect();
            json!({ "addresses": addresses, "ports": ports(*port) })
        });
        let legacy = json!({
            "metadata": { "name": SERVICE, "labels": { "endpointslice.kubernetes.io/skip-mirror": "true" } },
            "subsets": subsets.collect::<Vec<_>>(),
        });
        create_or_update(endpoints(), legacy, &["subsets"], snapshot, plan);
        // A slice has one set of ports, so each distinct port needs its own slice.
        let mut names = BTreeSet::new();
        for (port, ips) in &members {
            let name =
                if names.is_empty() { SERVICE.to_owned() } else { format!("{SERVICE}-{port}") };
            let ready =
                ips.iter().map(|ip| json!({ "addresses": [ip], "conditions": { "ready": true } }));
            let slice = json!({
                "metadata": { "name": name, "labels": { SERVICE_NAME_LABEL: SERVICE } },
                "addressType": "IPv4", "ports": ports(*port), "endpoints": ready.collect::<Vec<_>>(),
            });
            create_or_update(endpoint_slices(), slice, &["endpoints", "ports"], snapshot, plan);
            names.insert(name);
        }
        let selector = Selector::from_labels(&json!({ SERVICE_NAME_LABEL: SERVICE }));
        let existing = snapshot.matching(endpoint_slices(), "default", &selector);
        let surplus =
            existing.filter(|slice| !names.contains(&*slice.key.name) && !slice.is_terminating);
        plan.extend(surplus.map(|slice| Write::delete(slice)));
    }

    /// Returns the addresses of this leader and of members with an unexpired Lease, grouped by
    /// port.
    fn live_members(
        &self,
        snapshot: &Snapshot,
        now: Now,
        plan: &mut Plan,
    ) -> BTreeMap<u16, BTreeSet<Ipv4Addr>> {
        let mut members: BTreeMap<u16, BTreeSet<Ipv4Addr>> = BTreeMap::new();
        let mut add = |address: SocketAddr| {
            if let IpAddr::V4(ip) = address.ip() {
                members.entry(address.port()).or_default().insert(ip);
            }
        };
        self.local_address.into_iter().for_each(&mut add);
        for lease in snapshot.in_namespace(leases(), "kube-system") {
            let Some(address) = advertised_address(lease) else { continue };
            let remaining = (lease.observed_at + Duration::from_secs(LEASE_DURATION_S.into()))
                .saturating_sub(now.monotonic);
            if !remaining.is_zero() && lease.revision > self.fork_revision {
                add(address);
                plan.requeue_after(remaining);
            }
        }
        members
    }
}

/// Creates an object in the `default` namespace, or updates its `fields`.
fn create_or_update(
    resource: &Resource,
    object: Value,
    fields: &[&str],
    snapshot: &Snapshot,
    plan: &mut Plan,
) {
    let namespace = "default".to_owned();
    let Some(existing) =
        snapshot.get(resource, &Key::new(&namespace, tripod_kube_api::meta::name(&object)))
    else {
        plan.push(Write::Create { resource: resource.clone(), namespace, object });
        return;
    };
    let mut changed = existing.value();
    for field in fields {
        changed[*field] = object[*field].clone();
    }
    if changed != existing.value() {
        plan.push(Write::update(existing, changed));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tripod_storage::KeyValue;

    use super::*;
    use crate::object::Object;

    fn lease(name: &str, address: &str, observed_s: u64) -> Arc<Object> {
        let value = json!({ "metadata": {
            "name": name, "namespace": "kube-system", "uid": name, "annotations": { "tripod.io/address": address },
        } });
        let kv =
            KeyValue { value: value.to_string().into(), mod_revision: 3, ..KeyValue::default() };
        let key = Key::new("kube-system", name);
        Arc::new(Object::decode(leases(), &key, &kv, Duration::from_secs(observed_s)).unwrap())
    }

    #[test]
    fn aggregation_migration_preserves_custom_rules() {
        let mut bootstrap = BootstrapController {
            settings: Settings::default(),
            local_address: "10.0.0.1:6443".parse().ok(),
            fork_revision: 0,
        };
        let rule = json!({ "verbs": ["get"], "apiGroups": ["x"], "resources": ["y"] });
        let labels = json!({ "kubernetes.io/bootstrapping": "rbac-defaults", "mine": "1" });
        let old = json!({ "metadata": { "name": "view", "uid": "v", "labels": labels }, "rules": [rule] });
        let stored = |value: &Value| {
            let key = Key::new("", tripod_kube_api::meta::name(value));
            let value = value.to_string().into();
            let kv = KeyValue { value, mod_revision: 3, ..KeyValue::default() };
            Arc::new(Object::decode(kind(RBAC, "ClusterRole"), &key, &kv, Duration::ZERO).unwrap())
        };
        let now = Now { seconds: 0, monotonic: Duration::ZERO };
        let mut written = |objects: &[&Value], name: &str| {
            let snapshot = Snapshot::new(9, objects.iter().map(|value| stored(value)).collect());
            let object = |write: Write| match write {
                Write::Create { object, .. } | Write::Update { object, .. } => object,
                _ => Value::Null,
            };
            let writes = bootstrap.reconcile(&singleton_key(), &snapshot, now).writes;
            writes.into_iter().map(object).find(|value| value["metadata"]["name"] == name)
        };
        let source = written(&[&old], "system:aggregate-to-view").unwrap();
        assert!(items(&source, "rules").any(|value| *value == rule));
        assert_eq!(written(&[&old], "view"), None, "rules must be copied first");
        let view = written(&[&old, &source], "view").unwrap();
        assert_eq!(view["metadata"]["labels"]["mine"], "1");
        assert!(view["aggregationRule"].is_object());

        let edit_source = written(&[], "system:aggregate-to-edit").unwrap();
        assert_eq!(written(&[&edit_source], "edit"), None, "it would lose the rules of view");
        assert!(written(&[&edit_source, &view], "edit").is_some());
    }

    #[test]
    fn kubernetes_service_lists_live_members() {
        let bootstrap = BootstrapController {
            settings: Settings::default(),
            local_address: "10.0.0.1:6443".parse().ok(),
            fork_revision: 0,
        };
        let leases = vec![
            lease("apiserver-a", "10.0.0.1:6443", 90),
            lease("apiserver-b", "10.0.0.2:6443", 95),
            lease("apiserver-c", "10.0.0.3:26443", 99),
            lease("apiserver-dead", "10.0.0.4:6443", 60),
            lease("somebody", "10.0.0.5:6443", 99),
        ];
        let (snapshot, mut plan) = (Snapshot::new(9, leases), Plan::default());
        let now = Now { seconds: 0, monotonic: Duration::from_secs(100) };
        bootstrap.sync_kubernetes_service(&snapshot, now, &mut plan);
        assert_eq!(
            plan.requeue_delay,
            Some(Duration::from_secs(20)),
            "requeued at the earliest lease expiry"
        );
        let created = |kind_name: &str| -> Vec<&Value> {
            let objects = plan.writes.iter().filter_map(|write| match write {
                Write::Create { resource, object, .. } if resource.builtin_kind() == kind_name => {
                    Some(object)
                }
                _ => None,
            });
            objects.collect()
        };
        let [legacy] = created("Endpoints")[..] else {
            panic!("expected exactly one Endpoints object: {plan:?}")
        };
        assert_eq!(
            legacy["subsets"][0]["addresses"],
            json!([{ "ip": "10.0.0.1" }, { "ip": "10.0.0.2" }])
        );
        assert_eq!(legacy["subsets"][1]["ports"][0]["port"], 26443);
        let slices = created("EndpointSlice");
        let names: Vec<_> = slices.iter().map(|slice| tripod_kube_api::meta::name(slice)).collect();
        assert_eq!(names, ["kubernetes", "kubernetes-26443"]);
        assert_eq!(slices[1]["endpoints"][0]["addresses"], json!(["10.0.0.3"]));
    }

    #[test]
    fn kubernetes_service_drops_members_lost_in_a_promotion() {
        let snapshot = Snapshot::new(9, vec![lease("apiserver-a", "10.0.0.1:6443", 0)]);
        for (fork_revision, expected) in [(2, 1), (3, 0)] {
            let settings = Settings::default();
            let bootstrap = BootstrapController { settings, local_address: None, fork_revision };
            let members = bootstrap.live_members(&snapshot, Now::default(), &mut Plan::default());
            assert_eq!(members.len(), expected, "fork at revision {fork_revision}");
        }
    }
}

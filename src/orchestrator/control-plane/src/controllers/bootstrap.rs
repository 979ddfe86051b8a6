//! Creates the objects that every cluster has: the system namespaces, the default roles and classes,
//! the APIServices of the built-in groups, and the `kubernetes` Service with its ServiceCIDR and IPAddress.

mod flow_control;
mod roles;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

use k8s_openapi::{
    api::{
        coordination::v1::Lease,
        core::v1::{
            EndpointAddress, EndpointPort, EndpointSubset, Endpoints, Namespace, Service,
            ServicePort, ServiceSpec,
        },
        discovery::v1::{self as discovery, Endpoint, EndpointConditions, EndpointSlice},
        flowcontrol::v1::{FlowSchema, PriorityLevelConfiguration},
        networking::v1::{IPAddress, ServiceCIDR, ServiceCIDRSpec},
        rbac::v1::{ClusterRole, ClusterRoleBinding, Role, RoleBinding},
        scheduling::v1::PriorityClass,
        storage::v1::StorageClass,
    },
    apimachinery::pkg::{
        apis::meta::v1::{Condition, ObjectMeta},
        util::intstr::IntOrString,
    },
    kube_aggregator::pkg::apis::apiregistration::v1::{APIService, APIServiceSpec},
};
use serde_json::{Value, json};
use tripod_kube_api::{catalog::Catalog, local_volume};
use tripod_storage::Revision;

use super::{endpoint_slices::SERVICE_NAME_LABEL, workload::omit_empty};
use crate::{
    cache::{Change, snapshot::Snapshot},
    object::{DEFAULT_STORAGE_CLASS, Key},
    registry::{
        Registry,
        members::{BOOTSTRAP_CONTROLLER, LEASE_DURATION_S, advertised_address},
    },
    resources::{endpoint_slices, leases, namespaces},
    runtime::controller::{Controller, Kind, Now, Plan, Watches, Write, map_selector},
    settings::Settings,
    volumes,
};

const SYSTEM_NAMESPACES: [&str; 4] = ["default", "kube-system", "kube-public", "kube-node-lease"];
const PRIORITY_CLASSES: [(&str, i32); 2] =
    [("system-cluster-critical", 2_000_000_000), ("system-node-critical", 2_000_001_000)];
/// The service through which pods reach the API.
const SERVICE: &str = "kubernetes";

/// Ensures that the cluster's built-in objects exist.
#[derive(Clone, Debug)]
pub(crate) struct BootstrapController {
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
        let on_system_deletion = |change: &Change, _: &Snapshot| {
            let is_relevant =
                change.new.is_none() && &*change.object().key.namespace == "kube-system";
            is_relevant.then(singleton_key).into_iter().collect()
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
            .watches::<Role>(on_system_deletion)
            .watches::<RoleBinding>(on_system_deletion)
            .watches::<APIService>(on_deletion)
            .watches::<ServiceCIDR>(|_, _| vec![singleton_key()])
            .watches::<IPAddress>(on_deletion)
            .watches::<FlowSchema>(on_deletion)
            .watches::<PriorityLevelConfiguration>(on_deletion)
            .watches::<PriorityClass>(on_deletion)
            .watches::<StorageClass>(on_deletion)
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
        for name in SYSTEM_NAMESPACES {
            let namespace = Namespace { metadata: metadata(name, &[]), ..Namespace::default() };
            plan.push(create_if_missing(&Key::new("", name), &namespace, snapshot));
        }
        for (name, value) in PRIORITY_CLASSES {
            let metadata = metadata(name, &[]);
            let class = PriorityClass { metadata, value: Some(value), ..PriorityClass::default() };
            plan.push(create_if_missing(&Key::new("", name), &class, snapshot));
        }
        if self.settings.has_default_storage_class {
            let key = Key::new("", local_volume::CLASS);
            plan.push(create_if_missing(&key, &default_storage_class(), snapshot));
        }
        roles::sync(snapshot, &mut plan);
        flow_control::sync(snapshot, &mut plan);
        plan.push(self.sync_service_cidr(snapshot, now));
        let address = self.settings.api_address().to_string();
        plan.push(create_if_missing(&Key::new("", &address), &api_ip_address(&address), snapshot));
        let catalog = Catalog::builtin();
        for group in catalog.groups() {
            for version in catalog.versions(group) {
                let key = Key::new("", &format!("{version}.{group}"));
                let api_service = local_api_service(&key.name, group, version);
                plan.push(create_if_missing(&key, &api_service, snapshot));
            }
        }
        plan
    }
}

fn metadata(name: &str, labels: &[(&str, &str)]) -> ObjectMeta {
    let owned = labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
    let labels = (!labels.is_empty()).then(|| owned.collect());
    ObjectMeta { name: Some(name.to_owned()), labels, ..ObjectMeta::default() }
}

fn typed<K: Kind>(object: &Value) -> K {
    serde_json::from_slice(object.to_string().as_bytes()).expect("the default objects are valid")
}

/// Unlike in Kubernetes, the cluster IPs of other Services get no such object.
fn api_ip_address(address: &str) -> IPAddress {
    let labels = json!({
        "ipaddress.kubernetes.io/ip-family": "IPv4", "ipaddress.kubernetes.io/managed-by": "ipallocator.k8s.io",
    });
    let parent = json!({ "resource": "services", "namespace": "default", "name": SERVICE });
    typed(
        &json!({ "metadata": { "name": address, "labels": labels }, "spec": { "parentRef": parent } }),
    )
}

fn default_storage_class() -> StorageClass {
    let annotations = Some([(DEFAULT_STORAGE_CLASS.to_owned(), "true".to_owned())].into());
    StorageClass {
        metadata: ObjectMeta { annotations, ..metadata(local_volume::CLASS, &[]) },
        provisioner: local_volume::PROVISIONER.to_owned(),
        reclaim_policy: Some("Delete".to_owned()),
        volume_binding_mode: Some(volumes::WAIT_FOR_FIRST_CONSUMER.to_owned()),
        ..StorageClass::default()
    }
}

fn local_api_service(name: &str, group: &str, version: &str) -> APIService {
    let spec = APIServiceSpec {
        group: (!group.is_empty()).then(|| group.to_owned()),
        version: Some(version.to_owned()),
        // Discovery lists the built-in groups first, whatever these say.
        group_priority_minimum: 18_000,
        version_priority: 15,
        ..APIServiceSpec::default()
    };
    let labels = [("kube-aggregator.kubernetes.io/automanaged", "onstart")];
    APIService { metadata: metadata(name, &labels), spec: Some(spec), status: None }
}

fn create_if_missing<K: Kind>(key: &Key, object: &K, snapshot: &Snapshot) -> Option<Write> {
    let is_missing = snapshot.lister::<K>().get(key).is_none();
    is_missing.then(|| Write::create(&key.namespace, object))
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
    /// Publishes the Service network, which kube-proxy reads.
    fn sync_service_cidr(&self, snapshot: &Snapshot, now: Now) -> Option<Write> {
        let Some(existing) = snapshot.lister::<ServiceCIDR>().get(&Key::new("", SERVICE)) else {
            let spec =
                Some(ServiceCIDRSpec { cidrs: Some(vec![self.settings.services.to_string()]) });
            let cidr = ServiceCIDR { metadata: metadata(SERVICE, &[]), spec, status: None };
            return Some(Write::create("", &cidr));
        };
        existing.update_status(|cidr| {
            let conditions = cidr.status.get_or_insert_default().conditions.get_or_insert_default();
            if conditions.is_empty() {
                conditions.push(Condition {
                    type_: "Ready".to_owned(),
                    status: "True".to_owned(),
                    reason: "ServiceNetwork".to_owned(),
                    message: "the members allocate cluster IPs from this range".to_owned(),
                    last_transition_time: now.time(),
                    observed_generation: None,
                });
            }
        })
    }

    /// Syncs the `kubernetes` Service and its endpoints, which point to the members.
    fn sync_kubernetes_service(&self, snapshot: &Snapshot, now: Now, plan: &mut Plan) {
        let key = Key::new("default", SERVICE);
        plan.push(create_if_missing(&key, &self.service(), snapshot));
        let members = self.live_members(snapshot, now, plan);
        let subsets = omit_empty(members.iter().map(|(port, ips)| subset(*port, ips)).collect());
        plan.push(if let Some(existing) = snapshot.lister::<Endpoints>().get(&key) {
            existing.update(|endpoints| endpoints.subsets = subsets)
        } else {
            let metadata =
                metadata(SERVICE, &[("endpointslice.kubernetes.io/skip-mirror", "true")]);
            Some(Write::create("default", &Endpoints { metadata, subsets }))
        });
        // A slice has one set of ports, so each distinct port needs its own slice.
        let mut names = BTreeSet::new();
        for (port, ips) in &members {
            let name =
                if names.is_empty() { SERVICE.to_owned() } else { format!("{SERVICE}-{port}") };
            let desired = endpoint_slice(&name, *port, ips);
            plan.push(match snapshot.lister::<EndpointSlice>().get(&Key::new("default", &name)) {
                Some(existing) => existing.update(|slice| {
                    (slice.endpoints, slice.ports) = (desired.endpoints, desired.ports);
                }),
                None => Some(Write::create("default", &desired)),
            });
            names.insert(name);
        }
        let selector = map_selector(&[(SERVICE_NAME_LABEL.to_owned(), SERVICE.to_owned())].into());
        let existing = snapshot.matching(endpoint_slices(), "default", &selector);
        let surplus =
            existing.filter(|slice| !names.contains(&*slice.key.name) && !slice.is_terminating);
        plan.extend(surplus.map(|slice| Write::delete(slice)));
    }

    fn service(&self) -> Service {
        let port = ServicePort {
            name: Some("https".to_owned()),
            port: 443,
            target_port: Some(IntOrString::Int(6443)),
            protocol: Some("TCP".to_owned()),
            ..ServicePort::default()
        };
        let spec = ServiceSpec {
            cluster_ip: Some(self.settings.api_address().to_string()),
            ports: Some(vec![port]),
            ..ServiceSpec::default()
        };
        let labels = [("component", "apiserver"), ("provider", "kubernetes")];
        Service { metadata: metadata(SERVICE, &labels), spec: Some(spec), status: None }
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

fn subset(port: u16, ips: &BTreeSet<Ipv4Addr>) -> EndpointSubset {
    let address = |ip: &Ipv4Addr| EndpointAddress { ip: ip.to_string(), ..Default::default() };
    let port = EndpointPort {
        name: Some("https".to_owned()),
        port: port.into(),
        protocol: Some("TCP".to_owned()),
        app_protocol: None,
    };
    let addresses = Some(ips.iter().map(address).collect());
    EndpointSubset { addresses, not_ready_addresses: None, ports: Some(vec![port]) }
}

fn endpoint_slice(name: &str, port: u16, ips: &BTreeSet<Ipv4Addr>) -> EndpointSlice {
    let endpoint = |ip: &Ipv4Addr| Endpoint {
        addresses: vec![ip.to_string()],
        conditions: Some(EndpointConditions { ready: Some(true), ..Default::default() }),
        ..Endpoint::default()
    };
    let port = discovery::EndpointPort {
        name: Some("https".to_owned()),
        port: Some(port.into()),
        protocol: Some("TCP".to_owned()),
        app_protocol: None,
    };
    EndpointSlice {
        metadata: metadata(name, &[(SERVICE_NAME_LABEL, SERVICE)]),
        address_type: "IPv4".to_owned(),
        endpoints: Some(ips.iter().map(endpoint).collect()),
        ports: Some(vec![port]),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tripod_kube_api::meta::items;
    use tripod_storage::KeyValue;

    use super::*;
    use crate::{object::Object, resources::kind};

    const RBAC: &str = "rbac.authorization.k8s.io/v1";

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

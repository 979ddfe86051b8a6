//! What every cluster has from its first moment: namespaces, roles, priorities, and the service of the API itself.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    time::Duration,
};

use serde_json::{Value, json};
use tripod_kube_api::{
    kinds::Resource,
    meta::{inner, items},
};

use crate::{
    authz::roles::{cluster_role_bindings, cluster_roles, place_of},
    cache::{Change, snapshot::World},
    object::Key,
    registry::{
        Registry,
        members::{LEASE_S, address_of},
    },
    resources::{endpoint_slices, endpoints, kind, leases, namespaces, priority_classes, services},
    runtime::controller::{Controller, Now, Plan, Write},
    settings::Settings,
};

const NAMESPACES: [&str; 4] = ["default", "kube-system", "kube-public", "kube-node-lease"];
const RBAC: &str = "rbac.authorization.k8s.io/v1";
/// The service through which pods reach the API.
const SERVICE: &str = "kubernetes";
/// The label of a slice that names its service.
const SERVICE_NAME: &str = "kubernetes.io/service-name";

/// See the module.
#[derive(Clone, Debug)]
pub struct Foundation {
    /// The cluster's settings.
    pub settings: Settings,
    /// Where this member's API server answers, if it has one; the others say it in their leases.
    pub own: Option<SocketAddr>,
}

fn first() -> Key {
    Key::new("", "all")
}

impl Controller for Foundation {
    fn name(&self) -> &'static str {
        "foundation"
    }

    fn touched(&self, change: &Change, _world: &World) -> Vec<Key> {
        let object = change.object();
        let kinds = [
            "Namespace",
            "ClusterRole",
            "ClusterRoleBinding",
            "PriorityClass",
            "Service",
            "Endpoints",
            "Lease",
        ];
        // The leader's own lease is there before anything else. A renewed one may be of a member that was gone.
        let is_renewed = object.resource.kind == "Lease" && address_of(object).is_some();
        if kinds.contains(&object.resource.kind)
            && (change.now.is_none() || change.before.is_none() || is_renewed)
        {
            vec![first()]
        } else {
            Vec::new()
        }
    }

    fn reconcile(&self, _key: &Key, world: &World, now: Now) -> Plan {
        let mut plan = Plan::default();
        let mut want = |resource: &'static Resource, namespace: &str, object: Value| {
            let name = tripod_kube_api::meta::name(&object).to_owned();
            if world.get(resource, &Key::new(namespace, &name)).is_none() {
                plan.writes.push(Write::Create {
                    resource,
                    namespace: namespace.to_owned(),
                    object,
                });
            }
        };
        for name in NAMESPACES {
            want(namespaces(), "", json!({ "metadata": { "name": name } }));
        }
        let roles = kind(RBAC, "ClusterRole");
        let mut older = Vec::new();
        for (name, rules) in cluster_roles() {
            let (labels, gathers) = place_of(name);
            let mut role =
                json!({ "metadata": { "name": name, "labels": labels }, "rules": rules });
            // What somebody added to a role before it gathered others' rules stays among these.
            let gatherer = name.strip_prefix("system:aggregate-to-");
            let gatherer = gatherer.and_then(|name| world.get(roles, &Key::new("", name)));
            if let Some(value) = gatherer.map(|known| known.value())
                && value["aggregationRule"].is_null()
                && let Value::Array(all) = &mut role["rules"]
            {
                let own: Vec<Value> =
                    items(&value, "rules").filter(|one| !all.contains(one)).cloned().collect();
                all.extend(own);
            }
            if !gathers.is_null() {
                role["aggregationRule"] = gathers;
                // Clusters from before have it without. It gathers once its own rules are among the others'.
                let gathered = Key::new("", &format!("system:aggregate-to-{name}"));
                let is_kept = world.get(roles, &gathered).is_some();
                let known =
                    world.get(roles, &Key::new("", name)).map(|known| (known, known.value()));
                if let Some((known, mut value)) = known
                    && value["aggregationRule"].is_null()
                    && value["metadata"]["labels"]["kubernetes.io/bootstrapping"].is_string()
                {
                    value["aggregationRule"] = role["aggregationRule"].take();
                    if let Value::Object(labels) = role["metadata"]["labels"].take() {
                        inner(&mut value["metadata"], "labels").extend(labels);
                    }
                    older.extend(is_kept.then(|| Write::update(known, value)));
                    continue;
                }
            }
            want(roles, "", role);
        }
        for (name, role, group) in cluster_role_bindings() {
            let object = json!({
                "metadata": { "name": name }, "roleRef": { "kind": "ClusterRole", "name": role },
                "subjects": [{ "kind": "Group", "name": group }],
            });
            want(kind(RBAC, "ClusterRoleBinding"), "", object);
        }
        for (name, value) in
            [("system-cluster-critical", 2_000_000_000), ("system-node-critical", 2_000_001_000)]
        {
            want(priority_classes(), "", json!({ "metadata": { "name": name }, "value": value }));
        }
        if world.get(namespaces(), &Key::new("", "default")).is_some() {
            self.api(world, now, &mut plan);
        }
        plan.writes.extend(older);
        plan
    }
}

impl Registry {
    /// Waits until the cluster has its first objects: a new one has none before it has a leader.
    pub async fn founded(&self) {
        let mut revisions = self.hub.revisions();
        while self.hub.object(namespaces(), "", "default").is_none() {
            if revisions.changed().await.is_err() {
                return;
            }
        }
    }
}

impl Foundation {
    /// The service `kubernetes`, which leads to the members.
    fn api(&self, world: &World, now: Now, plan: &mut Plan) {
        let place = Key::new("default", SERVICE);
        if world.get(services(), &place).is_none() {
            let object = json!({
                "metadata": { "name": SERVICE, "labels": { "component": "apiserver", "provider": "kubernetes" } },
                "spec": { "clusterIP": self.settings.api_address().to_string(),
                    "ports": [{ "name": "https", "port": 443, "targetPort": 6443, "protocol": "TCP" }] },
            });
            plan.writes.push(Write::Create {
                resource: services(),
                namespace: "default".to_owned(),
                object,
            });
        }
        let members = self.members(world, now, plan);
        let ports = |port: u16| json!([{ "name": "https", "port": port, "protocol": "TCP" }]);
        let subsets = members.iter().map(|(port, all)| {
            let addresses: Vec<Value> = all.iter().map(|ip| json!({ "ip": ip })).collect();
            json!({ "addresses": addresses, "ports": ports(*port) })
        });
        let old = json!({
            "metadata": { "name": SERVICE, "labels": { "endpointslice.kubernetes.io/skip-mirror": "true" } },
            "subsets": subsets.collect::<Vec<_>>(),
        });
        bring(endpoints(), old, &["subsets"], world, plan);
        // A slice has one set of ports: members that listen on different ones need several.
        let mut names = BTreeSet::new();
        for (port, all) in &members {
            let name =
                if names.is_empty() { SERVICE.to_owned() } else { format!("{SERVICE}-{port}") };
            let ready =
                all.iter().map(|ip| json!({ "addresses": [ip], "conditions": { "ready": true } }));
            let slice = json!({
                "metadata": { "name": name, "labels": { SERVICE_NAME: SERVICE } },
                "addressType": "IPv4", "ports": ports(*port), "endpoints": ready.collect::<Vec<_>>(),
            });
            bring(endpoint_slices(), slice, &["endpoints", "ports"], world, plan);
            names.insert(name);
        }
        let known = world
            .of_namespace(endpoint_slices(), "default")
            .filter(|one| one.label(SERVICE_NAME) == Some(SERVICE));
        let surplus = known.filter(|one| !names.contains(&*one.key.name) && !one.is_terminating);
        plan.writes.extend(surplus.map(|one| Write::delete(one)));
    }

    /// Where live members answer, by port: this leader, and those whose lease is fresh.
    fn members(
        &self,
        world: &World,
        now: Now,
        plan: &mut Plan,
    ) -> BTreeMap<u16, BTreeSet<Ipv4Addr>> {
        let mut members: BTreeMap<u16, BTreeSet<Ipv4Addr>> = BTreeMap::new();
        let mut add = |address: SocketAddr| {
            if let IpAddr::V4(ip) = address.ip() {
                members.entry(address.port()).or_default().insert(ip);
            }
        };
        self.own.into_iter().for_each(&mut add);
        for lease in world.of_namespace(leases(), "kube-system") {
            let Some(address) = address_of(lease) else { continue };
            let left = (lease.seen + Duration::from_secs(LEASE_S.into())).saturating_sub(now.own);
            if !left.is_zero() {
                add(address);
                plan.look_again(left);
            }
        }
        members
    }
}

/// Makes an object of the namespace `default`, or brings these fields of it up to date.
fn bring(
    resource: &'static Resource,
    object: Value,
    fields: &[&str],
    world: &World,
    plan: &mut Plan,
) {
    let namespace = "default".to_owned();
    let Some(known) =
        world.get(resource, &Key::new(&namespace, tripod_kube_api::meta::name(&object)))
    else {
        plan.writes.push(Write::Create { resource, namespace, object });
        return;
    };
    let mut changed = known.value();
    for field in fields {
        changed[*field] = object[*field].clone();
    }
    if changed != known.value() {
        plan.writes.push(Write::update(known, changed));
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use tripod_storage::KeyValue;

    use super::*;
    use crate::object::Object;

    fn lease(name: &str, address: &str, seen_s: u64) -> Arc<Object> {
        let value = json!({ "metadata": {
            "name": name, "namespace": "kube-system", "uid": name, "annotations": { "tripod.io/address": address },
        } });
        let kv =
            KeyValue { value: value.to_string().into(), mod_revision: 3, ..KeyValue::default() };
        let key = Key::new("kube-system", name);
        Arc::new(Object::read(leases(), &key, &kv, Duration::from_secs(seen_s)).unwrap())
    }

    #[test]
    fn what_somebody_changed_in_a_role_stays_when_it_gathers_others() {
        let foundation =
            Foundation { settings: Settings::default(), own: "10.0.0.1:6443".parse().ok() };
        let rule = json!({ "verbs": ["get"], "apiGroups": ["x"], "resources": ["y"] });
        let labels = json!({ "kubernetes.io/bootstrapping": "rbac-defaults", "mine": "1" });
        let old = json!({ "metadata": { "name": "view", "uid": "v", "labels": labels }, "rules": [rule] });
        let stored = |value: &Value| {
            let key = Key::new("", tripod_kube_api::meta::name(value));
            let value = value.to_string().into();
            let kv = KeyValue { value, mod_revision: 3, ..KeyValue::default() };
            Arc::new(Object::read(kind(RBAC, "ClusterRole"), &key, &kv, Duration::ZERO).unwrap())
        };
        let now = Now { seconds: 0, own: Duration::ZERO };
        let written = |there: &[&Value], wanted: &str| {
            let world = World::new(9, there.iter().map(|value| stored(value)).collect());
            let object = |write: Write| match write {
                Write::Create { object, .. } | Write::Update { object, .. } => object,
                _ => Value::Null,
            };
            let writes = foundation.reconcile(&first(), &world, now).writes;
            writes.into_iter().map(object).find(|one| one["metadata"]["name"] == wanted)
        };
        let kept = written(&[&old], "system:aggregate-to-view").unwrap();
        assert!(items(&kept, "rules").any(|one| *one == rule));
        assert_eq!(written(&[&old], "view"), None, "not before its rules are kept");
        let view = written(&[&old, &kept], "view").unwrap();
        assert_eq!(view["metadata"]["labels"]["mine"], "1");
        assert!(view["aggregationRule"].is_object());
    }

    #[test]
    fn the_service_of_the_api_leads_to_every_live_member() {
        let foundation =
            Foundation { settings: Settings::default(), own: "10.0.0.1:6443".parse().ok() };
        let leases = vec![
            lease("apiserver-a", "10.0.0.1:6443", 90),
            lease("apiserver-b", "10.0.0.2:6443", 95),
            lease("apiserver-c", "10.0.0.3:26443", 99),
            lease("apiserver-dead", "10.0.0.4:6443", 60),
            lease("somebody", "10.0.0.5:6443", 99),
        ];
        let (world, mut plan) = (World::new(9, leases), Plan::default());
        let now = Now { seconds: 0, own: Duration::from_secs(100) };
        foundation.api(&world, now, &mut plan);
        assert_eq!(
            plan.again,
            Some(Duration::from_secs(20)),
            "when the first of them would be too old"
        );
        let made = |wanted: &str| -> Vec<&Value> {
            let objects = plan.writes.iter().filter_map(|write| match write {
                Write::Create { resource, object, .. } if resource.kind == wanted => Some(object),
                _ => None,
            });
            objects.collect()
        };
        let [old] = made("Endpoints")[..] else { panic!("one object: {plan:?}") };
        assert_eq!(
            old["subsets"][0]["addresses"],
            json!([{ "ip": "10.0.0.1" }, { "ip": "10.0.0.2" }])
        );
        assert_eq!(old["subsets"][1]["ports"][0]["port"], 26443);
        let slices = made("EndpointSlice");
        let names: Vec<_> = slices.iter().map(|slice| tripod_kube_api::meta::name(slice)).collect();
        assert_eq!(names, ["kubernetes", "kubernetes-26443"]);
        assert_eq!(slices[1]["endpoints"][0]["addresses"], json!(["10.0.0.3"]));
    }
}

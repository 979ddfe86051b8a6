//! The control plane's part of the built-in Ingress controller, whose proxy runs in the agents.
//!
//! It creates the IngressClass once an agent offers to serve it, publishes the addresses of the
//! listening nodes, tells the agents when a TLS Secret has changed, and reports problems as Events.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::Ipv4Addr,
    sync::Arc,
};

use k8s_openapi::{
    api::{
        core::v1::{Node, Secret, Service, ServicePort},
        networking::v1::{
            Ingress, IngressClass, IngressClassSpec, IngressLoadBalancerIngress,
            IngressLoadBalancerStatus, IngressStatus, ServiceBackendPort,
        },
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use tripod_kube_api::ingress::{
    CONTROLLER, Classes, DEFAULT_CLASS_ANNOTATION, NODE_EXCLUSION_LABEL, NODE_PORTS_ANNOTATION,
    Options, Owners, SECRET_REVISIONS_ANNOTATION, TLS_SECRET_TYPE, annotation, backends,
    class_name, hosts, is_default, secret_names, selects_port,
};

use super::workload::omit_empty;
use crate::{
    object::Object,
    resources::secrets,
    runtime::controller::{Controller, Index, Key, Now, Plan, Snapshot, Typed, Watches, Write},
};

const COMPONENT: &str = "ingress-controller";
/// Name of the IngressClass that is created.
const CLASS_NAME: &str = "tripod";
/// Limit on the addresses in a status, so that large clusters do not rewrite every Ingress whenever
/// a node changes.
const ADDRESSES_MAX: usize = 32;
/// Limit on the Events of one reconcile.
const PROBLEMS_MAX: usize = 8;

/// The nodes whose agents serve Ingresses, all under the empty value.
static PROXIES: Index =
    Index::new::<Node>("ingress-proxy", |node| proxy(node).iter().map(|_| String::new()).collect());
static BY_SECRET: Index = Index::new::<Ingress>("tls-secret", |object| {
    let Some(ingress) = object.typed::<Ingress>() else { return Vec::new() };
    let key = |name| Key::new(&object.key.namespace, name).to_string();
    secret_names(&ingress).into_iter().map(key).collect()
});

/// A node whose agent serves Ingresses.
#[derive(PartialEq)]
struct Proxy {
    /// The node's address, while it is ready and listening.
    address: Option<Ipv4Addr>,
}

fn proxy(object: &Arc<Object>) -> Option<Proxy> {
    // Simulated nodes are numerous and need not be decoded.
    std::str::from_utf8(&object.raw).ok().filter(|raw| raw.contains(NODE_PORTS_ANNOTATION))?;
    // A node writes the annotation itself, but cannot remove the label.
    if object.label(NODE_EXCLUSION_LABEL).is_some() {
        return None;
    }
    let node = object.typed::<Node>()?;
    let is_listening = !annotation(&node.metadata, NODE_PORTS_ANNOTATION)?.is_empty();
    let status = node.status.as_ref()?;
    let mut conditions = status.conditions.iter().flatten();
    let is_ready = conditions.any(|it| it.type_ == "Ready" && it.status == "True");
    let internal = status.addresses.iter().flatten().find(|it| it.type_ == "InternalIP");
    let address = internal.and_then(|it| it.address.parse().ok());
    Some(Proxy { address: address.filter(|_| is_listening && is_ready) })
}

/// The key that assigns hosts and addresses to all Ingresses.
fn assignment_key() -> Key {
    Key::new("", "assignment")
}

/// The key that creates the class.
fn class_key() -> Key {
    Key::new("", CLASS_NAME)
}

/// Namespaced keys refer to Ingresses.
#[derive(Debug, Default)]
pub(super) struct IngressController {
    /// The served Ingresses, each with those of its hosts that belong to other namespaces.
    served: BTreeMap<Key, Vec<String>>,
    /// Ingresses that are no longer served and may still have our addresses.
    released: BTreeSet<Key>,
    addresses: Vec<Ipv4Addr>,
}

impl Controller for IngressController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn watches(&self) -> Watches {
        Watches::of::<Ingress>()
            .watches::<Ingress>(|_, _| vec![assignment_key()])
            .when(|change| {
                let class = |object: &Option<Arc<Object>>| {
                    class_name(&*object.as_ref()?.typed::<Ingress>()?).map(str::to_owned)
                };
                change.generation_changed() || class(&change.old) != class(&change.new)
            })
            .watches::<IngressClass>(|_, _| vec![class_key(), assignment_key()])
            .watches::<Node>(|change, _| {
                let [old, new] = [&change.old, &change.new].map(|it| it.as_ref().and_then(proxy));
                if old == new { Vec::new() } else { vec![class_key(), assignment_key()] }
            })
            .watches::<Secret>(|change, snapshot| {
                let users = snapshot.indexed(&BY_SECRET, &change.object().key.to_string());
                users.map(|ingress| ingress.key.clone()).collect()
            })
            .index(&PROXIES)
            .index(&BY_SECRET)
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, _now: Now) -> Plan {
        if *key == class_key() {
            return create_class(snapshot).into();
        }
        if *key == assignment_key() {
            return self.assign(snapshot);
        }
        let was_released = self.released.remove(key);
        let Some(ingress) = snapshot.lister::<Ingress>().get(key) else { return Plan::default() };
        match self.served.get(key) {
            Some(lost_hosts) => self.sync(&ingress, lost_hosts, snapshot),
            // Another controller may have written its own addresses already.
            None if was_released && ingress.status == status(&self.addresses) => {
                ingress.update_status(|ingress| ingress.status = status(&[])).into()
            }
            None => Plan::default(),
        }
    }

    fn reset(&mut self) {
        *self = Self::default();
    }
}

impl IngressController {
    /// Recomputes what depends on all Ingresses or nodes, and enqueues the Ingresses affected.
    fn assign(&mut self, snapshot: &Snapshot) -> Plan {
        let classes: Vec<_> = snapshot.lister::<IngressClass>().all().collect();
        let classes = Classes::new(classes.iter().map(|class| &**class));
        let all = snapshot.lister::<Ingress>().all();
        let ingresses: Vec<_> = all.filter(|ingress| classes.serve(ingress)).collect();
        let owners = Owners::new(&ingresses.iter().map(|it| &**it).collect::<Vec<_>>());
        let proxies = snapshot.indexed(&PROXIES, "").filter_map(|node| proxy(node)?.address);
        let addresses: BTreeSet<_> = proxies.take(ADDRESSES_MAX).collect();
        let addresses = Vec::from_iter(addresses);

        let mut plan = Plan::default();
        let mut previous = std::mem::take(&mut self.served);
        for ingress in &ingresses {
            let lost = hosts(ingress).into_iter().filter(|host| !owners.allows(ingress, host));
            let lost: Vec<String> = lost.map(str::to_owned).collect();
            let key = &ingress.object().key;
            if previous.remove(key).as_ref() != Some(&lost) || addresses != self.addresses {
                plan.enqueue(key.clone());
            }
            self.served.insert(key.clone(), lost);
        }
        for key in previous.into_keys() {
            plan.enqueue(key.clone());
            self.released.insert(key);
        }
        self.addresses = addresses;
        plan
    }

    fn sync(&self, ingress: &Typed<Ingress>, lost_hosts: &[String], snapshot: &Snapshot) -> Plan {
        let namespace = &ingress.object().key.namespace;
        let invalid = Options::parse(ingress).err();
        let is_served = invalid.is_none() && lost_hosts.len() < hosts(ingress).len();
        let mut problems: BTreeSet<(&'static str, String)> = BTreeSet::new();
        problems.extend(invalid.map(|reason| ("InvalidIngress", format!("Not served: {reason}"))));
        problems.extend(lost_hosts.iter().map(|host| {
            let host = if host.is_empty() { "*" } else { host };
            let cause = "it belongs to an older Ingress in another namespace";
            ("HostConflict", format!("Host {host} is not served: {cause}"))
        }));
        // A large Service is decoded on every read, and a thousand paths can name it.
        let mut ports = BTreeMap::<_, Vec<_>>::new();
        for backend in backends(ingress).filter_map(|backend| backend.service.as_ref()) {
            ports.entry(&backend.name).or_default().extend(&backend.port);
        }
        for (name, ports) in ports {
            let service = snapshot.lister::<Service>().get(&Key::new(namespace, name));
            let unusable =
                ports.iter().filter_map(|port| backend_problem(name, port, service.as_deref()));
            problems.extend(unusable.map(|message| ("InvalidBackend", message)));
        }
        let mut revisions = Vec::new();
        for name in secret_names(ingress) {
            let secret = snapshot.get(secrets(), &Key::new(namespace, name));
            match secret.filter(|secret| secret.field("type") == Some(TLS_SECRET_TYPE)) {
                Some(secret) => revisions.push(format!("{name}={}", secret.revision)),
                None => {
                    let message = format!("Secret {name} of type {TLS_SECRET_TYPE} not found");
                    problems.insert(("MissingCertificate", message));
                }
            }
        }
        let annotate = ingress.update(|ingress| {
            let annotations = &mut ingress.metadata.annotations;
            if !revisions.is_empty() {
                let key = SECRET_REVISIONS_ANNOTATION.to_owned();
                annotations.get_or_insert_default().insert(key, revisions.join(","));
            } else if let Some(annotations) = annotations {
                annotations.remove(SECRET_REVISIONS_ANNOTATION);
            }
        });
        let addresses = if is_served { &self.addresses[..] } else { &[] };
        let write = annotate.or_else(|| ingress.update_status(|it| it.status = status(addresses)));
        let mut plan = Plan::from(write);
        for (reason, message) in problems.into_iter().take(PROBLEMS_MAX) {
            plan.event(ingress.warning_event(COMPONENT, reason, message));
        }
        plan
    }
}

fn status(addresses: &[Ipv4Addr]) -> Option<IngressStatus> {
    let entry = |address: &Ipv4Addr| IngressLoadBalancerIngress {
        ip: Some(address.to_string()),
        ..IngressLoadBalancerIngress::default()
    };
    let ingress = omit_empty(addresses.iter().map(entry).collect());
    Some(IngressStatus { load_balancer: Some(IngressLoadBalancerStatus { ingress }) })
}

/// Describes why a backend cannot have endpoints.
fn backend_problem(
    name: &str,
    port: &ServiceBackendPort,
    service: Option<&Service>,
) -> Option<String> {
    let Some(service) = service else { return Some(format!("Service {name} not found")) };
    let spec = service.spec.as_ref()?;
    if spec.type_.as_deref() == Some("ExternalName") {
        return Some(format!("Service {name} is of type ExternalName, which is not supported"));
    }
    let is_wanted = |it: &ServicePort| selects_port(port, it);
    let wanted = port.name.clone().or(port.number.map(|number| number.to_string()))?;
    (!spec.ports.iter().flatten().any(is_wanted))
        .then(|| format!("Service {name} has no TCP port {wanted}"))
}

/// Creates the class if a node can serve it. It does not displace another default class.
fn create_class(snapshot: &Snapshot) -> Option<Write> {
    let classes = snapshot.lister::<IngressClass>();
    if snapshot.indexed_count(&PROXIES, "") == 0 || classes.get(&class_key()).is_some() {
        return None;
    }
    let annotations = (!classes.all().any(|class| is_default(&class)))
        .then(|| [(DEFAULT_CLASS_ANNOTATION.to_owned(), "true".to_owned())].into());
    let metadata =
        ObjectMeta { name: Some(CLASS_NAME.to_owned()), annotations, ..ObjectMeta::default() };
    let spec = IngressClassSpec { controller: Some(CONTROLLER.to_owned()), parameters: None };
    Some(Write::create("", &IngressClass { metadata, spec: Some(spec) }))
}

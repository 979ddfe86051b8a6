//! Maintains the Endpoints and EndpointSlices of Services.

use std::{
    cell::LazyCell,
    collections::{BTreeMap, HashMap},
    net::Ipv4Addr,
    sync::Arc,
    time::Duration,
};

use k8s_openapi::{
    api::{
        core::v1::{
            self as core, EndpointAddress, EndpointSubset, Endpoints, Node, ObjectReference, Pod,
            Service, ServicePort, ServiceSpec,
        },
        discovery::v1::{Endpoint, EndpointConditions, EndpointPort, EndpointSlice},
    },
    apimachinery::pkg::util::intstr::IntOrString,
};
use tripod_kube_api::selector::Selector;

use super::endpoint_slices::{
    Assignment, ENDPOINTS_PER_SLICE_MAX, MANAGED_BY_LABEL, SERVICE_NAME_LABEL, SliceTemplate,
    assign, service_keys,
};
use crate::{
    object::{NamedPort, Object, ZONE_LABEL},
    resources::{endpoint_slices, endpoints, nodes, pods, services},
    runtime::controller::{
        Change, Controller, Index, Key, Now, Plan, Snapshot, Typed, Watches, Write, map_selector,
    },
};

const COMPONENT: &str = "endpointslice-controller.k8s.io";
/// The managed-by label of Endpoints objects.
const ENDPOINTS_MANAGED_BY_LABEL: &str = "endpoints.kubernetes.io/managed-by";
/// Label that tells service proxies to ignore the endpoints of a headless Service.
const HEADLESS_LABEL: &str = "service.kubernetes.io/headless";
/// Annotation of an Endpoints object that does not list all pods.
const OVER_CAPACITY_ANNOTATION: &str = "endpoints.kubernetes.io/over-capacity";
/// Maximum addresses in an Endpoints object, as in Kubernetes.
const ADDRESSES_MAX: usize = 1000;
/// Number of ports, over all subsets, after which an Endpoints object gets no further subset.
const SUBSET_PORTS_MAX: usize = 10_000;
/// Shortest time between two writes of an Endpoints object that is larger than a slice.
const LARGE_ENDPOINTS_INTERVAL: Duration = Duration::from_secs(1);

static SELECTORS: Index = Index::selector::<Service>("selector", |service| {
    pod_selector(service.typed::<Service>()?.spec.as_ref()?)
});

/// Returns a Service's selector, or `None` if its endpoints are managed externally.
fn pod_selector(spec: &ServiceSpec) -> Option<Selector> {
    let labels = spec.selector.as_ref().filter(|labels| !labels.is_empty())?;
    (spec.type_.as_deref() != Some("ExternalName")).then(|| map_selector(labels))
}

#[derive(Debug)]
pub(super) struct EndpointsController;

impl Controller for EndpointsController {
    fn name(&self) -> &'static str {
        "endpoints-controller"
    }

    fn watches(&self) -> Watches {
        Watches::of::<Service>()
            .index(&SELECTORS)
            .watches::<EndpointSlice>(|change, _| service_keys(change, COMPONENT))
            .watches::<Endpoints>(|change, snapshot| {
                // Manually managed Endpoints may be created before their Service.
                let object = change.object();
                let is_relevant = object.label(ENDPOINTS_MANAGED_BY_LABEL).is_some()
                    || snapshot.get(services(), &object.key).is_some();
                is_relevant.then(|| object.key.clone()).into_iter().collect()
            })
            .watches::<Pod>(|change, snapshot| services_of(change.states(), snapshot))
            .when(affects_endpoints)
            .watches::<Node>(|change, snapshot| {
                services_of(snapshot.pods_on(&change.object().key.name), snapshot)
            })
            .when(|change| change.changed(|node| node.label(ZONE_LABEL)))
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, now: Now) -> Plan {
        let labels = [(SERVICE_NAME_LABEL, &*key.name), (MANAGED_BY_LABEL, COMPONENT)];
        let labels = map_selector(&labels.map(|(key, value)| (key.into(), value.into())).into());
        let slices = snapshot.matching(endpoint_slices(), &key.namespace, &labels);
        let slices = slices.filter(|slice| !slice.is_terminating);
        let Some(service) = snapshot.get(services(), key).filter(|found| !found.is_terminating)
        else {
            let legacy = snapshot.get(endpoints(), key).filter(|found| !found.is_terminating);
            return slices.chain(legacy).map(|object| Write::delete(object)).collect();
        };
        let Some(service) = service.typed::<Service>() else { return Plan::default() };
        let Some(spec) = &service.spec else { return Plan::default() };
        let Some(selector) = pod_selector(spec) else {
            return slices.map(|slice| Write::delete(slice)).collect();
        };
        let selected = snapshot.matching(pods(), &key.namespace, &selector);
        let backends = selected.map(|pod| &**pod).filter(|pod| is_backend(pod));
        let groups = group_by_ports(spec, backends);
        let sync = ServiceSync { service: &service, spec, groups, snapshot };
        let mut plan = Plan::default();
        sync.sync_slices(slices, &mut plan);
        sync.sync_endpoints(now, &mut plan);
        plan
    }
}

fn is_backend(pod: &Object) -> bool {
    !pod.pod().phase.is_terminal() && pod.pod().ip.parse::<Ipv4Addr>().is_ok()
}

fn affects_endpoints(change: &Change) -> bool {
    change.changed(|pod| {
        let info = pod.pod();
        (&info.ip, info.is_ready, info.phase.is_terminal(), pod.is_terminating, &pod.labels)
    })
}

/// Returns the keys of the Services that have any of `pods` as a backend.
fn services_of<'a>(pods: impl Iterator<Item = &'a Arc<Object>>, snapshot: &Snapshot) -> Vec<Key> {
    let services = pods.filter(|pod| is_backend(pod));
    let services = services.flat_map(|pod| snapshot.selecting(&SELECTORS, pod));
    services.map(|service| service.key.clone()).collect()
}

/// Groups pods that resolve a Service's named target ports alike.
fn group_by_ports<'a>(
    spec: &ServiceSpec,
    pods: impl Iterator<Item = &'a Object>,
) -> Vec<Vec<&'a Object>> {
    let target_name = |port: &ServicePort| match &port.target_port {
        Some(IntOrString::String(name)) => Some((name.clone().into(), protocol(port).into())),
        _ => None,
    };
    let mut targets: Vec<(Box<str>, Box<str>)> =
        spec.ports.iter().flatten().filter_map(target_name).collect();
    targets.sort_unstable();
    let is_target = |(name, protocol, _): &&NamedPort| {
        targets.binary_search_by(|target| (&target.0, &target.1).cmp(&(name, protocol))).is_ok()
    };
    let mut groups: BTreeMap<Vec<&NamedPort>, Vec<&Object>> = BTreeMap::new();
    for pod in pods {
        let mut resolved: Vec<_> = pod.pod().named_ports.iter().filter(is_target).collect();
        // Of two ports with the same name, the first counts.
        resolved.sort_by_key(|(name, protocol, _)| (name, protocol));
        resolved.dedup_by_key(|port| (port.0.clone(), port.1.clone()));
        groups.entry(resolved).or_default().push(pod);
    }
    groups.into_values().collect()
}

fn protocol(port: &ServicePort) -> &str {
    port.protocol.as_deref().unwrap_or("TCP")
}

/// Resolves a Service's target ports for a pod. Names that the pod does not have are left out.
fn resolve_ports(spec: &ServiceSpec, pod: &Object) -> Vec<EndpointPort> {
    // Both lists can have thousands of ports. The first with a name counts.
    let named = pod.pod().named_ports.iter().rev();
    let named =
        LazyCell::new(|| named.map(|it| ((&*it.0, &*it.1), it.2)).collect::<HashMap<_, _>>());
    let resolve = |port: &ServicePort| {
        let number = match &port.target_port {
            Some(IntOrString::String(target)) => {
                i32::try_from(*named.get(&(target.as_str(), protocol(port)))?).ok()?
            }
            Some(IntOrString::Int(number)) if *number > 0 => *number,
            _ => port.port,
        };
        Some(EndpointPort {
            name: Some(port.name.clone().unwrap_or_default()),
            port: Some(number),
            protocol: Some(protocol(port).to_owned()),
            app_protocol: port.app_protocol.clone(),
        })
    };
    spec.ports.iter().flatten().filter_map(resolve).collect()
}

/// Returns a value that is equal for lists of the same ports.
fn ports_key(ports: &[EndpointPort]) -> Vec<(Option<String>, Option<i32>)> {
    ports.iter().map(|port| (port.name.clone(), port.port)).collect()
}

/// A Service and its backends.
struct ServiceSync<'a> {
    service: &'a Typed<Service>,
    spec: &'a ServiceSpec,
    /// Pods with the same resolved ports. No group is empty.
    groups: Vec<Vec<&'a Object>>,
    snapshot: &'a Snapshot,
}

impl ServiceSync<'_> {
    fn publishes_not_ready(&self) -> bool {
        self.spec.publish_not_ready_addresses == Some(true)
    }

    fn set_headless_label(&self, labels: &mut BTreeMap<String, String>) {
        labels.remove(HEADLESS_LABEL);
        if self.spec.cluster_ip.as_deref() == Some("None") {
            labels.insert(HEADLESS_LABEL.to_owned(), String::new());
        }
    }

    fn address(&self, pod: &Object) -> EndpointAddress {
        let info = pod.pod();
        let dns_name = info.dns_name.as_deref();
        let dns_name =
            dns_name.filter(|[_, subdomain]| **subdomain == *self.service.object().key.name);
        EndpointAddress {
            ip: info.ip.to_string(),
            hostname: dns_name.map(|[hostname, _]| hostname.to_string()),
            node_name: (!info.node.is_empty()).then(|| info.node.to_string()),
            target_ref: Some(ObjectReference {
                kind: Some("Pod".to_owned()),
                namespace: Some(pod.key.namespace.to_string()),
                name: Some(pod.key.name.to_string()),
                uid: Some(pod.uid.to_string()),
                ..ObjectReference::default()
            }),
        }
    }

    fn endpoint(&self, pod: &Object) -> Endpoint {
        let EndpointAddress { ip, hostname, node_name, target_ref } = self.address(pod);
        let node = self.snapshot.get(nodes(), &Key::new("", &pod.pod().node));
        let zone = node.and_then(|node| node.label(ZONE_LABEL)).map(str::to_owned);
        let is_serving = pod.pod().is_ready;
        let conditions = Some(EndpointConditions {
            ready: Some(is_serving && !pod.is_terminating || self.publishes_not_ready()),
            serving: Some(is_serving),
            terminating: Some(pod.is_terminating),
        });
        let addresses = vec![ip];
        Endpoint {
            addresses,
            conditions,
            hostname,
            node_name,
            target_ref,
            zone,
            ..Endpoint::default()
        }
    }

    fn sync_slices<'a>(&self, existing: impl Iterator<Item = &'a Arc<Object>>, plan: &mut Plan) {
        let mut by_ports: BTreeMap<_, Vec<Typed<EndpointSlice>>> = BTreeMap::new();
        let mut foreign = Vec::new();
        for object in existing {
            // A slice of an earlier Service with this name is about to be garbage-collected.
            let is_owned =
                object.controller().is_some_and(|owner| owner.uid == self.service.object().uid);
            match object
                .typed::<EndpointSlice>()
                .filter(|slice| is_owned && slice.address_type == "IPv4")
            {
                Some(slice) => {
                    let key = ports_key(slice.ports.as_deref().unwrap_or_default());
                    by_ports.entry(key).or_default().push(slice);
                }
                None => foreign.push(Write::delete(object)),
            }
        }
        let mut assignments = Vec::new();
        for group in &self.groups {
            let slices = by_ports.remove(&ports_key(&resolve_ports(self.spec, group[0])));
            assignments.extend(assign(group, slices.unwrap_or_default()));
        }
        let (mut assignments, emptied): (Vec<_>, Vec<_>) =
            assignments.into_iter().partition(|assignment| !assignment.pods.is_empty());
        // An empty slice tells consumers that the Service has been processed.
        if assignments.is_empty() {
            assignments.push(Assignment { slice: None, pods: Vec::new() });
        }
        // Reuse slices instead of deleting and creating, which could leave a gap.
        let emptied = emptied.into_iter().filter_map(|assignment| assignment.slice);
        let mut spare = emptied.chain(by_ports.into_values().flatten());
        for assignment in assignments.iter_mut().filter(|assignment| assignment.slice.is_none()) {
            assignment.slice = spare.next();
        }
        let mut template = SliceTemplate::new(self.service, COMPONENT);
        self.set_headless_label(&mut template.labels);
        plan.extend(assignments.iter().filter_map(|Assignment { slice, pods }| {
            let ports = pods.first().map(|pod| resolve_ports(self.spec, pod)).unwrap_or_default();
            let endpoints = pods.iter().map(|pod| self.endpoint(pod)).collect();
            template.write(slice.as_ref(), "IPv4", &ports, endpoints)
        }));
        plan.extend(spare.map(|slice| Write::delete(slice.object())).chain(foreign));
    }

    /// Returns the subsets of the Endpoints object, and whether they leave out pods. Ready pods
    /// take precedence.
    fn subsets(&self) -> (Vec<EndpointSubset>, bool) {
        let publishes_all = self.publishes_not_ready();
        let is_listed = |pod: &&&Object| publishes_all || !pod.is_terminating;
        let is_ready = |pod: &&&Object| publishes_all || pod.pod().is_ready;
        let listed = || self.groups.iter().flatten().filter(is_listed);
        let ready_room = listed().filter(is_ready).count().min(ADDRESSES_MAX);
        let mut room = [ADDRESSES_MAX - ready_room, ready_room];
        let (mut subsets, mut port_count) = (Vec::new(), 0);
        for group in &self.groups {
            if port_count >= SUBSET_PORTS_MAX {
                return (subsets, true);
            }
            let [not_ready_addresses, addresses] = [false, true].map(|ready| {
                let room = &mut room[usize::from(ready)];
                let pods = group.iter().filter(is_listed).filter(|pod| is_ready(pod) == ready);
                let list: Vec<_> = pods.take(*room).map(|pod| self.address(pod)).collect();
                *room -= list.len();
                (!list.is_empty()).then_some(list)
            });
            if addresses.is_none() && not_ready_addresses.is_none() {
                continue;
            }
            let legacy_port = |port: EndpointPort| core::EndpointPort {
                name: port.name.filter(|name| !name.is_empty()),
                port: port.port.unwrap_or(0),
                protocol: port.protocol,
                app_protocol: port.app_protocol,
            };
            let ports: Vec<_> =
                resolve_ports(self.spec, group[0]).into_iter().map(legacy_port).collect();
            port_count += ports.len();
            let ports = (!ports.is_empty()).then_some(ports);
            subsets.push(EndpointSubset { addresses, not_ready_addresses, ports });
        }
        (subsets, listed().count() > ADDRESSES_MAX)
    }

    /// Syncs the legacy Endpoints object, which kubectl and client libraries still read.
    fn sync_endpoints(&self, now: Now, plan: &mut Plan) {
        let key = &self.service.object().key;
        let existing = self.snapshot.get(endpoints(), key);
        // The whole object is rewritten for every pod, so batch the changes of a large one.
        let age = existing.map(|object| now.monotonic.saturating_sub(object.observed_at));
        if let Some(age) = age.filter(|age| *age < LARGE_ENDPOINTS_INTERVAL)
            && self.groups.iter().map(Vec::len).sum::<usize>() > ENDPOINTS_PER_SLICE_MAX
        {
            return plan.requeue_after(LARGE_ENDPOINTS_INTERVAL.saturating_sub(age));
        }
        let fill = |endpoints: &mut Endpoints| {
            let mut labels = self.service.metadata.labels.clone().unwrap_or_default();
            labels.insert(ENDPOINTS_MANAGED_BY_LABEL.to_owned(), "endpoint-controller".to_owned());
            self.set_headless_label(&mut labels);
            let (subsets, is_truncated) = self.subsets();
            let metadata = &mut endpoints.metadata;
            (metadata.name, metadata.labels) = (Some(key.name.to_string()), Some(labels));
            if is_truncated {
                let annotations = metadata.annotations.get_or_insert_default();
                annotations.insert(OVER_CAPACITY_ANNOTATION.to_owned(), "truncated".to_owned());
            } else if let Some(annotations) = &mut metadata.annotations {
                annotations.remove(OVER_CAPACITY_ANNOTATION);
            }
            endpoints.subsets = (!subsets.is_empty()).then_some(subsets);
        };
        if let Some(existing) = existing {
            plan.push(existing.typed::<Endpoints>().and_then(|existing| existing.update(fill)));
        } else {
            let mut new = Endpoints::default();
            fill(&mut new);
            plan.push(Write::create(&key.namespace, &new));
        }
    }
}

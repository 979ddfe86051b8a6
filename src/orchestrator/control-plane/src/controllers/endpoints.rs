//! Maintains the Endpoints and EndpointSlices of Services.

use std::{collections::BTreeMap, sync::Arc};

use serde_json::{Map, Value, json};
use tripod_kube_api::{
    defaults,
    meta::{child_object_mut, items, object_mut, text},
    selector::Selector,
};

use super::{workload::ownership::controller_ref, write_budget::WriteBudget};
use crate::{
    cache::{Change, snapshot::Snapshot},
    object::{Key, Object, ZONE_LABEL},
    resources::{endpoint_slices, endpoints, nodes, pods, services},
    runtime::controller::{Controller, Now, Plan, Write, key_if_kind},
};

const COMPONENT: &str = "endpointslice-controller.k8s.io";
pub(super) const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";
pub(super) const MANAGED_BY_LABEL: &str = "endpointslice.kubernetes.io/managed-by";
/// The managed-by label of Endpoints objects.
const ENDPOINTS_MANAGED_BY_LABEL: &str = "endpoints.kubernetes.io/managed-by";
/// Same limit as in Kubernetes.
pub(super) const ENDPOINTS_PER_SLICE_MAX: usize = 100;

#[derive(Debug)]
pub(super) struct EndpointsController;

impl Controller for EndpointsController {
    fn name(&self) -> &'static str {
        "endpoints-controller"
    }

    fn keys_to_reconcile(&self, change: &Change, snapshot: &Snapshot) -> Vec<Key> {
        if let Some(key) = key_if_kind(change, services()) {
            return vec![key];
        }
        // Manually managed Endpoints may be created before their Service.
        if let Some(key) = key_if_kind(change, endpoints()) {
            let is_managed = change.object().label(ENDPOINTS_MANAGED_BY_LABEL).is_some();
            let service_exists = snapshot.get(services(), &key).is_some();
            return (service_exists || is_managed).then_some(key).into_iter().collect();
        }
        if key_if_kind(change, endpoint_slices()).is_some() {
            let object = change.object();
            let service = object
                .label(SERVICE_NAME_LABEL)
                .filter(|_| object.label(MANAGED_BY_LABEL) == Some(COMPONENT));
            return service.map(|name| Key::new(&object.key.namespace, name)).into_iter().collect();
        }
        if key_if_kind(change, pods()).is_none() || !affects_endpoints(change) {
            return Vec::new();
        }
        let is_affected = |service: &&Arc<Object>| {
            let value = service.value();
            let selector = Selector::from_labels(&value["spec"]["selector"]);
            let selects = |pod: &Option<Arc<Object>>| {
                pod.as_ref().is_some_and(|pod| selector.matches(|key| pod.label(key)))
            };
            !selector.is_empty() && (selects(&change.old) || selects(&change.new))
        };
        let candidates = snapshot.in_namespace(services(), &change.object().key.namespace);
        candidates.filter(is_affected).map(|service| service.key.clone()).collect()
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, _now: Now) -> Plan {
        let mut plan = Plan::default();
        let existing: Vec<&Arc<Object>> = snapshot
            .in_namespace(endpoint_slices(), &key.namespace)
            .filter(|slice| {
                slice.label(SERVICE_NAME_LABEL) == Some(&*key.name)
                    && slice.label(MANAGED_BY_LABEL) == Some(COMPONENT)
            })
            .collect();
        let Some(service) = snapshot.get(services(), key).filter(|object| !object.is_terminating)
        else {
            plan.writes.extend(existing.into_iter().map(|slice| Write::delete(slice)));
            plan.writes.extend(snapshot.get(endpoints(), key).map(|object| Write::delete(object)));
            return plan;
        };
        let value = service.value();
        let selector = Selector::from_labels(&value["spec"]["selector"]);
        // The endpoints of a Service without a selector are managed externally.
        if selector.is_empty() || text(&value, "spec.type") == "ExternalName" {
            return plan;
        }
        let groups = group_by_ports(&value, &selector, &key.namespace, snapshot);
        sync_slices(service, &value, &groups, &existing, snapshot, &mut plan);
        sync_endpoints(service, &value, &groups, snapshot, &mut plan);
        plan
    }
}

/// Returns whether a pod change is relevant to endpoints.
fn affects_endpoints(change: &Change) -> bool {
    let endpoint_state = |pod: &Option<Arc<Object>>| {
        pod.as_ref().map(|pod| {
            let info = pod.pod();
            (
                info.ip.clone(),
                info.is_ready,
                info.phase.is_terminal(),
                pod.is_terminating,
                pod.labels.clone(),
            )
        })
    };
    endpoint_state(&change.old) != endpoint_state(&change.new)
}

/// A Service's pods grouped by resolved ports, since a named port can differ between pods.
type PortGroups<'a> = BTreeMap<String, (Vec<Value>, Vec<&'a Arc<Object>>)>;

fn group_by_ports<'a>(
    service: &Value,
    selector: &Selector,
    namespace: &'a str,
    snapshot: &'a Snapshot,
) -> PortGroups<'a> {
    let mut groups = PortGroups::new();
    let is_backend = |pod: &&Arc<Object>| {
        let info = pod.pod();
        selector.matches(|key| pod.label(key)) && !info.ip.is_empty() && !info.phase.is_terminal()
    };
    let backends: Vec<&Arc<Object>> =
        snapshot.in_namespace(pods(), namespace).filter(is_backend).collect();
    for pod in backends {
        let ports: Vec<Value> =
            items(service, "spec.ports").filter_map(|port| resolve_port(port, pod)).collect();
        groups
            .entry(Value::from(ports.clone()).to_string())
            .or_insert_with(|| (ports, Vec::new()))
            .1
            .push(pod);
    }
    groups
}

/// Resolves a Service port's `targetPort` for a pod.
fn resolve_port(port: &Value, pod: &Object) -> Option<Value> {
    let target = &port["targetPort"];
    let number = match target {
        Value::String(name) => {
            let value = pod.value();
            // Sidecar containers can also expose ports.
            let is_sidecar = |container: &&Value| text(container, "restartPolicy") == "Always";
            let sidecars = items(&value, "spec.initContainers").filter(is_sidecar);
            let is_target = |candidate: &&Value| {
                text(candidate, "name") == name
                    && text(candidate, "protocol") == text(port, "protocol")
            };
            items(&value, "spec.containers")
                .chain(sidecars)
                .flat_map(|container| items(container, "ports"))
                .find(is_target)?["containerPort"]
                .as_i64()?
        }
        other => other.as_i64().filter(|number| *number > 0).or(port["port"].as_i64())?,
    };
    let mut entry =
        json!({ "name": text(port, "name"), "port": number, "protocol": text(port, "protocol") });
    if let Some(protocol) = port.get("appProtocol") {
        entry["appProtocol"] = protocol.clone();
    }
    Some(entry)
}

fn target_ref(pod: &Object) -> Value {
    json!({ "kind": "Pod", "namespace": *pod.key.namespace, "name": *pod.key.name, "uid": *pod.uid })
}

fn endpoint(pod: &Object, publish_not_ready: bool, snapshot: &Snapshot) -> Value {
    let info = pod.pod();
    let serves = info.is_ready || publish_not_ready;
    let mut entry = json!({
        "addresses": [*info.ip], "nodeName": *info.node, "targetRef": target_ref(pod),
        "conditions": { "ready": serves && !pod.is_terminating || publish_not_ready, "serving": info.is_ready, "terminating": pod.is_terminating },
    });
    let node = snapshot.get(nodes(), &Key::new("", &info.node));
    if let Some(zone) = node.and_then(|node| node.label(ZONE_LABEL)) {
        entry["zone"] = zone.into();
    }
    let value = pod.value();
    if !text(&value, "spec.subdomain").is_empty() && !text(&value, "spec.hostname").is_empty() {
        entry["hostname"] = text(&value, "spec.hostname").into();
    }
    entry
}

fn sync_slices(
    service: &Arc<Object>,
    value: &Value,
    groups: &PortGroups<'_>,
    existing: &[&Arc<Object>],
    snapshot: &Snapshot,
    plan: &mut Plan,
) {
    let publish_not_ready = value["spec"]["publishNotReadyAddresses"] == true;
    // Rebuild the labels, so that those removed from the Service are dropped.
    let mut labels = value["metadata"]["labels"].as_object().cloned().unwrap_or_default();
    labels.insert(SERVICE_NAME_LABEL.to_owned(), (*service.key.name).into());
    labels.insert(MANAGED_BY_LABEL.to_owned(), COMPONENT.into());
    if text(value, "spec.clusterIP") == "None" {
        labels.insert("service.kubernetes.io/headless".to_owned(), "".into());
    }
    let desired = groups.values().flat_map(|(ports, pods)| {
        pods.chunks(ENDPOINTS_PER_SLICE_MAX).map(move |chunk| {
            let list: Vec<Value> =
                chunk.iter().map(|pod| endpoint(pod, publish_not_ready, snapshot)).collect();
            json!({ "ports": ports, "endpoints": list })
        })
    });
    let placeholder = groups.is_empty().then(|| json!({ "ports": null, "endpoints": null }));
    reconcile_slices(service, &labels, desired.chain(placeholder), existing, plan);
}

/// Plans the next batch of writes that make an owner's EndpointSlices match `desired`.
pub(super) fn reconcile_slices(
    owner: &Object,
    labels: &Map<String, Value>,
    desired: impl IntoIterator<Item = Value>,
    existing: &[&Arc<Object>],
    plan: &mut Plan,
) {
    let mut existing = existing.iter();
    let mut budget = WriteBudget::default();
    for content in desired {
        if budget.is_exhausted(plan) {
            // The remaining slices may still be needed, so do not delete them.
            return;
        }
        let old = existing.next();
        let before = old.map(|old| old.value());
        let mut slice = before.clone().unwrap_or_else(|| {
            json!({ "metadata": {
                "generateName": format!("{}-", owner.key.name), "ownerReferences": [controller_ref(owner)],
            }, "addressType": "IPv4" })
        });
        slice["metadata"]["labels"] = labels.clone().into();
        for field in ["ports", "endpoints"] {
            if content[field].is_null() {
                object_mut(&mut slice).remove(field);
            } else {
                slice[field] = content[field].clone();
            }
        }
        // Apply defaults, or the comparison with the stored slice would always differ.
        defaults::apply_defaults(endpoint_slices(), &mut slice);
        match old {
            Some(old) if before.as_ref() != Some(&slice) => {
                plan.writes.push(Write::update(old, slice));
            }
            Some(_) => {}
            None => plan.writes.push(Write::Create {
                resource: endpoint_slices().clone(),
                namespace: owner.key.namespace.to_string(),
                object: slice,
            }),
        }
    }
    plan.writes.extend(existing.map(|slice| Write::delete(slice)));
}

/// Syncs the legacy Endpoints object, which kubectl and client libraries still read.
fn sync_endpoints(
    service: &Arc<Object>,
    value: &Value,
    groups: &PortGroups<'_>,
    snapshot: &Snapshot,
    plan: &mut Plan,
) {
    let publish_not_ready = value["spec"]["publishNotReadyAddresses"] == true;
    let address = |pod: &Arc<Object>| json!({ "ip": *pod.pod().ip, "nodeName": *pod.pod().node, "targetRef": target_ref(pod) });
    let subset = |(ports, pods): &(Vec<Value>, Vec<&Arc<Object>>)| {
        let live = pods.iter().filter(|pod| !pod.is_terminating);
        let (ready, not_ready): (Vec<&&Arc<Object>>, Vec<_>) =
            live.partition(|pod| pod.pod().is_ready || publish_not_ready);
        if ready.is_empty() && not_ready.is_empty() {
            return None;
        }
        let ports: Vec<Value> = ports
            .iter()
            .map(|port| {
                let mut port = port.clone();
                if text(&port, "name").is_empty() {
                    object_mut(&mut port).remove("name");
                }
                port
            })
            .collect();
        let mut subset = json!({});
        for (field, pods) in [("addresses", ready), ("notReadyAddresses", not_ready)] {
            if !pods.is_empty() {
                subset[field] = pods.into_iter().map(|pod| address(pod)).collect();
            }
        }
        if !ports.is_empty() {
            subset["ports"] = ports.into();
        }
        Some(subset)
    };
    let subsets: Vec<Value> = groups.values().filter_map(subset).collect();
    let mut desired = match snapshot.get(endpoints(), &service.key) {
        Some(old) => old.value(),
        None => json!({ "metadata": { "name": *service.key.name } }),
    };
    let before = desired.clone();
    let meta = child_object_mut(&mut desired, "metadata");
    meta.remove("labels");
    let labels = &value["metadata"]["labels"];
    let mut labels = labels.as_object().cloned().unwrap_or_default();
    labels.insert(ENDPOINTS_MANAGED_BY_LABEL.to_owned(), "endpoint-controller".into());
    if text(value, "spec.clusterIP") == "None" {
        labels.insert("service.kubernetes.io/headless".to_owned(), "".into());
    }
    meta.insert("labels".to_owned(), labels.into());
    object_mut(&mut desired).remove("subsets");
    if !subsets.is_empty() {
        desired["subsets"] = subsets.into();
    }
    match snapshot.get(endpoints(), &service.key) {
        Some(old) if before != desired => plan.writes.push(Write::update(old, desired)),
        Some(_) => {}
        None => {
            let namespace = service.key.namespace.to_string();
            plan.writes.push(Write::Create {
                resource: endpoints().clone(),
                namespace,
                object: desired,
            });
        }
    }
}

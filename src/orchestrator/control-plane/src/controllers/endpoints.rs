//! Endpoints and EndpointSlices: where the pods of a service answer.

use std::{collections::BTreeMap, sync::Arc};

use serde_json::{Map, Value, json};
use tripod_kube_api::{
    defaults,
    meta::{fields, inner, items, text},
    selector::Selector,
};

use super::workload::owner_of;
use crate::{
    cache::{Change, snapshot::World},
    object::{Key, Object, ZONE},
    resources::{endpoint_slices, endpoints, nodes, pods, services},
    runtime::controller::{Controller, Now, Plan, Write, own},
};

const BY: &str = "endpointslice-controller.k8s.io";
pub(super) const SERVICE: &str = "kubernetes.io/service-name";
pub(super) const MANAGED: &str = "endpointslice.kubernetes.io/managed-by";
/// The same on Endpoints.
const CLASSIC: &str = "endpoints.kubernetes.io/managed-by";
/// Endpoints in one slice, as in Kubernetes.
pub(super) const SLICE_MAX: usize = 100;

/// See the module.
#[derive(Debug)]
pub(super) struct Endpoints;

impl Controller for Endpoints {
    fn name(&self) -> &'static str {
        "endpoints-controller"
    }

    fn touched(&self, change: &Change, world: &World) -> Vec<Key> {
        if let Some(key) = own(change, services()) {
            return vec![key];
        }
        // Whoever writes them himself may do so before the service is there.
        if let Some(key) = own(change, endpoints()) {
            let is_made_here = change.object().label(CLASSIC).is_some();
            let is_there = world.get(services(), &key).is_some();
            return (is_there || is_made_here).then_some(key).into_iter().collect();
        }
        if own(change, endpoint_slices()).is_some() {
            let object = change.object();
            let service = object.label(SERVICE).filter(|_| object.label(MANAGED) == Some(BY));
            return service.map(|name| Key::new(&object.key.namespace, name)).into_iter().collect();
        }
        if own(change, pods()).is_none() || !is_other(change) {
            return Vec::new();
        }
        let concerns = |service: &&Arc<Object>| {
            let value = service.value();
            let selector = Selector::of_labels(&value["spec"]["selector"]);
            let takes = |pod: &Option<Arc<Object>>| {
                pod.as_ref().is_some_and(|pod| selector.matches(|key| pod.label(key)))
            };
            !selector.is_empty() && (takes(&change.before) || takes(&change.now))
        };
        let all = world.of_namespace(services(), &change.object().key.namespace);
        all.filter(concerns).map(|service| service.key.clone()).collect()
    }

    fn reconcile(&self, key: &Key, world: &World, _now: Now) -> Plan {
        let mut plan = Plan::default();
        let known: Vec<&Arc<Object>> = world
            .of_namespace(endpoint_slices(), &key.namespace)
            .filter(|slice| {
                slice.label(SERVICE) == Some(&*key.name) && slice.label(MANAGED) == Some(BY)
            })
            .collect();
        let Some(service) = world.get(services(), key).filter(|one| !one.is_terminating) else {
            plan.writes.extend(known.into_iter().map(|slice| Write::delete(slice)));
            plan.writes.extend(world.get(endpoints(), key).map(|one| Write::delete(one)));
            return plan;
        };
        let value = service.value();
        let selector = Selector::of_labels(&value["spec"]["selector"]);
        // Without a selector somebody else says where it leads.
        if selector.is_empty() || text(&value, "spec.type") == "ExternalName" {
            return plan;
        }
        let groups = groups(&value, &selector, &key.namespace, world);
        slices(service, &value, &groups, &known, world, &mut plan);
        classic(service, &value, &groups, world, &mut plan);
        plan
    }
}

/// A change of a pod that its services hear of.
fn is_other(change: &Change) -> bool {
    let seen = |pod: &Option<Arc<Object>>| {
        pod.as_ref().map(|pod| {
            let facts = pod.pod();
            (
                facts.ip.clone(),
                facts.is_ready,
                facts.phase.has_ended(),
                pod.is_terminating,
                pod.labels.clone(),
            )
        })
    };
    seen(&change.before) != seen(&change.now)
}

/// Pods of a service by the ports that they have for it: a named port may differ between them.
type Groups<'a> = BTreeMap<String, (Vec<Value>, Vec<&'a Arc<Object>>)>;

fn groups<'a>(
    service: &Value,
    selector: &Selector,
    namespace: &'a str,
    world: &'a World,
) -> Groups<'a> {
    let mut groups = Groups::new();
    let is_meant = |pod: &&Arc<Object>| {
        let facts = pod.pod();
        selector.matches(|key| pod.label(key)) && !facts.ip.is_empty() && !facts.phase.has_ended()
    };
    let all: Vec<&Arc<Object>> = world.of_namespace(pods(), namespace).filter(is_meant).collect();
    for pod in all {
        let ports: Vec<Value> =
            items(service, "spec.ports").filter_map(|port| port_of(port, pod)).collect();
        groups
            .entry(Value::from(ports.clone()).to_string())
            .or_insert_with(|| (ports, Vec::new()))
            .1
            .push(pod);
    }
    groups
}

/// A port of the service as the pod has it.
fn port_of(port: &Value, pod: &Object) -> Option<Value> {
    let target = &port["targetPort"];
    let number = match target {
        Value::String(name) => {
            let value = pod.value();
            // Those that begin first and stay listen, too.
            let stays = |one: &&Value| text(one, "restartPolicy") == "Always";
            let first = items(&value, "spec.initContainers").filter(stays);
            let is_it = |one: &&Value| {
                text(one, "name") == name && text(one, "protocol") == text(port, "protocol")
            };
            items(&value, "spec.containers")
                .chain(first)
                .flat_map(|container| items(container, "ports"))
                .find(is_it)?["containerPort"]
                .as_i64()?
        }
        other => other.as_i64().filter(|number| *number > 0).or(port["port"].as_i64())?,
    };
    let mut found =
        json!({ "name": text(port, "name"), "port": number, "protocol": text(port, "protocol") });
    if let Some(protocol) = port.get("appProtocol") {
        found["appProtocol"] = protocol.clone();
    }
    Some(found)
}

fn refers(pod: &Object) -> Value {
    json!({ "kind": "Pod", "namespace": *pod.key.namespace, "name": *pod.key.name, "uid": *pod.uid })
}

fn endpoint(pod: &Object, all: bool, world: &World) -> Value {
    let facts = pod.pod();
    let serves = facts.is_ready || all;
    let mut found = json!({
        "addresses": [*facts.ip], "nodeName": *facts.node, "targetRef": refers(pod),
        "conditions": { "ready": serves && !pod.is_terminating || all, "serving": facts.is_ready, "terminating": pod.is_terminating },
    });
    let node = world.get(nodes(), &Key::new("", &facts.node));
    if let Some(zone) = node.and_then(|node| node.label(ZONE)) {
        found["zone"] = zone.into();
    }
    let value = pod.value();
    if !text(&value, "spec.subdomain").is_empty() && !text(&value, "spec.hostname").is_empty() {
        found["hostname"] = text(&value, "spec.hostname").into();
    }
    found
}

fn slices(
    service: &Arc<Object>,
    value: &Value,
    groups: &Groups<'_>,
    known: &[&Arc<Object>],
    world: &World,
    plan: &mut Plan,
) {
    let all = value["spec"]["publishNotReadyAddresses"] == true;
    let mut wanted: Vec<Value> = Vec::new();
    // What is no longer the service's goes.
    let mut labels = value["metadata"]["labels"].as_object().cloned().unwrap_or_default();
    labels.insert(SERVICE.to_owned(), (*service.key.name).into());
    labels.insert(MANAGED.to_owned(), BY.into());
    if text(value, "spec.clusterIP") == "None" {
        labels.insert("service.kubernetes.io/headless".to_owned(), "".into());
    }
    for (ports, pods) in groups.values() {
        for part in pods.chunks(SLICE_MAX) {
            let list: Vec<Value> = part.iter().map(|pod| endpoint(pod, all, world)).collect();
            wanted.push(json!({ "ports": ports, "endpoints": list }));
        }
    }
    if wanted.is_empty() {
        wanted.push(json!({ "ports": null, "endpoints": null }));
    }
    keep_slices(service, &labels, wanted, known, plan);
}

/// Lets an owner's slices hold exactly this: known ones are changed, missing ones made, others deleted.
pub(super) fn keep_slices(
    owner: &Object,
    labels: &Map<String, Value>,
    wanted: Vec<Value>,
    known: &[&Arc<Object>],
    plan: &mut Plan,
) {
    let mut known = known.iter();
    for content in wanted {
        let old = known.next();
        let before = old.map(|old| old.value());
        let mut slice = before.clone().unwrap_or_else(|| {
            json!({ "metadata": {
                "generateName": format!("{}-", owner.key.name), "ownerReferences": [owner_of(owner)],
            }, "addressType": "IPv4" })
        });
        slice["metadata"]["labels"] = labels.clone().into();
        for field in ["ports", "endpoints"] {
            if content[field].is_null() {
                fields(&mut slice).remove(field);
            } else {
                slice[field] = content[field].clone();
            }
        }
        // As it is stored, or it would be another one every time.
        defaults::fill(endpoint_slices(), &mut slice);
        match old {
            Some(old) if before.as_ref() != Some(&slice) => {
                plan.writes.push(Write::update(old, slice));
            }
            Some(_) => {}
            None => plan.writes.push(Write::Create {
                resource: endpoint_slices(),
                namespace: owner.key.namespace.to_string(),
                object: slice,
            }),
        }
    }
    plan.writes.extend(known.map(|slice| Write::delete(slice)));
}

/// The older form, one object a service, which kubectl and libraries still read.
fn classic(
    service: &Arc<Object>,
    value: &Value,
    groups: &Groups<'_>,
    world: &World,
    plan: &mut Plan,
) {
    let all = value["spec"]["publishNotReadyAddresses"] == true;
    let address = |pod: &Arc<Object>| json!({ "ip": *pod.pod().ip, "nodeName": *pod.pod().node, "targetRef": refers(pod) });
    let subset = |(ports, pods): &(Vec<Value>, Vec<&Arc<Object>>)| {
        let live = pods.iter().filter(|pod| !pod.is_terminating);
        let (ready, others): (Vec<&&Arc<Object>>, Vec<_>) =
            live.partition(|pod| pod.pod().is_ready || all);
        if ready.is_empty() && others.is_empty() {
            return None;
        }
        let ports: Vec<Value> = ports
            .iter()
            .map(|port| {
                let mut port = port.clone();
                if text(&port, "name").is_empty() {
                    fields(&mut port).remove("name");
                }
                port
            })
            .collect();
        let mut subset = json!({});
        for (field, pods) in [("addresses", ready), ("notReadyAddresses", others)] {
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
    let mut wanted = match world.get(endpoints(), &service.key) {
        Some(old) => old.value(),
        None => json!({ "metadata": { "name": *service.key.name } }),
    };
    let before = wanted.clone();
    let meta = inner(&mut wanted, "metadata");
    meta.remove("labels");
    let labels = &value["metadata"]["labels"];
    let mut labels = labels.as_object().cloned().unwrap_or_default();
    labels.insert(CLASSIC.to_owned(), "endpoint-controller".into());
    if text(value, "spec.clusterIP") == "None" {
        labels.insert("service.kubernetes.io/headless".to_owned(), "".into());
    }
    meta.insert("labels".to_owned(), labels.into());
    fields(&mut wanted).remove("subsets");
    if !subsets.is_empty() {
        wanted["subsets"] = subsets.into();
    }
    match world.get(endpoints(), &service.key) {
        Some(old) if before != wanted => plan.writes.push(Write::update(old, wanted)),
        Some(_) => {}
        None => {
            let namespace = service.key.namespace.to_string();
            plan.writes.push(Write::Create { resource: endpoints(), namespace, object: wanted });
        }
    }
}

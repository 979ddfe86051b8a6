//! Endpoints that somebody writes by hand are mirrored to EndpointSlices, where everybody reads them today.

use std::sync::Arc;

use serde_json::{Value, json};
use tripod_kube_api::meta::{items, text};

use super::endpoints::{MANAGED, SERVICE, SLICE_MAX, keep_slices};
use crate::{
    cache::{Change, snapshot::World},
    object::{Key, Object},
    resources::{endpoint_slices, endpoints, services},
    runtime::controller::{Controller, Now, Plan, own},
};

const BY: &str = "endpointslicemirroring-controller.k8s.io";
/// The label of Endpoints that are to be left alone.
const SKIP: &str = "endpointslice.kubernetes.io/skip-mirror";

/// See the module.
#[derive(Debug)]
pub(super) struct Mirror;

impl Controller for Mirror {
    fn name(&self) -> &'static str {
        "endpointslice-mirroring-controller"
    }

    fn touched(&self, change: &Change, _world: &World) -> Vec<Key> {
        let object = change.object();
        let slice = own(change, endpoint_slices()).filter(|_| object.label(MANAGED) == Some(BY));
        let slice = slice.and(object.label(SERVICE));
        let slice = slice.map(|name| Key::new(&object.key.namespace, name));
        slice.or(own(change, endpoints())).or(own(change, services())).into_iter().collect()
    }

    fn reconcile(&self, key: &Key, world: &World, _now: Now) -> Plan {
        let mut plan = Plan::default();
        // Without their Endpoints the slices have no owner, and go.
        let Some(object) = world.get(endpoints(), key).filter(|one| !one.is_terminating) else {
            return plan;
        };
        let known: Vec<&Arc<Object>> = world
            .controlled_by(endpoint_slices(), &object.uid)
            .filter(|slice| slice.label(MANAGED) == Some(BY))
            .collect();
        // With a selector the pods say where a service leads.
        let is_free = world.get(services(), key).is_some_and(|service| {
            let selector = service.value()["spec"]["selector"].take();
            selector.as_object().is_none_or(serde_json::Map::is_empty)
        });
        let is_meant = is_free && object.label(SKIP) != Some("true");
        let value = object.value();
        let mut labels = value["metadata"]["labels"].as_object().cloned().unwrap_or_default();
        labels.insert(SERVICE.to_owned(), (*key.name).into());
        labels.insert(MANAGED.to_owned(), BY.into());
        let subsets = items(&value, "subsets").filter(|_| is_meant);
        let wanted = subsets.flat_map(slices_of).collect();
        keep_slices(object, &labels, wanted, &known, &mut plan);
        plan
    }
}

fn slices_of(subset: &Value) -> Vec<Value> {
    let lists = [("addresses", true), ("notReadyAddresses", false)];
    let all = lists.into_iter().flat_map(|(list, is_ready)| {
        items(subset, list).map(move |address| {
            let mut endpoint =
                json!({ "addresses": [text(address, "ip")], "conditions": { "ready": is_ready } });
            for field in ["hostname", "nodeName", "targetRef"] {
                if !address[field].is_null() {
                    endpoint[field] = address[field].clone();
                }
            }
            endpoint
        })
    });
    let all: Vec<Value> = all.collect();
    all.chunks(SLICE_MAX)
        .map(|part| json!({ "ports": subset["ports"], "endpoints": part }))
        .collect()
}

//! Mirrors manually managed Endpoints to EndpointSlices.

use std::sync::Arc;

use serde_json::{Value, json};
use tripod_kube_api::meta::{items, text};

use super::endpoints::{
    ENDPOINTS_PER_SLICE_MAX, MANAGED_BY_LABEL, SERVICE_NAME_LABEL, reconcile_slices,
};
use crate::{
    cache::{Change, snapshot::Snapshot},
    object::{Key, Object},
    resources::{endpoint_slices, endpoints, services},
    runtime::controller::{Controller, Now, Plan, key_if_kind},
};

const COMPONENT: &str = "endpointslicemirroring-controller.k8s.io";
/// Label that excludes an Endpoints object from mirroring.
const SKIP_MIRROR_LABEL: &str = "endpointslice.kubernetes.io/skip-mirror";

#[derive(Debug)]
pub(super) struct MirroringController;

impl Controller for MirroringController {
    fn name(&self) -> &'static str {
        "endpointslice-mirroring-controller"
    }

    fn keys_to_reconcile(&self, change: &Change, _snapshot: &Snapshot) -> Vec<Key> {
        let object = change.object();
        let slice = key_if_kind(change, endpoint_slices())
            .filter(|_| object.label(MANAGED_BY_LABEL) == Some(COMPONENT));
        let slice = slice.and(object.label(SERVICE_NAME_LABEL));
        let slice = slice.map(|name| Key::new(&object.key.namespace, name));
        slice
            .or(key_if_kind(change, endpoints()))
            .or(key_if_kind(change, services()))
            .into_iter()
            .collect()
    }

    fn reconcile(&self, key: &Key, snapshot: &Snapshot, _now: Now) -> Plan {
        let mut plan = Plan::default();
        // The slices of deleted Endpoints are garbage-collected.
        let Some(object) = snapshot.get(endpoints(), key).filter(|object| !object.is_terminating)
        else {
            return plan;
        };
        let existing: Vec<&Arc<Object>> = snapshot
            .controlled_by(endpoint_slices(), &object.uid)
            .filter(|slice| slice.label(MANAGED_BY_LABEL) == Some(COMPONENT))
            .collect();
        // The slices of a Service with a selector are derived from its pods.
        let has_no_selector = snapshot.get(services(), key).is_some_and(|service| {
            let selector = service.value()["spec"]["selector"].take();
            selector.as_object().is_none_or(serde_json::Map::is_empty)
        });
        let should_mirror = has_no_selector && object.label(SKIP_MIRROR_LABEL) != Some("true");
        let value = object.value();
        let mut labels = value["metadata"]["labels"].as_object().cloned().unwrap_or_default();
        labels.insert(SERVICE_NAME_LABEL.to_owned(), (*key.name).into());
        labels.insert(MANAGED_BY_LABEL.to_owned(), COMPONENT.into());
        let subsets = items(&value, "subsets").filter(|_| should_mirror);
        let desired = subsets.flat_map(subset_to_slices).collect();
        reconcile_slices(object, &labels, desired, &existing, &mut plan);
        plan
    }
}

fn subset_to_slices(subset: &Value) -> Vec<Value> {
    let lists = [("addresses", true), ("notReadyAddresses", false)];
    let entries = lists.into_iter().flat_map(|(list, is_ready)| {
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
    let entries: Vec<Value> = entries.collect();
    entries
        .chunks(ENDPOINTS_PER_SLICE_MAX)
        .map(|chunk| json!({ "ports": subset["ports"], "endpoints": chunk }))
        .collect()
}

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
    registry::Event,
    resources::{endpoint_slices, endpoints, services},
    runtime::controller::{Controller, Now, Plan, json_size, key_if_kind},
};

const COMPONENT: &str = "endpointslicemirroring-controller.k8s.io";
/// Label that excludes an Endpoints object from mirroring.
const SKIP_MIRROR_LABEL: &str = "endpointslice.kubernetes.io/skip-mirror";
/// Same limit as in Kubernetes. Ready addresses take precedence.
const ADDRESSES_PER_SUBSET_MAX: usize = 1_000;
/// Maximum number of slices for one Endpoints object.
const SLICES_MAX: usize = 1_000;
/// Maximum total JSON size of those slices, each of which repeats the labels and ports.
const MIRRORED_BYTES_MAX: usize = 4 << 20;

#[derive(Debug)]
pub(super) struct MirroringController;

impl Controller for MirroringController {
    fn name(&self) -> &'static str {
        "endpointslice-mirroring-controller"
    }

    fn keys_to_reconcile(&self, change: &Change, _snapshot: &Snapshot) -> Vec<Key> {
        let object = change.object();
        let service_key = key_if_kind(change, endpoint_slices())
            .filter(|_| object.label(MANAGED_BY_LABEL) == Some(COMPONENT));
        let service_key = service_key.and(object.label(SERVICE_NAME_LABEL));
        let service_key = service_key.map(|name| Key::new(&object.key.namespace, name));
        service_key
            .or(key_if_kind(change, endpoints()))
            .or(key_if_kind(change, services()))
            .into_iter()
            .collect()
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, _now: Now) -> Plan {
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
        let subsets = || items(&value, "subsets").filter(|_| should_mirror);
        let (label_bytes, mut bytes) = (json_size(&value["metadata"]["labels"]), 0);
        let fits = |slice: &Value| {
            bytes += label_bytes + json_size(slice);
            bytes <= MIRRORED_BYTES_MAX
        };
        let desired: Vec<Value> =
            subsets().flat_map(subset_to_slices).take(SLICES_MAX).take_while(fits).collect();
        let mirrored = desired.iter().flat_map(|slice| items(slice, "endpoints")).count();
        let skipped = subsets().flat_map(addresses).count() - mirrored;
        if skipped > 0 {
            let message = format!("Skipped {skipped} addresses that exceed the mirroring limits");
            plan.events.push(Event::warning(
                &value,
                self.name(),
                "TooManyAddressesToMirror",
                message,
            ));
        }
        reconcile_slices(object, &labels, desired, &existing, &mut plan);
        plan
    }
}

/// Returns the addresses of a subset with their readiness, ready ones first.
fn addresses(subset: &Value) -> impl Iterator<Item = (&Value, bool)> {
    let ready = items(subset, "addresses").map(|address| (address, true));
    ready.chain(items(subset, "notReadyAddresses").map(|address| (address, false)))
}

fn subset_to_slices(subset: &Value) -> impl Iterator<Item = Value> {
    let mut entries =
        addresses(subset).take(ADDRESSES_PER_SUBSET_MAX).map(|(address, is_ready)| {
            let mut endpoint =
                json!({ "addresses": [text(address, "ip")], "conditions": { "ready": is_ready } });
            for field in ["hostname", "nodeName", "targetRef"] {
                if !address[field].is_null() {
                    endpoint[field] = address[field].clone();
                }
            }
            endpoint
        });
    std::iter::from_fn(move || {
        let chunk: Vec<Value> = entries.by_ref().take(ENDPOINTS_PER_SLICE_MAX).collect();
        (!chunk.is_empty()).then(|| json!({ "ports": subset["ports"], "endpoints": chunk }))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        controllers::write_budget::WRITES_MAX, runtime::controller::Write, testing::TestCluster,
    };

    fn mirror(subsets: usize, addresses: usize, label_bytes: usize) -> (TestCluster, Key) {
        let mut cluster = TestCluster::new(vec![Box::new(MirroringController)]);
        cluster.create(services(), "default", json!({ "metadata": { "name": "s" }, "spec": {} }));
        let subset = json!({ "addresses": vec![json!({ "ip": "10.0.0.1" }); addresses] });
        let metadata = json!({ "name": "s", "labels": { "a": "a".repeat(label_bytes) } });
        let object = json!({ "metadata": metadata, "subsets": vec![subset; subsets] });
        let key = cluster.create(endpoints(), "default", object);
        cluster.run_until_idle();
        (cluster, key)
    }

    #[test]
    fn mirroring_stops_at_each_limit_with_a_warning() {
        for (subsets, addresses, label_bytes, slices, warnings) in [
            (1, 1_000, 1, 10, 0),
            (1, 1_001, 1, 10, 1),
            (1_001, 1, 1, 1_000, 1),
            (6, 1, 1_000_000, 4, 1),
        ] {
            let (cluster, key) = mirror(subsets, addresses, label_bytes);
            assert_eq!(cluster.snapshot.all(endpoint_slices()).count(), slices);
            let plan = MirroringController.reconcile(&key, &cluster.snapshot, cluster.now);
            assert_eq!(plan.events.len(), warnings);
        }
    }

    #[test]
    fn partial_update_keeps_the_remaining_slices() {
        let (mut cluster, key) = mirror(WRITES_MAX + 5, 1, 1);
        cluster.edit(endpoints(), &key, |object| object["metadata"]["labels"]["a"] = "b".into());
        let (_, plan) = cluster.reconcile_next(0).unwrap();
        assert_eq!(plan.writes.len(), WRITES_MAX);
        assert!(plan.writes.iter().all(|write| matches!(write, Write::Update { .. })));
    }
}

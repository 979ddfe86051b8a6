//! Mirrors manually managed Endpoints to EndpointSlices.

use k8s_openapi::api::{
    core::v1::{EndpointAddress, EndpointSubset, Endpoints, Service},
    discovery::v1::{Endpoint, EndpointConditions, EndpointPort, EndpointSlice},
};

use super::endpoint_slices::{
    ENDPOINTS_PER_SLICE_MAX, MANAGED_BY_LABEL, SliceTemplate, service_keys,
};
use crate::{
    resources::endpoints,
    runtime::controller::{Controller, Event, Key, Now, Plan, Snapshot, Typed, Watches, Write},
};

const COMPONENT: &str = "endpointslicemirroring-controller.k8s.io";
/// Label that excludes an Endpoints object from mirroring.
const SKIP_MIRROR_LABEL: &str = "endpointslice.kubernetes.io/skip-mirror";
/// Same limit as in Kubernetes. Ready addresses take precedence.
const ADDRESSES_PER_SUBSET_MAX: usize = 1_000;
/// Maximum number of slices for one Endpoints object.
const SLICES_MAX: usize = 1_000;
/// Maximum total size of the labels and ports, which each of those slices repeats.
const REPEATED_BYTES_MAX: usize = 4 << 20;
/// Approximate JSON size of a port.
const PORT_BYTES: usize = 64;
const ADDRESS_TYPES: [&str; 2] = ["IPv4", "IPv6"];

#[derive(Debug)]
pub(super) struct MirroringController;

/// The content of one mirrored slice.
struct Content<'a> {
    address_type: &'static str,
    subset: &'a EndpointSubset,
    /// Addresses and their readiness.
    addresses: Vec<(&'a EndpointAddress, bool)>,
}

impl Controller for MirroringController {
    fn name(&self) -> &'static str {
        "endpointslice-mirroring-controller"
    }

    fn watches(&self) -> Watches {
        Watches::of::<Endpoints>()
            .watches::<Service>(|change, _| vec![change.object().key.clone()])
            .watches::<EndpointSlice>(|change, _| service_keys(change, COMPONENT))
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, _now: Now) -> Plan {
        // The slices of deleted Endpoints are garbage-collected.
        let Some(object) = snapshot.get(endpoints(), key).filter(|object| !object.is_terminating)
        else {
            return Plan::default();
        };
        let mut existing: Vec<Typed<EndpointSlice>> = snapshot
            .lister::<EndpointSlice>()
            .controlled_by(&object.uid)
            .filter(|slice| slice.object().label(MANAGED_BY_LABEL) == Some(COMPONENT))
            .filter(|slice| !slice.object().is_terminating)
            .collect();
        // The slices of a Service with a selector are derived from its pods.
        let has_no_selector = snapshot.lister::<Service>().get(key).is_some_and(|service| {
            let selector = service.spec.as_ref().and_then(|spec| spec.selector.as_ref());
            selector.is_none_or(|selector| selector.is_empty())
        });
        let mut plan = Plan::default();
        if has_no_selector && object.label(SKIP_MIRROR_LABEL) != Some("true") {
            let Some(source) = object.typed::<Endpoints>() else { return plan };
            let (contents, skipped) = split(&source);
            if skipped > 0 {
                let message =
                    format!("Skipped {skipped} addresses that exceed the mirroring limits");
                let reason = "TooManyAddressesToMirror";
                plan.event(Event::warning_for(object, self.name(), reason, message));
            }
            let template = SliceTemplate::new(&source, COMPONENT);
            plan.extend(contents.iter().filter_map(|content| {
                let has_type =
                    |slice: &Typed<EndpointSlice>| slice.address_type == content.address_type;
                let slice = existing.iter().position(has_type).map(|found| existing.remove(found));
                let (ports, endpoints) = (content.ports(), content.endpoints());
                template.write(slice.as_ref(), content.address_type, &ports, endpoints)
            }));
        }
        // This adds nothing to a full plan, whose remaining slices may still be needed.
        plan.extend(existing.iter().map(|slice| Write::delete(slice.object())));
        plan
    }
}

/// Returns the addresses of a subset with their readiness, ready ones first.
fn addresses(subset: &EndpointSubset) -> impl Iterator<Item = (&EndpointAddress, bool)> {
    let ready = subset.addresses.iter().flatten().map(|address| (address, true));
    ready.chain(subset.not_ready_addresses.iter().flatten().map(|address| (address, false)))
}

/// Splits Endpoints into slices. Also returns the number of addresses that exceed the limits.
fn split(source: &Typed<Endpoints>) -> (Vec<Content<'_>>, usize) {
    let labels = source.object().labels.iter();
    let label_bytes: usize = labels.map(|(key, value)| key.len() + value.len()).sum();
    let (mut contents, mut bytes, mut skipped) = (Vec::new(), 0, 0);
    for subset in source.subsets.iter().flatten() {
        skipped += addresses(subset).count();
        for address_type in ADDRESS_TYPES {
            let of_type: Vec<_> = addresses(subset)
                .take(ADDRESSES_PER_SUBSET_MAX)
                .filter(|(address, _)| address.ip.contains(':') == (address_type == "IPv6"))
                .collect();
            for chunk in of_type.chunks(ENDPOINTS_PER_SLICE_MAX) {
                bytes += label_bytes + PORT_BYTES * subset.ports.as_ref().map_or(0, Vec::len);
                if bytes <= REPEATED_BYTES_MAX && contents.len() < SLICES_MAX {
                    skipped -= chunk.len();
                    contents.push(Content { address_type, subset, addresses: chunk.to_vec() });
                }
            }
        }
    }
    (contents, skipped)
}

impl Content<'_> {
    fn ports(&self) -> Vec<EndpointPort> {
        let ports = self.subset.ports.iter().flatten().map(|port| EndpointPort {
            name: Some(port.name.clone().unwrap_or_default()),
            port: Some(port.port),
            protocol: Some(port.protocol.clone().unwrap_or_else(|| "TCP".to_owned())),
            app_protocol: port.app_protocol.clone(),
        });
        ports.collect()
    }

    fn endpoints(&self) -> Vec<Endpoint> {
        let endpoints = self.addresses.iter().map(|(address, is_ready)| Endpoint {
            addresses: vec![address.ip.clone()],
            conditions: Some(EndpointConditions { ready: Some(*is_ready), ..Default::default() }),
            hostname: address.hostname.clone(),
            node_name: address.node_name.clone(),
            target_ref: address.target_ref.clone(),
            ..Endpoint::default()
        });
        endpoints.collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{
        resources::{endpoint_slices, services},
        runtime::plan::OBJECTS_MAX,
        testing::TestCluster,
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
        let (mut cluster, key) = mirror(OBJECTS_MAX + 5, 1, 1);
        cluster.edit(endpoints(), &key, |object| object["metadata"]["labels"]["a"] = "b".into());
        let (_, plan) = cluster.reconcile_next(0).unwrap();
        assert_eq!(plan.writes.len(), OBJECTS_MAX);
        assert!(plan.writes.iter().all(|write| matches!(write, Write::Update { .. })));
    }
}

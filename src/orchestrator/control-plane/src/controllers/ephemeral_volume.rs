//! Creates the PersistentVolumeClaim of each generic ephemeral volume. The pod owns the claim, so
//! the garbage collector deletes it with the pod.

use k8s_openapi::{
    api::core::v1::{PersistentVolumeClaim, Pod},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use tripod_kube_api::status::Status;

use super::volume_protection::PODS_BY_CLAIM;
use crate::{
    cache::snapshot::Snapshot,
    object::Key,
    registry::Event,
    resources::{claims, pods},
    runtime::controller::{Controller, Now, Plan, Watches, Write},
};

const COMPONENT: &str = "ephemeral-volume-controller";

/// Keys refer to pods.
#[derive(Debug)]
pub(super) struct EphemeralVolumeController;

impl Controller for EphemeralVolumeController {
    fn name(&self) -> &'static str {
        COMPONENT
    }

    fn watches(&self) -> Watches {
        Watches::new()
            .watches::<Pod>(|change, _| {
                let pods = change.new.iter().filter(|pod| !pod.pod().workload.claims.is_empty());
                pods.map(|pod| pod.key.clone()).collect()
            })
            .when(|change| change.changed(|pod| &pod.uid))
            .watches::<PersistentVolumeClaim>(|change, snapshot| {
                let pods = snapshot.indexed(&PODS_BY_CLAIM, &change.object().key.to_string());
                pods.take_while(|_| change.new.is_none()).map(|pod| pod.key.clone()).collect()
            })
            .when(|_| false)
            .index(&PODS_BY_CLAIM)
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, _now: Now) -> Plan {
        let is_missing =
            |name: &str| snapshot.get(claims(), &Key::new(&key.namespace, name)).is_none();
        let pod = snapshot.get(pods(), key).filter(|pod| {
            !pod.is_terminating
                && !pod.pod().phase.is_terminal()
                && pod.pod().workload.claims.iter().any(|name| is_missing(name))
        });
        let Some(pod) = pod.and_then(|pod| pod.typed::<Pod>()) else { return Plan::default() };
        let volumes = pod.spec.iter().flat_map(|spec| spec.volumes.iter().flatten());
        let writes = volumes.filter_map(|volume| {
            let template = volume.ephemeral.as_ref()?.volume_claim_template.as_ref()?;
            let name = Some(format!("{}-{}", key.name, volume.name)).filter(|it| is_missing(it))?;
            let ObjectMeta { labels, annotations, .. } =
                template.metadata.clone().unwrap_or_default();
            let metadata = ObjectMeta {
                name: Some(name),
                labels,
                annotations,
                owner_references: Some(vec![pod.owner_reference()]),
                ..ObjectMeta::default()
            };
            let spec = Some(template.spec.clone());
            let claim = PersistentVolumeClaim { metadata, spec, status: None };
            Some(Write::create(&key.namespace, &claim))
        });
        writes.collect()
    }

    fn on_write_rejected(
        &mut self,
        key: &Key,
        snapshot: &Snapshot,
        _: Now,
        error: &Status,
    ) -> Plan {
        let mut plan = Plan::default();
        if let Some(pod) = snapshot.get(pods(), key) {
            let message =
                format!("failed to create the claim of an ephemeral volume: {}", error.message);
            plan.event(Event::warning_for(pod, COMPONENT, "FailedBinding", message));
        }
        plan
    }
}

//! Creates and reclaims the PersistentVolumes of the built-in provisioner, which are directories on
//! one node. See [`tripod_kube_api::local_volume`] for the node's part.
//!
//! A volume for a simulated node has no data, so it belongs to no node until a pod uses it on a
//! real one.

use std::collections::BTreeMap;

use k8s_openapi::{
    api::core::v1::{
        HostPathVolumeSource, LocalVolumeSource, Node, NodeSelector, NodeSelectorRequirement,
        NodeSelectorTerm, PersistentVolume, PersistentVolumeClaim, PersistentVolumeSpec, Pod,
        VolumeNodeAffinity,
    },
    api::storage::v1::StorageClass,
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use tripod_kube_api::local_volume::{
    DIRECTORY_ANNOTATION, FINALIZER, NODE_LABEL, PROVISIONED_BY_ANNOTATION, PROVISIONER,
};

use super::{
    volume_binder::{UNBOUND_CLAIMS_BY_CLASS, claims_of_class},
    volume_protection::{PODS_BY_CLAIM, used_claims},
    workload::{ownership::remove_finalizer, template::annotation},
};
use crate::{
    cache::{Change, snapshot::Snapshot},
    object::{Key, Object},
    resources::{nodes, volumes},
    runtime::controller::{Controller, Index, Now, Plan, Watches, Write},
    settings::SIMULATED_NODE_PREFIX,
    strategy::DeleteOptions,
    volumes::{self, Claim, HOSTNAME_LABEL, SELECTED_NODE, Volume},
};

/// Where volumes are on a node with the default data directory.
const DEFAULT_DIRECTORY: &str = "/var/lib/tripod-node/volumes";

/// Terminating volumes by the node with their data.
static VOLUMES_BY_NODE: Index = Index::new::<PersistentVolume>("node", |volume| {
    let node = volume.label(NODE_LABEL).filter(|_| volume.is_terminating);
    node.map(str::to_owned).into_iter().collect()
});

/// Namespaced keys refer to claims, and all others to volumes.
#[derive(Debug)]
pub(super) struct LocalProvisioner;

impl Controller for LocalProvisioner {
    fn name(&self) -> &'static str {
        "local-volume-provisioner"
    }

    fn watches(&self) -> Watches {
        let own_key = |change: &Change, _: &Snapshot| vec![change.object().key.clone()];
        Watches::new()
            .watches::<PersistentVolume>(own_key)
            .watches::<PersistentVolumeClaim>(own_key)
            .watches::<StorageClass>(claims_of_class)
            .watches::<Node>(|change, snapshot| {
                let volumes = snapshot.indexed(&VOLUMES_BY_NODE, &change.object().key.name);
                volumes.map(|volume| volume.key.clone()).collect()
            })
            .when(|_| false)
            .watches::<Pod>(|change, _| {
                let pods = change.new.iter().filter(|pod| is_real(&pod.pod().node));
                pods.flat_map(|pod| used_claims(pod)).collect()
            })
            .when(|change| change.changed(|pod| &pod.pod().node))
            .index(&VOLUMES_BY_NODE)
            .index(&UNBOUND_CLAIMS_BY_CLASS)
            .index(&PODS_BY_CLAIM)
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, _now: Now) -> Plan {
        if key.namespace.is_empty() {
            return own_volume(key, snapshot).and_then(|volume| reclaim(&volume, snapshot)).into();
        }
        let Some(claim) = snapshot.lister::<PersistentVolumeClaim>().get(key) else {
            return Plan::default();
        };
        match volumes::volume_key(claim.object()) {
            Some(volume) => adopt(&claim, &volume, snapshot).into(),
            None => provision(&claim, snapshot),
        }
    }
}

fn is_real(node: &str) -> bool {
    !node.is_empty() && !node.starts_with(SIMULATED_NODE_PREFIX)
}

fn own_volume(key: &Key, snapshot: &Snapshot) -> Option<Volume> {
    let volume = snapshot.lister::<PersistentVolume>().get(key);
    volume.filter(|volume| volumes::provisioned_by(volume) == Some(PROVISIONER))
}

/// Creates the volume of an unbound claim once the scheduler has selected a node.
fn provision(claim: &Claim, snapshot: &Snapshot) -> Plan {
    let mut plan = Plan::default();
    let class = volumes::class_of(claim, snapshot).filter(|class| class.provisioner == PROVISIONER);
    // The UID makes the name, and with it the directory, unique to this very claim.
    let name = format!("pvc-{}", claim.object().uid);
    let exists = || snapshot.get(volumes(), &Key::new("", &name)).is_some();
    let Some(class) = class.filter(|_| !claim.object().is_terminating && !exists()) else {
        return plan;
    };
    if let Some(obstacle) = volumes::local_obstacle(claim, &class) {
        plan.event(claim.warning_event(PROVISIONER, "ProvisioningFailed", obstacle));
        return plan;
    }
    let Some(node) = volumes::selected_node(claim) else { return plan };
    let Some(node) = snapshot.get(nodes(), &Key::new("", node)) else {
        // The scheduler then selects another node.
        plan.push(claim.update(|claim| {
            claim.metadata.annotations.get_or_insert_default().remove(SELECTED_NODE);
        }));
        return plan;
    };
    let requests = claim.spec.as_ref().and_then(|spec| spec.resources.as_ref()?.requests.as_ref());
    let size = requests.and_then(|requests| requests.get_key_value("storage"));
    let annotations = [(PROVISIONED_BY_ANNOTATION.to_owned(), PROVISIONER.to_owned())];
    let mut volume = PersistentVolume {
        metadata: ObjectMeta {
            name: Some(name.clone()),
            annotations: Some(annotations.into()),
            finalizers: Some(vec![FINALIZER.to_owned()]),
            ..ObjectMeta::default()
        },
        spec: Some(PersistentVolumeSpec {
            access_modes: Some(volumes::claim_modes(claim).to_vec()),
            capacity: size.map(|(key, size)| BTreeMap::from([(key.clone(), size.clone())])),
            claim_ref: Some(volumes::reference_to(claim.object())),
            persistent_volume_reclaim_policy: class.reclaim_policy.clone(),
            storage_class_name: class.metadata.name.clone(),
            ..PersistentVolumeSpec::default()
        }),
        status: None,
    };
    let (spec, path) = (volume.spec.get_or_insert_default(), format!("{DEFAULT_DIRECTORY}/{name}"));
    if is_real(&node.key.name) {
        spec.local = Some(LocalVolumeSource { path, fs_type: None });
        pin(&mut volume, node);
    } else {
        // A `local` volume must have a node affinity, and that cannot be changed later.
        spec.host_path = Some(HostPathVolumeSource { path, type_: None });
    }
    plan.push(Write::create("", &volume));
    let message = format!("Successfully provisioned volume {name} on node {}", node.key.name);
    plan.event(claim.normal_event(PROVISIONER, "ProvisioningSucceeded", message));
    plan
}

/// Ties a volume to a node.
fn pin(volume: &mut PersistentVolume, node: &Object) {
    let equals = |key: &str, value: &str| {
        let (key, values) = (key.to_owned(), Some(vec![value.to_owned()]));
        vec![NodeSelectorRequirement { key, operator: "In".to_owned(), values }]
    };
    // Other tools read the label. The name is needed too, because a node can change its labels.
    let term = NodeSelectorTerm {
        match_expressions: node.label(HOSTNAME_LABEL).map(|name| equals(HOSTNAME_LABEL, name)),
        match_fields: Some(equals("metadata.name", &node.key.name)),
    };
    let required = Some(NodeSelector { node_selector_terms: vec![term] });
    volume.spec.get_or_insert_default().node_affinity = Some(VolumeNodeAffinity { required });
    let labels = volume.metadata.labels.get_or_insert_default();
    labels.insert(NODE_LABEL.to_owned(), node.key.name.to_string());
}

/// Ties a volume that was provisioned for a simulated node to the first real node that uses it.
fn adopt(claim: &Claim, volume: &Key, snapshot: &Snapshot) -> Option<Write> {
    let volume = own_volume(volume, snapshot).filter(|volume| {
        volumes::is_unpinned(volume) && volumes::claim_uid(volume) == Some(&*claim.object().uid)
    })?;
    let pods = snapshot.indexed(&PODS_BY_CLAIM, &claim.object().key.to_string());
    let mut names = pods.map(|pod| &*pod.pod().node).filter(|node| is_real(node));
    let node = names.find_map(|node| snapshot.get(nodes(), &Key::new("", node)))?;
    volume.update(|volume| pin(volume, node))
}

/// Deletes a released volume with the policy `Delete`, and lets go of a deleted volume unless its
/// node still has to delete the data.
fn reclaim(volume: &Volume, snapshot: &Snapshot) -> Option<Write> {
    let object = volume.object();
    let is_deleted_with_claim =
        volumes::reclaim_policy(volume) == "Delete" && volumes::claim_uid(volume).is_some();
    let phase = volume.status.as_ref().and_then(|status| status.phase.as_deref());
    let is_released = matches!(phase, Some("Released" | "Failed"));
    if !object.is_terminating {
        // The phase lags if an administrator has just assigned the volume to another claim.
        let claim = volumes::claim_uid(volume).and_then(|uid| snapshot.get_by_uid(uid));
        let is_wanted =
            claim.is_some_and(|claim| volumes::volume_key(claim).is_none_or(|it| it == object.key));
        let options = DeleteOptions { grace_s: None, propagation: None };
        return (is_deleted_with_claim && is_released && !is_wanted)
            .then(|| Write::delete_if_unchanged(object, options));
    }
    let node = object.label(NODE_LABEL).and_then(|node| snapshot.get(nodes(), &Key::new("", node)));
    let has_data = annotation(&volume.metadata, DIRECTORY_ANNOTATION).is_some() && node.is_some();
    if is_deleted_with_claim && (has_data || !is_released) {
        return None;
    }
    volume.update(|volume| remove_finalizer(&mut volume.metadata, FINALIZER))
}

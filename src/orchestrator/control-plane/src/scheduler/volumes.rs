//! Volume-aware scheduling: the nodes from which a pod can reach its claims, and the volumes for
//! claims that wait for their first consumer.
//!
//! A pod with such claims stays assumed until they are bound, so that its node keeps room for it.
//! A claim costs a few lookups, and an unbound one also a pass over the free volumes of its class.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use k8s_openapi::api::{
    core::v1::{
        NodeSelectorRequirement, NodeSelectorTerm, PersistentVolume, PersistentVolumeClaim, Pod,
        TopologySelectorTerm,
    },
    storage::v1::StorageClass,
};
use tripod_kube_api::{
    local_volume::{NODE_LABEL, PROVISIONER},
    quantity::Quantity,
    selector::Operator,
};

use super::{
    cluster::Cluster,
    filter::{FilterReason, NAME_FIELD, NodeAffinity},
    pending::Blocked,
    queue::Trigger,
};
use crate::{
    cache::{index::Index, snapshot::Snapshot},
    object::{Key, Object},
    resources::nodes,
    runtime::controller::Write,
    volumes::{self, Claim, HOSTNAME_LABEL, SELECTED_NODE},
};

/// Maximum number of claims of a pod.
const CLAIMS_MAX: usize = 256;
/// Work units to compare a volume with a claim.
const VOLUME_WORK: usize = 16;

/// Free volumes by storage class.
pub(super) static FREE_VOLUMES: Index = Index::new::<PersistentVolume>("free", |volume| {
    let volume = volume.typed::<PersistentVolume>().filter(volumes::is_free);
    volume.iter().map(|volume| volumes::volume_class(volume)[0].to_owned()).collect()
});

/// A free volume that matches a claim.
#[derive(Clone, Debug)]
struct Candidate {
    size: Quantity,
    key: Key,
    affinity: NodeAffinity,
}

/// A claim that waits for its first consumer.
#[derive(Debug)]
struct Unbound {
    claim: Arc<Object>,
    class: Arc<str>,
    /// Candidates by the host name that they require, if any. The smallest comes first.
    candidates: HashMap<Option<String>, Vec<Candidate>>,
    /// The nodes on which a volume can be provisioned, if any.
    provisioning: Option<NodeAffinity>,
}

/// How an unbound claim gets its volume.
#[derive(Clone, Debug)]
pub(super) struct Choice {
    pub(super) claim: Arc<Object>,
    pub(super) class: Arc<str>,
    /// The existing volume to bind, or `None` to have one provisioned.
    pub(super) volume: Option<Key>,
    node: Arc<str>,
    /// Whether the claim has been seen with `node` selected.
    is_requested: bool,
}

/// What a pod's claims require of its node.
#[derive(Debug, Default)]
pub(super) struct PodVolumes {
    /// Affinities that the node must all match.
    pub(super) required: Vec<NodeAffinity>,
    /// Claims with the access mode `ReadWriteOncePod`.
    exclusive: Vec<Key>,
    /// Claims whose node is decided by the first pod that is placed with them.
    undecided: Vec<Key>,
    unbound: Vec<Unbound>,
    /// The changes of claims and classes that can make the pod fit.
    pub(super) triggers: Vec<Trigger>,
    /// A sentence that helps to explain why no node fits, or the empty string.
    pub(super) note: String,
}

fn affinity_of(volume: &PersistentVolume) -> NodeAffinity {
    let required = || volume.spec.as_ref()?.node_affinity.as_ref()?.required.as_ref();
    required().map(|it| NodeAffinity::any_of(&it.node_selector_terms)).unwrap_or_default()
}

fn one_of(key: &str, values: Vec<String>) -> NodeSelectorRequirement {
    NodeSelectorRequirement { key: key.to_owned(), operator: "In".to_owned(), values: Some(values) }
}

fn only_node(name: &str) -> NodeAffinity {
    let match_fields = Some(vec![one_of(NAME_FIELD, vec![name.to_owned()])]);
    NodeAffinity::any_of(&[NodeSelectorTerm { match_expressions: None, match_fields }])
}

fn allowed_topologies(class: &StorageClass) -> NodeAffinity {
    let term = |term: &TopologySelectorTerm| {
        let labels = term.match_label_expressions.iter().flatten();
        let expressions = labels.map(|label| one_of(&label.key, label.values.clone())).collect();
        NodeSelectorTerm { match_expressions: Some(expressions), match_fields: None }
    };
    let terms: Vec<_> = class.allowed_topologies.iter().flatten().map(term).collect();
    if terms.is_empty() { NodeAffinity::default() } else { NodeAffinity::any_of(&terms) }
}

/// Returns the host name if an affinity allows only one.
fn only_hostname(affinity: &NodeAffinity) -> Option<String> {
    let [term] = affinity.terms.as_deref()? else { return None };
    let mut required = term.labels.0.iter().filter(|it| it.operator == Operator::In);
    let hostname = required.find(|it| it.key == HOSTNAME_LABEL && it.values.len() == 1)?;
    hostname.values.first().cloned()
}

/// Returns the names of the claims of a pod's generic ephemeral volumes.
fn ephemeral_claims(pod: &Arc<Object>) -> BTreeSet<String> {
    let typed = pod.typed::<Pod>();
    let volumes = typed.iter().flat_map(|pod| &pod.spec).flat_map(|spec| &spec.volumes).flatten();
    let ephemeral = volumes.filter(|volume| volume.ephemeral.is_some());
    ephemeral.map(|volume| format!("{}-{}", pod.key.name, volume.name)).collect()
}

impl PodVolumes {
    /// Resolves the claims of a pod. Fails if one of them rules out every node.
    pub(super) fn new(
        pod: &Arc<Object>,
        snapshot: &Snapshot,
        cluster: &Cluster,
    ) -> Result<Self, Blocked> {
        let mut volumes = Self::default();
        let names: BTreeSet<&str> = pod.pod().workload.claims.iter().map(|name| &**name).collect();
        if names.is_empty() {
            return Ok(volumes);
        } else if names.len() > CLAIMS_MAX {
            let message = format!("the scheduler supports at most {CLAIMS_MAX} claims per pod");
            return Err(Blocked::Invalid(message));
        }
        let ephemeral = ephemeral_claims(pod);
        for name in names {
            let key = Key::new(&pod.key.namespace, name);
            volumes.triggers.push(Trigger::ClaimChanged(key.clone()));
            let is_ephemeral = ephemeral.contains(name);
            let is_foreign = |claim: &Claim| {
                claim.object().controller().is_none_or(|owner| owner.uid != pod.uid)
            };
            let result = match snapshot.lister::<PersistentVolumeClaim>().get(&key) {
                None if is_ephemeral => Err(format!(
                    "waiting for ephemeral volume controller to create the persistentvolumeclaim \
                     {name:?}"
                )),
                None => Err(format!("persistentvolumeclaim {name:?} not found")),
                Some(claim) if claim.object().is_terminating => {
                    Err(format!("persistentvolumeclaim {name:?} is being deleted"))
                }
                Some(claim) if is_ephemeral && is_foreign(&claim) => {
                    Err(format!("PVC {key} was not created for pod {} (pod is not owner)", pod.key))
                }
                Some(claim) => volumes.add(&claim, snapshot, cluster),
            };
            if let Err(reason) = result {
                let message =
                    format!("0/{} nodes are available: {reason}.", snapshot.count(nodes()));
                return Err(Blocked::Waiting { message, triggers: volumes.triggers });
            }
        }
        // Small claims must not take the only volumes that are large enough for the others.
        volumes.unbound.sort_by_cached_key(|unbound| {
            let claim = unbound.claim.typed::<PersistentVolumeClaim>();
            std::cmp::Reverse(claim.map(|claim| volumes::request(&claim)))
        });
        Ok(volumes)
    }

    fn add(&mut self, claim: &Claim, snapshot: &Snapshot, cluster: &Cluster) -> Result<(), String> {
        const UNBOUND: &str = "pod has unbound immediate PersistentVolumeClaims";
        let key = &claim.object().key;
        if volumes::claim_modes(claim).iter().any(|mode| mode == "ReadWriteOncePod") {
            self.exclusive.push(key.clone());
        }
        let Some(volume_key) = volumes::volume_key(claim.object()) else {
            self.triggers.push(Trigger::ClassChanged(volumes::claim_class(claim)[0].into()));
            let class = volumes::class_of(claim, snapshot);
            let class = class.filter(|class| volumes::waits_for_consumer(class)).ok_or(UNBOUND)?;
            self.add_unbound(claim, &class, snapshot, cluster);
            return Ok(());
        };
        let volume = snapshot.lister::<PersistentVolume>().get(&volume_key);
        let volume = match (volumes::claim_phase(claim), volume) {
            (Some("Bound"), Some(volume)) => volume,
            (Some("Bound" | "Lost"), _) => {
                return Err(format!(
                    "persistentvolumeclaim {:?} bound to non-existent persistentvolume {:?}",
                    key.name, volume_key.name
                ));
            }
            _ => return Err(UNBOUND.to_owned()),
        };
        if let Some(node) = volume.object().label(NODE_LABEL) {
            self.note = format!(" The data of claim {:?} is only on node {node:?}.", key.name);
        }
        if volumes::is_unpinned(&volume) {
            self.undecided.push(key.clone());
        }
        self.required.push(affinity_of(&volume));
        Ok(())
    }

    fn add_unbound(
        &mut self,
        claim: &Claim,
        class: &StorageClass,
        snapshot: &Snapshot,
        cluster: &Cluster,
    ) {
        let (key, class_name) = (&claim.object().key, volumes::claim_class(claim)[0]);
        let obstacle =
            volumes::local_obstacle(claim, class).filter(|_| class.provisioner == PROVISIONER);
        if let Some(obstacle) = &obstacle {
            self.note = format!(" Claim {:?} cannot be provisioned: {obstacle}.", key.name);
        }
        let can_provision = obstacle.is_none() && class.provisioner != volumes::NO_PROVISIONER;
        let mut candidates: HashMap<Option<String>, Vec<Candidate>> = HashMap::new();
        if let Some(node) = volumes::selected_node(claim).filter(|_| can_provision) {
            // Provisioning has begun.
            self.required.push(only_node(node));
        } else {
            let is_match = volumes::matcher(claim);
            let free = snapshot.lister::<PersistentVolume>().indexed(&FREE_VOLUMES, class_name);
            for volume in free.inspect(|_| cluster.charge(VOLUME_WORK)).filter(is_match) {
                let (size, affinity) = (volumes::capacity(&volume), affinity_of(&volume));
                let list = candidates.entry(only_hostname(&affinity)).or_default();
                list.push(Candidate { size, key: volume.object().key.clone(), affinity });
            }
            candidates.values_mut().for_each(|list| list.sort_by_key(|volume| volume.size));
        }
        self.undecided.push(key.clone());
        self.unbound.push(Unbound {
            claim: Arc::clone(claim.object()),
            class: class_name.into(),
            candidates,
            provisioning: can_provision.then(|| allowed_topologies(class)),
        });
    }

    /// Returns why the claims cannot be used on `node`, if they cannot.
    pub(super) fn filter(&self, cluster: &Cluster, node: &Object) -> Option<FilterReason<'static>> {
        cluster.charge(self.triggers.len());
        let is_elsewhere =
            |claim: &Key| cluster.claim_node(claim).is_some_and(|name| *name != *node.key.name);
        if !self.required.iter().all(|affinity| affinity.matches(node)) {
            Some(FilterReason::VolumeAffinity)
        } else if self.exclusive.iter().any(|claim| cluster.claim_node(claim).is_some()) {
            Some(FilterReason::ClaimInUse)
        } else if self.undecided.iter().any(is_elsewhere) {
            Some(FilterReason::ClaimOnOtherNode)
        } else {
            self.choose(cluster, node).is_none().then_some(FilterReason::NoVolume)
        }
    }

    /// Finds a volume on `node` for each unbound claim, preferring the smallest existing one.
    pub(super) fn choose(&self, cluster: &Cluster, node: &Object) -> Option<Vec<Choice>> {
        let mut choices: Vec<Choice> = Vec::new();
        for Unbound { claim, class, candidates, provisioning } in &self.unbound {
            let is_usable = |volume: &&Candidate| {
                cluster.charge(1 + choices.len());
                cluster.reserved_volumes.get(&volume.key).is_none_or(|other| *other == claim.key)
                    && choices.iter().all(|choice| choice.volume.as_ref() != Some(&volume.key))
                    && volume.affinity.matches(node)
            };
            let hostnames = [node.label(HOSTNAME_LABEL).map(str::to_owned), None];
            let lists = hostnames.iter().filter_map(|hostname| candidates.get(hostname));
            let smallest = lists.filter_map(|list| list.iter().find(is_usable));
            let volume = smallest.min_by_key(|volume| volume.size).map(|volume| volume.key.clone());
            if volume.is_none() && !provisioning.as_ref()?.matches(node) {
                return None;
            }
            choices.push(Choice {
                claim: Arc::clone(claim),
                class: Arc::clone(class),
                volume,
                node: Arc::clone(&node.key.name),
                is_requested: false,
            });
        }
        Some(choices)
    }
}

/// The progress of a [`Choice`].
#[derive(Debug)]
pub(super) enum Progress {
    Bound,
    /// Not bound yet. Holds the write that is still needed, if any.
    Waiting(Option<Write>),
    /// The choice can no longer be realized, for this reason.
    Failed(&'static str),
}

impl Choice {
    pub(super) fn advance(&mut self, snapshot: &Snapshot) -> Progress {
        let claim = snapshot.lister::<PersistentVolumeClaim>().get(&self.claim.key);
        let Some(claim) = claim.filter(|claim| claim.object().uid == self.claim.uid) else {
            return Progress::Failed("was deleted");
        };
        let volumes = snapshot.lister::<PersistentVolume>();
        if let Some(key) = volumes::volume_key(claim.object()) {
            let node = snapshot.get(nodes(), &Key::new("", &self.node));
            let reachable = volumes.get(&key).zip(node);
            return match volumes::claim_phase(&claim) {
                _ if !reachable.is_some_and(|(it, node)| affinity_of(&it).matches(node)) => {
                    Progress::Failed("was bound to a volume that the node cannot reach")
                }
                Some("Bound") => Progress::Bound,
                _ => Progress::Waiting(None),
            };
        }
        if let Some(key) = &self.volume {
            return match volumes.get(key) {
                Some(volume) if volumes::is_free(&volume) => {
                    Progress::Waiting(volumes::assign(&volume, claim.object()))
                }
                Some(volume) if volumes::claim_uid(&volume) == Some(&*self.claim.uid) => {
                    Progress::Waiting(None)
                }
                _ => Progress::Failed("lost the volume that was chosen for it"),
            };
        }
        match volumes::selected_node(&claim) {
            Some(node) if *node == *self.node => {
                self.is_requested = true;
                Progress::Waiting(None)
            }
            Some(_) => Progress::Failed("is being provisioned on another node"),
            None if self.is_requested => Progress::Failed("could not be provisioned on the node"),
            None => Progress::Waiting(claim.update(|claim| {
                let annotations = claim.metadata.annotations.get_or_insert_default();
                annotations.insert(SELECTED_NODE.to_owned(), self.node.to_string());
            })),
        }
    }
}

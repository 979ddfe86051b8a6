//! The PersistentVolumeClaims of a StatefulSet's pods, and their retention policy.

use std::{collections::BTreeSet, sync::Arc};

use k8s_openapi::{
    api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimVolumeSource, PodSpec, Volume},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};

use super::{COMPONENT, SetState, split_ordinal};
use crate::{
    cache::{Change, snapshot::Snapshot},
    controllers::workload::ownership::{controller_ref, update_metadata},
    object::{Key, Object},
    resources::{claims, stateful_sets},
    runtime::controller::{Plan, Write},
};

/// Maps a claim named `template-set-ordinal` to its set. Both names may contain hyphens.
pub(super) fn sets_of_claim(change: &Change, snapshot: &Snapshot) -> Vec<Key> {
    let key = &change.object().key;
    let prefix = split_ordinal(&key.name).map_or("", |(prefix, _)| prefix);
    let sets = prefix.match_indices('-').map(|(at, _)| Key::new(&key.namespace, &prefix[at + 1..]));
    sets.filter(|set| snapshot.get(stateful_sets(), set).is_some()).collect()
}

fn claim_name(volume: &str, pod: &str) -> String {
    format!("{volume}-{pod}")
}

impl SetState<'_> {
    /// Returns the claim templates with their names. Of several with one name, the first counts.
    fn claim_templates(&self) -> impl Iterator<Item = (&str, &PersistentVolumeClaim)> {
        let templates = self.spec.volume_claim_templates.iter().flatten();
        let named = templates.map(|claim| (claim.metadata.name.as_deref().unwrap_or(""), claim));
        let mut seen = BTreeSet::new();
        named.filter(move |(name, _)| seen.insert(*name))
    }

    fn claim(&self, volume: &str, pod: &str) -> Option<&Arc<Object>> {
        self.snapshot.get(claims(), &Key::new(&self.key().namespace, &claim_name(volume, pod)))
    }

    /// Returns whether claims are deleted with the set, and whether they are deleted on scale-down.
    fn retention(&self) -> [bool; 2] {
        let policy = self.spec.persistent_volume_claim_retention_policy.as_ref();
        policy.map_or([false; 2], |policy| {
            [&policy.when_deleted, &policy.when_scaled]
                .map(|when| when.as_deref() == Some("Delete"))
        })
    }

    /// Implements the retention policy by making the set or a scaled-down pod the owner of a claim.
    pub(super) fn sync_claim_owners(&self, plan: &mut Plan) {
        let ([when_deleted, when_scaled], set) = (self.retention(), &**self.set.object());
        for (volume, _) in self.claim_templates() {
            for (ordinal, pod) in &self.pods {
                let Some(claim) = self.claim(volume, &pod.key.name) else { continue };
                let is_ours = |uid: &str| *uid == *pod.uid || *uid == *set.uid;
                let desired = match claim.controller() {
                    // A claim has only one controller, and that one decides when it is deleted.
                    Some(other) if !is_ours(&other.uid) => None,
                    _ if when_scaled && !self.ordinals.contains(ordinal) => Some(&***pod),
                    _ => when_deleted.then_some(set),
                };
                let actual =
                    claim.owners.iter().map(|owner| &*owner.uid).filter(|uid| is_ours(uid));
                if actual.eq(desired.map(|owner| &*owner.uid)) {
                    continue;
                } else if plan.is_full() {
                    return;
                }
                plan.push(update_metadata::<PersistentVolumeClaim>(claim, |metadata| {
                    let owners = metadata.owner_references.get_or_insert_default();
                    owners.retain(|owner| !is_ours(&owner.uid));
                    owners.extend(desired.map(controller_ref));
                }));
            }
        }
    }

    /// Creates the missing claims of a pod. Returns whether all exist and are going to stay.
    pub(super) fn ensure_claims(&self, pod: &str, plan: &mut Plan) -> bool {
        // The garbage collector is about to delete a claim that a scaled-down pod owned.
        let is_stale = |claim: &Object| {
            claim.controller().is_some_and(|owner| {
                (&*owner.kind, &*owner.name) == ("Pod", pod)
                    && self.snapshot.get_by_uid(&owner.uid).is_none()
            })
        };
        let mut is_usable = true;
        for (volume, template) in self.claim_templates() {
            match self.claim(volume, pod) {
                Some(claim) if !claim.is_terminating && !is_stale(claim) => continue,
                None if !plan.is_full() => self.create_claim(template, volume, pod, plan),
                _ => {}
            }
            is_usable = false;
        }
        is_usable
    }

    fn create_claim(
        &self,
        template: &PersistentVolumeClaim,
        volume: &str,
        pod: &str,
        plan: &mut Plan,
    ) {
        let (name, set) = (claim_name(volume, pod), &self.key().name);
        let message = format!("create Claim {name} Pod {pod} in StatefulSet {set} success");
        plan.event(self.set.normal_event(COMPONENT, "SuccessfulCreate", message));
        let mut metadata = ObjectMeta {
            name: Some(name),
            labels: template.metadata.labels.clone(),
            annotations: template.metadata.annotations.clone(),
            finalizers: template.metadata.finalizers.clone(),
            owner_references: self.retention()[0].then(|| vec![self.set.owner_reference()]),
            ..ObjectMeta::default()
        };
        if let Some(labels) = &self.spec.selector.match_labels {
            metadata.labels.get_or_insert_default().extend(labels.clone());
        }
        let claim = PersistentVolumeClaim { metadata, spec: template.spec.clone(), status: None };
        plan.push(Write::create(&self.key().namespace, &claim));
    }

    /// Adds a volume for each claim template, replacing any volume with the same name.
    pub(super) fn add_claim_volumes(&self, pod: &str, spec: &mut PodSpec) {
        let names: BTreeSet<&str> = self.claim_templates().map(|(name, _)| name).collect();
        if names.is_empty() {
            return;
        }
        let volumes = spec.volumes.get_or_insert_default();
        volumes.retain(|volume| !names.contains(volume.name.as_str()));
        volumes.extend(self.claim_templates().map(|(name, _)| Volume {
            name: name.to_owned(),
            persistent_volume_claim: Some(PersistentVolumeClaimVolumeSource {
                claim_name: claim_name(name, pod),
                read_only: None,
            }),
            ..Volume::default()
        }));
    }
}

//! Pairs free volumes with waiting claims without comparing each with each.
//!
//! Both are kept in buckets, ordered by size. A bucket is a storage class, a volume mode, one access
//! mode and one label. A volume is in every bucket that it fits, and a claim looks in only one.
//! A volume that is picked for a claim is set aside, so that concurrent claims do not conflict.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use k8s_openapi::{
    api::core::v1::{PersistentVolume, PersistentVolumeClaim},
    apimachinery::pkg::api::resource,
};
use tripod_kube_api::quantity::Quantity;

use super::{Claim, Volume, claim_ref};
use crate::{
    cache::snapshot::Snapshot, controllers::workload::ownership::is_selected, object::Key,
    runtime::controller::label_selector,
};

/// The storage class and volume mode, which must be equal.
type Class<'a> = [&'a str; 2];

fn volume_class(volume: &PersistentVolume) -> Class<'_> {
    let fields = volume.spec.as_ref().map(|spec| [&spec.storage_class_name, &spec.volume_mode]);
    fields.map_or([""; 2], |fields| fields.map(|field| field.as_deref().unwrap_or_default()))
}

fn claim_class(claim: &PersistentVolumeClaim) -> Class<'_> {
    let fields = claim.spec.as_ref().map(|spec| [&spec.storage_class_name, &spec.volume_mode]);
    fields.map_or([""; 2], |fields| fields.map(|field| field.as_deref().unwrap_or_default()))
}

fn volume_modes(volume: &PersistentVolume) -> &[String] {
    volume.spec.as_ref().and_then(|spec| spec.access_modes.as_deref()).unwrap_or_default()
}

fn claim_modes(claim: &PersistentVolumeClaim) -> &[String] {
    claim.spec.as_ref().and_then(|spec| spec.access_modes.as_deref()).unwrap_or_default()
}

fn storage(resources: Option<&BTreeMap<String, resource::Quantity>>) -> Quantity {
    resources.and_then(|list| Quantity::parse(&list.get("storage")?.0)).unwrap_or_default()
}

fn capacity(volume: &PersistentVolume) -> Quantity {
    storage(volume.spec.as_ref().and_then(|spec| spec.capacity.as_ref()))
}

fn request(claim: &PersistentVolumeClaim) -> Quantity {
    storage(claim.spec.as_ref().and_then(|spec| spec.resources.as_ref()?.requests.as_ref()))
}

pub(super) fn is_free(volume: &Volume) -> bool {
    claim_ref(volume).is_none() && !volume.object().is_terminating
}

/// Returns whether a volume has the size and modes that a claim needs. A reservation needs no more.
pub(super) fn is_large_enough(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    let offered: BTreeSet<_> = volume_modes(volume).iter().collect();
    capacity(volume) >= request(claim)
        && volume_class(volume)[1] == claim_class(claim)[1]
        && claim_modes(claim).iter().all(|mode| offered.contains(mode))
}

/// Returns whether a claim can bind to a volume that it names.
pub(super) fn is_compatible(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> bool {
    volume_class(volume) == claim_class(claim) && is_large_enough(volume, claim)
}

fn is_match(volume: &Volume, claim: &Claim) -> bool {
    let selector = claim.spec.as_ref().and_then(|spec| spec.selector.as_ref());
    is_compatible(volume, claim)
        && (selector.is_none()
            || label_selector(selector).is_some_and(|terms| is_selected(&terms, volume.object())))
}

fn bucket(
    [class, volume_mode]: Class<'_>,
    access_mode: &str,
    (key, value): (&str, &str),
) -> String {
    format!("{class} {volume_mode} {access_mode} {key}={value}")
}

fn volume_buckets(volume: &Volume) -> Vec<String> {
    let modes: BTreeSet<&str> =
        volume_modes(volume).iter().map(String::as_str).chain([""]).collect();
    let labels = volume.object().labels.iter().map(|(key, value)| (&**key, &**value));
    let labels = labels.chain([("", "")]);
    let class = volume_class(volume);
    labels.flat_map(|label| modes.iter().map(move |mode| bucket(class, mode, label))).collect()
}

/// Objects by bucket and size.
#[derive(Debug, Default)]
struct Buckets {
    sorted: HashMap<String, BTreeSet<(Quantity, Key)>>,
    entries: HashMap<Key, (Quantity, Vec<String>)>,
}

impl Buckets {
    fn insert(&mut self, key: &Key, size: Quantity, buckets: Vec<String>) {
        self.remove(key);
        for bucket in &buckets {
            self.sorted.entry(bucket.clone()).or_default().insert((size, key.clone()));
        }
        self.entries.insert(key.clone(), (size, buckets));
    }

    fn remove(&mut self, key: &Key) {
        let Some((size, buckets)) = self.entries.remove(key) else { return };
        for bucket in buckets {
            let Some(members) = self.sorted.get_mut(&bucket) else { continue };
            members.remove(&(size, key.clone()));
            if members.is_empty() {
                self.sorted.remove(&bucket);
            }
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Matcher {
    /// Free volumes that are not set aside.
    free: Buckets,
    /// Claims that found no volume.
    waiting: Buckets,
    /// The volume set aside for each claim, and the reverse.
    volume_of: HashMap<Key, Key>,
    claim_of: HashMap<Key, Key>,
}

impl Matcher {
    /// Records a new version of a volume. Returns the claim that it is no longer set aside for.
    pub(super) fn update_volume(&mut self, key: &Key, volume: Option<&Volume>) -> Option<Key> {
        self.free.remove(key);
        if let Some(volume) = volume.filter(|volume| is_free(volume)) {
            self.free.insert(key, capacity(volume), volume_buckets(volume));
        }
        let claim = self.claim_of.remove(key)?;
        self.volume_of.remove(&claim);
        Some(claim)
    }

    /// Forgets a claim. Returns the volume that was set aside for it, which is free again.
    pub(super) fn withdraw(&mut self, claim: &Key, snapshot: &Snapshot) -> Option<Key> {
        self.waiting.remove(claim);
        let key = self.volume_of.get(claim)?.clone();
        self.update_volume(&key, snapshot.lister::<PersistentVolume>().get(&key).as_ref());
        Some(key)
    }

    fn set_aside(&mut self, volume: &Key, claim: &Key) {
        self.free.remove(volume);
        self.waiting.remove(claim);
        self.volume_of.insert(claim.clone(), volume.clone());
        self.claim_of.insert(volume.clone(), claim.clone());
    }

    /// Sets aside the smallest free volume that matches a claim. Without one, the claim waits.
    pub(super) fn take(&mut self, claim: &Claim, snapshot: &Snapshot) -> Option<Volume> {
        let labels =
            claim.spec.as_ref().and_then(|spec| spec.selector.as_ref()?.match_labels.as_ref());
        let labels =
            labels.into_iter().flatten().map(|(key, value)| (key.as_str(), value.as_str()));
        let modes: BTreeSet<&str> =
            claim_modes(claim).iter().map(String::as_str).chain([""]).collect();
        let class = claim_class(claim);
        // Any of these buckets has all matches. Of the smallest, the last is the most specific.
        let buckets = [("", "")].into_iter().chain(labels);
        let buckets =
            buckets.flat_map(|label| modes.iter().map(move |mode| bucket(class, mode, label)));
        let smallest =
            buckets.rev().min_by_key(|name| self.free.sorted.get(name).map(BTreeSet::len))?;
        let (size, volumes) = (request(claim), snapshot.lister::<PersistentVolume>());
        let found = self.free.sorted.get(&smallest).and_then(|free| {
            let mut candidates = free.range((size, Key::new("", ""))..);
            candidates
                .find_map(|(_, key)| volumes.get(key).filter(|volume| is_match(volume, claim)))
        });
        match &found {
            Some(volume) => self.set_aside(&volume.object().key, &claim.object().key),
            None => self.waiting.insert(&claim.object().key, size, vec![smallest]),
        }
        found
    }

    /// Sets a free volume aside for the largest waiting claim that it matches, and returns it.
    pub(super) fn offer(&mut self, volume: &Volume, snapshot: &Snapshot) -> Option<Key> {
        let (size, buckets) = self.free.entries.get(&volume.object().key)?;
        let claims = snapshot.lister::<PersistentVolumeClaim>();
        let too_large = (size.saturating_add(Quantity::from_milli(1)), Key::new("", ""));
        let best = buckets.iter().filter_map(|bucket| {
            let mut fitting = self.waiting.sorted.get(bucket)?.range(..&too_large);
            fitting.rfind(|(_, key)| claims.get(key).is_some_and(|claim| is_match(volume, &claim)))
        });
        let claim = best.max()?.1.clone();
        self.set_aside(&volume.object().key, &claim);
        Some(claim)
    }
}

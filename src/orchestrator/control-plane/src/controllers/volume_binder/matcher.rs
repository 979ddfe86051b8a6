//! Pairs free volumes with waiting claims without comparing each with each.
//!
//! Both are kept in buckets, ordered by size. A bucket is a storage class, a volume mode, one access
//! mode and one label. A volume is in every bucket that it fits, and a claim looks in only one.
//! A volume that is picked for a claim is set aside, so that concurrent claims do not conflict.

use std::collections::{BTreeSet, HashMap};

use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use tripod_kube_api::quantity::Quantity;

use crate::{
    cache::snapshot::Snapshot,
    object::Key,
    volumes::{
        Claim, Volume, capacity, claim_class, claim_modes, is_free, matcher, request, volume_class,
        volume_modes,
    },
};

fn bucket(
    [class, volume_mode]: [&str; 2],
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
        let is_match = matcher(claim);
        let found = self.free.sorted.get(&smallest).and_then(|free| {
            let mut candidates = free.range((size, Key::new("", ""))..);
            candidates.find_map(|(_, key)| volumes.get(key).filter(&is_match))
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
            fitting.rfind(|(_, key)| claims.get(key).is_some_and(|claim| matcher(&claim)(volume)))
        });
        let claim = best.max()?.1.clone();
        self.set_aside(&volume.object().key, &claim);
        Some(claim)
    }
}

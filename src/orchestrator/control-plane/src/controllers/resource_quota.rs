//! Keeps ResourceQuota usage current. New objects are charged earlier, by quota admission.
//!
//! A namespace is counted once per quota specification. After that, each change only adjusts the
//! sums.

use std::collections::BTreeMap;

use k8s_openapi::{
    api::core::v1::{ResourceQuota, ResourceQuotaSpec, ResourceQuotaStatus},
    apimachinery::pkg::api::resource,
};
use serde_json::{Value, json};
use tripod_kube_api::{kinds::Resource, quantity::Quantity};

use crate::{
    admission::quota::{Usage, format_quantity, matches_scopes, usage},
    object::Object,
    runtime::controller::{Change, Controller, Key, Now, Plan, Snapshot, Watches},
};

/// The usage of one quota.
#[derive(Debug)]
struct Tally {
    spec: ResourceQuotaSpec,
    /// The quota with only its `spec`, as JSON. Scopes and usage are evaluated by the functions of
    /// admission, because both must agree to the byte.
    quota: Value,
    /// A sum for each of its hard limits.
    used: Usage,
    /// Whether a sum became so large that it may have saturated, which subtraction cannot undo.
    is_inexact: bool,
}

impl Tally {
    fn status(&self) -> ResourceQuotaStatus {
        if self.used.is_empty() {
            return ResourceQuotaStatus::default();
        }
        let used = self
            .used
            .iter()
            .map(|(name, sum)| (name.clone(), resource::Quantity(format_quantity(name, *sum))));
        ResourceQuotaStatus { hard: self.spec.hard.clone(), used: Some(used.collect()) }
    }

    /// Adds or subtracts the usage of an object.
    fn count(
        &mut self,
        resource: &Resource,
        object: &Value,
        op: fn(Quantity, Quantity) -> Quantity,
    ) {
        if !matches_scopes(&self.quota, resource, object) {
            return;
        }
        for (name, amount) in usage(resource, object) {
            if let Some(sum) = self.used.get_mut(&name) {
                *sum = op(*sum, amount);
                self.is_inexact |= *sum > Quantity::from_units(i64::MAX);
            }
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct ResourceQuotaController {
    tallies: BTreeMap<Key, Tally>,
}

/// Returns whether the usage of an object depends on its content. Others are only counted.
fn has_variable_usage(object: &Object) -> bool {
    matches!(object.resource.builtin_kind(), "Pod" | "Service" | "PersistentVolumeClaim")
}

fn is_counted(resource: &Resource) -> bool {
    resource.is_namespaced && resource.builtin_kind() != "Event"
}

fn content(object: &Object) -> Value {
    if has_variable_usage(object) { object.value() } else { Value::Null }
}

impl Controller for ResourceQuotaController {
    fn name(&self) -> &'static str {
        "resourcequota-controller"
    }

    fn watches(&self) -> Watches {
        Watches::of::<ResourceQuota>()
            .observes_all()
            .when(|change| has_variable_usage(change.object()))
    }

    fn observe(&mut self, change: &Change, _snapshot: &Snapshot) -> Vec<Key> {
        let Object { resource, key, .. } = &**change.object();
        if self.tallies.is_empty() || !is_counted(resource) {
            return Vec::new();
        }
        let range = self.tallies.range_mut(Key::new(&key.namespace, "")..);
        let (mut contents, mut changed) = (None, Vec::new());
        for (quota, tally) in range.take_while(|(quota, _)| quota.namespace == key.namespace) {
            let [old, new] = contents.get_or_insert_with(|| {
                [&change.old, &change.new].map(|state| state.as_deref().map(content))
            });
            let before = tally.used.clone();
            old.iter().for_each(|old| tally.count(resource, old, Quantity::saturating_sub));
            new.iter().for_each(|new| tally.count(resource, new, Quantity::saturating_add));
            changed.extend((tally.used != before || tally.is_inexact).then(|| quota.clone()));
        }
        changed
    }

    fn reset(&mut self) {
        self.tallies.clear();
    }

    fn reconcile(&mut self, key: &Key, snapshot: &Snapshot, _now: Now) -> Plan {
        let known = self.tallies.remove(key);
        let quota = snapshot.lister::<ResourceQuota>().get(key);
        let Some(quota) = quota.filter(|quota| !quota.object().is_terminating) else {
            return Plan::default();
        };
        let spec = quota.spec.clone().unwrap_or_default();
        let known = known.filter(|tally| !tally.is_inexact && tally.spec == spec);
        let tally = known.unwrap_or_else(|| count_namespace(spec, key, snapshot));
        let status = tally.status();
        self.tallies.insert(key.clone(), tally);
        quota.update_status(|quota| quota.status = Some(status)).into()
    }
}

fn count_namespace(spec: ResourceQuotaSpec, key: &Key, snapshot: &Snapshot) -> Tally {
    let limits = spec.hard.iter().flatten();
    let used = limits.map(|(name, _)| (name.clone(), Quantity::default())).collect();
    let mut tally = Tally { quota: json!({ "spec": spec }), spec, used, is_inexact: false };
    for resource in snapshot.catalog().stored().filter(|resource| is_counted(resource)) {
        for object in snapshot.in_namespace(resource, &key.namespace) {
            tally.count(resource, &content(object), Quantity::saturating_add);
        }
    }
    tally
}

//! Lets concurrent writes charge the same ResourceQuota without conflicting.
//!
//! Each write replaces the quota in its own transaction, conditional on the quota's value. The
//! ledger predicts that value: it is what the previous write of this member will store. So the
//! writes form a chain that the Raft log can batch, instead of all but one failing in each round.
//!
//! Invariant: a wrong prediction only fails a transaction. It never admits a write beyond a quota.

use std::{collections::HashMap, sync::Arc};

use bytes::Bytes;
use parking_lot::Mutex;
use serde_json::Value;
use tripod_kube_api::status::Status;
use tripod_storage::Revision;

use super::encode;
use crate::{
    admission::{Attributes, quota},
    resources::quotas,
    store::object_key,
};

/// Number of predictions at which those without writes in flight are dropped.
const PREDICTIONS_MAX: usize = 256;

/// The value that a quota will have once the writes in flight are applied.
#[derive(Debug)]
struct Prediction {
    /// `None` if the quota was deleted.
    value: Option<Bytes>,
    /// The prediction includes all changes up to this revision.
    revision: Revision,
    /// Cloned by each write of the chain that is in flight.
    chain: Arc<()>,
}

impl Prediction {
    fn new(value: Option<Bytes>, revision: Revision) -> Self {
        Self { value, revision, chain: Arc::default() }
    }

    fn has_writes_in_flight(&self) -> bool {
        Arc::strong_count(&self.chain) > 1
    }
}

/// One write's change to one quota.
#[derive(Debug)]
pub(super) struct Charge {
    pub(super) key: String,
    pub(super) expected: Bytes,
    pub(super) value: Bytes,
    chain: Arc<()>,
}

/// A member's predictions, by store key.
#[derive(Debug, Default)]
pub(super) struct QuotaLedger(Mutex<HashMap<String, Prediction>>);

impl QuotaLedger {
    /// Returns the changes that a write makes to its namespace's quotas, and predicts that they
    /// succeed. The caller must submit them before it yields.
    pub(super) fn charge(
        &self,
        attrs: &Attributes<'_>,
        object: &Value,
    ) -> Result<Vec<Charge>, Status> {
        let cached_quotas = attrs.cache.objects(quotas(), attrs.namespace);
        let mut predictions = self.0.lock();
        let mut charges = Vec::new();
        for cached in cached_quotas {
            let key = object_key(quotas(), attrs.namespace, &cached.key.name);
            let from_cache = || Prediction::new(Some(cached.raw.clone()), cached.revision);
            let prediction = predictions.entry(key.clone()).or_insert_with(from_cache);
            if prediction.revision < cached.revision && !prediction.has_writes_in_flight() {
                *prediction = from_cache();
            }
            let Some(expected) = prediction.value.clone() else { continue };
            let mut quota: Value = serde_json::from_slice(&expected).unwrap_or_default();
            if quota::charge(attrs, object, &mut quota)? {
                let chain = Arc::clone(&prediction.chain);
                charges.push(Charge { key, expected, value: encode(&quota), chain });
            }
        }
        for charge in charges.iter().filter(|_| !attrs.dry_run) {
            if let Some(prediction) = predictions.get_mut(&charge.key) {
                prediction.value = Some(charge.value.clone());
            }
        }
        if predictions.len() > PREDICTIONS_MAX {
            predictions.retain(|_, prediction| prediction.has_writes_in_flight());
        }
        Ok(charges)
    }

    /// Records that `charges` were applied at `revision`.
    pub(super) fn confirm(&self, charges: &[Charge], revision: Revision) {
        let mut predictions = self.0.lock();
        for charge in charges {
            if let Some(prediction) = predictions.get_mut(&charge.key)
                && Arc::ptr_eq(&prediction.chain, &charge.chain)
            {
                prediction.revision = prediction.revision.max(revision);
            }
        }
    }

    /// Records that `charge` failed, and that the quota was `stored` at `revision`. Only the first
    /// failure of a chain starts a new one, which the chain's other writes then join.
    pub(super) fn abandon(&self, charge: &Charge, stored: Option<Bytes>, revision: Revision) {
        if let Some(prediction) = self.0.lock().get_mut(&charge.key)
            && Arc::ptr_eq(&prediction.chain, &charge.chain)
        {
            *prediction = Prediction::new(stored, revision);
        }
    }

    /// Starts a new chain from the value that was `stored` at `revision`.
    pub(super) fn reset(&self, key: String, stored: Option<Bytes>, revision: Revision) {
        self.0.lock().insert(key, Prediction::new(stored, revision));
    }
}

//! Returns keys to an earlier state in a live cluster.
//!
//! A plan is a function of two states: the earlier one, and the one that the operator previewed.
//! Applying computes it again, so nothing is stored in between and an interrupted run can resume.
//!
//! Invariants:
//! - every write requires the `mod_revision` that its key had in the preview;
//! - the writes of one [`Step`] share a transaction.
//!
//! This file and [`kubernetes`] decide, and are pure. A [`Comparison`] reads the keys, and [`Apply`]
//! sends the transactions.

mod apply;
mod comparison;
mod cursor;
mod error;
pub mod kubernetes;
mod token;

use bytes::Bytes;
use tripod_storage::{KeyValue, LeaseId, Revision};

pub use self::{
    apply::{Apply, Outcome, Progress},
    comparison::{Comparison, Decisions, Earlier, Selection},
    cursor::Merge,
    error::Error,
    token::Token,
};

/// One key, then and now. `None` means that it is absent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Versions {
    /// The key.
    pub key: Bytes,
    /// Its earlier state.
    pub then: Option<KeyValue>,
    /// Its later state.
    pub now: Option<KeyValue>,
}

/// What has happened to a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Change {
    /// It exists only now.
    Added,
    /// Its value or lease differs.
    Changed,
    /// It existed only then.
    Deleted,
}

impl Versions {
    /// Returns the change, or `None` if the value and the lease are the same.
    #[must_use]
    pub fn change(&self) -> Option<Change> {
        match (&self.then, &self.now) {
            (None, None) => None,
            (None, Some(_)) => Some(Change::Added),
            (Some(_), None) => Some(Change::Deleted),
            (Some(then), Some(now)) => {
                (then.value != now.value || then.lease != now.lease).then_some(Change::Changed)
            }
        }
    }

    /// Returns whether the value is a Secret or a private key of the cluster.
    #[must_use]
    pub fn is_secret(&self) -> bool {
        crate::service::is_secret_key(&self.key)
    }

    fn write(&self, effect: Effect) -> Write {
        let mod_revision = self.now.as_ref().map_or(0, |now| now.mod_revision);
        Write { key: self.key.clone(), mod_revision, effect }
    }
}

/// What a [`Write`] does to its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Effect {
    /// Stores a value, with a lease unless that is 0.
    Put(Bytes, LeaseId),
    /// Deletes the key.
    Delete,
    /// Nothing; the key is only a condition.
    Keep,
}

/// A conditional write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Write {
    /// The key.
    pub key: Bytes,
    /// The revision that the key must have, or 0 if it must be absent.
    pub mod_revision: Revision,
    /// The write.
    pub effect: Effect,
}

impl Write {
    fn is_satisfied_by(&self, current: Option<&KeyValue>) -> bool {
        match (&self.effect, current) {
            (Effect::Put(value, lease), Some(current)) => {
                current.lease == *lease
                    && (current.value == *value
                        || kubernetes::is_equivalent(&self.key, value, &current.value))
            }
            (Effect::Delete, None) => true,
            _ => false,
        }
    }
}

/// Undoes the change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    /// The write of the key, followed by those that must be atomic with it.
    pub writes: Vec<Write>,
}

/// Whether a [`Step`] can be applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Its keys are as in the preview.
    Ready,
    /// Its key is in the earlier state again, usually because of an earlier run.
    Done,
    /// This key has changed since the preview.
    Conflict(Bytes),
}

impl Step {
    /// Judges the step by the current state of each of its keys, in the order of the writes.
    #[must_use]
    pub fn check(&self, current: &[Option<KeyValue>]) -> Verdict {
        let mut pairs = self.writes.iter().zip(current.iter().map(Option::as_ref));
        let is_unchanged = |(write, current): &(&Write, Option<&KeyValue>)| {
            write.mod_revision == current.map_or(0, |current| current.mod_revision)
        };
        let first = pairs.clone().next();
        match pairs.find(|pair| !is_unchanged(pair)) {
            None => Verdict::Ready,
            Some(_) if first.is_some_and(|(write, current)| write.is_satisfied_by(current)) => {
                Verdict::Done
            }
            Some((write, _)) => Verdict::Conflict(write.key.clone()),
        }
    }
}

/// What to do about a changed key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Undo the change.
    Undo(Step),
    /// Leave the key, for a reason that the operator must read.
    Skip(String),
    /// Leave the key to the Kubernetes control plane, which maintains it.
    Managed,
}

/// The operator's choices.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Options {
    /// Keep the keys that were created since.
    pub keep_added: bool,
    /// Restore keys whose lease is gone without a lease, instead of skipping them.
    pub detach_leases: bool,
    /// Restore Secrets that are not encrypted with a key that is in use.
    pub old_encryption_keys: bool,
}

/// Decides about a key outside Kubernetes. `is_lease_alive` refers to its earlier lease. Returns
/// `None` if there is nothing to undo.
#[must_use]
pub fn decide(versions: &Versions, is_lease_alive: bool, options: Options) -> Option<Decision> {
    versions.change()?;
    let skip = |reason: &str| Some(Decision::Skip(reason.to_owned()));
    if versions.key.starts_with(kubernetes::ROOT.as_bytes()) {
        return skip("Kubernetes key; use --namespace or a prefix under /registry/");
    }
    let effect = match &versions.then {
        None if options.keep_added => return skip("created since"),
        None => Effect::Delete,
        Some(then) if then.lease == 0 || is_lease_alive => {
            Effect::Put(then.value.clone(), then.lease)
        }
        Some(then) if options.detach_leases => Effect::Put(then.value.clone(), 0),
        Some(_) => return skip("its lease is gone; --detach-leases restores it without one"),
    };
    let write = versions.write(effect);
    let is_needed = !write.is_satisfied_by(versions.now.as_ref());
    is_needed.then(|| Decision::Undo(Step { writes: vec![write] }))
}

/// Maximum size of a transaction of several steps. The default request limit is 1.5 MiB.
const BATCH_BYTES_MAX: usize = 512 << 10;

/// The steps of one transaction.
#[derive(Debug, Default)]
pub struct Batch {
    /// Their writes, in order.
    pub writes: Vec<Write>,
    /// Their number.
    pub steps: u64,
    bytes: usize,
}

impl Batch {
    /// Adds a step. If it does not fit beside the earlier ones, returns those to be sent first.
    pub fn push(&mut self, step: Step, ops_max: usize) -> Option<Self> {
        let size = |write: &Write| match &write.effect {
            Effect::Put(value, _) => 2 * write.key.len() + value.len(),
            Effect::Delete | Effect::Keep => 2 * write.key.len(),
        };
        let bytes: usize = step.writes.iter().map(size).sum();
        let fits = self.writes.len() + step.writes.len() <= ops_max
            && self.bytes + bytes <= BATCH_BYTES_MAX;
        let full = (!fits && self.steps > 0).then(|| std::mem::take(self));
        self.writes.extend(step.writes);
        (self.steps, self.bytes) = (self.steps + 1, self.bytes + bytes);
        full
    }
}

#[cfg(test)]
mod tests;

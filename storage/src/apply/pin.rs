//! Keeps history from being pruned while an export, a backup or a hash reads it.

use std::sync::{
    Arc, Mutex, MutexGuard, PoisonError, Weak,
    atomic::{AtomicI64, Ordering},
};

use crate::Revision;

/// While it exists, pruning stops at its revision. Earlier compactions are still pruned, so readers
/// that overlap cannot hold pruning up forever. Clones share the revision.
#[derive(Clone, Debug)]
pub struct Pin(Arc<AtomicI64>);

impl Pin {
    /// Returns the revision at which pruning stops.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.0.load(Ordering::Relaxed)
    }

    /// Pruning must not have gone past `revision`.
    pub(crate) fn lower(&self, revision: Revision) {
        self.0.fetch_min(revision, Ordering::Relaxed);
    }
}

/// The pins of one state machine.
#[derive(Debug, Default)]
pub(crate) struct Pins(Mutex<Vec<Weak<AtomicI64>>>);

impl Pins {
    fn held(&self) -> MutexGuard<'_, Vec<Weak<AtomicI64>>> {
        let mut pins = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        pins.retain(|pin| pin.strong_count() > 0);
        pins
    }

    pub(super) fn add(&self, revision: Revision) -> Pin {
        let pin = Pin(Arc::new(revision.into()));
        self.held().push(Arc::downgrade(&pin.0));
        pin
    }

    pub(super) fn contains(&self, pin: &Pin) -> bool {
        self.held().iter().any(|it| it.as_ptr() == Arc::as_ptr(&pin.0))
    }

    /// Returns the revision at which pruning must stop.
    pub(super) fn lowest(&self) -> Option<Revision> {
        self.held().iter().filter_map(|pin| Some(Pin(pin.upgrade()?).revision())).min()
    }
}

//! Atomic replacement of the engine's contents.

use std::sync::Arc;

use super::{DiskEngine, Engine, Replacement};
use crate::Error;

/// A staged keyspace that becomes active on commit.
pub(super) struct DiskReplacement<'a> {
    engine: &'a DiskEngine,
    staged: Arc<DiskEngine>,
    is_committed: bool,
}

impl<'a> DiskReplacement<'a> {
    pub(super) fn new(engine: &'a DiskEngine, staged: Arc<DiskEngine>) -> Self {
        Self { engine, staged, is_committed: false }
    }
}

impl Replacement for DiskReplacement<'_> {
    fn engine(&self) -> Arc<dyn Engine> {
        Arc::<DiskEngine>::clone(&self.staged)
    }

    fn commit(&mut self) -> Result<(), Error> {
        self.engine.activate(self.staged.keyspace())?;
        self.is_committed = true;
        Ok(())
    }
}

impl Drop for DiskReplacement<'_> {
    fn drop(&mut self) {
        if !self.is_committed {
            let store = &self.engine.store;
            let result = store.discard(&mut store.writer(), self.staged.keyspace().generation);
            if let Err(error) = result {
                tracing::warn!(%error, "failed to discard staged keyspace");
            }
        }
    }
}

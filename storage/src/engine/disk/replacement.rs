//! A whole state that takes the place of another one.

use std::sync::Arc;

use super::{DiskEngine, Engine, Replacement};
use crate::Error;

/// A key space on its way to be the one in use.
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
                tracing::warn!(%error, "a state that is not needed cannot be removed");
            }
        }
    }
}

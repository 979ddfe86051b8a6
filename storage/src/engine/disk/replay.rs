//! Rebuilds value locations and space accounting from the log at startup.

use std::collections::BTreeMap;

use super::{
    Locations,
    batch::{self, Part},
    index::IndexUpdate,
    locate,
    usage::LogUsage,
};
use crate::log::Position;

/// State rebuilt while replaying the log.
#[derive(Default)]
pub(super) struct Replay {
    pub(super) keyspaces: BTreeMap<u64, Locations>,
    pub(super) usage: Option<LogUsage>,
    /// The changes of a batch whose last entry has not been read yet.
    pending: Vec<IndexUpdate>,
}

impl Replay {
    pub(super) fn apply_entry(
        &mut self,
        index: u64,
        position: Position,
        payload: &[u8],
        bytes: usize,
    ) -> Result<(), String> {
        let batch = batch::decode(payload, bytes)?;
        let usage = self.usage.get_or_insert_with(|| LogUsage::starting_at(index));
        if usage.next_index() != index {
            return Err(format!("found entry {index}, expected {}", usage.next_index()));
        }
        usage.push(batch.generation, bytes as u64);
        let locations = self.keyspaces.entry(batch.generation).or_default();
        if matches!(batch.part, Part::Whole | Part::First) {
            // A crash interrupted the previous batch if anything is left of it.
            self.pending.clear();
        }
        self.pending.extend(batch.changes.into_iter().map(|(key, extent)| {
            (key.to_vec(), extent.map(|extent| locate(index, position, extent)))
        }));
        if matches!(batch.part, Part::Whole | Part::Last) {
            for (key, location) in self.pending.drain(..) {
                match location {
                    Some(location) => locations.insert(key, location),
                    None => locations.remove(&key),
                };
            }
        }
        Ok(())
    }
}

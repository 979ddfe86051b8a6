//! Rebuilds value locations and space accounting from the log at startup.

use std::collections::BTreeMap;

use super::{Locations, batch, locate, usage::LogUsage};
use crate::log::Position;

/// State rebuilt while replaying the log.
#[derive(Default)]
pub(super) struct Replay {
    pub(super) keyspaces: BTreeMap<u64, Locations>,
    pub(super) usage: Option<LogUsage>,
}

impl Replay {
    pub(super) fn apply_entry(
        &mut self,
        index: u64,
        position: Position,
        payload: &[u8],
    ) -> Result<(), String> {
        let batch = batch::decode(payload)?;
        let usage = self.usage.get_or_insert_with(|| LogUsage::starting_at(index));
        if usage.next_index() != index {
            return Err(format!("found entry {index}, expected {}", usage.next_index()));
        }
        usage.push(batch.generation, payload.len() as u64);
        let locations = self.keyspaces.entry(batch.generation).or_default();
        for (key, extent) in batch.changes {
            match extent {
                Some(extent) => locations.insert(key.to_vec(), locate(index, position, extent)),
                None => locations.remove(key),
            };
        }
        Ok(())
    }
}

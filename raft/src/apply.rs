//! The state machine: applying entries, flushing them to the engine, and snapshots.

pub(crate) mod applied;
pub(crate) mod flusher;
pub(crate) mod repair;
pub(crate) mod snapshot;
pub(crate) mod state_machine;
pub(crate) mod transfers;

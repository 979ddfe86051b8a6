//! The state machine: applying entries, flushing them to the engine, and snapshots.

pub(crate) mod flusher;
pub(crate) mod retention;
pub(crate) mod snapshot;
pub(crate) mod state_machine;
pub(crate) mod stopped;
pub(crate) mod transfers;

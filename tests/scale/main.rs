//! Pushes a member to and beyond its limits: sizes, counts, depths, floods, slow or silent clients,
//! and full disks. Each test checks that the load is rejected or bounded, a probe client is served
//! in bounded time, memory and open files stay within a limit, and no acknowledged write is lost.
//!
//! Sizes are (CI, full) pairs. The CI size suits a debug build on two cores, and
//! `TRIPOD_LIMITS=full` selects the full size. Measurements are printed.

mod connections;
mod leases;
mod peers;
mod quota;
mod ranges;
mod requests;
mod slow;
pub(crate) mod target;
mod watchers;

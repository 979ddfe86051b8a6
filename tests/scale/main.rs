//! Pushes a member to and beyond its limits: sizes, counts, floods, and slow or silent clients.
//! The load must be rejected or bounded, other clients must be served, and memory and open files
//! must stay within a budget.
//!
//! Run `scripts/setup.sh`, then `cargo test --test scale`. Sizes are (CI, full) pairs, and
//! `TRIPOD_LIMITS=full` selects the full size.

mod connections;
mod floods;
mod leases;
mod limits;
mod peers;
mod quota;
mod ranges;
mod requests;
mod slow_clients;
mod snapshots;
mod watchers;

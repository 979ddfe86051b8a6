//! `tripod center up` and `drill`: runs a manifest on one machine, and injects faults into it.

pub(super) mod control;
pub(super) mod drill;
mod faults;
pub(super) mod local_cluster;
mod local_node;
mod members;
mod wan;

//! The controller runtime: the reconciler interface and the manager that runs it on the leader.

pub mod controller;
pub mod manager;

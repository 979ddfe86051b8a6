//! The controller runtime: the reconciler interface and the manager that runs it on the leader.

pub mod controller;
mod event_sink;
mod executor;
mod fair_queue;
pub(crate) mod health;
mod in_flight;
pub(crate) mod manager;
pub(crate) mod plan;
pub(crate) mod router;
mod watches;
mod work_queue;
mod write;

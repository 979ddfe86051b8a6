//! A thin Kubernetes-style orchestrator inside the store's process.
//!
//! ```text
//! kubectl --> api --> registry --> store (Raft) --applied--> hub --> api (watches), manager
//!                        ^                                              |
//!                        +------------- controllers, scheduler <--------+   on the leader alone
//! ```
//!
//! | module | holds |
//! |---|---|
//! | `store` | what is needed of the store below; keys |
//! | `hub`, `object` | the cache of a member: objects and their latest changes |
//! | `registry`, `strategy` | reading and writing objects; the rules by verb |
//! | `api`, `authn`, `rbac`, `authority` | the API server, who calls, who may |
//! | `manager`, `controller`, `world` | runs controllers over one consistent state |
//! | `controllers`, `scheduler` | the decisions: plain functions of that state |
//! | `sim` | nodes that only pretend |
//! | `tunnels` | ways to the real ones |
//! | `census` | how much runs in which center |
//!
//! It knows no sockets, no TLS and no Raft: the program around it brings requests, a [`store::Store`] and word of
//! whether this member leads.

mod admission;
pub mod apiserver;
pub mod authn;
pub mod authz;
pub mod ca;
pub mod cache;
pub mod center_stats;
pub mod controllers;
pub mod object;
pub mod registry;
pub mod resources;
pub mod runtime;
pub mod scheduler;
pub mod settings;
pub mod sim;
pub mod store;
pub mod strategy;
#[cfg(test)]
mod testing;
pub mod tunnels;

pub use tripod_kube_api as objects;

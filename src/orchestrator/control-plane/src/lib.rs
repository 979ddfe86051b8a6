//! A thin Kubernetes-compatible control plane that runs in the store's process.
//!
//! ```text
//! kubectl --> API server --> registry --> store (Raft) --applied--> cache --> watches
//!                               ^                                     |
//!                               +------ controllers, scheduler <------+ (leader only)
//! ```
//!
//! | module | responsibility |
//! |---|---|
//! | `control_plane` | assembles all others into the tasks of one member |
//! | `store` | the storage interface and key layout |
//! | `cache`, `object` | the watch cache and its decoded objects |
//! | `registry`, `strategy`, `admission` | object reads and writes; per-verb rules; admission |
//! | `apiserver`, `authn`, `authz`, `ca` | API server, authentication, authorization, CA |
//! | `runtime` | runs controllers against a consistent snapshot |
//! | `controllers`, `scheduler` | reconcile logic: from that snapshot to writes, without I/O |
//! | `conversion`, `scale` | custom resource versions; the `scale` subresource |
//! | `resources`, `settings` | built-in resource types; cluster settings |
//! | `conditions` | typed access to pod and node conditions |
//! | `volumes` | rules for persistent volumes and claims |
//! | `unreadable` | placeholders for Secrets that cannot be decrypted |
//! | `sim` | simulated nodes |
//! | `aggregation` | availability of aggregated API servers |
//! | `outbound` | HTTP client for webhooks, aggregated APIs and `proxy` |
//! | `tunnels` | reverse tunnels to node agents |
//! | `usage` | CPU and memory usage of nodes and pods |
//! | `memory` | the memory limit, and the measured pressure |
//! | `metrics` | counters, gauges and histograms |
//! | `center_stats` | node and pod counts per center |
//!
//! This crate does not depend on sockets, TLS or Raft. The host gives a [`ControlPlane`] a
//! [`store::MemberStore`], a network and requests, and runs its futures.

mod admission;
mod aggregation;
pub mod apiserver;
mod authn;
mod authz;
pub mod ca;
pub mod cache;
pub mod center_stats;
mod conditions;
mod control_plane;
pub mod controllers;
mod conversion;
mod memory;
mod metrics;
pub mod object;
pub mod outbound;
pub mod registry;
pub mod resources;
pub mod runtime;
mod scale;
mod scheduler;
pub mod settings;
mod sim;
pub mod store;
pub mod strategy;
#[cfg(test)]
mod testing;
mod tunnels;
pub mod unreadable;
mod usage;
mod volumes;

/// The optional ways to authenticate users.
pub mod authentication {
    pub use crate::authn::{
        config::Configuration,
        methods::{Methods, ProxyHeaders},
        webhook::Webhook,
    };
}

pub use control_plane::{CertificateSink, Certificates, ControlPlane, Renewal, StartError};
pub use k8s_openapi;
pub use runtime::health::ControllerHealth;
/// Wraps an application's global allocator, so that the control plane can measure what each request
/// takes: `#[global_allocator] static ALLOCATOR: Metered<System> = Metered(System);`.
pub use tripod_allocator::Metered;
pub use tripod_kube_api as objects;

//! Tripod: an embedded, etcd-compatible key-value store on Raft.

pub mod api;
pub mod auth;
pub mod client;
mod compactor;
mod embed;
pub mod frontend;
pub mod member_id;
pub mod metrics;
pub mod node;
pub mod peer;
pub mod program;

/// Compiles the README's program.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;

pub use client::Client;
pub use embed::{Builder, Tripod};
pub use tripod_centers::durability::{Durability, WhenSiteLost};
pub use tripod_config::{self as config, discovery};
pub use tripod_orchestrator as orchestrator;
pub use tripod_proto::version;
pub use tripod_raft::Error as RaftError;
pub use tripod_storage as storage;
pub use tripod_tls as tls;
pub use tripod_transport as transport;

//! Tripod: an embedded, etcd-compatible key-value store on Raft.

pub mod auth;
#[cfg(feature = "cli")]
pub mod bench;
pub mod centers;
pub mod client;
pub mod config;
mod durability;
mod embed;
pub mod etcd;
pub mod metrics;
pub mod net;
pub mod server;
pub mod version;

/// Compiles the README's example.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
struct Readme;

pub use client::Client;
pub use durability::{Durability, WhenSiteLost};
pub use embed::{Builder, Tripod};
#[cfg(feature = "kubernetes")]
pub use tripod_control_plane as orchestrator;
pub use tripod_raft::Error as RaftError;

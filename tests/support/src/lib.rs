//! Shared helpers for process-level tests: clusters, clients, recorded histories and their checker.
//!
//! The server under test is `tripod serve`, or the binary named by `TRIPOD_SERVER_BIN`. Any binary
//! that accepts etcd's flags works, including etcd itself.

#![expect(missing_docs, reason = "test helpers are not a public API")]

pub mod auth;
pub mod binary;
pub mod checker;
pub mod client;
pub mod cluster;
pub mod concurrency;
pub mod consistency;
pub mod deployment;
pub mod dev;
pub mod fields;
pub mod frames;
pub mod fuzz;
pub mod history;
pub mod http;
pub mod kube;
pub mod latency;
pub mod leader_faults;
pub mod namespaces;
pub mod port;
pub mod power;
pub mod process;
pub mod purged_log;
pub mod random;
pub mod recovery;
pub mod runbook;
pub mod server;
pub mod slow_disk;
pub mod snapshot;
pub mod target;
pub mod tenants;
pub mod tls;
pub mod wait;
pub mod websocket;
pub mod workload;

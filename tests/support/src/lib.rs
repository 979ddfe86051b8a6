//! Shared helpers for process-level tests: clusters, clients, recorded histories and their checker.
//!
//! The server under test is `tripod serve`, or the binary named by `TRIPOD_SERVER_BIN`. Any binary
//! that accepts etcd's flags works, including etcd itself.

pub(crate) mod binary;
pub(crate) mod checker;
pub(crate) mod client;
pub(crate) mod cluster;
pub(crate) mod history;
pub(crate) mod http;
pub(crate) mod kube;
pub(crate) mod lab;
pub(crate) mod port;
pub(crate) mod power;
pub(crate) mod random;
pub(crate) mod tls;
pub(crate) mod wait;

//! Compatibility with etcd, etcdctl, kube-apiserver, kubectl, Helm, client libraries and Chromium.
//!
//! Run `scripts/setup.sh`, then `cargo test --test compat`.

mod bench;
mod browser;
mod chart;
mod clients;
mod clients_tls_auth;
mod ctl;
mod differential;
mod edge_cases;
mod etcd_e2e;
mod kopf;
mod kubectl;
mod kubernetes_certificates;
mod kubernetes_clients;
mod kubernetes_diff;
mod quick_start;
mod restore;
mod shell_suites;
mod snapshots;
mod tiebreaker;
mod tls;
mod websocket;

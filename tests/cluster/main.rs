//! Multi-process cluster tests: failover, membership, recovery and security. They need no external
//! tools or privileges.

mod auth;
mod centers;
mod certificates;
mod chaos;
mod concurrency;
mod config;
mod controller_api;
mod corruption;
mod ctl;
mod defragment;
mod dev;
mod discovery;
mod extreme_values;
mod failover;
mod gang_scheduling;
mod kubernetes_api;
mod kubernetes_centers;
mod kubernetes_extensions;
mod membership;
mod multi_tenancy;
mod namespaces;
mod placement;
mod promotion;
mod recovery;
mod rendered_config;
mod reserved_keys;
mod roles;
mod rollout;
mod security;
mod snapshots;
mod tls;
mod upgrade;
mod v2;
mod versions;
mod wal;

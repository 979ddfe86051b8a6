//! All tests that spawn processes. They share one binary so that the library and clients are linked
//! once.
//!
//! The top-level modules test multi-process clusters with faults, recovery and real clients. [`it`]
//! tests single servers and lints the sources. [`limits`] tests resource limits.
//!
//! Some tests measure time or memory. `tests/verify.sh` (or `.config/nextest.toml` for nextest)
//! controls which tests run concurrently.

#[path = "../it/mod.rs"]
mod it;
#[path = "../limits/mod.rs"]
mod limits;
#[path = "../support/mod.rs"]
mod support;

mod auth;
mod centers;
mod chaos;
mod clients;
mod concurrency;
mod ctl;
mod damage;
mod defragment;
mod dev;
mod discovery;
mod disk;
mod dropin;
mod extreme_values;
mod failover;
mod hostile;
mod hostile_kube;
mod installing;
mod joining;
mod kubectl;
mod leader_faults;
mod load;
mod nodes;
mod placement;
mod plain_http;
mod power;
mod recovery;
mod rendered;
mod reserved;
mod rollout;
mod secured;
mod settings;
mod slow_disk;
mod snapshots;
mod storm;
mod tls;
mod upgrade;

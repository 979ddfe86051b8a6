//! All tests that start processes, in one program, so that the library and the clients are linked once.
//!
//! Here: clusters of processes, with faults, recovery and real clients. In [`it`]: single servers, and
//! checks of the sources. In [`limits`]: a member pushed to its bounds.
//!
//! They start many processes, and some measure time or memory: `tests/verify.sh` says which of them
//! run beside each other (`.config/nextest.toml` for nextest).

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

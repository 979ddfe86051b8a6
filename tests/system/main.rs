//! Tests that use network namespaces, loop devices, strace, systemd or containers.
//!
//! Run `scripts/setup.sh`, then `cargo test --test system` as root.

mod amplification;
mod backup;
mod centers;
mod chart;
mod deployed_benchmark;
mod disk;
mod durable_files;
mod interrupted_startup;
mod leader_faults;
mod link_faults;
mod lost_center;
mod narrow_link;
mod nodes;
mod overlapping_faults;
mod package;
mod power_loss;
mod scenario;
mod shop;
mod site_loss;
mod slow_disk;
mod systemd;

//! Runs whole Tripod clusters on a simulated operating system, and searches for faults.
//!
//! One seed decides the topology, the settings, the workload, the faults and the order in which
//! threads run. See `docs/testing.md`.
//!
//! | module | contents |
//! |---|---|
//! | `batch` | runs each seed in a process of its own, and sums up |
//! | `os` | threads, clocks, TCP and disks |
//! | `scenario` | what a seed chooses before the run |
//! | `world` | what the simulator knows, and how a run ends |
//! | `director` | the phases of a run |
//! | `member`, `clients`, `operator` | the simulated processes |
//! | `planned` | `apply` and `switchover` |
//! | `interrupted` | `promote` and `failback`, stopped at any step |
//! | `failover` | the loss of a site or of the link, without an operator |
//! | `tiebreaker` | its process and its faults |
//! | `faults` | what goes wrong |
//! | `safety`, `health`, `blame`, `latent` | the checks |

use std::process::ExitCode;

// A macro would hide these modules from rustfmt.
#[cfg(all(target_os = "linux", target_arch = "x86_64", target_env = "gnu"))]
mod batch;
#[cfg(all(target_os = "linux", target_arch = "x86_64", target_env = "gnu"))]
mod blame;
#[cfg(all(target_os = "linux", target_arch = "x86_64", target_env = "gnu"))]
mod clients;
#[cfg(all(target_os = "linux", target_arch = "x86_64", target_env = "gnu"))]
mod director;
#[cfg(all(target_os = "linux", target_arch = "x86_64", target_env = "gnu"))]
mod equal_links;
#[cfg(all(target_os = "linux", target_arch = "x86_64", target_env = "gnu"))]
mod failover;
#[cfg(all(target_os = "linux", target_arch = "x86_64", target_env = "gnu"))]
mod faults;
#[cfg(all(target_os = "linux", target_arch = "x86_64", target_env = "gnu"))]
mod health;
#[cfg(all(target_os = "linux", target_arch = "x86_64", target_env = "gnu"))]
mod interrupted;
#[cfg(all(target_os = "linux", target_arch = "x86_64", target_env = "gnu"))]
mod latent;
#[cfg(all(target_os = "linux", target_arch = "x86_64", target_env = "gnu"))]
mod member;
#[cfg(all(target_os = "linux", target_arch = "x86_64", target_env = "gnu"))]
mod operator;
#[cfg(all(target_os = "linux", target_arch = "x86_64", target_env = "gnu"))]
mod os;
#[cfg(all(target_os = "linux", target_arch = "x86_64", target_env = "gnu"))]
mod planned;
#[cfg(all(target_os = "linux", target_arch = "x86_64", target_env = "gnu"))]
mod safety;
#[cfg(all(target_os = "linux", target_arch = "x86_64", target_env = "gnu"))]
mod scenario;
#[cfg(all(target_os = "linux", target_arch = "x86_64", target_env = "gnu"))]
mod self_repair;
#[cfg(all(target_os = "linux", target_arch = "x86_64", target_env = "gnu"))]
mod tiebreaker;
#[cfg(all(target_os = "linux", target_arch = "x86_64", target_env = "gnu"))]
mod world;

#[cfg(all(target_os = "linux", target_arch = "x86_64", target_env = "gnu"))]
fn main() -> ExitCode {
    batch::main(&std::env::args().skip(1).collect::<Vec<_>>())
}

#[cfg(not(all(target_os = "linux", target_arch = "x86_64", target_env = "gnu")))]
fn main() -> ExitCode {
    eprintln!("the simulator needs Linux with glibc on x86-64");
    ExitCode::FAILURE
}

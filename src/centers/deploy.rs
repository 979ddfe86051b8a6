//! The operator's side of a deployment. Only [`coordinator`] uses the network.
//!
//! | module | contents |
//! |---|---|
//! | [`manifest`] | the manifest format and its validation |
//! | `plan` | RTO and RPO for each failure, as a table or an HTML page |
//! | [`rendered`] | per-machine configuration and systemd units |
//! | [`backup`] | what scheduled backups add to those files |
//! | [`pki`] | the certificates that clients have already |
//! | [`apply`] | the steps that bring machines in line with a manifest |
//! | [`coordinator`] | promotion, failback and switchover |

pub mod apply;
pub mod audit;
pub mod backup;
pub mod coordinator;
pub mod lifetime;
pub mod manifest;
pub mod pki;
#[cfg(feature = "cli")]
pub mod plan;
pub mod rendered;

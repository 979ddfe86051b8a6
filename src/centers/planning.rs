//! Planning and policy for clusters that span several data centers.
//!
//! This code is pure: apart from reading a manifest, it uses no clock, randomness, network or files.
//! Running members call the policy functions, such as [`preference`].
//!
//! | module | contents |
//! |---|---|
//! | [`manifest`] | the manifest format and its validation |
//! | [`plan`] | RTO and RPO for each failure, as a table or an HTML page |
//! | [`deploy`] | per-machine configuration and systemd units |
//! | [`apply`] | the steps that bring machines in line with a manifest |
//! | [`backup`] | what scheduled backups add to those files |
//! | [`durability`] | the members that acknowledge site-durable writes |
//! | `outage` | whether the others could carry on while a member is stopped |
//! | [`pki`] | the certificates that clients have already |
//! | [`preference`] | leader preference |
//! | [`promotion`] | the safety rules of site promotion and fencing |
//! | [`repair`] | the rules by which a member that has lost its data rejoins |
//! | [`switchover`] | the rules by which the primary site changes |
//!
//! A *site* is a city, and a *center* is a data center in a site.

#[cfg(feature = "centers")]
pub mod apply;
#[cfg(feature = "centers")]
pub mod audit;
#[cfg(feature = "centers")]
pub mod backup;
#[cfg(feature = "centers")]
pub mod deploy;
pub mod durability;
#[cfg(feature = "centers")]
pub mod lifetime;
#[cfg(feature = "centers")]
pub mod manifest;
pub(crate) mod outage;
#[cfg(feature = "centers")]
pub mod pki;
#[cfg(feature = "cli")]
pub mod plan;
pub mod preference;
pub mod promotion;
pub mod repair;
pub mod switchover;

//! A cluster over several data centers, as data: one manifest, and all that follows from it.
//!
//! Pure: no clock, randomness, network or files. `tripod center` reads the manifest, writes the files and starts
//! the members; a member asks [`preference`] who should lead.
//!
//! | room | what it holds |
//! |---|---|
//! | [`manifest`] | the file that a person writes: sites, centers, members, round trips; refusals with their line |
//! | [`plan`] | what each failure costs; `plan/faults.rs` the failures, `plan/text.rs` the table, `plan/page.rs` the map to click |
//! | [`deploy`] | what each machine needs: its configuration and its systemd unit |
//! | [`durability`] | how safe a write is before it is answered |
//! | [`preference`] | who should lead, and whether it is time to hand over |
//! | [`demotion`] | the votes of a center that stays lost |
//!
//! A *site* is a city, a *center* one data center in it.

pub mod demotion;
pub mod deploy;
pub mod durability;
pub mod manifest;
pub mod plan;
pub mod preference;

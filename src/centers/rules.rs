//! The decisions of a cluster with several centers. Pure: no clock, randomness, network or files.
//!
//! | module | contents |
//! |---|---|
//! | [`durability`] | the members that acknowledge site-durable writes |
//! | `outage` | whether the others could carry on while a member is stopped |
//! | [`preference`] | leader preference |
//! | [`promotion`] | the safety rules of site promotion and fencing |
//! | [`proof`] | whether the primary site can have acknowledged writes alone |
//! | [`repair`] | the rules by which a member that has lost its data rejoins |
//! | [`switchover`] | the rules by which the primary site changes |
//! | [`tiebreaker`] | when one site goes on without the other |

pub mod durability;
pub(crate) mod outage;
pub mod preference;
pub mod promotion;
pub mod proof;
pub mod repair;
pub mod switchover;
pub mod tiebreaker;

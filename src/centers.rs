//! Clusters that span several data centers. A *site* is a city, and a *center* is a data center in a site.
//!
//! Each module uses only those above it.
//!
//! | module | contents |
//! |---|---|
//! | [`protocol`] | reports, actions and their HTTP client |
//! | [`rules`] | the pure rules of durability, promotion, repair and switchover |
//! | [`status`] | the cluster's health, from the members' reports |
//! | `member` | a member's background tasks |
//! | `deploy` | the manifest, what is rendered from it, and the operator's commands |

#[cfg(feature = "centers")]
pub mod deploy;
pub(crate) mod member;
pub mod protocol;
pub mod rules;
pub mod status;

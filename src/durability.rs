//! Write durability levels, shared by the client API, the configuration and the wire protocols.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// What a caller wants to wait for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum Durability {
    /// A majority of the voters.
    #[default]
    Quorum,
    /// Also a majority of the members outside the home site.
    Site,
    /// He asked for something else. Refused: nobody may believe to have what he has not.
    #[serde(skip)]
    Unknown,
}

/// What becomes of writes for the other site while it does not confirm any.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum WhenSiteLost {
    /// They fail, after the alarm is raised before they change anything.
    #[default]
    Fail,
    /// They wait for as long as their callers do.
    Block,
    /// They are answered as safe as a quorum makes them, and say so.
    FallBack,
}

impl Durability {
    /// Reads `tripod-durability`, a header or metadata.
    #[must_use]
    pub fn parse(value: &[u8]) -> Self {
        if value.eq_ignore_ascii_case(b"quorum") {
            Self::Quorum
        } else if value.eq_ignore_ascii_case(b"site") {
            Self::Site
        } else {
            Self::Unknown
        }
    }
}

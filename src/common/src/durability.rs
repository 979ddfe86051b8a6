//! Write durability levels, shared by the client API, the configuration and the wire protocols.

use serde::{Deserialize, Serialize};
use serde_json::to_value;

/// The replicas that must persist a write before it is acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schemars", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
#[expect(clippy::manual_non_exhaustive, reason = "`Unknown` is a value that requests can carry")]
pub enum Durability {
    /// A majority of the voters.
    #[default]
    Quorum,
    /// A majority of the voters, and a majority of the members outside the primary site.
    Site,
    /// An unrecognized level. The request is rejected instead of silently getting a weaker
    /// guarantee.
    #[serde(skip)]
    #[doc(hidden)]
    Unknown,
}

/// How site-durable writes behave while the remote site is unavailable.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schemars", derive(schemars::JsonSchema))]
#[serde(rename_all = "kebab-case")]
pub enum WhenSiteLost {
    /// Writes fail. Once the alarm is raised, they are rejected before being applied.
    #[default]
    Fail,
    /// Writes block until the caller gives up.
    Block,
    /// Writes succeed with quorum durability, and the response does not confirm site durability.
    FallBack,
}

/// Returns the lines of a member's configuration file that select this behavior.
pub fn settings(default: Durability, when_site_lost: WhenSiteLost) -> Vec<String> {
    let values =
        [("default-durability", to_value(default)), ("when-site-lost", to_value(when_site_lost))];
    values
        .map(|(key, value)| {
            format!("{key}: {}", value.unwrap_or_default().as_str().unwrap_or_default())
        })
        .into()
}

impl Durability {
    /// Parses the `tripod-durability` header or gRPC metadata value.
    #[must_use]
    #[doc(hidden)]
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

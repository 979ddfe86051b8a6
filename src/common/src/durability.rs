//! Write durability levels, shared by the client API, the configuration and the wire protocols.

use serde::{Deserialize, Serialize};
use serde_json::{Value, to_value};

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
    /// The cluster records that it goes on alone, and raises the `ALONE` alarm. Writes then succeed with
    /// quorum durability, and the response does not confirm site durability.
    FallBack,
}

/// What a cluster with several sites promises about writes that name no durability.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Policy {
    /// Their durability.
    pub default: Durability,
    /// What happens to them without the remote site.
    pub when_site_lost: WhenSiteLost,
    /// Whether a tiebreaker decides which site goes on.
    pub has_tiebreaker: bool,
}

impl Policy {
    /// Returns whether the leader lets the cluster go on alone, without an operator.
    #[must_use]
    pub fn falls_back(self) -> bool {
        self.when_site_lost == WhenSiteLost::FallBack
    }
}

/// Returns the settings of a member that select this behavior, with the endpoints of its `tiebreaker`.
pub fn settings(
    default: Durability,
    when_site_lost: WhenSiteLost,
    tiebreaker: &str,
) -> Vec<String> {
    let word =
        |value: serde_json::Result<Value>| value.unwrap_or_default().as_str().map(str::to_owned);
    let values = [
        ("default-durability", word(to_value(default))),
        ("when-site-lost", word(to_value(when_site_lost))),
        ("tiebreaker", Some(tiebreaker.to_owned()).filter(|it| !it.is_empty())),
    ];
    values.into_iter().filter_map(|(key, value)| Some(format!("{key}: {}", value?))).collect()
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

//! The tiebreaker of a manifest, and the durability that follows from the sites.

use std::net::IpAddr;

use schemars::JsonSchema;
use serde::Deserialize;
use tripod_common::durability::{Durability, Policy, WhenSiteLost};

use super::{Manifest, ManifestError, invalid};
use crate::{
    centers::rules::durability::is_spread,
    config::{self, Urls},
};

/// A place in neither site that decides which of them goes on without the other. It stores one small
/// record and no data.
#[derive(Clone, Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
#[non_exhaustive]
pub struct Tiebreaker {
    /// The address of a machine to install it on.
    #[serde(default)]
    pub address: Option<IpAddr>,
    /// Instead, the client URLs of an existing Tripod or etcd.
    #[serde(default)]
    #[schemars(with = "Vec<String>")]
    pub endpoints: Urls,
}

impl Manifest {
    /// Returns the default write durability. Unless the manifest names one, it is `site` wherever a
    /// quorum can be in one of several sites.
    #[must_use]
    pub fn durability(&self) -> Durability {
        match &self.durability {
            Some(named) => named.value,
            None if self.sites().len() < 2 || self.is_spread() => Durability::Quorum,
            None => Durability::Site,
        }
    }

    /// Returns whether a majority of the voters survives the loss of any site, which takes at least three
    /// sites. Every write is then in two of them, and no site needs to be promoted.
    #[must_use]
    pub fn is_spread(&self) -> bool {
        let voters = self.members().filter(|(_, member)| !member.learner);
        is_spread(voters.map(|(center, _)| center.site.as_str()))
    }

    pub(crate) fn policy(&self) -> Policy {
        Policy {
            default: self.durability(),
            when_site_lost: self.when_site_lost,
            has_tiebreaker: self.tiebreaker.is_some(),
        }
    }

    /// Returns how the members reach the tiebreaker.
    pub(crate) fn tiebreaker_settings(&self) -> config::Tiebreaker {
        let Some(Tiebreaker { address, endpoints }) = self.tiebreaker.as_ref().map(|it| &it.value)
        else {
            return config::Tiebreaker::default();
        };
        let scheme = if self.tls { "https" } else { "http" };
        let installed =
            address.map(|it| format!("{scheme}://{}", std::net::SocketAddr::new(it, 2379)));
        let installed = installed.map(|url| url.parse().expect("built from an IP address"));
        config::Tiebreaker {
            endpoints: installed.unwrap_or_else(|| endpoints.clone()),
            ..config::Tiebreaker::default()
        }
    }

    /// Fills in `when_site_lost`. Only a manifest that names a durability, and no tiebreaker, stops its
    /// writes by default.
    pub(super) fn resolve_when_site_lost(&mut self) {
        let is_default = self.durability.is_none() && self.durability() == Durability::Site;
        let falls_back = is_default || self.tiebreaker.is_some();
        let default = if falls_back { WhenSiteLost::FallBack } else { WhenSiteLost::Fail };
        self.when_site_lost = self.named_when_site_lost.unwrap_or(default);
    }

    pub(super) fn validate_tiebreaker(&self) -> Result<(), ManifestError> {
        let Some(tiebreaker) = &self.tiebreaker else { return Ok(()) };
        let Tiebreaker { address, endpoints } = &tiebreaker.value;
        let reason = if address.is_some() != endpoints.is_empty() {
            "set either the address of a machine to install it on, or the endpoints of a Tripod or etcd"
        } else if self.sites().len() != 2 {
            "it decides between exactly two sites: remove it, or correct the sites"
        } else if self.durability() != Durability::Site || !self.policy().falls_back() {
            "it lets one site go on without the other: remove durability and when-site-lost"
        } else {
            return Ok(());
        };
        invalid(tiebreaker.referenced, format!("tiebreaker: {reason}"))
    }
}

//! The tiebreaker of a manifest, and the durability that follows from the sites.

use std::path::{Path, PathBuf};

use schemars::JsonSchema;
use serde::{Deserialize, Deserializer, de::Error as _};
use tripod_common::durability::{Durability, Policy, WhenSiteLost};

use super::{Manifest, ManifestError, Member, Spanned, hosts, invalid};
use crate::{
    centers::{deploy::rendered, rules::durability::is_spread},
    config::{self, ConfigError, Urls},
};

/// The name of the tiebreaker that Tripod installs, and of its subdirectory.
pub const TIEBREAKER: &str = "tiebreaker";

/// A place in neither site that decides which of them goes on without the other. It stores one small
/// record and no data.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
#[non_exhaustive]
pub struct Tiebreaker {
    /// The IP address or host name of a machine to install it on.
    #[serde(rename = "address", deserialize_with = "machine")]
    #[schemars(with = "Option<String>", skip_serializing)]
    pub(super) machine: Option<Member>,
    /// Instead, the client URLs of an existing Tripod or etcd.
    #[serde(deserialize_with = "endpoints")]
    #[schemars(with = "Vec<String>", skip_serializing)]
    pub endpoints: Urls,
    /// The CA certificates that verify `endpoints`. `render` copies this file and the following ones
    /// to the members. Without any certificate file, the members use their own.
    pub ca_file: Option<PathBuf>,
    /// The certificate to present to `endpoints`.
    pub cert_file: Option<PathBuf>,
    /// The key of `cert-file`.
    pub key_file: Option<PathBuf>,
    /// The user to log in as, if `endpoints` have authentication enabled.
    pub user: Option<String>,
    /// A file with that user's password.
    pub password_file: Option<PathBuf>,
}

/// Reads the section. An empty one is invalid, and must not pass for none.
pub(super) fn section<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Spanned<Tiebreaker>>, D::Error> {
    let section = Spanned::<Option<Tiebreaker>>::deserialize(deserializer)?;
    Ok(Some(Spanned::new(section.value.unwrap_or_default(), section.referenced, section.defined)))
}

fn machine<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Member>, D::Error> {
    Ok(Some(hosts::member(TIEBREAKER.to_owned(), &String::deserialize(deserializer)?, false)))
}

fn endpoints<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Urls, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "endpoints must be a list of URLs")]
    enum Written {
        List(Vec<String>),
        Text(String),
    }
    let text = match Written::deserialize(deserializer)? {
        Written::List(urls) => urls.join(","),
        Written::Text(text) => text,
    };
    text.parse().map_err(D::Error::custom)
}

impl Tiebreaker {
    /// Returns each file that may be set, and the name of its copy on a member.
    fn files(&self) -> [(Option<&Path>, &'static str); 4] {
        [
            (self.ca_file.as_deref(), "tiebreaker-ca.pem"),
            (self.cert_file.as_deref(), "tiebreaker.pem"),
            (self.key_file.as_deref(), "tiebreaker-key.pem"),
            (self.password_file.as_deref(), "tiebreaker-password"),
        ]
    }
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

    /// Returns the machine on which Tripod installs the tiebreaker, if it does.
    #[must_use]
    pub fn tiebreaker_machine(&self) -> Option<&Member> {
        self.tiebreaker.as_ref()?.value.machine.as_ref()
    }

    /// Returns whether `name` is that of this machine.
    #[must_use]
    pub fn is_tiebreaker(&self, name: &str) -> bool {
        self.tiebreaker_machine().is_some_and(|machine| machine.name == name)
    }

    /// Returns every machine that Tripod installs: the members in file order, then the tiebreaker.
    pub fn machines(&self) -> impl Iterator<Item = &Member> {
        self.members().map(|(_, member)| member).chain(self.tiebreaker_machine())
    }

    /// Returns the path of each file for an existing tiebreaker, and the name of its copy on a member.
    #[doc(hidden)]
    #[must_use]
    pub fn tiebreaker_files(&self) -> Vec<(&Path, &'static str)> {
        let files = self.tiebreaker.iter().flat_map(|it| it.value.files());
        files.filter_map(|(path, name)| Some((path?, name))).collect()
    }

    /// Returns how the members reach the tiebreaker.
    pub(crate) fn tiebreaker_settings(&self) -> config::Tiebreaker {
        let own = self.tiebreaker.as_ref().map(|it| it.value.clone()).unwrap_or_default();
        let [ca_file, cert_file, key_file, password_file] =
            own.files().map(|(path, name)| path.map(|_| name.into()).unwrap_or_default());
        let endpoints = own.machine.map_or(own.endpoints, |machine| {
            rendered::client_url(self, &machine).parse().expect("built from an IP address")
        });
        let user = own.user.unwrap_or_default();
        config::Tiebreaker { endpoints, ca_file, cert_file, key_file, user, password_file }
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
        let fault = self.fault_of(&tiebreaker.value);
        fault.map_or(Ok(()), |it| invalid(tiebreaker.referenced, format!("tiebreaker: {it}")))
    }

    fn fault_of(&self, tiebreaker: &Tiebreaker) -> Option<String> {
        let (Tiebreaker { machine, endpoints, user, .. }, files) =
            (tiebreaker, self.tiebreaker_files());
        let address = machine.as_ref().map(|it| it.address);
        let shares_machine = |member: &&Member| {
            address == Some(member.address) || endpoints.iter().any(|url| member.is_at(url.host()))
        };
        if let Some(Member { name, .. }) = self.members().map(|it| it.1).find(shares_machine) {
            return Some(format!("that is the machine of member {name}; use one in neither site"));
        }
        let reason = if machine.is_some() != endpoints.is_empty() {
            "set either the address of a machine to install it on, or the endpoints of a Tripod or etcd"
        } else if address.is_some_and(|it| it.is_unspecified() || it.is_multicast()) {
            "its address is not a unicast address; write that of its machine"
        } else if machine.is_some() && (user.is_some() || !files.is_empty()) {
            "Tripod issues the certificates of one that it installs; remove all keys but address"
        } else if self.members().any(|(_, member)| self.is_tiebreaker(&member.name)) {
            "the name tiebreaker is reserved for its subdirectory; give that member another name"
        } else if files.iter().any(|(path, _)| path.is_relative()) {
            "the files need absolute paths"
        } else if self.sites().len() != 2 {
            "it decides between exactly two sites; remove it, or correct the sites"
        } else if self.durability() != Durability::Site || !self.policy().falls_back() {
            "it lets one site go on without the other; remove durability and when-site-lost"
        } else {
            // Other faults are reported with their own lines.
            let mut config = self.config().ok()?;
            config.complete();
            let Err(ConfigError::Tiebreaker(reason)) = config.validate() else { return None };
            reason
        };
        Some(reason.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::{super::tests::EXAMPLE, *};

    #[test]
    fn rejects_invalid_tiebreaker_with_line_number() {
        let error = Manifest::parse(&format!("{EXAMPLE}tiebreaker:\n")).unwrap_err();
        assert!(error.message.contains("set either"), "{error}");
        let existing = "endpoints: ['https://t:2379']";
        for (keys, extra, want) in [
            ("", "", "set either"),
            (&format!("address: 10.81.4.1, {existing}"), "", "set either"),
            ("address: 10.81.3.2", "", "the machine of member r2"),
            ("endpoints: ['http://10.81.1.1:9']", "", "the machine of member p1"),
            ("address: 0.0.0.0", "", "not a unicast"),
            ("address: 'a;b'", "", "invalid address"),
            ("address: 10.81.4.1, user: u", "", "remove all keys but address"),
            ("address: 10.81.4.1", "cluster-version-max: 6", "cluster version 7"),
            ("address: 10.81.4.1", "durability: quorum", "remove durability"),
            ("address: 10.81.4.1", "when-site-lost: block", "remove durability"),
            ("address: 10.81.4.1", "pki: {default-role: member}", "a default role other"),
            ("endpoints: ['unix://t:1']", "", "Unix socket"),
            ("endpoints: ['t']", "", "URL"),
            (&format!("{existing}, ca-file: ca.pem"), "", "absolute paths"),
            (&format!("{existing}, cert-file: /c"), "", "both cert-file and key-file"),
            (&format!("{existing}, user: u"), "", "both user and password-file"),
        ] {
            let error = Manifest::parse(&format!("{EXAMPLE}tiebreaker: {{{keys}}}\n{extra}"));
            let error = error.unwrap_err();
            assert!(error.message.contains(want), "{keys} {extra}: {error}");
            assert_eq!(error.line, EXAMPLE.lines().count() as u64 + 1, "{error}");
        }
        let named = EXAMPLE.replace("name: r3", "name: tiebreaker");
        assert!(!Manifest::parse(&named).unwrap().is_tiebreaker(TIEBREAKER));
        let error = Manifest::parse(&(named + "tiebreaker: {address: 10.81.4.1}")).unwrap_err();
        assert!(error.message.contains("reserved"), "{error}");
    }

    #[test]
    fn copies_keep_the_address_of_a_host_name() {
        let text = format!("{EXAMPLE}tiebreaker: {{address: vm.example.com}}\n");
        let (_, text) = Manifest::load(&text, &|_| Ok(vec![[10, 0, 0, 9].into()])).unwrap();
        let endpoints = Manifest::parse(&text).unwrap().tiebreaker_settings().endpoints;
        assert_eq!(endpoints.to_string(), "https://10.0.0.9:2379");
    }

    #[test]
    fn three_sites_need_no_remote_majority() {
        let text = include_str!("../../../../examples/three-center/three-sites.yaml");
        let manifest = Manifest::parse(&format!("{text}durability: site")).unwrap();
        assert!(manifest.is_spread() && !manifest.requires_remote_quorum());
    }
}

//! Settings of the tiebreaker, which decides which of two sites goes on without the other.

use std::{collections::BTreeSet, path::PathBuf};

use serde::{Deserialize, Serialize};
use tripod_common::{
    durability::{self, Durability, Policy, WhenSiteLost},
    role::ClientRole,
};
use tripod_storage::command::Command;

use super::{Config, Urls};

/// How a member reaches the tiebreaker: any Tripod or etcd in neither site. There is none unless
/// `endpoints` is set. Give every member the same settings.
///
/// If none of the three certificate files is set, those of the member's client port are used.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Tiebreaker {
    /// Its client URLs.
    pub endpoints: Urls,
    /// The CA certificates that verify it.
    pub ca_file: PathBuf,
    /// The certificate to present to it.
    pub cert_file: PathBuf,
    /// The private key for `cert_file`.
    pub key_file: PathBuf,
    /// The user to log in as, if it has authentication enabled.
    pub user: String,
    /// A file with that user's password.
    pub password_file: PathBuf,
}

impl Tiebreaker {
    /// Checks the settings that do not depend on the cluster.
    pub(crate) fn validate(&self) -> Result<(), &'static str> {
        let is_set = |path: &PathBuf| !path.as_os_str().is_empty();
        if self.endpoints.is_empty() && *self != Self::default() {
            Err("it has no endpoints; set them, or remove its other settings")
        } else if self.endpoints.iter().any(|url| url.scheme().is_unix()) {
            Err("a Unix socket is not in a third place; use http or https endpoints")
        } else if is_set(&self.cert_file) != is_set(&self.key_file) {
            Err("set both cert-file and key-file, or neither")
        } else if self.user.is_empty() == is_set(&self.password_file) {
            Err("set both user and password-file, or neither")
        } else {
            Ok(())
        }
    }
}

impl Config {
    /// Returns what this member promises about writes that name no durability.
    pub(crate) fn policy(&self) -> Policy {
        Policy {
            default: self.default_durability,
            when_site_lost: self.when_site_lost,
            has_tiebreaker: !self.tiebreaker.endpoints.is_empty(),
        }
    }

    /// Returns the settings behind [`Config::policy`], which all members must share.
    pub(crate) fn durability_settings(&self) -> Vec<String> {
        let tiebreaker = self.tiebreaker.endpoints.to_string();
        durability::settings(self.default_durability, self.when_site_lost, &tiebreaker)
    }

    pub(super) fn validate_tiebreaker(&self) -> Result<(), &'static str> {
        self.tiebreaker.validate()?;
        let sites: BTreeSet<_> = self.center_members.iter().map(|it| &it.site).collect();
        let is_member =
            |url: &super::Url| self.center_members.iter().any(|member| member.client_url == *url);
        // The remote members promote their site with their own certificates.
        let knows_members =
            self.client_cert_roles && self.client_cert_default_role != Some(ClientRole::Member);
        if self.tiebreaker.endpoints.is_empty() {
            Ok(())
        } else if !cfg!(feature = "centers") {
            Err("this build cannot promote a site; enable the Cargo feature 'centers'")
        } else if sites.len() != 2 {
            Err("it decides between two sites; list exactly two in center-members")
        } else if self.tiebreaker.endpoints.iter().any(is_member) {
            Err("an endpoint is a member of this cluster; use a server in neither site")
        } else if (self.default_durability, self.when_site_lost)
            != (Durability::Site, WhenSiteLost::FallBack)
        {
            Err("it needs default-durability site and when-site-lost fall-back")
        } else if self.format_version_max < Command::Alone(true).min_cluster_version() {
            Err("it needs cluster version 7; raise or remove cluster-version-max")
        } else if self.client_transport_security.has_certificate() && !knows_members {
            Err("with TLS, it needs client-cert-roles, and a default role other than member")
        } else {
            Ok(())
        }
    }
}

#[cfg(all(test, feature = "centers"))]
mod tests {
    use crate::config::flags::{Parsed, parse_with_host};

    const FLAGS: &str = "--name=p --site=east --center=a --leader-preference=a,b \
        --center-members=p=east/a@http://127.0.0.1:1,r=west/b@http://127.0.0.1:2 \
        --default-durability=site --when-site-lost=fall-back \
        --tiebreaker-endpoints=http://127.0.0.1:3 --tiebreaker-ca-file=ca \
        --tiebreaker-cert-file=cert --tiebreaker-key-file=key \
        --tiebreaker-user=city --tiebreaker-password-file=password";

    fn parse(flags: &str) -> Result<super::Tiebreaker, String> {
        let args: Vec<String> = flags.split_whitespace().map(str::to_owned).collect();
        match parse_with_host(&args, std::iter::empty::<(String, String)>(), || None) {
            Ok(Parsed::Run(config, _)) => Ok(config.tiebreaker.clone()),
            Ok(other) => Err(format!("{other:?}")),
            Err(error) => Err(error.to_string()),
        }
    }

    #[test]
    fn each_flag_sets_its_field() {
        let want = super::Tiebreaker {
            endpoints: "http://127.0.0.1:3".parse().unwrap(),
            ca_file: "ca".into(),
            cert_file: "cert".into(),
            key_file: "key".into(),
            user: "city".into(),
            password_file: "password".into(),
        };
        assert_eq!(parse(FLAGS), Ok(want));
    }

    #[test]
    fn rejects_settings_that_cannot_work() {
        for (old, new, want) in [
            ("--tiebreaker-endpoints=http://127.0.0.1:3", "", "it has no endpoints"),
            ("http://127.0.0.1:3", "unix://socket:3", "a Unix socket is not in a third place"),
            ("127.0.0.1:3", "127.0.0.1:2", "an endpoint is a member of this cluster"),
            ("--tiebreaker-cert-file=cert", "", "set both cert-file and key-file"),
            ("--tiebreaker-key-file=key", "", "set both cert-file and key-file"),
            ("--tiebreaker-user=city", "", "set both user and password-file"),
            ("--tiebreaker-password-file=password", "", "set both user and password-file"),
            ("r=west", "r=east", "it decides between two sites"),
            ("r=west", "n=north/c@http://127.0.0.1:4,r=west", "it decides between two sites"),
            ("durability=site", "durability=quorum", "it needs default-durability site"),
            ("fall-back", "block", "it needs default-durability site and when-site-lost fall-back"),
            ("--name=p", "--name=p --cluster-version-max=6", "it needs cluster version 7"),
            ("--name=p", "--name=p --cert-file=c --key-file=k", "with TLS, it needs client-cert"),
        ] {
            let error = parse(&FLAGS.replace(old, new)).unwrap_err();
            assert!(error.contains(&format!("tiebreaker: {want}")), "{old} to {new}: {error}");
        }
    }
}

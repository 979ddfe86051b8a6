//! The manifest's `pki` section: certificates that clients have or trust already.
//!
//! Members and operators still authenticate with certificates of the deployment's own CA.

use std::path::PathBuf;

use schemars::JsonSchema;
use serde::Deserialize;
use tripod_common::role::ClientRole;

use crate::config::input;

/// The certificate that a member presents to clients, if it is not its own.
pub const SERVER_CERT_FILE: &str = "server.pem";
/// Its key.
pub const SERVER_KEY_FILE: &str = "server-key.pem";

/// An existing public key infrastructure. The files are on the machine that runs `apply` or `render`.
#[derive(Clone, Debug, Default, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Pki {
    /// Your CAs. Members accept the clients that these have signed.
    pub ca_file: Option<PathBuf>,
    /// The key of the first CA in `ca-file`, which then signs the certificates that members present
    /// to clients. It is not copied.
    pub ca_key_file: Option<PathBuf>,
    /// Instead, a certificate of one of those CAs for members to present. `{member}` in this path
    /// and in `key-file` stands for a member's name.
    pub cert_file: Option<PathBuf>,
    /// The key of `cert-file`.
    pub key_file: Option<PathBuf>,
    /// Further host names and addresses under which clients reach the members, such as a load
    /// balancer's.
    pub names: Vec<String>,
    /// The role of a client whose certificate names none.
    #[serde(deserialize_with = "input::word")]
    pub default_role: Option<ClientRole>,
}

impl Pki {
    /// Returns whether members present another certificate to clients than to each other.
    #[must_use]
    pub fn has_server_certificate(&self) -> bool {
        self.ca_key_file.is_some() || self.cert_file.is_some()
    }

    pub(super) fn validate(&self) -> Result<(), String> {
        let Self { ca_file, ca_key_file, cert_file, key_file, names, .. } = self;
        let is_host = |name: &&String| {
            rustls::pki_types::ServerName::try_from(name.strip_prefix("*.").unwrap_or(name)).is_ok()
        };
        if let Some(name) = names.iter().find(|name| !is_host(name)) {
            return Err(format!(
                "{name:?} is no host name or address; leave out a scheme and a port"
            ));
        }
        let problems = [
            (cert_file.is_some() != key_file.is_some(), "set both cert-file and key-file"),
            (cert_file.is_some() && ca_key_file.is_some(), "set either ca-key-file or cert-file"),
            (self.has_server_certificate() && ca_file.is_none(), "set ca-file too"),
            (
                [ca_file, ca_key_file, cert_file, key_file]
                    .into_iter()
                    .flatten()
                    .any(|it| it.is_relative()),
                "the files need absolute paths",
            ),
        ];
        problems
            .into_iter()
            .find(|(is_found, _)| *is_found)
            .map_or(Ok(()), |(_, problem)| Err(problem.to_owned()))
    }
}

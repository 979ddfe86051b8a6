//! The certificates that keep other local users out of the development cluster.
//!
//! Members require them of each other, since the Raft log holds the Kubernetes CA and Secrets. The
//! client port requires one for those keys, and for changes of members and users. All members run
//! in one process, so each start issues new certificates and discards the key of their CA.

use std::{
    fs,
    path::{Path, PathBuf},
};

use tripod::config::TlsFiles;
use tripod_net::tls::{BACKDATE_S, CertificateAuthority, Subject};

/// Longer than the process runs.
const LIFETIME_S: i64 = 10 * 365 * 24 * 3600;
const CA: &str = "ca";
const MEMBER: &str = "member";
/// The client certificate. Its name is also its user once authentication is enabled.
const ROOT: &str = "root";

/// The private directory of the certificates.
pub(crate) struct Certificates(PathBuf);

impl Certificates {
    pub(crate) fn new(data_dir: &Path) -> Self {
        Self(data_dir.join("dev-certs"))
    }

    fn path(&self, name: &str, extension: &str) -> PathBuf {
        self.0.join(name).with_extension(extension)
    }

    /// Creates or replaces all files.
    pub(super) fn issue(&self) -> anyhow::Result<()> {
        super::make_private(&self.0)?;
        let now = jiff::Timestamp::now().as_second();
        let subject = |name: &str, hosts: &[&str]| Subject {
            common_name: name.to_owned(),
            hosts: hosts.iter().map(|host| (*host).to_owned()).collect(),
            server_auth: !hosts.is_empty(),
            client_auth: true,
            not_before: now - BACKDATE_S,
            not_after: now + LIFETIME_S,
            ..Subject::default()
        };
        let ca = CertificateAuthority::new(&subject("tripod-dev", &[]))?;
        fs::write(self.path(CA, "crt"), &ca.key_pair().cert_pem)?;
        for (name, hosts) in [(MEMBER, &["127.0.0.1", "localhost"][..]), (ROOT, &[])] {
            let issued = ca.issue(&subject(name, hosts))?;
            issued.replace(&self.path(name, "crt"), &self.path(name, "key"))?;
        }
        Ok(())
    }

    /// Returns the CA, certificate and key of the cluster's owner, if this user can see them.
    pub(crate) fn owner_files(&self) -> Option<[PathBuf; 3]> {
        let files = [self.path(CA, "crt"), self.path(ROOT, "crt"), self.path(ROOT, "key")];
        files.iter().all(|file| file.is_file()).then_some(files)
    }

    /// Returns the settings of a member's peer port and client port.
    pub(super) fn member_files(&self) -> TlsFiles {
        TlsFiles {
            cert_file: self.path(MEMBER, "crt"),
            key_file: self.path(MEMBER, "key"),
            trusted_ca_file: self.path(CA, "crt"),
            client_cert_auth: true,
            ..TlsFiles::default()
        }
    }
}

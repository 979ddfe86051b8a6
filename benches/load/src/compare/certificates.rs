//! Certificates for TLS comparisons, generated once and shared by both sides and the load
//! generator.

use std::{
    path::{Path, PathBuf},
    time::{SystemTime, UNIX_EPOCH},
};

use tripod_net::tls::{CertificateAuthority, Error, Subject};

use super::super::plan::{TlsConnectors, TlsFiles};

/// Certificates are valid for this long before and after the current time.
const VALIDITY_SECS: i64 = 7 * 24 * 3600;

/// A CA and one certificate shared by members and clients. The files are removed on drop.
#[derive(Debug)]
pub(crate) struct Certificates {
    dir: temp_dir::Dir,
    /// TLS connectors for the load generator.
    pub(super) connectors: TlsConnectors,
}

impl Certificates {
    /// Generates the certificates in a new directory under `parent`.
    pub(super) fn generate(parent: &Path) -> Result<Self, Error> {
        let dir = temp_dir::Dir::create(parent.join(format!("tls-{}", std::process::id())))?;
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
        let now = i64::try_from(now).unwrap_or(i64::MAX / 2);
        let subject = Subject {
            common_name: "bench".to_owned(),
            organization: String::new(),
            hosts: vec!["127.0.0.1".to_owned(), "localhost".to_owned()],
            server_auth: true,
            client_auth: true,
            not_before: now - VALIDITY_SECS,
            not_after: now + VALIDITY_SECS,
        };
        let issuer = CertificateAuthority::new(&subject)?;
        let [ca, ca_key, cert, key] =
            ["ca.pem", "ca-key.pem", "cert.pem", "key.pem"].map(|name| dir.path().join(name));
        issuer.key_pair().write(&ca, &ca_key)?;
        issuer.issue(&subject)?.write(&cert, &key)?;
        let files = TlsFiles { cacert: ca, cert, key, skip_verify: false };
        let connectors = TlsConnectors::new(&files)?;
        Ok(Self { dir, connectors })
    }

    /// Returns the etcd flags that enable client and peer TLS.
    pub(super) fn flags(&self) -> Vec<String> {
        let file = |name: &str| self.dir.path().join(name).display().to_string();
        ["", "peer-"]
            .into_iter()
            .flat_map(|prefix| {
                [
                    format!("--{prefix}cert-file={}", file("cert.pem")),
                    format!("--{prefix}key-file={}", file("key.pem")),
                    format!("--{prefix}trusted-ca-file={}", file("ca.pem")),
                    format!("--{prefix}client-cert-auth"),
                ]
            })
            .collect()
    }
}

/// A directory that is removed on drop.
mod temp_dir {
    use super::{Error, Path, PathBuf};

    #[derive(Debug)]
    pub(super) struct Dir(PathBuf);

    impl Dir {
        pub(super) fn create(path: PathBuf) -> Result<Self, Error> {
            // A run that was killed may have left one behind.
            let _ = std::fs::remove_dir_all(&path);
            match std::fs::create_dir_all(&path) {
                Ok(()) => Ok(Self(path)),
                Err(source) => Err(Error::Io { action: "create", path, source }),
            }
        }

        pub(super) fn path(&self) -> &Path {
            &self.0
        }
    }

    impl Drop for Dir {
        fn drop(&mut self) {
            let _ = std::fs::remove_dir_all(&self.0);
        }
    }
}

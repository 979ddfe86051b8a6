//! The certificates that a member uses, for its status report and its metrics.
//!
//! The inventory shows what is loaded, not what is on disk. The two differ after a failed reload.

use std::{
    collections::BTreeMap,
    path::Path,
    sync::{Arc, Weak},
};

use parking_lot::Mutex;
use ring::digest;
use rustls::pki_types::{CertificateDer, pem::PemObject as _};
use serde::{Deserialize, Serialize};
use x509_parser::{certificate::X509Certificate, prelude::FromDer as _};

use super::{Endpoint, Settings, crl::RevokedSerials, self_signed::renewal_time};

/// One certificate or CRL in use.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct CertificateStatus {
    /// What it is used for, such as `peer-serving`, `client-ca` or `client-crl`.
    pub name: String,
    /// The subject. For a CRL, the path of the file.
    pub subject: String,
    /// The issuer's subject. Empty for a CRL.
    pub issuer: String,
    /// SHA-256 of the DER encoding, in lowercase hexadecimal. Empty for a CRL.
    pub fingerprint: String,
    /// Whether it is a CA certificate.
    pub is_ca: bool,
    /// The expiry, or a CRL's next update, in Unix seconds.
    pub not_after: i64,
    /// When the member will renew it, in Unix seconds, or `None` if that is up to the operator.
    pub renew_at: Option<i64>,
    /// The command that replaces it, if its owner knows one.
    pub command: String,
}

impl CertificateStatus {
    /// Describes each certificate of a PEM bundle. Skips malformed ones.
    #[must_use]
    pub fn from_pem(name: &str, pem: &str) -> Vec<Self> {
        let pem = tripod_common::text::pem(pem.as_bytes());
        let certificates = CertificateDer::pem_slice_iter(pem.as_bytes()).map_while(Result::ok);
        certificates.filter_map(|der| Self::from_der(name, &der)).collect()
    }

    fn from_der(name: &str, der: &[u8]) -> Option<Self> {
        let (_, certificate) = X509Certificate::from_der(der).ok()?;
        let digest = digest::digest(&digest::SHA256, der);
        Some(Self {
            name: name.to_owned(),
            subject: certificate.subject().to_string(),
            issuer: certificate.issuer().to_string(),
            fingerprint: digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect(),
            is_ca: certificate.is_ca(),
            not_after: certificate.validity().not_after.timestamp(),
            ..Self::default()
        })
    }

    /// Returns whether this is a certificate that its holder presents, rather than a CA or a CRL.
    #[must_use]
    pub fn is_leaf(&self) -> bool {
        !self.is_ca && !self.fingerprint.is_empty() && !self.name.ends_with("-ca")
    }

    /// Returns whether this belongs to the store's client or peer port.
    #[must_use]
    pub fn is_store(&self) -> bool {
        self.name.starts_with("client-") || self.name.starts_with("peer-")
    }

    /// Returns enough of the fingerprint to tell certificates apart in a message.
    #[must_use]
    pub fn short_fingerprint(&self) -> &str {
        self.fingerprint.get(..16).unwrap_or(&self.fingerprint)
    }
}

/// The TLS state of a member, or of one of its parts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct CertificateReport {
    /// Everything that can expire.
    pub certificates: Vec<CertificateStatus>,
    /// The fingerprints of the CAs that all of the store's listeners and connectors trust.
    pub trusted_cas: Vec<String>,
    /// Why changed files are not in use.
    pub certificate_errors: Vec<String>,
}

impl CertificateReport {
    /// Describes a loaded configuration. `usage` names `chain`, and is `serving` or `outgoing`.
    pub(super) fn describe(
        settings: &Settings,
        usage: &str,
        chain: &[CertificateDer<'_>],
        trusted: &[CertificateDer<'_>],
        revoked: Option<&RevokedSerials>,
    ) -> Self {
        let name = |usage: &str| match settings.endpoint {
            Endpoint::Client => format!("client-{usage}"),
            Endpoint::Peer => format!("peer-{usage}"),
        };
        let describe = |usage: &str, list: &[CertificateDer<'_>]| -> Vec<CertificateStatus> {
            list.iter().filter_map(|der| CertificateStatus::from_der(&name(usage), der)).collect()
        };
        let (mut certificates, cas) = (describe(usage, chain), describe("ca", trusted));
        let is_generated = usage == "serving" || settings.client_cert_file == Path::new("");
        if let Some(lifetime_s) = settings.renewal_lifetime_s.filter(|_| is_generated)
            && let Some((status, der)) = certificates.first_mut().zip(chain.first())
        {
            status.renew_at = renewal_time(der, lifetime_s);
        }
        let trusted_cas = cas.iter().map(|ca| ca.fingerprint.clone()).collect();
        certificates.extend(cas);
        certificates.extend(revoked.and_then(|revoked| revoked.next_update).map(|not_after| {
            let subject = settings.crl_file.display().to_string();
            CertificateStatus { name: name("crl"), subject, not_after, ..Default::default() }
        }));
        Self { certificates, trusted_cas, certificate_errors: Vec::new() }
    }
}

/// Something that loads certificates or keys from files.
pub trait CertificateSource: Send + Sync {
    /// Returns what is in use now.
    fn report(&self) -> CertificateReport;
}

/// The registry of a member's certificates. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Inventory(Arc<Mutex<Entries>>);

#[derive(Debug, Default)]
struct Entries {
    tracked: Vec<Weak<dyn CertificateSource>>,
    listed: BTreeMap<&'static str, Vec<CertificateStatus>>,
    rotations: BTreeMap<&'static str, bool>,
}

impl Inventory {
    /// Replaces the certificates that `source` has listed before.
    pub fn set(&self, source: &'static str, list: Vec<CertificateStatus>) {
        self.0.lock().listed.insert(source, list);
    }

    /// Records whether the rotation of a Kubernetes key is unfinished.
    pub fn set_rotating(&self, key: &'static str, is_rotating: bool) {
        self.0.lock().rotations.insert(key, is_rotating);
    }

    /// Returns what [`Self::set_rotating`] has recorded.
    #[must_use]
    pub fn rotations(&self) -> BTreeMap<&'static str, bool> {
        self.0.lock().rotations.clone()
    }

    /// Includes `source` in every report until it is dropped, and returns it.
    pub fn track<T: CertificateSource + 'static>(&self, source: Arc<T>) -> Arc<T> {
        let weak: Weak<T> = Arc::downgrade(&source);
        let mut entries = self.0.lock();
        entries.tracked.retain(|source| source.strong_count() > 0);
        entries.tracked.push(weak);
        source
    }

    /// Returns everything in use, without duplicates. Checks for changed files first.
    #[must_use]
    pub fn report(&self) -> CertificateReport {
        let (tracked, listed) = {
            let entries = self.0.lock();
            (entries.tracked.clone(), entries.listed.values().flatten().cloned().collect())
        };
        let parts = tracked.iter().filter_map(Weak::upgrade).map(|source| source.report());
        merge(parts, listed)
    }
}

fn merge(
    parts: impl Iterator<Item = CertificateReport>,
    mut certificates: Vec<CertificateStatus>,
) -> CertificateReport {
    let (mut trusted, mut certificate_errors) = (None::<Vec<String>>, Vec::new());
    for part in parts {
        if !part.trusted_cas.is_empty() {
            let common = trusted.get_or_insert_with(|| part.trusted_cas.clone());
            common.retain(|fingerprint| part.trusted_cas.contains(fingerprint));
        }
        certificates.extend(part.certificates);
        certificate_errors.extend(part.certificate_errors);
    }
    certificates.sort_by(|a, b| (&a.name, &a.fingerprint).cmp(&(&b.name, &b.fingerprint)));
    certificates.dedup_by(|a, b| (&a.name, &a.fingerprint) == (&b.name, &b.fingerprint));
    certificate_errors.sort();
    certificate_errors.dedup();
    CertificateReport { certificates, trusted_cas: trusted.unwrap_or_default(), certificate_errors }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ca_is_trusted_only_once_every_part_has_loaded_it() {
        let part = |cas: &[&str]| CertificateReport {
            trusted_cas: cas.iter().map(|ca| (*ca).to_owned()).collect(),
            ..CertificateReport::default()
        };
        let parts = [part(&["old", "new"]), part(&[]), part(&["old"])];
        assert_eq!(merge(parts.into_iter(), Vec::new()).trusted_cas, ["old"]);
    }
}

//! Certificate revocation lists.
//!
//! As in etcd, certificates are revoked by serial number regardless of the CRL's issuer. This fails
//! safe: if two CAs issue the same serial number, both certificates are rejected.

use std::{
    collections::{BTreeSet, HashSet},
    path::Path,
};

use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, pem::PemObject as _};
use x509_parser::{
    certificate::X509Certificate, prelude::FromDer as _, revocation_list::CertificateRevocationList,
};

use super::{Error, Files};

/// The serial numbers listed in a CRL file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct RevokedSerials {
    serials: HashSet<Vec<u8>>,
    /// The earliest `nextUpdate` of the CRLs, in Unix seconds.
    pub(super) next_update: Option<i64>,
}

impl RevokedSerials {
    /// Reads a file with any number of PEM CRLs or a single DER CRL.
    pub(super) fn read(files: &Files, path: &Path) -> Result<Self, Error> {
        Self::parse(&files.read(path)?).ok_or_else(|| Error::File {
            path: path.to_owned(),
            reason: "no valid CRL found".to_owned(),
        })
    }

    /// Parses all CRLs in `bytes`. Returns `None` if there are none or one is malformed.
    pub(super) fn parse(bytes: &[u8]) -> Option<Self> {
        let mut lists = CertificateRevocationListDer::pem_slice_iter(
            tripod_common::text::pem(bytes).as_bytes(),
        )
        .collect::<Result<Vec<_>, _>>()
        .ok()?;
        if lists.is_empty() {
            lists.push(bytes.to_vec().into());
        }
        let mut revoked = Self::default();
        for list in &lists {
            let (rest, list) = CertificateRevocationList::from_der(list).ok()?;
            if !rest.is_empty() {
                return None;
            }
            for entry in list.iter_revoked_certificates() {
                revoked.serials.insert(normalize_serial(entry.raw_serial()));
            }
            let next = list.next_update().map(|time| time.timestamp());
            revoked.next_update = match (revoked.next_update, next) {
                (Some(a), Some(b)) => Some(a.min(b)),
                (a, b) => a.or(b),
            };
        }
        Some(revoked)
    }

    /// Returns whether a certificate is revoked. An unparsable certificate counts as revoked.
    pub(super) fn contains(&self, certificate: &CertificateDer<'_>) -> bool {
        if self.serials.is_empty() {
            return false;
        }
        X509Certificate::from_der(certificate).map_or(true, |(_, parsed)| {
            self.serials.contains(&normalize_serial(parsed.raw_serial()))
        })
    }
}

/// Returns the serial numbers revoked by a CRL file, in hexadecimal without leading zero bytes.
///
/// # Errors
/// Returns [`Error::Io`] if the file is unreadable, and [`Error::File`] if it has no CRL or a
/// malformed one.
pub fn revoked_serials(path: &Path) -> Result<BTreeSet<String>, Error> {
    let hex = |serial: &Vec<u8>| serial.iter().map(|byte| format!("{byte:02x}")).collect();
    Ok(RevokedSerials::read(&Files::DISK, path)?.serials.iter().map(hex).collect())
}

/// Strips the leading zero bytes that DER adds to keep a serial number positive.
fn normalize_serial(serial: &[u8]) -> Vec<u8> {
    let first = serial.iter().position(|byte| *byte != 0).unwrap_or(serial.len());
    serial.get(first..).unwrap_or_default().to_vec()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejects_malformed_crl() {
        for bytes in [&b""[..], b"x", b"-----BEGIN X509 CRL-----\nAAAA\n-----END X509 CRL-----\n"] {
            assert_eq!(RevokedSerials::parse(bytes), None, "{bytes:?}");
        }
    }

    #[test]
    fn serial_numbers_compare_without_leading_zeros() {
        assert_eq!(normalize_serial(&[0, 0, 5, 0]), [5, 0]);
        assert_eq!(normalize_serial(&[0]), [0_u8; 0]);
    }
}

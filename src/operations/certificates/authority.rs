//! A CA directory, which holds two CAs during a rotation.
//!
//! Invariant: while the rotation file exists, it alone determines the signing CA and the trust
//! bundle. Each step replaces it atomically and then derives all other files from it, so an
//! interrupted step can be repeated.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};
use tripod_common::fs::replace_file;
use tripod_net::tls::{CertInfo, CertKeyPair, CertificateAuthority};
use x509_parser::pem::Pem;

use super::{
    error::{Error, Result},
    step::Step,
};
use crate::centers::{deploy::rendered::CA_FILE, status::EXPIRY_WARNING_S};

/// The key of the signing CA.
pub const CA_KEY_FILE: &str = "ca-key.pem";
/// The state of a rotation, including the keys of both CAs.
const ROTATION_FILE: &str = "ca-rotation.json";

/// The CAs of a manifest's `pki`, which are trusted too.
const OTHERS_FILE: &str = "other-cas.pem";

/// A CA in PEM form. It has no `Debug`, to keep the key out of logs.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct StoredCa {
    pub(super) certificate: String,
    key: String,
}

impl StoredCa {
    pub(super) fn new(ca: &CertificateAuthority) -> Self {
        let CertKeyPair { cert_pem, key_pem } = ca.key_pair();
        Self { certificate: format!("{}\n", cert_pem.trim_end()), key: key_pem.clone() }
    }
}

/// The contents of [`ROTATION_FILE`].
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Rotation {
    /// The last step that was started.
    pub(super) step: Step,
    pub(super) old: StoredCa,
    pub(super) new: StoredCa,
}

/// The CA that signs, and the CAs to trust.
pub struct Authority {
    dir: PathBuf,
    pub signer: CertificateAuthority,
    /// The PEM trust bundle, starting with the signer.
    pub(super) bundle: String,
    /// The contents of [`OTHERS_FILE`].
    others: String,
    pub(super) rotation: Option<Rotation>,
}

impl Authority {
    /// Loads the CA in `dir`.
    pub fn load(dir: &Path) -> Result<Self> {
        let path = dir.join(ROTATION_FILE);
        match fs::read(&path) {
            Ok(bytes) => Self::during(
                dir,
                serde_json::from_slice(&bytes).map_err(Error::file("read", &path))?,
            ),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                let signer =
                    CertificateAuthority::read(&dir.join(CA_FILE), &dir.join(CA_KEY_FILE))?;
                let bundle = signer.key_pair().cert_pem.clone();
                Ok(Self {
                    dir: dir.to_owned(),
                    signer,
                    bundle,
                    others: read_others(dir)?,
                    rotation: None,
                })
            }
            Err(error) => Err(Error::file("read", &path)(error)),
        }
    }

    fn during(dir: &Path, rotation: Rotation) -> Result<Self> {
        let (signer, other) = match rotation.step {
            Step::Trust => (&rotation.old, rotation.new.certificate.as_str()),
            Step::Issue => (&rotation.new, rotation.old.certificate.as_str()),
            Step::Retire | Step::Finish => (&rotation.new, ""),
        };
        let bundle = format!("{}{other}", signer.certificate);
        let pair =
            CertKeyPair { cert_pem: signer.certificate.clone(), key_pem: signer.key.clone() };
        let signer = CertificateAuthority::from_pair(pair)?;
        Ok(Self {
            dir: dir.to_owned(),
            signer,
            bundle,
            others: read_others(dir)?,
            rotation: Some(rotation),
        })
    }

    /// Replaces the other CAs that its members and clients trust.
    pub fn also_trusting(self, others: String) -> Result<Self> {
        if others != self.others {
            replace_file(&self.dir.join(OTHERS_FILE), others.as_bytes(), 0o644)?;
        }
        Ok(Self { others, ..self })
    }

    /// Returns all CAs that its members and clients trust.
    pub fn trust_bundle(&self) -> String {
        let divider = if self.others.is_empty() { "" } else { tripod_net::tls::CLIENTS_ONLY };
        [&self.bundle, divider, &self.others].concat()
    }

    /// Commits a step of the rotation.
    pub(super) fn advance(&mut self, rotation: Rotation) -> Result<()> {
        let bytes = serde_json::to_vec_pretty(&rotation)?;
        let next = Self::during(&self.dir, rotation)?;
        replace_file(&self.dir.join(ROTATION_FILE), &bytes, 0o600)?;
        *self = next;
        Ok(())
    }

    /// Writes the bundle and the signer's key to the CA directory.
    pub(super) fn write(&self) -> Result<()> {
        let pair = CertKeyPair { cert_pem: self.bundle.clone(), ..self.signer.key_pair().clone() };
        Ok(pair.replace(&self.dir.join(CA_FILE), &self.dir.join(CA_KEY_FILE))?)
    }

    /// Ends the rotation, which deletes the old CA's key. [`Self::write`] must have succeeded.
    pub(super) fn finish(&self) -> Result<()> {
        let path = self.dir.join(ROTATION_FILE);
        fs::remove_file(&path)
            .and_then(|()| fs::File::open(&self.dir)?.sync_all())
            .map_err(Error::file("remove", &path))
    }

    /// Returns whether the signing CA has issued the certificate in `pem`.
    pub fn has_issued(&self, pem: &str) -> bool {
        is_issued_by(pem, &self.signer.key_pair().cert_pem)
    }

    /// Fails if `cert_file` is from a CA that this directory does not know. Going on would replace
    /// every certificate with one that the running members reject.
    pub fn check_not_stale(&self, cert_file: &Path) -> Result<()> {
        let pem = fs::read_to_string(cert_file).ok().filter(|pem| parse_leaf(pem).is_some());
        if pem.is_some_and(|pem| !is_issued_by(&pem, &self.bundle)) {
            return Err(Error::StaleAuthority {
                cert: cert_file.to_owned(),
                dir: self.dir.clone(),
            });
        }
        Ok(())
    }
}

fn read_others(dir: &Path) -> Result<String> {
    let path = dir.join(OTHERS_FILE);
    match fs::read_to_string(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
        result => result.map_err(Error::file("read", &path)),
    }
}

fn blocks(pem: &str) -> impl Iterator<Item = Pem> {
    Pem::iter_from_reader(io::Cursor::new(tripod_common::text::pem(pem.as_bytes())))
        .map_while(Result::ok)
}

/// Parses the first certificate in `pem`.
pub fn parse_leaf(pem: &str) -> Option<CertInfo> {
    CertInfo::parse(&blocks(pem).next()?.contents)
}

/// Returns whether any certificate in `bundle` has signed the first one in `pem`.
pub fn is_issued_by(pem: &str, bundle: &str) -> bool {
    let Some(leaf) = blocks(pem).next() else { return false };
    let Ok(leaf) = leaf.parse_x509() else { return false };
    blocks(bundle).any(|ca| {
        ca.parse_x509().is_ok_and(|ca| leaf.verify_signature(Some(ca.public_key())).is_ok())
    })
}

/// Returns whether a certificate should be replaced by one with `lifetime_s`: it has less than half
/// of that left, `status` warns about it, or it would outlive its replacement.
pub fn is_due(certificate: &CertInfo, lifetime_s: i64, now: i64) -> bool {
    let left_s = certificate.not_after - now;
    left_s <= EXPIRY_WARNING_S.max(lifetime_s / 2) || left_s > lifetime_s
}

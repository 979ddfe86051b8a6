//! The certificates in a directory from `center render` or `certs create`, and their renewal.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use tripod_common::fs::replace_file;
use tripod_net::tls::{BACKDATE_S, CertInfo, CertKeyPair, Subject, revoked_serials};

use super::{
    authority::{Authority, is_due, is_issued_by, parse_leaf},
    cert_and_key_paths,
    error::{Error, Result},
    step::Step,
    summary::{Summary, describe},
    trim_leading_zeros,
};
use crate::centers::deploy::{
    lifetime::Lifetime,
    manifest::{APPLICATION_DIR, BROWSER_DIR, CA_DIR, CLIENT_DIR, Manifest},
    rendered::{CA_FILE, CERT_FILE, KEY_FILE},
};

/// A certificate that a [`Directory`] leaves out. It displays as one line for an operator.
#[derive(Debug, thiserror::Error)]
pub enum Skipped {
    #[error("skipping {}, which is revoked", .0.display())]
    Revoked(PathBuf),
    #[error("skipping {}, which this CA has not issued", .0.display())]
    Foreign(PathBuf),
}

/// A member's or client's certificate.
pub(super) struct Leaf {
    pub(super) name: String,
    pub(super) cert_file: PathBuf,
    pub(super) key_file: PathBuf,
    pub(super) ca_file: PathBuf,
}

impl Leaf {
    fn read(&self) -> Result<(String, CertInfo)> {
        let pem = fs::read_to_string(&self.cert_file)
            .map_err(Error::file("read a certificate from", &self.cert_file))?;
        let info = parse_leaf(&pem).ok_or_else(|| Error::NoCertificate(self.cert_file.clone()))?;
        Ok((pem, info))
    }
}

/// A CA and the certificates that it has issued.
pub struct Directory {
    pub path: PathBuf,
    /// Set for a directory from `center render`.
    pub manifest: Option<Manifest>,
    pub(super) authority: Authority,
    /// The operator's comes first, if there is one. Excludes revoked certificates.
    pub(super) leaves: Vec<Leaf>,
    _lock: fs::File,
}

impl Directory {
    /// Reads the directory, and locks it against other commands.
    pub fn open(path: &Path, on_skip: impl Fn(Skipped)) -> Result<Self> {
        let manifest = match fs::read_to_string(path.join("manifest.yaml")) {
            Ok(text) => Some(Manifest::parse(&text).map_err(Error::Manifest)?),
            Err(_) => None,
        };
        if manifest.as_ref().is_some_and(|it| !it.tls) {
            return Err(Error::NoTls);
        }
        let ca_dir = if manifest.is_some() { path.join(CA_DIR) } else { path.to_owned() };
        let lock =
            fs::File::open(&ca_dir).map_err(|error| Error::NoAuthority(ca_dir.clone(), error))?;
        lock.try_lock().map_err(|_| Error::Locked(ca_dir.clone()))?;
        let authority = Authority::load(&ca_dir)?;
        let leaves = match &manifest {
            Some(manifest) => {
                authority.check_not_stale(&path.join(CLIENT_DIR).join(CERT_FILE))?;
                rendered_leaves(path, manifest)
            }
            None => created_leaves(path, &authority, &on_skip)?,
        };
        let crl = ca_dir.join("crl.pem");
        let revoked = if crl.exists() { revoked_serials(&crl)? } else { BTreeSet::new() };
        let mut valid = Vec::new();
        for leaf in leaves {
            if revoked.contains(&trim_leading_zeros(&leaf.read()?.1.serial)) {
                on_skip(Skipped::Revoked(leaf.cert_file));
            } else {
                valid.push(leaf);
            }
        }
        Ok(Self { path: path.to_owned(), manifest, authority, leaves: valid, _lock: lock })
    }

    /// Returns the last step that the rotation of its CA has started, if one is in progress.
    pub fn step(&self) -> Option<Step> {
        self.authority.rotation.as_ref().map(|rotation| rotation.step)
    }

    /// Reissues the certificates in `names`, or without any, those that are due. They keep their
    /// validity period unless `lifetime` is given.
    pub fn renew(
        &self,
        names: &[String],
        lifetime: Option<Lifetime>,
        now: i64,
    ) -> Result<Vec<Summary>> {
        let known: Vec<String> = self.leaves.iter().map(|leaf| leaf.name.clone()).collect();
        if let Some(name) = names.iter().find(|name| !known.contains(name)) {
            return Err(Error::UnknownName { dir: self.path.clone(), name: name.clone(), known });
        }
        let mut issued = Vec::new();
        for leaf in &self.leaves {
            let (_, info) = leaf.read()?;
            let lifetime_s = lifetime.map_or(lifetime_s(&info), |lifetime| lifetime.seconds);
            let is_due = names.is_empty() && is_due(&info, lifetime_s, now);
            if is_due || names.contains(&leaf.name) {
                issued.extend(self.reissue(leaf, lifetime_s, now)?);
            }
        }
        Ok(issued)
    }

    /// Brings every trust bundle and certificate in line with the CA. Returns what it has issued.
    pub(super) fn update(&self, now: i64) -> Result<Vec<Summary>> {
        self.authority.write()?;
        let mut issued = Vec::new();
        for leaf in &self.leaves {
            replace_file(&leaf.ca_file, self.authority.trust_bundle().as_bytes(), 0o644)?;
            let (pem, info) = leaf.read()?;
            if !self.authority.has_issued(&pem) || !has_only_its_key(leaf) {
                issued.extend(self.reissue(leaf, lifetime_s(&info), now)?);
            }
        }
        Ok(issued)
    }

    /// Replaces a certificate and its key, keeping its names and usages.
    fn reissue(&self, leaf: &Leaf, lifetime_s: i64, now: i64) -> Result<Vec<Summary>> {
        let (_, info) = leaf.read()?;
        let subject = Subject {
            common_name: info.common_name.unwrap_or_default(),
            organization: info.organizations.into_iter().next().unwrap_or_default(),
            hosts: info.dns.into_iter().chain(info.ips.iter().map(ToString::to_string)).collect(),
            server_auth: info.server_auth,
            client_auth: info.client_auth,
            not_before: now - BACKDATE_S,
            not_after: now + lifetime_s,
        };
        self.authority.signer.issue(&subject)?.replace(&leaf.cert_file, &leaf.key_file)?;
        describe(&leaf.cert_file, now)
    }
}

/// Returns whether the key matches and no replacement was interrupted, which leaves a second key.
fn has_only_its_key(leaf: &Leaf) -> bool {
    let pair = CertKeyPair::read(&leaf.cert_file, &leaf.key_file);
    pair.is_ok_and(|pair| pair.key_pem.matches("-----BEGIN").count() == 1)
}

pub(super) fn lifetime_s(info: &CertInfo) -> i64 {
    info.not_after - info.not_before - BACKDATE_S
}

fn rendered_leaves(path: &Path, manifest: &Manifest) -> Vec<Leaf> {
    let members = manifest.machines().map(|machine| machine.name.as_str());
    let leaf = |name: &str| {
        let [cert_file, key_file, ca_file] =
            [CERT_FILE, KEY_FILE, CA_FILE].map(|file| path.join(name).join(file));
        Leaf { name: name.to_owned(), cert_file, key_file, ca_file }
    };
    [CLIENT_DIR, APPLICATION_DIR, BROWSER_DIR].into_iter().chain(members).map(leaf).collect()
}

fn created_leaves(
    path: &Path,
    authority: &Authority,
    on_skip: impl Fn(Skipped),
) -> Result<Vec<Leaf>> {
    let mut leaves = Vec::new();
    for entry in fs::read_dir(path).map_err(Error::file("read", path))? {
        let file = entry?.file_name().to_string_lossy().into_owned();
        let Some(name) = file.strip_suffix(".pem").filter(|_| file != CA_FILE) else { continue };
        let (cert_file, key_file) = cert_and_key_paths(path, name);
        let leaf = Leaf { name: name.to_owned(), cert_file, key_file, ca_file: path.join(CA_FILE) };
        // Keys and CRLs are PEM files too.
        let Ok((pem, info)) = leaf.read() else { continue };
        if !info.is_ca && is_issued_by(&pem, &authority.bundle) {
            leaves.push(leaf);
        } else {
            on_skip(Skipped::Foreign(leaf.cert_file));
        }
    }
    leaves.sort_by_key(|leaf| (leaf.name != "client-root", leaf.name.clone()));
    Ok(leaves)
}

/// Puts the certificate `name`, its key and the trust bundle from one directory in place of those in
/// another. Changes nothing unless the three files belong together.
pub fn install(from: &Path, to: &Path, name: &str, now: i64) -> Result<Vec<Summary>> {
    let (from_cert, from_key) = cert_and_key_paths(from, name);
    let (to_cert, to_key) = cert_and_key_paths(to, name);
    let (from_ca, to_ca) = (from.join(CA_FILE), to.join(CA_FILE));
    let checked = || {
        let pair = CertKeyPair::read(&from_cert, &from_key)?;
        describe(&from_ca, now)?;
        let bundle = fs::read_to_string(&from_ca)?;
        if !is_issued_by(&pair.cert_pem, &bundle) {
            return Err(Error::Untrusted { cert: from_cert, ca: from_ca });
        }
        let new = parse_leaf(&pair.cert_pem).ok_or(Error::Malformed)?;
        if now >= new.not_after {
            return Err(Error::Expired(from_cert));
        }
        let old = fs::read_to_string(&to_cert).ok().and_then(|pem| parse_leaf(&pem));
        if let Some(old) = old.filter(|old| old.common_name != new.common_name) {
            let (subject, in_use) = (new.subject, old.subject);
            return Err(Error::OtherSubject {
                from: from_cert,
                subject,
                to: to_cert.clone(),
                in_use,
            });
        }
        Ok((pair, bundle))
    };
    let (pair, bundle) = checked().map_err(|error| Error::NotInstalled(Box::new(error)))?;
    replace_file(&to_ca, bundle.as_bytes(), 0o644)?;
    pair.replace(&to_cert, &to_key)?;
    Ok([describe(&to_ca, now)?, describe(&to_cert, now)?].concat())
}

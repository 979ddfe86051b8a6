//! The certificates in a directory from `center render` or `certs create`, and their renewal.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, bail, ensure};
use tripod::centers::deploy::{
    lifetime::Lifetime,
    manifest::{APPLICATION_DIR, BROWSER_DIR, CA_DIR, CLIENT_DIR, Manifest},
    rendered::{CA_FILE, CERT_FILE, KEY_FILE},
};
use tripod_common::fs::replace_file;
use tripod_net::tls::{BACKDATE_S, CertInfo, CertKeyPair, Subject, revoked_serials};

use super::{
    authority::{Authority, is_due, is_issued_by, parse_leaf},
    cert_and_key_paths, describe, trim_leading_zeros,
};
use crate::output::note;

/// Arguments of `certs renew`.
#[derive(Debug, clap::Args)]
pub(crate) struct RenewArgs {
    /// Directory created by 'certs create' or 'center render'
    #[arg(long, default_value = super::DEFAULT_DIR)]
    dir: PathBuf,
    /// Validity period, such as 730d or 12h [default: that of the certificate]
    #[arg(long, value_name = "DURATION")]
    lifetime: Option<Lifetime>,
    /// Certificates to renew, by file or subdirectory name [default: those past half of their
    /// lifetime or within 30 days of expiry]
    names: Vec<String>,
}

/// Arguments of `certs install`.
#[derive(Debug, clap::Args)]
pub(crate) struct InstallArgs {
    /// Directory with the new ca.pem, NAME.pem and NAME-key.pem
    from: PathBuf,
    /// Directory with the files in use, such as /var/lib/tripod
    to: PathBuf,
    /// Name of the certificate file, without .pem
    #[arg(long, default_value = "member")]
    name: String,
}

/// A member's or client's certificate.
pub(super) struct Leaf {
    name: String,
    pub(super) cert_file: PathBuf,
    pub(super) key_file: PathBuf,
    pub(super) ca_file: PathBuf,
}

impl Leaf {
    fn read(&self) -> anyhow::Result<(String, CertInfo)> {
        let context = || format!("cannot read a certificate from {}", self.cert_file.display());
        let pem = fs::read_to_string(&self.cert_file).with_context(context)?;
        let info = parse_leaf(&pem).with_context(context)?;
        Ok((pem, info))
    }
}

/// A CA and the certificates that it has issued.
pub(super) struct Directory {
    pub(super) path: PathBuf,
    /// Set for a directory from `center render`.
    pub(super) manifest: Option<Manifest>,
    pub(super) authority: Authority,
    /// The operator's comes first, if there is one. Excludes revoked certificates.
    pub(super) leaves: Vec<Leaf>,
    _lock: fs::File,
}

impl Directory {
    pub(super) fn open(path: &Path) -> anyhow::Result<Self> {
        let manifest = match fs::read_to_string(path.join("manifest.yaml")) {
            Ok(text) => Some(Manifest::parse(&text).context("invalid manifest.yaml")?),
            Err(_) => None,
        };
        ensure!(manifest.as_ref().is_none_or(|it| it.tls), "the manifest has tls: false");
        let ca_dir = if manifest.is_some() { path.join(CA_DIR) } else { path.to_owned() };
        let lock = fs::File::open(&ca_dir).with_context(|| {
            format!("cannot open the CA in {}; check --dir, or restore it", ca_dir.display())
        })?;
        ensure!(lock.try_lock().is_ok(), "another command is changing {}", ca_dir.display());
        let authority = Authority::load(&ca_dir)?;
        let leaves = match &manifest {
            Some(manifest) => {
                authority.check_not_stale(&path.join(CLIENT_DIR).join(CERT_FILE))?;
                rendered_leaves(path, manifest)
            }
            None => created_leaves(path, &authority)?,
        };
        let crl = ca_dir.join("crl.pem");
        let revoked = if crl.exists() { revoked_serials(&crl)? } else { BTreeSet::new() };
        let mut valid = Vec::new();
        for leaf in leaves {
            if revoked.contains(&trim_leading_zeros(&leaf.read()?.1.serial)) {
                note!("skipping {}, which is revoked", leaf.cert_file.display());
            } else {
                valid.push(leaf);
            }
        }
        Ok(Self { path: path.to_owned(), manifest, authority, leaves: valid, _lock: lock })
    }

    /// Brings every trust bundle and certificate in line with the CA. Returns what it has issued.
    pub(super) fn update(&self, now: i64) -> anyhow::Result<String> {
        self.authority.write()?;
        let mut text = String::new();
        for leaf in &self.leaves {
            replace_file(&leaf.ca_file, self.authority.trust_bundle().as_bytes(), 0o644)?;
            let (pem, info) = leaf.read()?;
            if !self.authority.has_issued(&pem) || !has_only_its_key(leaf) {
                text += &self.reissue(leaf, lifetime_s(&info), now)?;
            }
        }
        Ok(text)
    }

    /// Replaces a certificate and its key, keeping its names and usages.
    fn reissue(&self, leaf: &Leaf, lifetime_s: i64, now: i64) -> anyhow::Result<String> {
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

    /// Explains how to get the files to the members and clients.
    pub(super) fn instructions(&self) -> String {
        let dir = crate::output::shell_quote(&self.path);
        let Some(manifest) = &self.manifest else {
            return format!(
                "Copy ca.pem and its own certificate and key from {dir} to each member and client. \
                 On a member, run:\n  tripod certs install --name member-NAME FROM TO\n"
            );
        };
        let mut text = "Install the files on every member. No restart is needed:\n".to_owned();
        for (_, member) in manifest.members() {
            let (name, address) = (&member.name, member.address);
            text += &format!(
                "  tar -C {dir}/{name} -c {CA_FILE} {CERT_FILE} {KEY_FILE} | ssh {address} \
                 'cd $(mktemp -d) && tar -xo && tripod certs install . /var/lib/tripod && rm *.pem'\n"
            );
        }
        if manifest.pki().has_server_certificate() {
            text += "The certificates of the manifest's pki are not among these; 'tripod center apply' renews them.\n";
        }
        text + &format!(
            "Give each client the files in {dir}/{CLIENT_DIR}, {dir}/{APPLICATION_DIR} or \
             {dir}/{BROWSER_DIR}.\n"
        )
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
    let members = manifest.members().map(|(_, member)| member.name.as_str());
    let leaf = |name: &str| {
        let [cert_file, key_file, ca_file] =
            [CERT_FILE, KEY_FILE, CA_FILE].map(|file| path.join(name).join(file));
        Leaf { name: name.to_owned(), cert_file, key_file, ca_file }
    };
    [CLIENT_DIR, APPLICATION_DIR, BROWSER_DIR].into_iter().chain(members).map(leaf).collect()
}

fn created_leaves(path: &Path, authority: &Authority) -> anyhow::Result<Vec<Leaf>> {
    let mut leaves = Vec::new();
    for entry in fs::read_dir(path).with_context(|| format!("cannot read {}", path.display()))? {
        let file = entry?.file_name().to_string_lossy().into_owned();
        let Some(name) = file.strip_suffix(".pem").filter(|_| file != CA_FILE) else { continue };
        let (cert_file, key_file) = cert_and_key_paths(path, name);
        let leaf = Leaf { name: name.to_owned(), cert_file, key_file, ca_file: path.join(CA_FILE) };
        // Keys and CRLs are PEM files too.
        let Ok((pem, info)) = leaf.read() else { continue };
        if !info.is_ca && is_issued_by(&pem, &authority.bundle) {
            leaves.push(leaf);
        } else {
            note!("skipping {}, which this CA has not issued", leaf.cert_file.display());
        }
    }
    leaves.sort_by_key(|leaf| (leaf.name != "client-root", leaf.name.clone()));
    Ok(leaves)
}

/// Runs `certs renew`.
pub(super) fn renew(args: &RenewArgs, now: i64) -> anyhow::Result<String> {
    let directory = Directory::open(&args.dir)?;
    let known: Vec<&str> = directory.leaves.iter().map(|leaf| leaf.name.as_str()).collect();
    if let Some(name) = args.names.iter().find(|name| !known.contains(&name.as_str())) {
        bail!("{} has no certificate {name}; it has {}", args.dir.display(), known.join(", "));
    }
    let mut text = String::new();
    for leaf in &directory.leaves {
        let (_, info) = leaf.read()?;
        let lifetime_s = args.lifetime.map_or(lifetime_s(&info), |lifetime| lifetime.seconds);
        let is_due = args.names.is_empty() && is_due(&info, lifetime_s, now);
        if is_due || args.names.contains(&leaf.name) {
            text += &directory.reissue(leaf, lifetime_s, now)?;
        }
    }
    if text.is_empty() {
        text = format!("No certificate in {} is due for renewal.\n", args.dir.display());
    }
    Ok(format!("{text}\n{}", directory.instructions()))
}

/// Runs `certs install`. Changes nothing unless the three files belong together.
pub(super) fn install(args: &InstallArgs, now: i64) -> anyhow::Result<String> {
    let (from_cert, from_key) = cert_and_key_paths(&args.from, &args.name);
    let (to_cert, to_key) = cert_and_key_paths(&args.to, &args.name);
    let from_ca = args.from.join(CA_FILE);
    let checked = || {
        let pair = CertKeyPair::read(&from_cert, &from_key)?;
        describe(&from_ca, now)?;
        let bundle = fs::read_to_string(&from_ca)?;
        let (cert, ca) = (from_cert.display(), from_ca.display());
        ensure!(is_issued_by(&pair.cert_pem, &bundle), "{cert} was not issued by a CA in {ca}");
        let new = parse_leaf(&pair.cert_pem).context("malformed certificate")?;
        ensure!(now < new.not_after, "{cert} has expired");
        let old = fs::read_to_string(&to_cert).ok().and_then(|pem| parse_leaf(&pem));
        if let Some(old) = old.filter(|old| old.common_name != new.common_name) {
            bail!(
                "{cert} is for {}, but {} is for {}",
                new.subject,
                to_cert.display(),
                old.subject
            );
        }
        Ok((pair, bundle))
    };
    let (pair, bundle) = checked().context("installed nothing; copy the right files again")?;
    let to_ca = args.to.join(CA_FILE);
    replace_file(&to_ca, bundle.as_bytes(), 0o644)?;
    pair.replace(&to_cert, &to_key)?;
    Ok(describe(&to_ca, now)? + &describe(&to_cert, now)?)
}

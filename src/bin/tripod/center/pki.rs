//! Reads the files of a manifest's `pki` section, and gives each member its certificate for clients.

use std::{fs, path::Path};

use anyhow::{Context as _, ensure};
use tripod::centers::deploy::{
    manifest::Manifest,
    pki::{SERVER_CERT_FILE, SERVER_KEY_FILE},
    rendered::Machine,
};
use tripod::operations::certificates::authority::{is_due, is_issued_by, parse_leaf};
use tripod_common::text;
use tripod_net::tls::{BACKDATE_S, CertKeyPair, CertificateAuthority, Subject, read_cert_info};

/// Returns the user's CA bundle.
pub(super) fn trusted(manifest: &Manifest) -> anyhow::Result<String> {
    let Some(path) = manifest.pki().ca_file else { return Ok(String::new()) };
    let (infos, pem) = (read_cert_info(&path)?, text::pem(&fs::read(&path)?));
    ensure!(
        !pem.contains("PRIVATE KEY"),
        "pki: {} has a private key, and would be copied to all clients; remove the key",
        path.display()
    );
    ensure!(
        infos.first().is_some_and(|it| it.is_ca || manifest.pki().ca_key_file.is_none()),
        "pki: {} does not start with a CA's certificate",
        path.display()
    );
    Ok(pem)
}

/// Returns the certificate that the member on `machine` presents to clients, unless that is its own.
/// Writes nothing. One in `dir` that was issued earlier is kept while it is good.
pub(super) fn server_certificate(
    manifest: &Manifest,
    machine: &Machine,
    dir: &Path,
    now: i64,
) -> anyhow::Result<Option<CertKeyPair>> {
    let (pki, trusted, lifetime_s) =
        (manifest.pki(), trusted(manifest)?, manifest.certificate_lifetime.seconds);
    let check = |pair: CertKeyPair| {
        let leaf = parse_leaf(&pair.cert_pem).context("it is malformed")?;
        if let Some(host) =
            machine.hosts.iter().find(|host| !leaf.dns.contains(host) && !leaf.matches_host(host))
        {
            anyhow::bail!("it is not valid for {host}, under which the member is reached");
        }
        ensure!(
            leaf.server_auth || !leaf.has_extended_key_usage,
            "its extended key usage lacks serverAuth"
        );
        ensure!(now < leaf.not_after, "it has expired");
        // Any certificate of the chain may be the one that a trusted CA has signed.
        let mut chain =
            pair.cert_pem.match_indices("-----BEGIN").map(|(at, _)| &pair.cert_pem[at..]);
        ensure!(chain.any(|it| is_issued_by(it, &trusted)), "no CA in ca-file has signed it");
        Ok((pair, leaf))
    };
    if let Some(files) = pki.cert_file.zip(pki.key_file) {
        let [cert, key] = <[_; 2]>::from(files)
            .map(|it| it.to_string_lossy().replace("{member}", &machine.member));
        let (pair, _) = check(CertKeyPair::read(cert.as_ref(), key.as_ref())?)
            .with_context(|| format!("pki: member {} cannot present {cert}", machine.member))?;
        ensure!(
            !pair.cert_pem.contains("PRIVATE KEY"),
            "pki: {cert} has a private key; move that to key-file"
        );
        return Ok(Some(pair));
    }
    let Some((ca_file, key_file)) = pki.ca_file.zip(pki.ca_key_file) else { return Ok(None) };
    let current = CertKeyPair::read(&dir.join(SERVER_CERT_FILE), &dir.join(SERVER_KEY_FILE));
    if let Some((pair, _)) = current
        .ok()
        .and_then(|it| check(it).ok())
        .filter(|(_, leaf)| !is_due(leaf, lifetime_s, now))
    {
        return Ok(Some(pair));
    }
    let mut pair = CertificateAuthority::read(&ca_file, &key_file)?.issue(&Subject {
        common_name: machine.member.clone(),
        hosts: machine.hosts.clone(),
        server_auth: true,
        not_before: now - BACKDATE_S,
        not_after: now + lifetime_s,
        ..Subject::default()
    })?;
    // The CA may be an intermediate one, which clients do not have.
    pair.cert_pem += &trusted;
    Ok(Some(pair))
}

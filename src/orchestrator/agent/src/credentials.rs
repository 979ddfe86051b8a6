//! Renews the node certificate, and follows rotations of the cluster CA and the token key.
//!
//! The agent polls the API server for the CA bundle, the signing CA and the token key's ID. Once
//! its own files and the volumes of all its pods match, it reports their version on its Node. The
//! next step of a rotation waits for that report.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde::Deserialize;
use serde_json::json;
use sha2::{Digest as _, Sha256};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};
use tripod_kube_api::time;

use crate::{
    CertificateInfo, Client, ClientConfig, Options, RETRY_INTERVAL, TlsProvider,
    client::now,
    identity::{node_file, request_certificate, write_credential},
};

const PATH: &str = "/tripod.io/credentials/node";
const VERSION_ANNOTATION: &str = "tripod.io/credentials-version";
const EXPIRY_ANNOTATION: &str = "tripod.io/certificate-expiry";
/// Interval between polls while nothing changes, and between failed renewals.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Interval between polls during a rotation.
const ROTATION_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// How far past its renewal time a new certificate may be, in seconds.
const CLOCK_SKEW_MAX_S: i64 = 60;
/// Timeout of one renewal.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(60);

/// What the API server expects of this node.
#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Expected {
    ca_bundle: String,
    /// The PEM-encoded certificate of the CA that signs node certificates.
    issuer: String,
    token_key_id: String,
    /// Empty while the sources of the pods' volumes are not up to date.
    version: String,
    is_rotating: bool,
    /// What the Node reports now, or `None` if it does not exist.
    annotations: Option<BTreeMap<String, String>>,
}

/// Connects [`follow`] with the rest of the agent. Strings are empty until they are known.
#[derive(Clone, Debug, Default)]
pub(crate) struct Credentials {
    /// The version that the pods' volumes must be refreshed to.
    pub(crate) wanted: watch::Sender<String>,
    /// The version that the volumes of all pods have reached.
    pub(crate) reached: watch::Sender<String>,
    /// The ID of the key that signs new tokens.
    pub(crate) token_key_id: watch::Sender<String>,
    /// Changes when the node has a new certificate.
    pub(crate) renewed: watch::Sender<()>,
}

/// Stores `value`, and wakes the receivers only if it is new.
pub(crate) fn publish(channel: &watch::Sender<String>, value: &str) {
    if *channel.borrow() != value {
        channel.send_replace(value.to_owned());
    }
}

fn bundle_file(options: &Options) -> PathBuf {
    options.dir.join("ca.crt")
}

/// Returns the CAs to trust at startup, given the saved bundle, the one on the command line, and
/// the one that was on the command line at the previous start.
fn initial_bundle(saved: &str, given: &str, previously_given: &str) -> String {
    const END: &str = "-----END CERTIFICATE-----";
    let mut certificates = given.split(END).map(str::trim).filter(|pem| !pem.is_empty());
    if !saved.is_empty() && given == previously_given {
        // It may name a CA that has since been retired.
        saved.to_owned()
    } else if certificates.any(|pem| saved.contains(pem)) {
        // Both are from one rotation, and either may be the later one.
        format!("{saved}\n{given}")
    } else {
        given.to_owned()
    }
}

/// Returns a digest of the bootstrap certificate or token, which tells two exports with one CA
/// apart. Returns `None` if it is unreadable, or the node's own certificate stands in for it.
fn bootstrap_digest(dir: &Path, config: &ClientConfig) -> Option<String> {
    let credential = match &config.certificate {
        Some((_, key)) if *key == node_file(dir) => return None,
        Some((certificate, _)) => fs::read(certificate).ok()?,
        None => config.token.clone()?.into_bytes(),
    };
    Some(STANDARD.encode(Sha256::digest(credential)))
}

/// Writes the CAs to trust at startup to `ca_file`, and records in `dir` what `config` gave.
fn write_initial_bundle(ca_file: &Path, dir: &Path, config: &ClientConfig) -> io::Result<()> {
    let read = |path: &Path| fs::read_to_string(path).unwrap_or_default();
    let (given_file, digest_file) = (dir.join("given-ca.crt"), dir.join("given-credential.sha256"));
    let given = fs::read_to_string(&config.ca_file)?;
    let mut bundle = initial_bundle(&read(ca_file), &given, &read(&given_file));
    let (digest, previous) = (bootstrap_digest(dir, config), read(&digest_file));
    let is_new_export = !previous.is_empty() && digest.as_ref().is_some_and(|it| *it != previous);
    if is_new_export && !bundle.contains(given.trim()) {
        // A restore may have brought a retired CA back. The first poll drops the wrong one.
        bundle = format!("{bundle}\n{given}");
    }
    write_credential(ca_file, bundle.as_bytes())?;
    write_credential(&given_file, given.as_bytes())?;
    digest.map_or(Ok(()), |digest| write_credential(&digest_file, digest.as_bytes()))
}

/// Returns the bootstrap configuration with the CA bundle that [`follow`] maintains.
pub(crate) fn initial_config(options: &Options) -> ClientConfig {
    let (config, ca_file) = (options.client_config.clone(), bundle_file(options));
    match write_initial_bundle(&ca_file, &options.dir, &config) {
        Ok(()) => ClientConfig { ca_file, ..config },
        // The agent must start on a full disk.
        Err(error) => {
            tracing::warn!(%error, file = %config.ca_file.display(), "failed to copy the CA bundle");
            config
        }
    }
}

/// Returns the time at which a certificate is renewed, in Unix seconds.
fn renewal_time(certificate: &CertificateInfo) -> i64 {
    certificate.not_before.midpoint(certificate.not_after)
}

/// Keeps the node's certificate, CA bundle and report up to date. Never returns.
pub(crate) async fn follow(
    client: &Client,
    options: &Options,
    tls: &dyn TlsProvider,
    credentials: &Credentials,
) {
    let follower = Follower { client, options, tls, credentials };
    loop {
        let delay = Box::pin(follower.sync()).await.unwrap_or_else(|error| {
            tracing::warn!(error, "failed to update the node's credentials; retrying");
            POLL_INTERVAL
        });
        sleep(delay).await;
    }
}

struct Follower<'a> {
    client: &'a Client,
    options: &'a Options,
    tls: &'a dyn TlsProvider,
    credentials: &'a Credentials,
}

impl Follower<'_> {
    /// Makes one pass, and returns the delay before the next.
    async fn sync(&self) -> Result<Duration, String> {
        // A failure here must not delay a renewal, or hide that the certificate has expired.
        let expected: Expected = match self.client.get(PATH).await {
            Ok(value) => serde_json::from_value(value).map_err(|error| error.to_string())?,
            Err(error) => {
                tracing::debug!(%error, "failed to read the cluster's CA bundle");
                Expected::default()
            }
        };
        // Pods need new tokens even if the node's own files cannot be written.
        if !expected.token_key_id.is_empty() {
            publish(&self.credentials.token_key_id, &expected.token_key_id);
        }
        if !expected.version.is_empty() {
            publish(&self.credentials.wanted, &expected.version);
        }
        self.save_bundle(&expected.ca_bundle)?;
        let issuer = self.tls.inspect(expected.issuer.as_bytes()).map(|issuer| issuer.subject);
        let has_issuer =
            |it: &CertificateInfo| issuer.as_ref().is_none_or(|issuer| *issuer == it.issuer);
        let certificate = match self.certificate() {
            Some(it) if has_issuer(&it) && now() < renewal_time(&it) => it,
            current => self.renew(current).await?,
        };
        let is_current = !expected.version.is_empty()
            && has_issuer(&certificate)
            && *self.credentials.reached.borrow() == expected.version;
        self.report(&expected, &certificate, is_current).await?;
        let is_changing = expected.is_rotating || issuer.is_some() && !is_current;
        let interval = if is_changing { ROTATION_POLL_INTERVAL } else { POLL_INTERVAL };
        let until_renewal = u64::try_from(renewal_time(&certificate) - now()).unwrap_or(0);
        Ok(Duration::from_secs(until_renewal).clamp(RETRY_INTERVAL, interval))
    }

    fn save_bundle(&self, bundle: &str) -> Result<(), String> {
        if self.tls.inspect(bundle.as_bytes()).is_none() {
            return Ok(());
        }
        let ca_file = bundle_file(self.options);
        write_credential(&ca_file, bundle.as_bytes())
            .map_err(|error| format!("cannot write {}: {error}", ca_file.display()))?;
        let config = self.client.config();
        if config.ca_file != ca_file {
            self.client.set_config(ClientConfig { ca_file, ..config });
        }
        Ok(())
    }

    fn certificate(&self) -> Option<CertificateInfo> {
        self.tls.inspect(&fs::read(node_file(&self.options.dir)).ok()?)
    }

    async fn renew(&self, current: Option<CertificateInfo>) -> Result<CertificateInfo, String> {
        let request = request_certificate(self.client, self.options, self.tls);
        let outcome = match timeout(RENEWAL_TIMEOUT, request).await {
            Ok(outcome) => outcome.map_err(|error| error.to_string()),
            Err(_) => Err(format!("no certificate was issued within {RENEWAL_TIMEOUT:?}")),
        };
        if outcome.is_err() && current.is_some_and(|it| it.not_after < now()) {
            tracing::error!(
                "node certificate has expired; restart the agent with a new kubeconfig"
            );
        }
        outcome?;
        self.credentials.renewed.send_replace(());
        tracing::info!("renewed node certificate");
        let renewed = self.certificate().ok_or("the new certificate cannot be read")?;
        if renewal_time(&renewed) + CLOCK_SKEW_MAX_S < now() {
            return Err(
                "the new certificate is already due for renewal; check the clock".to_owned()
            );
        }
        Ok(renewed)
    }

    async fn report(
        &self,
        expected: &Expected,
        certificate: &CertificateInfo,
        is_current: bool,
    ) -> Result<(), String> {
        let Some(reported) = &expected.annotations else { return Ok(()) };
        let mut annotations = reported.clone();
        annotations.insert(EXPIRY_ANNOTATION.to_owned(), time::format(certificate.not_after));
        if is_current {
            annotations.insert(VERSION_ANNOTATION.to_owned(), expected.version.clone());
        }
        if annotations == *reported {
            return Ok(());
        }
        let path = format!("/api/v1/nodes/{}", self.options.name);
        let patch = json!({ "metadata": { "annotations": annotations } });
        self.client.merge_patch(&path, &patch).await.map(drop).map_err(|error| error.message)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn startup_trusts_neither_a_retired_ca_nor_that_of_another_cluster() {
        let pem = |names: &str| -> String {
            names.chars().map(|name| format!("<{name}>\n-----END CERTIFICATE-----\n")).collect()
        };
        for (case, saved, given, previously_given, expected) in [
            ("first start", "", "a", "", "a"),
            ("kubeconfig from before a rotation", "b", "a", "a", "b"),
            ("kubeconfig is ahead", "a", "ab", "a", "ab"),
            ("kubeconfig is behind", "bc", "b", "a", "bc"),
            ("missed rotation, or another cluster", "a", "b", "a", "b"),
        ] {
            let bundle = initial_bundle(&pem(saved), &pem(given), &pem(previously_given));
            let trusted = "abc".chars().filter(|name| bundle.contains(&format!("<{name}>")));
            assert_eq!(trusted.collect::<String>(), expected, "{case}");
        }
    }

    #[test]
    fn only_a_new_export_brings_back_a_retired_ca() {
        let temporary = tempfile::tempdir().unwrap();
        let (dir, ca_file) = (temporary.path(), temporary.path().join("ca.crt"));
        fs::write(dir.join("exported-ca.crt"), "<a>").unwrap();
        let start = |user: &str, certificate: &str| {
            let files = (dir.join(format!("{user}.crt")), dir.join(format!("{user}.key")));
            fs::write(&files.0, certificate).unwrap();
            let config = ClientConfig {
                ca_file: dir.join("exported-ca.crt"),
                certificate: Some(files),
                ..ClientConfig::default()
            };
            write_initial_bundle(&ca_file, dir, &config).unwrap();
            fs::read_to_string(&ca_file).unwrap()
        };
        assert_eq!(start("admin", "first"), "<a>");
        fs::write(&ca_file, "<b>").unwrap();
        assert_eq!(start("admin", "first"), "<b>");
        assert_eq!(start("node", "the substitute on a full disk"), "<b>");
        assert_eq!(start("admin", "first"), "<b>");
        assert_eq!(start("admin", "second"), "<b>\n<a>");
    }
}

//! Node credentials: TLS bootstrapping and client certificate rotation.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};
use tripod_kube_api::meta::{items, text};

use crate::{ApiError, Client, Error, Options, RETRY_INTERVAL, TlsProvider, io_error, write_file};

/// API server addresses and credentials.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientConfig {
    /// `HOST:PORT` of each member, in order of preference.
    pub servers: Vec<String>,
    /// The cluster CA certificate (PEM).
    pub ca_file: PathBuf,
    /// The client certificate and key (PEM).
    pub certificate: Option<(PathBuf, PathBuf)>,
    /// Bearer token, used if there is no client certificate.
    pub token: Option<String>,
}

impl ClientConfig {
    /// Loads a kubeconfig. Embedded certificates and keys are written to files in `dir`.
    ///
    /// # Errors
    /// Fails if the kubeconfig is unreadable or incomplete.
    pub fn from_kubeconfig(path: &Path, dir: &Path) -> Result<Self, Error> {
        let display_path = path.display();
        let invalid = |reason: &str| Error::Preflight(format!("{display_path}: {reason}"));
        let content =
            std::fs::read_to_string(path).map_err(io_error(format!("read {display_path}")))?;
        let config: Value =
            serde_saphyr::from_str(&content).map_err(|error| invalid(&error.to_string()))?;
        let find_by_name = |list: &str, name: &str| {
            items(&config, list).find(|entry| text(entry, "name") == name).cloned()
        };
        let context = find_by_name("contexts", text(&config, "current-context"))
            .ok_or_else(|| invalid("current context not found"))?;
        let cluster = find_by_name("clusters", text(&context, "context.cluster"))
            .ok_or_else(|| invalid("cluster of the current context not found"))?;
        let user = find_by_name("users", text(&context, "context.user"))
            .ok_or_else(|| invalid("user of the current context not found"))?;
        let (cluster, user) = (&cluster["cluster"], &user["user"]);
        let server = text(cluster, "server")
            .strip_prefix("https://")
            .ok_or_else(|| invalid("server is not an https URL"))?;
        let server = server.trim_end_matches('/');
        let server = if server.contains(':') { server.to_owned() } else { format!("{server}:443") };
        std::fs::create_dir_all(dir).map_err(io_error(format!("create {}", dir.display())))?;
        let file = |object: &Value, name: &str| -> Result<Option<PathBuf>, Error> {
            let data = text(object, &format!("{name}-data"));
            if data.is_empty() {
                let file_name = text(object, name);
                return Ok((!file_name.is_empty())
                    .then(|| path.parent().unwrap_or(Path::new(".")).join(file_name)));
            }
            let bytes =
                STANDARD.decode(data).map_err(|error| invalid(&format!("{name}-data: {error}")))?;
            let target = bootstrap_file(dir, name);
            write_file(&target, &bytes, 0o600)
                .map_err(io_error(format!("write {}", target.display())))?;
            Ok(Some(target))
        };
        let ca_file = file(cluster, "certificate-authority")?
            .ok_or_else(|| invalid("certificate-authority is not set"))?;
        let certificate = file(user, "client-certificate")?.zip(file(user, "client-key")?);
        let token = Some(text(user, "token").to_owned()).filter(|token| !token.is_empty());
        if certificate.is_none() && token.is_none() {
            return Err(invalid("user has neither a client certificate nor a token"));
        }
        Ok(Self { servers: vec![server], ca_file, certificate, token })
    }
}

/// Returns the file that holds the copy of a kubeconfig's embedded field.
fn bootstrap_file(dir: &Path, field: &str) -> PathBuf {
    dir.join(format!("start-{field}.pem"))
}

/// Removes the copy of the kubeconfig's credentials, which are usually the administrator's.
pub(crate) fn remove_bootstrap_credentials(options: &Options) -> Result<(), Error> {
    for path in ["client-key", "client-certificate"].map(|it| bootstrap_file(&options.dir, it)) {
        if path.exists() {
            std::fs::remove_file(&path).map_err(io_error(format!("remove {}", path.display())))?;
        }
    }
    Ok(())
}

/// Returns the path of the discovered member list, one `HOST:PORT` per line.
fn members_file(options: &Options) -> PathBuf {
    options.dir.join("members")
}

/// Maximum number of members that are saved.
const SAVED_MEMBERS_MAX: usize = 32;

/// Persists the member list, because the bootstrap member may be gone by the next start. Members
/// that are `known` but not `current` are kept too: their site may be the one that survives.
pub(crate) fn save_members(options: &Options, current: &[String], known: &[String]) {
    let absent = known.iter().filter(|server| !current.contains(server));
    let servers: Vec<&str> =
        current.iter().chain(absent).map(String::as_str).take(SAVED_MEMBERS_MAX).collect();
    let file = members_file(options);
    if let Err(error) = write_file(&file, servers.join("\n").as_bytes(), 0o600) {
        tracing::warn!(%error, file = %file.display(), "failed to save member list");
    }
}

/// Loads the saved member list. Entries from another cluster are harmless: they fail CA
/// verification.
pub(crate) fn load_members(options: &Options) -> Vec<String> {
    let content = std::fs::read_to_string(members_file(options)).unwrap_or_default();
    content.lines().map(str::to_owned).collect()
}

/// Signer name for node client certificates.
const SIGNER: &str = "kubernetes.io/kube-apiserver-client-kubelet";
/// Age at which the certificate is renewed.
const RENEWAL_AGE: Duration = Duration::from_secs(180 * 24 * 3600);
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(3600);
/// Maximum number of polls for an approved CSR to be signed.
const CSR_POLLS_MAX: u32 = 150;
const CSR_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Switches the client to the node certificate, requesting one if there is no valid one on disk.
pub(crate) async fn ensure_certificate(
    client: &Client,
    options: &Options,
    tls: &dyn TlsProvider,
) -> Result<(), Error> {
    let (certificate, key) = (options.dir.join("node.crt"), options.dir.join("node.key"));
    let node_config = ClientConfig {
        certificate: Some((certificate.clone(), key.clone())),
        token: None,
        ..client.config()
    };
    if certificate.exists() && key.exists() {
        let bootstrap_config = client.config();
        client.set_config(node_config.clone());
        let path = format!("/api/v1/nodes/{}", options.name);
        match retry_transient(|| client.get(&path)).await {
            Ok(_) if needs_renewal(&certificate) => {
                return request_certificate(client, options, tls, node_config).await;
            }
            Ok(_) => return Ok(()),
            Err(error) if error.is_not_found() => return Ok(()),
            // Expired or issued by another cluster: fall back to the bootstrap credentials.
            Err(error) => {
                tracing::info!(%error, "node certificate was rejected; requesting a new one");
                client.set_config(bootstrap_config);
            }
        }
    }
    request_certificate(client, options, tls, node_config).await
}

/// Returns whether the certificate is due for renewal. Certificates are valid for one year.
fn needs_renewal(certificate: &Path) -> bool {
    let modified = certificate.metadata().and_then(|metadata| metadata.modified()).ok();
    modified.and_then(|modified| modified.elapsed().ok()).is_some_and(|age| age > RENEWAL_AGE)
}

/// Renews the node certificate before it expires. Never returns.
pub(crate) async fn rotate_certificate(client: &Client, options: &Options, tls: &dyn TlsProvider) {
    loop {
        tokio::time::sleep(RENEWAL_CHECK_INTERVAL).await;
        if needs_renewal(&options.dir.join("node.crt")) {
            let node_config = client.config();
            match request_certificate(client, options, tls, node_config).await {
                Ok(()) => tracing::info!("renewed node certificate"),
                Err(error) => tracing::warn!(%error, "failed to renew node certificate"),
            }
        }
    }
}

/// Requests a certificate, writes it to the paths in `node_config` and switches the client to it.
async fn request_certificate(
    client: &Client,
    options: &Options,
    tls: &dyn TlsProvider,
    node_config: ClientConfig,
) -> Result<(), Error> {
    let (certificate, key) = node_config.certificate.clone().unwrap_or_default();
    let user = format!("system:node:{}", options.name);
    let request = tls.generate_csr(&user, "system:nodes").map_err(io_error("generate a key"))?;
    let object = json!({
        "apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest",
        "metadata": { "generateName": "node-csr-" },
        "spec": { "request": STANDARD.encode(&request.csr), "signerName": SIGNER,
            "usages": ["digital signature", "client auth"] },
    });
    let collection = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
    let created = retry_transient(|| client.create(collection, &object)).await?;
    let name = text(&created, "metadata.name").to_owned();
    let (mut polls_since_approval, mut polls) = (0, 0_u32);
    while polls_since_approval < CSR_POLLS_MAX {
        let path = format!("{collection}/{name}");
        let csr = retry_transient(|| client.get(&path)).await?;
        let signed = text(&csr, "status.certificate");
        if !signed.is_empty() {
            let bytes =
                STANDARD.decode(signed).map_err(|error| Error::Preflight(error.to_string()))?;
            for (path, bytes) in [(&key, request.key.as_bytes()), (&certificate, &bytes)] {
                write_file(path, bytes, 0o600)
                    .map_err(io_error(format!("write {}", path.display())))?;
            }
            client.set_config(node_config);
            return Ok(());
        }
        let denial = items(&csr, "status.conditions")
            .find(|condition| ["Denied", "Failed"].contains(&text(condition, "type")));
        if let Some(denial) = denial {
            let reason = text(denial, "message");
            return Err(Error::Preflight(format!(
                "node certificate signing request was denied or failed: {reason}"
            )));
        }
        let is_approved =
            items(&csr, "status.conditions").any(|condition| text(condition, "type") == "Approved");
        polls_since_approval += u32::from(is_approved);
        polls += 1;
        if !is_approved && polls.is_multiple_of(CSR_POLLS_MAX) {
            tracing::warn!(
                "node certificate is pending approval; run: kubectl certificate approve {name}"
            );
        }
        tokio::time::sleep(CSR_POLL_INTERVAL).await;
    }
    Err(Error::Preflight(format!(
        "certificate signing request {name} was approved but not signed; check that the \
     cluster has a leader"
    )))
}

/// Retries transient errors indefinitely, since the agent may start before the cluster.
async fn retry_transient<F>(call: impl Fn() -> F) -> Result<Value, ApiError>
where
    F: Future<Output = Result<Value, ApiError>>,
{
    loop {
        match call().await {
            Err(error) if error.is_transient() => {
                tracing::info!(%error, "waiting for the API server");
                tokio::time::sleep(RETRY_INTERVAL).await;
            }
            other => return other,
        }
    }
}

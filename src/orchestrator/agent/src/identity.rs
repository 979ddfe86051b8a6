//! How the agent proves who it is: with whatever starts it at first, then with a certificate of its own.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};
use tripod_kube_api::meta::{items, text};

use crate::{ApiError, Client, Error, Options, RETRY_INTERVAL, TlsProvider, io_error, write_file};

/// How API servers are reached and trusted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClientConfig {
    /// `HOST:PORT` of each member, the best first.
    pub servers: Vec<String>,
    /// Certificate of the cluster's authority, PEM.
    pub ca_file: PathBuf,
    /// Certificate and key, PEM.
    pub certificate: Option<(PathBuf, PathBuf)>,
    /// A token, where there is no certificate.
    pub token: Option<String>,
}

impl ClientConfig {
    /// Reads a kubeconfig; what is inside it is written to files in `dir`.
    ///
    /// # Errors
    /// [`Error`] with what is missing.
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
            .ok_or_else(|| invalid("has no current context"))?;
        let cluster = find_by_name("clusters", text(&context, "context.cluster"))
            .ok_or_else(|| invalid("has no such cluster"))?;
        let user = find_by_name("users", text(&context, "context.user"))
            .ok_or_else(|| invalid("has no such user"))?;
        let (cluster, user) = (&cluster["cluster"], &user["user"]);
        let server = text(cluster, "server")
            .strip_prefix("https://")
            .ok_or_else(|| invalid("the server is no https URL"))?;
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
            let target = dir.join(format!("start-{name}.pem"));
            write_file(&target, &bytes, 0o600)
                .map_err(io_error(format!("write {}", target.display())))?;
            Ok(Some(target))
        };
        let ca_file = file(cluster, "certificate-authority")?
            .ok_or_else(|| invalid("has no certificate-authority"))?;
        let certificate = file(user, "client-certificate")?.zip(file(user, "client-key")?);
        let token = Some(text(user, "token").to_owned()).filter(|token| !token.is_empty());
        if certificate.is_none() && token.is_none() {
            return Err(invalid("its user has neither a certificate nor a token"));
        }
        Ok(Self { servers: vec![server], ca_file, certificate, token })
    }
}

/// Where members are kept that the agent has learned of, one `HOST:PORT` a line.
fn members_file(options: &Options) -> PathBuf {
    options.dir.join("members")
}

/// Keeps the members for the next start: the one that the agent was first told of may be gone by then.
pub(crate) fn save_members(options: &Options, servers: &[String]) {
    let file = members_file(options);
    if let Err(error) = write_file(&file, servers.join("\n").as_bytes(), 0o600) {
        tracing::warn!(%error, file = %file.display(), "the cluster's members are not kept for the next start");
    }
}

/// The members that were kept. Another cluster's do no harm: they have another authority.
pub(crate) fn load_members(options: &Options) -> Vec<String> {
    let content = std::fs::read_to_string(members_file(options)).unwrap_or_default();
    content.lines().map(str::to_owned).collect()
}

/// Who signs certificates of nodes.
const SIGNER: &str = "kubernetes.io/kube-apiserver-client-kubelet";
/// Age at which a certificate is replaced, and the time between two looks at it.
const RENEWAL_AGE: Duration = Duration::from_secs(180 * 24 * 3600);
const RENEWAL_CHECK_INTERVAL: Duration = Duration::from_secs(3600);
/// Looks whether the request is signed, and the time between two.
const CSR_POLLS_MAX: u32 = 150;
const CSR_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Sees to it that the client has the node's own certificate: the one from before, or a new one.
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
            // Another cluster, or too old: ask for a new one with what we were started with.
            Err(error) => {
                tracing::info!(%error, "the node's certificate is not good here; asking for another one");
                client.set_config(bootstrap_config);
            }
        }
    }
    request_certificate(client, options, tls, node_config).await
}

/// Whether it is time for another one: they are good for a year.
fn needs_renewal(certificate: &Path) -> bool {
    let modified = certificate.metadata().and_then(|metadata| metadata.modified()).ok();
    modified.and_then(|modified| modified.elapsed().ok()).is_some_and(|age| age > RENEWAL_AGE)
}

/// Has the node's certificate renewed in time, as long as the agent runs.
pub(crate) async fn rotate_certificate(client: &Client, options: &Options, tls: &dyn TlsProvider) {
    loop {
        tokio::time::sleep(RENEWAL_CHECK_INTERVAL).await;
        if needs_renewal(&options.dir.join("node.crt")) {
            let node_config = client.config();
            match request_certificate(client, options, tls, node_config).await {
                Ok(()) => tracing::info!("the node has a new certificate"),
                Err(error) => tracing::warn!(%error, "the node's certificate is not renewed yet"),
            }
        }
    }
}

/// Asks for a certificate and uses it; `own` says where it lies.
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
                "the cluster gives this node no certificate: {reason}"
            )));
        }
        let is_approved =
            items(&csr, "status.conditions").any(|condition| text(condition, "type") == "Approved");
        polls_since_approval += u32::from(is_approved);
        polls += 1;
        if !is_approved && polls.is_multiple_of(CSR_POLLS_MAX) {
            tracing::warn!("this node's certificate waits for: kubectl certificate approve {name}");
        }
        tokio::time::sleep(CSR_POLL_INTERVAL).await;
    }
    Err(Error::Preflight(format!(
        "nobody signed the node's certificate ({name}): does a leader run?"
    )))
}

/// Asks again as long as nobody answers: an agent may start before its cluster.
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

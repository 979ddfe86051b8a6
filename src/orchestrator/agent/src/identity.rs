//! Node credentials: TLS bootstrapping, and requests for client certificates.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use k8s_openapi::{
    ByteString,
    api::{
        certificates::v1::{CertificateSigningRequest, CertificateSigningRequestSpec},
        core::v1::Node,
    },
};
use kube::api::{ObjectMeta, PostParams};
use serde::Deserialize;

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

/// The parts of a kubeconfig that the agent reads.
#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Kubeconfig {
    current_context: Option<String>,
    contexts: Option<Vec<Named>>,
    clusters: Option<Vec<Named>>,
    users: Option<Vec<Named>>,
}

#[derive(Deserialize)]
struct Named {
    name: Option<String>,
    #[serde(alias = "cluster", alias = "user")]
    context: Option<Entry>,
}

/// The fields of a context, a cluster or a user.
#[derive(Default, Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Entry {
    cluster: Option<String>,
    user: Option<String>,
    server: Option<String>,
    certificate_authority: Option<String>,
    certificate_authority_data: Option<String>,
    client_certificate: Option<String>,
    client_certificate_data: Option<String>,
    client_key: Option<String>,
    client_key_data: Option<String>,
    token: Option<String>,
}

fn find_entry(list: Option<Vec<Named>>, name: Option<String>) -> Option<Entry> {
    Some(list?.into_iter().find(|entry| entry.name == name)?.context.unwrap_or_default())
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
        let config: Kubeconfig =
            serde_saphyr::from_str(&content).map_err(|error| invalid(&error.to_string()))?;
        let context = find_entry(config.contexts, config.current_context)
            .ok_or_else(|| invalid("current context not found"))?;
        let cluster = find_entry(config.clusters, context.cluster)
            .ok_or_else(|| invalid("cluster of the current context not found"))?;
        let user = find_entry(config.users, context.user)
            .ok_or_else(|| invalid("user of the current context not found"))?;
        let server = cluster
            .server
            .as_deref()
            .unwrap_or_default()
            .strip_prefix("https://")
            .ok_or_else(|| invalid("server is not an https URL"))?;
        let server = server.trim_end_matches('/');
        let server = if server.contains(':') { server.to_owned() } else { format!("{server}:443") };
        std::fs::create_dir_all(dir).map_err(io_error(format!("create {}", dir.display())))?;
        let non_empty = |field: Option<String>| field.filter(|text| !text.is_empty());
        let file = |name: &str, file_name, data| -> Result<Option<PathBuf>, Error> {
            let Some(data) = non_empty(data) else {
                let parent = path.parent().unwrap_or(Path::new("."));
                return Ok(non_empty(file_name).map(|file_name| parent.join(file_name)));
            };
            let bytes =
                STANDARD.decode(data).map_err(|error| invalid(&format!("{name}-data: {error}")))?;
            let target = bootstrap_file(dir, name);
            write_file(&target, &bytes, 0o600)
                .map_err(io_error(format!("write {}", target.display())))?;
            Ok(Some(target))
        };
        let (ca_file, ca_data) =
            (cluster.certificate_authority, cluster.certificate_authority_data);
        let ca_file = file("certificate-authority", ca_file, ca_data)?
            .ok_or_else(|| invalid("certificate-authority is not set"))?;
        let certificate =
            file("client-certificate", user.client_certificate, user.client_certificate_data);
        let certificate =
            match (certificate, file("client-key", user.client_key, user.client_key_data)) {
                // The disk may be full. A node that has joined can do with its own certificate.
                (Err(Error::Io { .. }), _) | (_, Err(Error::Io { .. }))
                    if node_file(dir).exists() =>
                {
                    Some((node_file(dir), node_file(dir)))
                }
                (certificate, key) => certificate?.zip(key?),
            };
        let token = non_empty(user.token);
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
/// Maximum number of polls for an approved CSR to be signed.
const CSR_POLLS_MAX: u32 = 150;
const CSR_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Returns the file with the node's certificate and key. In one file, they are replaced together.
pub(crate) fn node_file(dir: &Path) -> PathBuf {
    dir.join("node.key")
}

/// Like [`write_file`], for a private file that must survive a power cut.
pub(crate) fn write_credential(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    if std::fs::read(path).is_ok_and(|current| current == bytes) {
        return Ok(());
    }
    let staged = path.with_extension("staged");
    write_file(&staged, bytes, 0o600)?;
    std::fs::File::open(&staged)?.sync_all()?;
    std::fs::rename(staged, path)?;
    path.parent().map_or(Ok(()), |dir| std::fs::File::open(dir)?.sync_all())
}

/// Switches the client to the node certificate, requesting one if there is no valid one on disk.
pub(crate) async fn ensure_certificate(
    client: &Client,
    options: &Options,
    tls: &dyn TlsProvider,
) -> Result<(), Error> {
    let file = node_file(&options.dir);
    let node_config = ClientConfig {
        certificate: Some((file.clone(), file.clone())),
        token: None,
        ..client.config()
    };
    if std::fs::read(&file).is_ok_and(|pem| tls.inspect(&pem).is_some()) {
        let bootstrap_config = client.config();
        match try_certificate(client, &options.name, &node_config, &bootstrap_config).await {
            Ok(()) => return Ok(()),
            Err(error) if error.is_not_found() => return Ok(()),
            // Expired or issued by another cluster: fall back to the bootstrap credentials.
            Err(error) => {
                tracing::info!(%error, "node certificate was rejected; requesting a new one");
                client.set_config(bootstrap_config);
            }
        }
    }
    request_certificate(client, options, tls).await
}

/// Reads the Node with the node certificate, and waits while the API server is down.
///
/// A certificate that is rejected during the TLS handshake looks like an unreachable server. It
/// counts as rejected if the bootstrap credentials got a response just before.
async fn try_certificate(
    client: &Client,
    name: &str,
    node_config: &ClientConfig,
    bootstrap_config: &ClientConfig,
) -> Result<(), ApiError> {
    let get_with = |config: &ClientConfig| {
        client.set_config(config.clone());
        let nodes = client.api::<Node>();
        async move { Box::pin(nodes.get(name)).await.map(drop).map_err(ApiError::from) }
    };
    let mut can_bootstrap = false;
    loop {
        match get_with(node_config).await {
            Err(error) if error.code == 0 && can_bootstrap => return Err(error),
            Err(error) if error.is_transient() => {
                tracing::info!(%error, "waiting for the API server");
            }
            result => return result,
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
        let response = get_with(bootstrap_config).await;
        can_bootstrap = !response.is_err_and(|error| error.is_transient() || error.code == 401);
    }
}

/// Requests a certificate, saves it and switches the client to it.
pub(crate) async fn request_certificate(
    client: &Client,
    options: &Options,
    tls: &dyn TlsProvider,
) -> Result<(), Error> {
    let user = format!("system:node:{}", options.name);
    let request = tls.generate_csr(&user, "system:nodes").map_err(io_error("generate a key"))?;
    let object = CertificateSigningRequest {
        metadata: ObjectMeta { generate_name: Some("node-csr-".to_owned()), ..Default::default() },
        spec: CertificateSigningRequestSpec {
            request: ByteString(request.csr.into_bytes()),
            signer_name: SIGNER.to_owned(),
            usages: Some(vec!["digital signature".to_owned(), "client auth".to_owned()]),
            ..Default::default()
        },
        status: None,
    };
    let (api, params) = (client.api::<CertificateSigningRequest>(), PostParams::default());
    let created = retry_transient(|| api.create(&params, &object)).await?;
    let name = created.metadata.name.unwrap_or_default();
    let (mut polls_since_approval, mut polls) = (0, 0_u32);
    while polls_since_approval < CSR_POLLS_MAX {
        let status = retry_transient(|| api.get(&name)).await?.status.unwrap_or_default();
        if let Some(ByteString(signed)) = status.certificate.filter(|signed| !signed.0.is_empty()) {
            let both = [&signed[..], request.key.as_bytes()].join(&b'\n');
            let file = node_file(&options.dir);
            write_credential(&file, &both)
                .map_err(io_error(format!("write {}", file.display())))?;
            let certificate = Some((file.clone(), file));
            client.set_config(ClientConfig { certificate, token: None, ..client.config() });
            return Ok(());
        }
        let conditions = status.conditions.unwrap_or_default();
        let denial = conditions.iter().find(|it| matches!(it.type_.as_str(), "Denied" | "Failed"));
        if let Some(denial) = denial {
            let reason = denial.message.as_deref().unwrap_or_default();
            return Err(Error::Preflight(format!(
                "node certificate signing request was denied or failed: {reason}"
            )));
        }
        let is_approved = conditions.iter().any(|condition| condition.type_ == "Approved");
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
pub(crate) async fn retry_transient<K, F>(call: impl Fn() -> F) -> Result<K, ApiError>
where
    F: Future<Output = kube::Result<K>>,
{
    loop {
        match call().await.map_err(ApiError::from) {
            Err(error) if error.is_transient() => {
                tracing::info!(%error, "waiting for the API server")
            }
            other => return other,
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kubeconfig_yields_the_current_context_and_ignores_unknown_fields() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("kubeconfig");
        let text = "
current-context: 1
preferences: {}
contexts: [{name: 1, context: {cluster: c, user: u, namespace: n}}]
clusters: [{name: c, cluster: {server: 'https://host/', certificate-authority: ca.crt}}]
users:
- {name: other, user: {exec: {command: login}}}
- {name: empty, user: null}
- {name: u, user: {client-certificate-data: YQ==, client-key: key.pem, token: ''}}";
        std::fs::write(&path, text).unwrap();
        let expected = ClientConfig {
            servers: vec!["host:443".to_owned()],
            ca_file: dir.path().join("ca.crt"),
            certificate: Some((
                bootstrap_file(dir.path(), "client-certificate"),
                dir.path().join("key.pem"),
            )),
            token: None,
        };
        assert_eq!(ClientConfig::from_kubeconfig(&path, dir.path()).unwrap(), expected);
        std::fs::write(&path, text.replace("user: u,", "user: empty,")).unwrap();
        let error = ClientConfig::from_kubeconfig(&path, dir.path()).unwrap_err();
        assert!(error.to_string().contains("neither a client certificate nor a token"), "{error}");
    }
}

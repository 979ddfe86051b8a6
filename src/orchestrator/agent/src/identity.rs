//! How the agent proves who it is: with whatever starts it at first, then with a certificate of its own.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Value, json};
use tripod_kube_api::meta::{items, text};

use crate::{ApiError, Client, Error, Options, RETRY, Security, io_error, write_file};

/// How API servers are reached and trusted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Access {
    /// `HOST:PORT` of each member, the best first.
    pub servers: Vec<String>,
    /// Certificate of the cluster's authority, PEM.
    pub authority: PathBuf,
    /// Certificate and key, PEM.
    pub certificate: Option<(PathBuf, PathBuf)>,
    /// A token, where there is no certificate.
    pub token: Option<String>,
}

impl Access {
    /// Reads a kubeconfig; what is inside it is written to files in `dir`.
    ///
    /// # Errors
    /// [`Error`] with what is missing.
    pub fn of_kubeconfig(path: &Path, dir: &Path) -> Result<Self, Error> {
        let shown = path.display();
        let wrong = |why: &str| Error::Unfit(format!("{shown}: {why}"));
        let content = std::fs::read_to_string(path).map_err(io_error(format!("read {shown}")))?;
        let config: Value =
            serde_saphyr::from_str(&content).map_err(|error| wrong(&error.to_string()))?;
        let named = |list: &str, name: &str| {
            items(&config, list).find(|one| text(one, "name") == name).cloned()
        };
        let context = named("contexts", text(&config, "current-context"))
            .ok_or_else(|| wrong("has no current context"))?;
        let cluster = named("clusters", text(&context, "context.cluster"))
            .ok_or_else(|| wrong("has no such cluster"))?;
        let user = named("users", text(&context, "context.user"))
            .ok_or_else(|| wrong("has no such user"))?;
        let (cluster, user) = (&cluster["cluster"], &user["user"]);
        let server = text(cluster, "server")
            .strip_prefix("https://")
            .ok_or_else(|| wrong("the server is no https URL"))?;
        let server = server.trim_end_matches('/');
        let server = if server.contains(':') { server.to_owned() } else { format!("{server}:443") };
        std::fs::create_dir_all(dir).map_err(io_error(format!("make {}", dir.display())))?;
        let file = |object: &Value, name: &str| -> Result<Option<PathBuf>, Error> {
            let data = text(object, &format!("{name}-data"));
            if data.is_empty() {
                let named = text(object, name);
                return Ok((!named.is_empty())
                    .then(|| path.parent().unwrap_or(Path::new(".")).join(named)));
            }
            let bytes =
                STANDARD.decode(data).map_err(|error| wrong(&format!("{name}-data: {error}")))?;
            let place = dir.join(format!("start-{name}.pem"));
            write_file(&place, &bytes, 0o600)
                .map_err(io_error(format!("write {}", place.display())))?;
            Ok(Some(place))
        };
        let authority = file(cluster, "certificate-authority")?
            .ok_or_else(|| wrong("has no certificate-authority"))?;
        let certificate = file(user, "client-certificate")?.zip(file(user, "client-key")?);
        let token = Some(text(user, "token").to_owned()).filter(|token| !token.is_empty());
        if certificate.is_none() && token.is_none() {
            return Err(wrong("its user has neither a certificate nor a token"));
        }
        Ok(Self { servers: vec![server], authority, certificate, token })
    }
}

/// Where members are kept that the agent has learned of, one `HOST:PORT` a line.
fn members_file(options: &Options) -> PathBuf {
    options.dir.join("members")
}

/// Keeps the members for the next start: the one that the agent was first told of may be gone by then.
pub(crate) fn remember(options: &Options, servers: &[String]) {
    let file = members_file(options);
    if let Err(error) = write_file(&file, servers.join("\n").as_bytes(), 0o600) {
        tracing::warn!(%error, file = %file.display(), "the cluster's members are not kept for the next start");
    }
}

/// The members that were kept. Another cluster's do no harm: they have another authority.
pub(crate) fn remembered(options: &Options) -> Vec<String> {
    let kept = std::fs::read_to_string(members_file(options)).unwrap_or_default();
    kept.lines().map(str::to_owned).collect()
}

/// Who signs certificates of nodes.
const SIGNER: &str = "kubernetes.io/kube-apiserver-client-kubelet";
/// Age at which a certificate is replaced, and the time between two looks at it.
const RENEWED: Duration = Duration::from_secs(180 * 24 * 3600);
const RENEWAL_LOOK: Duration = Duration::from_secs(3600);
/// Looks whether the request is signed, and the time between two.
const LOOKS_MAX: u32 = 150;
const LOOK: Duration = Duration::from_millis(200);

/// Sees to it that the client has the node's own certificate: the one from before, or a new one.
pub(crate) async fn obtain(
    client: &Client,
    options: &Options,
    security: &dyn Security,
) -> Result<(), Error> {
    let (certificate, key) = (options.dir.join("node.crt"), options.dir.join("node.key"));
    let own = Access {
        certificate: Some((certificate.clone(), key.clone())),
        token: None,
        ..client.access()
    };
    if certificate.exists() && key.exists() {
        let before = client.access();
        client.change_access(own.clone());
        let path = format!("/api/v1/nodes/{}", options.name);
        match patient(|| client.get(&path)).await {
            Ok(_) if is_old(&certificate) => return ask(client, options, security, own).await,
            Ok(_) => return Ok(()),
            Err(error) if error.is_not_found() => return Ok(()),
            // Another cluster, or too old: ask for a new one with what we were started with.
            Err(error) => {
                tracing::info!(%error, "the node's certificate is not good here; asking for another one");
                client.change_access(before);
            }
        }
    }
    ask(client, options, security, own).await
}

/// Whether it is time for another one: they are good for a year.
fn is_old(certificate: &Path) -> bool {
    let written = certificate.metadata().and_then(|known| known.modified()).ok();
    written.and_then(|written| written.elapsed().ok()).is_some_and(|age| age > RENEWED)
}

/// Has the node's certificate renewed in time, as long as the agent runs.
pub(crate) async fn keep(client: &Client, options: &Options, security: &dyn Security) {
    loop {
        tokio::time::sleep(RENEWAL_LOOK).await;
        if is_old(&options.dir.join("node.crt")) {
            let own = client.access();
            match ask(client, options, security, own).await {
                Ok(()) => tracing::info!("the node has a new certificate"),
                Err(error) => tracing::warn!(%error, "the node's certificate is not renewed yet"),
            }
        }
    }
}

/// Asks for a certificate and uses it; `own` says where it lies.
async fn ask(
    client: &Client,
    options: &Options,
    security: &dyn Security,
    own: Access,
) -> Result<(), Error> {
    let (certificate, key) = own.certificate.clone().unwrap_or_default();
    let user = format!("system:node:{}", options.name);
    let request = security.request(&user, "system:nodes").map_err(io_error("make a key"))?;
    let object = json!({
        "apiVersion": "certificates.k8s.io/v1", "kind": "CertificateSigningRequest",
        "metadata": { "generateName": "node-csr-" },
        "spec": { "request": STANDARD.encode(&request.request), "signerName": SIGNER,
            "usages": ["digital signature", "client auth"] },
    });
    let all = "/apis/certificates.k8s.io/v1/certificatesigningrequests";
    let made = patient(|| client.create(all, &object)).await?;
    let name = text(&made, "metadata.name").to_owned();
    let (mut approved, mut looks) = (0, 0_u32);
    while approved < LOOKS_MAX {
        let path = format!("{all}/{name}");
        let now = patient(|| client.get(&path)).await?;
        let signed = text(&now, "status.certificate");
        if !signed.is_empty() {
            let bytes = STANDARD.decode(signed).map_err(|error| Error::Unfit(error.to_string()))?;
            for (path, bytes) in [(&key, request.key.as_bytes()), (&certificate, &bytes)] {
                write_file(path, bytes, 0o600)
                    .map_err(io_error(format!("write {}", path.display())))?;
            }
            client.change_access(own);
            return Ok(());
        }
        let refused = items(&now, "status.conditions")
            .find(|one| ["Denied", "Failed"].contains(&text(one, "type")));
        if let Some(refused) = refused {
            let why = text(refused, "message");
            return Err(Error::Unfit(format!("the cluster gives this node no certificate: {why}")));
        }
        let is_approved =
            items(&now, "status.conditions").any(|one| text(one, "type") == "Approved");
        approved += u32::from(is_approved);
        looks += 1;
        if !is_approved && looks.is_multiple_of(LOOKS_MAX) {
            tracing::warn!("this node's certificate waits for: kubectl certificate approve {name}");
        }
        tokio::time::sleep(LOOK).await;
    }
    Err(Error::Unfit(format!("nobody signed the node's certificate ({name}): does a leader run?")))
}

/// Asks again as long as nobody answers: an agent may start before its cluster.
async fn patient<F>(call: impl Fn() -> F) -> Result<Value, ApiError>
where
    F: Future<Output = Result<Value, ApiError>>,
{
    loop {
        match call().await {
            Err(error) if error.is_passing() => {
                tracing::info!(%error, "waiting for the API server");
                tokio::time::sleep(RETRY).await;
            }
            other => return other,
        }
    }
}

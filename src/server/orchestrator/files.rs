//! The API server's files: certificates and the admin kubeconfig.

use std::{
    fs, io,
    io::Write as _,
    net::{Ipv4Addr, SocketAddr},
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use tripod_control_plane::ca::{CertAndKey, ClusterCa, MASTERS_GROUP, Subject};

use super::{StartError, start_error};
use crate::config::Config;

/// Name of the subdirectory of the data directory.
const DIR: &str = "kubernetes";
/// File name of the admin kubeconfig.
pub(super) const KUBECONFIG: &str = "admin.kubeconfig";

/// Name of the current context and its cluster, which point to the member that wrote the file.
const DEFAULT_CONTEXT: &str = "tripod";

/// Age at which the kubeconfig is regenerated. Its certificate is valid for a year.
const KUBECONFIG_AGE_MAX: Duration = Duration::from_secs(180 * 24 * 3600);

/// Paths of the TLS files.
pub(super) struct Files {
    pub(super) ca: PathBuf,
    pub(super) certificate: PathBuf,
    pub(super) key: PathBuf,
}

/// Returns the path of the admin kubeconfig in a data directory.
#[must_use]
pub fn kubeconfig_path(data_dir: &Path) -> PathBuf {
    data_dir.join(DIR).join(KUBECONFIG)
}

/// Writes fresh certificates.
pub(super) fn write(
    config: &Config,
    ca: &ClusterCa,
    hosts: Vec<String>,
    address: SocketAddr,
    now: i64,
) -> Result<Files, StartError> {
    let dir = config.data_dir.join(DIR);
    let io = |source| StartError::Io { action: format!("write to {}", dir.display()), source };
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir).map_err(io)?;
    let server = Subject { name: "kube-apiserver".to_owned(), groups: Vec::new(), hosts };
    let issue = |subject| {
        ca.issue(subject, now).map_err(|reason| start_error("issue certificates", reason))
    };
    let server = issue(&server)?;
    let admin = Subject {
        name: "kubernetes-admin".to_owned(),
        groups: vec![MASTERS_GROUP.to_owned()],
        hosts: Vec::new(),
    };
    let admin = issue(&admin)?;
    // A wildcard listener is reachable on loopback.
    let ip = if address.ip().is_unspecified() { Ipv4Addr::LOCALHOST.into() } else { address.ip() };
    let server_url = format!("https://{}", SocketAddr::new(ip, address.port()));
    let files = Files {
        ca: dir.join("ca.crt"),
        certificate: dir.join("server.crt"),
        key: dir.join("server.key"),
    };
    for (path, text) in [
        (&files.ca, &ca.certificate),
        (&files.key, &server.key),
        (&files.certificate, &server.certificate),
    ] {
        write_private(path, text).map_err(io)?;
    }
    let path = dir.join(KUBECONFIG);
    let contexts = contexts(config, &server_url, address.port());
    if !is_reusable(&path, &contexts, &ca.certificate) {
        write_private(&path, &kubeconfig(&contexts, &ca.certificate, &admin)).map_err(io)?;
    }
    Ok(files)
}

/// Returns the name and server URL of each context: the default one, then one per center. A center
/// is represented by this member or else by its first, which is assumed to use the same `port`.
fn contexts(config: &Config, server_url: &str, port: u16) -> Vec<(String, String)> {
    let mut contexts = vec![(DEFAULT_CONTEXT.to_owned(), server_url.to_owned())];
    for member in &config.center_members {
        let name = match member.center.as_str() {
            DEFAULT_CONTEXT => format!("center/{DEFAULT_CONTEXT}"),
            center => center.to_owned(),
        };
        if contexts.iter().any(|(existing, _)| *existing == name) {
            continue;
        }
        let authority = member.client_url.authority();
        let host = authority.rsplit_once(':').map_or(&*authority, |(host, _)| host);
        let is_local = member.center == config.center;
        let url = if is_local { server_url.to_owned() } else { format!("https://{host}:{port}") };
        contexts.push((name, url));
    }
    contexts
}

/// Returns whether an existing kubeconfig has these servers and is not close to expiry. Reusing
/// it preserves the user's contexts and namespaces.
fn is_reusable(path: &Path, contexts: &[(String, String)], ca: &str) -> bool {
    let age = fs::metadata(path)
        .and_then(|metadata| metadata.modified())
        .ok()
        .and_then(|modified| modified.elapsed().ok());
    let text = fs::read_to_string(path).unwrap_or_default();
    age.is_some_and(|age| age < KUBECONFIG_AGE_MAX)
        && contexts.iter().all(|(name, server)| text.contains(name) && text.contains(server))
        && text.contains(&STANDARD.encode(ca))
}

/// Atomically writes a file with mode 0600.
fn write_private(path: &Path, text: &str) -> io::Result<()> {
    let temp = path.with_extension("new");
    let _ = fs::remove_file(&temp);
    let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&temp)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(temp, path)
}

/// Renders a kubeconfig with embedded credentials, and a cluster for each context.
fn kubeconfig(contexts: &[(String, String)], ca: &str, user: &CertAndKey) -> String {
    let [ca, certificate, key] =
        [ca, &user.certificate, &user.key].map(|text| STANDARD.encode(text));
    let (mut cluster_list, mut context_list) = (String::new(), String::new());
    for (name, server) in contexts {
        // Quoted so that YAML does not parse names like `1` or `no` as non-strings.
        let name = serde_json::Value::from(name.as_str());
        cluster_list += &format!(
            "- name: {name}\n  cluster:\n    server: {server}\n    certificate-authority-data: {ca}\n"
        );
        context_list += &format!(
            "- name: {name}\n  context:\n    cluster: {name}\n    user: kubernetes-admin\n"
        );
    }
    format!(
        "apiVersion: v1\nkind: Config\ncurrent-context: {DEFAULT_CONTEXT}\n\
         clusters:\n{cluster_list}\
         users:\n- name: kubernetes-admin\n  user:\n    client-certificate-data: {certificate}\n    client-key-data: {key}\n\
         contexts:\n{context_list}"
    )
}

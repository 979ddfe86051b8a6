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

/// Name of the subdirectory of the data directory.
const DIR: &str = "kubernetes";
/// File name of the admin kubeconfig.
pub(super) const KUBECONFIG: &str = "admin.kubeconfig";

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
    data_dir: &Path,
    ca: &ClusterCa,
    hosts: Vec<String>,
    address: SocketAddr,
    now: i64,
) -> Result<Files, StartError> {
    let dir = data_dir.join(DIR);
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
    if !is_reusable(&path, &server_url, &ca.certificate) {
        write_private(&path, &kubeconfig(&server_url, &ca.certificate, &admin)).map_err(io)?;
    }
    Ok(files)
}

/// Returns whether an existing kubeconfig matches this server and is not close to expiry. Reusing
/// it preserves the user's contexts and namespaces.
fn is_reusable(path: &Path, server: &str, ca: &str) -> bool {
    let age = fs::metadata(path)
        .and_then(|metadata| metadata.modified())
        .ok()
        .and_then(|modified| modified.elapsed().ok());
    let text = fs::read_to_string(path).unwrap_or_default();
    age.is_some_and(|age| age < KUBECONFIG_AGE_MAX)
        && text.contains(server)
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

/// Renders a kubeconfig with embedded credentials.
fn kubeconfig(server: &str, ca: &str, user: &CertAndKey) -> String {
    let encoded = |text: &str| STANDARD.encode(text);
    format!(
        "apiVersion: v1\nkind: Config\ncurrent-context: tripod\n\
         clusters:\n- name: tripod\n  cluster:\n    server: {server}\n    certificate-authority-data: {}\n\
         users:\n- name: kubernetes-admin\n  user:\n    client-certificate-data: {}\n    client-key-data: {}\n\
         contexts:\n- name: tripod\n  context:\n    cluster: tripod\n    user: kubernetes-admin\n",
        encoded(ca),
        encoded(&user.certificate),
        encoded(&user.key),
    )
}

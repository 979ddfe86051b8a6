//! Files of a member's API server: certificates, and the administrator's way in.

use std::{
    fs, io,
    io::Write as _,
    net::{Ipv4Addr, SocketAddr},
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use tripod_control_plane::authority::{Issued, MASTERS, Stored, Subject};

use super::{StartError, failed};

/// Folder inside the data directory.
const DIR: &str = "kubernetes";
/// The administrator's kubeconfig in it.
pub(super) const KUBECONFIG: &str = "admin.kubeconfig";

/// An older one is made anew: its certificate lives for a year.
const KUBECONFIG_AGE_MAX: Duration = Duration::from_secs(180 * 24 * 3600);

/// Where everything lies.
pub(super) struct Files {
    pub(super) authority: PathBuf,
    pub(super) certificate: PathBuf,
    pub(super) key: PathBuf,
}

/// The administrator's kubeconfig of a member's data directory.
#[must_use]
pub fn kubeconfig_of(data_dir: &Path) -> PathBuf {
    data_dir.join(DIR).join(KUBECONFIG)
}

/// Writes fresh certificates.
pub(super) fn write(
    data_dir: &Path,
    authority: &Stored,
    hosts: Vec<String>,
    address: SocketAddr,
    now: i64,
) -> Result<Files, StartError> {
    let dir = data_dir.join(DIR);
    let io = |source| StartError::Io { action: format!("write to {}", dir.display()), source };
    fs::DirBuilder::new().recursive(true).mode(0o700).create(&dir).map_err(io)?;
    let server = Subject { name: "kube-apiserver".to_owned(), groups: Vec::new(), hosts };
    let issue =
        |subject| authority.issue(subject, now).map_err(|why| failed("make certificates", why));
    let server = issue(&server)?;
    let admin = Subject {
        name: "kubernetes-admin".to_owned(),
        groups: vec![MASTERS.to_owned()],
        hosts: Vec::new(),
    };
    let admin = issue(&admin)?;
    // Who listens everywhere is reached here, too.
    let ip = if address.ip().is_unspecified() { Ipv4Addr::LOCALHOST.into() } else { address.ip() };
    let server_url = format!("https://{}", SocketAddr::new(ip, address.port()));
    let files = Files {
        authority: dir.join("ca.crt"),
        certificate: dir.join("server.crt"),
        key: dir.join("server.key"),
    };
    for (path, text) in [
        (&files.authority, &authority.certificate),
        (&files.key, &server.key),
        (&files.certificate, &server.certificate),
    ] {
        replace(path, text).map_err(io)?;
    }
    let path = dir.join(KUBECONFIG);
    if !still_works(&path, &server_url, &authority.certificate) {
        replace(&path, &kubeconfig(&server_url, &authority.certificate, &admin)).map_err(io)?;
    }
    Ok(files)
}

/// Whether a kubeconfig leads to this server, and for a good while yet. It may have contexts and namespaces by now that
/// its user has set.
fn still_works(path: &Path, server: &str, authority: &str) -> bool {
    let age =
        fs::metadata(path).and_then(|found| found.modified()).ok().and_then(|at| at.elapsed().ok());
    let text = fs::read_to_string(path).unwrap_or_default();
    age.is_some_and(|age| age < KUBECONFIG_AGE_MAX)
        && text.contains(server)
        && text.contains(&STANDARD.encode(authority))
}

/// Writes a file that its owner alone may read, as a whole or not at all.
fn replace(path: &Path, text: &str) -> io::Result<()> {
    let next = path.with_extension("new");
    let _ = fs::remove_file(&next);
    let mut file = fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&next)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(next, path)
}

/// A kubeconfig with everything inside.
fn kubeconfig(server: &str, authority: &str, user: &Issued) -> String {
    let encoded = |text: &str| STANDARD.encode(text);
    format!(
        "apiVersion: v1\nkind: Config\ncurrent-context: tripod\n\
         clusters:\n- name: tripod\n  cluster:\n    server: {server}\n    certificate-authority-data: {}\n\
         users:\n- name: kubernetes-admin\n  user:\n    client-certificate-data: {}\n    client-key-data: {}\n\
         contexts:\n- name: tripod\n  context:\n    cluster: tripod\n    user: kubernetes-admin\n",
        encoded(authority),
        encoded(&user.certificate),
        encoded(&user.key),
    )
}

//! The API server's files: certificates and the admin kubeconfig.

use std::{
    fs, io,
    net::{Ipv4Addr, SocketAddr},
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use tripod_common::fs::replace_file;
use tripod_control_plane::ca::CertAndKey;
use tripod_net::tls::{self, Acceptor, HANDSHAKE_TIMEOUT, HANDSHAKES_MAX, Settings};

use crate::config::Config;

/// Name of the subdirectory of the data directory.
const DIR: &str = "kubernetes";
/// File name of the admin kubeconfig.
pub(super) const KUBECONFIG: &str = "admin.kubeconfig";

/// Name of the current context and its cluster, which point to the member that wrote the file.
const DEFAULT_CONTEXT: &str = "tripod";

/// File name of the trusted CAs.
const CA: &str = "ca.crt";
/// File name of the serving certificate and its key. In one file, they are replaced together.
const SERVER: &str = "server.pem";

/// The directory of these files.
#[derive(Clone)]
pub(super) struct Files {
    dir: PathBuf,
    /// The name and server URL of each context of the kubeconfig.
    contexts: Vec<(String, String)>,
}

/// Returns the path of the admin kubeconfig in a data directory.
#[must_use]
pub fn kubeconfig_path(data_dir: &Path) -> PathBuf {
    data_dir.join(DIR).join(KUBECONFIG)
}

impl Files {
    /// Describes the files of a member that listens on `address`.
    pub(super) fn new(config: &Config, address: SocketAddr) -> Self {
        // A wildcard listener is reachable on loopback.
        let ip =
            if address.ip().is_unspecified() { Ipv4Addr::LOCALHOST.into() } else { address.ip() };
        let server_url = format!("https://{}", SocketAddr::new(ip, address.port()));
        let contexts = contexts(config, &server_url, address.port());
        Self { dir: config.data_dir.join(DIR), contexts }
    }

    /// Returns an acceptor that uses the files from the first handshake after they are written.
    pub(super) fn acceptor(&self, proxy_ca_file: &Path) -> Result<Acceptor, tls::Error> {
        let settings = Settings {
            cert_file: self.dir.join(SERVER),
            key_file: self.dir.join(SERVER),
            trusted_ca_file: self.dir.join(CA),
            proxy_ca_file: proxy_ca_file.to_owned(),
            client_cert_optional: true,
            protocols: &[b"h2", b"http/1.1"],
            ..Settings::default()
        };
        Acceptor::with_limits(settings, HANDSHAKE_TIMEOUT, HANDSHAKES_MAX, Duration::ZERO)
    }

    /// Replaces all files. `ca` holds the PEM-encoded CAs to trust.
    pub(super) fn write(
        &self,
        ca: &str,
        server: &CertAndKey,
        admin: &CertAndKey,
    ) -> Result<(), String> {
        let read = |name| fs::read_to_string(self.dir.join(name)).unwrap_or_default();
        let (existing, old_ca) = (read(KUBECONFIG), read(CA));
        let has_contexts = (self.contexts.iter())
            .all(|(name, server)| existing.contains(name) && existing.contains(server));
        let renewed = renew_kubeconfig(&existing, &old_ca, ca, admin).filter(|_| has_contexts);
        let text = renewed.unwrap_or_else(|| kubeconfig(&self.contexts, ca, admin));
        let failed = |error: io::Error| format!("cannot write to {}: {error}", self.dir.display());
        fs::DirBuilder::new().recursive(true).mode(0o700).create(&self.dir).map_err(failed)?;
        let server = format!("{}{}", server.certificate, server.key);
        for (name, text) in [(SERVER, server.as_str()), (CA, ca), (KUBECONFIG, text.as_str())] {
            replace_file(&self.dir.join(name), text.as_bytes(), 0o600)
                .map_err(|error| failed(error.source))?;
        }
        Ok(())
    }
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

/// Replaces the administrator's credentials and `old_ca` in a kubeconfig, and keeps the contexts,
/// namespaces and users that were added to it. Returns `None` if it lacks one of these fields.
fn renew_kubeconfig(text: &str, old_ca: &str, ca: &str, admin: &CertAndKey) -> Option<String> {
    let old_ca = STANDARD.encode(old_ca);
    let (mut renewed, mut is_admin, mut is_replaced) = (String::new(), false, [false; 3]);
    for line in text.lines() {
        if !line.starts_with(' ') {
            is_admin = line == "- name: kubernetes-admin";
        }
        let (field, value) = line.split_once(": ").unwrap_or_default();
        let (index, pem) = match field.trim_start() {
            "certificate-authority-data" if value == old_ca => (0, ca),
            "client-certificate-data" if is_admin => (1, admin.certificate.as_str()),
            "client-key-data" if is_admin => (2, admin.key.as_str()),
            _ => {
                renewed.extend([line, "\n"]);
                continue;
            }
        };
        is_replaced[index] = true;
        renewed.extend([field, ": ", STANDARD.encode(pem).as_str(), "\n"]);
    }
    (is_replaced == [true; 3]).then_some(renewed)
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

//! Builds the TLS settings of the listeners from the configuration.

use std::sync::Arc;

use tripod_net::{
    frontend::ListenerTls,
    tls::{Acceptor, Connector, Endpoint, Inventory, Settings, Trust, Versions},
};

use super::{StartError, certificates::Generated};
use crate::{
    config::{Config, Tiebreaker, TlsFiles, TlsVersion, Urls},
    server::peer_transport::{PeerSecurity, PeerTls},
};

/// ALPN protocols of the client port.
const CLIENT_PROTOCOLS: &[&[u8]] = &[b"h2", b"http/1.1"];

/// Returns the TLS settings of the client listeners, or `None` if no client URL uses TLS.
pub(super) fn client_tls(
    config: &Config,
    inventory: &Inventory,
) -> Result<Option<ListenerTls>, StartError> {
    let listen = [&config.listen_client_urls, &config.listen_client_http_urls];
    warn_if_cleartext("client", &config.client_transport_security, &listen);
    listener_tls(config, inventory, &listen, CLIENT_PROTOCOLS)
}

/// Like [`client_tls`], but offers only HTTP/1.1.
pub(super) fn standby_tls(
    config: &Config,
    inventory: &Inventory,
) -> Result<Option<ListenerTls>, StartError> {
    let listen = [&config.listen_client_urls, &config.listen_client_http_urls];
    listener_tls(config, inventory, &listen, &[b"http/1.1"])
}

/// Returns a connector for the other members' client ports, or `None` if this member's has no TLS.
pub(super) fn client_connector(
    config: &Config,
    inventory: &Inventory,
) -> Result<Option<Arc<Connector>>, StartError> {
    let (files, listen) = (&config.client_transport_security, [&config.listen_client_urls]);
    let settings = settings(config, Endpoint::Client, files, &listen)?;
    let connector = settings.map(Connector::for_peers).transpose()?;
    Ok(connector.map(|connector| inventory.track(Arc::new(connector))))
}

/// Returns a connector for the tiebreaker, or `None` if none of its endpoints uses TLS.
pub(super) fn tiebreaker_connector(config: &Config) -> Result<Option<Arc<Connector>>, StartError> {
    let Tiebreaker { endpoints, ca_file, cert_file, key_file, .. } = config.tiebreaker.clone();
    if !endpoints.iter().any(|url| url.scheme().is_secure()) {
        return Ok(None);
    }
    let has_ca = !ca_file.as_os_str().is_empty();
    let own = &config.client_transport_security;
    if !has_ca && cert_file.as_os_str().is_empty() && own.has_certificate() {
        return Ok(Some(Arc::new(Connector::for_peers(from_files(config, own))?)));
    }
    let trust = if has_ca { Trust::File(ca_file) } else { Trust::System };
    let settings = Settings { cert_file, key_file, ..Settings::default() };
    Ok(Some(Arc::new(Connector::new(settings, trust)?)))
}

/// Returns a connector for `endpoints`, or `None` if none uses TLS. A member without a client
/// certificate presents its peer certificate.
pub(super) fn enrollment_connector(
    config: &Config,
    endpoints: &Urls,
) -> Result<Option<Arc<Connector>>, StartError> {
    let (client, peer) = (&config.client_transport_security, &config.peer_transport_security);
    let (endpoint, files) =
        if client.has_certificate() { (Endpoint::Client, client) } else { (Endpoint::Peer, peer) };
    let settings = settings(config, endpoint, files, &[endpoints])?;
    Ok(settings.map(Connector::for_peers).transpose()?.map(Arc::new))
}

/// Returns the TLS settings of the metrics listeners, or `None` if no metrics URL uses TLS. As in
/// etcd, they use the client TLS configuration even if the client port is cleartext.
pub(super) fn metrics_tls(
    config: &Config,
    inventory: &Inventory,
) -> Result<Option<ListenerTls>, StartError> {
    listener_tls(config, inventory, &[&config.listen_metrics_urls], &[b"http/1.1"])
}

fn listener_tls(
    config: &Config,
    inventory: &Inventory,
    listen: &[&Urls],
    protocols: &'static [&'static [u8]],
) -> Result<Option<ListenerTls>, StartError> {
    let files = &config.client_transport_security;
    let Some(settings) = settings(config, Endpoint::Client, files, listen)? else {
        return Ok(None);
    };
    let settings = Settings { protocols, ..settings };
    Ok(Some(ListenerTls {
        acceptor: inventory.track(Arc::new(Acceptor::new(settings)?)),
        common_name_is_user: files.client_cert_auth,
        default_role: config.client_cert_default_role,
        is_optional: false,
    }))
}

/// Returns the TLS settings for peer connections, or `None` if no peer URL uses TLS.
pub(super) fn peer_tls(
    config: &Config,
    inventory: &Inventory,
) -> Result<Option<Arc<dyn PeerSecurity>>, StartError> {
    let files = &config.peer_transport_security;
    warn_if_cleartext("peer", files, &[&config.listen_peer_urls]);
    let listen = [&config.listen_peer_urls];
    let Some(settings) = settings(config, Endpoint::Peer, files, &listen)? else {
        return Ok(None);
    };
    if files.skip_client_san_verification && !settings.trusted_ca_file.as_os_str().is_empty() {
        tracing::warn!(
            "--peer-skip-client-san-verification: any certificate signed by the peer CA \
             can act as any member"
        );
    }
    let tls = PeerTls::new(settings, !files.skip_client_san_verification)?;
    tls.report_to(inventory);
    Ok(Some(Arc::new(tls.with_roles_enforced(config.client_cert_roles))))
}

/// Logs etcd's warnings about TLS settings that have no effect on cleartext URLs.
fn warn_if_cleartext(port: &str, files: &TlsFiles, listen: &[&Urls]) {
    let urls = listen.iter().flat_map(|urls| urls.iter());
    for url in urls.filter(|url| !url.scheme().is_secure()) {
        if files.has_certificate() {
            tracing::warn!(
                port,
                %url,
                "scheme is HTTP while key and cert files are present; ignoring key and cert files"
            );
        }
        if files.client_cert_auth {
            tracing::warn!(
                port,
                %url,
                "scheme is HTTP while client certificates are required; ignoring client \
                 cert auth for this URL"
            );
        }
    }
}

/// Returns the TLS settings of an endpoint, or `None` if none of its listen URLs uses TLS.
fn settings(
    config: &Config,
    endpoint: Endpoint,
    files: &TlsFiles,
    listen: &[&Urls],
) -> Result<Option<Settings>, StartError> {
    if !listen.iter().flat_map(|urls| urls.iter()).any(|url| url.scheme().is_secure()) {
        return Ok(None);
    }
    let port = match endpoint {
        Endpoint::Client => "client",
        Endpoint::Peer => "peer",
    };
    let mut settings = Settings { endpoint, ..from_files(config, files) };
    if files.auto_tls && files.has_certificate() {
        tracing::warn!(port, "ignoring auto TLS since certs given");
    } else if let Some(generated) = Generated::new(config, endpoint) {
        (settings.cert_file, settings.key_file) = generated.ensure()?;
        settings.renewal_lifetime_s = generated.renews.then_some(generated.lifetime_s);
        // Without a CA, a self-signed certificate cannot be verified.
        settings.self_signed = settings.trusted_ca_file.as_os_str().is_empty();
    }
    Ok(Some(settings))
}

fn from_files(config: &Config, files: &TlsFiles) -> Settings {
    Settings {
        endpoint: Endpoint::default(),
        client_cert_optional: false,
        files: files.in_memory.clone(),
        cert_file: files.cert_file.clone(),
        key_file: files.key_file.clone(),
        client_cert_file: files.client_cert_file.clone(),
        client_key_file: files.client_key_file.clone(),
        trusted_ca_file: files.trusted_ca_file.clone(),
        proxy_ca_file: std::path::PathBuf::new(),
        crl_file: files.crl_file.clone(),
        allowed_cn: files.allowed_cn.clone(),
        allowed_hostname: files.allowed_hostname.clone(),
        self_signed: false,
        renewal_lifetime_s: None,
        cipher_suites: config.cipher_suites.clone(),
        versions: Versions {
            tls12: config.tls_min_version == TlsVersion::Tls12,
            tls13: config.tls_max_version != Some(TlsVersion::Tls12),
        },
        protocols: &[],
    }
}

//! Client handshakes whose certificates come from memory instead of files, on any byte stream.

use std::{io, sync::Arc};

use rustls::{
    ClientConfig, RootCertStore,
    client::Resumption,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject as _},
};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tripod_common::text;

use super::{
    Settings, alert, files, suites,
    verify::{PinnedCerts, ServerPolicy},
};

/// The server certificates to accept.
#[derive(Clone, Copy, Debug)]
pub enum Roots<'a> {
    /// Those in a PEM bundle, and those that its CAs signed.
    Pem(&'a [u8]),
    /// Those that the system's CAs signed.
    System,
    /// Any certificate.
    Any,
}

/// Builds an HTTP/1.1 connector. `identity` is a PEM certificate and its key.
pub fn connector(roots: Roots<'_>, identity: Option<(&str, &str)>) -> io::Result<TlsConnector> {
    let provider = suites::provider(&[]).map_err(io::Error::other)?;
    let signed_by = |store, pinned| {
        ServerPolicy::signed_by(
            store,
            PinnedCerts(pinned),
            &Settings::default(),
            Arc::clone(&provider),
        )
    };
    let policy = match roots {
        Roots::Pem(bundle) => {
            let certificates: Vec<_> = CertificateDer::pem_slice_iter(text::pem(bundle).as_bytes())
                .map_while(Result::ok)
                .collect();
            if certificates.is_empty() {
                return Err(io::Error::other("the CA bundle holds no PEM certificate"));
            }
            let mut store = RootCertStore::empty();
            store.add_parsable_certificates(
                certificates.iter().filter(|found| files::is_ca(found)).cloned(),
            );
            signed_by(store, certificates)
        }
        Roots::System => files::system_root_store().and_then(|store| signed_by(store, Vec::new())),
        Roots::Any => Ok(ServerPolicy::insecure(Arc::clone(&provider))),
    };
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .map_err(io::Error::other)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(policy.map_err(io::Error::other)?));
    let mut config = match identity {
        None => builder.with_no_client_auth(),
        Some((certificate, key)) => {
            let [certificate, key] = [certificate, key].map(|it| text::pem(it.as_bytes()));
            let certificate =
                CertificateDer::from_pem_slice(certificate.as_bytes()).map_err(io::Error::other)?;
            let key = PrivateKeyDer::from_pem_slice(key.as_bytes())
                .map_err(|_| io::Error::other("failed to parse the client key"))?;
            builder.with_client_auth_cert(vec![certificate], key).map_err(io::Error::other)?
        }
    };
    // Resumption would skip verifying the server's certificate.
    config.resumption = Resumption::disabled();
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(TlsConnector::from(Arc::new(config)))
}

/// Performs the handshake with a server that must have a certificate for `host`.
pub async fn connect<IO: AsyncRead + AsyncWrite + Unpin>(
    connector: TlsConnector,
    host: String,
    stream: IO,
) -> io::Result<TlsStream<IO>> {
    let name = ServerName::try_from(host).map_err(io::Error::other)?;
    connector.connect(name, stream).await.map_err(alert::translate)
}

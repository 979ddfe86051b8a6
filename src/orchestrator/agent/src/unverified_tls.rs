//! TLS to pods, for probes and Ingress backends. As the kubelet and other Ingress controllers do, it
//! accepts any certificate: a pod's address is not in it, and its issuer is not known.

use std::{
    io,
    sync::{Arc, LazyLock},
};

use rustls::{
    ClientConfig, DigitallySignedStruct, Error, SignatureScheme,
    client::{
        Resumption,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    pki_types::{CertificateDer, ServerName, UnixTime},
};
use tokio_rustls::TlsConnector;

use crate::Stream;

/// Performs the handshake for HTTP/2 or HTTP/1.1. `host` is a name or an IP address.
pub(crate) async fn connect(
    socket: impl Stream + 'static,
    host: &str,
    is_http2: bool,
) -> io::Result<Box<dyn Stream>> {
    static CONNECTORS: LazyLock<[TlsConnector; 2]> = LazyLock::new(|| {
        ["http/1.1", "h2"].map(|protocol| {
            let mut config =
                ClientConfig::builder_with_provider(Arc::new(crate::crypto_provider()))
                    .with_safe_default_protocol_versions()
                    .expect("ring supports the default versions")
                    .dangerous()
                    .with_custom_certificate_verifier(Arc::new(AnyCertificate))
                    .with_no_client_auth();
            config.alpn_protocols = vec![protocol.into()];
            // An address passes from one tenant's pod to another's.
            config.resumption = Resumption::disabled();
            Arc::new(config).into()
        })
    });
    let name = ServerName::try_from(host.trim_matches(['[', ']']).to_owned());
    let connecting =
        CONNECTORS[usize::from(is_http2)].connect(name.map_err(io::Error::other)?, socket);
    Ok(Box::new(connecting.await?))
}

/// Signatures are not checked either, since anybody can sign with a key of their own.
#[derive(Debug)]
struct AnyCertificate;

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        crate::crypto_provider().signature_verification_algorithms.supported_schemes()
    }
}

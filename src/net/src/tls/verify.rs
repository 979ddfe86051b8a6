//! Verification of client and server certificates.

use std::{path::Path, sync::Arc, time::SystemTime};

use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error as TlsError, RootCertStore,
    SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{CryptoProvider, WebPkiSupportedAlgorithms},
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::{
        VerifierBuilderError, WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
};

use super::{
    CertInfo, Error, Files, Settings,
    crl::RevokedSerials,
    legacy::{Chain, Usage},
};

/// Loads the CRL, if one is configured. An expired CRL still applies.
fn load_crl(settings: &Settings) -> Result<RevokedSerials, Error> {
    let file = &settings.crl_file;
    if file.as_os_str().is_empty() {
        return Ok(RevokedSerials::default());
    }
    let revoked = RevokedSerials::read(&settings.files, file)?;
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let expired =
        revoked.next_update.is_some_and(|next| u64::try_from(next).unwrap_or(0) < now.as_secs());
    if expired {
        tracing::warn!(file = %file.display(), "CRL has expired but is still enforced; replace it");
    }
    Ok(revoked)
}

fn check_revoked(
    revoked: &RevokedSerials,
    end_entity: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
) -> Result<(), TlsError> {
    if std::iter::once(end_entity).chain(intermediates).any(|presented| revoked.contains(presented))
    {
        return Err(CertificateError::Revoked.into());
    }
    Ok(())
}

/// The certificates of the trust file, which are also accepted as leaves. One self-signed
/// certificate often serves as CA, server and client, but webpki rejects a CA used as a leaf.
#[derive(Debug, Default)]
pub(super) struct PinnedCerts(pub(super) Vec<CertificateDer<'static>>);

impl PinnedCerts {
    pub(super) fn read(files: &Files, file: &Path) -> Result<Self, Error> {
        files.certificates(file).map(Self)
    }

    fn chain<'a>(
        &'a self,
        leaf: &'a CertificateDer<'a>,
        intermediates: &'a [CertificateDer<'a>],
        algorithms: &'a WebPkiSupportedAlgorithms,
    ) -> Chain<'a> {
        Chain { leaf, intermediates, trusted: &self.0, algorithms }
    }

    /// Returns the parsed certificate if it is pinned and within its validity period.
    fn find(&self, presented: &CertificateDer<'_>, now: UnixTime) -> Option<CertInfo> {
        let certificate = self.0.iter().find(|pinned| pinned.as_ref() == presented.as_ref())?;
        let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        CertInfo::parse(certificate).filter(|info| info.not_before <= now && now <= info.not_after)
    }

    fn has_client(&self, presented: &CertificateDer<'_>, now: UnixTime) -> bool {
        self.find(presented, now)
            .is_some_and(|info| info.client_auth || !info.has_extended_key_usage)
    }

    fn has_server(
        &self,
        presented: &CertificateDer<'_>,
        host: &ServerName<'_>,
        now: UnixTime,
    ) -> bool {
        let is_valid_for_host = |info: CertInfo| {
            (info.server_auth || !info.has_extended_key_usage) && info.matches_host(&host.to_str())
        };
        self.find(presented, now).is_some_and(is_valid_for_host)
    }
}

/// Verifies a client certificate's issuer, key usage, validity, revocation status and name.
#[derive(Debug)]
pub(super) struct ClientPolicy {
    /// `None` if the trust file contains only leaf certificates.
    ca_verifier: Option<Arc<dyn ClientCertVerifier>>,
    pub(super) pinned: PinnedCerts,
    algorithms: WebPkiSupportedAlgorithms,
    pub(super) revoked: RevokedSerials,
    allowed_cn: Vec<String>,
    allowed_hostname: Vec<String>,
    is_optional: bool,
}

impl ClientPolicy {
    pub(super) fn new(
        settings: &Settings,
        roots: RootCertStore,
        provider: Arc<CryptoProvider>,
    ) -> Result<Self, Error> {
        let algorithms = provider.signature_verification_algorithms;
        let file_error = |error: VerifierBuilderError| Error::File {
            path: settings.trusted_ca_file.clone(),
            reason: error.to_string(),
        };
        let has_ca = !roots.is_empty();
        let build =
            || WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider).build();
        let ca_verifier = has_ca.then(build).transpose().map_err(file_error)?;
        Ok(Self {
            ca_verifier,
            pinned: PinnedCerts::read(&settings.files, &settings.trusted_ca_file)?,
            algorithms,
            revoked: load_crl(settings)?,
            allowed_cn: settings.allowed_cn.clone(),
            allowed_hostname: settings.allowed_hostname.clone(),
            is_optional: settings.client_cert_optional,
        })
    }

    /// Returns whether this policy certainly accepts everything that `older` does.
    pub(super) fn includes(&self, older: &Self) -> bool {
        self.revoked == older.revoked && older.pinned.0.iter().all(|ca| self.pinned.0.contains(ca))
    }

    /// Verifies a chain as of `now`.
    pub(super) fn check(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, TlsError> {
        let chain = self.pinned.chain(end_entity, intermediates, &self.algorithms);
        let is_trusted =
            || self.pinned.has_client(end_entity, now) || chain.is_trusted(Usage::Client, now);
        let result = match &self.ca_verifier {
            Some(ca_verifier) => ca_verifier.verify_client_cert(end_entity, intermediates, now),
            None => Err(CertificateError::UnknownIssuer.into()),
        };
        let verified = match result {
            Err(_) if is_trusted() => ClientCertVerified::assertion(),
            result => result.map_err(|error| chain.explain(error))?,
        };
        check_revoked(&self.revoked, end_entity, intermediates)?;
        if self.is_allowed(end_entity) {
            Ok(verified)
        } else {
            // As with etcd, the client receives a "bad certificate" alert.
            Err(CertificateError::NotValidForName.into())
        }
    }

    fn is_allowed(&self, end_entity: &CertificateDer<'_>) -> bool {
        if self.allowed_cn.is_empty() && self.allowed_hostname.is_empty() {
            return true;
        }
        let Some(info) = CertInfo::parse(end_entity) else { return false };
        let has_name = info.common_name.as_ref().is_some_and(|cn| self.allowed_cn.contains(cn));
        has_name || self.allowed_hostname.iter().any(|host| info.matches_host(host))
    }
}

impl ClientCertVerifier for ClientPolicy {
    fn client_auth_mandatory(&self) -> bool {
        !self.is_optional
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.ca_verifier.as_ref().map_or(&[], |ca_verifier| ca_verifier.root_hint_subjects())
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, TlsError> {
        self.check(end_entity, intermediates, now)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, TlsError> {
        self.pinned
            .chain(certificate, &[], &self.algorithms)
            .verify_handshake(message, signature, false)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, TlsError> {
        self.pinned
            .chain(certificate, &[], &self.algorithms)
            .verify_handshake(message, signature, true)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Verifies server certificates on outgoing connections.
#[derive(Debug)]
pub(super) struct ServerPolicy {
    /// Accept any certificate.
    skip_verify: bool,
    /// `None` if only leaf certificates are trusted.
    ca_verifier: Option<Arc<WebPkiServerVerifier>>,
    pub(super) pinned: PinnedCerts,
    pub(super) revoked: RevokedSerials,
    provider: Arc<CryptoProvider>,
}

impl ServerPolicy {
    /// Accepts certificates for the dialed host that chain to `roots` or are `pinned`.
    pub(super) fn signed_by(
        roots: RootCertStore,
        pinned: PinnedCerts,
        settings: &Settings,
        provider: Arc<CryptoProvider>,
    ) -> Result<Self, Error> {
        let has_ca = !roots.is_empty();
        let build = || {
            WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider))
                .build()
        };
        let ca_verifier = has_ca
            .then(build)
            .transpose()
            .map_err(|error| Error::Settings(format!("failed to load trusted CAs: {error}")))?;
        let revoked = load_crl(settings)?;
        Ok(Self { skip_verify: false, ca_verifier, pinned, revoked, provider })
    }

    /// Accepts any certificate, which prevents eavesdropping but not impersonation.
    pub(super) fn insecure(provider: Arc<CryptoProvider>) -> Self {
        let (pinned, revoked) = (PinnedCerts::default(), RevokedSerials::default());
        Self { skip_verify: true, ca_verifier: None, pinned, revoked, provider }
    }
}

impl ServerCertVerifier for ServerPolicy {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, TlsError> {
        if self.skip_verify {
            return Ok(ServerCertVerified::assertion());
        }
        let result = match &self.ca_verifier {
            Some(ca_verifier) => ca_verifier.verify_server_cert(
                end_entity,
                intermediates,
                server_name,
                ocsp_response,
                now,
            ),
            None => Err(CertificateError::UnknownIssuer.into()),
        };
        let algorithms = &self.provider.signature_verification_algorithms;
        let chain = self.pinned.chain(end_entity, intermediates, algorithms);
        let is_for_host =
            |info: CertInfo| !info.has_no_sans() && info.matches_host(&server_name.to_str());
        let is_trusted = || {
            self.pinned.has_server(end_entity, server_name, now)
                || CertInfo::parse(end_entity).is_some_and(is_for_host)
                    && chain.is_trusted(Usage::Server, now)
        };
        let verified = match result {
            Err(_) if is_trusted() => ServerCertVerified::assertion(),
            result => result.map_err(|error| chain.explain(error))?,
        };
        check_revoked(&self.revoked, end_entity, intermediates)?;
        Ok(verified)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, TlsError> {
        let algorithms = &self.provider.signature_verification_algorithms;
        self.pinned.chain(certificate, &[], algorithms).verify_handshake(message, signature, false)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, TlsError> {
        let algorithms = &self.provider.signature_verification_algorithms;
        self.pinned.chain(certificate, &[], algorithms).verify_handshake(message, signature, true)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

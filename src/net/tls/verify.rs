//! Who may connect to us, and to whom we connect.

use std::{path::Path, sync::Arc, time::SystemTime};

use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error as TlsError, RootCertStore,
    SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    crypto::{
        CryptoProvider, WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature,
    },
    pki_types::{CertificateDer, ServerName, UnixTime},
    server::{
        VerifierBuilderError, WebPkiClientVerifier,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
};

use super::{Error, Facts, Settings, crl::Revoked, files, version1};

/// The CRL of the settings, if there is one. An expired one still revokes.
fn revoked(file: &Path) -> Result<Revoked, Error> {
    if file.as_os_str().is_empty() {
        return Ok(Revoked::default());
    }
    let revoked = Revoked::read(file)?;
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let expired =
        revoked.next_update.is_some_and(|next| u64::try_from(next).unwrap_or(0) < now.as_secs());
    if expired {
        tracing::warn!(file = %file.display(), "the CRL has expired; it stays in force, replace it");
    }
    Ok(revoked)
}

fn check_revoked(
    revoked: &Revoked,
    end_entity: &CertificateDer<'_>,
    intermediates: &[CertificateDer<'_>],
) -> Result<(), TlsError> {
    if std::iter::once(end_entity).chain(intermediates).any(|shown| revoked.contains(shown)) {
        return Err(CertificateError::Revoked.into());
    }
    Ok(())
}

/// The certificates of the trusted file, some of which are shown as their owner's: one self-signed file
/// often is authority, server and client at once. The library's rules take no authority for a leaf.
#[derive(Debug, Default)]
pub(super) struct Pinned(Vec<CertificateDer<'static>>);

impl Pinned {
    /// Those of `file`.
    pub(super) fn read(file: &Path) -> Result<Self, Error> {
        files::certificates(file).map(Self)
    }

    /// What `shown` says, if it is one of these, and in time.
    fn find(&self, shown: &CertificateDer<'_>, now: UnixTime) -> Option<Facts> {
        let facts = self.0.iter().find(|known| known.as_ref() == shown.as_ref())?;
        let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
        Facts::read(facts).filter(|facts| facts.not_before <= now && now <= facts.not_after)
    }

    fn has_client(&self, shown: &CertificateDer<'_>, now: UnixTime) -> bool {
        self.find(shown, now).is_some_and(|facts| facts.for_clients || !facts.names_uses)
    }

    fn has_server(&self, shown: &CertificateDer<'_>, host: &ServerName<'_>, now: UnixTime) -> bool {
        let is_for_it = |facts: Facts| {
            (facts.for_servers || !facts.names_uses) && facts.has_host(&host.to_str())
        };
        self.find(shown, now).is_some_and(is_for_it)
    }
}

/// Rules for certificates of clients: an authority, a purpose, a time, no revocation, a name.
#[derive(Debug)]
pub(super) struct ClientPolicy {
    /// `None` where the trusted file has no authority, only certificates of clients.
    signed: Option<Arc<dyn ClientCertVerifier>>,
    pinned: Pinned,
    algorithms: WebPkiSupportedAlgorithms,
    revoked: Revoked,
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
        let file = |error: VerifierBuilderError| Error::File {
            path: settings.trusted_ca_file.clone(),
            why: error.to_string(),
        };
        let has_authority = !roots.is_empty();
        let build =
            || WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider).build();
        let signed = has_authority.then(build).transpose().map_err(file)?;
        Ok(Self {
            signed,
            pinned: Pinned::read(&settings.trusted_ca_file)?,
            algorithms,
            revoked: revoked(&settings.crl_file)?,
            allowed_cn: settings.allowed_cn.clone(),
            allowed_hostname: settings.allowed_hostname.clone(),
            is_optional: settings.client_certificates_are_optional,
        })
    }

    /// Judges a chain as of `now`.
    pub(super) fn check(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, TlsError> {
        let is_known = || {
            self.pinned.has_client(end_entity, now)
                || version1::is_signed(end_entity, &self.pinned.0, now)
        };
        let judged = match &self.signed {
            Some(signed) => signed.verify_client_cert(end_entity, intermediates, now),
            None => Err(CertificateError::UnknownIssuer.into()),
        };
        let verified = match judged {
            Err(_) if is_known() => ClientCertVerified::assertion(),
            judged => judged?,
        };
        check_revoked(&self.revoked, end_entity, intermediates)?;
        if self.is_allowed(end_entity) {
            Ok(verified)
        } else {
            // Told to the client as a bad certificate, as by etcd.
            Err(CertificateError::NotValidForName.into())
        }
    }

    fn is_allowed(&self, end_entity: &CertificateDer<'_>) -> bool {
        if self.allowed_cn.is_empty() && self.allowed_hostname.is_empty() {
            return true;
        }
        let Some(facts) = Facts::read(end_entity) else { return false };
        let has_name = facts.common_name.as_ref().is_some_and(|cn| self.allowed_cn.contains(cn));
        has_name || self.allowed_hostname.iter().any(|host| facts.has_host(host))
    }
}

impl ClientCertVerifier for ClientPolicy {
    fn client_auth_mandatory(&self) -> bool {
        !self.is_optional
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.signed.as_ref().map_or(&[], |signed| signed.root_hint_subjects())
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
        version1::verify_handshake(message, certificate, signature, &self.algorithms, false)
            .unwrap_or_else(|| {
                verify_tls12_signature(message, certificate, signature, &self.algorithms)
            })
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, TlsError> {
        version1::verify_handshake(message, certificate, signature, &self.algorithms, true)
            .unwrap_or_else(|| {
                verify_tls13_signature(message, certificate, signature, &self.algorithms)
            })
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

/// Rules for certificates of servers we dial.
#[derive(Debug)]
pub(super) struct ServerPolicy {
    /// Any certificate will do.
    is_open: bool,
    /// `None` where there is no authority, only servers' own certificates.
    signed: Option<Arc<WebPkiServerVerifier>>,
    pinned: Pinned,
    revoked: Revoked,
    provider: Arc<CryptoProvider>,
}

impl ServerPolicy {
    /// Accepts what `roots` signed for the host dialed, and `pinned` ones for it.
    pub(super) fn signed_by(
        roots: RootCertStore,
        pinned: Pinned,
        settings: &Settings,
        provider: Arc<CryptoProvider>,
    ) -> Result<Self, Error> {
        let has_authority = !roots.is_empty();
        let build = || {
            WebPkiServerVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider))
                .build()
        };
        let signed = has_authority
            .then(build)
            .transpose()
            .map_err(|error| Error::Settings(format!("no authority to trust: {error}")))?;
        let revoked = revoked(&settings.crl_file)?;
        Ok(Self { is_open: false, signed, pinned, revoked, provider })
    }

    /// Accepts any certificate: encryption against listeners, not against impostors.
    pub(super) fn anyone(provider: Arc<CryptoProvider>) -> Self {
        let (pinned, revoked) = (Pinned::default(), Revoked::default());
        Self { is_open: true, signed: None, pinned, revoked, provider }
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
        if self.is_open {
            return Ok(ServerCertVerified::assertion());
        }
        let judged = match &self.signed {
            Some(signed) => signed.verify_server_cert(
                end_entity,
                intermediates,
                server_name,
                ocsp_response,
                now,
            ),
            None => Err(CertificateError::UnknownIssuer.into()),
        };
        let verified = match judged {
            Err(_) if self.pinned.has_server(end_entity, server_name, now) => {
                ServerCertVerified::assertion()
            }
            judged => judged?,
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
        verify_tls12_signature(message, certificate, signature, algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, TlsError> {
        let algorithms = &self.provider.signature_verification_algorithms;
        verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

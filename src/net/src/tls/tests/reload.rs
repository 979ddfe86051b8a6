//! Tests of reloading certificates and CRLs on a running listener.

use rustls::{ClientConfig, HandshakeKind, RootCertStore, pki_types::ServerName};
use tokio_rustls::TlsConnector;

use super::*;

/// Revocation must apply to every new connection without a restart (in GHSA-3wh4 and GHSA-h8g9,
/// some connections bypassed the check).
#[tokio::test]
async fn revocation_applies_to_new_connections() {
    let pki = Pki::new();
    pki.issue("other", &subject("other"));
    pki.revoke(&[], now() + DAY_S);
    let settings = Settings { crl_file: pki.path("crl"), ..pki.settings() };
    let mut server = Server::start(test_acceptor(settings, TEST_TIMEOUT, 8).unwrap()).await;
    let connector = pki.connector(Some("client"));
    let mut open = connector.connect(server.socket().await, "localhost").await.unwrap();
    assert!(echo(&mut open).await);
    server.outcomes.recv().await.unwrap().unwrap();
    pki.revoke(&["client"], now() + DAY_S);
    let error = server.handshake(&connector).await.unwrap_err();
    assert!(error.contains("Revoked"), "{error}");
    assert!(
        server.handshake(&pki.connector(Some("other"))).await.is_ok(),
        "other clients are accepted"
    );
    assert!(echo(&mut open).await, "existing connections stay open, as in etcd");
}

#[tokio::test]
async fn keeps_last_valid_crl_when_reload_fails() {
    let pki = Pki::new();
    pki.issue("other", &subject("other"));
    pki.revoke(&["client"], now() + DAY_S);
    let settings = Settings { crl_file: pki.path("crl"), ..pki.settings() };
    let mut server = Server::start(test_acceptor(settings.clone(), TEST_TIMEOUT, 8).unwrap()).await;
    let (revoked, good) = (pki.connector(Some("client")), pki.connector(Some("other")));
    for state in ["good", "garbled", "missing"] {
        match state {
            "garbled" => replace(&pki.path("crl"), b"-----BEGIN X509 CRL-----\nAAAA"),
            "missing" => fs::remove_file(pki.path("crl")).unwrap(),
            _ => {}
        }
        assert!(server.handshake(&revoked).await.is_err(), "{state}");
        assert!(server.handshake(&good).await.is_ok(), "{state}");
        let starts = test_acceptor(settings.clone(), TEST_TIMEOUT, 8).is_ok();
        assert_eq!(starts, state == "good", "startup with a {state} CRL");
    }
    // As in etcd, an expired CRL still applies.
    pki.revoke(&["client"], now() - 60);
    let mut server = Server::start(test_acceptor(settings, TEST_TIMEOUT, 8).unwrap()).await;
    assert!(server.handshake(&revoked).await.is_err());
    assert!(server.handshake(&good).await.is_ok());
}

#[tokio::test]
async fn applies_der_crl_from_another_ca() {
    let pki = Pki::new();
    let other = Pki::new();
    let crl = other.ca.revoke(&[pki.serial("client")], now(), now() + DAY_S).unwrap();
    let settings = Settings { crl_file: pki.path("crl"), ..pki.settings() };
    replace(&pki.path("crl"), crl.as_bytes());
    let mut server = Server::start(test_acceptor(settings, TEST_TIMEOUT, 8).unwrap()).await;
    assert!(server.handshake(&pki.connector(Some("client"))).await.is_err());
    use rustls::pki_types::{CertificateRevocationListDer, pem::PemObject as _};
    let der = CertificateRevocationListDer::from_pem_slice(crl.as_bytes()).unwrap();
    replace(&pki.path("crl"), &der);
    assert!(server.handshake(&pki.connector(Some("client"))).await.is_err());
}

#[tokio::test]
async fn certificates_are_rotated_without_a_dropped_request() {
    let pki = Pki::new();
    let server = Server::start(test_acceptor(pki.settings(), TEST_TIMEOUT, 8).unwrap()).await;
    let connector = pki.connector(Some("client"));
    let mut existing = connector.connect(server.socket().await, "localhost").await.unwrap();
    let mut serials = std::collections::BTreeSet::new();
    for round in 0..10 {
        // Replace the certificate before the key, so that they are briefly mismatched.
        let issued = pki.ca.issue(&subject("server")).unwrap();
        replace(&pki.path("server"), issued.cert_pem.as_bytes());
        let mut between = connector.connect(server.socket().await, "localhost").await.unwrap();
        replace(&pki.path("server-key"), issued.key_pem.as_bytes());
        let mut after = connector.connect(server.socket().await, "localhost").await.unwrap();
        for stream in [&mut existing, &mut between, &mut after] {
            assert!(echo(stream).await, "round {round}");
        }
        let presented = after.get_ref().1.peer_certificates().unwrap()[0].clone();
        let presented = CertInfo::parse(&presented).unwrap().serial;
        assert_eq!(
            presented,
            pki.serial("server"),
            "round {round}: the new certificate is presented"
        );
        serials.insert(presented);
    }
    assert_eq!(serials.len(), 10);
}

/// Returns a plain rustls connector with session resumption enabled.
fn resuming_connector(pki: &Pki) -> TlsConnector {
    let provider = Arc::new(crate::tls::ecdsa::default_provider());
    let mut roots = RootCertStore::empty();
    roots.add(files::Files::DISK.certificates(&pki.path("ca")).unwrap().remove(0)).unwrap();
    let key =
        files::Files::DISK.certified_key(&pki.path("client"), &pki.path("client-key"), &provider);
    let resolver = Arc::new(rustls::sign::SingleCertAndKey::from(key.unwrap()));
    let config = ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_client_cert_resolver(resolver);
    TlsConnector::from(Arc::new(config))
}

#[tokio::test]
async fn resumed_session_keeps_identity_until_revoked() {
    let pki = Pki::new();
    pki.revoke(&[], now() + DAY_S);
    let settings = Settings { crl_file: pki.path("crl"), ..pki.settings() };
    let mut server = Server::start(test_acceptor(settings, TEST_TIMEOUT, 8).unwrap()).await;
    let connector = resuming_connector(&pki);
    let name = ServerName::try_from("localhost").unwrap();
    let mut kinds = Vec::new();
    for _ in 0..2 {
        let socket = server.socket().await;
        let mut stream = connector.connect(name.clone(), socket).await.unwrap();
        assert!(echo(&mut stream).await);
        kinds.push(stream.get_ref().1.handshake_kind().unwrap());
        let info = server.outcomes.recv().await.unwrap().unwrap().unwrap();
        assert_eq!(info.common_name.as_deref(), Some("client"));
    }
    assert_eq!(kinds, [HandshakeKind::Full, HandshakeKind::Resumed]);
    pki.revoke(&["client"], now() + DAY_S);
    let socket = server.socket().await;
    if let Ok(mut stream) = connector.connect(name, socket).await {
        assert!(!echo(&mut stream).await);
    }
    assert!(server.outcomes.recv().await.unwrap().is_err(), "resumed sessions are verified too");
}

#[tokio::test]
async fn proxies_have_a_ca_of_their_own_until_it_is_replaced() {
    let (pki, proxies) = (Pki::new(), Pki::new());
    let with = |proxy_ca_file| Settings { proxy_ca_file, ..pki.settings() };
    let error = test_acceptor(with(pki.path("ca")), TEST_TIMEOUT, 8).unwrap_err().to_string();
    assert!(error.contains("a CA of their own"), "{error}");

    write(&pki, "proxy", &proxies.ca.issue(&subject("proxy")).unwrap());
    let acceptor = Arc::new(test_acceptor(with(proxies.path("ca")), TEST_TIMEOUT, 8).unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut handshakes = Vec::new();
    for name in ["client", "proxy"] {
        let socket = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (connector, accepted) = (pki.connector(Some(name)), listener.accept().await.unwrap().0);
        let both = tokio::join!(connector.connect(socket, "localhost"), acceptor.accept(accepted));
        handshakes.push(both.1.unwrap());
    }
    assert!(!handshakes[0].is_proxy && handshakes[1].is_proxy);
    replace(&proxies.path("ca"), &fs::read(Pki::new().path("ca")).unwrap());
    tokio::select! {
        biased;
        () = acceptor.distrusted(&handshakes[0]) => panic!("the client is still trusted"),
        closed = tokio::time::timeout(TEST_TIMEOUT, acceptor.distrusted(&handshakes[1])) => {
            closed.unwrap();
        }
    }
}

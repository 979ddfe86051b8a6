//! Certificate verification tests.

use super::*;

#[tokio::test]
async fn accepts_only_valid_client_certificates_from_ca() {
    let pki = Pki::new();
    let other = Pki::new();
    let name = "case";
    let issued = |subject: &Subject| Some(pki.ca.issue(subject).unwrap());
    let base = subject("alice");
    let self_signed_pair = {
        let dir = pki.dir.path().join("self");
        let (cert, key) = self_signed(&dir, &base.hosts, 3_600, now()).unwrap();
        CertKeyPair {
            cert_pem: fs::read_to_string(cert).unwrap(),
            key_pem: fs::read_to_string(key).unwrap(),
        }
    };
    // A valid leaf followed by an oversized chain.
    let huge = {
        let leaf = pki.ca.issue(&base).unwrap();
        let filler = other.ca.key_pair().cert_pem.repeat(400);
        CertKeyPair { cert_pem: format!("{}{filler}", leaf.cert_pem), key_pem: leaf.key_pem }
    };
    let cases: [(&str, Option<CertKeyPair>, bool); 11] = [
        ("valid", issued(&base), true),
        ("client auth only", issued(&Subject { server_auth: false, ..base.clone() }), true),
        ("expired", issued(&Subject { not_after: now() - 60, ..base.clone() }), false),
        ("not yet valid", issued(&Subject { not_before: now() + 3600, ..base.clone() }), false),
        ("issued by another CA", Some(other.ca.issue(&base).unwrap()), false),
        ("self-signed", Some(self_signed_pair), false),
        (
            "a server's certificate used by a client (CVE-2018-16886)",
            issued(&Subject { client_auth: false, ..base.clone() }),
            false,
        ),
        ("another CA's root certificate", Some(other.ca.key_pair().clone()), false),
        ("no certificate", None, false),
        ("oversized chain", Some(huge), false),
        ("no SANs", issued(&Subject { hosts: Vec::new(), ..base.clone() }), true),
    ];
    let mut server = Server::start(test_acceptor(pki.settings(), TEST_TIMEOUT, 8).unwrap()).await;
    for (case, issued, accepted) in cases {
        if let Some(issued) = &issued {
            write(&pki, name, issued);
        }
        let connector = pki.connector(issued.as_ref().map(|_| name));
        let outcome = server.handshake(&connector).await;
        assert_eq!(outcome.is_ok(), accepted, "{case}: {outcome:?}");
        if accepted {
            let info = outcome.unwrap().expect("a verified certificate");
            assert_eq!(info.common_name.as_deref(), Some("alice"), "{case}");
        }
    }
}

/// `openssl req -x509` generates such certificates, and Go accepts them.
#[tokio::test]
async fn accepts_self_signed_ca_as_server_and_client() {
    for (not_after, is_valid) in [(now() + DAY_S, true), (now() - 60, false)] {
        let pki = Pki::new();
        let ca =
            CertificateAuthority::new(&Subject { not_after, ..subject("all in one") }).unwrap();
        write(&pki, "ca", ca.key_pair());
        let settings =
            Settings { cert_file: pki.path("ca"), key_file: pki.path("ca-key"), ..pki.settings() };
        let mut server = Server::start(test_acceptor(settings, TEST_TIMEOUT, 8).unwrap()).await;
        let outcome = server.handshake(&pki.connector(Some("ca"))).await;
        assert_eq!(outcome.is_ok(), is_valid, "{outcome:?}");
        let socket = server.socket().await;
        let client = pki.connector(Some("ca")).connect(socket, "127.0.0.1").await;
        assert_eq!(client.is_ok(), is_valid, "client-side verification");
        let other = pki.connector(Some("ca")).connect(server.socket().await, "127.0.0.2").await;
        assert!(other.is_err(), "host mismatch");
    }
}

#[tokio::test]
async fn trusted_leaf_cannot_act_as_ca() {
    let pki = Pki::new();
    // The trust file contains only Alice's self-signed leaf certificate.
    let dir = pki.dir.path().join("alice");
    let (cert, key) = self_signed(&dir, &["alice".to_owned()], 3_600, now()).unwrap();
    let alice = CertKeyPair {
        cert_pem: fs::read_to_string(cert).unwrap(),
        key_pem: fs::read_to_string(key).unwrap(),
    };
    write(&pki, "alice", &alice);
    let settings = Settings { trusted_ca_file: pki.path("alice"), ..pki.settings() };
    let mut server = Server::start(test_acceptor(settings, TEST_TIMEOUT, 8).unwrap()).await;
    assert!(server.handshake(&pki.connector(Some("alice"))).await.is_ok());
    let forger = CertificateAuthority::read(&pki.path("alice"), &pki.path("alice-key")).unwrap();
    write(&pki, "root", &forger.issue(&subject("root")).unwrap());
    assert!(server.handshake(&pki.connector(Some("root"))).await.is_err());
}

/// Generated with `openssl x509 -req -CA v1-ca.pem` without extensions, which OpenSSL 3.0 writes as
/// X.509 v1.
#[tokio::test]
async fn accepts_x509_v1_client_certificate() {
    let (pki, other) = (Pki::new(), Pki::new());
    let v1 = CertKeyPair {
        cert_pem: include_str!("../testdata/v1.pem").to_owned(),
        key_pem: include_str!("../testdata/v1-key.pem").to_owned(),
    };
    write(&pki, "old", &v1);
    let both = include_str!("../testdata/v1-ca.pem").to_owned() + &pki.ca.key_pair().cert_pem;
    replace(&pki.path("both"), both.as_bytes());
    for tls13 in [false, true] {
        let versions = Versions { tls12: !tls13, tls13 };
        let settings = Settings { trusted_ca_file: pki.path("both"), versions, ..pki.settings() };
        let mut server = Server::start(test_acceptor(settings, TEST_TIMEOUT, 8).unwrap()).await;
        let info = server.handshake(&pki.connector(Some("old"))).await.unwrap().unwrap();
        assert_eq!((info.common_name.as_deref(), info.client_auth), (Some("old client"), false));
        // The same certificate with the wrong key.
        let stolen = other.ca.issue(&subject("x")).unwrap();
        write(&pki, "stolen", &CertKeyPair { cert_pem: v1.cert_pem.clone(), ..stolen });
        assert!(server.handshake(&pki.connector(Some("stolen"))).await.is_err());
    }
    let mut server = Server::start(test_acceptor(pki.settings(), TEST_TIMEOUT, 8).unwrap()).await;
    assert!(
        server.handshake(&pki.connector(Some("old"))).await.is_err(),
        "the issuer is not trusted"
    );
}

#[tokio::test]
async fn checks_extended_key_usage_only_if_present() {
    let pki = Pki::new();
    let no_usage = Subject { server_auth: false, client_auth: false, ..subject("root") };
    pki.issue("bare", &no_usage);
    let mut server = Server::start(test_acceptor(pki.settings(), TEST_TIMEOUT, 8).unwrap()).await;
    // As in Go, a certificate without extended key usage is accepted.
    let info = server.handshake(&pki.connector(Some("bare"))).await.unwrap().unwrap();
    assert_eq!(info.common_name.as_deref(), Some("root"));
    // etcd's gateway once authenticated as its own server certificate (CVE-2018-16886).
    pki.issue("of-server", &Subject { server_auth: true, client_auth: false, ..subject("root") });
    assert!(server.handshake(&pki.connector(Some("of-server"))).await.is_err());
}

#[tokio::test]
async fn ignores_client_certificates_without_ca() {
    let pki = Pki::new();
    let settings = Settings { trusted_ca_file: PathBuf::new(), ..pki.settings() };
    let mut server = Server::start(test_acceptor(settings, TEST_TIMEOUT, 8).unwrap()).await;
    for presented in [None, Some("client")] {
        assert_eq!(server.handshake(&pki.connector(presented)).await, Ok(None));
    }
}

#[tokio::test]
async fn enforces_name_allowlists() {
    let pki = Pki::new();
    pki.issue("m1", &Subject { hosts: vec!["m1.example".into()], ..subject("member") });
    pki.issue("user", &Subject { hosts: Vec::new(), ..subject("user") });
    let list = |items: &[&str]| items.iter().map(|&item| item.to_owned()).collect::<Vec<_>>();
    let cases = [
        (list(&["member"]), list(&[]), true, false),
        (list(&["nobody", "user"]), list(&[]), false, true),
        (list(&[]), list(&["m1.example"]), true, false),
        (list(&[]), list(&["m2.example"]), false, false),
    ];
    for (allowed_cn, allowed_hostname, member, user) in cases {
        let case = format!("{allowed_cn:?} {allowed_hostname:?}");
        let settings = Settings { allowed_cn, allowed_hostname, ..pki.settings() };
        let mut server = Server::start(test_acceptor(settings, TEST_TIMEOUT, 8).unwrap()).await;
        assert_eq!(server.handshake(&pki.connector(Some("m1"))).await.is_ok(), member, "{case}");
        assert_eq!(server.handshake(&pki.connector(Some("user"))).await.is_ok(), user, "{case}");
    }
}

#[tokio::test]
async fn client_verifies_server_name_and_issuer() {
    let pki = Pki::new();
    pki.issue("server", &Subject { hosts: vec!["m1.example".into()], ..subject("server") });
    let server = Server::start(test_acceptor(pki.settings(), TEST_TIMEOUT, 8).unwrap()).await;
    let connector = pki.connector(Some("client"));
    let hosts = [("m1.example", true), ("m2.example", false), ("127.0.0.1", false)];
    for (host, want) in hosts {
        let result = connector.connect(server.socket().await, host).await;
        assert_eq!(result.is_ok(), want, "{host}: {:?}", result.err());
    }
    let other = Pki::new();
    let untrusted = other.connector(None).connect(server.socket().await, "m1.example").await;
    assert!(untrusted.is_err(), "signed by an untrusted CA");
    let insecure = Connector::new(Settings::default(), Trust::Insecure).unwrap();
    let settings = Settings { trusted_ca_file: PathBuf::new(), ..pki.settings() };
    let open = Server::start(test_acceptor(settings, TEST_TIMEOUT, 8).unwrap()).await;
    assert!(insecure.connect(open.socket().await, "m2.example").await.is_ok(), "auto-tls");
}

#[test]
fn errors_name_the_file_and_omit_keys() {
    let pki = Pki::new();
    let error_message = |settings: Settings| Acceptor::new(settings).unwrap_err().display_chain();
    let key = fs::read_to_string(pki.path("server-key")).unwrap();
    let secret = key.lines().nth(1).unwrap();
    fs::write(pki.path("garbage"), "nonsense").unwrap();
    fs::write(pki.path("half"), &key[..key.len() / 2]).unwrap();
    let cases: [(&str, Settings, &str); 7] = [
        ("missing", Settings { cert_file: pki.path("no"), ..pki.settings() }, "No such file"),
        (
            "garbage",
            Settings { cert_file: pki.path("garbage"), ..pki.settings() },
            "no certificate",
        ),
        (
            "key for cert",
            Settings { cert_file: pki.path("server-key"), ..pki.settings() },
            "no certificate",
        ),
        (
            "truncated key",
            Settings { key_file: pki.path("half"), ..pki.settings() },
            "no unencrypted private key",
        ),
        (
            "other key",
            Settings { key_file: pki.path("client-key"), ..pki.settings() },
            "not the private key",
        ),
        (
            "ca",
            Settings { trusted_ca_file: pki.path("garbage"), ..pki.settings() },
            "no certificate",
        ),
        ("crl", Settings { crl_file: pki.path("garbage"), ..pki.settings() }, "no valid CRL"),
    ];
    for (case, settings, want) in cases {
        let text = error_message(settings);
        assert!(text.contains(want) && text.contains(".pem"), "{case}: {text}");
        assert!(!text.contains(secret), "{case}: the message leaks the key");
    }
}

#[tokio::test]
async fn negotiates_configured_versions_and_suites() {
    use rustls::{CipherSuite, ProtocolVersion};
    let pki = Pki::new();
    let suite = "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305";
    let only12 = Versions { tls12: true, tls13: false };
    let only13 = Versions { tls12: false, tls13: true };
    let client = |versions| {
        let settings = Settings {
            cert_file: pki.path("client"),
            key_file: pki.path("client-key"),
            versions,
            ..Settings::default()
        };
        Connector::new(settings, Trust::File(pki.path("ca"))).unwrap()
    };
    let both = Versions::default();
    let cases = [
        (both, both, Some(ProtocolVersion::TLSv1_3)),
        (only12, both, Some(ProtocolVersion::TLSv1_2)),
        (both, only12, Some(ProtocolVersion::TLSv1_2)),
        (only13, only12, None),
        (only12, only13, None),
    ];
    for (server_versions, client_versions, want) in cases {
        let settings = Settings {
            versions: server_versions,
            cipher_suites: vec![suite.to_owned()],
            ..pki.settings()
        };
        let server = Server::start(test_acceptor(settings, TEST_TIMEOUT, 8).unwrap()).await;
        let connected = client(client_versions).connect(server.socket().await, "localhost").await;
        let got = connected.as_ref().ok().and_then(|stream| stream.get_ref().1.protocol_version());
        assert_eq!(got, want, "{server_versions:?} {client_versions:?}");
        if want == Some(ProtocolVersion::TLSv1_2) {
            let suite = connected.unwrap().get_ref().1.negotiated_cipher_suite().unwrap();
            let want = CipherSuite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256;
            assert_eq!(suite.suite(), want);
        }
    }
}

/// A TLS 1.1 ClientHello gets a fatal alert, and the connection is closed.
#[tokio::test]
async fn rejects_tls_1_1() {
    let pki = Pki::new();
    let mut server = Server::start(test_acceptor(pki.settings(), TEST_TIMEOUT, 8).unwrap()).await;
    let mut hello = vec![3, 2];
    hello.extend([7; 32]); // random
    hello.push(0); // no session
    hello.extend([0, 2, 0xc0, 0x13]); // TLS_ECDHE_RSA_WITH_AES_128_CBC_SHA
    hello.extend([1, 0]); // no compression
    let length = u8::try_from(hello.len()).unwrap();
    let mut record = vec![0x16, 3, 1, 0, length + 4, 1, 0, 0, length];
    record.extend(hello);
    let mut socket = server.socket().await;
    socket.write_all(&record).await.unwrap();
    let mut response = Vec::new();
    tokio::time::timeout(TEST_TIMEOUT, socket.read_to_end(&mut response)).await.unwrap().unwrap();
    assert_eq!(
        response.first().zip(response.get(5)),
        Some((&0x15, &2)),
        "a fatal alert: {response:?}"
    );
    assert!(server.outcomes.recv().await.unwrap().is_err());
}

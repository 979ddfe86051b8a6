//! Certificates from memory.

use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};
use tripod_net::tls::{self, CertKeyPair, CertificateAuthority, Settings, Subject, Trust};

use super::{cluster::start_cluster, *};
use crate::{Tls, Tripod, config::TlsFiles};

/// Returns the certificate of a new CA, and a key pair that it has issued.
fn issue() -> (String, CertKeyPair) {
    let now = jiff::Timestamp::now().as_second();
    let subject = |name: &str| Subject {
        common_name: name.to_owned(),
        organization: String::new(),
        hosts: vec!["127.0.0.1".to_owned()],
        server_auth: true,
        client_auth: true,
        not_before: now - 3600,
        not_after: now + 3600,
    };
    let ca = CertificateAuthority::new(&subject("ca")).unwrap();
    (ca.key_pair().cert_pem.clone(), ca.issue(&subject("member")).unwrap())
}

/// Returns whether the client port responds to a client with `identity`.
async fn is_served(rig: &Rig, identity: &CertKeyPair, ca: &str) -> bool {
    let tls = Tls::from_pem(&identity.cert_pem, &identity.key_pem).trust_pem(ca);
    let TlsFiles { cert_file, key_file, trusted_ca_file, in_memory: files, .. } = tls.into();
    let settings = Settings { cert_file, key_file, files, ..Settings::default() };
    let connector = tls::Connector::new(settings, Trust::File(trusted_ca_file)).unwrap();
    let request = async {
        let socket = TcpStream::connect(rig.member.client_addrs()[0]).await?;
        let mut stream = connector.connect(socket, "127.0.0.1").await?;
        stream.write_all(b"GET /version HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n").await?;
        let mut status = [0; 12];
        stream.read_exact(&mut status).await.map(|_| status)
    };
    within(request).await.is_ok_and(|status| status == *b"HTTP/1.1 200")
}

#[tokio::test]
async fn cluster_runs_on_certificates_from_memory() {
    let (ca, pair) = issue();
    let tls = Tls::from_pem(&pair.cert_pem, &pair.key_pem).trust_pem(&ca);
    let (rigs, _ports) = start_cluster("https", |config| {
        config.listen_client_urls = "https://127.0.0.1:0".parse().unwrap();
        config.client_transport_security = tls.clone().into();
        config.peer_transport_security = tls.clone().into();
    })
    .await;
    rigs[0].client.set("k", "v").await.unwrap();
    assert!(is_served(&rigs[0], &pair, &ca).await);
    assert!(!is_served(&rigs[0], &issue().1, &ca).await, "a client of another CA");

    let report = rigs[0].member.client().certificates().report();
    let names: Vec<_> = report.certificates.iter().map(|status| &status.name).collect();
    assert_eq!(names, ["client-ca", "client-serving", "peer-ca", "peer-outgoing", "peer-serving"]);
    assert_eq!(report.certificate_errors, [""; 0]);
    futures::future::join_all(rigs.into_iter().map(Rig::stop)).await;
}

#[tokio::test]
async fn key_stays_out_of_debug_output_and_errors() {
    let (certificate, key) = (issue().1.cert_pem, issue().1.key_pem);
    let builder = Tripod::builder().in_memory().client_urls("https://127.0.0.1:0".parse().unwrap());
    let builder = builder.client_tls(Tls::from_pem(certificate, &key));
    let debug = format!("{builder:?}");
    let error = format!("{:?}", builder.start().await.unwrap_err());
    assert!(error.contains("not the private key of the certificate"), "{error}");
    for text in [debug, error] {
        assert!(text.contains("<private key in memory>"), "{text}");
        assert!(key.lines().all(|line| !text.contains(line)), "{text}");
    }
}

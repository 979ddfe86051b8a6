//! Three members with mutual TLS from memory. One holds a lock while the leader changes, and then a
//! fourth member joins.
//!
//! Run with `cargo run --example tls_cluster`.
#![expect(clippy::print_stdout, reason = "examples print their results")]

use std::time::Duration;

use anyhow::{Context as _, ensure};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use tripod::{Put, Tls, Tripod, Txn};

const CLUSTER: &str =
    "a=https://127.0.0.1:23821,b=https://127.0.0.1:23822,c=https://127.0.0.1:23823";
const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    // A real application gets its certificate from its secret store.
    let mut ca = CertificateParams::default();
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let ca = CertifiedIssuer::self_signed(ca, KeyPair::generate()?)?;
    let builder = |name: &str| {
        let (mut subject, key) =
            (CertificateParams::new(["127.0.0.1".into()])?, KeyPair::generate()?);
        subject.distinguished_name.push(DnType::CommonName, name);
        let certificate = subject.signed_by(&key, &ca)?;
        let tls = Tls::from_pem(certificate.pem(), key.serialize_pem()).trust_pem(ca.pem());
        let builder = Tripod::builder().name(name).in_memory();
        let builder = builder.client_urls("https://127.0.0.1:0".parse()?);
        anyhow::Ok(builder.client_tls(tls.clone()).peer_tls(tls))
    };

    let mut members = Vec::new();
    for (name, url) in CLUSTER.split(',').filter_map(|member| member.split_once('=')) {
        members.push(builder(name)?.cluster(url.parse()?, CLUSTER.parse()?).start().await?);
    }
    for member in &members {
        member.wait_ready(TIMEOUT).await?;
    }

    let client = members[0].client();
    let session = client.session(Duration::from_secs(10)).await?;
    let lock = session.lock("migration").await?;
    println!("a holds the lock with fencing token {}", lock.fencing_token());

    let leader = client.status()?.leader.context("no leader")?;
    let is_leader =
        |member: &&Tripod| member.client().status().is_ok_and(|it| it.member_id == leader);
    let (leaders, followers): (Vec<_>, Vec<_>) = members.iter().partition(is_leader);
    leaders[0].client().move_leader(followers[0].client().status()?.member_id).await?;
    // The store refuses this write unless the lock is still held.
    let write = Txn::new().when(lock.held()).and_then(Put::new("migration-state", "done"));
    ensure!(client.txn(write).await?.succeeded(), "the lock was lost");
    println!("the leader has changed, and a still holds the lock");
    lock.unlock().await?;

    let endpoint = format!("https://{}", members[0].client_addrs()[0]);
    let fourth = builder("d")?.join("https://127.0.0.1:23824".parse()?, endpoint.parse()?);
    let fourth = fourth.start().await?;
    fourth.wait_ready(TIMEOUT).await?;
    let state = fourth.client().get("migration-state").await?.context("the key is missing")?;
    let count = fourth.client().member_list().await?.len();
    println!("d reads {}, and sees {count} members", state.value_str()?);

    for member in members.into_iter().chain([fourth]) {
        member.shutdown().await?;
    }
    Ok(())
}

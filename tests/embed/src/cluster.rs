//! Three embedded members with mutual TLS keep a lock through a shutdown of their leader, and then
//! admit a fourth member. Written from the API documentation alone.

use std::{error::Error, net::TcpListener, path::Path, time::Duration};

use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use tokio::time::{Instant, sleep, timeout};
use tripod::{Builder, Put, Retry, Tls, Tripod, Txn, admin::MemberRole};

type Result<T, E = Box<dyn Error>> = std::result::Result<T, E>;

const NAMES: [&str; 4] = ["a", "b", "c", "d"];
const DEADLINE: Duration = Duration::from_secs(60);
const BACKOFF: Duration = Duration::from_millis(100);
/// Long enough for a session to survive an election on a loaded machine.
const TTL: Duration = Duration::from_secs(120);

/// Runs the scenario, with the members' data under `dir`.
pub async fn run(dir: &Path) -> Result<(), Box<dyn Error>> {
    timeout(5 * DEADLINE, scenario(dir)).await?
}

async fn scenario(dir: &Path) -> Result<()> {
    let mut ca = CertificateParams::default();
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    ca.distinguished_name.push(DnType::CommonName, "ca");
    let ca_key = KeyPair::generate()?;
    let ca_pem = ca.self_signed(&ca_key)?.pem();
    let issuer = Issuer::new(ca, ca_key);
    let builder = |name: &str| -> Result<Builder> {
        let mut params = CertificateParams::new(["127.0.0.1".to_owned()])?;
        params.distinguished_name.push(DnType::CommonName, name);
        let key = KeyPair::generate()?;
        let certificate = params.signed_by(&key, &issuer)?;
        let tls = Tls::from_pem(certificate.pem(), key.serialize_pem()).trust_pem(&ca_pem);
        let builder = Tripod::builder().name(name).data_dir(dir.join(name));
        let builder = builder.client_urls("https://127.0.0.1:0".parse()?);
        Ok(builder.client_tls(tls.clone()).peer_tls(tls))
    };

    let urls: Vec<String> = peer_urls().take(NAMES.len()).collect();
    let (fourth_url, urls) = urls.split_last().ok_or("no port is free")?;
    let cluster = urls.iter().zip(NAMES).map(|(url, name)| format!("{name}={url}"));
    let cluster = cluster.collect::<Vec<_>>().join(",");
    let (mut builders, mut members) = (Vec::new(), Vec::new());
    for (url, name) in urls.iter().zip(NAMES) {
        let member = builder(name)?.cluster(url.parse()?, cluster.parse()?);
        builders.push(member.clone());
        members.push(member.start().await?);
    }
    for member in &members {
        member.wait_ready(DEADLINE).await?;
    }

    let leads = |m: &Tripod| m.client().status().is_ok_and(|s| s.leader == Some(s.member_id));
    let leader = until("a leader", async || Ok(members.iter().position(leads))).await?;
    let holder = members[(leader + 1) % 3].client().clone();
    let rival = members[(leader + 2) % 3].client().clone();
    let session = retry(async || holder.session(TTL).await).await?;
    let lock = timeout(DEADLINE, session.lock("migration")).await??;

    members.remove(leader).shutdown().await?;
    let write = Txn::new().when(lock.held()).and_then(Put::new("schema", "2"));
    let written = retry(async || holder.txn(write.clone()).await).await?;
    assert!(written.succeeded() && !lock.is_lost(), "the lock was lost with the leader");
    let rival_session = retry(async || rival.session(TTL).await).await?;
    let taken = timeout(DEADLINE, rival_session.try_lock("migration")).await??;
    assert!(taken.is_none(), "the lock has two holders");

    let restarted = builders.swap_remove(leader).start().await?;
    restarted.wait_ready(DEADLINE).await?;
    members.push(restarted);

    let endpoints = members.iter().flat_map(Tripod::client_addrs);
    let endpoints = endpoints.map(|addr| format!("https://{addr}")).collect::<Vec<_>>().join(",");
    let fourth = builder(NAMES[3])?.join(fourth_url.parse()?, endpoints.parse()?).start().await?;
    fourth.wait_ready(DEADLINE).await?;
    until("four voters", async || {
        let listed = retry(async || holder.member_list().await).await?;
        let voters = listed.iter().filter(|member| member.role == MemberRole::Voter).count();
        Ok((voters == 4 && fourth.client().status()?.role == MemberRole::Voter).then_some(()))
    })
    .await?;
    let schema = retry(async || fourth.client().get("schema").await).await?;
    assert_eq!(schema.ok_or("the fourth member lacks the data")?.value, "2");
    members.push(fourth);

    // Dropping these releases them in the background, which needs no retries.
    drop((lock, session, rival_session));
    for member in members {
        member.shutdown().await?;
    }
    Ok(())
}

/// Returns the URLs of free loopback ports. They are below the ephemeral range, so that no outgoing
/// connection and no listener on port 0 takes one while its member is down.
fn peer_urls() -> impl Iterator<Item = String> {
    let free = (23_000..24_000).filter(|port| TcpListener::bind(("127.0.0.1", *port)).is_ok());
    free.map(|port| format!("https://127.0.0.1:{port}"))
}

/// Repeats a call that does no harm if it is applied twice: a read, a write of a fixed value, or
/// the creation of a session, whose abandoned lease expires unused.
async fn retry<T>(call: impl AsyncFn() -> Result<T, tripod::Error>) -> Result<T> {
    let deadline = Instant::now() + DEADLINE;
    loop {
        match call().await {
            Err(error) if error.retry() != Retry::Never && Instant::now() < deadline => {}
            result => return Ok(result?),
        }
        sleep(BACKOFF).await;
    }
}

/// Polls `check` until it returns a value.
async fn until<T>(what: &str, check: impl AsyncFn() -> Result<Option<T>>) -> Result<T> {
    let deadline = Instant::now() + DEADLINE;
    while Instant::now() < deadline {
        if let Some(value) = check().await? {
            return Ok(value);
        }
        sleep(BACKOFF).await;
    }
    Err(format!("timed out waiting for {what}").into())
}

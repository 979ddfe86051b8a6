//! Three data centers in one process: site-durable writes, the loss of the primary site, a
//! promotion and a failback.
//!
//! ```sh
//! cargo run --example three_centers
//! ```
//!
//! A real application runs one member on each machine, with TLS, and the coordinator wherever its
//! operators work. This example needs Linux, where all of 127.0.0.0/8 is loopback.
#![expect(clippy::print_stdout, reason = "examples print their results")]

use std::time::Duration;

use anyhow::ensure;
use tripod::{
    Builder, Client, Durability, Retry, Tripod,
    deployment::{Coordinator, DataLoss, HttpMembers, Manifest, Values},
};

const MANIFEST: &str = "
cluster: shop
tls: false
durability: site
round-trip-ms: { within-center: 0.2, within-site: 1, between-sites: 30 }
centers:
  - { name: production, site: shanghai, role: production, members: [{ name: p1, address: NET.1 }] }
  - { name: recovery, site: shanghai, role: local-recovery, members: [{ name: d1, address: NET.2 }] }
  - { name: remote, site: beijing, role: remote-recovery, members: [{ name: r1, address: NET.3 }] }
";
const TIMEOUT: Duration = Duration::from_secs(60);

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    // Members use fixed ports, so each run gets its own loopback addresses.
    let [.., high, low] = std::process::id().to_be_bytes();
    let manifest =
        Manifest::parse(&MANIFEST.replace("NET", &format!("127.{}.{low}", high | 0x80)))?;
    let dir = tempfile::tempdir()?;
    let start = async |name: &str| -> anyhow::Result<Tripod> {
        Ok(Builder::from_manifest(&manifest, name, dir.path().join(name))?.start().await?)
    };
    let coordinator = Coordinator::new(&manifest, HttpMembers::plaintext())
        .on_progress(|step| println!("  {step}"));

    let (p1, d1, r1) = (start("p1").await?, start("d1").await?, start("r1").await?);
    for member in [&p1, &d1, &r1] {
        member.wait_ready(TIMEOUT).await?;
    }
    set(p1.client(), "orders/1", "paid").await?;
    println!("orders/1 is on both sites");

    // The link between the cities fails first, so a write with quorum durability stays behind.
    r1.shutdown().await?;
    set(&p1.client().with_durability(Durability::Quorum), "carts/7", "open").await?;
    println!("carts/7 is only in shanghai");
    p1.shutdown().await?;
    d1.shutdown().await?;
    let r1 = start("r1").await?;
    let remote = r1.client();
    println!("shanghai is lost; promoting beijing");

    coordinator.plan_promotion("beijing", DataLoss::Refuse).await?.run().await?;
    r1.wait_ready(TIMEOUT).await?;
    ensure!(remote.get("orders/1").await?.is_some(), "a site-durable write is never lost");
    set(remote, "orders/2", "paid").await?;

    let (p1, d1) = (start("p1").await?, start("d1").await?);
    println!("shanghai is back; failing back");
    let plan = coordinator.plan_failback(&[]).await?;
    let print = |write: tripod::deployment::LostWrite| {
        println!("lost write: {} {} at revision {}", write.operation, write.key, write.revision);
        Ok(())
    };
    plan.lost_writes(Values::Omit, print).await?;
    plan.run().await?;

    p1.wait_ready(TIMEOUT).await?;
    for kv in p1.client().list("").await? {
        println!("p1 has {} = {}", kv.key_str()?, kv.value_str()?);
    }
    for member in [r1, d1, p1] {
        member.shutdown().await?;
    }
    Ok(())
}

/// Retries while a leader is elected or the remote site catches up. Repeating a put is harmless.
async fn set(client: &Client, key: &str, value: &str) -> anyhow::Result<()> {
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    loop {
        match client.set(key, value).await {
            Err(error)
                if error.retry() != Retry::Never && tokio::time::Instant::now() < deadline =>
            {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            result => return Ok(result.map(drop)?),
        }
    }
}

//! Three data centers in one process: site-durable writes, the loss of the primary site, an
//! automatic takeover and a failback.
//!
//! ```sh
//! cargo run --example three_centers
//! ```
//!
//! A real application runs one member on each machine, with TLS, the tiebreaker in a third place,
//! and the coordinator wherever its operators work. This example needs Linux, where all of
//! 127.0.0.0/8 is loopback.
#![expect(clippy::print_stdout, reason = "examples print their results")]

use std::time::Duration;

use anyhow::ensure;
use tripod::{
    Builder, Tripod,
    deployment::{Coordinator, HttpMembers, Manifest, Values},
};

const MANIFEST: &str = "
cluster: shop
tls: false
tiebreaker: { endpoints: ['http://NET.4:2379'] }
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
    let net = format!("127.{}.{low}", high | 0x80);
    let manifest = Manifest::parse(&MANIFEST.replace("NET", &net))?;
    let dir = tempfile::tempdir()?;
    let start = async |name: &str| -> anyhow::Result<Tripod> {
        Ok(Builder::from_manifest(&manifest, name, dir.path().join(name))?.start().await?)
    };
    let coordinator = Coordinator::new(&manifest, HttpMembers::plaintext())
        .on_progress(|step| println!("  {step}"));

    // Any Tripod or etcd can be the tiebreaker. It stores one record.
    let url = format!("http://{net}.4:2379").parse()?;
    let tiebreaker = Tripod::builder().in_memory().client_urls(url).start().await?;
    let (p1, d1, r1) = (start("p1").await?, start("d1").await?, start("r1").await?);
    for member in [&tiebreaker, &p1, &d1, &r1] {
        member.wait_ready(TIMEOUT).await?;
    }
    until(async || {
        let record = tiebreaker.client().get("tripod/tiebreaker/shop").await.ok().flatten();
        record.is_some_and(|record| record.value_str().is_ok_and(|json| json.contains("inSync")))
    })
    .await?;
    until(async || p1.client().set("orders/1", "paid").await.is_ok()).await?;
    println!("orders/1 is on both sites, and the tiebreaker knows that they are in sync");

    p1.shutdown().await?;
    d1.shutdown().await?;
    println!("shanghai is lost");
    // Writes fail until beijing has promoted itself. Repeating a put is harmless.
    until(async || r1.client().set("orders/2", "paid").await.is_ok()).await?;
    ensure!(r1.client().get("orders/1").await?.is_some(), "an acknowledged write is never lost");
    println!("beijing has taken over");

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
    for member in [r1, d1, p1, tiebreaker] {
        member.shutdown().await?;
    }
    Ok(())
}

/// Repeats `attempt` until it succeeds, for at most [`TIMEOUT`].
async fn until(attempt: impl AsyncFn() -> bool) -> anyhow::Result<()> {
    let deadline = tokio::time::Instant::now() + TIMEOUT;
    while !attempt().await {
        ensure!(tokio::time::Instant::now() < deadline, "no success within {TIMEOUT:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

//! Embeds a store without networking and shows put, get, transactions, watches and leases.
//!
//! Run with `cargo run --example embed`.
#![expect(clippy::print_stdout, reason = "examples print their results")]

use std::time::Duration;

use tripod::{Compare, Put, Tripod, Txn, Watch};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let tripod = Tripod::builder().in_memory().start().await?;
    let client = tripod.client();

    let mut watcher = client.watch(Watch::key("greeting"));

    let revision = client.set("greeting", "hello").await?;
    println!("put at revision {revision}");
    let kv = client.get("greeting").await?.expect("the key was just written");
    println!("get: {}", kv.value_str()?);

    // Compare-and-swap: put only if the key has not changed since the read.
    let txn =
        Txn::new().when(Compare::unchanged(&kv)).and_then(Put::new("greeting", "hello again"));
    let response = client.txn(txn).await?;
    let revision = response.header().revision;
    println!("transaction succeeded: {} at revision {revision}", response.succeeded());

    let lease = client.lease_grant(Duration::from_secs(60)).await?;
    client.put(Put::new("session", "me").lease(lease.id())).await?;
    client.lease_revoke(lease.id()).await?;
    println!("lease of {:?} revoked, session: {:?}", lease.ttl(), client.get("session").await?);

    while let Some(response) = watcher.next().await {
        let response = response?;
        for event in response.events() {
            println!("watched: {:?} {}", event.kind, event.kv.value_str()?);
        }
        if response.revision() >= revision {
            break;
        }
    }
    tripod.shutdown().await?;
    Ok(())
}

//! Embeds a store without networking and shows put, get, transactions, watches and leases.
//!
//! Run with `cargo run --example embed`.
#![expect(clippy::print_stdout, reason = "examples print their results")]

use tripod::{Compare, CompareResult, CompareTarget, Put, Tripod, Txn, WatchRequest, WatchUpdate};

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let tripod = Tripod::builder().in_memory().start().await?;
    let client = tripod.client();

    let mut watcher = client.watch(WatchRequest::key("greeting"));

    let revision = client.set("greeting", "hello").await?;
    println!("put at revision {revision}");
    let kv = client.get("greeting").await?.expect("the key was just written");
    println!("get: {}", String::from_utf8_lossy(&kv.value));

    // Compare-and-swap: put only if the key has not changed since the read.
    let txn = Txn::default()
        .when(Compare::new("greeting", CompareResult::Equal, CompareTarget::Mod(kv.mod_revision)))
        .and_then(Put::new("greeting", "hello again"));
    let (header, response) = client.txn(txn).await?;
    println!("transaction succeeded: {} at revision {}", response.succeeded, header.revision);

    let (_, (lease, ttl_s)) = client.lease_grant(0, 60).await?;
    let put = Put { lease, ..Put::new("session", "me") };
    client.put(put).await?;
    client.lease_revoke(lease).await?;
    println!("lease of {ttl_s} s revoked, session: {:?}", client.get("session").await?);

    let mut seen = 0;
    while seen < 2 {
        if let WatchUpdate::Events(events) = watcher.next().await? {
            for event in events {
                seen += 1;
                println!("watched: {:?} {}", event.kind, String::from_utf8_lossy(&event.kv.value));
            }
        }
    }
    tripod.shutdown().await?;
    Ok(())
}

//! Runs a three-member cluster in one process, writes through one member and reads from all.
//!
//! Run with `cargo run --example three_members`.
#![expect(clippy::print_stdout, reason = "examples print their results")]

use std::time::Duration;

use tripod::Tripod;

const PEERS: [&str; 3] =
    ["http://127.0.0.1:23801", "http://127.0.0.1:23802", "http://127.0.0.1:23803"];

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let names = ["a", "b", "c"];
    let peers: Vec<_> = names.iter().zip(PEERS).map(|(n, url)| format!("{n}={url}")).collect();
    let mut members = Vec::new();
    for (name, url) in names.into_iter().zip(PEERS) {
        let builder = Tripod::builder().name(name).in_memory();
        members.push(builder.cluster(url.parse()?, peers.join(",").parse()?).start().await?);
    }
    // A member serves once a majority is running.
    for member in &members {
        member.wait_ready(Duration::from_secs(60)).await?;
    }
    let revision = members[0].client().set("hello", "world").await?;
    println!("written through a at revision {revision}");
    for (name, member) in names.iter().zip(&members) {
        let kv = member.client().get("hello").await?.expect("reads are linearizable");
        println!("{name} reads {}", kv.value_str()?);
    }
    for member in members {
        member.shutdown().await?;
    }
    Ok(())
}

//! Three instances of an application, each with an embedded member, take turns as its leader.
//!
//! Run with `cargo run --example election`.
#![expect(clippy::print_stdout, reason = "examples print their results")]

use std::time::Duration;

use anyhow::Context as _;
use futures::{StreamExt as _, future::try_join_all};
use tripod::{Client, Put, Tripod, Txn, Watch};

const MEMBERS: [(&str, &str); 3] = [
    ("a", "http://127.0.0.1:23811"),
    ("b", "http://127.0.0.1:23812"),
    ("c", "http://127.0.0.1:23813"),
];

/// Waits for this instance's turn, runs one job and hands over.
async fn lead_once(client: &Client, name: &str) -> anyhow::Result<()> {
    // If this process crashed, the next candidate would take over after ten seconds.
    let session = client.session(Duration::from_secs(10)).await?;
    let leader = session.campaign("scheduler", name).await?;
    println!("{name} leads with fencing token {}", leader.fencing_token());

    let work = async {
        let inbox = Watch::key(format!("inbox/{name}")).start_revision(leader.fencing_token());
        client.watch(inbox).next().await.context("the watch ended")??;
        // The store refuses this write if another instance has taken over in the meantime.
        let write = Txn::new().when(leader.held()).and_then(Put::new(format!("done/{name}"), ""));
        anyhow::ensure!(client.txn(write).await?.succeeded(), "{name} was deposed");
        Ok(())
    };
    tokio::select! {
        result = work => result?,
        lost = leader.lost() => return Err(lost.into()),
    }
    Ok(leader.resign().await?)
}

/// Follows the election and sends a job to each leader.
async fn send_jobs(client: &Client) -> anyhow::Result<()> {
    let mut leaders = client.observe("scheduler").take(MEMBERS.len());
    while let Some(leader) = leaders.next().await {
        let name = leader?.value_str()?.to_owned();
        client.set(format!("inbox/{name}"), "job").await?;
    }
    Ok(())
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let cluster = MEMBERS.map(|(name, url)| format!("{name}={url}")).join(",");
    let members = try_join_all(MEMBERS.map(async |(name, url)| {
        let builder = Tripod::builder().name(name).in_memory();
        let member = builder.cluster(url.parse()?, cluster.parse()?).start().await?;
        member.wait_ready(Duration::from_secs(60)).await?;
        anyhow::Ok(member)
    }))
    .await?;

    let turns =
        members.iter().zip(MEMBERS).map(|(member, (name, _))| lead_once(member.client(), name));
    let client = members[0].client();
    tokio::try_join!(try_join_all(turns), send_jobs(client))?;
    println!("{} jobs are done", client.list("done/").await?.count());

    for member in members {
        member.shutdown().await?;
    }
    Ok(())
}

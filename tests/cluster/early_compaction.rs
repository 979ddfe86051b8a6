//! With automatic compaction, history alone never fills the store.

use anyhow::{Result, ensure};
use futures::future::try_join_all;
use tripod_proto::etcdserverpb::AlarmRequest;
use tripod_test_support::{
    client::Client,
    cluster::{Cluster, Options, START_TIMEOUT},
};

const VALUE_BYTES: usize = 20_000;

fn options(size: usize) -> Result<Options> {
    let options = Options::candidate(size)?.flag("--quota-backend-bytes=2MiB");
    Ok(options.flag("--auto-compaction-retention=1h"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn overwrites_of_five_times_the_quota_raise_no_alarm() -> Result<()> {
    let cluster = Cluster::start(options(3)?).await?;
    let writers = cluster.members.iter().map(async |member| {
        for _ in 0..175 {
            member.client().put(member.name.clone(), vec![b'v'; VALUE_BYTES]).await?;
        }
        anyhow::Ok(())
    });
    try_join_all(writers).await?;
    let client = cluster.members[0].client();
    ensure!(client.maintenance().alarm(AlarmRequest::default()).await?.get_ref().alarms.is_empty());
    ensure!(client.range_all(client.revision().await? - 5).await?.count == 3, "no history is left");
    ensure!(cluster.members.iter().any(|it| it.log().contains("compacted earlier")));
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_that_outrun_the_compaction_wait_for_it() -> Result<()> {
    let cluster = Cluster::start(options(3)?).await?;
    // Together, they have 40% of the quota in flight.
    let writers = cluster.members.iter().cycle().zip(0..42).map(async |(member, writer)| {
        let client = Client::with_timeout(&member.client_url(), START_TIMEOUT);
        for _ in 0..10 {
            // On a busy machine, the wait can end.
            if let Err(error) =
                client.put(format!("key{}", writer % 6), vec![b'v'; VALUE_BYTES]).await
            {
                ensure!(error.message().contains("too many requests"), "{error}");
            }
        }
        anyhow::Ok(())
    });
    try_join_all(writers).await?;
    ensure!(cluster.members[0].client().revision().await? > 300, "too many writes have failed");
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn live_data_still_fills_the_store_and_keeps_its_history() -> Result<()> {
    let cluster = Cluster::start(options(1)?).await?;
    let client = cluster.members[0].client();
    let mut keys = 0;
    let error = loop {
        ensure!(keys < 300, "the quota is not enforced");
        match client.put(format!("key{keys}"), vec![b'v'; VALUE_BYTES]).await {
            Ok(_) => keys += 1,
            Err(error) => break error,
        }
    };
    ensure!(error.message().contains("space exceeded"), "{error}");
    ensure!(client.range_all(2).await?.count == 1);
    cluster.close()
}

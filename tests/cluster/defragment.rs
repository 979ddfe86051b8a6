//! Defragmentation: space reclamation and crash safety.

use std::{fs, path::Path, time::Duration};

use anyhow::{Result, bail, ensure};
use bytes::Bytes;
use tripod_proto::etcdserverpb as pb;
use tripod_test_support::{
    client::Client,
    cluster::{Cluster, Member, Options},
    random::{Random, seed},
};

/// Returns the total size of the files under `dir`.
fn dir_size(dir: &Path) -> Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        // Files may be created and deleted concurrently.
        bytes += match entry.metadata() {
            Ok(meta) if meta.is_dir() => dir_size(&entry.path()).unwrap_or_default(),
            Ok(meta) => meta.len(),
            Err(_) => 0,
        };
    }
    Ok(bytes)
}

/// Returns the size of the member's store on disk.
fn engine_bytes(member: &Member) -> Result<u64> {
    dir_size(&member.data_dir.join("member/store"))
}

/// Writes a lot of data, then deletes and compacts most of it.
async fn bloat(client: &Client) -> Result<()> {
    for index in 0..1_200 {
        client.put(format!("big{}", index % 300), vec![b'x'; 40_000]).await?;
    }
    let range = pb::DeleteRangeRequest {
        key: Bytes::from_static(b"big"),
        range_end: Bytes::from_static(b"bih"),
        ..Default::default()
    };
    client.kv().delete_range(range).await?;
    client.put("kept", "x").await?;
    let revision = client.revision().await?;
    client.kv().compact(pb::CompactionRequest { revision, physical: true }).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn defragment_finishes_while_compactions_keep_coming() -> Result<()> {
    // Each pass over the keys takes many batches, so that the next compaction always interrupts it.
    let options = Options::candidate(1)?.flag("--experimental-compaction-batch-limit=2");
    let cluster = Cluster::start(options).await?;
    let client = Client::with_timeout(&cluster.members[0].client_url(), Duration::from_secs(120));
    let puts = (0..200).map(|index| client.put(format!("key{index}"), "x"));
    futures::future::try_join_all(puts).await?;
    let compact = async || {
        client.put("key0", "x").await?;
        let revision = client.revision().await?;
        client.kv().compact(pb::CompactionRequest { revision, physical: false }).await?;
        anyhow::Ok(())
    };
    compact().await?;
    let compact_forever = async { while compact().await.is_ok() {} };
    let mut maintenance = client.maintenance();
    tokio::select! {
        () = compact_forever => bail!("a compaction failed"),
        defragmented = maintenance.defragment(pb::DefragmentRequest {}) => defragmented?,
    };
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn defragment_reclaims_disk_space() -> Result<()> {
    let mut cluster = Cluster::start(Options::candidate(1)?).await?;
    let client = cluster.members[0].client();
    bloat(&client).await?;
    // Measure only after everything has been flushed to the engine.
    client.maintenance().defragment(pb::DefragmentRequest {}).await?;
    bloat(&client).await?;
    let (before, size) = (engine_bytes(&cluster.members[0])?, client.status().await?.db_size);
    client.maintenance().defragment(pb::DefragmentRequest {}).await?;
    let after = engine_bytes(&cluster.members[0])?;
    let status = client.status().await?;
    eprintln!(
        "defragment: {before} bytes became {after}, db size {size} became {}",
        status.db_size
    );
    ensure!(after * 4 < before, "{before} bytes became {after}");
    ensure!(status.db_size * 4 < size, "reported size went from {size} to {}", status.db_size);
    let hash = client.hash_kv(0).await?;
    cluster.members[0].kill()?;
    cluster.start_stopped().await?;
    let client = cluster.members[0].client();
    ensure!(client.hash_kv(0).await?.hash == hash.hash);
    ensure!(client.get("kept").await?.count == 1);
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crash_during_defragment_loses_no_data() -> Result<()> {
    let mut random = Random::new(seed());
    let mut cluster = Cluster::start(Options::candidate(1)?).await?;
    for round in 0..4 {
        let client = cluster.members[0].client();
        for index in 0..300 {
            client.put(format!("k{}", index % 100), vec![b'x'; 20_000]).await?;
        }
        let hash = client.hash_kv(0).await?;
        let defragmenting = tokio::spawn(async move {
            // The call may fail because of the kill.
            drop(client.maintenance().defragment(pb::DefragmentRequest {}).await);
        });
        let delay_ms = random.between(0, 60).unsigned_abs();
        tokio::time::sleep(Duration::from_millis(delay_ms)).await;
        cluster.members[0].kill()?;
        defragmenting.await?;
        cluster.start_stopped().await?;
        let found = cluster.members[0].client().hash_kv(0).await?;
        if found.hash != hash.hash {
            bail!("round {round}, killed after {delay_ms} ms: got {found:?}, expected {hash:?}");
        }
    }
    cluster.close()
}

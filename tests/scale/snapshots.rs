//! Memory usage while saving a large snapshot.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use tempfile::TempDir;
use tripod_proto::etcdserverpb as pb;
use tripod_test_support::{
    binary::{tool, tripod},
    cluster::{Cluster, Options},
    snapshot::{KEEP_REVISIONS, path_str, restore, run, start},
};

/// Returns the peak resident memory of a process in bytes.
fn peak_memory(pid: u32) -> Result<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find(|line| line.starts_with("VmHWM:")).context("VmHWM")?;
    let kilobytes = line.split_whitespace().nth(1).context("missing value")?;
    Ok(kilobytes.parse::<u64>()? * 1024)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_snapshot_uses_bounded_memory() -> Result<()> {
    let dir = TempDir::new()?;
    let mut cluster = Cluster::start(Options::candidate(1)?).await?;
    let client = cluster.members[0].client();
    for index in 0..4_000 {
        // Overwrite keys, because old versions live only on disk.
        client.put(format!("k{}", index % 40), vec![b'x'; 50_000]).await?;
    }
    client.maintenance().defragment(pb::DefragmentRequest {}).await?;
    // Restart so that the peak excludes the writes.
    cluster.members[0].stop()?;
    cluster.start_stopped().await?;
    let pid = cluster.members[0].pid()?;
    let before = peak_memory(pid)?;
    let file = dir.path().join("large.db");
    let endpoint = format!("--endpoints={}", cluster.members[0].client_url());
    run(&tripod(), &["snapshot", "save", path_str(&file), endpoint.as_str()])?;
    let after = peak_memory(pid)?;
    let client = cluster.members[0].client();
    let size = fs::metadata(&file)?.len();
    eprintln!("large: {size} bytes of file, peak memory {before} became {after}");
    ensure!(size > 200_000_000, "{size} bytes");
    ensure!(after - before < 48 << 20, "peak memory went from {before} to {after}");
    let status = run(&tool("etcdutl")?, &["snapshot", "status", path_str(&file)])?;
    ensure!(status.contains("4001, "), "{status}");
    let restored = Cluster::prepare(Options::candidate(1)?)?;
    restore(&tripod(), &file, &restored, KEEP_REVISIONS)?;
    let restored = start(restored).await?;
    let revision = client.revision().await?;
    let want = client.hash_kv(revision).await?.hash;
    ensure!(restored.members[0].client().hash_kv(revision).await?.hash == want);
    restored.close()?;
    cluster.close()
}

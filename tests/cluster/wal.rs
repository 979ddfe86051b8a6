//! Corruption in the middle of the WAL must prevent startup.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use tripod_test_support::cluster::{Cluster, Options};

/// Timeout for a server to exit after its disk fills up or its log is corrupted.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mid_log_corruption_prevents_startup() -> Result<()> {
    const MARKER: &str = "marker that is flipped";
    let options = Options::candidate(1)?;
    let is_etcd = options.binary.is_etcd();
    let mut cluster = Cluster::start(options).await?;
    let client = cluster.members[0].client();
    for number in 0..400 {
        client.put(format!("key/{number:03}"), format!("value {number}")).await?;
        if number == 200 {
            client.put("marked", MARKER).await?;
        }
    }
    cluster.members[0].kill()?;
    // The store eventually contains the marker too, but it would be rebuilt from the log.
    let file = flip(&cluster.members[0].data_dir.join("member/wal"), MARKER.as_bytes())?;
    let before = cluster.members[0].log().len();
    cluster.members[0].start()?;
    let status = cluster.members[0].wait_exit(EXIT_TIMEOUT)?;
    ensure!(!status.success(), "member exited successfully");
    let log = cluster.members[0].log()[before..].to_owned();
    let name = file.file_name().context("no file name")?.to_string_lossy().into_owned();
    eprintln!("flipped byte: {status}, names the file: {}", log.contains(&name));
    // etcd reports only the checksums; Tripod must name the file.
    ensure!(is_etcd || log.contains(&name), "the log does not name {name}");

    // The failed start must not modify the file, so restoring the byte restores all data.
    flip_at(&file, MARKER.as_bytes(), flipped)?;
    cluster.start_stopped().await?;
    let response = cluster.members[0].client().get("marked").await?;
    ensure!(response.kvs.first().is_some_and(|kv| kv.value == MARKER), "the marked key is lost");
    let count = cluster.members[0].client().range_all(0).await?.count;
    ensure!(count == 401, "{count} keys of 401");
    cluster.close()
}

/// Flips a bit of `marker` in the log file that contains it and returns that file's path.
fn flip(dir: &Path, marker: &[u8]) -> Result<PathBuf> {
    let extension = std::env::var("TRIPOD_LOG_EXTENSION").unwrap_or_else(|_| "wal".to_owned());
    let mut dirs = vec![dir.to_owned()];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(&dir)? {
            let path = entry?.path();
            if path.is_dir() {
                dirs.push(path);
            } else if path.extension().is_some_and(|actual| *actual == *extension)
                && flip_at(&path, marker, <[u8]>::to_vec).is_ok()
            {
                return Ok(path);
            }
        }
    }
    bail!("no *.{extension} file under {} contains the marker", dir.display())
}

/// Finds `transform(marker)` in a file and flips the lowest bit of its first byte.
fn flip_at(path: &Path, marker: &[u8], transform: fn(&[u8]) -> Vec<u8>) -> Result<()> {
    let needle = transform(marker);
    let mut bytes = fs::read(path)?;
    let offset = bytes.windows(needle.len()).position(|window| window == needle);
    let offset = offset.context("the marker is not in this file")?;
    bytes[offset] ^= 1;
    fs::write(path, bytes)?;
    Ok(())
}

/// Returns the marker as modified by [`flip`].
fn flipped(marker: &[u8]) -> Vec<u8> {
    let mut bytes = marker.to_vec();
    if let Some(first) = bytes.first_mut() {
        *first ^= 1;
    }
    bytes
}

//! Corrupt or missing files. A member must fail with a clear error, repair itself from its peers,
//! or keep all of its data.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use tripod_proto::etcdserverpb::MoveLeaderRequest;
use tripod_test_support::{
    binary::tripod,
    cluster::{Cluster, Options, START_TIMEOUT},
    purged_log::{fill, fingerprint, options, raft_index, wait_purged},
    snapshot, wait,
};

/// Timeout for a starting member to either serve or exit.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(20);

/// A way to corrupt one file.
#[derive(Clone, Copy, Debug)]
enum Corruption {
    /// Flips a bit at this fraction of the file's used length, in thousandths.
    Flip(usize),
    Delete,
}

fn corrupt(path: &Path, corruption: Corruption) -> Result<()> {
    match corruption {
        Corruption::Delete => fs::remove_file(path)?,
        Corruption::Flip(thousandths) => {
            let mut bytes = fs::read(path)?;
            let used = bytes.iter().rposition(|byte| *byte != 0).context("the file is empty")?;
            bytes[used * thousandths / 1000] ^= 4;
            fs::write(path, bytes)?;
        }
    }
    Ok(())
}

fn files(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() { found.extend(files(&path)?) } else { found.push(path) }
    }
    found.sort();
    Ok(found)
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    for file in files(from)? {
        let copy = to.join(file.strip_prefix(from)?);
        fs::create_dir_all(copy.parent().context("no parent directory")?)?;
        fs::copy(file, copy)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_member_rejects_corrupt_files_or_keeps_all_data() -> Result<()> {
    let mut cluster = Cluster::start(options(1)?).await?;
    let client = cluster.members[0].client();
    let revision = fill(&client).await?;
    let want = fingerprint(&client, revision).await?;
    cluster.members[0].stop()?;
    let (data, backup) = (cluster.members[0].data_dir.clone(), tempfile::tempdir()?);
    copy(&data, backup.path())?;
    let (mut rejected, mut harmless) = (0, 0);
    for file in files(backup.path())? {
        let name = file.file_name().context("no file name")?.to_string_lossy().into_owned();
        let is_empty = fs::metadata(&file)?.len() == 0;
        // Preallocated files hold no data.
        if is_empty || name.ends_with(".free") || name.ends_with(".new") {
            continue;
        }
        for corruption in
            [Corruption::Flip(0), Corruption::Flip(500), Corruption::Flip(999), Corruption::Delete]
        {
            fs::remove_dir_all(&data)?;
            copy(backup.path(), &data)?;
            corrupt(&data.join(file.strip_prefix(backup.path())?), corruption)?;
            let before = cluster.members[0].log().len();
            cluster.members[0].start()?;
            let context = format!("{} {corruption:?}", file.display());
            if cluster.members[0].wait_healthy(STARTUP_TIMEOUT).await.is_ok() {
                let found = fingerprint(&cluster.members[0].client(), revision).await;
                let found = found.with_context(|| context.clone())?;
                ensure!(found == want, "{context}: got {found:?}, expected {want:?}");
                cluster.members[0].kill()?;
                harmless += 1;
                continue;
            }
            let status = cluster.members[0].wait_exit(STARTUP_TIMEOUT).context(context.clone())?;
            ensure!(!status.success(), "{context}: member exited successfully");
            let log = cluster.members[0].log()[before..].to_owned();
            let names_file = log.contains(&name) || matches!(corruption, Corruption::Delete);
            let names_offset = !name.ends_with(".wal") || log.contains("at offset");
            let names_file =
                names_file && (names_offset || matches!(corruption, Corruption::Delete));
            ensure!(names_file, "{context}: log does not locate the corruption: {log}");
            ensure!(log.contains("restore"), "{context}: log has no recovery advice: {log}");
            rejected += 1;
        }
    }
    eprintln!("corruption: {rejected} startups failed, {harmless} unaffected");
    ensure!(rejected >= 4, "only {rejected} startups failed");
    cluster.suppress_logs();
    Ok(())
}

/// Right after the first start, acknowledged writes exist only in the log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_member_with_lost_log_does_not_bootstrap_again() -> Result<()> {
    let mut cluster = Cluster::start(Options::candidate(1)?).await?;
    let member = &mut cluster.members[0];
    member.client().put("k", "v").await?;
    member.kill()?;
    fs::remove_dir_all(member.data_dir.join("member/wal"))?;
    // Retry, as a service manager would.
    for attempts in 1..=2 {
        member.start()?;
        let (status, log) = (member.wait_exit(STARTUP_TIMEOUT)?, member.log());
        let advice = log.matches("tripod snapshot restore").count();
        ensure!(!status.success() && advice >= attempts, "{status}: {log}");
    }
    cluster.suppress_logs();
    Ok(())
}

/// A torn tail is truncated because it was never acknowledged. This write was acknowledged.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_acknowledged_write_is_not_treated_as_torn_tail() -> Result<()> {
    const LAST: &[u8] = b"the last acknowledged value";
    let mut cluster = Cluster::start(Options::candidate(1)?).await?;
    cluster.members[0].client().put("k", LAST).await?;
    cluster.members[0].kill()?;
    flip_in_log(&cluster.members[0].data_dir, LAST)?;
    cluster.members[0].start()?;
    let status = cluster.members[0].wait_exit(STARTUP_TIMEOUT)?;
    let log = cluster.members[0].log();
    ensure!(!status.success() && log.contains(".wal at offset"), "{status}: {log}");
    cluster.suppress_logs();
    Ok(())
}

/// A power loss can take the record of how far the log was synced.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_tail_is_kept_aside_and_logged() -> Result<()> {
    const LAST: &[u8] = b"the last acknowledged value";
    let mut cluster = Cluster::start(Options::candidate(1)?).await?;
    cluster.members[0].client().put("k", LAST).await?;
    cluster.members[0].kill()?;
    let wal = cluster.members[0].data_dir.join("member/wal");
    let segment = flip_in_log(&cluster.members[0].data_dir, LAST)?;
    // Later records would prove that this one was synced.
    let mut bytes = fs::read(&segment)?;
    let start = bytes.windows(LAST.len() - 2).position(|part| *part == LAST[2..]);
    bytes[start.context("the value is missing")? + LAST.len() - 2..].fill(0);
    fs::write(segment, bytes)?;
    fs::remove_file(wal.join("synced"))?;
    fs::remove_dir_all(wal.with_file_name("store"))?;
    cluster.start_stopped().await?;
    let log = cluster.members[0].log();
    ensure!(log.lines().any(|it| it.contains("warn") && it.contains("00000001.dropped")), "{log}");
    let kept = fs::read(wal.join("00000001.dropped"))?;
    ensure!(kept.windows(LAST.len() - 2).any(|part| *part == LAST[2..]));
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_that_missed_many_leaders_keeps_a_copy_of_its_data() -> Result<()> {
    let mut cluster = Cluster::start(options(3)?).await?;
    cluster.members[2].client().put("old", "1").await?;
    let index = raft_index(&cluster).await?;
    cluster.members[2].stop()?;
    for _ in 0..160 {
        wait::eventually("the other member leads", START_TIMEOUT, || async {
            let leader = cluster.leader().await?;
            let [from, to] = [leader, 1 - leader].map(|it| cluster.members[it].client());
            let target_id = to.put("new", "1").await?.header.context("no header")?.member_id;
            Ok(from.maintenance().move_leader(MoveLeaderRequest { target_id }).await?)
        })
        .await?;
    }
    wait_purged(&cluster, index).await?;
    cluster.start_stopped().await?;
    let mut copies = files(&cluster.members[2].data_dir)?;
    copies.retain(|file| file.to_string_lossy().contains("/unchecked-"));
    ensure!(copies.len() == 1, "{copies:?}");

    let copy = Cluster::prepare(Options::candidate(1)?)?;
    snapshot::restore(&tripod(), &copies[0], &copy, &["--skip-hash-check"])?;
    let copy = snapshot::start(copy).await?;
    let keys = copy.members[0].client().range_all(0).await?.kvs;
    ensure!(keys.len() == 1 && keys[0].key == "old", "{keys:?}");
    copy.close()?;
    cluster.close()
}

/// Flips a bit of `text` in the only log segment that has it, and returns that segment.
fn flip_in_log(data_dir: &Path, text: &[u8]) -> Result<PathBuf> {
    let mut flipped = Vec::new();
    for file in files(&data_dir.join("member/wal"))? {
        let mut bytes = fs::read(&file)?;
        if let Some(offset) = bytes.windows(text.len()).position(|part| part == text) {
            bytes[offset + 1] ^= 1;
            fs::write(&file, bytes)?;
            flipped.push(file);
        }
    }
    ensure!(flipped.len() == 1, "the text is in {flipped:?}");
    Ok(flipped.remove(0))
}

fn last_segment(dir: &Path) -> Result<PathBuf> {
    let is_segment = |file: &PathBuf| file.extension().is_some_and(|extension| extension == "wal");
    files(dir)?.into_iter().rfind(is_segment).context("log has no segments")
}

/// Reads a preallocated file without its trailing zeros.
fn read_written_bytes(file: &Path) -> Result<Vec<u8>> {
    let mut bytes = fs::read(file)?;
    bytes.truncate(bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1));
    Ok(bytes)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_store_is_repaired_from_peers() -> Result<()> {
    let mut cluster = Cluster::start(options(3)?).await?;
    let client = cluster.members[0].client();
    fill(&client).await?;
    for round in 0..4 {
        let leader = cluster.leader().await?;
        // One round targets the leader.
        let victim = if round == 1 { leader } else { (leader + 1) % 3 };
        cluster.members[victim].kill()?;
        let store = cluster.members[victim].data_dir.join("member/store");
        let segments: Vec<PathBuf> = files(&store)?
            .into_iter()
            .filter(|file| file.extension().is_some_and(|extension| extension == "wal"))
            .collect();
        let first = segments.first().context("store has no segments")?;
        match round {
            0 | 1 => corrupt(first, Corruption::Flip(500))?,
            2 => corrupt(first, Corruption::Delete)?,
            _ => fs::remove_dir_all(&store)?,
        }
        let other = &cluster.members[(victim + 1) % 3].client();
        wait::eventually("remaining members accept writes", START_TIMEOUT, || async {
            other.put("meanwhile", round.to_string()).await.map_err(anyhow::Error::from)
        })
        .await?;
        let raft_log = last_segment(&cluster.members[victim].data_dir.join("member/wal"))?;
        let persisted = read_written_bytes(&raft_log)?;
        let before = cluster.members[victim].log().len();
        cluster.start_stopped().await.with_context(|| format!("round {round}"))?;
        ensure!(
            read_written_bytes(&raft_log)?.starts_with(&persisted),
            "round {round}: repair changed the Raft log"
        );
        let log = cluster.members[victim].log()[before..].to_owned();
        if !log.contains("fetched snapshot from peer") {
            bail!("round {round}: member did not fetch a snapshot, so repair was not exercised");
        }
        let revision = cluster.members[victim].client().revision().await?;
        cluster.wait_consistent(revision).await?;
        // The repaired member must vote and serve: it forms a quorum with just one peer.
        cluster.members[(victim + 1) % 3].kill()?;
        let client = cluster.members[victim].client();
        wait::eventually("repaired member forms a quorum", START_TIMEOUT, || async {
            client.put("after", round.to_string()).await.map_err(anyhow::Error::from)
        })
        .await?;
        cluster.start_stopped().await?;
    }
    cluster.close()
}

/// Fills a store beyond what a start reads, stops the `victims`, and flips a bit in their oldest segments.
async fn corrupt_old_segments(cluster: &mut Cluster, victims: &[usize]) -> Result<i64> {
    let client = cluster.members[0].client();
    for number in 0..90 {
        client.put(format!("key{number}"), vec![b'x'; 1 << 20]).await?;
    }
    let revision = client.revision().await?;
    cluster.wait_consistent(revision).await?;
    for &victim in victims {
        cluster.members[victim].stop()?;
        let store = cluster.members[victim].data_dir.join("member/store");
        let digest =
            files(&store)?.into_iter().find(|it| it.extension().is_some_and(|it| it == "digest"));
        corrupt(
            &digest.context("no segment has a digest")?.with_extension("wal"),
            Corruption::Flip(500),
        )?;
    }
    Ok(revision)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scrub_repairs_a_running_member_once_the_others_are_up() -> Result<()> {
    let mut cluster = Cluster::start(Options::candidate(3)?).await?;
    let revision = corrupt_old_segments(&mut cluster, &[1]).await?;
    cluster.members[2].kill()?;
    cluster.members[1].start()?;
    let has_logged = async |cluster: &Cluster, text: &str| {
        let check =
            || async { cluster.members[1].log().contains(text).then_some(()).context("not yet") };
        wait::eventually(text, START_TIMEOUT, check).await
    };
    has_logged(&cluster, "its repair waits for the other voters").await?;
    cluster.members[1].wait_healthy(START_TIMEOUT).await?;
    cluster.members[2].start()?;
    has_logged(&cluster, "fetched snapshot from peer").await?;
    cluster.members[1].wait_healthy(START_TIMEOUT).await?;
    cluster.wait_consistent(revision).await?;
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scrub_repairs_two_members_one_after_the_other() -> Result<()> {
    let mut cluster = Cluster::start(Options::candidate(3)?).await?;
    let revision = corrupt_old_segments(&mut cluster, &[1, 2]).await?;
    cluster.start_stopped().await?;
    let time_of = async |cluster: &Cluster, member: usize, text: &str| {
        let find = || async {
            let log = cluster.members[member].log();
            let line = log.lines().find(|line| line.contains(text)).context("not yet")?;
            Ok(serde_json::from_str::<serde_json::Value>(line)?["ts"].to_string())
        };
        wait::eventually(text, START_TIMEOUT, find).await
    };
    let mut repairs = Vec::new();
    for member in [1, 2] {
        let start = time_of(&cluster, member, "restarting to repair").await?;
        repairs.push((start, time_of(&cluster, member, "installing a snapshot").await?));
        cluster.members[member].wait_healthy(START_TIMEOUT).await?;
    }
    repairs.sort();
    ensure!(repairs[0].1 < repairs[1].0, "{repairs:?}");
    cluster.wait_consistent(revision).await?;
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scrub_of_a_single_member_raises_the_alarm() -> Result<()> {
    let mut cluster = Cluster::start(Options::candidate(1)?).await?;
    corrupt_old_segments(&mut cluster, &[0]).await?;
    cluster.members[0].start()?;
    let client = cluster.members[0].client();
    wait::eventually("writes are rejected", START_TIMEOUT, || async {
        let error = client.put("k", "v").await.err().context("a write has succeeded")?;
        error.to_string().contains("corrupt").then_some(()).context(error)
    })
    .await?;
    ensure!(cluster.members[0].log().contains(".wal at offset"));
    cluster.suppress_logs();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_log_is_recovered_only_from_a_quorum_of_the_others() -> Result<()> {
    let mut cluster = Cluster::start(Options::candidate(3)?).await?;
    let client = cluster.members[0].client();
    for number in 0..50 {
        client.put(format!("key{number}"), "x").await?;
    }
    let revision = client.revision().await?;
    cluster.wait_consistent(revision).await?;
    cluster.members[1].stop()?;
    cluster.members[2].kill()?;
    let log = flip_in_log(&cluster.members[1].data_dir, b"key25")?;

    cluster.members[1].start()?;
    wait::eventually("the repair waits", START_TIMEOUT, || async {
        ensure!(cluster.members[1].log().contains("failed to fetch snapshot from peer"));
        Ok(())
    })
    .await?;
    ensure!(client.put("early", "x").await.is_err(), "the member took part without its log");

    cluster.start_stopped().await?;
    ensure!(log.with_extension("wal.corrupt").exists(), "the corrupt log was not kept");
    cluster.members[0].kill()?;
    let client = cluster.members[1].client();
    wait::eventually("the repaired member forms a quorum", START_TIMEOUT, || async {
        client.put("after", "x").await.map_err(anyhow::Error::from)
    })
    .await?;
    ensure!(client.range_all(revision).await?.count == 50);
    cluster.close()
}

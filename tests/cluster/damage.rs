//! Starts that are cut short, and files that are damaged or gone: refused with a clear word, repaired from
//! the other members, or harmless. Never wrong data.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};

use crate::support::{
    client::Client,
    cluster::{Cluster, Options, START_TIMEOUT},
    wait,
};

/// System calls that change what is on disk.
const WRITE_SYSCALLS: [&str; 5] = [
    "write,pwrite64",
    "rename,renameat2",
    "unlink,unlinkat,rmdir",
    "ftruncate,fallocate",
    "fdatasync,fsync",
];
/// More calls of one kind than a thread of a start makes.
const CALLS_MAX: u64 = 200;
/// Time a start has to be refused or to serve.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(20);
/// Puts after which the log was cut several times.
const PUTS: usize = 900;

/// A member whose log is cut all the time.
fn options(size: usize) -> Result<Options> {
    Ok(Options::candidate(size)?.flag("--snapshot-count=50").flag("--snapshot-catchup-entries=20"))
}

async fn fill(client: &Client) -> Result<i64> {
    for number in 0..PUTS {
        client
            .put(format!("key/{:02}", number % 60), format!("{number} {}", "x".repeat(700)))
            .await?;
    }
    client.revision().await
}

/// Everything a client could see, history included.
async fn fingerprint(client: &Client, revision: i64) -> Result<(u32, usize)> {
    let hash = client.hash_kv(revision).await?.hash;
    Ok((hash, client.events(2, revision).await?.len()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn survives_kill_at_every_startup_write() -> Result<()> {
    let mut cluster = Cluster::start(options(1)?).await?;
    let client = cluster.members[0].client();
    let revision = fill(&client).await?;
    let want = fingerprint(&client, revision).await?;
    cluster.members[0].kill()?;
    let mut killed = 0;
    for calls in WRITE_SYSCALLS {
        for nth in 1.. {
            ensure!(nth <= CALLS_MAX, "no start gets past its calls of {calls}");
            let (trace, inject) =
                (format!("trace={calls}"), format!("inject={calls}:signal=KILL:when={nth}"));
            let tracer =
                ["strace", "-D", "-f", "-qq", "-o", "/dev/null", "-e", &trace, "-e", &inject];
            cluster.members[0].start_under(&tracer)?;
            if cluster.members[0].wait_healthy(START_TIMEOUT).await.is_ok() {
                // It makes fewer such calls.
                cluster.members[0].kill()?;
                break;
            }
            cluster.members[0].wait_exit(STARTUP_TIMEOUT)?;
            killed += 1;
        }
        cluster.start_stopped().await.with_context(|| calls.to_owned())?;
        let found = fingerprint(&cluster.members[0].client(), revision).await?;
        ensure!(found == want, "after kills at {calls}: {found:?} is not {want:?}");
        cluster.members[0].kill()?;
    }
    eprintln!("damage: {killed} starts killed");
    ensure!(killed >= 10, "strace killed only {killed} starts");
    cluster.start_stopped().await?;
    cluster.close()
}

/// A change of one file.
#[derive(Clone, Copy, Debug)]
enum Corruption {
    /// A bit at this part of the file's used length, in thousandths.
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
        fs::create_dir_all(copy.parent().context("a file lies in a folder")?)?;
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
        let name = file.file_name().context("a file has a name")?.to_string_lossy().into_owned();
        let is_empty = fs::metadata(&file)?.len() == 0;
        // Space that waits for use holds nothing.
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
                ensure!(found == want, "{context}: {found:?} is not {want:?}");
                cluster.members[0].kill()?;
                harmless += 1;
                continue;
            }
            let status = cluster.members[0].wait_exit(STARTUP_TIMEOUT).context(context.clone())?;
            ensure!(!status.success(), "{context}: it ended as if nothing were wrong");
            let log = cluster.members[0].log()[before..].to_owned();
            let names_file = log.contains(&name) || matches!(corruption, Corruption::Delete);
            let names_offset = !name.ends_with(".wal") || log.contains("at offset");
            let names_file =
                names_file && (names_offset || matches!(corruption, Corruption::Delete));
            ensure!(names_file, "{context}: nobody says where the damage is: {log}");
            ensure!(log.contains("restore"), "{context}: nobody says what to do: {log}");
            rejected += 1;
        }
    }
    eprintln!("damage: {rejected} starts refused, {harmless} harmless");
    ensure!(rejected >= 4, "only {rejected} starts were refused");
    cluster.suppress_logs();
    Ok(())
}

/// Right after its first start all that it has acknowledged is in the log alone.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_member_with_lost_log_does_not_bootstrap_again() -> Result<()> {
    let mut cluster = Cluster::start(Options::candidate(1)?).await?;
    let member = &mut cluster.members[0];
    member.client().put("k", "v").await?;
    member.kill()?;
    fs::remove_dir_all(member.data_dir.join("member/wal"))?;
    // A service manager tries again.
    for attempts in 1..=2 {
        member.start()?;
        let (status, log) = (member.wait_exit(STARTUP_TIMEOUT)?, member.log());
        let advice = log.matches("tripod snapshot restore").count();
        ensure!(!status.success() && advice >= attempts, "{status}: {log}");
    }
    cluster.suppress_logs();
    Ok(())
}

/// A torn end of the log is cut off, since no answer depended on it. On this end one did.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corrupt_acknowledged_write_is_not_treated_as_torn_tail() -> Result<()> {
    const LAST: &[u8] = b"the last acknowledged value";
    let mut cluster = Cluster::start(Options::candidate(1)?).await?;
    cluster.members[0].client().put("k", LAST).await?;
    cluster.members[0].kill()?;
    let mut flipped = 0;
    for file in files(&cluster.members[0].data_dir.join("member/wal"))? {
        let mut bytes = fs::read(&file)?;
        if let Some(offset) = bytes.windows(LAST.len()).rposition(|part| part == LAST) {
            bytes[offset + 5] ^= 1;
            fs::write(&file, bytes)?;
            flipped += 1;
        }
    }
    ensure!(flipped == 1, "the value is in {flipped} files");
    cluster.members[0].start()?;
    let status = cluster.members[0].wait_exit(STARTUP_TIMEOUT)?;
    let log = cluster.members[0].log();
    ensure!(!status.success() && log.contains(".wal at offset"), "{status}: {log}");
    cluster.suppress_logs();
    Ok(())
}

/// The file that a log ends in.
fn newest_log(dir: &Path) -> Result<PathBuf> {
    let is_log = |file: &PathBuf| file.extension().is_some_and(|extension| extension == "wal");
    files(dir)?.into_iter().rfind(is_log).context("a log has a file")
}

/// What was written to a file that is longer than that.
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
        // The leader too, once.
        let victim = if round == 1 { leader } else { (leader + 1) % 3 };
        cluster.members[victim].kill()?;
        let store = cluster.members[victim].data_dir.join("member/store");
        let segments: Vec<PathBuf> = files(&store)?
            .into_iter()
            .filter(|file| file.extension().is_some_and(|extension| extension == "wal"))
            .collect();
        let first = segments.first().context("the store has a segment")?;
        match round {
            0 | 1 => corrupt(first, Corruption::Flip(500))?,
            2 => corrupt(first, Corruption::Delete)?,
            _ => fs::remove_dir_all(&store)?,
        }
        let other = &cluster.members[(victim + 1) % 3].client();
        wait::eventually("the others go on", START_TIMEOUT, || async {
            other.put("meanwhile", round.to_string()).await.map_err(anyhow::Error::from)
        })
        .await?;
        let raft_log = newest_log(&cluster.members[victim].data_dir.join("member/wal"))?;
        let persisted = read_written_bytes(&raft_log)?;
        let before = cluster.members[victim].log().len();
        cluster.start_stopped().await.with_context(|| format!("round {round}"))?;
        ensure!(
            read_written_bytes(&raft_log)?.starts_with(&persisted),
            "round {round}: the repaired member has another log"
        );
        let log = cluster.members[victim].log()[before..].to_owned();
        if !log.contains("received the state of this member") {
            bail!("round {round}: the member had no need of the others, so this proves nothing");
        }
        let revision = cluster.members[victim].client().revision().await?;
        cluster.wait_consistent(revision).await?;
        // It votes and serves: with it alone beside one other the cluster works.
        cluster.members[(victim + 1) % 3].kill()?;
        let client = cluster.members[victim].client();
        wait::eventually("it makes a quorum", START_TIMEOUT, || async {
            client.put("after", round.to_string()).await.map_err(anyhow::Error::from)
        })
        .await?;
        cluster.start_stopped().await?;
    }
    cluster.close()
}

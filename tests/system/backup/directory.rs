//! Backups to directories.

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::Path,
    process::Command,
    time::{Duration, UNIX_EPOCH},
};

use anyhow::{Context as _, Result, ensure};
use sha2::{Digest as _, Sha256};
use tripod::{backup::Name, proto::etcdserverpb::CompactionRequest};
use tripod_test_support::{
    binary::tripod,
    cluster::{Cluster, Options},
    namespaces,
    power::LoopDisk,
    process, snapshot,
};

use super::{ALARM, FAILURES, SUCCESSES, cli, fill, metric, wait_for_more, wait_until};
use crate::disk::SmallDisk;

/// Returns the sorted names of the files in `dir` that end with `suffix`.
fn files(dir: &Path, suffix: &str) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let names = entries.map(|entry| entry.file_name().to_string_lossy().into_owned());
    let mut names: Vec<String> = names.filter(|name| name.ends_with(suffix)).collect();
    names.sort();
    names
}

fn options(size: usize, flags: &str) -> Result<Options> {
    Ok(flags.split_whitespace().fold(Options::candidate(size)?, Options::flag))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_takes_over_from_one_that_is_killed_while_writing() -> Result<()> {
    let root = tempfile::tempdir()?;
    let dir = |index: usize| root.path().join(index.to_string());
    let flags = "--backup-interval=1s --backup-keep=2 --backup-reserve-bytes=0 \
                 --backup-bytes-per-second=2000000 --election-timeout=3000";
    let mut cluster = Cluster::prepare(options(3, flags)?)?;
    for (index, member) in cluster.members.iter_mut().enumerate() {
        member.add_flag(format!("--backup-target={}", dir(index).display()));
    }
    cluster.start_stopped().await?;
    let leader = cluster.leader().await?;
    fill(&cluster.members[leader].client(), 4, b'a').await?;
    let mut followers = Vec::new();
    for index in (0..3).filter(|index| *index != leader) {
        let header = cluster.members[index].client().status().await?.header;
        followers.push((header.context("no header")?.member_id, index));
    }
    followers.sort_unstable();
    let (first, second) = (followers[0].1, followers[1].1);
    // The follower with the lower ID is preferred. The other may take backups until it has started.
    wait_for_more(|| cluster.members[first].http(), SUCCESSES, 1)?;
    let second_files = files(&dir(second), "");
    fs::write(dir(first).join("notes.db"), "not a backup")?;
    wait_for_more(|| cluster.members[first].http(), SUCCESSES, 3)?;
    ensure!(files(&dir(second), "") == second_files, "two members took backups");

    wait_until("a backup is in progress", || {
        cluster.members[first].pause()?;
        let is_writing = files(&dir(first), ".part").len() == 1;
        if !is_writing {
            cluster.members[first].resume()?;
        }
        Ok(is_writing)
    })?;
    cluster.members[first].kill()?;
    let (part, kept) = (files(&dir(first), ".part"), files(&dir(first), ".db"));
    ensure!(part.len() == 1 && kept.len() == 3 && kept[0] == "notes.db", "{part:?} {kept:?}");
    ensure!(fs::metadata(dir(first).join(&kept[1]))?.permissions().mode() & 0o777 == 0o600);
    let (is_intact, output) =
        cli(&format!("backup verify --all --target {}", dir(first).display()))?;
    ensure!(is_intact, "{output}");
    wait_for_more(|| cluster.members[second].http(), SUCCESSES, 1)?;
    ensure!(files(&dir(leader), "").is_empty(), "the leader took a backup");
    cluster.start_stopped().await?;
    wait_until("the partial file is removed", || Ok(!dir(first).join(&part[0]).exists()))?;
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_survives_compaction_and_damage_is_detected() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let target = dir.path().display();
    let mut cluster = Cluster::start(Options::candidate(1)?).await?;
    let revision = fill(&cluster.members[0].client(), 12, b'a').await?;
    cluster.members[0].stop()?;
    let flags = format!(
        "--backup-target={target} --backup-interval=20s --backup-reserve-bytes=0 \
         --backup-bytes-per-second=1500000"
    );
    flags.split(' ').for_each(|flag| cluster.members[0].add_flag(flag));
    cluster.start_stopped().await?;
    let has_data = |name: &String| fs::metadata(dir.path().join(name)).is_ok_and(|it| it.len() > 0);
    wait_until("the export starts", || Ok(files(dir.path(), ".part").iter().any(has_data)))?;
    // The export has yet to reach the last key, and its value is now compacted away.
    let client = cluster.members[0].client();
    client.put("key11", "newer").await?;
    client.kv().compact(CompactionRequest { revision: revision + 1, physical: false }).await?;
    ensure!(files(dir.path(), ".db").is_empty(), "the backup was not throttled");
    wait_until("the backup", || Ok(metric(cluster.members[0].http(), SUCCESSES)? > 0))?;
    cluster.close()?;

    let name = files(dir.path(), ".db").remove(0);
    ensure!(Name::parse(&name).is_some_and(|name| name.revision == revision), "{name}");
    let path = dir.path().join(&name);
    let restored = Cluster::prepare(Options::candidate(1)?)?;
    snapshot::restore(&tripod(), &path, &restored, &[])?;
    let restored = snapshot::start(restored).await?;
    let value = restored.members[0].client().get("key11").await?.kvs.remove(0).value;
    ensure!(value == vec![b'a'; 256 << 10], "the backup has a later write");
    restored.close()?;

    // An older backup of a promoted cluster makes the latest ambiguous.
    let promoted = Name::parse(&name).context("no name")?.series.name
        + "-20200101T000000Z-r00000000001000000000-0000000000000001.db";
    fs::copy(&path, dir.path().join(&promoted))?;
    let (is_chosen, output) = cli(&format!("backup verify --target {target}"))?;
    ensure!(!is_chosen && output.contains(&format!("{promoted} has a higher")), "{output}");

    let intact = fs::read(&path)?;
    let mut flipped = intact.clone();
    flipped[intact.len() / 2] ^= 1;
    // Only the two meta pages remain, but the checksum matches.
    let mut hollow = intact[..intact.len() - 32].to_vec();
    hollow[8192..].fill(0);
    hollow.extend_from_slice(&Sha256::digest(&hollow));
    for (bytes, reason) in [
        (&flipped[..], "checksum does not match"),
        (&intact[..intact.len() - 100], "without a checksum"),
        (&hollow[..], "is corrupt: page"),
    ] {
        fs::write(&path, bytes)?;
        let (is_intact, output) = cli(&format!("backup verify --target {target} --backup {name}"))?;
        ensure!(!is_intact && output.contains(reason), "{reason}: {output}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_data_disk_stops_backups_but_not_the_store() -> Result<()> {
    const RESERVE_BYTES: u64 = 96 << 20;
    let disk = SmallDisk::mount()?;
    let (root, dir) = (disk.root.path(), disk.root.path().join("backups"));
    let flags = format!(
        "--backup-target={} --backup-interval=1s --backup-max-age=5s --backup-keep=1 \
         --backup-reserve-bytes={RESERVE_BYTES}",
        dir.display()
    );
    let options = Options { data_root: Some(root.to_owned()), ..options(1, &flags)? };
    let cluster = Cluster::start(options).await?;
    let (member, client) = (&cluster.members[0], cluster.members[0].client());
    fill(&client, 8, b'a').await?;
    wait_for_more(|| member.http(), SUCCESSES, 2)?;

    // Half of a backup fits above the reserve.
    let (ballast, space) = (root.join("ballast"), rustix::fs::statvfs(root)?);
    let bytes = space.f_bavail * space.f_frsize - RESERVE_BYTES - (1 << 20);
    fs::write(&ballast, vec![1; usize::try_from(bytes)?])?;
    fill(&client, 16, b'b').await?;
    wait_for_more(|| member.http(), FAILURES, 1)?;
    let kept = files(&dir, ".db");
    wait_until("the alarm", || Ok(metric(member.http(), ALARM)? == 1))?;
    wait_for_more(|| member.http(), FAILURES, 1)?;
    ensure!(member.log().contains("the disk is full"));
    wait_until("only the last backup is left", || Ok(kept.len() == 1 && files(&dir, "") == kept))?;
    fill(&client, 4, b'c').await?;
    ensure!(member.http().get("/health")?.status == 200);

    fs::remove_file(ballast)?;
    // On a busy machine, a large backup is older than max-age by the time that it is verified.
    for index in 0..16 {
        client.delete(format!("key{index}")).await?;
    }
    let revision = client.revision().await?;
    client.kv().compact(CompactionRequest { revision, physical: false }).await?;
    wait_until("the alarm is cleared", || Ok(metric(member.http(), ALARM)? == 0))?;
    ensure!(!dir.join(&kept[0]).exists());
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_with_a_full_disk_hands_over_to_the_leader() -> Result<()> {
    let (disk, dir) = (SmallDisk::mount()?, tempfile::tempdir()?);
    disk.fill()?;
    let mut cluster =
        Cluster::prepare(options(2, "--backup-interval=1s --backup-reserve-bytes=0")?)?;
    for (member, target) in cluster.members.iter_mut().zip([disk.root.path(), dir.path()]) {
        member.add_flag(format!("--backup-target={}", target.display()));
    }
    cluster.start_stopped().await?;
    if cluster.leader().await? == 0 {
        let id = cluster.members[1].client().status().await?.header.context("no header")?.member_id;
        let (is_moved, output) =
            cli(&format!("ctl --endpoints {} move-leader {id:x}", cluster.endpoints()))?;
        ensure!(is_moved, "{output}");
    }
    wait_for_more(|| cluster.members[0].http(), FAILURES, 2)?;
    wait_for_more(|| cluster.members[1].http(), SUCCESSES, 2)?;
    wait_until("no partial file is left", || Ok(files(disk.root.path(), "") == ["ballast"]))?;
    // This target is on another file system, so the backup is staged and copied.
    fs::remove_file(disk.root.path().join("ballast"))?;
    wait_for_more(|| cluster.members[0].http(), SUCCESSES, 1)?;
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_that_a_hung_target_delays_is_dated_by_its_contents() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let flags = format!(
        "--backup-target={} --backup-name=a --backup-interval=1s --backup-keep=0 \
         --backup-reserve-bytes=0",
        dir.path().display()
    );
    let cluster = Cluster::start(options(1, &flags)?).await?;
    let (member, client) = (&cluster.members[0], cluster.members[0].client());
    wait_for_more(|| member.http(), SUCCESSES, 1)?;
    // The cleanup before an export opens leftovers, which blocks on a FIFO without a reader.
    let fifo = dir.path().join(".a.0000000000000000.part");
    ensure!(Command::new("mkfifo").arg(&fifo).status()?.success());
    // The length of the hang, which must exceed the tolerance below.
    tokio::time::sleep(Duration::from_secs(8)).await;
    ensure!(metric(member.http(), "tripod_backup_in_progress")? == 1, "no backup hangs");
    let written_s = UNIX_EPOCH.elapsed()?.as_secs();
    let revision = fill(&client, 1, b'a').await?;
    let _reader = fs::File::open(&fifo)?;
    wait_for_more(|| member.http(), SUCCESSES, 1)?;
    let names = files(dir.path(), ".db").into_iter().filter_map(|name| Name::parse(&name));
    let first = names.filter(|name| name.revision >= revision).min().context("no backup")?;
    // The start and the delay are both rounded down.
    ensure!(first.time_s + 2 >= written_s, "{first} has a write from {written_s}");
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_backup_survives_a_power_cut() -> Result<()> {
    if !namespaces::enter()? {
        return Ok(());
    }
    let root = tempfile::tempdir()?;
    let disk = LoopDisk::create("xfs", &root.path().join("disk"))?;
    let target = disk.path().join("backups").display().to_string();
    let flags = format!(
        "--backup-target={target} --backup-interval=1s --backup-keep=1 --backup-reserve-bytes=0"
    );
    let mut cluster = Cluster::start(options(1, &flags)?).await?;
    for byte in b'a'..b'd' {
        let member = &mut cluster.members[0];
        let revision = fill(&member.client(), 2, byte).await?;
        // The first one may have started before the writes.
        wait_for_more(|| member.http(), SUCCESSES, 2)?;
        disk.power_off()?;
        member.kill()?;
        disk.power_on()?;
        let (is_intact, output) = cli(&format!("backup verify --all --target {target}"))?;
        ensure!(is_intact && output.contains(&format!("at revision {revision}\n")), "{output}");
        cluster.start_stopped().await?;
    }
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_that_lost_its_data_keeps_its_backups() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let flags = format!(
        "--backup-target={} --backup-interval=1s --backup-keep=1 --backup-reserve-bytes=0",
        dir.path().display()
    );
    let mut cluster = Cluster::start(options(1, &flags)?).await?;
    let member = &mut cluster.members[0];
    let (copy, data) = (tempfile::tempdir()?, member.data_dir.display().to_string());
    let copy = copy.path().display();
    let sh = |script: String| process::run(Command::new("sh").args(["-ec", &script]));
    wait_for_more(|| member.http(), SUCCESSES, 1)?;
    member.stop()?;
    sh(format!("cp -a {data}/. {copy}"))?;
    member.start()?;
    member.wait_healthy(Duration::from_secs(40)).await?;
    member.client().put("precious", "1").await?;
    // First the disk goes back in time, and then it is lost.
    for (is_lost, puts) in [(false, 2), (true, 3)] {
        wait_for_more(|| member.http(), SUCCESSES, 2)?;
        member.stop()?;
        let kept = files(dir.path(), ".db");
        member.wipe()?;
        if !is_lost {
            sh(format!("mkdir -p {data} && cp -a {copy}/. {data}"))?;
        }
        member.start()?;
        member.wait_healthy(Duration::from_secs(40)).await?;
        wait_for_more(|| member.http(), FAILURES, 2)?;
        ensure!(files(dir.path(), ".db") == kept && member.log().contains("behind its backup"));
        // Backups resume once the revision has overtaken them, and replace only each other.
        for _ in 0..puts {
            member.client().put("other", "1").await?;
        }
        wait_for_more(|| member.http(), SUCCESSES, 3)?;
        wait_until("one more backup", || Ok(files(dir.path(), ".db").len() == kept.len() + 1))?;
        ensure!(files(dir.path(), ".db").starts_with(&kept));
    }
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn alarm_waits_for_cluster_version_3() -> Result<()> {
    let flags = "--backup-target=/dev/null/x --backup-interval=1s --backup-max-age=2s \
                 --cluster-version-max=2";
    let mut cluster = Cluster::start(options(1, flags)?).await?;
    let member = &mut cluster.members[0];
    wait_for_more(|| member.http(), FAILURES, 5)?;
    ensure!(metric(member.http(), ALARM)? == 0);
    member.stop()?;
    member.remove_flag("--cluster-version-max=2");
    member.start()?;
    wait_until("the alarm", || Ok(metric(member.http(), ALARM)? == 1))?;
    // It survives a restart, and can be cleared by hand once backups are off.
    member.stop()?;
    flags.split(' ').for_each(|flag| member.remove_flag(flag));
    member.start()?;
    member.wait_healthy(Duration::from_secs(40)).await?;
    ensure!(metric(member.http(), ALARM)? == 1);
    ensure!(cli(&format!("ctl --endpoints {} alarm disarm", member.client_url()))?.0);
    ensure!(metric(member.http(), ALARM)? == 0);
    cluster.close()
}

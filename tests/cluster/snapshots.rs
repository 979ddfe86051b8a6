//! Restores clusters from snapshots.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use tempfile::TempDir;
use tripod_proto::etcdserverpb as pb;
use tripod_test_support::{
    binary::tripod,
    cluster::{Cluster, Options, START_TIMEOUT},
    snapshot::{
        KEEP_REVISIONS, check_equal, member_flags, path_str, restore, run, run_err, save_snapshot,
        start, try_run,
    },
    wait,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_member_receives_restored_data() -> Result<()> {
    let dir = TempDir::new()?;
    let (file, want, events) =
        save_snapshot(Options::candidate(1)?, &tripod(), dir.path(), 100).await?;
    let cluster = Cluster::prepare(Options::candidate(1)?)?;
    restore(&tripod(), &file, &cluster, KEEP_REVISIONS)?;
    let mut cluster = start(cluster).await?;
    let new_member = cluster.prepare_member()?;
    let request = pb::MemberAddRequest {
        peer_ur_ls: vec![cluster.members[new_member].peer_url()],
        is_learner: false,
    };
    cluster.members[0].client().cluster().member_add(request).await?;
    cluster.members[new_member].start()?;
    cluster.members[new_member].wait_healthy(START_TIMEOUT).await?;
    check_equal(&cluster.members[new_member].client(), &want, events).await?;
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_cluster_rejects_unrestored_member() -> Result<()> {
    let dir = TempDir::new()?;
    let (file, want, _) = save_snapshot(Options::candidate(1)?, &tripod(), dir.path(), 40).await?;
    let mut cluster = Cluster::prepare(Options::candidate(3)?)?;
    for index in [0, 1] {
        let flags = member_flags(&cluster, &cluster.members[index]);
        let mut args = vec!["snapshot", "restore", path_str(&file)];
        args.extend(flags.iter().map(String::as_str));
        args.extend(KEEP_REVISIONS);
        run(&tripod(), &args)?;
    }
    for member in &mut cluster.members {
        member.start()?;
    }
    for index in [0, 1] {
        cluster.members[index].wait_healthy(START_TIMEOUT).await?;
    }
    let header = cluster.members[0].client().put("more", "x").await?.header;
    ensure!(header.is_some_and(|header| header.revision == want.revision + 1));
    let status = cluster.members[0].client().status().await?;
    ensure!(status.leader != 0);
    let unrestored_client = cluster.members[2].client();
    wait::eventually("cluster mismatch is logged", START_TIMEOUT, || async {
        ensure!(cluster.members[2].log().contains("it belongs to another cluster"), "not yet");
        Ok(())
    })
    .await?;
    ensure!(
        unrestored_client.put("mine", "x").await.is_err(),
        "unrestored member accepted a write"
    );
    cluster.suppress_logs();
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revision_bump_cancels_old_watches() -> Result<()> {
    let dir = TempDir::new()?;
    let (file, want, _) = save_snapshot(Options::candidate(1)?, &tripod(), dir.path(), 60).await?;
    let cluster = Cluster::prepare(Options::candidate(1)?)?;
    restore(&tripod(), &file, &cluster, &["--bump-revision=1000", "--mark-compacted=true"])?;
    let cluster = start(cluster).await?;
    let client = cluster.members[0].client();
    ensure!(client.revision().await? == want.revision + 1000);
    let pairs = client.range_all(0).await?.kvs.len();
    ensure!(pairs == want.samples[0].2.len(), "{pairs} pairs");
    let mut watch = client.watch_all(want.revision).await?;
    loop {
        let message = watch.message().await?.context("watch ended without a cancellation")?;
        if message.canceled {
            ensure!(message.compact_revision == want.revision + 1000, "{message:?}");
            break;
        }
    }
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn default_restore_never_reuses_a_revision() -> Result<()> {
    let dir = TempDir::new()?;
    let (file, want, _) = save_snapshot(Options::candidate(1)?, &tripod(), dir.path(), 60).await?;
    // A client may have seen any revision of the old cluster, or of an earlier restore.
    let mut seen = want.revision + 1_000_000;
    let later = dir.path().join("later.db");
    for file in [&file, &file, &later, &later, &file] {
        let cluster = Cluster::prepare(Options::candidate(3)?)?;
        restore(&tripod(), file, &cluster, &[])?;
        let cluster = start(cluster).await?;
        let client = cluster.members[1].client();
        let found = client.range_all(0).await?;
        ensure!(found.kvs.len() == want.samples[0].2.len());
        ensure!(found.header.is_some_and(|it| it.revision > seen), "{:?}", found.header);
        if !later.exists() {
            run(
                &tripod(),
                &[
                    "snapshot",
                    "save",
                    path_str(&later),
                    "--endpoints",
                    &cluster.members[0].client_url(),
                ],
            )?;
        }
        let mut watch = client.watch_all(seen + 1).await?;
        let written = client.put("more", "x").await?.header.context("no header")?.revision;
        loop {
            let message = watch.message().await?.context("the watch has ended")?;
            ensure!(message.events.is_empty(), "the watch goes on as if it had missed nothing");
            if message.compact_revision > seen {
                break;
            }
        }
        cluster.wait_consistent(written).await?;
        let v2 = cluster.members[2].http().form("PUT", "/v2/keys/k", "value=x")?.json()?;
        ensure!(v2["node"]["createdIndex"].as_i64() > Some(seen), "{v2}");
        seen = written;
        cluster.close()?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_restore_fails_with_advice() -> Result<()> {
    let dir = TempDir::new()?;
    let (file, ..) = save_snapshot(Options::candidate(1)?, &tripod(), dir.path(), 60).await?;
    let good = fs::read(&file)?;
    let path = |name: &str| dir.path().join(name);
    fs::write(path("truncated"), &good[..good.len() / 2])?;
    let mut flipped = good.clone();
    let middle = flipped.len() / 2;
    flipped[middle] ^= 1;
    fs::write(path("flipped"), flipped)?;
    fs::write(path("bare"), &good[..good.len() - 32])?;
    fs::write(path("text"), "no database")?;
    fs::create_dir(path("full"))?;
    fs::write(path("full/x"), "")?;
    let cases: [(&str, &[&str], &str); 9] = [
        ("truncated", &[], "missing hash"),
        ("truncated", &["--skip-hash-check"], "file is truncated"),
        ("flipped", &[], "save it again"),
        ("bare", &[], "--skip-hash-check"),
        ("text", &["--skip-hash-check"], "snapshot save"),
        ("absent", &[], "cannot open"),
        ("saved.db", &["--bump-revision=0", "--mark-compacted"], "--bump-revision"),
        ("saved.db", &["--bump-revision=5"], "--mark-compacted"),
        ("saved.db", &["--name=other"], "initial cluster"),
    ];
    for (name, extra, want) in cases {
        let (file, target) = (path(name), path("target"));
        let data = format!("--data-dir={}", target.display());
        let mut args = vec!["snapshot", "restore", path_str(&file), data.as_str()];
        args.extend(extra);
        let text = run_err(&tripod(), &args)?;
        ensure!(text.contains(want), "{name} {extra:?} printed {text:?}, missing {want:?}");
        ensure!(!target.join("member").exists(), "{name} left a member behind");
    }
    let non_empty_dir_flag = format!("--data-dir={}", path("full").display());
    let output =
        run_err(&tripod(), &["snapshot", "restore", path_str(&file), &non_empty_dir_flag])?;
    ensure!(output.contains("not empty"), "{output}");
    let data_dir_flag = format!("--data-dir={}", path("target").display());
    let wal_dir_flag = format!("--wal-dir={}", path("log").display());
    let restore = |name: &str| {
        let file = path(name);
        let flags = ["--skip-hash-check", &data_dir_flag, &wal_dir_flag];
        try_run(&tripod(), &[&["snapshot", "restore", path_str(&file)][..], &flags].concat())
    };
    // A restore that fails midway must not block the next one.
    let mut torn = good.clone();
    torn[good.len() / 4..good.len() * 3 / 4].fill(0);
    fs::write(path("torn"), torn)?;
    let (succeeded, output) = restore("torn")?;
    ensure!(!succeeded, "{output}");
    let (succeeded, output) = restore("bare")?;
    ensure!(succeeded, "{output}");
    ensure!(
        run_err(&tripod(), &["snapshot", "status", path_str(&path("truncated"))])?
            .contains("file is truncated")
    );
    let unreachable_flags = ["--endpoints=127.0.0.1:1", "--dial-timeout=200ms"];
    let target = path("never");
    run_err(
        &tripod(),
        &[&["snapshot", "save", path_str(&target)][..], &unreachable_flags].concat(),
    )?;
    ensure!(!target.exists() && !path("never.part").exists());
    Ok(())
}

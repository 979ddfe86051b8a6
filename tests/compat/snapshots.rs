//! Exchanges snapshots between Tripod and etcd in both directions.

use std::{
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use anyhow::{Context as _, Result, ensure};
use tempfile::TempDir;
use tripod_test_support::{
    auth::MIN_BCRYPT_COST,
    binary::{tool, tripod},
    cluster::{Cluster, Options, START_TIMEOUT},
    random::{Random, seed},
    snapshot::{
        KEEP_REVISIONS, check_equal, fill, path_str, restore, run, run_err, save_snapshot, start,
    },
    wait,
};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_restores_tripod_snapshot() -> Result<()> {
    let dir = TempDir::new()?;
    let etcdctl = tool("etcdctl")?;
    let (file, want, events) =
        save_snapshot(Options::candidate(1)?, &etcdctl, dir.path(), 400).await?;
    let etcdutl = tool("etcdutl")?;
    for format in ["simple", "json", "table", "fields"] {
        let args = ["snapshot", "status", path_str(&file), "-w", format];
        let (want, actual) = (run(&etcdutl, &args)?, run(&tripod(), &args)?);
        // Snapshots from etcd 3.6 and Tripod include the storage version, which etcdutl 3.5
        // ignores.
        ensure!(actual.contains("3.6.0") || format == "fields", "{format}: {actual}");
        let actual = actual.replace(", 3.6.0", "").replace(r#","version":"3.6.0""#, "");
        ensure!(want == actual || format == "table", "{format}: {actual} is not {want}");
        ensure!(format != "simple" || want.contains(", "), "{want}");
    }
    let restored = Cluster::prepare(Options::reference()?)?;
    restore(&etcdutl, &file, &restored, &[])?;
    let restored = start(restored).await?;
    check_equal(&restored.members[0].client(), &want, events).await?;
    restored.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restores_etcd_snapshot() -> Result<()> {
    check_restore_from(Options::reference()?).await
}

/// Older snapshots lack the fields that later releases added.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restores_older_etcd_snapshot() -> Result<()> {
    let older = Options::older_reference()?;
    ensure!(older.binary.etcd_version < (3, 6), "{:?} is not older", older.binary);
    check_restore_from(older).await
}

async fn check_restore_from(etcd: Options) -> Result<()> {
    let dir = TempDir::new()?;
    let ctl = tripod();
    let (file, want, events) = save_snapshot(etcd, &ctl, dir.path(), 400).await?;
    let cluster = Cluster::prepare(Options::candidate(3)?)?;
    restore(&ctl, &file, &cluster, KEEP_REVISIONS)?;
    let mut cluster = start(cluster).await?;
    for member in &cluster.members {
        check_equal(&member.client(), &want, events).await?;
    }
    cluster.members[1].client().put("more", "x").await?;
    let revision = cluster.members[2].client().revision().await?;
    cluster.wait_consistent(revision).await?;
    for member in &mut cluster.members {
        member.kill()?;
    }
    cluster.start_stopped().await?;
    cluster.wait_consistent(revision).await?;
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_under_load_is_consistent() -> Result<()> {
    let dir = TempDir::new()?;
    let cluster = Cluster::start(Options::candidate(1)?).await?;
    let client = cluster.members[0].client();
    fill(&client, &mut Random::new(seed()), 100).await?;
    let stop = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = (0..4)
        .map(|writer| {
            let (client, stop) = (cluster.members[0].client(), stop.clone());
            tokio::spawn(async move {
                let mut index = 0;
                while !stop.load(Ordering::Relaxed) {
                    client.put(format!("load{writer}/{}", index % 50), vec![7_u8; 2000]).await?;
                    index += 1;
                }
                Ok::<_, anyhow::Error>(index)
            })
        })
        .collect();
    let endpoint = format!("--endpoints={}", cluster.members[0].client_url());
    let etcdctl = tool("etcdctl")?;
    let mut files = Vec::new();
    for index in 0..3 {
        let file = dir.path().join(format!("{index}.db"));
        let (etcdctl, endpoint) = (etcdctl.clone(), endpoint.clone());
        let target = file.clone();
        tokio::task::spawn_blocking(move || {
            run(&etcdctl, &[endpoint.as_str(), "snapshot", "save", path_str(&target)])
        })
        .await??;
        files.push(file);
    }
    stop.store(true, Ordering::Relaxed);
    for writer in writers {
        ensure!(writer.await?? > 0, "a writer wrote nothing");
    }
    for file in files {
        let status =
            run(&tool("etcdutl")?, &["snapshot", "status", path_str(&file), "-w", "json"])?;
        let status: serde_json::Value = serde_json::from_str(&status)?;
        let revision = status["revision"].as_i64().context("missing revision")?;
        let restored = Cluster::prepare(Options::candidate(1)?)?;
        restore(&tripod(), &file, &restored, KEEP_REVISIONS)?;
        let restored = start(restored).await?;
        let restored_client = restored.members[0].client();
        ensure!(restored_client.revision().await? == revision);
        ensure!(
            restored_client.hash_kv(revision).await?.hash == client.hash_kv(revision).await?.hash
        );
        ensure!(restored_client.range_all(0).await?.kvs == client.range_all(revision).await?.kvs);
        restored.close()?;
    }
    cluster.close()
}

/// Kills the process on drop.
struct ChildGuard(std::process::Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        // Errors mean the process has already exited.
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn mirror_survives_source_restart() -> Result<()> {
    let mut source = Cluster::start(Options::candidate(1)?).await?;
    let target = Cluster::start(Options::reference()?).await?;
    let client = source.members[0].client();
    for index in 0..300 {
        client.put(format!("a/{index}"), format!("{index}")).await?;
    }
    client.put("b", "not mirrored").await?;
    let mirror = Command::new(tripod())
        .arg("ctl")
        .arg(format!("--endpoints={}", source.members[0].client_url()))
        .args(["make-mirror", "--prefix=a/", "--dest-prefix=copy/"])
        .arg(target.members[0].client_url())
        .spawn()?;
    let _mirror = ChildGuard(mirror);
    let copy = target.members[0].client();
    let wait_for_count = async |key: &str, count: i64| {
        let description = format!("{key} arrives");
        wait::eventually(&description, START_TIMEOUT, || async {
            let found = copy.get(key.to_owned()).await?.count;
            ensure!(found == count, "{found} of {key}");
            Ok(())
        })
        .await
    };
    wait_for_count("copy/299", 1).await?;
    client.delete("a/7").await?;
    wait_for_count("copy/7", 0).await?;
    source.members[0].kill()?;
    source.start_stopped().await?;
    let client = source.members[0].client();
    client.delete("a/8").await?;
    client.put("a/last", "x").await?;
    wait_for_count("copy/last", 1).await?;
    wait_for_count("copy/8", 0).await?;
    let pairs = copy.range_all(0).await?.kvs;
    ensure!(pairs.len() == 299, "{} pairs", pairs.len());
    ensure!(pairs.iter().all(|pair| pair.key.starts_with(b"copy/")));
    target.close()?;
    source.close()
}

/// Creates root with a password and enables authentication.
fn enable_auth(endpoint: &str) -> Result<()> {
    let etcdctl = tool("etcdctl")?;
    for args in [
        &["user", "add", "root:secret"][..],
        &["user", "grant-role", "root", "root"],
        &["auth", "enable"],
    ] {
        run(&etcdctl, &[&[endpoint], args].concat())?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshots_preserve_users_and_require_root() -> Result<()> {
    let dir = TempDir::new()?;
    let (etcdctl, etcdutl, tripod_binary) = (tool("etcdctl")?, tool("etcdutl")?, tripod());
    let directions = [
        (Options::reference()?, &tripod_binary, Options::candidate(1)?),
        (Options::candidate(1)?, &etcdutl, Options::reference()?),
    ];
    for (index, (from, restorer, to)) in directions.into_iter().enumerate() {
        // etcdctl allows two seconds for a login, which the default cost can take on a busy machine.
        let source = Cluster::start(from.flag(MIN_BCRYPT_COST)).await?;
        source.members[0].client().put("key", "value").await?;
        let endpoint = format!("--endpoints={}", source.members[0].client_url());
        enable_auth(&endpoint)?;
        if index == 1 {
            // Every user name must fit in a snapshot. etcd accepts longer names and then fails to
            // restart.
            let add = |length| {
                let name = "n".repeat(length);
                run(
                    &etcdctl,
                    &["user", "add", &name, "--no-password", &endpoint, "--user=root:secret"],
                )
            };
            let long = add((32 << 10) + 1).err().context("oversized user name was accepted")?;
            ensure!(long.to_string().contains("request is too large"), "{long}");
            add(32 << 10)?;
        }
        let file = dir.path().join(format!("{index}.db"));
        let save = ["snapshot", "save", path_str(&file), endpoint.as_str()];
        run_err(&tripod_binary, &save)?;
        ensure!(!file.exists(), "anonymous client got a snapshot");
        run(&etcdctl, &[&save[..], &["--user=root:secret"]].concat())?;
        source.close()?;
        let restored = Cluster::prepare(to)?;
        restore(restorer, &file, &restored, &[])?;
        let mut restored = start(restored).await?;
        let endpoint = format!("--endpoints={}", restored.members[0].client_url());
        let get = ["get", "key", "--print-value-only", endpoint.as_str()];
        run_err(&etcdctl, &get)?;
        let value = run(&etcdctl, &[&get[..], &["--user=root:secret"]].concat())?;
        ensure!(value == "value\n", "{value}");
        restored.suppress_logs();
    }
    Ok(())
}

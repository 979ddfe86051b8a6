//! Saves and restores etcd-format snapshots in both directions between the server under test and
//! etcd.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use tempfile::TempDir;
use tripod::etcd::proto::etcdserverpb as pb;

use crate::support::{
    binary::tool,
    client::Client,
    cluster::{Cluster, Member, Options, START_TIMEOUT},
    random::{Random, seed},
    wait,
};

/// ID of the lease that `fill` grants.
const LEASE: i64 = 0x1234_5678;

/// Returns the binary whose `snapshot` commands are under test.
fn tripod() -> PathBuf {
    PathBuf::from(env!("CARGO_BIN_EXE_tripod"))
}

/// Runs a command and returns whether it succeeded, with its stdout and stderr combined.
fn try_run(binary: &Path, args: &[&str]) -> Result<(bool, String)> {
    let output = Command::new(binary)
        .env("ETCDCTL_API", "3")
        .args(args)
        .output()
        .with_context(|| format!("cannot run {}", binary.display()))?;
    let text = [output.stdout, output.stderr].concat();
    Ok((output.status.success(), String::from_utf8_lossy(&text).into_owned()))
}

/// Runs a command that must succeed and returns its stdout.
fn run(binary: &Path, args: &[&str]) -> Result<String> {
    let output = Command::new(binary).env("ETCDCTL_API", "3").args(args).output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{} {args:?}: {stderr}", binary.display());
    Ok(String::from_utf8(output.stdout)?)
}

/// Runs a command that must fail and returns its output.
fn run_err(binary: &Path, args: &[&str]) -> Result<String> {
    let (succeeded, text) = try_run(binary, args)?;
    ensure!(!succeeded, "{args:?} unexpectedly succeeded: {text}");
    Ok(text)
}

fn path_str(path: &Path) -> &str {
    path.to_str().expect("test paths are UTF-8")
}

/// Populates a store with overwrites, deletes, multi-key transactions, a lease and a compaction.
async fn fill(client: &Client, random: &mut Random, writes: usize) -> Result<()> {
    let grant = pb::LeaseGrantRequest { id: LEASE, ttl: 5_000 };
    client.lease().lease_grant(grant).await?;
    for index in 0..writes {
        let key = format!("key{}", random.below(writes / 4 + 1));
        if random.chance(15) {
            client.delete(key).await?;
        } else if random.chance(10) {
            let put = |key: String| pb::PutRequest {
                key: key.into(),
                value: vec![b'v'; index % 3000].into(),
                lease: LEASE,
                ..Default::default()
            };
            let op = |request| pb::RequestOp {
                request: Some(pb::request_op::Request::RequestPut(request)),
            };
            let other = format!("other{index}");
            let success = vec![op(put(key)), op(put(other))];
            client.kv().txn(pb::TxnRequest { success, ..Default::default() }).await?;
        } else {
            client.put(key, format!("value {index}")).await?;
        }
        if index == writes / 3 {
            let revision = client.revision().await?;
            let compact = pb::CompactionRequest { revision, physical: true };
            client.kv().compact(compact).await?;
        }
    }
    Ok(())
}

/// Key, value, create revision, version and lease.
type Pair = (Bytes, Bytes, i64, i64, i64);

/// A store's hashes and key-value pairs at sampled revisions, and its leases.
#[derive(Debug, PartialEq)]
struct Contents {
    revision: i64,
    samples: Vec<(i64, u32, Vec<Pair>)>,
    leases: Vec<(i64, i64, Vec<Bytes>)>,
}

async fn contents(client: &Client) -> Result<Contents> {
    let revision = client.revision().await?;
    let compacted = client.hash_kv(0).await?.compact_revision;
    let mut samples = Vec::new();
    let step = usize::try_from((revision - compacted) / 12).unwrap_or_default().max(1);
    for revision in (compacted + 1..=revision).rev().step_by(step) {
        let hash = client.hash_kv(revision).await?.hash;
        let kvs = client.range_all(revision).await?.kvs;
        let pair = |kv: tripod::etcd::proto::mvccpb::KeyValue| {
            (kv.key, kv.value, kv.create_revision, kv.version, kv.lease)
        };
        samples.push((revision, hash, kvs.into_iter().map(pair).collect()));
    }
    let mut leases = Vec::new();
    let ids = client.lease().lease_leases(pb::LeaseLeasesRequest {}).await?.into_inner();
    for id in ids.leases.into_iter().map(|lease| lease.id) {
        let request = pb::LeaseTimeToLiveRequest { id, keys: true };
        let lease = client.lease().lease_time_to_live(request).await?.into_inner();
        let mut keys = lease.keys;
        keys.sort();
        leases.push((id, lease.granted_ttl, keys));
    }
    leases.sort();
    Ok(Contents { revision, samples, leases })
}

/// Checks that the store has the expected contents and the expected number of events since the
/// oldest sample.
async fn check_equal(client: &Client, want: &Contents, events: usize) -> Result<()> {
    let found = contents(client).await?;
    ensure!(found.revision == want.revision, "{} is not {}", found.revision, want.revision);
    for (found, want) in found.samples.iter().zip(&want.samples) {
        ensure!(found == want, "at revision {}: {found:?}\n is not {want:?}", want.0);
    }
    ensure!(found == *want, "{:?} is not {:?}", found.leases, want.leases);
    let first = want.samples.last().context("no sampled revisions")?.0;
    let found = client.events(first, want.revision).await?.len();
    ensure!(found == events, "{found} events since {first}, not {events}");
    Ok(())
}

/// Returns the flags that identify a member of a cluster that has not started yet.
fn member_flags(cluster: &Cluster, member: &Member) -> Vec<String> {
    let all: Vec<String> =
        cluster.members.iter().map(|peer| format!("{}={}", peer.name, peer.peer_url())).collect();
    vec![
        format!("--name={}", member.name),
        format!("--data-dir={}", member.data_dir.display()),
        format!("--initial-cluster={}", all.join(",")),
        format!("--initial-advertise-peer-urls={}", member.peer_url()),
        "--initial-cluster-token=tripod-test".to_owned(),
    ]
}

/// Restores a file into every member of a cluster that is not started yet.
fn restore(binary: &Path, file: &Path, cluster: &Cluster, extra: &[&str]) -> Result<()> {
    for member in &cluster.members {
        let flags = member_flags(cluster, member);
        let mut args = vec!["snapshot", "restore", path_str(file)];
        args.extend(flags.iter().map(String::as_str));
        args.extend(extra);
        run(binary, &args)?;
    }
    Ok(())
}

async fn start(mut cluster: Cluster) -> Result<Cluster> {
    cluster.start_stopped().await?;
    Ok(cluster)
}

/// Populates a store and saves it with `binary`. Returns the file, the store's contents and its
/// event count.
async fn save_snapshot(
    options: Options,
    binary: &Path,
    dir: &Path,
    writes: usize,
) -> Result<(PathBuf, Contents, usize)> {
    let seed = seed();
    eprintln!("snapshots: TRIPOD_TEST_SEED={seed}");
    let cluster = Cluster::start(options).await?;
    let client = cluster.members[0].client();
    fill(&client, &mut Random::new(seed), writes).await?;
    let want = contents(&client).await?;
    let events = client
        .events(want.samples.last().context("no sampled revisions")?.0, want.revision)
        .await?;
    let file = dir.join("saved.db");
    let endpoint = format!("--endpoints={}", cluster.members[0].client_url());
    run(binary, &["snapshot", "save", path_str(&file), endpoint.as_str()])?;
    cluster.close()?;
    Ok((file, want, events.len()))
}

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
    restore(&ctl, &file, &cluster, &[])?;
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
async fn new_member_receives_restored_data() -> Result<()> {
    let dir = TempDir::new()?;
    let (file, want, events) =
        save_snapshot(Options::candidate(1)?, &tripod(), dir.path(), 100).await?;
    let cluster = Cluster::prepare(Options::candidate(1)?)?;
    restore(&tripod(), &file, &cluster, &[])?;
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
        run(&tripod(), &args)?;
    }
    for member in &mut cluster.members {
        member.start()?;
    }
    for index in [0, 1] {
        cluster.members[index].wait_healthy(START_TIMEOUT).await?;
    }
    let revision = cluster.members[0].client().put("more", "x").await?.header;
    ensure!(revision.is_some_and(|header| header.revision == want.revision + 1));
    let status = cluster.members[0].client().status().await?;
    ensure!(status.leader != 0);
    let outsider = cluster.members[2].client();
    wait::eventually("cluster mismatch is logged", START_TIMEOUT, || async {
        let log = cluster.members[2].log() + &cluster.members[0].log();
        ensure!(log.contains("WrongCluster"), "not yet");
        Ok(())
    })
    .await?;
    ensure!(outsider.put("mine", "x").await.is_err(), "unrestored member accepted a write");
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
async fn invalid_restore_fails_with_advice() -> Result<()> {
    let dir = TempDir::new()?;
    let (file, ..) = save_snapshot(Options::candidate(1)?, &tripod(), dir.path(), 60).await?;
    let good = fs::read(&file)?;
    let path = |name: &str| dir.path().join(name);
    fs::write(path("cut"), &good[..good.len() / 2])?;
    let mut flipped = good.clone();
    let middle = flipped.len() / 2;
    flipped[middle] ^= 1;
    fs::write(path("flipped"), flipped)?;
    fs::write(path("bare"), &good[..good.len() - 32])?;
    fs::write(path("text"), "no database")?;
    fs::create_dir(path("full"))?;
    fs::write(path("full/x"), "")?;
    let cases: [(&str, &[&str], &str); 9] = [
        ("cut", &[], "missing hash"),
        ("cut", &["--skip-hash-check"], "cut short"),
        ("flipped", &[], "save it again"),
        ("bare", &[], "--skip-hash-check"),
        ("text", &["--skip-hash-check"], "snapshot save"),
        ("absent", &[], "cannot open"),
        ("saved.db", &["--mark-compacted"], "--bump-revision"),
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
    let full = format!("--data-dir={}", path("full").display());
    let output = run_err(&tripod(), &["snapshot", "restore", path_str(&file), &full])?;
    ensure!(output.contains("not empty"), "{output}");
    let bare = format!("--data-dir={}", path("target").display());
    let log = format!("--wal-dir={}", path("log").display());
    let restore = |name: &str| {
        let file = path(name);
        let flags = ["--skip-hash-check", &bare, &log];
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
        run_err(&tripod(), &["snapshot", "status", path_str(&path("cut"))])?.contains("cut short")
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
        restore(&tripod(), &file, &restored, &[])?;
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

/// Returns the peak resident memory of a process in bytes.
fn peak_memory(pid: u32) -> Result<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find(|line| line.starts_with("VmHWM:")).context("VmHWM")?;
    let kilobytes = line.split_whitespace().nth(1).context("missing value")?;
    Ok(kilobytes.parse::<u64>()? * 1024)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "writes 600 MB; run it with --ignored after changes to snapshots"]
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
    restore(&tripod(), &file, &restored, &[])?;
    let restored = start(restored).await?;
    let revision = client.revision().await?;
    let want = client.hash_kv(revision).await?.hash;
    ensure!(restored.members[0].client().hash_kv(revision).await?.hash == want);
    restored.close()?;
    cluster.close()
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
        let source = Cluster::start(from).await?;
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

//! Saves, restores and compares etcd-format snapshots.

use std::{
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use tripod_proto::etcdserverpb as pb;

use crate::{
    client::Client,
    cluster::{Cluster, Member, Options},
    random::{Random, seed},
};

/// ID of the lease that `fill` grants.
const LEASE: i64 = 0x1234_5678;

/// Runs a command and returns whether it succeeded, with its stdout and stderr combined.
pub fn try_run(binary: &Path, args: &[&str]) -> Result<(bool, String)> {
    let output = Command::new(binary)
        .env("ETCDCTL_API", "3")
        .args(args)
        .output()
        .with_context(|| format!("cannot run {}", binary.display()))?;
    let text = [output.stdout, output.stderr].concat();
    Ok((output.status.success(), String::from_utf8_lossy(&text).into_owned()))
}

/// Runs a command that must succeed and returns its stdout.
pub fn run(binary: &Path, args: &[&str]) -> Result<String> {
    let output = Command::new(binary).env("ETCDCTL_API", "3").args(args).output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{} {args:?}: {stderr}", binary.display());
    Ok(String::from_utf8(output.stdout)?)
}

/// Runs a command that must fail and returns its output.
pub fn run_err(binary: &Path, args: &[&str]) -> Result<String> {
    let (succeeded, text) = try_run(binary, args)?;
    ensure!(!succeeded, "{args:?} unexpectedly succeeded: {text}");
    Ok(text)
}

pub fn path_str(path: &Path) -> &str {
    path.to_str().expect("test paths are UTF-8")
}

/// Populates a store with overwrites, deletes, multi-key transactions, a lease and a compaction.
pub async fn fill(client: &Client, random: &mut Random, writes: usize) -> Result<()> {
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
pub type Pair = (Bytes, Bytes, i64, i64, i64);

/// A store's hashes and key-value pairs at sampled revisions, and its leases.
#[derive(Debug, PartialEq)]
pub struct Contents {
    /// The current revision.
    pub revision: i64,
    /// Revision, hash and key-value pairs, newest first.
    pub samples: Vec<(i64, u32, Vec<Pair>)>,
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
        let pair = |kv: tripod_proto::mvccpb::KeyValue| {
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
pub async fn check_equal(client: &Client, want: &Contents, events: usize) -> Result<()> {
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
pub fn member_flags(cluster: &Cluster, member: &Member) -> Vec<String> {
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

/// Makes a restore by Tripod keep the revisions and the history, as one by etcd does.
pub const KEEP_REVISIONS: &[&str] = &["--bump-revision=0"];

/// Restores a file into every member of a cluster that is not started yet.
pub fn restore(binary: &Path, file: &Path, cluster: &Cluster, extra: &[&str]) -> Result<()> {
    for member in &cluster.members {
        let flags = member_flags(cluster, member);
        let mut args = vec!["snapshot", "restore", path_str(file)];
        args.extend(flags.iter().map(String::as_str));
        args.extend(extra);
        run(binary, &args)?;
    }
    Ok(())
}

pub async fn start(mut cluster: Cluster) -> Result<Cluster> {
    cluster.start_stopped().await?;
    Ok(cluster)
}

/// Populates a store and saves it with `binary`. Returns the file, the store's contents and its
/// event count.
pub async fn save_snapshot(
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

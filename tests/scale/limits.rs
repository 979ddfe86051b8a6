//! Whatever the store accepts, it can replicate and survive: `docs/runbooks/limits.md`.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use futures::future::join_all;
use tempfile::TempDir;
use tonic::{Code, Status};
use tripod_proto::{authpb, etcdserverpb as pb, etcdserverpb::request_op::Request as Operation};
use tripod_test_support::{
    binary::tripod,
    client::Client,
    cluster::{Cluster, Member, Options},
    purged_log,
    runbook::Runbook,
    snapshot::{restore, start},
    target::{Target, put_op, size},
    wait,
};

const TIMEOUT: Duration = Duration::from_secs(120);
const QUOTA_BYTES: usize = 4 << 20;
const VALUE_BYTES: usize = 64 << 10;
/// Concurrent writes, which add up to three times the quota.
const WRITES: usize = 3 * QUOTA_BYTES / VALUE_BYTES;
const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";
/// Size of a key that nearly fills a request.
const LARGE_KEY_BYTES: usize = 1_400_000;

/// Starts a cluster and waits for its version to rise. The long election timeout keeps its leader.
fn start_cluster(options: Options) -> Result<Target> {
    let target = Target::start(options.flag("--election-timeout=3000"))?;
    target.run(wait::eventually("the highest cluster version", TIMEOUT, || async {
        let overview =
            target.client().maintenance().overview(pb::OverviewRequest::default()).await?;
        let overview = overview.into_inner();
        let mut versions = overview.members.iter().map(|member| member.format_version_max);
        ensure!(versions.all(|version| version == overview.cluster_version));
        Ok(())
    }))?;
    Ok(target)
}

fn start_with_quota(members: usize) -> Result<Target> {
    start_cluster(Options::candidate(members)?.flag(format!("--quota-backend-bytes={QUOTA_BYTES}")))
}

/// Returns the sum of `tripod_limit_rejections_total` over all members.
fn rejections(target: &Target, limit: &str) -> Result<usize> {
    let name = format!("tripod_limit_rejections_total{{limit=\"{limit}\"}} ");
    let mut sum = 0;
    for member in &target.cluster.members {
        let metrics = member.http().timeout(TIMEOUT).get("/metrics")?.text();
        let value = metrics.lines().find_map(|line| line.strip_prefix(&name));
        sum += value.context("no such metric")?.parse::<usize>()?;
    }
    Ok(sum)
}

/// Kills and restarts all members, which must then have the same history as before.
fn crash_and_compare(target: &mut Target) -> Result<()> {
    let revision = target.revision()?;
    let hash = target.run(target.cluster.wait_consistent(revision))?;
    for member in &mut target.cluster.members {
        member.kill()?;
    }
    // Members with the NOSPACE alarm serve reads, but do not become healthy.
    target.cluster.members.iter_mut().try_for_each(Member::start)?;
    let restarted = wait::eventually_blocking("a read", TIMEOUT, || target.revision())?;
    ensure!(restarted == revision, "the revision changed");
    ensure!(target.run(target.cluster.wait_consistent(revision))? == hash, "the history changed");
    Ok(())
}

/// Sends `op` concurrently through all members. Exactly the accepted writes must be stored.
fn race_quota(op: impl Fn(usize) -> pb::RequestOp) -> Result<()> {
    let mut target = start_with_quota(3)?;
    let clients: Vec<_> = (0..3).map(|index| target.client_for(index, TIMEOUT)).collect();
    target.run(async { Ok(clients[0].put("source", vec![0; VALUE_BYTES]).await?) })?;
    let before = target.revision()?;
    let writes = (0..WRITES).map(|number| {
        let (mut kv, op) = (clients[number % 3].kv(), op(number));
        async move {
            match op.request {
                Some(Operation::RequestPut(put)) if number % 2 == 0 => kv.put(put).await.map(drop),
                _ => kv
                    .txn(pb::TxnRequest { success: vec![op], ..Default::default() })
                    .await
                    .map(drop),
            }
        }
    });
    let results = target.runtime.block_on(join_all(writes));
    let errors: Vec<Status> = results.into_iter().filter_map(Result::err).collect();
    ensure!(errors.iter().all(|status| status.message() == NO_SPACE), "{errors:?}");
    let accepted = WRITES - errors.len();
    let bytes = (accepted + 1) * VALUE_BYTES;
    ensure!((QUOTA_BYTES * 9 / 10..QUOTA_BYTES).contains(&bytes), "{bytes} bytes were accepted");
    ensure!(target.revision()? - before == i64::try_from(accepted)?, "a rejected write was stored");
    ensure!(rejections(&target, "quota")? == errors.len());
    crash_and_compare(&mut target)?;
    let status = target.run(target.client().status())?;
    ensure!(status.errors.concat().contains("NOSPACE"), "{status:?}");
    target.cluster.close()
}

#[test]
fn concurrent_puts_stay_within_the_quota() -> Result<()> {
    race_quota(|number| put_op(number.to_string(), vec![0; VALUE_BYTES], 0))
}

/// A request of a few bytes stores the whole value again.
#[test]
fn concurrent_copies_stay_within_the_quota() -> Result<()> {
    let put = pb::PutRequest { key: "source".into(), ignore_value: true, ..Default::default() };
    race_quota(|_| pb::RequestOp { request: Some(Operation::RequestPut(put.clone())) })
}

#[test]
fn v2_writes_stay_within_the_quota() -> Result<()> {
    let target = start_with_quota(3)?;
    // The 200 parent directories of this key would take 8 MB.
    let deep = format!("/v2/keys/{}{}", "k".repeat(20_000), "/a".repeat(200));
    ensure!(target.http().form("PUT", &deep, "value=v")?.json()?["cause"] == NO_SPACE);
    let form = format!("value={}", "x".repeat(4 * VALUE_BYTES));
    let writers = (0..WRITES / 4).map(|number| {
        let mut http = target.cluster.members[number % 3].http().timeout(TIMEOUT);
        let form = form.clone();
        std::thread::spawn(move || http.form("PUT", &format!("/v2/keys/{number}"), &form))
    });
    let mut accepted = 0;
    for writer in writers.collect::<Vec<_>>() {
        let response = writer.join().expect("the writer does not panic")?;
        ensure!(response.status == 201 || response.json()?["cause"] == NO_SPACE);
        accepted += usize::from(response.status == 201);
    }
    ensure!(accepted == QUOTA_BYTES / (4 * VALUE_BYTES) - 1, "{accepted} were accepted");
    target.cluster.close()
}

async fn add_role(client: &Client, name: &str) -> Result<(), Status> {
    client.auth().role_add(pb::AuthRoleAddRequest { name: name.into() }).await.map(drop)
}

async fn grant_large_key(client: &Client, role: &str, byte: u8) -> Result<(), Status> {
    let perm = authpb::Permission { key: vec![byte; LARGE_KEY_BYTES].into(), ..Default::default() };
    let request = pb::AuthRoleGrantPermissionRequest { name: role.into(), perm: Some(perm) };
    client.auth().role_grant_permission(request).await.map(drop)
}

/// A 28 MB role is one row, and exceeds a peer frame. It must reach a follower in the leader's
/// snapshot, and in the snapshot that a member fetches to replace its corrupt store.
#[test]
fn role_larger_than_a_frame_replicates() -> Result<()> {
    const PERMISSIONS: u8 = 20;
    let mut target = start_cluster(purged_log::options(3)?)?;
    let leader = target.run(target.cluster.leader())?;
    let (client, follower) = (target.client_for(leader, TIMEOUT), (leader + 1) % 3);
    target.cluster.members[follower].stop()?;
    target.run(async {
        let stopped_index = purged_log::raft_index(&target.cluster).await?;
        add_role(&client, "large").await?;
        for byte in 0..PERMISSIONS {
            grant_large_key(&client, "large", byte).await?;
        }
        for _ in 0..150 {
            client.put("key", "value").await?;
        }
        purged_log::wait_purged(&target.cluster, stopped_index).await
    })?;
    for message in ["applied snapshot", "fetched snapshot from peer"] {
        target.runtime.block_on(target.cluster.start_stopped())?;
        let mut auth =
            target.client_for(follower, TIMEOUT).auth().max_decoding_message_size(64 << 20);
        let request = pb::AuthRoleGetRequest { role: "large".into() };
        let role = target.runtime.block_on(auth.role_get(request))?.into_inner();
        ensure!(role.perm.len() == usize::from(PERMISSIONS), "{} permissions", role.perm.len());
        let member = &mut target.cluster.members[follower];
        ensure!(member.log().contains(message), "the log lacks {message}");
        member.stop()?;
        for file in std::fs::read_dir(member.data_dir.join("member/store"))? {
            let path = file?.path();
            if path.extension().is_some_and(|extension| extension == "wal") {
                std::fs::write(path, [0xab; 8192])?;
            }
        }
    }
    target.cluster.close()
}

#[test]
fn users_and_roles_at_their_limit_can_be_restored() -> Result<()> {
    let target = start_cluster(Options::candidate(1)?)?;
    let (client, dir) = (target.client(), TempDir::new()?);
    let fitting = (64 << 20) / LARGE_KEY_BYTES;
    target.run(async {
        for number in 0..=fitting {
            add_role(&client, &number.to_string()).await?;
            let code = grant_large_key(&client, &number.to_string(), 1).await.map_err(|s| s.code());
            ensure!(
                code.err() == (number == fitting).then_some(Code::ResourceExhausted),
                "{number}"
            );
        }
        Ok(())
    })?;
    ensure!(rejections(&target, "auth_size")? == 1);
    open_runbook(&target, &dir)?.sh("tripod ctl snapshot save backup.db")?;
    let restored = Cluster::prepare(Options::candidate(1)?)?;
    restore(&tripod(), &dir.path().join("backup.db"), &restored, &[])?;
    target.run(async {
        let restored = start(restored).await?;
        let roles =
            restored.members[0].client().auth().role_list(pb::AuthRoleListRequest {}).await?;
        ensure!(roles.get_ref().roles.len() == fitting + 1);
        restored.close()
    })?;
    target.finish()
}

#[test]
fn largest_request_replicates_and_larger_ones_are_rejected() -> Result<()> {
    const LIMIT: usize = 10 << 20;
    let mut target = start_cluster(Options::candidate(3)?.flag("--max-request-bytes=33554432"))?;
    let client = target.client_for((target.run(target.cluster.leader())? + 1) % 3, TIMEOUT);
    target.run(async {
        client.put("large", vec![1; LIMIT - 100]).await?;
        let status = client.put("large", vec![1; LIMIT]).await.err().context("accepted")?;
        ensure!(status.message() == "etcdserver: request is too large", "{status}");
        let peer_ur_ls = vec![format!("http://{}:2380", "a".repeat(100_000))];
        let added = client
            .cluster()
            .member_add(pb::MemberAddRequest { peer_ur_ls, is_learner: true })
            .await;
        ensure!(added.is_err_and(|status| status.message().contains("URLs are invalid")));
        Ok(())
    })?;
    ensure!(rejections(&target, "request_size")? == 1);
    ensure!(target.cluster.members[0].log().contains("requests are limited to 10 MiB"));
    crash_and_compare(&mut target)?;
    target.finish()
}

/// Each delete exceeds the buffer of recent events, so the watcher reads it from history.
#[test]
fn large_deletes_are_atomic_and_reach_watchers() -> Result<()> {
    let mut target = start_cluster(Options::candidate(1)?.flag("--max-delete-keys=0"))?;
    let (client, keys) = (target.client(), size(12_000, 1_000_000));
    for lease in [0, 7] {
        if lease != 0 {
            let grant = pb::LeaseGrantRequest { id: lease, ttl: 3600 };
            target.run(async { Ok(client.lease().lease_grant(grant).await?) })?;
        }
        target.fill("many", keys, b"value", lease)?;
        let revision = target.revision()? + 1;
        target.run(async {
            let mut watch = client.watch_all(revision).await?;
            ensure!(watch.message().await?.is_some_and(|message| message.created));
            if lease == 0 {
                client.kv().delete_range(delete_prefix("many")).await?;
            } else {
                client.lease().lease_revoke(pb::LeaseRevokeRequest { id: lease }).await?;
            }
            let events = watch.message().await?.context("the watch ended")?.events;
            ensure!(events.len() == keys, "{} events", events.len());
            Ok(())
        })?;
        ensure!((target.revision()?, target.count("many")?) == (revision, 0));
    }
    crash_and_compare(&mut target)?;
    target.finish()
}

#[test]
fn deletes_and_leases_over_the_key_limit_are_rejected() -> Result<()> {
    let target = start_cluster(Options::candidate(3)?.flag("--max-delete-keys=1500"))?;
    let dir = TempDir::new()?;
    let runbook = open_runbook(&target, &dir)?;
    let refuse = |script: &str, reason: &str| {
        let error = runbook.sh(script).err().with_context(|| format!("{script} succeeded"))?;
        ensure!(error.to_string().contains(reason), "{error}");
        Ok(())
    };
    target.fill("/logs", 1_501, b"v", 0)?;
    let revision = target.revision()?;
    target.run(target.cluster.wait_consistent(revision))?;
    refuse("tripod ctl del --prefix /logs/", "too many keys in delete request")?;
    let txn = r"printf '\ndel --prefix /logs/\n\n\n' | tripod ctl txn";
    refuse(txn, "too many keys in delete request")?;
    ensure!((target.revision()?, target.count("/logs")?) == (revision, 1_501));
    ensure!(runbook.run("tripod ctl del --prefix /logs/ --batch-size")? == "1501\n");

    let grant = pb::LeaseGrantRequest { id: 7, ttl: 3600 };
    target.run(async { Ok(target.client().lease().lease_grant(grant).await?) })?;
    target.fill("leased", 1_500, b"v", 7)?;
    // This read also makes the member catch up.
    runbook.sh("tripod ctl get leased")?;
    refuse("tripod ctl put another v --lease 7", "too many keys attached to the lease")?;
    runbook.sh("tripod ctl put leased/000000000 updated --lease 7 && tripod ctl lease revoke 7")?;
    ensure!(target.count("leased")? == 0);
    ensure!((rejections(&target, "delete_size")?, rejections(&target, "lease_size")?) == (2, 1));
    target.finish()
}

fn delete_prefix(prefix: &str) -> pb::DeleteRangeRequest {
    let (key, range_end) = (format!("{prefix}/").into(), format!("{prefix}0").into());
    pb::DeleteRangeRequest { key, range_end, prev_kv: false }
}

/// At full size, the tombstones exceed the 3 GiB of an entry in the store's log, which takes about
/// 10 GiB of memory. The engine's unit tests cover that case with a smaller limit.
#[test]
fn delete_of_huge_keys_survives_a_restart() -> Result<()> {
    let mut target = start_cluster(Options::candidate(1)?.flag("--quota-backend-bytes=-1"))?;
    let (client, keys) = (target.client(), size(10, 2_350));
    target.run(async {
        for number in 0..keys {
            let key = Bytes::from(format!("huge/{number}/{}", "k".repeat(LARGE_KEY_BYTES)));
            client.put(key, "").await?;
        }
        // The outcome is unknown if applying it takes longer than the request timeout.
        let _ = client.kv().delete_range(delete_prefix("huge")).await;
        // Apply resumes only after the flush.
        wait::eventually("writes resume", 5 * TIMEOUT, || async {
            Ok(client.put("after", "").await?)
        })
        .await
    })?;
    let member = &mut target.cluster.members[0];
    member.kill()?;
    member.start()?;
    target.runtime.block_on(member.wait_healthy(5 * TIMEOUT))?;
    ensure!(target.count("huge")? == 0, "the keys are back");
    target.finish()
}

fn open_runbook(target: &Target, dir: &TempDir) -> Result<Runbook> {
    let mut runbook = Runbook::open("limits", tripod(), dir.path())?;
    runbook.set("ETCDCTL_ENDPOINTS", target.cluster.members[0].client_url());
    runbook.set("ETCDCTL_COMMAND_TIMEOUT", "120s").set("ETCDCTL_DIAL_TIMEOUT", "120s");
    Ok(runbook)
}

#[test]
fn runbook_recovers_from_nospace() -> Result<()> {
    let (target, dir) = (start_with_quota(3)?, TempDir::new()?);
    let runbook = open_runbook(&target, &dir)?;
    runbook.sh("tripod ctl put /logs0 kept")?;
    target.fill("/logs", 2_500, &[b'v'; 1000], 0)?;
    ensure!(target.fill("/logs", 2_500, &[b'v'; 1000], 0).is_err(), "the quota never fills");
    ensure!(runbook.run("tripod ctl alarm list")?.contains("NOSPACE"));
    runbook.run("tripod ctl endpoint status")?;
    let before = target.revision()?;
    ensure!(runbook.run("tripod ctl del --prefix /logs/ --batch-size")? == "2500\n");
    ensure!(target.revision()? == before + 3, "the keys take three batches");
    runbook.sh(&format!(
        "{}\n{}",
        runbook.find("revision=")?,
        runbook.find("tripod ctl compaction")?
    ))?;
    runbook.run("tripod ctl defrag")?;
    wait::eventually_blocking("writes resume", TIMEOUT, || {
        runbook.run("tripod ctl alarm disarm")?;
        runbook.run("tripod ctl put")
    })?;
    ensure!(runbook.sh("tripod ctl get /logs0")? == "/logs0\nkept\n");
    target.fill("/logs", 3, b"v", 0)?;
    let printed = runbook.sh("tripod ctl del --prefix /logs/ --batch-size 2 --prev-kv")?;
    ensure!(printed == "2\n/logs/000000000\nv\n/logs/000000001\nv\n1\n/logs/000000002\nv\n");
    target.finish()
}

//! Membership changes: adding, removing and moving members, and forcing a new cluster.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use tonic::{Code, Status};
use tripod_proto::etcdserverpb::{
    Member as MemberInfo, MemberAddRequest, MemberListRequest, MemberPromoteRequest,
    MemberRemoveRequest, MemberUpdateRequest, MoveLeaderRequest, PutRequest,
};
use tripod_test_support::{
    cluster::{Cluster, Member, Options, START_TIMEOUT},
    latency, wait,
};

/// Timeout for a rejected member to exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);

async fn add(via: &Member, url: String, is_learner: bool) -> Result<MemberInfo, Status> {
    let request = MemberAddRequest { peer_ur_ls: vec![url], is_learner };
    let response = via.client().cluster().member_add(request).await?.into_inner();
    response.member.ok_or_else(|| Status::internal("response has no member"))
}

/// Adds a member with retries, because a new leader may not have contacted all peers yet.
async fn add_with_retry(via: &Member, url: String, is_learner: bool) -> Result<MemberInfo> {
    wait::eventually("a member is added", START_TIMEOUT, || async {
        Ok(add(via, url.clone(), is_learner).await?)
    })
    .await
}

async fn remove(via: &Member, id: u64) -> Result<(), Status> {
    via.client().cluster().member_remove(MemberRemoveRequest { id }).await.map(drop)
}

async fn list(via: &Member) -> Result<Vec<MemberInfo>> {
    let request = MemberListRequest { linearizable: true };
    Ok(via.client().cluster().member_list(request).await?.into_inner().members)
}

async fn member_id(via: &Member, name: &str) -> Result<u64> {
    let members = list(via).await?;
    Ok(members.iter().find(|member| member.name == name).context("member not found")?.id)
}

/// Starts a member that must exit and returns its log. As in etcd, a removed member exits with code
/// 0 so that a supervisor does not restart it.
fn start_expecting_exit(member: &mut Member) -> Result<String> {
    member.start()?;
    let status = member.wait_exit(EXIT_TIMEOUT)?;
    let log = member.log();
    let is_removed = log.contains("permanently removed from the cluster");
    let want = if is_removed { Some(0) } else { Some(1) };
    ensure!(status.code() == want, "{} exited with {status}", member.name);
    Ok(log)
}

fn assert_status(rejection: &Status, code: Code, text: &str) {
    assert_eq!((rejection.code(), rejection.message()), (code, text));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn added_members_survive_loss_of_first_member() -> Result<()> {
    let mut cluster = Cluster::start(Options::candidate(1)?).await?;
    cluster.members[0].client().put("before", "x").await?;
    for _ in 0..2 {
        let index = cluster.prepare_member()?;
        let url = cluster.members[index].peer_url();
        let added = add_with_retry(&cluster.members[0], url, false).await?;
        assert!(!added.is_learner && added.name.is_empty());
        cluster.members[index].start()?;
        cluster.wait_healthy().await?;
        let status = cluster.members[index].client().status().await?;
        assert_eq!(status.header.map(|header| header.member_id), Some(added.id));
        wait::eventually("new member becomes a voter", START_TIMEOUT, || async {
            ensure!(!cluster.members[index].client().status().await?.is_learner);
            Ok(())
        })
        .await?;
    }
    cluster.members[0].kill()?;
    let response = wait::eventually("remaining members serve", START_TIMEOUT, || async {
        Ok(cluster.members[2].client().get("before").await?)
    })
    .await?;
    assert_eq!(response.count, 1);
    cluster.members[1].client().put("after", "y").await?;
    // A member that has joined restarts from its own data, regardless of the bootstrap flags.
    cluster.members[2].kill()?;
    cluster.start_stopped().await?;
    let revision = cluster.members[0].client().revision().await?;
    cluster.wait_consistent(revision).await?;
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_join_exits_with_error() -> Result<()> {
    let mut cluster = Cluster::start(Options::candidate(1)?).await?;
    let index = cluster.prepare_member()?;
    let log = start_expecting_exit(&mut cluster.members[index])?;
    ensure!(log.contains("unmatched member while checking PeerURLs: m1"), "{log}");
    // Added to the cluster, but started with a mismatched --initial-cluster.
    let url = cluster.members[index].peer_url();
    let added = add_with_retry(&cluster.members[0], url, false).await?;
    let (m0, m1) = (cluster.members[0].peer_url(), cluster.members[index].peer_url());
    let initial_cluster = format!("--initial-cluster=m0={m0},m1={m1},m2=http://127.0.0.1:1");
    cluster.members[index].add_flag(initial_cluster);
    let log = start_expecting_exit(&mut cluster.members[index])?;
    ensure!(log.contains("member count is unequal"), "{log}");
    // No peer is reachable.
    cluster.members[0].kill()?;
    cluster.set_initial_cluster(index, &[0, index]);
    let log = start_expecting_exit(&mut cluster.members[index])?;
    ensure!(log.contains("could not retrieve cluster information from the given URLs"), "{log}");
    // The join now succeeds.
    cluster.members[0].start()?;
    cluster.wait_healthy().await?;
    cluster.members[index].start()?;
    cluster.wait_healthy().await?;
    let status = cluster.members[index].client().status().await?;
    assert_eq!(status.header.map(|header| header.member_id), Some(added.id));
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wiped_or_removed_member_cannot_rejoin() -> Result<()> {
    let mut cluster = Cluster::start(Options::candidate(3)?).await?;
    let wiped_id = member_id(&cluster.members[0], "m2").await?;
    cluster.members[2].kill()?;
    cluster.members[2].wipe()?;
    for state in ["new", "existing"] {
        cluster.members[2].add_flag(format!("--initial-cluster-state={state}"));
        let log = start_expecting_exit(&mut cluster.members[2])?;
        ensure!(log.contains("has already been bootstrapped"), "{state}: {log}");
    }
    remove(&cluster.members[0], wiped_id).await?;
    // Add a new member with the same peer URL.
    let url = cluster.members[2].peer_url();
    let added = add_with_retry(&cluster.members[0], url, true).await?;
    assert_ne!(added.id, wiped_id);
    cluster.members[2].start()?;
    wait::eventually("the learner serves its own data", START_TIMEOUT, || async {
        ensure!(cluster.members[2].client().status().await?.is_learner);
        Ok(())
    })
    .await?;
    let error = cluster.members[2].client().put("a", "b").await.expect_err("a learner");
    let unsupported = "etcdserver: rpc not supported for learner";
    assert_status(&error, Code::Unavailable, unsupported);
    for (version, code) in [("3.5", Code::Unavailable), ("3.6", Code::FailedPrecondition)] {
        let mut put = tonic::Request::new(PutRequest { key: "a".into(), ..Default::default() });
        put.metadata_mut().insert("client-api-version", version.parse()?);
        let error = cluster.members[2].client().kv().put(put).await.expect_err("a learner");
        assert_status(&error, code, unsupported);
    }
    let list_error =
        list(&cluster.members[2]).await.expect_err("a learner").downcast::<Status>()?;
    assert_status(&list_error, Code::Unavailable, unsupported);
    let watch = cluster.members[2].client().watch_all(0).await;
    let watch_error = match watch {
        Ok(mut stream) => stream.message().await.expect_err("a learner"),
        Err(error) => error.downcast::<Status>()?,
    };
    assert_status(&watch_error, Code::Unavailable, unsupported);
    // Learners still serve health checks, which kubeadm relies on.
    ensure!(cluster.members[2].http().get("/health")?.status == 200);
    // A member removed while down cannot rejoin with its old data.
    cluster.members[2].stop()?;
    remove(&cluster.members[0], added.id).await?;
    let log = start_expecting_exit(&mut cluster.members[2])?;
    ensure!(log.contains("permanently removed from the cluster"), "{log}");
    // Remove a running member.
    let running_id = member_id(&cluster.members[0], "m1").await?;
    remove(&cluster.members[0], running_id).await?;
    let status = cluster.members[1].wait_exit(EXIT_TIMEOUT)?;
    assert_eq!(status.code(), Some(0), "a removed member exits with 0, as in etcd");
    ensure!(cluster.members[1].log().contains("permanently removed from the cluster"));
    cluster.members[0].client().put("alone", "x").await?;
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn force_new_cluster_recovers_from_one_member() -> Result<()> {
    let mut cluster = Cluster::start(Options::candidate(3)?).await?;
    for index in 0..50 {
        cluster.members[index % 3].client().put(format!("k{index}"), "v").await?;
    }
    let revision = cluster.members[0].client().revision().await?;
    for member in &mut cluster.members {
        member.kill()?;
    }
    cluster.members[1].add_flag("--force-new-cluster=true");
    cluster.members[1].start()?;
    cluster.wait_healthy().await?;
    let members = list(&cluster.members[1]).await?;
    assert_eq!(members.iter().map(|m| m.name.as_str()).collect::<Vec<_>>(), ["m1"]);
    let all = cluster.members[1].client().range_all(0).await?;
    assert_eq!((all.count, all.header.map(|h| h.revision)), (50, Some(revision)));
    // The cluster can grow again after a restart without the flag.
    cluster.members[1].stop()?;
    cluster.members[1].remove_flag("--force-new-cluster=true");
    cluster.members[1].start()?;
    cluster.wait_healthy().await?;
    let index = cluster.prepare_member()?;
    cluster.set_initial_cluster(index, &[1, index]);
    let url = cluster.members[index].peer_url();
    add_with_retry(&cluster.members[1], url, false).await?;
    cluster.members[index].start()?;
    cluster.wait_healthy().await?;
    // The old members still have a quorum. They keep running, as a separate cluster.
    cluster.members[0].start()?;
    cluster.members[2].start()?;
    wait::eventually("the old members contact the forced one", START_TIMEOUT, || async {
        let log = cluster.members[1].log();
        ensure!(log.contains("WrongCluster"), "{log}");
        Ok(())
    })
    .await?;
    cluster.wait_healthy().await?;
    cluster.members[0].client().put("old", "v").await?;
    assert_eq!(cluster.members[1].client().range_all(0).await?.count, 50);
    cluster.close()
}

/// A member with an empty log would vote for any candidate, including one that is missing
/// acknowledged writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wiped_member_does_not_elect_stale_leader() -> Result<()> {
    let mut cluster = Cluster::start(Options::candidate(3)?).await?;
    cluster.members[0].client().put("k", "old").await?;
    // Give the third member time to record the membership.
    tokio::time::sleep(Duration::from_millis(1_500)).await;
    cluster.members[2].kill()?;
    wait::eventually("remaining members serve", START_TIMEOUT, || async {
        cluster.members[0].client().put("k", "acknowledged").await.map_err(anyhow::Error::from)
    })
    .await?;
    cluster.members[0].kill()?;
    cluster.members[1].kill()?;
    cluster.members[0].wipe()?;
    cluster.members[0].start()?;
    cluster.members[2].start()?;
    cluster.members[0].wait_exit(START_TIMEOUT)?;
    let log = cluster.members[0].log();
    ensure!(log.contains("has already been bootstrapped"), "{log}");
    // Restart, as a supervisor would.
    cluster.members[0].start()?;
    cluster.members[0].wait_exit(START_TIMEOUT)?;
    cluster.members[1].start()?;
    cluster.wait_healthy().await?;
    let response = cluster.members[2].client().get("k").await?;
    assert_eq!(response.kvs.first().map(|kv| &kv.value[..]), Some(&b"acknowledged"[..]));
    cluster.close()
}

/// The leader would refill it under its old ID, and it could vote before it has the whole log.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wiped_member_that_starts_alone_accepts_no_entries() -> Result<()> {
    // The leader must keep its role, because a candidate would make the member check anyway.
    let options = Options::candidate(3)?.flag("--election-timeout=5000");
    let mut cluster = Cluster::start(options).await?;
    let leader = cluster.leader().await?;
    let (wiped, other) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.members[wiped].kill()?;
    cluster.members[wiped].wipe()?;
    [leader, other].iter().try_for_each(|index| cluster.members[*index].pause())?;
    cluster.members[wiped].add_flag("--allow-partial-bootstrap");
    cluster.members[wiped].start()?;
    wait::eventually("it bootstraps again", START_TIMEOUT, || async {
        ensure!(cluster.members[wiped].data_dir.join("member/wal").exists());
        Ok(())
    })
    .await?;
    [leader, other].iter().try_for_each(|index| cluster.members[*index].resume())?;
    cluster.members[wiped].wait_exit(START_TIMEOUT)?;
    let log = cluster.members[wiped].log();
    ensure!(log.contains("has already been bootstrapped"), "{log}");
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn initial_member_that_starts_late_follows_an_added_leader() -> Result<()> {
    let options = Options::candidate(3)?.flag("--strict-reconfig-check=false");
    let mut cluster = Cluster::prepare(options.flag("--allow-partial-bootstrap"))?;
    cluster.members[..2].iter_mut().try_for_each(Member::start)?;
    cluster.members[0].wait_healthy(START_TIMEOUT).await?;
    let added = cluster.prepare_member()?;
    let url = cluster.members[added].peer_url();
    let target_id = add_with_retry(&cluster.members[0], url, false).await?.id;
    cluster.members[added].start()?;
    cluster.members[added].wait_healthy(START_TIMEOUT).await?;
    wait::eventually("the added member leads", START_TIMEOUT, || async {
        let leader = cluster.members[cluster.leader().await?].client();
        Ok(leader.maintenance().move_leader(MoveLeaderRequest { target_id }).await?)
    })
    .await?;
    cluster.start_stopped().await?;
    cluster.close()
}

/// Follows etcd's procedure: update the peer URL first, then restart the member at the new address.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_is_healthy_after_peer_url_update() -> Result<()> {
    let mut cluster = Cluster::start(Options::candidate(3)?).await?;
    let leader = cluster.leader().await?;
    let moving = (leader + 1) % 3;
    let id = member_id(&cluster.members[leader], &cluster.members[moving].name).await?;
    cluster.members[moving].move_peer_port()?;
    let url = cluster.members[moving].peer_url();
    let update = MemberUpdateRequest { id, peer_ur_ls: vec![url] };
    cluster.members[leader].client().cluster().member_update(update).await?;
    cluster.members[moving].stop()?;
    // --initial-cluster still has the old address, as a systemd unit would.
    cluster.members[moving].start()?;
    let start = Instant::now();
    cluster.members[moving].wait_healthy(START_TIMEOUT).await?;
    latency::report("time to healthy", start.elapsed());
    cluster.close()
}

/// The reverse order: the member's address changes before the membership is updated.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moved_member_serves_before_peer_url_update() -> Result<()> {
    let mut cluster = Cluster::start(Options::candidate(3)?).await?;
    let leader = cluster.leader().await?;
    let (moving, other) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.members[moving].stop()?;
    cluster.members[moving].move_peer_port()?;
    let start = Instant::now();
    cluster.members[moving].start()?;
    cluster.members[moving].wait_healthy(START_TIMEOUT).await?;
    latency::report("time to healthy", start.elapsed());
    ensure!(cluster.members[moving].log().contains("run 'member update"), "log has no advice");
    // The moved member must count toward quorum.
    cluster.members[leader].kill()?;
    let client = cluster.members[other].client();
    wait::eventually("moved member forms a quorum", START_TIMEOUT, || async {
        client.put("a", "b").await.map_err(anyhow::Error::from)
    })
    .await?;
    cluster.start_stopped().await?;
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn new_voter_serves_once_it_reports_ready() -> Result<()> {
    let mut cluster = Cluster::start(Options::candidate(1)?).await?;
    let index = cluster.prepare_member()?;
    let url = cluster.members[index].peer_url();
    add_with_retry(&cluster.members[0], url, false).await?;
    let new_member = &mut cluster.members[index];
    new_member.start()?;
    wait::eventually("new member reports ready", START_TIMEOUT, || async {
        ensure!(new_member.log().contains("ready to serve client requests"));
        Ok(())
    })
    .await?;
    new_member.client().get("a").await.context("read failed after the member reported ready")?;
    new_member.client().put("a", "b").await?;
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn honors_wal_dir() -> Result<()> {
    let wal = tempfile::tempdir()?;
    let flag = format!("--wal-dir={}", wal.path().join("wal").display());
    let mut cluster = Cluster::prepare(Options::candidate(1)?)?;
    cluster.members[0].add_flag(flag.clone());
    cluster.members[0].start()?;
    cluster.wait_healthy().await?;
    cluster.members[0].client().put("a", "b").await?;
    assert!(std::fs::read_dir(wal.path().join("wal"))?.count() > 0);
    assert!(!cluster.members[0].data_dir.join("member/wal").exists());
    cluster.members[0].kill()?;
    cluster.members[0].remove_flag(&flag);
    let log = start_expecting_exit(&mut cluster.members[0])?;
    ensure!(log.contains("move the log there, or start with the previous --wal-dir"), "{log}");
    cluster.members[0].add_flag(flag);
    cluster.members[0].start()?;
    cluster.wait_healthy().await?;
    assert_eq!(cluster.members[0].client().get("a").await?.count, 1);
    cluster.close()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rejects_unsafe_membership_changes() -> Result<()> {
    let mut cluster = Cluster::start(Options::candidate(3)?).await?;
    let leader = cluster.leader().await?;
    let [up, down] = [(leader + 1) % 3, (leader + 2) % 3];
    let unused_url = |port: u16| format!("http://127.0.0.1:{port}");
    let via = &cluster.members[leader];
    let mut service = via.client().cluster();
    let learner = add_with_retry(via, unused_url(1), true).await?;
    assert!(learner.is_learner);
    let rejections = [
        (add(via, unused_url(2), true).await, "etcdserver: too many learner members in cluster"),
        (add(via, via.peer_url(), false).await, "etcdserver: Peer URLs already exists"),
    ];
    for (rejection, text) in rejections {
        assert_status(&rejection.expect_err(text), Code::FailedPrecondition, text);
    }
    let error = add(via, "127.0.0.1:7".to_owned(), false).await.expect_err("no scheme");
    assert_status(&error, Code::InvalidArgument, "etcdserver: given member URLs are invalid");
    let promote = MemberPromoteRequest { id: learner.id };
    let not_in_sync = service.member_promote(promote).await.expect_err("it never started");
    let text = "etcdserver: can only promote a learner member which is in sync with leader";
    assert_status(&not_in_sync, Code::FailedPrecondition, text);
    let leader_id = member_id(via, &via.name).await?;
    let result = service.member_promote(MemberPromoteRequest { id: leader_id }).await;
    let text = "etcdserver: can only promote a learner member";
    assert_status(&result.expect_err("a voter"), Code::FailedPrecondition, text);
    assert_status(
        &remove(via, 77).await.expect_err("unknown"),
        Code::NotFound,
        "etcdserver: member not found",
    );
    // An update keeps the learner a learner (etcd issue 21694).
    let update = MemberUpdateRequest { id: learner.id, peer_ur_ls: vec![unused_url(3)] };
    let updated = service.member_update(update).await?.into_inner().members;
    let updated =
        updated.iter().find(|member| member.id == learner.id).context("learner is missing")?;
    assert!(updated.is_learner && updated.peer_ur_ls == [unused_url(3)], "{updated:?}");
    let mut maintenance = via.client().maintenance();
    for target_id in [learner.id, 77] {
        let rejection = maintenance.move_leader(MoveLeaderRequest { target_id }).await;
        let text = "etcdserver: bad leader transferee";
        assert_status(&rejection.expect_err(text), Code::FailedPrecondition, text);
    }
    let mut follower = cluster.members[up].client().maintenance();
    let rejection = follower.move_leader(MoveLeaderRequest { target_id: leader_id }).await;
    let rejection = rejection.expect_err("only the leader can transfer leadership");
    assert_status(&rejection, Code::FailedPrecondition, "etcdserver: not leader");
    remove(via, learner.id).await?;

    let (up_name, down_name) =
        (cluster.members[up].name.clone(), cluster.members[down].name.clone());
    let (up_id, down_id) = (
        member_id(&cluster.members[leader], &up_name).await?,
        member_id(&cluster.members[leader], &down_name).await?,
    );
    cluster.members[down].kill()?;
    let via = &cluster.members[leader];
    // The check must fail immediately: earlier responses from the dead member do not count.
    let rejection = remove(via, up_id).await.expect_err("removal would break quorum");
    assert_status(&rejection, Code::Unavailable, "etcdserver: unhealthy cluster");
    for is_learner in [true, false] {
        let rejection = add(via, unused_url(5), is_learner).await.expect_err("a member is down");
        assert_status(&rejection, Code::Unavailable, "etcdserver: unhealthy cluster");
    }
    remove(via, down_id).await?;
    assert_eq!(list(via).await?.len(), 2);
    cluster.close()
}

/// Members on one machine can use Unix sockets as peer URLs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peers_connect_over_unix_sockets() -> Result<()> {
    let mut cluster = Cluster::prepare(Options::candidate(3)?)?;
    let dir = tempfile::tempdir()?;
    let url = |name: &str| format!("unix://{}/{name}.sock", dir.path().display());
    let initial_cluster: Vec<String> = cluster
        .members
        .iter()
        .map(|member| format!("{0}={1}", member.name, url(&member.name)))
        .collect();
    for member in &mut cluster.members {
        let peer_url = url(&member.name);
        member.add_flag(format!("--listen-peer-urls={peer_url}"));
        member.add_flag(format!("--initial-advertise-peer-urls={peer_url}"));
        member.add_flag(format!("--initial-cluster={}", initial_cluster.join(",")));
        member.start()?;
    }
    cluster.wait_healthy().await?;
    cluster.members[0].client().put("a", "1").await?;
    let leader = cluster.leader().await?;
    cluster.members[leader].kill()?;
    let other = cluster.members[(leader + 1) % 3].client();
    let response = wait::eventually("remaining members serve", START_TIMEOUT, || async {
        Ok(other.get("a").await?)
    });
    assert_eq!(response.await?.count, 1);
    cluster.start_stopped().await?;
    cluster.close()
}

/// As in etcd 3.5.33 and 3.6.12, adding a learner is safe with one of five members down.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn adds_learner_with_one_of_five_down() -> Result<()> {
    let mut cluster = Cluster::start(Options::candidate(5)?).await?;
    let leader = cluster.leader().await?;
    cluster.members[(leader + 1) % 5].kill()?;
    let added = add(&cluster.members[leader], "http://127.0.0.1:1".to_owned(), true).await?;
    assert!(added.is_learner);
    cluster.close()
}

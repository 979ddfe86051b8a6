//! Cluster tests with in-process members, an in-memory network and real logs on disk.

#![allow(clippy::unwrap_used, missing_docs)]

#[expect(unreachable_pub, reason = "shared by several test binaries")]
mod common;

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use common::{Cluster, eventually, get, put};
use tripod_raft::{
    Bootstrap, CallError, Config, LeaderState, MemberError, Peer, ProposeError, RaftNode,
    ReadError,
    testing::{TcpTransport, TestNetwork, serve_tcp},
};
use tripod_storage::engine::DiskEngine;

#[tokio::test]
async fn single_member_persists_writes_across_restarts() {
    let mut cluster = Cluster::new(1, 1).await;
    let node = cluster.node(1);
    node.wait_leader(Duration::from_secs(5)).await.unwrap();
    let first = node.propose(put("a", "1")).await.unwrap();
    let second = node.propose(put("a", "2")).await.unwrap();
    assert!(second.index > first.index);
    assert_eq!(second.applied.revision, first.applied.revision + 1);
    node.read_index().await.unwrap();
    assert_eq!(get(&node, "a"), Some("2".into()));
    let status = node.status();
    assert_eq!(status.leader, Some(1));
    assert_eq!(status.applied_index, second.index);
    cluster.restart(1).await;
    let node = cluster.node(1);
    node.read_index().await.unwrap();
    assert_eq!(get(&node, "a"), Some("2".into()));
    cluster.kill(1).await;
    cluster.start(1);
    let node = cluster.node(1);
    node.read_index().await.unwrap();
    assert_eq!(get(&node, "a"), Some("2".into()));
    cluster.shutdown().await;
}

/// Code that queries all peers right after startup must not see an empty membership.
#[tokio::test]
async fn restarted_member_knows_membership_immediately() {
    let mut cluster = Cluster::new(3, 1).await;
    cluster.node(1).propose(put("a", "1")).await.unwrap();
    for _ in 0..20 {
        cluster.kill(1).await;
        cluster.start(1);
        assert_eq!(cluster.node(1).status().members.len(), 3);
    }
    cluster.shutdown().await;
}

#[tokio::test]
async fn any_member_accepts_writes_and_cluster_survives_leader_crash() {
    let mut cluster = Cluster::new(3, 2).await;
    let leader = cluster.leader().await;
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    // The third member opens no connection for writes yet. It could use one before it sees it close,
    // and the outcome of that write would be unknown.
    for id in [leader, others[1]] {
        let node = cluster.node(id);
        let key = format!("from-{id}");
        node.propose(put(&key, "x")).await.unwrap();
        // The write is visible on the same member without a ReadIndex.
        assert_eq!(get(&node, &key), Some("x".into()));
    }
    cluster.kill(leader).await;
    // The first attempt must succeed instead of timing out on the old leader.
    cluster.node(others[0]).propose(put("after", "y")).await.unwrap();
    let other = cluster.node(others[1]);
    other.read_index().await.unwrap();
    assert_eq!(get(&other, "after"), Some("y".into()));
    cluster.start(leader);
    let restarted = cluster.node(leader);
    restarted.read_index().await.unwrap();
    assert_eq!(get(&restarted, "after"), Some("y".into()));
    cluster.shutdown().await;
}

/// Writes `count` values under numbered keys, many at a time.
async fn fill(node: &RaftNode, prefix: &str, count: u64) {
    let submitter = node.submitter();
    let driver = tokio::spawn(submitter.drive());
    let puts: Vec<_> = (0..count)
        .map(|index| submitter.propose(put(&format!("{prefix}{index}"), "filled")))
        .collect();
    for put in puts {
        put.await.unwrap();
    }
    driver.abort();
}

fn hash(node: &RaftNode) -> (u32, i64) {
    let (hash, revision, _) = node.state().read().hash_kv(0).unwrap().unwrap();
    (hash, revision)
}

/// Waits until all running members have the same state.
async fn wait_converged(cluster: &Cluster) {
    let leader = cluster.leader().await;
    cluster.node(leader).propose(put("agreed", "now")).await.unwrap();
    eventually("members converge", || {
        let mut hashes = cluster.nodes().map(|(_, node)| hash(node));
        let first = hashes.next()?;
        hashes.all(|other| other == first).then_some(())
    })
    .await;
}

#[tokio::test]
async fn follower_behind_purged_log_catches_up_by_snapshot() {
    let mut cluster = Cluster::with_config(3, 3, |config| {
        config.snapshot_count = 50;
        config.snapshot_catchup_entries = 10;
    })
    .await;
    let leader = cluster.leader().await;
    let offline = if leader == 3 { 2 } else { 3 };
    fill(&cluster.node(leader), "before-", 10).await;
    cluster.kill(offline).await;
    let node = cluster.node(leader);
    let offline_index = node.status().last_log_index;
    // One entry per put, because purging is triggered by entry count.
    for index in 0..300 {
        node.propose(put(&format!("while-away-{index}"), "x")).await.unwrap();
    }
    eventually("the log is purged", || (node.status().purged_index > offline_index).then_some(()))
        .await;
    cluster.start(offline);
    let restarted = cluster.node(offline);
    eventually("a snapshot is installed", || {
        (restarted.metrics().snapshots_received > 0).then_some(())
    })
    .await;
    restarted.read_index().await.unwrap();
    assert_eq!(get(&restarted, "while-away-299"), Some("x".into()));
    assert_eq!(get(&restarted, "before-0"), Some("filled".into()));
    // The installed snapshot survives a crash.
    drop(restarted);
    cluster.kill(offline).await;
    cluster.start(offline);
    cluster.node(offline).read_index().await.unwrap();
    assert_eq!(get(&cluster.node(offline), "while-away-299"), Some("x".into()));
    wait_converged(&cluster).await;
    cluster.shutdown().await;
}

#[tokio::test]
async fn lost_leader_is_noticed_during_a_snapshot_installation() {
    let mut cluster = Cluster::with_config(1, 3, |config| {
        (config.snapshot_count, config.snapshot_catchup_entries) = (10, 1);
    })
    .await;
    let leader = cluster.node(cluster.leader().await);
    cluster.start(2);
    leader.add_learner(2, TestNetwork::peer(2)).await.unwrap();
    wait_converged(&cluster).await;
    cluster.network.partition(&[1], &[2]);
    let cut_at = leader.status().last_log_index;
    for _ in 0..100 {
        leader.propose(put("key", "x")).await.unwrap();
    }
    eventually("the log is purged", || (leader.status().purged_index > cut_at).then_some(())).await;
    let (learner, store) = (cluster.node(2), cluster.stall_store(2));
    cluster.network.heal();
    let installs_with = |leader| {
        (learner.is_installing_snapshot() && learner.live_leader() == leader).then_some(())
    };
    eventually("the installation starts", || installs_with(Some(1))).await;
    cluster.network.partition(&[1], &[2]);
    eventually("the leader is lost", || installs_with(None)).await;
    store.resume();
    cluster.shutdown().await;
}

#[tokio::test]
async fn leader_whose_connections_keep_breaking_is_replaced() {
    let cluster = Cluster::new(3, 5).await;
    let old = cluster.leader().await;
    wait_converged(&cluster).await;
    cluster.network.break_large_messages(old);
    cluster.node(old).propose(put("large", &"x".repeat(100_000))).await.unwrap_err();
    let other = cluster.node(old % 3 + 1);
    eventually("another member leads", || other.live_leader().filter(|id| *id != old)).await;
    other.propose(put("small", "x")).await.unwrap();
    eventually("it says why", || other.status().members[&old].has_stepped_aside.then_some(()))
        .await;
    cluster.shutdown().await;
}

#[tokio::test]
async fn call_that_waits_for_a_leader_ends_when_the_member_stops() {
    let mut cluster = Cluster::new(1, 6).await;
    cluster.start(2);
    let outsider = cluster.node(2);
    let (result, ()) = tokio::join!(outsider.call_leader(1, Vec::new().into()), cluster.shutdown());
    assert_eq!(result, Err(tripod_raft::CallError::Stopped));
}

#[tokio::test]
async fn adds_promotes_and_removes_members() {
    let mut cluster = Cluster::new(1, 4).await;
    let first = cluster.node(1);
    first.wait_leader(Duration::from_secs(5)).await.unwrap();
    fill(&first, "k", 100).await;

    first.add_learner(2, TestNetwork::peer(2)).await.unwrap();
    assert_eq!(first.add_learner(2, TestNetwork::peer(9)).await, Err(MemberError::IdExists));
    assert_eq!(first.add_learner(9, TestNetwork::peer(2)).await, Err(MemberError::PeerUrlExists));
    assert_eq!(first.promote(2).await, Err(MemberError::LearnerNotReady), "not started");
    // An unreachable learner does not affect writes.
    first.propose(put("alone", "x")).await.unwrap();
    cluster.start(2);
    let second = cluster.node(2);
    eventually("the learner has caught up", || (get(&second, "alone").is_some()).then_some(()))
        .await;
    assert!(second.status().is_learner);
    assert!(first.status().members[&2].is_learner);
    // The learner forwards the request to the leader.
    retry_until_ok("promote", || second.promote(2)).await;
    assert_eq!(first.promote(2).await, Err(MemberError::NotLearner));
    eventually("the second member votes", || (!second.status().is_learner).then_some(())).await;
    first.read_index().await.unwrap();
    second.read_index().await.unwrap();

    // A voter added before it was started does not endanger the quorum of two.
    first.add_voter(3, TestNetwork::peer(3)).await.unwrap();
    first.propose(put("still", "quorate")).await.unwrap();
    cluster.start(3);
    let third = cluster.node(3);
    eventually("the third member votes", || {
        let status = third.status();
        (status.members.len() == 3 && !status.is_learner).then_some(())
    })
    .await;
    wait_converged(&cluster).await;

    first.remove(2).await.unwrap();
    assert_eq!(first.remove(2).await, Err(MemberError::NotFound));
    assert_eq!(
        first.add_learner(2, TestNetwork::peer(2)).await,
        Err(MemberError::NotFound),
        "ids are not reused"
    );
    cluster.remove(2).await;
    first.propose(put("two", "left")).await.unwrap();
    third.read_index().await.unwrap();
    assert_eq!(get(&third, "two"), Some("left".into()));

    first.update_urls(3, vec!["mem://3".into(), "mem://33".into()]).await.unwrap();
    assert_eq!(first.status().members[&3].peer.peer_urls.len(), 2);
    // The read fast path is enabled again once a single voter remains.
    first.remove(3).await.unwrap();
    cluster.remove(3).await;
    first.propose(put("one", "left")).await.unwrap();
    first.read_index().await.unwrap();
    assert_eq!(
        first.remove(1).await,
        Err(MemberError::NotEnoughStarted),
        "cannot remove the last voter"
    );
    cluster.shutdown().await;
}

/// Repeats a change until it is accepted.
async fn retry_until_ok<F: Future<Output = Result<(), MemberError>>>(
    description: &str,
    change: impl Fn() -> F,
) {
    let deadline = tokio::time::Instant::now() + Duration::from_secs(20);
    loop {
        match change().await {
            Ok(()) => return,
            Err(error) if tokio::time::Instant::now() > deadline => {
                panic!("{description}: {error}")
            }
            Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    }
}

#[tokio::test]
async fn large_write_backs_off_while_a_transfer_waits() {
    let mut cluster = Cluster::new(3, 5).await;
    let id = cluster.leader().await;
    let (leader, follower, target) = (cluster.node(id), cluster.node(id % 3 + 1), (id + 1) % 3 + 1);
    cluster.node(target).propose(put("a", "1")).await.unwrap();
    // The target still counts as responsive, but never receives the next entry.
    cluster.kill(target).await;
    leader.propose(put("a", "2")).await.unwrap();
    let started = tokio::time::Instant::now();
    let write = async {
        tokio::time::sleep(Duration::from_millis(100)).await;
        follower.propose(put("large", &"x".repeat(100_000))).await.unwrap();
    };
    let (transfer, ()) = tokio::join!(leader.transfer_leader(target), write);
    assert!(matches!(transfer, Err(MemberError::TransfereeNotReady(_))), "{transfer:?}");
    let sent = follower.metrics().forwarded;
    assert!(sent <= 1 + started.elapsed().as_secs(), "sent {sent} times");
    cluster.shutdown().await;
}

#[tokio::test]
async fn new_leader_does_not_send_what_followers_have() {
    let cluster = Cluster::new(3, 5).await;
    let id = cluster.leader().await;
    let (old, new) = (cluster.node(id), cluster.node(id % 3 + 1));
    for _ in 0..64 {
        old.propose(put("large", &"x".repeat(50_000))).await.unwrap();
    }
    let put_everywhere = async || {
        cluster.leader().await;
        for id in 1..=3 {
            cluster.node(id).propose(put("a", "1")).await.unwrap();
        }
    };
    put_everywhere().await;
    let before = new.metrics().peer_bytes_sent;
    retry_until_ok("transfer", || old.transfer_leader(id % 3 + 1)).await;
    put_everywhere().await;
    // Half of the log for each follower would be 3 MB.
    let sent = new.metrics().peer_bytes_sent - before;
    assert!(sent < 500_000, "sent {sent} bytes");
    cluster.shutdown().await;
}

#[tokio::test]
async fn leadership_transfers_only_to_ready_voter() {
    let mut cluster = Cluster::new(3, 5).await;
    let leader = cluster.leader().await;
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    let mut old = cluster.node(leader).leadership();
    let Some(LeaderState::Leader { term }) = old.next().await else {
        panic!("expected to be leader")
    };
    let mut new = cluster.node(others[1]).leadership();
    assert_eq!(new.next().await, Some(LeaderState::NotLeader));
    let load = {
        let node = cluster.node(leader);
        tokio::spawn(async move {
            for index in 0..300 {
                if let Err(error) = node.propose(put(&format!("load-{index}"), "x")).await {
                    return Err((index, error));
                }
            }
            Ok(())
        })
    };
    // Request the transfer on a follower, under write load.
    retry_until_ok("transfer", || async {
        cluster.node(others[0]).transfer_leader(others[1]).await
    })
    .await;
    assert_eq!(cluster.leader().await, others[1]);
    assert_eq!(old.next().await, Some(LeaderState::NotLeader));
    let Some(LeaderState::Leader { term: later }) = new.next().await else {
        panic!("expected to be leader")
    };
    assert!(later > term);
    load.await.unwrap().unwrap();
    let new_leader = cluster.node(others[1]);
    new_leader.propose(put("moved", "x")).await.unwrap();

    cluster.kill(others[0]).await;
    tokio::time::sleep(Duration::from_millis(1_500)).await;
    let rejected = new_leader.transfer_leader(others[0]).await;
    assert!(matches!(rejected, Err(MemberError::TransfereeNotReady(_))), "{rejected:?}");
    // The rejected transfer did not disrupt the leader.
    new_leader.propose(put("undisturbed", "x")).await.unwrap();
    assert_eq!(new_leader.leader(), Some(others[1]));
    cluster.shutdown().await;
}

#[tokio::test]
async fn partitioned_leader_serves_no_linearizable_reads() {
    let cluster = Cluster::new(3, 6).await;
    let old = cluster.leader().await;
    let others: Vec<u64> = (1..=3).filter(|id| *id != old).collect();
    let deposed = cluster.node(old);
    deposed.propose(put("x", "old")).await.unwrap();
    cluster.network.partition(&[old], &others);
    // The read starts while the member still believes that it is the leader, and must block.
    let read = tokio::spawn({
        let node = deposed.clone();
        async move {
            node.read_index().await?;
            Ok::<_, ReadError>(get(&node, "x"))
        }
    });
    let write = tokio::spawn({
        let node = deposed.clone();
        async move { node.propose(put("lost", "x")).await }
    });
    let next = cluster.node(others[0]);
    next.propose(put("x", "new")).await.unwrap();
    assert!(!read.is_finished(), "a read completed without a quorum");
    assert_eq!(get(&deposed, "x"), Some("old".into()), "a serializable read may be stale");
    cluster.network.heal();
    match read.await.unwrap() {
        Ok(value) => assert_eq!(value, Some("new".into())),
        Err(error) => assert_eq!(error, ReadError::Timeout),
    }
    // The deposed leader's write may be lost or committed later, but must not be both acknowledged
    // and lost.
    if write.await.unwrap().is_ok() {
        next.read_index().await.unwrap();
        assert_eq!(get(&next, "lost"), Some("x".into()));
    }
    wait_converged(&cluster).await;
    cluster.shutdown().await;
}

/// On a high-latency link, a heartbeat's response arrives after the next one is due.
#[tokio::test]
async fn high_latency_cluster_serves_after_idle_period() {
    let cluster = Cluster::new(3, 31).await;
    let leader = cluster.leader().await;
    cluster.network.set_delay(Duration::from_millis(75), Duration::from_millis(75));
    for pause in [0, 2, 2] {
        tokio::time::sleep(Duration::from_secs(pause)).await;
        cluster.node(leader).propose(put("a", "1")).await.unwrap();
        cluster.node(leader).read_index().await.unwrap();
        assert_eq!(cluster.node(leader).leader(), Some(leader), "after {pause} s");
    }
    cluster.shutdown().await;
}

/// Its lease lapses, so it accepts no writes. Nothing here transfers leadership, as when a member has
/// used up its handovers.
#[tokio::test]
async fn leader_whose_heartbeats_are_answered_too_late_is_replaced() {
    let cluster = Cluster::new(3, 33).await;
    let old = cluster.leader().await;
    cluster.network.set_inbound_delay(old, Duration::from_millis(360));
    let other = cluster.node(old % 3 + 1);
    eventually("another leader", || other.leader().filter(|id| *id != old)).await;
    cluster.shutdown().await;
}

/// Simulates a log on a separate disk that keeps working.
#[tokio::test]
async fn leader_with_stalled_store_steps_down() {
    let small = |config: &mut Config| {
        (config.flush_bytes, config.flush_bytes_max) = (1, 10_000);
        config.state.cache_bytes = 1 << 20;
    };
    let cluster = Cluster::with_config(3, 32, small).await;
    let leader = cluster.leader().await;
    let store = cluster.stall_store(leader);
    let other = cluster.node(leader % 3 + 1);
    let deadline = tokio::time::Instant::now() + Duration::from_secs(60);
    while other.leader().is_none_or(|current| current == leader) {
        assert!(tokio::time::Instant::now() < deadline, "the leader did not step down");
        // An in-flight write may fail when the leader changes, but must not time out.
        let outcome = other.propose(put("a", &"x".repeat(1_000))).await;
        assert_ne!(outcome.err(), Some(ProposeError::Timeout));
    }
    other.propose(put("a", "1")).await.unwrap();
    store.resume();
    other.propose(put("a", "2")).await.unwrap();
    eventually("members converge", || {
        cluster.nodes().all(|(_, node)| get(node, "a") == Some("2".into())).then_some(())
    })
    .await;
    cluster.shutdown().await;
}

/// A machine was restored from a backup of its disk.
#[tokio::test]
async fn member_with_reverted_log_catches_up_without_crashing_leader() {
    let mut cluster = Cluster::new(3, 33).await;
    let leader = cluster.leader().await;
    let other = leader % 3 + 1;
    fill(&cluster.node(leader), "a", 20).await;
    cluster.kill(other).await;
    let copy = cluster.copy_log(other);
    cluster.start(other);
    fill(&cluster.node(leader), "b", 100).await;
    let last = cluster.node(leader).status().last_log_index;
    eventually("the follower has caught up", || {
        (cluster.node(other).status().last_log_index >= last).then_some(())
    })
    .await;
    cluster.kill(other).await;
    cluster.restore_log(other, &copy);
    cluster.start(other);
    fill(&cluster.node(leader), "c", 10).await;
    wait_converged(&cluster).await;
    assert_eq!(cluster.node(leader).leader(), Some(leader));
    cluster.shutdown().await;
}

#[tokio::test]
async fn requests_to_partitioned_leader_do_not_block_later_ones() {
    let cluster = Cluster::new(3, 11).await;
    let old = cluster.leader().await;
    let others: Vec<u64> = (1..=3).filter(|id| *id != old).collect();
    let node = cluster.node(others[0]);
    node.propose(put("before", "x")).await.unwrap();
    // Wait for the leader's reply, which arrives shortly after the local apply. If it were lost,
    // the batch would keep occupying an in-flight slot.
    tokio::time::sleep(Duration::from_millis(100)).await;
    cluster.network.partition(&[old], &others);
    // These writes are routed to the old leader until the election.
    let mut writes = Vec::new();
    for index in 0..3 {
        writes.push(tokio::spawn(node.propose(put(&format!("given-{index}"), "x"))));
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let read = tokio::spawn(node.read_index());
    cluster.node(others[1]).propose(put("after", "x")).await.unwrap();
    read.await.unwrap().unwrap();
    node.propose(put("after", "y")).await.unwrap();
    // A blocked request would end with `Timeout` instead.
    let mut outcomes = Vec::new();
    for write in writes {
        outcomes.push(write.await.unwrap().map(|_| ()));
    }
    let lost = Err(ProposeError::LeaderLost);
    assert_eq!(outcomes, [lost.clone(), lost, Ok(())], "two were sent, the third was queued");
    cluster.network.heal();
    wait_converged(&cluster).await;
    assert_eq!(get(&node, "given-2"), Some("x".into()));
    cluster.shutdown().await;
}

#[tokio::test]
async fn pending_read_retries_on_new_leader_immediately() {
    const ELECTION_TIMEOUT: Duration = Duration::from_secs(3);
    let slow =
        |config: &mut Config| config.election_timeout_ms = 1_000 * ELECTION_TIMEOUT.as_secs();
    let cluster = Cluster::with_config(3, 11, slow).await;
    let old = cluster.leader().await;
    let others: Vec<u64> = (1..=3).filter(|id| *id != old).collect();
    let node = cluster.node(others[0]);
    node.read_index().await.unwrap();
    cluster.network.partition(&[old], &others);
    // Start the read just before the election, so that its timeout expires well after it.
    tokio::time::sleep(ELECTION_TIMEOUT * 2 / 3).await;
    let read = tokio::spawn(node.read_index());
    eventually("a new leader is elected", || node.leader().filter(|leader| *leader != old)).await;
    tokio::time::timeout(ELECTION_TIMEOUT * 2 / 3, read).await.unwrap().unwrap().unwrap();
    cluster.shutdown().await;
}

#[tokio::test]
async fn peer_url_update_takes_effect_immediately() {
    // The 1 s dial backoff is not configurable. It would delay every attempt, unlike machine load.
    for _ in 0..10 {
        if peer_url_update_delay().await < Duration::from_millis(700) {
            return;
        }
    }
    panic!("every update waited for the dial backoff");
}

/// Returns how long a learner takes to receive a write after its URL is corrected.
async fn peer_url_update_delay() -> Duration {
    let mut cluster = Cluster::new(1, 12).await;
    let first = cluster.node(1);
    first.wait_leader(Duration::from_secs(5)).await.unwrap();
    first.add_learner(2, TestNetwork::peer(22)).await.unwrap();
    cluster.start(2);
    // Let the dial backoff reach its maximum.
    tokio::time::sleep(Duration::from_secs(3)).await;
    let started = tokio::time::Instant::now();
    first.update_urls(2, TestNetwork::peer(2).peer_urls).await.unwrap();
    first.propose(put("moved", "x")).await.unwrap();
    let second = cluster.node(2);
    eventually("the learner applies the write", || get(&second, "moved")).await;
    let delay = started.elapsed();
    cluster.shutdown().await;
    delay
}

#[tokio::test]
async fn rejects_malformed_peer_traffic() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let cluster = Cluster::new(3, 7).await;
    let leader = cluster.leader().await;
    let node = cluster.node(leader);
    let send_raw = |bytes: Vec<u8>| {
        let node = node.clone();
        async move {
            let (mut client, stream) = tokio::io::duplex(1 << 16);
            let server = node.clone();
            node.spawn_on_consensus(move || {
                Box::pin(
                    async move { server.serve_peer(Box::new(stream), Default::default()).await },
                )
            })
            .unwrap();
            client.write_all(&bytes).await.unwrap();
            let mut response = Vec::new();
            let read = client.read_to_end(&mut response);
            tokio::time::timeout(Duration::from_secs(8), read).await.expect("closed").unwrap();
            response
        }
    };
    let handshake = |cluster_id: u64, lane: u8, to: u64| {
        let mut hello = b"TRIPODp\n".to_vec();
        hello.extend_from_slice(&1_u16.to_le_bytes());
        hello.extend_from_slice(&[lane, 0]);
        for number in [cluster_id, 2, to] {
            hello.extend_from_slice(&number.to_le_bytes());
        }
        let crc = crc32c::crc32c(&hello);
        hello.extend_from_slice(&crc.to_le_bytes());
        hello
    };
    let cases = [
        ("http", b"GET / HTTP/1.1\r\nHost: a\r\n\r\n0123456789abcdef".to_vec()),
        ("zeros", vec![0; 4096]),
        ("partial handshake", handshake(77, 1, leader)[..20].to_vec()),
        ("another cluster", handshake(78, 1, leader)),
        ("another member", handshake(77, 1, 99)),
        ("unknown lane", handshake(77, 9, leader)),
        ("a frame that is too long", [handshake(77, 0, leader), vec![0xff; 64]].concat()),
        ("a frame with a bad checksum", {
            let frame = [&10_u32.to_le_bytes()[..], &[1; 23]].concat();
            [handshake(77, 1, leader), frame].concat()
        }),
        ("an unknown message", {
            let rest = [&[200_u8][..], &7_u64.to_le_bytes()].concat();
            let crc = crc32c::crc32c(&rest);
            let frame = [&0_u32.to_le_bytes()[..], &crc.to_le_bytes(), &rest].concat();
            [handshake(77, 1, leader), frame].concat()
        }),
    ];
    let before = node.metrics().peers_rejected;
    for ((name, bytes), rejected) in cases.into_iter().zip(1..) {
        let response = send_raw(bytes).await;
        assert!(response.len() <= 24, "{name}: at most a rejection, got {} bytes", response.len());
        eventually(name, || (node.metrics().peers_rejected >= before + rejected).then_some(()))
            .await;
        node.propose(put(name, "x")).await.unwrap();
    }
    assert_eq!(node.leader(), Some(leader), "still the leader");
    wait_converged(&cluster).await;
    cluster.shutdown().await;
}

#[tokio::test]
async fn any_member_can_call_leader() {
    let cluster = Cluster::new(3, 8).await;
    cluster.leader().await;
    for (&id, node) in cluster.nodes() {
        node.on_call(7, move |request| {
            Box::pin(async move { [&request[..], &id.to_be_bytes()].concat().into() })
        });
    }
    let leader = cluster.leader().await;
    for (_, node) in cluster.nodes() {
        let response = node.call_leader(7, "hello".into()).await.unwrap();
        assert_eq!(response, [b"hello", &leader.to_be_bytes()[..]].concat());
        assert_eq!(node.call_leader(8, "x".into()).await, Err(CallError::UnknownKind(8)));
    }
    cluster.shutdown().await;
}

/// The call starts on the old leader, but only the new leader's handler responds.
#[tokio::test]
async fn leader_call_retries_after_leadership_transfer() {
    let cluster = Cluster::new(3, 11).await;
    let old = cluster.leader().await;
    for (&id, node) in cluster.nodes() {
        node.on_call(7, move |_| {
            Box::pin(async move {
                if id == old {
                    std::future::pending::<()>().await;
                }
                "known".into()
            })
        });
    }
    let node = cluster.node(old);
    let call = node.call_leader(7, "".into());
    let transfer = retry_until_ok("transfer", || node.transfer_leader(old % 3 + 1));
    let both = async { tokio::join!(call, transfer) };
    let (response, ()) = tokio::time::timeout(Duration::from_secs(30), both).await.unwrap();
    assert_eq!(response.unwrap(), "known");
    cluster.shutdown().await;
}

/// Writes share log entries, and reads share ReadIndex rounds.
#[tokio::test]
async fn concurrent_requests_are_batched() {
    const REQUESTS: usize = 400;
    let cluster = Cluster::new(3, 10).await;
    let leader = cluster.node(cluster.leader().await);
    leader.propose(put("first", "x")).await.unwrap();
    let before = (leader.status().applied_index, leader.metrics().read_rounds);
    let puts = (0..REQUESTS).map(|index| leader.propose(put(&format!("k{index}"), "x")));
    futures_util::future::try_join_all(puts).await.unwrap();
    let reads = (0..REQUESTS).map(|_| leader.read_index());
    futures_util::future::try_join_all(reads).await.unwrap();
    let entries = leader.status().applied_index - before.0;
    let rounds = leader.metrics().read_rounds - before.1;
    assert!((1..=REQUESTS as u64 / 10).contains(&entries), "{entries} entries");
    assert!((1..=REQUESTS as u64 / 10).contains(&rounds), "{rounds} rounds");
    assert_eq!(get(&leader, "k399"), Some("x".into()));
    cluster.shutdown().await;
}

#[tokio::test]
async fn handles_dropped_futures_and_rejected_requests() {
    let cluster = Cluster::new(1, 9).await;
    let node = cluster.node(1);
    node.wait_leader(Duration::from_secs(5)).await.unwrap();
    let submitter = node.submitter();
    let driver = tokio::spawn(submitter.drive());
    for index in 0..1_000 {
        let future = submitter.propose(put(&format!("dropped-{index}"), "x"));
        if index % 3 == 0 {
            drop(future);
        } else {
            drop(tokio::spawn(future));
        }
        drop(submitter.read_index());
    }
    let huge = "x".repeat(2 << 20);
    assert_eq!(submitter.propose(put("huge", &huge)).await, Err(ProposeError::TooLarge));
    submitter.propose(put("last", "x")).await.unwrap();
    assert_eq!(get(&node, "dropped-0"), Some("x".into()), "a dropped proposal is still applied");
    assert_eq!(get(&node, "huge"), None);
    let waiting = submitter.propose(put("at-the-end", "x"));
    cluster.shutdown().await;
    assert!(matches!(waiting.await, Ok(_) | Err(ProposeError::Stopped)));
    driver.await.unwrap();
    assert_eq!(submitter.propose(put("after", "x")).await, Err(ProposeError::Stopped));
    assert_eq!(node.read_index().await, Err(ReadError::Stopped));
}

#[tokio::test]
async fn tcp_cluster_survives_leader_crash_and_restart() {
    let dir = tempfile::tempdir().unwrap();
    let listen = || std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let addresses: Vec<_> = (0..3).map(|_| listen().local_addr().unwrap()).collect();
    let peers: BTreeMap<u64, Peer> = (1..=3)
        .zip(&addresses)
        .map(|(id, address)| (id, Peer::from_url(format!("tcp://{address}"))))
        .collect();
    let start = |id: u64, bootstrap: Bootstrap| {
        let dir = dir.path().join(id.to_string());
        let engine = DiskEngine::open(&dir.join("db")).unwrap();
        let mut config = Config::new(id, 5, dir);
        config.wal_segment_bytes = 1 << 20;
        let hook = Arc::new(|reason: &tripod_raft::Failure| eprintln!("fatal: {reason}"));
        let node =
            RaftNode::start(config, bootstrap, Arc::new(engine), Arc::new(TcpTransport), hook)
                .unwrap();
        let address = addresses[usize::try_from(id - 1).unwrap()];
        let listener = std::net::TcpListener::bind(address).unwrap();
        serve_tcp(&node, listener).unwrap();
        node
    };
    let mut nodes: BTreeMap<u64, RaftNode> =
        (1..=3).map(|id| (id, start(id, Bootstrap::New { members: peers.clone() }))).collect();
    let leader = nodes[&1].wait_leader(Duration::from_secs(10)).await.unwrap();
    for (id, node) in &nodes {
        node.propose(put(&format!("from-{id}"), "x")).await.unwrap();
    }
    nodes.remove(&leader).unwrap().kill().await;
    let survivor = nodes.values().next().unwrap().clone();
    // An earlier write could use the connection to the old leader before the survivor sees it
    // close, and its outcome would be unknown.
    eventually("a new leader", || survivor.leader().filter(|new| *new != leader)).await;
    survivor.propose(put("after", "x")).await.unwrap();
    drop(survivor);
    for node in std::mem::take(&mut nodes).into_values() {
        node.shutdown().await;
    }
    // Restart all members from disk, including the killed one.
    nodes = (1..=3).map(|id| (id, start(id, Bootstrap::Existing))).collect();
    for node in nodes.values() {
        node.wait_leader(Duration::from_secs(10)).await.unwrap();
        node.read_index().await.unwrap();
        for key in ["from-1", "from-2", "from-3", "after"] {
            assert_eq!(get(node, key), Some("x".into()), "{key}");
        }
    }
    for node in nodes.into_values() {
        node.shutdown().await;
        assert!(!node.has_failed());
    }
}

/// Promotion of the remote site is refused for as long as such a leader reports itself.
#[tokio::test]
async fn leader_isolated_before_its_first_heartbeat_reports_no_leader() {
    let cluster = Cluster::new(3, 3).await;
    let first = cluster.leader().await;
    let others: Vec<_> = (1..=3).filter(|id| *id != first).collect();
    // The delay leaves time to isolate the successor before any follower responds to it.
    cluster.network.set_delay(Duration::from_millis(100), Duration::from_millis(101));
    cluster.network.partition(&[first], &others);
    let is_leader = |id: &u64| cluster.node(*id).is_leader();
    let successor = eventually("a new leader", || others.iter().copied().find(is_leader)).await;
    cluster.network.partition(&others[..1], &others[1..]);

    let node = cluster.node(successor);
    eventually("no live leader", || node.live_leader().is_none().then_some(())).await;
    cluster.shutdown().await;
}

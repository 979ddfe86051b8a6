//! Replication and snapshots over links that are long or that break.

#![allow(clippy::unwrap_used, missing_docs)]

#[expect(unreachable_pub, reason = "shared by several test binaries")]
mod common;

use std::time::Duration;

use bytes::Bytes;
use common::{Cluster, eventually, get, put};
use futures_util::future::join_all;
use tripod_raft::{Peer, RaftNode, testing::TestNetwork};
use tripod_storage::command::{Command, Compact, DeleteRange, Put};

const VALUE_BYTES: u64 = 64 << 10;
const STORE_BYTES: u64 = 24 << 20;

fn noise(mut state: u64) -> Bytes {
    let next = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        state.to_be_bytes()[0]
    };
    std::iter::repeat_with(next).take(usize::try_from(VALUE_BYTES).unwrap()).collect()
}

/// Starts one voter, and fills it until the size of its log alone has made it purge.
async fn filled(value: impl Fn(u64) -> Bytes) -> (Cluster, RaftNode) {
    let cluster = Cluster::new(1, 1).await;
    let leader = cluster.node(cluster.leader().await);
    for number in 0..STORE_BYTES / VALUE_BYTES {
        leader.propose(Command::Put(Put::new(format!("k{number}"), value(number)))).await.unwrap();
    }
    let is_short = || Some(leader.status()).filter(|it| it.last_log_index - it.purged_index < 64);
    eventually("the log is purged", is_short).await;
    (cluster, leader)
}

async fn wait_equal(leader: &RaftNode, member: &RaftNode) {
    let hash = |node: &RaftNode| node.state().read().hash_kv(0).unwrap().unwrap();
    let revision = |node: &RaftNode| node.state().read().revision();
    eventually("it catches up", || (revision(leader) == revision(member)).then_some(())).await;
    assert_eq!(hash(leader), hash(member));
}

#[tokio::test]
async fn snapshot_resumes_after_a_restart_and_a_compaction() {
    let (mut cluster, leader) = filled(noise).await;
    cluster.network.set_inbound_delay(2, Duration::from_millis(3));
    leader.add_learner(2, TestNetwork::peer(2)).await.unwrap();
    cluster.start(2);
    eventually("half is sent", || (leader.sent_bytes() > STORE_BYTES / 2).then_some(())).await;
    cluster.network.partition(&[1], &[2]);
    assert_eq!(cluster.node(2).metrics().snapshots_received, 0);
    cluster.kill(2).await;
    cluster.network.heal();

    // The member has this key, and must learn of its deletion although that is compacted.
    let delete = DeleteRange { key: "k0".into(), ..DeleteRange::default() };
    leader.propose(Command::DeleteRange(delete)).await.unwrap();
    leader.propose(put("later", "x")).await.unwrap();
    let revision = leader.state().read().revision();
    leader.propose(Command::Compact(Compact { revision })).await.unwrap();
    leader.wait_compacted().await;
    cluster.start(2);
    wait_equal(&leader, &cluster.node(2)).await;
    assert_eq!(get(&cluster.node(2), "k0"), None);
    assert!(leader.sent_bytes() < STORE_BYTES * 5 / 4, "{} bytes", leader.sent_bytes());
    cluster.shutdown().await;
}

/// Adds three members in two centers of another site under writes, and returns what the leader sends.
async fn bytes_for_a_site(value: impl Fn(u64) -> Bytes) -> u64 {
    let (mut cluster, leader) = filled(value).await;
    for (id, center) in [(2, "a"), (3, "a"), (4, "b")] {
        let peer = Peer { center: center.into(), site: "far".into(), ..TestNetwork::peer(id) };
        leader.add_learner(id, peer).await.unwrap();
    }
    (2..=4).for_each(|id| cluster.start(id));
    while (2..=4).any(|id| get(&cluster.node(id), "live").is_none()) {
        leader.propose(put("live", "x")).await.unwrap();
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    for id in 2..=4 {
        wait_equal(&leader, &cluster.node(id)).await;
    }
    let bytes = leader.sent_bytes();
    cluster.shutdown().await;
    bytes
}

#[tokio::test]
async fn another_site_receives_one_compressed_copy() {
    let bytes = bytes_for_a_site(noise).await;
    assert!((STORE_BYTES..STORE_BYTES * 5 / 4).contains(&bytes), "{bytes} bytes");
    let bytes = bytes_for_a_site(|number| noise(number)[..1024].repeat(64).into()).await;
    assert!(bytes < STORE_BYTES / 8, "{bytes} bytes");
}

#[tokio::test]
async fn rounds_overlap_for_a_distant_quorum_and_stay_within_the_quota() {
    const QUOTA_BYTES: u64 = 2 << 20;
    let cluster =
        Cluster::with_config(3, 1, |it| it.state.quota_bytes = QUOTA_BYTES.cast_signed()).await;
    cluster.network.set_delay(Duration::from_millis(10), Duration::from_millis(10));
    let leader = cluster.node(cluster.leader().await);
    let mut overlap = 0;
    let has_overlapped = async {
        while overlap < 4 {
            let status = leader.status();
            overlap = status.last_log_index - status.committed_index.min(status.last_log_index);
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    // Each client writes until it is rejected. Without their pauses, all would end up in one round.
    let clients = |value: String| {
        let leader = &leader;
        join_all((0..16).map(move |client| {
            let value = value.clone();
            async move {
                while leader
                    .propose(put("k", &value))
                    .await
                    .is_ok_and(|it| it.applied.outcome.is_ok())
                {
                    tokio::time::sleep(Duration::from_millis(2 * client)).await;
                }
            }
        }))
    };
    tokio::select! {
        () = has_overlapped => {}
        _ = clients(String::new()) => panic!("the rounds never overlapped"),
    }
    leader.raise_cluster_version().await.unwrap();
    clients("x".repeat(8 << 10)).await;
    let used = leader.state().read().size_in_use_bytes();
    assert!((QUOTA_BYTES - (32 << 10)..QUOTA_BYTES).contains(&used), "{used} bytes");
    cluster.shutdown().await;
}

//! Membership tests: joining, removal, demotion and forcing a new cluster.

#![allow(clippy::unwrap_used, missing_docs)]

#[expect(unreachable_pub, reason = "shared by several test binaries")]
mod common;

use std::{collections::BTreeMap, time::Duration};

use common::{Cluster, eventually, get, put};
use tripod_raft::{
    Bootstrap, ClusterInfo, MemberError, ProposeError, RaftNode, testing::TestNetwork,
};
use tripod_storage::command::Command;

/// Seeds of the random membership changes.
const SEEDS: [u64; 3] = [1, 2, 3];
/// Number of changes per seed.
const STEPS: usize = 40;
/// Number of member IDs. Member 1 is the leader; the others are added and removed.
const IDS: u64 = 5;

fn url(id: u64, generation: u64) -> Vec<String> {
    // The first URL is the real address. The second only makes each generation distinct.
    vec![format!("mem://{id}"), format!("mem://x{id}-{generation}")]
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Role {
    Voter,
    Learner,
}

/// The expected role and URLs of each member.
type Model = BTreeMap<u64, (Role, Vec<String>)>;

fn members(node: &RaftNode) -> Model {
    let role = |learner: bool| if learner { Role::Learner } else { Role::Voter };
    let status = node.status();
    status.members.into_iter().map(|(id, m)| (id, (role(m.is_learner), m.peer.peer_urls))).collect()
}

struct Random(u64);

impl Random {
    fn below(&mut self, limit: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        (self.0 >> 11) % limit
    }
}

/// A URL update never changes a member's role (etcd 3.6.12), a removed ID is never reused, and a
/// rejected change has no effect.
#[tokio::test]
async fn membership_matches_model_after_every_change() {
    for seed in SEEDS {
        let mut random = Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let mut cluster = Cluster::new(1, seed).await;
        cluster.leader().await;
        let leader = cluster.node(1);
        let mut model = members(&leader);
        let mut removed: Vec<u64> = Vec::new();
        for step in 0..STEPS {
            let id = 2 + random.below(IDS - 1);
            let generation = random.below(1_000_000);
            let context = format!("seed {seed}, step {step}, member {id}");
            let existing = model.get(&id).cloned();
            match random.below(5) {
                0 | 1 => {
                    let peer = tripod_raft::Peer {
                        peer_urls: url(id, generation),
                        ..tripod_raft::Peer::default()
                    };
                    let added = leader.add_learner(id, peer).await;
                    if removed.contains(&id) {
                        assert_eq!(added, Err(MemberError::NotFound), "{context}");
                    } else if existing.is_some() {
                        assert_eq!(added, Err(MemberError::IdExists), "{context}");
                    } else {
                        assert_eq!(added, Ok(()), "{context}");
                        model.insert(id, (Role::Learner, url(id, generation)));
                        cluster.start_as(id, Bootstrap::Join);
                    }
                }
                2 => {
                    let promoted = match existing {
                        Some((Role::Learner, _)) => {
                            let node = leader.clone();
                            promote_when_ready(&node, id).await;
                            model.get_mut(&id).unwrap().0 = Role::Voter;
                            continue;
                        }
                        Some((Role::Voter, _)) => {
                            (leader.promote(id).await, MemberError::NotLearner)
                        }
                        None => (leader.promote(id).await, MemberError::NotFound),
                    };
                    assert_eq!(promoted.0, Err(promoted.1), "{context}");
                }
                3 => {
                    let updated = leader.update_urls(id, url(id, generation)).await;
                    match model.get_mut(&id) {
                        Some((_, urls)) => {
                            assert_eq!(updated, Ok(()), "{context}");
                            *urls = url(id, generation);
                        }
                        None => assert_eq!(updated, Err(MemberError::NotFound), "{context}"),
                    }
                }
                _ => {
                    let result = leader.remove(id).await;
                    if existing.is_some() {
                        assert_eq!(result, Ok(()), "{context}");
                        model.remove(&id);
                        removed.push(id);
                        cluster.remove(id).await;
                    } else {
                        assert_eq!(result, Err(MemberError::NotFound), "{context}");
                    }
                }
            }
            assert_eq!(members(&leader), model, "{context}");
        }
        cluster.shutdown().await;
    }
}

async fn promote_when_ready(leader: &RaftNode, id: u64) {
    let deadline = tokio::time::Instant::now() + Duration::from_secs(20);
    loop {
        match leader.promote(id).await {
            Ok(()) => return,
            Err(MemberError::LearnerNotReady) if tokio::time::Instant::now() < deadline => {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            other => panic!("member {id} is not promoted: {other:?}"),
        }
    }
}

#[tokio::test]
async fn non_member_can_fetch_cluster_info() {
    let cluster = Cluster::new(3, 7).await;
    let leader = cluster.leader().await;
    let peer = TestNetwork::peer(9);
    cluster.node(leader).add_learner(9, peer.clone()).await.unwrap();
    let transport = cluster.network.transport(100);
    let info = ClusterInfo::fetch(&*transport, &TestNetwork::peer(leader).peer_urls).await.unwrap();
    assert_eq!(info.cluster_id, 77);
    assert_eq!(info.members.keys().copied().collect::<Vec<_>>(), [1, 2, 3, 9]);
    assert_eq!(info.members[&9].peer_urls, peer.peer_urls);
    assert!(info.members[&9].is_learner && !info.members[&1].is_learner);
    assert!(ClusterInfo::fetch(&*transport, &TestNetwork::peer(50).peer_urls).await.is_err());
    cluster.node(leader).remove(9).await.unwrap();
    let info = ClusterInfo::fetch(&*transport, &TestNetwork::peer(leader).peer_urls).await.unwrap();
    assert!(info.removed.contains(&9));
    cluster.shutdown().await;
}

#[tokio::test]
async fn new_member_is_listed_once_its_addition_is_committed() {
    let cluster = Cluster::new(3, 7).await;
    let leader = cluster.leader().await;
    let others: Vec<_> = (1..=3).filter(|id| *id != leader).collect();
    let (node, follower) = (cluster.node(leader), cluster.node(others[0]));
    follower.add_learner(8, TestNetwork::peer(8)).await.unwrap();
    assert!(members(&follower).contains_key(&8));

    cluster.network.partition(&[leader], &others);
    let index = node.status().last_log_index;
    assert!(node.add_learner(9, TestNetwork::peer(9)).await.is_err());
    assert!(node.status().last_log_index > index, "the leader has logged the addition");
    let urls = TestNetwork::peer(leader).peer_urls;
    let info = ClusterInfo::fetch(&*cluster.network.transport(100), &urls).await.unwrap();
    assert_eq!(info.members.into_keys().collect::<Vec<_>>(), [1, 2, 3, 8]);
    assert_eq!(members(&node).into_keys().collect::<Vec<_>>(), [1, 2, 3, 8]);
    cluster.shutdown().await;
}

#[tokio::test]
async fn force_new_cluster_keeps_all_data() {
    let mut cluster = Cluster::new(3, 8).await;
    let leader = cluster.leader().await;
    for index in 0..20 {
        cluster.node(leader).propose(put(&format!("k{index}"), "v")).await.unwrap();
    }
    for id in 1..=3 {
        cluster.kill(id).await;
    }
    cluster.start_as(leader, Bootstrap::ForceNewCluster);
    let survivor = cluster.node(leader);
    survivor.read_index().await.unwrap();
    for index in 0..20 {
        assert_eq!(get(&survivor, &format!("k{index}")), Some("v".into()), "k{index}");
    }
    assert_eq!(members(&survivor).keys().copied().collect::<Vec<_>>(), [leader]);
    survivor.propose(put("after", "1")).await.unwrap();
    // Removed members cannot rejoin, and forcing again changes nothing.
    let other = if leader == 1 { 2 } else { 1 };
    let readded = survivor.add_learner(other, TestNetwork::peer(other)).await;
    assert_eq!(readded, Err(MemberError::NotFound));
    let term = survivor.term();
    cluster.kill(leader).await;
    cluster.start_as(leader, Bootstrap::ForceNewCluster);
    let survivor = cluster.node(leader);
    survivor.read_index().await.unwrap();
    assert_eq!(get(&survivor, "after"), Some("1".into()));
    assert!(survivor.term() > term);
    cluster.shutdown().await;
}

#[tokio::test]
async fn running_member_stops_when_removed() {
    let mut cluster = Cluster::new(3, 9).await;
    let leader = cluster.leader().await;
    let others: Vec<u64> = (1..=3).filter(|id| *id != leader).collect();
    // The member either applies its own removal or is rejected by its peers.
    cluster.node(leader).remove(others[0]).await.unwrap();
    let running = cluster.node(others[0]);
    eventually("the running member stops", || running.has_failed().then_some(())).await;
    cluster.remove(others[0]).await;
    cluster.shutdown().await;
}

#[tokio::test]
async fn member_removed_while_down_stops_on_restart() {
    let mut cluster = Cluster::new(3, 10).await;
    let leader = cluster.leader().await;
    let offline = if leader == 3 { 2 } else { 3 };
    cluster.kill(offline).await;
    cluster.node(leader).remove(offline).await.unwrap();
    cluster.start_as(offline, Bootstrap::Existing);
    let started = cluster.node(offline);
    eventually("the removed member stops", || started.has_failed().then_some(())).await;
    cluster.remove(offline).await;
    cluster.node(leader).propose(put("undisturbed", "1")).await.unwrap();
    cluster.shutdown().await;
}

/// After two of five voters are demoted, the cluster survives a third failure.
#[tokio::test]
async fn demoted_voters_remain_learners() {
    let mut cluster = Cluster::new(5, 11).await;
    let leader = cluster.leader().await;
    let others: Vec<u64> = (1..=5).filter(|id| *id != leader).collect();
    let node = cluster.node(leader);
    for id in &others[..2] {
        cluster.kill(*id).await;
    }
    node.propose(put("before", "1")).await.unwrap();
    let result = node.demote_voters([leader].into()).await;
    assert_eq!(result, Err(MemberError::NotFound), "the leader cannot be demoted");
    node.demote_voters(others[..2].iter().copied().collect()).await.unwrap();
    let voters =
        |node: &RaftNode| members(node).values().filter(|(role, _)| *role == Role::Voter).count();
    assert_eq!((members(&node).len(), voters(&node)), (5, 3), "demoted voters remain as learners");
    cluster.kill(others[2]).await;
    node.propose(put("during", "2")).await.unwrap();
    for id in &others[..3] {
        cluster.start_as(*id, Bootstrap::Existing);
    }
    for id in &others[..2] {
        eventually("the learner catches up", || get(&cluster.node(*id), "during")).await;
        assert!(!node.status().members[id].peer.promote, "it would be promoted automatically");
    }
    assert_eq!(voters(&node), 3);
    // An interrupted demotion leaves a learner like this one.
    node.add_voter(6, TestNetwork::peer(6)).await.unwrap();
    node.demote_voters([6].into()).await.unwrap();
    assert!(!node.status().members[&6].peer.promote, "it would be promoted automatically");
    cluster.shutdown().await;
}

/// The leader fails in the joint configuration. Its successor must keep the demoted voters as
/// learners.
#[tokio::test]
async fn demotion_survives_leader_failure() {
    let mut cluster = Cluster::new(5, 12).await;
    let leader = cluster.leader().await;
    let others: Vec<u64> = (1..=5).filter(|id| *id != leader).collect();
    // Quorum is lost, but one follower receives the joint configuration.
    for id in &others[..3] {
        cluster.kill(*id).await;
    }
    let successor = cluster.node(others[3]);
    let before = successor.status().last_log_index;
    let node = cluster.node(leader);
    let lost = others[..2].iter().copied().collect();
    let demotion = tokio::spawn(async move { node.demote_voters(lost).await });
    eventually("the joint configuration", || {
        (successor.status().last_log_index > before).then_some(())
    })
    .await;
    cluster.kill(leader).await;
    assert_ne!(demotion.await.unwrap(), Ok(()), "demotion must not complete");
    for id in [leader, others[2]] {
        cluster.start_as(id, Bootstrap::Existing);
    }
    let is_voter = |role: &Role| *role == Role::Voter;
    eventually("three voters", || {
        let members = members(&successor);
        let voters = members.values().filter(|(role, _)| is_voter(role)).count();
        (voters == 3).then(|| assert_eq!(members.len(), 5, "demoted voters remain members"))
    })
    .await;
    for id in &others[..2] {
        cluster.start_as(*id, Bootstrap::Existing);
    }
    eventually("all members are voters again", || {
        members(&successor).values().all(|(role, _)| is_voter(role)).then_some(())
    })
    .await;
    cluster.shutdown().await;
}

/// Member 4 is a learner with an older build. Member 5 joins after the log has been purged.
#[tokio::test]
async fn new_commands_wait_until_every_member_supports_them() {
    let mut cluster = Cluster::with_config(3, 13, |config| {
        (config.snapshot_count, config.snapshot_catchup_entries) = (5, 1);
        if config.node_id == 4 {
            config.format_version_max = 1;
        }
    })
    .await;
    let leader = cluster.node(cluster.leader().await);
    cluster.start(4);
    leader.add_learner(4, TestNetwork::peer(4)).await.unwrap();
    leader.propose(put("key", "1")).await.unwrap();
    eventually("the learner catches up", || get(&cluster.node(4), "key")).await;
    let command = Command::CompleteFailback { epoch: 1 };
    for (_, node) in cluster.nodes() {
        node.raise_cluster_version().await.unwrap();
        let error = node.propose(command.clone()).await.unwrap_err();
        assert_eq!(error, ProposeError::ClusterVersion { required: 2, current: 1 });
    }

    leader.remove(4).await.unwrap();
    cluster.kill(4).await;
    let raised = async {
        while leader.cluster_version() < 2 {
            cluster.node(cluster.leader().await).raise_cluster_version().await.unwrap();
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), raised).await.unwrap();
    leader.propose(command.clone()).await.unwrap();

    // The log is purged only up to the state that is durable.
    for _ in 0..30 {
        for _ in 0..10 {
            leader.propose(put("key", "2")).await.unwrap();
        }
        leader.flush().await;
    }
    cluster.start(5);
    leader.add_learner(5, TestNetwork::peer(5)).await.unwrap();
    let joined = cluster.node(5);
    let has_version = || (joined.cluster_version() == leader.cluster_version()).then_some(());
    eventually("the new member has the version", has_version).await;
    eventually("a snapshot", || (joined.metrics().snapshots_received > 0).then_some(())).await;
    cluster.shutdown().await;
}

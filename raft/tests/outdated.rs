//! Members whose data or membership is outdated.

#![allow(clippy::unwrap_used, missing_docs)]

#[expect(unreachable_pub, reason = "shared by several test binaries")]
mod common;

use common::{Cluster, eventually, get, put};
use tripod_raft::{Bootstrap, Config, Error, Failure, NodeId, RaftNode, testing::TestNetwork};

const PURGED: u64 = 60;

async fn write(cluster: &Cluster, through: NodeId, prefix: &str, count: u64) {
    for number in 0..count {
        let command = put(&format!("{prefix}{number}"), "x");
        // An election may be under way, and repeating a put is harmless.
        let mut attempts = 0..;
        while let Err(error) = cluster.node(through).propose(command.clone()).await {
            assert!(attempts.next() < Some(5), "{error}");
        }
    }
}

fn has(cluster: &Cluster, id: NodeId, key: &str) -> Option<()> {
    get(&cluster.node(id), key).map(drop)
}

/// Two histories. Only the members with the second one are running.
struct Fork {
    cluster: Cluster,
    /// The configuration of the member with the first history.
    survivor: Config,
    reverted: NodeId,
    absent: NodeId,
}

/// Two of three members acknowledge `lost` writes. One of them is then restored from an older copy
/// and elects a leader with the third, which accepts `kept` writes. With `reuses_term`, both
/// histories are likely to be written in the same term. With [`PURGED`] writes or more, the new leader
/// has purged the entries at which they differ.
async fn fork(lost: u64, kept: u64, reuses_term: bool, survivor_leads: bool) -> Fork {
    let mut cluster = Cluster::with_config(3, 1, |config| {
        (config.snapshot_count, config.snapshot_catchup_entries) = (PURGED, 1);
    })
    .await;
    let leader = cluster.leader().await;
    let (reverted, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let (survivor, absent) = if reuses_term { (other, leader) } else { (leader, other) };
    write(&cluster, leader, "common", 3).await;
    eventually("all have the prefix", || (1..=3).try_for_each(|id| has(&cluster, id, "common2")))
        .await;
    cluster.kill(reverted).await;
    let copy = cluster.copy_log(reverted);
    cluster.kill(absent).await;
    cluster.start(reverted);
    let leader = if survivor_leads { survivor } else { reverted };
    if cluster.leader().await != leader {
        transfer(&cluster.node(survivor + reverted - leader), leader).await;
    }
    write(&cluster, survivor, "lost", lost).await;
    let config = cluster.node(survivor).config().clone();
    cluster.kill(reverted).await;
    cluster.remove(survivor).await;

    cluster.restore_log(reverted, &copy);
    cluster.start(reverted);
    cluster.start(absent);
    write(&cluster, absent, "kept", kept).await;
    let is_purged =
        |id| (kept < PURGED || cluster.node(id).status().purged_index > 0).then_some(());
    eventually("the logs are purged", || is_purged(reverted).and(is_purged(absent))).await;
    Fork { cluster, survivor: config, reverted, absent }
}

async fn check_divergence(lost: u64, kept: u64, reuses_term: bool, survivor_leads: bool) {
    let Fork { mut cluster, survivor: Config { node_id: survivor, .. }, reverted, absent } =
        fork(lost, kept, reuses_term, survivor_leads).await;
    cluster.start(survivor);
    let failure = eventually("one history is given up", || {
        // If it wins an election first, the others are the ones that have diverged.
        let has_diverged = |id| matches!(cluster.failure(id), Some(Failure::Diverged(_)));
        let has_won = has_diverged(reverted) && has_diverged(absent);
        cluster.failure(survivor).map(Some).or(has_won.then_some(None))
    });
    let Some(failure) = failure.await else {
        return assert!(has(&cluster, survivor, "kept0").is_none());
    };
    let Failure::Diverged(divergence) = failure else { panic!("{failure}") };
    assert_eq!(divergence.member_id, survivor);
    assert!(cluster.node(survivor).read_index().await.is_err());
    write(&cluster, absent, "later", 1).await;

    cluster.remove(survivor).await;
    let restart = cluster.try_start_as(survivor, Bootstrap::Existing);
    assert!(matches!(restart, Err(Error::Diverged(again)) if again == divergence), "{restart:?}");
    for id in [reverted, absent] {
        assert_eq!(cluster.failure(id), None);
        cluster.remove(id).await;
    }
    cluster.start_as(survivor, Bootstrap::ForceNewCluster);
    write(&cluster, survivor, "forced", 1).await;
    assert!(has(&cluster, survivor, &format!("lost{}", lost - 1)).is_some(), "it kept its data");
    assert!(has(&cluster, survivor, "kept0").is_none(), "it took none of the other history");
    cluster.restart(survivor).await;
    cluster.shutdown().await;
}

#[tokio::test]
async fn member_stops_if_the_leader_lacks_its_committed_entries() {
    for (lost, kept) in [(20, 4), (4, 20), (5, 5), (4, PURGED)] {
        let cases = [(false, false), (false, true), (true, false), (true, true)];
        let run = |(reuses_term, leads)| check_divergence(lost, kept, reuses_term, leads);
        futures_util::future::join_all(cases.map(run)).await;
    }
}

/// The other members have been repaired themselves, so they know their history only from snapshots.
async fn check_repair(kept: u64, reuses_term: bool) {
    let Fork { mut cluster, survivor, reverted, absent } = fork(20, kept, reuses_term, false).await;
    for id in [reverted, absent] {
        write(&cluster, id, "settled", 2).await;
        let config = cluster.node(id).config().clone();
        cluster.remove(id).await;
        cluster.repair_store(&config).await.unwrap();
        cluster.start(id);
    }
    write(&cluster, absent, "repaired", 1).await;
    let repair = cluster.repair_store(&survivor).await;
    let Err(Error::Diverged(divergence)) = repair else { panic!("{kept} writes: {repair:?}") };
    assert_eq!(divergence.member_id, survivor.node_id);
    // It must remember that without the others.
    for id in [reverted, absent] {
        cluster.remove(id).await;
    }
    let again = cluster.repair_store(&survivor).await;
    assert!(matches!(again, Err(Error::Diverged(again)) if again == divergence), "{again:?}");
    cluster.start_as(survivor.node_id, Bootstrap::ForceNewCluster);
    write(&cluster, survivor.node_id, "forced", 1).await;
    assert!(has(&cluster, survivor.node_id, "lost19").is_some(), "it kept its data");
    cluster.shutdown().await;
}

#[tokio::test]
async fn store_is_not_repaired_from_another_history() {
    let cases = [(4, false), (4, true), (PURGED, false), (PURGED, true)];
    futures_util::future::join_all(cases.map(|(kept, reuses)| check_repair(kept, reuses))).await;
}

/// A forgotten vote gives one term two leaders, whose committed entries are the same so far.
async fn check_second_leader(restarts: bool) {
    let mut cluster = Cluster::new(3, 1).await;
    let first = cluster.leader().await;
    let (reverted, survivor) = (first % 3 + 1, (first + 1) % 3 + 1);
    write(&cluster, first, "common", 1).await;
    let has = |cluster: &Cluster, id, key| get(&cluster.node(id), key).map(drop);
    eventually("all have the prefix", || (1..=3).try_for_each(|id| has(&cluster, id, "common0")))
        .await;
    cluster.kill(reverted).await;
    let copy = cluster.copy_log(reverted);
    cluster.kill(first).await;
    cluster.start(reverted);
    cluster.leader().await;
    cluster.network.partition(&[survivor], &[first, reverted]);
    cluster.kill(reverted).await;
    cluster.restore_log(reverted, &copy);
    cluster.start(first);
    cluster.start(reverted);
    write(&cluster, first, "kept", 1).await;
    if restarts {
        cluster.restart(survivor).await;
    }
    cluster.network.heal();
    // There is no conflict if the same member has won both times.
    eventually("it follows, or a conflict is reported", || {
        let has_diverged = |id: &NodeId| matches!(cluster.failure(*id), Some(Failure::Diverged(_)));
        (1..=3).find(has_diverged).map(drop).or(has(&cluster, survivor, "kept0"))
    })
    .await;
    for id in 1..=3 {
        cluster.remove(id).await;
    }
}

#[tokio::test]
async fn member_does_not_ignore_a_second_leader_of_its_term() {
    futures_util::future::join_all((0..6).map(|run| check_second_leader(run < 2))).await;
}

/// The others cannot dial the old leader, so no request of theirs makes it compare the histories.
#[tokio::test]
async fn member_with_another_history_serves_no_linearizable_read() {
    let mut cluster = Cluster::new(3, 1).await;
    let survivor = cluster.leader().await;
    let (reverted, absent) = (survivor % 3 + 1, (survivor + 1) % 3 + 1);
    write(&cluster, survivor, "common", 1).await;
    let has_prefix = |id| get(&cluster.node(id), "common0").map(drop);
    eventually("all have the prefix", || (1..=3).try_for_each(has_prefix)).await;
    cluster.kill(reverted).await;
    let copy = cluster.copy_log(reverted);
    cluster.start(reverted);
    cluster.kill(absent).await;
    if cluster.leader().await != survivor {
        transfer(&cluster.node(reverted), survivor).await;
    }
    write(&cluster, survivor, "lost", 20).await;
    cluster.network.partition(&[survivor], &[reverted, absent]);
    cluster.network.detach(survivor);
    cluster.kill(reverted).await;

    cluster.restore_log(reverted, &copy);
    cluster.start(reverted);
    cluster.start(absent);
    write(&cluster, absent, "kept", 4).await;
    cluster.network.heal();
    for _ in 0..3 {
        assert!(cluster.node(survivor).read_index().await.is_err(), "it lacks acknowledged writes");
    }
    // After an unplanned election, it is the others that stop.
    for id in 1..=3 {
        cluster.remove(id).await;
    }
}

async fn transfer(leader: &RaftNode, to: NodeId) {
    let mut attempts = 0..;
    while let Err(error) = leader.transfer_leader(to).await {
        assert!(attempts.next() < Some(100), "{error}");
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
}

/// Member 4 becomes the leader while member 3 is down.
async fn elect_a_stranger(cluster: &mut Cluster) {
    cluster.network.use_certificates();
    cluster.leader().await;
    write(cluster, 3, "before", 1).await;
    cluster.kill(3).await;
    cluster.start(4);
    let leader =
        eventually("a leader", || [1, 2].into_iter().find(|id| cluster.node(*id).is_leader()));
    let leader = cluster.node(leader.await);
    write(cluster, 1, "elected", 1).await;
    leader.add_voter(4, TestNetwork::peer(4)).await.unwrap();
    cluster.node(4).wait_joined().await;
    write(cluster, 4, "joined", 1).await;
    transfer(&leader, 4).await;
    write(cluster, 4, "after", 1).await;
}

#[tokio::test]
async fn lagging_member_admits_a_leader_that_other_members_know() {
    let mut cluster = Cluster::new(3, 2).await;
    elect_a_stranger(&mut cluster).await;
    cluster.start(3);
    eventually("member 3 catches up", || get(&cluster.node(3), "after0")).await;
    assert_eq!(cluster.leader().await, 4);

    // Nobody knows member 5, although it has a certificate.
    let stranger = cluster.network.transport(5);
    let urls = TestNetwork::peer(3).peer_urls;
    assert!(tripod_raft::ClusterInfo::fetch(&*stranger, &urls).await.is_err());
    let rejected = cluster.node(3).metrics().peers_rejected;
    cluster.start_as(
        5,
        Bootstrap::New { members: [3, 5].map(|id| (id, TestNetwork::peer(id))).into() },
    );
    eventually("member 5 is rejected", || {
        (cluster.node(3).metrics().peers_rejected > rejected + 1).then_some(())
    })
    .await;
    cluster.shutdown().await;
}

#[tokio::test]
async fn lagging_member_admits_an_expected_leader_without_asking() {
    let expect = |config: &mut tripod_raft::Config| {
        config.expected_urls = (1..=5).flat_map(|id| TestNetwork::peer(id).peer_urls).collect();
    };
    let mut cluster = Cluster::with_config(3, 3, expect).await;
    elect_a_stranger(&mut cluster).await;
    cluster.network.partition(&[3], &[1, 2]);
    cluster.start(3);
    eventually("member 3 catches up", || get(&cluster.node(3), "after0")).await;

    // Member 5 is expected too, but a member that has a leader knows better.
    eventually("member 3 follows", || cluster.node(3).leader().filter(|id| *id == 4)).await;
    let (stranger, urls) = (cluster.network.transport(5), TestNetwork::peer(3).peer_urls);
    assert!(tripod_raft::ClusterInfo::fetch(&*stranger, &urls).await.is_err());
    cluster.shutdown().await;
}

#[tokio::test]
async fn joining_member_admits_only_the_listed_hosts() {
    let list = |config: &mut tripod_raft::Config| config.join_urls = TestNetwork::peer(1).peer_urls;
    let mut cluster = Cluster::with_config(1, 4, list).await;
    cluster.network.use_certificates();
    cluster.start_as(2, Bootstrap::Join);
    let urls = TestNetwork::peer(2).peer_urls;
    for (from, is_admitted) in [(1, true), (5, false)] {
        let info = tripod_raft::ClusterInfo::fetch(&*cluster.network.transport(from), &urls).await;
        assert_eq!(info.is_ok(), is_admitted, "member {from}: {info:?}");
    }
    cluster.shutdown().await;
}

//! Sessions and locks in a cluster of three members.

use futures::future::join_all;
use tokio::time::Instant;
use tripod_test_support::port::Port;

use super::*;

/// Starts three members and returns the leader last.
pub(super) async fn start_cluster(
    scheme: &str,
    configure: impl Fn(&mut Config),
) -> (Vec<Rig>, [Port; 3]) {
    let ports = [(); 3].map(|()| Port::claim().unwrap());
    let url = |index: usize| format!("{scheme}://127.0.0.1:{}", ports[index].number);
    let members = format!("m0={},m1={},m2={}", url(0), url(1), url(2));
    let start = async |index| {
        let configure = |config: &mut Config| {
            config.name = format!("m{index}");
            config.listen_peer_urls = url(index).parse().unwrap();
            config.initial_advertise_peer_urls = url(index).parse().unwrap();
            config.initial_cluster = members.parse().unwrap();
            configure(config);
        };
        Rig::start_with(configure).await
    };
    let mut rigs = within(join_all((0..3).map(start))).await;
    until(async || rigs.iter().any(is_leader)).await;
    rigs.sort_by_key(is_leader);
    (rigs, ports)
}

fn is_leader(rig: &Rig) -> bool {
    let status = rig.client.status().unwrap();
    status.leader == Some(status.member_id)
}

#[tokio::test]
async fn lock_is_held_through_the_failure_of_the_leader() {
    let (mut rigs, _ports) = start_cluster("http", |_| {}).await;
    let leader = rigs.pop().unwrap();
    let (client, ttl) = (&rigs[0].client, Duration::from_secs(10));
    let moved = client.move_leader(client.status().unwrap().member_id).await;
    assert_eq!(outcome(moved), (ErrorKind::NotLeader, Retry::Never));
    let lock = client.session(ttl).await.unwrap().lock("l").await.unwrap();
    let locked_at = Instant::now();
    let waiter = rigs[1].client.session(ttl).await.unwrap();
    let waiter = tokio::spawn(async move { waiter.lock("l").await });
    until(async || count(client, "l/").await == 2).await;

    leader.stop().await;
    // Only a renewal with the new leader can keep the lock beyond its first TTL.
    let lost = tokio::time::timeout_at(locked_at + ttl, lock.lost()).await;
    assert!(lost.is_err(), "{lost:?}");
    assert!(client.txn(Txn::new().when(lock.held())).await.unwrap().succeeded());
    assert!(!waiter.is_finished());

    let token = lock.fencing_token();
    lock.unlock().await.unwrap();
    assert!(within(waiter).await.unwrap().unwrap().fencing_token() > token);
    join_all(rigs.into_iter().map(Rig::stop)).await;
}

#[tokio::test]
async fn session_that_is_dropped_without_a_leader_is_revoked_by_the_next() {
    let (mut rigs, _ports) = start_cluster("http", |_| {}).await;
    let leader = rigs.pop().unwrap();
    let client = &rigs[0].client;
    let session = client.session(LONG_TTL).await.unwrap();
    client.put(Put::new("held", "").lease(session.lease())).await.unwrap();

    leader.stop().await;
    drop(session);
    // The first poll also happens without a leader.
    let mut observer = client.observe("e");
    assert!(poll_once(pin!(observer.next())).await.is_pending());
    until(async || client.get("held").await.is_ok_and(|value| value.is_none())).await;

    let session = client.session(LONG_TTL).await.unwrap();
    let guard = session.campaign("e", "next").await.unwrap();
    assert_eq!(within(observer.next()).await.unwrap().unwrap().key, guard.key());
    join_all(rigs.into_iter().map(Rig::stop)).await;
}

#[tokio::test]
async fn holder_without_a_quorum_gives_up_before_its_lease_can_expire() {
    let (mut rigs, _ports) = start_cluster("http", |_| {}).await;
    // The leader is the hard case, because it could renew the lease on its own.
    let holder = rigs.pop().unwrap();
    let ttl = Duration::from_secs(4);
    let session = holder.client.session(ttl).await.unwrap();
    let lock = session.lock("l").await.unwrap();
    let mut lost = pin!(lock.lost());
    assert!(poll_once(lost.as_mut()).await.is_pending());

    join_all(rigs.into_iter().map(Rig::stop)).await;
    // Timers fire in order, so this holds however late the test is scheduled.
    let lost = tokio::time::timeout(ttl, lost).await;
    assert_eq!(lost, Ok(Lost::NotRenewed));
    assert!(lock.is_lost() && session.is_lost());
    assert_eq!(outcome(session.lock("m").await).0, ErrorKind::Lost(Lost::NotRenewed));
    let stale = holder.client.range(Range::key(lock.key()).serializable()).await.unwrap();
    assert_eq!(stale.count(), 1, "the key still exists on the isolated member");
    holder.stop().await;
}

//! Handles outlive the member, and do not keep it alive.

use std::sync::Arc;

use super::*;
use crate::api::cluster::LeaderState;

#[tokio::test]
async fn detach_releases_the_member_whatever_the_application_holds() {
    let Rig { connector, client, member, _dir } = Rig::start().await;
    let state = Arc::downgrade(&member.client().node().state_handle());
    let engine = Arc::downgrade(member.client().engine());

    let site_client = client.with_durability(crate::Durability::Site);
    let session = client.session(LONG_TTL).await.unwrap();
    let lock = session.lock("lock").await.unwrap();
    let leader = session.campaign("election", "a").await.unwrap();
    let snapshot = client.snapshot().await.unwrap();
    let (mut unpolled, mut polled) =
        (client.watch(Watch::key("k")), site_client.watch(Watch::key("k")));
    assert!(poll_once(pin!(polled.next())).await.is_pending());
    let (mut lister, mut observer) = (client.list_watch("k"), client.observe("election"));
    let mut leadership = client.leadership();
    lister.next().await.unwrap().unwrap();
    observer.next().await.unwrap().unwrap();
    assert!(matches!(leadership.next().await, Some(LeaderState::Leader { .. })));
    let (mut waiter, mut lock_lost) = (pin!(session.lock("lock")), pin!(lock.lost()));
    assert!(poll_once(waiter.as_mut()).await.is_pending());
    assert!(poll_once(lock_lost.as_mut()).await.is_pending());
    let not_started = client.set("other", "v");
    let mut in_flight = loop {
        let mut write = Box::pin(client.set("other", "v"));
        if poll_once(write.as_mut()).await.is_pending() {
            break write;
        }
    };

    connector.detach(Unavailable::Fenced).await;
    member.shutdown().await;
    until(async || state.strong_count() + engine.strong_count() == 0).await;

    let fenced = ErrorKind::Unavailable(Unavailable::Fenced);
    assert_eq!(outcome(not_started.await), (fenced, Retry::Safe));
    assert_eq!(outcome(in_flight.as_mut().await), (fenced, Retry::OutcomeUnknown));
    let lost = Lost::Unavailable(Unavailable::Fenced);
    assert_eq!(outcome(waiter.await), (ErrorKind::Lost(lost), Retry::Never));
    assert_eq!([lock_lost.await, leader.lost().await, session.lost().await], [lost; 3]);
    assert!(session.is_lost() && lock.is_lost() && leader.is_lost());
    for watcher in [&mut unpolled, &mut polled] {
        let error = watcher.next().await.unwrap().unwrap_err();
        assert_eq!(error.kind(), ErrorKind::WatchInterrupted(Unavailable::Fenced));
        assert!(error.needs_relist());
        assert_eq!(watcher.next().await, None);
    }
    assert_eq!(leadership.next().await, Some(LeaderState::NotLeader));
    assert!(poll_once(pin!(lister.next())).await.is_pending());
    assert!(poll_once(pin!(observer.next())).await.is_pending());
    let (size_bytes, mut file) = (snapshot.size_bytes(), Vec::new());
    snapshot.write_to(&mut file).await.unwrap();
    assert_eq!(file.len() as u64, size_bytes);
    let (body, checksum) = file.split_at(file.len() - 32);
    assert_eq!(ring::digest::digest(&ring::digest::SHA256, body).as_ref(), checksum);
}

#[tokio::test]
async fn handles_work_again_with_the_next_member() {
    let connector = Connector::new(Unavailable::Starting);
    let client = connector.client();
    let starting = (ErrorKind::Unavailable(Unavailable::Starting), Retry::Safe);
    assert_eq!(outcome(client.get("k").await), starting);
    assert_eq!(outcome(client.watch(Watch::key("k")).next().await.unwrap()), starting);
    let (mut lister, mut observer) = (client.list_watch("k"), client.observe("election"));
    let mut leadership = client.leadership();

    // Each member has a history of its own, as after a resynchronization.
    for value in ["first", "second"] {
        let dir = tempfile::tempdir().unwrap();
        let member = start_member(dir.path(), |_| {}).await;
        member.client().set("k", value).await.unwrap();
        connector.attach(member.client()).unwrap();
        let Some(Ok(ListUpdate::Listing { kvs, .. })) = within(lister.next()).await else {
            panic!("expected a listing")
        };
        assert_eq!(kvs[0].value, value);
        let revision = client.set("k", "changed").await.unwrap();
        let update = within(lister.next()).await.unwrap().unwrap();
        assert!(matches!(update, ListUpdate::Changes(changes) if changes.revision() == revision));
        let session = client.session(LONG_TTL).await.unwrap();
        let _leader = session.campaign("election", value).await.unwrap();
        assert_eq!(within(observer.next()).await.unwrap().unwrap().value, value);
        assert!(matches!(within(leadership.next()).await, Some(LeaderState::Leader { .. })));

        connector.detach(Unavailable::Fenced).await;
        member.shutdown().await;
        assert_eq!(within(leadership.next()).await, Some(LeaderState::NotLeader));
        connector.detach(Unavailable::Resynchronizing).await;
        let resynchronizing = ErrorKind::Unavailable(Unavailable::Resynchronizing);
        assert_eq!(outcome(client.status()), (resynchronizing, Retry::Safe));
    }

    drop(connector);
    let stopped = (ErrorKind::Unavailable(Unavailable::Stopped), Retry::Never);
    assert_eq!(outcome(client.set("k", "v").await), stopped);
    assert_eq!(outcome(within(lister.next()).await.unwrap()), stopped);
    assert_eq!(outcome(within(observer.next()).await.unwrap()), stopped);
    assert_eq!((lister.next().await, observer.next().await), (None, None));
    assert_eq!(within(leadership.next()).await, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn detach_wakes_and_releases_calls_on_other_threads() {
    let Rig { connector, client, member, _dir } = Rig::start().await;
    let state = Arc::downgrade(&member.client().node().state_handle());
    let mut watcher = client.watch(Watch::key("quiet"));
    let watching = tokio::spawn(async move { watcher.next().await });
    let busy = |client: Client| async move {
        loop {
            drop(client.watch(Watch::key("k")));
            if let Err(error) = client.set("k", "v").await {
                return error.kind();
            }
        }
    };
    let tasks = [(); 4].map(|()| tokio::spawn(busy(client.clone())));
    until(async || client.status().unwrap().revision.get() > 20).await;
    connector.detach(Unavailable::Fenced).await;
    for task in tasks {
        assert_eq!(within(task).await.unwrap(), ErrorKind::Unavailable(Unavailable::Fenced));
    }
    assert!(within(watching).await.unwrap().unwrap().unwrap_err().needs_relist());
    member.shutdown().await;
    until(async || state.strong_count() == 0).await;
}

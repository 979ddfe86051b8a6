//! Sessions, locks and elections on one member.

use super::*;

#[tokio::test]
async fn two_calls_of_one_session_exclude_each_other() {
    let rig = Rig::start().await;
    let session = rig.client.session(LONG_TTL).await.unwrap();
    let first = session.lock("l").await.unwrap();
    assert!(session.try_lock("l").await.unwrap().is_none());
    assert_eq!(count(&rig.client, "l/").await, 1, "a failed attempt leaves no key");
    let waiter = session.clone();
    let second = tokio::spawn(async move { waiter.lock("l").await });
    until(async || count(&rig.client, "l/").await == 2).await;
    assert!(!second.is_finished() && !first.is_lost());
    let (token, held) = (first.fencing_token(), first.held());
    drop(first);
    let second = within(second).await.unwrap().unwrap();
    assert!(second.fencing_token() > token);
    for (held, want) in [(held, false), (second.held(), true)] {
        assert_eq!(rig.client.txn(Txn::new().when(held)).await.unwrap().succeeded(), want);
    }
    drop(second);
    assert!(session.try_lock("l").await.unwrap().is_some(), "the release precedes the next call");
    rig.stop().await;
}

#[tokio::test]
async fn excludes_clients_of_the_lock_service() {
    let rig = Rig::start().await;
    let session = rig.client.session(LONG_TTL).await.unwrap();
    let (_, key) = rig.member.client().lock(b"l", 0).await.unwrap();
    assert!(session.try_lock("l").await.unwrap().is_none());
    rig.member.client().unlock(key).await.unwrap();
    let lock = session.try_lock("l").await.unwrap().unwrap();
    let service = rig.member.client().clone();
    let waiter = tokio::spawn(async move { service.lock(b"l", 0).await });
    until(async || count(&rig.client, "l/").await == 2).await;
    assert!(!waiter.is_finished());
    lock.unlock().await.unwrap();
    within(waiter).await.unwrap().unwrap();
    rig.stop().await;
}

#[tokio::test]
async fn canceled_lock_leaves_no_key() {
    let rig = Rig::start().await;
    let session = rig.client.session(LONG_TTL).await.unwrap();
    let holder = session.lock("l").await.unwrap();
    // Cancel while the key is being written, and while waiting for the holder.
    for polls in 1..=3 {
        let mut waiter = Box::pin(session.lock("l"));
        for poll in 0..polls {
            if poll > 0 {
                until(async || count(&rig.client, "l/").await == 2).await;
            }
            assert!(poll_once(waiter.as_mut()).await.is_pending());
        }
        drop(waiter);
        rig.client.set("barrier", "").await.unwrap();
        assert_eq!(count(&rig.client, "l/").await, 1, "after {polls} polls");
    }
    assert!(!holder.is_lost());
    rig.stop().await;
}

#[tokio::test]
async fn guards_report_why_they_are_lost() {
    let rig = Rig::start().await;
    let client = &rig.client;
    let session = client.session(LONG_TTL).await.unwrap();
    let leader = session.campaign("e", "v").await.unwrap();
    let (lost, _) = tokio::join!(within(leader.lost()), client.delete(leader.key()));
    assert_eq!(lost, Lost::KeyDeleted);
    assert!(leader.is_lost() && !session.is_lost());
    assert_eq!(outcome(leader.proclaim("w").await).0, ErrorKind::Lost(Lost::KeyDeleted));

    let lock = session.lock("l").await.unwrap();
    let (lost, _) = tokio::join!(within(lock.lost()), client.lease_revoke(session.lease()));
    assert_eq!(lost, Lost::LeaseEnded);
    assert_eq!(outcome(session.lock("l").await).0, ErrorKind::Lost(Lost::LeaseEnded));

    let session = client.session(LONG_TTL).await.unwrap();
    let lock = session.lock("l").await.unwrap();
    session.close().await.unwrap();
    assert_eq!((lock.lost().await, count(client, "l/").await), (Lost::Closed, 0));
    rig.stop().await;
}

#[tokio::test]
async fn lease_lasts_as_long_as_the_session_or_a_guard() {
    let rig = Rig::start().await;
    let session = rig.client.session(LONG_TTL).await.unwrap();
    let (lease, lost) = (session.lease(), session.lost());
    let lock = session.lock("l").await.unwrap();
    drop(session);
    rig.client.set("barrier", "").await.unwrap();
    assert!(!lock.is_lost());
    assert_eq!(rig.client.lease_list().await.unwrap(), [lease]);
    drop(lock);
    assert_eq!(within(lost).await, Lost::Closed);
    until(async || rig.client.lease_list().await.unwrap().is_empty()).await;
    rig.stop().await;
}

#[tokio::test]
async fn session_outlives_its_ttl_and_notices_a_revocation() {
    let rig = Rig::start().await;
    let session = rig.client.session(Duration::from_millis(2_500)).await.unwrap();
    assert_eq!(session.ttl(), Duration::from_secs(3));
    let unrenewed = rig.client.lease_grant(session.ttl()).await.unwrap().id();
    until(async || rig.client.lease_status(unrenewed).await.unwrap().is_none()).await;
    assert!(!session.is_lost());
    rig.client.lease_revoke(session.lease()).await.unwrap();
    assert_eq!(within(session.lost()).await, Lost::LeaseEnded);
    rig.stop().await;
}

#[tokio::test]
async fn calls_of_a_fenced_session_are_not_to_be_retried() {
    let rig = Rig::start().await;
    let session = rig.client.session(LONG_TTL).await.unwrap();
    let leader = session.campaign("e", "v").await.unwrap();
    rig.connector.detach(Unavailable::Fenced).await;
    let lost = (ErrorKind::Lost(Lost::Unavailable(Unavailable::Fenced)), Retry::Never);
    assert_eq!(outcome(leader.proclaim("w").await), lost);
    assert_eq!(outcome(leader.resign().await), lost);
    assert_eq!(outcome(session.close().await), lost);
    rig.stop().await;
}

#[tokio::test]
async fn slow_renewal_is_not_abandoned_for_the_next_attempt() {
    let delay = Duration::from_millis(5);
    let attempts = std::cell::Cell::new(0);
    // Only the first attempt is answered, and only after two more have started.
    let attempt = || {
        let attempts = &attempts;
        let number = attempts.replace(attempts.get() + 1);
        async move {
            until(async || number == 0 && attempts.get() >= 3).await;
            Ok::<u32, ()>(number)
        }
    };
    let (_, answered) = within(crate::api::session::hedge(delay, LONG_TTL, attempt)).await;
    assert_eq!(answered, 0);
}

#[tokio::test]
async fn key_that_appears_after_a_canceled_lock_is_deleted() {
    let rig = Rig::start().await;
    let client = &rig.client;
    let session = client.session(LONG_TTL).await.unwrap();
    let in_flight = loop {
        let mut lock = Box::pin(session.lock("l"));
        if poll_once(lock.as_mut()).await.is_pending() {
            break lock;
        }
    };
    // Move the effect of the unanswered write behind the cleanup, as a slow link would.
    client.set("barrier", "").await.unwrap();
    let key = client.list("l/").await.unwrap().kvs()[0].key.clone();
    assert!(client.delete(&key).await.unwrap());
    drop(in_flight);
    client.set("barrier", "").await.unwrap();
    client.put(Put::new(&key, "").lease(session.lease())).await.unwrap();
    until(async || count(client, "l/").await == 0).await;
    assert!(!session.is_lost());
    rig.stop().await;
}

#[tokio::test]
async fn loss_is_reported_before_the_release_is_applied() {
    let rig = Rig::start().await;
    let session = rig.client.session(LONG_TTL).await.unwrap();
    let lock = session.lock("dropped").await.unwrap();
    let lost = lock.lost();
    drop(lock);
    assert_eq!(poll_once(pin!(lost)).await, Poll::Ready(Lost::KeyDeleted));

    let lock = session.lock("unlocked").await.unwrap();
    let lost = lock.lost();
    let mut unlock = Box::pin(lock.unlock());
    let _ = poll_once(unlock.as_mut()).await;
    assert_eq!(poll_once(pin!(lost)).await, Poll::Ready(Lost::KeyDeleted));
    rig.stop().await;
}

//! Reads, writes and watches.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures::future::try_join_all;

use super::*;
use crate::{api::cluster::LeaderState, service::watch::mailbox::MAILBOX_DELIVERIES_MAX};

#[tokio::test]
async fn ranges_select_and_order_keys() {
    let rig = Rig::start().await;
    for (key, value) in [("b", "3"), ("a/2", "2"), ("a/1", "4"), ("b", "1")] {
        rig.client.set(key, value).await.unwrap();
    }
    let all = || Range::prefix("");
    let cases: [(Range, &[&str]); 21] = [
        (Range::key(String::from("b")), &["b"]),
        (Range::prefix(b"a/"), &["a/1", "a/2"]),
        (all(), &["a/1", "a/2", "b"]),
        (Range::starting_at(Bytes::from("a/2")), &["a/2", "b"]),
        (Range::between("", "b"), &["a/1", "a/2"]),
        (Range::between("b", ""), &[]),
        (Range::between("a", "\0"), &[]),
        (Range::prefix("a/").after("a/1"), &["a/2"]),
        (Range::prefix("a/").after("z"), &[]),
        (Range::prefix("b").after("a"), &["b"]),
        (Range::key("b").after("b"), &[]),
        (all().sort(SortTarget::Key, SortOrder::Descend).limit(2), &["b", "a/2"]),
        (all().sort(SortTarget::Version, SortOrder::Descend).limit(1), &["b"]),
        (all().sort(SortTarget::CreateRevision, SortOrder::Ascend), &["b", "a/2", "a/1"]),
        (all().sort(SortTarget::ModRevision, SortOrder::Ascend), &["a/2", "a/1", "b"]),
        (all().sort(SortTarget::Value, SortOrder::Descend), &["a/1", "a/2", "b"]),
        (all().min_mod_revision(Revision::new(4)), &["a/1", "b"]),
        (all().max_mod_revision(Revision::new(3)), &["a/2"]),
        (all().min_create_revision(Revision::new(4)), &["a/1"]),
        (all().max_create_revision(Revision::new(3)), &["a/2", "b"]),
        (all().count_only(), &[]),
    ];
    for (range, want) in cases {
        let response = rig.client.range(range.clone()).await.unwrap();
        let keys: Vec<_> = response.kvs().iter().map(|kv| kv.key_str().unwrap()).collect();
        assert_eq!(keys, want, "{range:?}");
        assert_eq!(response.header().revision, Revision::new(5));
    }
    rig.stop().await;
}

#[tokio::test]
async fn put_if_checks_mod_revision() {
    let rig = Rig::start().await;
    let put_if = async |value, revision| rig.client.put_if(Put::new("k", value), revision).await;
    let Ok(CasOutcome::Written(first)) = put_if("a", None).await else {
        panic!("expected the put to succeed")
    };
    let Ok(CasOutcome::Conflict(Some(current))) = put_if("b", None).await else {
        panic!("expected a conflict")
    };
    assert_eq!((&current.value[..], current.mod_revision), (&b"a"[..], first));
    assert_eq!(put_if("c", Some(first)).await, Ok(CasOutcome::Written(first.next())));
    rig.client.delete("k").await.unwrap();
    assert_eq!(put_if("d", Some(first.next())).await, Ok(CasOutcome::Conflict(None)));
    rig.stop().await;
}

#[tokio::test]
async fn rejects_oversized_transaction() {
    let rig = Rig::start().await;
    let half = vec![0; rig.member.client().limits().max_request_bytes / 2];
    let txn = Txn::new().and_then(Put::new("a", &half));
    rig.client.txn(txn.clone()).await.unwrap();
    let result = rig.client.txn(txn.and_then(Put::new("b", &half))).await;
    assert_eq!(outcome(result), (ErrorKind::TooLarge, Retry::Never));
    rig.stop().await;
}

#[tokio::test]
async fn leadership_reports_term_and_ends_on_shutdown() {
    let rig = Rig::start().await;
    let (mut leadership, term) = (rig.client.leadership(), rig.client.status().unwrap().raft_term);
    assert_eq!(leadership.next().await, Some(LeaderState::Leader { term }));
    rig.stop().await;
    assert_eq!(leadership.next().await, Some(LeaderState::NotLeader));
    assert_eq!(leadership.next().await, None);
}

#[tokio::test]
async fn watcher_ends_after_its_error() {
    let rig = Rig::start().await;
    let old = rig.client.set("k", "1").await.unwrap();
    let compact_revision = rig.client.set("k", "2").await.unwrap();
    rig.client.compact(compact_revision).await.unwrap();
    for (watch, want) in [
        (Watch::key("k").start_revision(old), ErrorKind::Compacted { compact_revision }),
        (Watch::between("b", "a"), ErrorKind::InvalidArgument),
    ] {
        let mut watcher = rig.client.watch(watch);
        assert_eq!(outcome(within(watcher.next()).await.unwrap()), (want, Retry::Never));
        assert_eq!(watcher.next().await, None);
    }
    // The member stops without a detach, as after a disk error.
    let mut watcher = rig.client.watch(Watch::key("k"));
    let (item, ()) = tokio::join!(within(watcher.next()), rig.member.shutdown());
    assert_eq!(
        item.unwrap().unwrap_err().kind(),
        ErrorKind::WatchInterrupted(Unavailable::Stopped)
    );
}

/// A consumer's copy of the watched keys.
#[derive(Default)]
struct Mirror {
    pairs: BTreeMap<Bytes, Bytes>,
    revision: Option<Revision>,
    listings: usize,
}

impl Mirror {
    async fn apply_next(&mut self, watcher: &mut ListWatcher) {
        let before = self.revision;
        match within(watcher.next()).await.unwrap().unwrap() {
            ListUpdate::Listing { revision, kvs } => {
                self.pairs = kvs.into_iter().map(|kv| (kv.key, kv.value)).collect();
                (self.revision, self.listings) = (Some(revision), self.listings + 1);
            }
            ListUpdate::Changes(changes) => {
                self.revision = Some(changes.revision());
                for event in changes {
                    match event.kind {
                        EventKind::Put => self.pairs.insert(event.kv.key, event.kv.value),
                        EventKind::Delete => self.pairs.remove(&event.kv.key),
                    };
                }
            }
        }
        assert!(self.revision >= before, "revision decreased");
    }
}

#[tokio::test]
async fn list_watcher_relists_after_compaction() {
    let rig = Rig::start().await;
    let client = &rig.client;
    client.set("p/old", "1").await.unwrap();
    let (mut watcher, mut mirror) = (client.list_watch("p/"), Mirror::default());
    mirror.apply_next(&mut watcher).await;
    assert_eq!((mirror.pairs.len(), mirror.listings), (1, 1));
    client.delete("p/old").await.unwrap();
    // Overflow the watcher's mailbox.
    let writes = (0..2 * MAILBOX_DELIVERIES_MAX).map(|n| client.set(format!("p/{}", n % 7), "2"));
    let newest = try_join_all(writes).await.unwrap().into_iter().max().unwrap();
    client.compact(newest).await.unwrap();
    while mirror.revision < Some(newest) {
        mirror.apply_next(&mut watcher).await;
    }
    assert_eq!((mirror.pairs.len(), mirror.listings), (7, 2));
    client.set("p/0", "3").await.unwrap();
    mirror.apply_next(&mut watcher).await;
    assert_eq!((&mirror.pairs[&b"p/0"[..]][..], mirror.listings), (&b"3"[..], 2));
    rig.stop().await;
    let error = watcher.next().await.unwrap().unwrap_err();
    assert_eq!(error.kind(), ErrorKind::Unavailable(Unavailable::Stopped));
}

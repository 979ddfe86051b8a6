//! A list that stays up to date: the pairs under a prefix, then every change to them.
//!
//! Invariant: whoever replaces what he knows by each listing, and applies each event to it, has the
//! state of a revision that was, and never goes back.

use std::time::Duration;

use bytes::Bytes;
use tripod_raft::Leadership;
use tripod_storage::command::{Event, Range};

use super::{
    Client, Error,
    convenience::{Listing, prefix_range},
    watch::{WatchError, WatchRequest, WatchUpdate, Watcher, wait_stopped},
};

/// Pause before a list is asked for again that nobody could answer.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// What a [`ListWatcher`] sees next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchEvent {
    /// All pairs: at first, and again whenever the history that comes next was compacted. What is
    /// not in it is gone.
    Listing(Listing),
    /// Changes since, in order, whole revisions.
    Events(Vec<Event>),
}

/// See [`Client::follow`]. Dropping it ends it.
#[derive(Debug)]
pub struct ListWatcher {
    client: Client,
    prefix: Bytes,
    /// None: the next thing is a listing.
    watcher: Option<Watcher>,
    /// Ends with the member.
    leadership: Leadership,
}

impl Client {
    /// Follows all pairs whose key starts with `prefix`. Elections and compactions are gone through;
    /// events have the version before them.
    #[must_use]
    pub fn list_watch(&self, prefix: impl Into<Bytes>) -> ListWatcher {
        let (client, leadership) = (self.clone(), self.leadership());
        ListWatcher { client, prefix: prefix.into(), watcher: None, leadership }
    }
}

impl ListWatcher {
    /// Waits for what comes next. Cancel safe.
    ///
    /// # Errors
    /// [`Error::Stopped`] with the member, [`Error::Rejected`] for callers that may not read this.
    pub async fn next(&mut self) -> Result<WatchEvent, Error> {
        let Self { client, prefix, watcher, leadership } = self;
        tokio::select! {
            update = next(client, prefix, watcher) => update,
            () = wait_stopped(leadership) => Err(Error::Stopped),
        }
    }
}

async fn next(
    client: &Client,
    prefix: &Bytes,
    watcher: &mut Option<Watcher>,
) -> Result<WatchEvent, Error> {
    while let Some(active) = watcher {
        match active.next().await {
            Ok(WatchUpdate::Events(events)) => return Ok(WatchEvent::Events(events)),
            Ok(WatchUpdate::Progress(_)) => {}
            Err(WatchError::Compacted { .. }) => *watcher = None,
            Err(WatchError::Stopped) => return Err(Error::Stopped),
            Err(WatchError::Rejected(reason)) => {
                tracing::warn!(reason, "a follower's watch was refused");
                // The list says why, or works where the user's rights have changed meanwhile.
                *watcher = None;
                tokio::time::sleep(RETRY_BACKOFF).await;
            }
        }
    }
    let listing = loop {
        match client.list(prefix.clone()).await {
            Ok(listing) => break listing,
            Err(error) if is_transient(&error) => tokio::time::sleep(RETRY_BACKOFF).await,
            Err(error) => return Err(error),
        }
    };
    let Range { key, range_end, .. } = prefix_range(prefix.clone());
    *watcher = Some(client.watch(WatchRequest {
        key,
        range_end,
        start_revision: listing.revision + 1,
        prev_kv: true,
        ..WatchRequest::default()
    }));
    Ok(WatchEvent::Listing(listing))
}

/// The cluster will answer once it has a leader again, or less to do.
fn is_transient(error: &Error) -> bool {
    matches!(
        error,
        Error::NoLeader
            | Error::LeaderLost
            | Error::Timeout
            | Error::TooManyRequests
            | Error::Learner
    )
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use futures::future::try_join_all;
    use tripod_storage::command::EventKind;

    use super::*;
    use crate::{Tripod, client::watch::mailbox::MAILBOX_DELIVERIES_MAX};

    /// The state of who follows, as the invariant has it.
    #[derive(Default)]
    struct Mirror {
        pairs: BTreeMap<Bytes, Bytes>,
        revision: i64,
        listings: usize,
    }

    impl Mirror {
        fn apply(&mut self, update: WatchEvent) {
            let before = self.revision;
            match update {
                WatchEvent::Listing(Listing { revision, kvs }) => {
                    self.pairs = kvs.into_iter().map(|kv| (kv.key, kv.value)).collect();
                    (self.revision, self.listings) = (revision, self.listings + 1);
                }
                WatchEvent::Events(events) => {
                    for event in events {
                        self.revision = event.kv.mod_revision;
                        match event.kind {
                            EventKind::Put => self.pairs.insert(event.kv.key, event.kv.value),
                            EventKind::Delete => self.pairs.remove(&event.kv.key),
                        };
                    }
                }
            }
            assert!(self.revision >= before, "it went back");
        }
    }

    #[tokio::test]
    async fn relists_after_compaction() {
        let tripod = Tripod::builder().in_memory().start().await.unwrap();
        let client = tripod.client();
        client.set("p/old", "1").await.unwrap();
        let (mut watcher, mut mirror) = (client.list_watch("p/"), Mirror::default());
        mirror.apply(watcher.next().await.unwrap());
        assert_eq!((mirror.pairs.len(), mirror.listings), (1, 1));
        client.delete("p/old").await.unwrap();
        // More than waits for one who does not read.
        let writes =
            (0..2 * MAILBOX_DELIVERIES_MAX).map(|n| client.set(format!("p/{}", n % 7), "2"));
        let newest = try_join_all(writes).await.unwrap().into_iter().max().unwrap();
        client.compact(newest, false).await.unwrap();
        while mirror.revision < newest {
            mirror.apply(watcher.next().await.unwrap());
        }
        assert_eq!((mirror.pairs.len(), mirror.listings), (7, 2));
        client.set("p/0", "3").await.unwrap();
        mirror.apply(watcher.next().await.unwrap());
        assert_eq!((&mirror.pairs[&b"p/0"[..]][..], mirror.listings), (&b"3"[..], 2));
        tripod.shutdown().await.unwrap();
        assert_eq!(watcher.next().await, Err(Error::Stopped));
    }
}

//! List and watch: all pairs under a prefix, followed by every change to them.
//!
//! Invariant: a consumer that replaces its state with each listing and applies each event always
//! holds the state of an actual revision, and that revision never decreases.

use std::time::Duration;

use bytes::Bytes;
use tripod_raft::Leadership;
use tripod_storage::command::{Event, Range};

use super::{
    Client, Error,
    convenience::{Listing, prefix_range},
    watch::{WatchError, WatchRequest, WatchUpdate, Watcher, wait_stopped},
};

/// Backoff before retrying a failed list.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// An item yielded by a [`ListWatcher`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchEvent {
    /// The full state, which replaces any previous state. Sent first, and again if the watch falls
    /// behind a compaction.
    Listing(Listing),
    /// Subsequent changes in order. A revision is never split.
    Events(Vec<Event>),
}

/// A [`WatchEvent`] or a requested progress notification.
pub(crate) enum Update {
    Event(WatchEvent),
    /// All events up to this revision have been delivered.
    #[cfg_attr(not(feature = "kubernetes"), expect(dead_code, reason = "read by the watch cache"))]
    Progress(tripod_storage::Revision),
}

/// The stream returned by [`Client::list_watch`]. Dropping it cancels the watch.
///
/// # Examples
/// ```
/// # #[tokio::main]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
/// # let client = tripod.client();
/// use tripod::WatchEvent;
///
/// client.set("jobs/1", "pending").await?;
/// let mut jobs = client.list_watch("jobs/");
/// assert!(matches!(jobs.next().await?, WatchEvent::Listing(listing) if listing.kvs.len() == 1));
/// client.set("jobs/1", "done").await?;
/// assert!(matches!(jobs.next().await?, WatchEvent::Events(_)));
/// # tripod.shutdown().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct ListWatcher {
    client: Client,
    prefix: Bytes,
    /// `None` if the next step is to list.
    watcher: Option<Watcher>,
    /// Used to detect member shutdown.
    leadership: Leadership,
}

impl Client {
    /// Lists and then watches all keys with `prefix`, recovering from leader changes and
    /// compactions. Events include `prev_kv`.
    #[must_use]
    pub fn list_watch(&self, prefix: impl Into<Bytes>) -> ListWatcher {
        let (client, leadership) = (self.clone(), self.leadership());
        ListWatcher { client, prefix: prefix.into(), watcher: None, leadership }
    }
}

impl ListWatcher {
    /// Waits for the next listing or batch of events. Cancel safe.
    ///
    /// # Errors
    /// Returns [`Error::Stopped`] if the member stops, and [`Error::Rejected`] if the caller may
    /// not read the prefix.
    pub async fn next(&mut self) -> Result<WatchEvent, Error> {
        loop {
            if let Update::Event(event) = self.next_update().await? {
                return Ok(event);
            }
        }
    }

    /// Returns whether the list is complete. Until then, canceling `next` restarts it.
    #[cfg(feature = "kubernetes")]
    pub(crate) fn is_watching(&self) -> bool {
        self.watcher.is_some()
    }

    /// Asks for an [`Update::Progress`]. While relisting, the listing takes its place.
    #[cfg(feature = "kubernetes")]
    pub(crate) fn request_progress(&mut self) {
        if let Some(watcher) = &mut self.watcher {
            watcher.request_progress();
        }
    }

    /// Like [`ListWatcher::next`], but also returns progress notifications.
    pub(crate) async fn next_update(&mut self) -> Result<Update, Error> {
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
) -> Result<Update, Error> {
    while let Some(active) = watcher {
        match active.next().await {
            Ok(WatchUpdate::Events(events)) => {
                return Ok(Update::Event(WatchEvent::Events(events)));
            }
            Ok(WatchUpdate::Progress(revision)) => return Ok(Update::Progress(revision)),
            Err(WatchError::Compacted { .. }) => *watcher = None,
            Err(WatchError::Stopped) => return Err(Error::Stopped),
            Err(WatchError::Rejected(reason)) => {
                tracing::warn!(?reason, "watch was rejected; relisting");
                // The list either returns the actual error, or succeeds if permissions have
                // changed.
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
    Ok(Update::Event(WatchEvent::Listing(listing)))
}

/// Returns whether a retry may succeed once there is a leader or the load drops.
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

    /// A consumer's copy of the watched keys.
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
            assert!(self.revision >= before, "revision decreased");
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
        // Overflow the watcher's mailbox.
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

//! List and watch: all pairs under a prefix, followed by every change to them.
//!
//! Invariant: a consumer that replaces its state with each listing and applies each event always
//! holds the state of an actual revision, and that revision never decreases.

use std::time::Duration;

use bytes::Bytes;
use tripod_raft::Leadership;
use tripod_storage::command::{Event, Range};

use super::{
    Error, Service,
    convenience::{Listing, prefix_range},
    watch::{WatchError, WatchRequest, WatchUpdate, Watcher, wait_stopped},
};

/// Backoff before retrying a failed list.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// An item yielded by a [`ListWatcher`].
#[derive(Debug)]
pub(crate) enum Update {
    /// The full state, which replaces any previous state. Sent first, and again if the watch falls
    /// behind a compaction.
    Listing(Listing),
    /// Subsequent changes in order. A revision is never split.
    Events(Vec<Event>),
    /// On request: all events up to this revision have been delivered.
    Progress(tripod_storage::Revision),
}

/// The stream returned by [`Service::list_watch`]. Dropping it cancels the watch.
#[derive(Debug)]
pub(crate) struct ListWatcher {
    client: Service,
    prefix: Bytes,
    /// `None` if the next step is to list.
    watcher: Option<Watcher>,
    /// Used to detect member shutdown.
    leadership: Leadership,
}

impl Service {
    /// Lists and then watches all keys with `prefix`, recovering from leader changes and
    /// compactions. Events include `prev_kv`.
    #[must_use]
    pub(crate) fn list_watch(&self, prefix: impl Into<Bytes>) -> ListWatcher {
        let (client, leadership) = (self.clone(), self.leadership());
        ListWatcher { client, prefix: prefix.into(), watcher: None, leadership }
    }
}

impl ListWatcher {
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

    /// Waits for the next update. Cancel safe. Fails if the member stops, or the caller may not
    /// read the prefix.
    pub(crate) async fn next(&mut self) -> Result<Update, Error> {
        let Self { client, prefix, watcher, leadership } = self;
        tokio::select! {
            update = next(client, prefix, watcher) => update,
            () = wait_stopped(leadership) => Err(Error::Stopped),
        }
    }
}

async fn next(
    client: &Service,
    prefix: &Bytes,
    watcher: &mut Option<Watcher>,
) -> Result<Update, Error> {
    while let Some(active) = watcher {
        match active.next().await {
            Ok(WatchUpdate::Events(events)) => {
                return Ok(Update::Events(events));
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
            Err(error) if error.is_transient() => tokio::time::sleep(RETRY_BACKOFF).await,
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
    Ok(Update::Listing(listing))
}

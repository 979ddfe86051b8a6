//! Watches, as streams of changes.

use std::task::{Context, Poll, ready};

use futures::{FutureExt as _, StreamExt as _, future::BoxFuture};
use tripod_storage::{Rejected, command};

use super::{
    Client, Error, ErrorKind, KeyValue, Retry, Revision, Unavailable,
    connection::Revocable,
    error::Operation,
    request::{Keys, key_selectors},
    stream::{Boxed, public_stream, resubscribe_silently},
    types::bytes,
};
use crate::service::{
    self,
    list_watch::Update,
    watch::{WatchError, WatchRejection, WatchRequest, WatchUpdate},
};

const WATCH: Operation = Operation::Read("watch");

/// The keys and changes that [`Client::watch`] reports (etcd `WatchCreateRequest`). By default
/// those are all changes after the call.
///
/// # Examples
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
/// # let client = tripod.client();
/// use tripod::{EventKind, Watch};
///
/// let created = client.set("jobs/1", "pending").await?;
/// client.delete("jobs/1").await?;
///
/// let deletes = Watch::prefix("jobs/").start_revision(created).only(EventKind::Delete).prev_kv();
/// let response = client.watch(deletes).next().await.unwrap()?;
/// assert_eq!(response.events()[0].prev_kv.as_ref().unwrap().value, "pending");
/// # Ok(tripod.shutdown().await?) }
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct Watch(WatchRequest);

impl Watch {
    key_selectors!();

    fn select(Keys { key, range_end }: Keys) -> Self {
        Self(WatchRequest { key, range_end, ..WatchRequest::default() })
    }

    /// Starts with the changes of `revision`, which may be in the past.
    pub fn start_revision(self, revision: Revision) -> Self {
        Self(WatchRequest { start_revision: revision.get(), ..self.0 })
    }

    /// Includes the replaced or deleted version in each event.
    pub fn prev_kv(self) -> Self {
        Self(WatchRequest { prev_kv: true, ..self.0 })
    }

    /// Reports only events of this kind.
    pub fn only(mut self, kind: EventKind) -> Self {
        self.0.filters.no_put = kind != EventKind::Put;
        self.0.filters.no_delete = kind != EventKind::Delete;
        self
    }

    /// Yields a response without events after ten minutes without changes.
    pub fn progress_notify(self) -> Self {
        Self(WatchRequest { progress_notify: true, ..self.0 })
    }
}

/// A change to one key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Event {
    /// Whether the key was written or deleted.
    pub kind: EventKind,
    /// The new version. After a delete, only `key` and `mod_revision` are set.
    pub kv: KeyValue,
    /// The previous version, if [`Watch::prev_kv`] asked for it and it has not been compacted.
    pub prev_kv: Option<KeyValue>,
}

/// The kind of an [`Event`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum EventKind {
    /// The key was created or updated.
    Put,
    /// The key was deleted, or its lease ended.
    Delete,
}

/// Changes in revision order. The changes of one revision are never split between responses.
/// Iterating over it yields the events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchResponse {
    revision: Revision,
    events: Vec<Event>,
}

impl WatchResponse {
    /// Returns the revision up to which all changes have been delivered. A new watch resumes at
    /// the [next](Revision::next) one.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the events. There are none in a progress notification.
    #[must_use]
    pub fn events(&self) -> &[Event] {
        &self.events
    }

    fn from_wire(events: Vec<command::Event>) -> Self {
        let revision = Revision::new(events.last().map_or(0, |event| event.kv.mod_revision));
        let convert = |event: command::Event| Event {
            kind: match event.kind {
                command::EventKind::Put => EventKind::Put,
                command::EventKind::Delete => EventKind::Delete,
            },
            kv: KeyValue::from_wire(event.kv),
            prev_kv: event.prev_kv.map(KeyValue::from_wire),
        };
        Self { revision, events: events.into_iter().map(convert).collect() }
    }

    fn progress(revision: i64) -> Self {
        Self { revision: Revision::new(revision), events: Vec::new() }
    }
}

impl IntoIterator for WatchResponse {
    type Item = Event;
    type IntoIter = std::vec::IntoIter<Event>;

    fn into_iter(self) -> Self::IntoIter {
        self.events.into_iter()
    }
}

/// A stream of changes without gaps, from [`Client::watch`]. Dropping it cancels the watch.
///
/// It continues through leader changes, and is silent while this member is cut off from the
/// leader. It ends only after an error. If that error [needs a relist](Error::needs_relist), the
/// watch fell behind a compaction or the member stopped; [`ListWatcher`] handles both by itself.
///
/// # Examples
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
/// # let client = tripod.client();
/// use futures::{StreamExt, TryStreamExt};
/// use tripod::Watch;
///
/// let revisions = client.watch(Watch::key("color")).map_ok(|response| response.revision());
/// let written = client.set("color", "blue").await?;
/// assert_eq!(revisions.take(1).try_collect::<Vec<_>>().await?, [written]);
/// # Ok(tripod.shutdown().await?) }
/// ```
#[must_use = "dropping a watcher cancels the watch"]
pub struct Watcher(WatcherState);

enum WatcherState {
    Watching(Revocable<MemberWatcher>),
    /// Holds the error until it has been yielded.
    Ended(Option<Error>),
}

struct MemberWatcher {
    watcher: service::watch::Watcher,
    stopped: BoxFuture<'static, ()>,
}

public_stream!(Watcher, Result<WatchResponse, Error>);

impl Watcher {
    /// Asks for a response without events, which follows once the watcher has caught up with this
    /// member.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// let mut watcher = client.watch(tripod::Watch::key("quiet"));
    /// watcher.request_progress();
    /// assert!(watcher.next().await.unwrap()?.events().is_empty());
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub fn request_progress(&mut self) {
        if let WatcherState::Watching(watcher) = &self.0 {
            // The stream reports a detach.
            let _ = watcher.with(|member| member.watcher.request_progress());
        }
    }
}

impl WatcherState {
    fn poll_item(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<WatchResponse, Error>>> {
        let watcher = match self {
            Self::Watching(watcher) => watcher,
            Self::Ended(error) => return Poll::Ready(error.take().map(Err)),
        };
        let update =
            watcher.poll(context, |member, context| match member.watcher.poll_update(context) {
                Poll::Pending => {
                    member.stopped.poll_unpin(context).map(|()| Err(WatchError::Stopped))
                }
                update => update,
            });
        let item = match ready!(update) {
            Ok(Ok(WatchUpdate::Events(events))) => Ok(WatchResponse::from_wire(events)),
            Ok(Ok(WatchUpdate::Progress(revision))) => Ok(WatchResponse::progress(revision)),
            Ok(Err(error)) => Err(watch_error(&error)),
            Err(reason) => Err(interrupted(reason)),
        };
        if item.is_err() {
            *self = Self::Ended(None);
        }
        Poll::Ready(Some(item))
    }
}

fn interrupted(reason: Unavailable) -> Error {
    WATCH.error(ErrorKind::WatchInterrupted(reason), Retry::Never, &reason)
}

fn watch_error(error: &WatchError) -> Error {
    match *error {
        WatchError::Compacted { compact_revision } => {
            WATCH.failed(&Rejected::Compacted { compact_revision }.into())
        }
        WatchError::Stopped => interrupted(Unavailable::Stopped),
        WatchError::Rejected(WatchRejection::TooManyWatchers) => {
            WATCH.error(ErrorKind::Overloaded, Retry::Safe, error)
        }
        // This client has full access, so only the request can be at fault.
        WatchError::Rejected(_) => WATCH.error(ErrorKind::InvalidArgument, Retry::Never, error),
    }
}

/// An item of a [`ListWatcher`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ListUpdate {
    /// The full state, which replaces any earlier one. It comes first, and again after the watch
    /// has fallen behind a compaction or the member has restarted.
    Listing {
        /// The revision of the state.
        revision: Revision,
        /// The pairs, in key order.
        kvs: Vec<KeyValue>,
    },
    /// The next changes, each with its previous version.
    Changes(WatchResponse),
}

/// A stream that keeps a copy of a prefix up to date, from [`Client::list_watch`].
///
/// A consumer that replaces its copy with each listing and applies each change always holds the
/// state of an actual revision. The stream waits out elections, compactions and restarts of the
/// member. It ends with an error when the member has stopped for good.
///
/// # Examples
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
/// # let client = tripod.client();
/// use std::collections::BTreeMap;
/// use tripod::{EventKind, ListUpdate};
///
/// client.set("config/color", "blue").await?;
/// let mut config = BTreeMap::new();
/// let mut updates = client.list_watch("config/");
/// while let Some(update) = updates.next().await {
///     match update? {
///         ListUpdate::Listing { kvs, .. } => {
///             config = kvs.into_iter().map(|kv| (kv.key, kv.value)).collect();
///         }
///         ListUpdate::Changes(changes) => {
///             for event in changes {
///                 match event.kind {
///                     EventKind::Put => config.insert(event.kv.key, event.kv.value),
///                     EventKind::Delete => config.remove(&event.kv.key),
///                 };
///             }
///         }
///     }
///     # if config.is_empty() { break; }
///     # client.delete("config/color").await?;
/// }
/// # Ok(tripod.shutdown().await?) }
/// ```
#[must_use = "streams do nothing unless polled"]
pub struct ListWatcher(Boxed<Result<ListUpdate, Error>>);

public_stream!(ListWatcher, Result<ListUpdate, Error>);

impl ListUpdate {
    fn from_wire(update: Update) -> Self {
        match update {
            Update::Listing(service::Listing { revision, kvs }) => Self::Listing {
                revision: Revision::new(revision),
                kvs: KeyValue::all_from_wire(kvs),
            },
            Update::Events(events) => Self::Changes(WatchResponse::from_wire(events)),
            Update::Progress(revision) => Self::Changes(WatchResponse::progress(revision)),
        }
    }
}

/// # Watches
impl Client {
    /// Watches a key or range. The watch starts with this call, so it sees every later write. The
    /// stream yields any error.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// use tripod::Watch;
    ///
    /// let mut watcher = client.watch(Watch::prefix("jobs/"));
    /// client.set("jobs/1", "pending").await?;
    /// while let Some(response) = watcher.next().await {
    ///     for event in response? {
    ///         println!("{:?} {}", event.kind, event.kv.key_str()?);
    ///     }
    ///     # break;
    /// }
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub fn watch(&self, watch: Watch) -> Watcher {
        let watcher = self.connection().attachment().and_then(|attachment| {
            attachment.hold(|member| MemberWatcher {
                watcher: member.watch(watch.0),
                stopped: member.stopped().boxed(),
            })
        });
        Watcher(match watcher {
            Ok(watcher) => WatcherState::Watching(watcher),
            Err(reason) => WatcherState::Ended(Some(WATCH.unavailable(reason, false))),
        })
    }

    /// Lists the keys that start with `prefix`, and then watches them. See [`ListWatcher`] for an
    /// example.
    pub fn list_watch(&self, prefix: impl AsRef<[u8]>) -> ListWatcher {
        let prefix = bytes(prefix);
        ListWatcher(resubscribe_silently(self.connection(), WATCH, move |member| {
            let watcher = member.list_watch(prefix.clone());
            futures::stream::unfold(watcher, |mut watcher| async move {
                Some((watcher.next().await.map(ListUpdate::from_wire), watcher))
            })
            .boxed()
        }))
    }
}

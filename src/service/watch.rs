//! Watches. The [`dispatcher`] fans applied events out to each stream's [`mailbox`], a [`session`]
//! multiplexes the watchers of one stream, and a [`Watcher`] is a stream with only one.

pub mod dispatcher;
pub mod mailbox;
mod rejection;
pub mod session;
#[cfg(test)]
mod tests;

use std::{
    collections::VecDeque,
    future::poll_fn,
    sync::Arc,
    task::{Context, Poll, ready},
    time::Duration,
};

use tripod_raft::Leadership;
use tripod_storage::{Revision, command::Event};

use super::Service;
use session::{Message, Session};

pub use rejection::WatchRejection;
pub use session::WatchRequest;

/// Interval between progress notifications for idle [`Watcher`]s that request them.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(600);

/// An error that terminates a [`Watcher`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WatchError {
    /// The required history was compacted. Read the current state and watch from its revision.
    #[error(
        "required revision has been compacted; watch from revision {compact_revision} or later"
    )]
    Compacted {
        /// Oldest revision still readable.
        compact_revision: Revision,
    },
    /// The watch request was rejected.
    #[error("{}", .0.encode())]
    Rejected(WatchRejection),
    /// The member stopped.
    #[error("the member has stopped")]
    Stopped,
}

/// An item yielded by a [`Watcher`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchUpdate {
    /// Events in order. A revision is never split.
    Events(Vec<Event>),
    /// A progress notification: all events up to this revision have been delivered.
    Progress(Revision),
}

/// A watch on a key or range. Dropping it cancels the watch.
#[derive(Debug)]
pub struct Watcher {
    session: Session,
    /// Used to detect member shutdown.
    leadership: Leadership,
}

impl Watcher {
    /// Asks for a [`WatchUpdate::Progress`], which follows once all earlier events are delivered.
    pub fn request_progress(&mut self) {
        self.session.request_progress();
    }

    /// Waits for the next events or progress notification. Cancel safe.
    ///
    /// # Errors
    /// Returns a [`WatchError`] when the watch terminates. No further events follow.
    pub async fn next(&mut self) -> Result<WatchUpdate, WatchError> {
        let Self { session, leadership } = self;
        tokio::select! {
            biased;
            update = poll_fn(|context| poll_update(session, context)) => update,
            () = wait_stopped(leadership) => Err(WatchError::Stopped),
        }
    }

    /// Polls like [`Watcher::next`], but stays pending if the member stops.
    pub(crate) fn poll_update(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<WatchUpdate, WatchError>> {
        poll_update(&mut self.session, context)
    }
}

fn poll_update(
    session: &mut Session,
    context: &mut Context<'_>,
) -> Poll<Result<WatchUpdate, WatchError>> {
    loop {
        return Poll::Ready(match ready!(session.poll_next(context)) {
            Message::Created { .. } => continue,
            Message::Rejected { reason, .. } => Err(WatchError::Rejected(reason)),
            Message::Canceled { compact_revision, .. } => {
                Err(WatchError::Compacted { compact_revision })
            }
            Message::Progress { revision, .. } => Ok(WatchUpdate::Progress(revision)),
            Message::Events { events, prev_kvs, .. } => {
                let mut prev_kvs = VecDeque::from(prev_kvs);
                let events = events.iter().map(|shared| Event {
                    prev_kv: prev_kvs.pop_front().flatten(),
                    ..Event::clone(&shared.event)
                });
                Ok(WatchUpdate::Events(events.collect()))
            }
        });
    }
}

/// Waits until the member stops.
pub(super) async fn wait_stopped(leadership: &mut Leadership) {
    while leadership.next().await.is_some() {}
}

impl Service {
    /// Resolves when the member stops.
    pub(crate) fn stopped(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut leadership = self.leadership();
        async move { wait_stopped(&mut leadership).await }
    }

    /// Watches a key or range. A rejected request is reported by [`Watcher::next`].
    #[must_use]
    pub fn watch(&self, request: WatchRequest) -> Watcher {
        let mut session = self.watch_session(PROGRESS_INTERVAL);
        session.create(request);
        Watcher { session, leadership: self.leadership() }
    }

    /// Opens a stream that multiplexes many watchers.
    #[must_use]
    #[doc(hidden)]
    pub fn watch_session(&self, progress_interval: Duration) -> Session {
        let (node, dispatcher) = (self.node.clone(), Arc::clone(&self.dispatcher));
        let mut session = Session::new(node, dispatcher, progress_interval, self.caller.clone());
        session.set_policy(self.policy);
        session
    }
}

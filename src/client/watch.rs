//! Watches: the fan-out of applied events ([`dispatcher`]) into mailboxes ([`mailbox`]), one stream of
//! watchers ([`session`]), and the typed form for programs ([`Watcher`]).

pub mod dispatcher;
pub mod mailbox;
pub mod session;
#[cfg(test)]
mod tests;

use std::{collections::VecDeque, sync::Arc, time::Duration};

use tripod_raft::Leadership;
use tripod_storage::{Revision, command::Event};

use super::Client;
use session::{Message, Session};

pub use session::WatchRequest;

/// Time between progress messages while nothing happens, for [`Watcher`]s that ask for them.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(600);

/// Why a [`Watcher`] ended.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WatchError {
    /// The history it needs is gone: read the present state and watch from there.
    #[error(
        "required revision has been compacted; watch from revision {compact_revision} or later"
    )]
    Compacted {
        /// Oldest revision still readable.
        compact_revision: Revision,
    },
    /// The request was refused.
    #[error("{0}")]
    Rejected(String),
    /// The member stopped.
    #[error("the member has stopped")]
    Stopped,
}

/// What a [`Watcher`] sees next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchUpdate {
    /// Changes in order, whole revisions.
    Events(Vec<Event>),
    /// Nothing happened; everything up to this revision has been delivered.
    Progress(Revision),
}

/// A watch of one key or range. Dropping it ends it.
#[derive(Debug)]
pub struct Watcher {
    session: Session,
    /// Ends with the member.
    leadership: Leadership,
}

impl Watcher {
    /// Waits for the next changes. Cancel safe.
    ///
    /// # Errors
    /// [`WatchError`]; after it nothing more comes.
    pub async fn next(&mut self) -> Result<WatchUpdate, WatchError> {
        loop {
            let message = tokio::select! {
                biased;
                message = self.session.next() => message,
                () = wait_stopped(&mut self.leadership) => return Err(WatchError::Stopped),
            };
            match message {
                Message::Created { .. } => {}
                Message::Rejected { reason, .. } => {
                    return Err(WatchError::Rejected(reason.into()));
                }
                Message::Canceled { compact_revision, .. } => {
                    return Err(WatchError::Compacted { compact_revision });
                }
                Message::Progress { revision, .. } => return Ok(WatchUpdate::Progress(revision)),
                Message::Events { events, prev_kvs, .. } => {
                    let mut prev_kvs = VecDeque::from(prev_kvs);
                    let events = events
                        .iter()
                        .map(|shared| Event {
                            prev_kv: prev_kvs.pop_front().flatten(),
                            ..Event::clone(&shared.event)
                        })
                        .collect();
                    return Ok(WatchUpdate::Events(events));
                }
            }
        }
    }
}

/// Waits until the member stops.
pub(super) async fn wait_stopped(leadership: &mut Leadership) {
    while leadership.next().await.is_some() {}
}

impl Client {
    /// Watches a key or range from a revision on (0: from now on).
    #[must_use]
    pub fn watch(&self, request: WatchRequest) -> Watcher {
        let mut session = self.watch_session(PROGRESS_INTERVAL);
        session.create(request);
        Watcher { session, leadership: self.leadership() }
    }

    /// A stream that many watchers share.
    #[must_use]
    pub fn watch_session(&self, progress_interval: Duration) -> Session {
        let (node, dispatcher) = (self.node.clone(), Arc::clone(&self.dispatcher));
        let mut session = Session::new(node, dispatcher, progress_interval, self.caller.clone());
        session.set_protect_reserved(self.protect_reserved);
        session
    }
}

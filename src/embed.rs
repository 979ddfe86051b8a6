//! Runs a Tripod member inside an application.

mod builder;
#[cfg(feature = "centers")]
mod config_file;
mod error;
mod host;
#[cfg(feature = "kubernetes")]
pub(crate) mod registry;
#[cfg(test)]
mod tests;

use std::{net::SocketAddr, time::Duration};

use tokio::sync::{oneshot, watch};

pub use self::{
    builder::Builder,
    error::{MemberError, MemberErrorKind},
};
use crate::{api::Client, server::State};

/// An embedded member, running standalone or as part of a cluster.
///
/// It runs on its own threads, so a busy application cannot delay consensus or fencing. Stop it
/// with [`Tripod::shutdown`]. Dropping it starts a shutdown without waiting for it. Acknowledged
/// writes are on disk either way.
///
/// # Examples
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// use tripod::Tripod;
///
/// let dir = tempfile::tempdir()?;
/// let tripod = Tripod::builder().data_dir(dir.path()).start().await?;
/// tripod.client().set("color", "blue").await?;
/// tripod.shutdown().await?;
///
/// let restarted = Tripod::builder().data_dir(dir.path()).start().await?;
/// assert!(restarted.client().get("color").await?.is_some());
/// # Ok(restarted.shutdown().await?) }
/// ```
#[derive(Debug)]
pub struct Tripod {
    name: String,
    client: Client,
    #[cfg(feature = "kubernetes")]
    registry: Option<registry::Registry>,
    state: watch::Receiver<State>,
    published: watch::Receiver<host::Published>,
    /// Dropping it stops the member.
    stop: oneshot::Sender<()>,
}

impl Tripod {
    /// Returns a builder for a single member that listens on no ports.
    #[must_use]
    pub fn builder() -> Builder {
        Builder::new()
    }

    /// Returns the in-process client, which is cheap to clone. It stays valid while the member is
    /// fenced or resynchronized, and its calls fail with [`Unavailable`](crate::Unavailable) unless
    /// the member is [`State::Serving`].
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Returns the handle for Kubernetes objects, or `None` unless the orchestrator is enabled.
    #[must_use]
    #[cfg(feature = "kubernetes")]
    pub fn registry(&self) -> Option<&registry::Registry> {
        self.registry.as_ref()
    }

    /// Returns what the member is doing, or waiting for.
    #[must_use]
    pub fn state(&self) -> State {
        self.state.borrow().clone()
    }

    /// Returns a stream of the current state and each later one. A slow reader skips to the newest.
    /// The stream ends after [`State::Stopped`].
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// use futures::StreamExt;
    /// use tripod::State;
    ///
    /// let mut states = tripod.states();
    /// assert_eq!(states.next().await, Some(State::Serving));
    /// tripod.shutdown().await?;
    /// assert_eq!(states.next().await, Some(State::Stopped));
    /// # Ok(()) }
    /// ```
    pub fn states(&self) -> impl futures::Stream<Item = State> + Send + Unpin + use<> {
        let mut states = self.state.clone();
        states.mark_changed();
        Box::pin(futures::stream::unfold(states, |mut states| async move {
            states.changed().await.ok()?;
            let state = states.borrow_and_update().clone();
            Some((state, states))
        }))
    }

    /// Waits until the member serves requests, for at most `timeout`.
    ///
    /// # Errors
    /// After `timeout`, fails with [`MemberErrorKind::NotReady`] and a message that says what the
    /// member is waiting for. The member keeps trying, so the call can be repeated. Any other kind
    /// means that the member has stopped.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// use std::time::Duration;
    /// use tripod::{MemberErrorKind, Tripod};
    ///
    /// // The other two members are not running.
    /// let members = "a=http://127.0.0.1:0,b=http://127.0.0.1:1,c=http://127.0.0.1:2";
    /// let builder = Tripod::builder().in_memory().name("a");
    /// let tripod = builder.cluster("http://127.0.0.1:0".parse()?, members.parse()?).start().await?;
    ///
    /// let error = tripod.wait_ready(Duration::from_millis(50)).await.unwrap_err();
    /// assert_eq!(error.kind(), MemberErrorKind::NotReady);
    /// assert!(error.to_string().contains("needs an answer from every initial member"));
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub async fn wait_ready(&self, timeout: Duration) -> Result<(), MemberError> {
        let ready = self.wait_for(|state| *state == State::Serving);
        tokio::time::timeout(timeout, ready).await.unwrap_or_else(|_| {
            let message = format!(
                "member {} is not ready after {timeout:?}: it is {}",
                self.name,
                self.state()
            );
            Err(MemberError::new(MemberErrorKind::NotReady, message))
        })
    }

    /// Waits for a state that satisfies `is_done`, and fails if the member stops instead.
    async fn wait_for(&self, is_done: fn(&State) -> bool) -> Result<(), MemberError> {
        let mut state = self.state.clone();
        let reached = state.wait_for(|state| *state == State::Stopped || is_done(state)).await;
        if reached.is_ok_and(|state| *state != State::Stopped) {
            return Ok(());
        }
        Err(self.failed().await)
    }

    /// Returns the address of the Kubernetes API, once the member has served it.
    #[must_use]
    #[cfg(feature = "kubernetes")]
    pub fn kubernetes_addr(&self) -> Option<SocketAddr> {
        self.published.borrow().kubernetes_addr
    }

    /// Returns the addresses on which the member serves etcd clients, once it has been ready.
    #[must_use]
    pub fn client_addrs(&self) -> Vec<SocketAddr> {
        self.published.borrow().client_addrs.clone()
    }

    /// Resolves if the member stops on its own: after a disk error, its removal from the cluster,
    /// or a diverged history. Being fenced is not a failure.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let application = async {};
    /// tokio::select! {
    ///     () = application => tripod.shutdown().await?,
    ///     error = tripod.failed() => return Err(error.into()),
    /// }
    /// # Ok(()) }
    /// ```
    pub fn failed(&self) -> impl Future<Output = MemberError> + Send + use<> {
        let outcome = outcome(self.published.clone());
        async move {
            match outcome.await {
                Ok(()) => std::future::pending().await,
                Err(error) => error,
            }
        }
    }

    /// Shuts down gracefully, first transferring leadership if this member is the leader. It also
    /// stops a member that is still waiting to serve. Its ports and data directory are then free.
    ///
    /// Locks that are still held stay until their sessions expire, so close those first.
    ///
    /// # Errors
    /// Returns the reason if the member had already [failed](Tripod::failed).
    pub async fn shutdown(self) -> Result<(), MemberError> {
        drop(self.stop);
        outcome(self.published).await
    }
}

async fn outcome(mut published: watch::Receiver<host::Published>) -> Result<(), MemberError> {
    let published = published.wait_for(|published| published.outcome.is_some()).await;
    let panicked = || MemberError::new(MemberErrorKind::Other, "the member's thread panicked");
    published
        .ok()
        .and_then(|published| published.outcome.clone())
        .unwrap_or_else(|| Err(panicked()))
}

//! Leader election among the instances of an application.

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};

use super::{
    Client, Compare, Error, KeyValue, Lost, Revision, Session,
    connection::MemberClient,
    error::Operation::{Read, Write},
    lock::Claim,
    session::RETRY_BACKOFF,
    stream::{Boxed, public_stream, resubscribe_silently},
    types::bytes,
};
use crate::service::{self, Contender, LeaderKey};

/// The leadership of an election, from [`Session::campaign`]. Dropping it resigns in the
/// background.
///
/// It is a [lock](super::LockGuard) with a value that others can read, and needs the same care.
///
/// # Examples
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
/// # let client = tripod.client();
/// # async fn run_scheduler() {}
/// let session = client.session(std::time::Duration::from_secs(10)).await?;
/// let leader = session.campaign("scheduler", "10.0.0.7:8080").await?;
/// tokio::select! {
///     () = run_scheduler() => leader.resign().await?,
///     lost = leader.lost() => eprintln!("no longer the leader: {lost}"),
/// }
/// # Ok(tripod.shutdown().await?) }
/// ```
#[derive(Debug)]
#[must_use = "dropping the guard resigns"]
pub struct LeaderGuard {
    claim: Claim,
    token: Revision,
}

impl Session {
    /// Waits until this candidate leads the election `name`, with `value` as the leader's value.
    ///
    /// Candidates lead in the order of their calls. The call has no time limit, and dropping the
    /// future withdraws the candidacy. Names work as in [`Session::lock`].
    ///
    /// # Errors
    /// Same as [`Session::lock`].
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// let session = client.session(std::time::Duration::from_secs(10)).await?;
    /// let leader = session.campaign("scheduler", "a").await?;
    /// let (next, ()) = tokio::try_join!(session.campaign("scheduler", "b"), leader.resign())?;
    /// assert!(!next.is_lost());
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub async fn campaign(
        &self,
        name: impl AsRef<[u8]>,
        value: impl AsRef<[u8]>,
    ) -> Result<LeaderGuard, Error> {
        let claim = Claim::new(self, bytes(name), bytes(value));
        let token = claim.wait(Read("campaign")).await?;
        Ok(LeaderGuard { claim, token })
    }
}

impl LeaderGuard {
    /// Returns a number that is higher for each later leader. See
    /// [`LockGuard::fencing_token`](super::LockGuard::fencing_token).
    #[must_use]
    pub fn fencing_token(&self) -> Revision {
        self.token
    }

    /// Returns a condition that holds only while this guard leads. See
    /// [`LockGuard::held`](super::LockGuard::held).
    pub fn held(&self) -> Compare {
        self.claim.held(self.token)
    }

    /// Returns the leader's key.
    #[must_use]
    pub fn key(&self) -> &Bytes {
        &self.claim.contender.key
    }

    /// Resolves when the leadership is lost. See [`LockGuard::lost`](super::LockGuard::lost).
    pub fn lost(&self) -> impl Future<Output = Lost> + Send + use<> {
        self.claim.lost(self.token)
    }

    /// Returns whether [`LeaderGuard::lost`] would resolve now.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.claim.is_lost(self.token)
    }

    /// Changes the leader's value without a new election.
    ///
    /// # Errors
    /// Fails with [`ErrorKind::Lost`](super::ErrorKind::Lost) if the leader's key is gone or this
    /// member has stopped serving since the campaign. Also fails if the cluster is unavailable.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// let session = client.session(std::time::Duration::from_secs(10)).await?;
    /// let leader = session.campaign("scheduler", "starting").await?;
    /// leader.proclaim("ready").await?;
    /// assert_eq!(client.election_leader("scheduler").await?.unwrap().value, "ready");
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub async fn proclaim(&self, value: impl AsRef<[u8]>) -> Result<(), Error> {
        let Contender { name, key, lease, .. } = self.claim.contender.clone();
        let leader = LeaderKey { name, key, revision: self.token.get(), lease };
        let value = bytes(value);
        let call = async move |member: MemberClient| member.proclaim(&leader, value).await;
        self.claim.session.call(Write("proclaim"), call).await.map(drop)
    }

    /// Hands the leadership to the next candidate, and waits until a quorum has committed that.
    ///
    /// # Errors
    /// Same as [`LockGuard::unlock`](super::LockGuard::unlock).
    pub async fn resign(self) -> Result<(), Error> {
        self.claim.release(Write("resign")).await
    }
}

/// A stream of the leaders of an election, from [`Client::observe`].
///
/// It yields the current leader's key and value, and then follows new leaders and proclaimed
/// values. A short-lived leader can be skipped. The key's `create_revision` is the leader's fencing
/// token. It yields nothing while there is no leader, and repeats the current one after this member
/// has restarted or while it has no room for another watcher. It ends with an error when the member
/// has stopped for good.
///
/// # Examples
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
/// # let client = tripod.client();
/// let mut leaders = client.observe("scheduler");
/// let session = client.session(std::time::Duration::from_secs(10)).await?;
/// let leader = session.campaign("scheduler", "10.0.0.7:8080").await?;
/// assert_eq!(leaders.next().await.unwrap()?.value, "10.0.0.7:8080");
/// # Ok(tripod.shutdown().await?) }
/// ```
#[must_use = "streams do nothing unless polled"]
pub struct ElectionObserver(Boxed<Result<KeyValue, Error>>);

public_stream!(ElectionObserver, Result<KeyValue, Error>);

impl Client {
    /// Returns the key and value of the leader of the election `name`, if it has one.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// assert_eq!(client.election_leader("scheduler").await?, None);
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub async fn election_leader(&self, name: impl AsRef<[u8]>) -> Result<Option<KeyValue>, Error> {
        let name = bytes(name);
        let call = async move |member: MemberClient| match member.election_leader(&name).await {
            Ok((_, leader)) => Ok(Some(KeyValue::from_wire(leader))),
            Err(service::Error::NoElectionLeader) => Ok(None),
            Err(error) => Err(error),
        };
        self.call(Read("read election leader"), call).await
    }

    /// Follows the leaders of the election `name`. See [`ElectionObserver`] for an example.
    pub fn observe(&self, name: impl AsRef<[u8]>) -> ElectionObserver {
        let name = bytes(name);
        let open = move |member: MemberClient| {
            let batches = stream::try_unfold(member.observe(&name), next_leaders);
            let leaders = |batch: Vec<_>| stream::iter(batch.into_iter().map(Ok));
            batches.map_ok(leaders).try_flatten().boxed()
        };
        ElectionObserver(resubscribe_silently(self.connection(), Read("observe"), open))
    }
}

async fn next_leaders(
    mut observer: service::ElectionObserver,
) -> Result<Option<(Vec<KeyValue>, service::ElectionObserver)>, service::Error> {
    loop {
        match observer.next().await {
            Err(error) if error.is_transient() => tokio::time::sleep(RETRY_BACKOFF).await,
            changes => {
                let leaders = changes?.into_iter().map(|(_, kv)| KeyValue::from_wire(kv));
                return Ok(Some((leaders.collect(), observer)));
            }
        }
    }
}

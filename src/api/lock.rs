//! Locks, and the claim on a place in a queue that locks and elections share.
//!
//! The queue is that of etcd's lock and election services, so etcd clients can contend too. Each
//! call has a key of its own, `NAME/LEASE-N`. Two calls of one session therefore exclude each
//! other, joining can be retried after an unknown outcome, and a canceled call can delete its key
//! without knowing whether it was created. A write with an unknown outcome can create the key even
//! after that, so such a key is deleted whenever it reappears, until the session ends.

use std::time::Duration;

use bytes::Bytes;
use tokio::{sync::watch, time::sleep};
use tripod_common::durability::Durability;
use tripod_storage::command::{Command, DeleteRange, Response};

use super::{
    Compare, CompareOp, Error, ErrorKind, Lost, Revision, Session, Unavailable,
    connection::MemberClient,
    error::Operation,
    session::{RETRY_BACKOFF, propose_until_applied},
    types::bytes,
};
use crate::service::{Contender, Patience};

/// Interval between local reads of an abandoned key that can still be created.
const ORPHAN_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// A key in a queue, which may or may not exist yet. Dropping the claim deletes it.
#[derive(Debug)]
pub(super) struct Claim {
    pub(super) session: Session,
    pub(super) contender: Contender,
    /// Changes before the deletion of the key is proposed.
    releasing: watch::Sender<()>,
    is_released: bool,
}

impl Claim {
    pub(super) fn new(session: &Session, name: Bytes, value: Bytes) -> Self {
        let contender = Contender::new(name, session.lease().get(), session.next_claim(), value);
        Self {
            session: session.clone(),
            contender,
            releasing: watch::Sender::new(()),
            is_released: false,
        }
    }

    /// Joins the queue, and returns the key's create revision if it gets to the head. Temporary
    /// failures are retried for as long as the session lasts.
    async fn contend(
        &self,
        operation: Operation,
        patience: Patience,
    ) -> Result<Option<Revision>, Error> {
        let contender = self.contender.clone();
        let contend = async move |member: MemberClient| loop {
            match member.contend(&contender, patience).await {
                Err(error) if error.is_transient() => sleep(RETRY_BACKOFF).await,
                result => return result,
            }
        };
        let result = tokio::select! {
            biased;
            lost = self.session.lost() => Err(operation.lost(lost)),
            result = self.session.call(operation, contend) => result,
        };
        result.map(|head| head.map(Revision::new)).map_err(|error| match error.kind() {
            ErrorKind::LeaseNotFound => operation.lost(Lost::LeaseEnded),
            _ => error,
        })
    }

    /// Waits until the key is at the head of the queue, and returns its create revision.
    pub(super) async fn wait(&self, operation: Operation) -> Result<Revision, Error> {
        let head = self.contend(operation, Patience::Wait).await?;
        head.ok_or_else(|| operation.lost(Lost::KeyDeleted))
    }

    pub(super) fn held(&self, token: Revision) -> Compare {
        Compare::create_revision(&self.contender.key, CompareOp::Equal, token)
    }

    pub(super) fn is_lost(&self, token: Revision) -> bool {
        let exists = |member: MemberClient| member.is_created_at(&self.contender.key, token.get());
        self.session.is_lost() || self.session.attachment().with(exists) != Ok(Ok(true))
    }

    pub(super) fn lost(&self, token: Revision) -> impl Future<Output = Lost> + Send + use<> {
        let (session_lost, attachment) = (self.session.lost(), self.session.attachment().clone());
        let Contender { key, lease, .. } = self.contender.clone();
        let mut releasing = self.releasing.subscribe();
        let deleted = async move |member: MemberClient| {
            if member.wait_until_deleted(&key, token.get()).await.is_err() {
                return Lost::Unavailable(Unavailable::Stopped);
            }
            let has_lease = member.node().state().read().lease(lease).is_some();
            if has_lease { Lost::KeyDeleted } else { Lost::LeaseEnded }
        };
        async move {
            tokio::select! {
                biased;
                lost = session_lost => lost,
                _ = releasing.changed() => Lost::KeyDeleted,
                lost = attachment.run(deleted) => {
                    lost.unwrap_or_else(|detached| Lost::Unavailable(detached.reason))
                }
            }
        }
    }

    pub(super) async fn release(mut self, operation: Operation) -> Result<(), Error> {
        let key = self.contender.key.clone();
        self.releasing.send_replace(());
        let delete = async move |member: MemberClient| {
            let member = member.with_durability(Durability::Quorum);
            member.unlock(key).await
        };
        self.session.call(operation, delete).await?;
        self.is_released = true;
        Ok(())
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.releasing.send_replace(());
        if self.is_released && !self.contender.can_reappear(false) {
            return;
        }
        let (contender, session_lost) = (self.contender.clone(), self.session.lost());
        let delete = Command::DeleteRange(DeleteRange::key(contender.key.clone()));
        // Once the session is lost or the member is gone, the key ends with the lease.
        let _ = self.session.attachment().spawn(|member| {
            let first = propose_until_applied(member.clone(), delete.clone());
            let clean_up = async move {
                let was_found =
                    matches!(first.await, Some(Response::DeleteRange(it)) if it.deleted > 0);
                if !contender.can_reappear(was_found) {
                    return;
                }
                loop {
                    sleep(ORPHAN_CHECK_INTERVAL).await;
                    if matches!(member.has_key(&contender.key), Ok(true)) {
                        propose_until_applied(member.clone(), delete.clone()).await;
                    }
                }
            };
            async move {
                tokio::select! {
                    biased;
                    _ = session_lost => {}
                    () = clean_up => {}
                }
            }
        });
    }
}

/// A held lock, from [`Session::lock`]. Dropping it releases the lock in the background.
///
/// A process can be paused at any point, and wake up after its lock has passed to another. Stop
/// working when [`LockGuard::lost`] resolves, and protect each write: with [`LockGuard::held`] in
/// this store, and with [`LockGuard::fencing_token`] elsewhere.
///
/// # Examples
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
/// # let client = tripod.client();
/// # async fn migrate(_: tripod::Revision) -> Result<(), tripod::Error> { Ok(()) }
/// let session = client.session(std::time::Duration::from_secs(10)).await?;
/// let lock = session.lock("migration").await?;
/// tokio::select! {
///     result = migrate(lock.fencing_token()) => result?,
///     lost = lock.lost() => return Err(lost.into()),
/// }
/// lock.unlock().await?;
/// # Ok(tripod.shutdown().await?) }
/// ```
#[derive(Debug)]
#[must_use = "dropping the guard releases the lock"]
pub struct LockGuard {
    claim: Claim,
    token: Revision,
}

impl Session {
    /// Waits for the lock `name`, which is granted in the order of the requests.
    ///
    /// The lock is not reentrant: a second call waits for the first, also in the same session. The
    /// call waits through leader changes and has no time limit. Dropping the future leaves the
    /// queue, so it can be wrapped in a timeout.
    ///
    /// The queue consists of all keys under `name/`, as with `etcdctl lock`. Store nothing else
    /// there, and do not nest the names of locks or elections.
    ///
    /// # Errors
    /// Fails with [`ErrorKind::Lost`] if the session is lost first.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// use std::time::Duration;
    /// use tokio::time::timeout;
    ///
    /// let session = client.session(Duration::from_secs(10)).await?;
    /// let lock = session.lock("backup").await?;
    /// assert!(timeout(Duration::from_millis(10), session.lock("backup")).await.is_err());
    /// drop(lock);
    /// let _lock = session.lock("backup").await?;
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub async fn lock(&self, name: impl AsRef<[u8]>) -> Result<LockGuard, Error> {
        let claim = Claim::new(self, bytes(name), Bytes::new());
        let token = claim.wait(Operation::Read("lock")).await?;
        Ok(LockGuard { claim, token })
    }

    /// Takes the lock `name` if nobody holds it or waits for it.
    ///
    /// It does not wait for the holder, but it does wait for a quorum, until the session is lost.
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
    /// let lock = session.try_lock("backup").await?.expect("the lock is free");
    /// assert!(session.try_lock("backup").await?.is_none());
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub async fn try_lock(&self, name: impl AsRef<[u8]>) -> Result<Option<LockGuard>, Error> {
        let operation = Operation::Read("lock");
        let claim = Claim::new(self, bytes(name), Bytes::new());
        if let Some(token) = claim.contend(operation, Patience::GiveUp).await? {
            return Ok(Some(LockGuard { claim, token }));
        }
        // If this fails, the key is deleted in the background.
        let _ = claim.release(operation).await;
        Ok(None)
    }
}

impl LockGuard {
    /// Returns a number that is higher for each later holder of the lock. Send it with requests to
    /// another system, which rejects a token below the highest that it has seen.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// let session = client.session(std::time::Duration::from_secs(10)).await?;
    /// let first = session.lock("disk").await?.fencing_token();
    /// let second = session.lock("disk").await?.fencing_token();
    /// assert!(second > first);
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    #[must_use]
    pub fn fencing_token(&self) -> Revision {
        self.token
    }

    /// Returns a condition that holds only while this guard has the lock.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// use tripod::{Put, Txn};
    ///
    /// let session = client.session(std::time::Duration::from_secs(10)).await?;
    /// let lock = session.lock("migration").await?;
    /// let write = Txn::new().when(lock.held()).and_then(Put::new("schema", "2"));
    /// assert!(client.txn(write.clone()).await?.succeeded());
    /// lock.unlock().await?;
    /// assert!(!client.txn(write).await?.succeeded());
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub fn held(&self) -> Compare {
        self.claim.held(self.token)
    }

    /// Returns the key whose existence holds the lock.
    #[must_use]
    pub fn key(&self) -> &Bytes {
        &self.claim.contender.key
    }

    /// Resolves when the [session is lost](Session::lost), or this member sees that the key was
    /// deleted or the lease revoked. If the guard is unlocked or dropped, it resolves with
    /// [`Lost::KeyDeleted`] before the lock can pass to another. Cancel safe.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// let session = client.session(std::time::Duration::from_secs(10)).await?;
    /// let lock = session.lock("migration").await?;
    /// client.delete(lock.key()).await?;
    /// assert_eq!(lock.lost().await, tripod::Lost::KeyDeleted);
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub fn lost(&self) -> impl Future<Output = Lost> + Send + use<> {
        self.claim.lost(self.token)
    }

    /// Returns whether [`LockGuard::lost`] would resolve now.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.claim.is_lost(self.token)
    }

    /// Releases the lock and waits until that is committed. Succeeds also if the key is gone.
    ///
    /// It waits only for a quorum, whatever the client's [`Durability`], so that a lost remote site
    /// does not block the other contenders.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable. The release then continues in the background. Fails
    /// with [`ErrorKind::Lost`] if this member has stopped serving since the lock was taken.
    pub async fn unlock(self) -> Result<(), Error> {
        self.claim.release(Operation::Write("unlock")).await
    }
}

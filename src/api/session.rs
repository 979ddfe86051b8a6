//! Sessions: leases that are renewed in the background, and that report their loss.
//!
//! Invariants:
//! - a session counts its TTL from the moment that it *sent* its last successful renewal, which is
//!   no later than the leader does, and gives up a margin earlier;
//! - each reader compares that deadline with the clock, so a stalled renewal task cannot delay the
//!   report;
//! - a session that was lost stays lost.
//!
//! Source: etcd's `concurrency.Session`.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use futures::{StreamExt as _, stream::FuturesUnordered};
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until, timeout},
};
use tripod_common::durability::Durability;
use tripod_storage::{
    Rejected,
    command::{Command, Response},
};

use super::{
    Client, Error, ErrorKind, LeaseId, Lost, Retry,
    connection::{Attachment, MemberClient},
    error::Operation,
    lease::ttl_seconds,
    types::seconds,
};
use crate::service;

/// Renewals per TTL, as in etcd's client.
const RENEWALS_PER_TTL: u32 = 3;
/// A session gives up this fraction of its TTL early, for late timers and clock drift.
const MARGIN_DIVISOR: u32 = 20;
/// Backoff after a failed call of a session.
pub(super) const RETRY_BACKOFF: Duration = Duration::from_millis(50);

/// A lease that is renewed in the background, for locks, elections and keys that should exist only
/// while this process does.
///
/// Clones share the lease. It is renewed until [`Session::close`], or until the session and all of
/// its guards are dropped, which revokes it in the background.
///
/// A session survives a leader change that takes less than about 60% of its TTL. It is
/// [lost](Session::lost) if it cannot be renewed in time or this member stops. A lost session does
/// not recover; create a new one.
///
/// # Examples
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
/// # let client = tripod.client();
/// use std::time::Duration;
/// use tripod::Put;
///
/// let session = client.session(Duration::from_secs(10)).await?;
/// client.put(Put::new("workers/a", "10.0.0.7").lease(session.lease())).await?;
///
/// session.close().await?;
/// assert_eq!(client.get("workers/a").await?, None);
/// # Ok(tripod.shutdown().await?) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "dropping a session revokes its lease"]
pub struct Session(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    attachment: Attachment,
    lease: LeaseId,
    ttl: Duration,
    liveness: Liveness,
    /// The number of locks and campaigns so far.
    claims: AtomicU64,
}

/// The time until which the lease is certain to exist, or the reason that it no longer is.
#[derive(Clone, Debug)]
pub(super) struct Liveness(watch::Sender<Result<Instant, Lost>>);

fn check(state: Result<Instant, Lost>) -> Result<Instant, Lost> {
    state.and_then(|until| if Instant::now() < until { Ok(until) } else { Err(Lost::NotRenewed) })
}

fn deadline(renewal_sent: Instant, ttl: Duration) -> Instant {
    renewal_sent + (ttl - ttl / MARGIN_DIVISOR)
}

impl Liveness {
    fn get(&self) -> Result<Instant, Lost> {
        // The clock is read under the lock, so a reported loss cannot be followed by a renewal.
        let state = self.0.borrow();
        check(*state)
    }

    /// Replaces the state, unless the session has been lost.
    fn set(&self, next: Result<Instant, Lost>) {
        self.0.send_modify(|state| *state = check(*state).and(next));
    }

    pub(super) async fn lost(self) -> Lost {
        let mut changes = self.0.subscribe();
        loop {
            match self.get() {
                Ok(until) => drop(tokio::time::timeout_at(until, changes.changed()).await),
                Err(lost) => return lost,
            }
        }
    }
}

/// Renews a lease on the client thread. The thread drops it when the member stops or is detached.
struct Renewer {
    attachment: Attachment,
    lease: LeaseId,
    ttl: Duration,
    liveness: Liveness,
}

impl Renewer {
    async fn run(self, member: MemberClient, last_sent: Instant) {
        tokio::select! {
            biased;
            _ = self.liveness.clone().lost() => {}
            () = self.renew_until_ended(&member, last_sent) => {
                self.liveness.set(Err(Lost::LeaseEnded));
            }
        }
    }

    async fn renew_until_ended(&self, member: &service::Service, mut last_sent: Instant) {
        let (lease, interval) = (self.lease.get(), self.ttl / RENEWALS_PER_TTL);
        let election_timeout = member.node().config().election_timeout();
        let limit = interval.max(election_timeout);
        loop {
            sleep_until(last_sent + interval).await;
            let renew = move || member.lease_keep_alive(lease);
            let (sent, Some(_)) = hedge(election_timeout, limit, renew).await else { return };
            self.liveness.set(Ok(deadline(sent, self.ttl)));
            last_sent = sent;
        }
    }
}

/// Repeats `attempt` until one succeeds, and returns when that one was started and its result.
///
/// An attempt that went to a failed leader must not use up the time to try its successor, and one
/// that is only slow must get to finish. So another starts after `delay` without an answer, and
/// each runs for up to `limit`.
pub(super) async fn hedge<T, E, F>(
    delay: Duration,
    limit: Duration,
    attempt: impl Fn() -> F,
) -> (Instant, T)
where
    F: Future<Output = Result<T, E>>,
{
    let mut attempts = FuturesUnordered::new();
    loop {
        let (sent, call) = (Instant::now(), timeout(limit, attempt()));
        attempts.push(async move { Some((sent, call.await.ok()?.ok()?)) });
        let Ok(finished) = timeout(delay, attempts.next()).await else { continue };
        if let Some(success) = finished.flatten() {
            return success;
        }
        sleep(RETRY_BACKOFF).await;
    }
}

/// Proposes an idempotent command at quorum durability until it is applied, and returns its
/// response unless it was rejected. The first attempt is queued before this returns, so that the
/// application's next call follows it.
pub(super) fn propose_until_applied(
    member: MemberClient,
    command: Command,
) -> impl Future<Output = Option<Response>> + Send {
    let mut attempt = member.propose_as_system(command.clone());
    async move {
        loop {
            if let Ok(response) = attempt.await {
                return response.applied.outcome.ok();
            }
            sleep(RETRY_BACKOFF).await;
            attempt = member.propose_as_system(command.clone());
        }
    }
}

impl Drop for Renewer {
    fn drop(&mut self) {
        self.liveness.set(Err(Lost::Unavailable(self.attachment.reason())));
    }
}

/// # Sessions, locks and elections
impl Client {
    /// Grants a lease and renews it in the background. See [`Session`] for an example.
    ///
    /// `ttl` is how long the session's keys and locks outlive a crash of this process. It is
    /// rounded up as in [`Client::lease_grant`]. Choose at least five election timeouts, so that
    /// the session survives the failure of a leader. That is 5 s with the default
    /// [`Config::election_timeout_ms`](crate::Config::election_timeout_ms).
    ///
    /// # Errors
    /// Same as [`Client::lease_grant`]. A lease that a failed call leaves behind expires unused.
    pub async fn session(&self, ttl: Duration) -> Result<Session, Error> {
        let operation = Operation::Read("create session");
        let attachment = self.attachment(operation)?;
        let grant = async move |member: MemberClient| {
            let mut sent = Instant::now();
            let (_, (id, ttl_s)) = member.lease_grant(0, ttl_seconds(ttl)).await?;
            if sent.elapsed() > seconds(ttl_s) / RENEWALS_PER_TTL {
                // The grant has waited for a leader, so most of the TTL may seem to be gone.
                sent = Instant::now();
                member.lease_keep_alive(id).await?.ok_or(service::Error::Timeout)?;
            }
            Ok((LeaseId::new(id), seconds(ttl_s), sent))
        };
        let (lease, ttl, sent) = attachment.call(operation, grant).await?;
        let liveness = Liveness(watch::Sender::new(Ok(deadline(sent, ttl))));
        let renewer =
            Renewer { attachment: attachment.clone(), lease, ttl, liveness: liveness.clone() };
        let spawned = attachment.spawn(|member| renewer.run(member, sent));
        spawned.map_err(|reason| operation.unavailable(reason, true))?;
        Ok(Session(Arc::new(Shared {
            attachment,
            lease,
            ttl,
            liveness,
            claims: AtomicU64::new(0),
        })))
    }
}

impl Session {
    /// Returns the lease, for [`Put::lease`](super::Put::lease).
    #[must_use]
    pub fn lease(&self) -> LeaseId {
        self.0.lease
    }

    /// Returns the granted TTL.
    #[must_use]
    pub fn ttl(&self) -> Duration {
        self.0.ttl
    }

    /// Resolves when the session can no longer be relied on. Cancel safe.
    ///
    /// If renewals fail, that is before the leader can expire the lease. If the lease is revoked by
    /// someone else, it is at the next renewal, within a third of the TTL.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// use tripod::Lost;
    ///
    /// let session = client.session(std::time::Duration::from_secs(10)).await?;
    /// let lost = tokio::spawn(session.lost());
    /// session.close().await?;
    /// assert_eq!(lost.await?, Lost::Closed);
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub fn lost(&self) -> impl Future<Output = Lost> + Send + use<> {
        self.0.liveness.clone().lost()
    }

    /// Returns whether [`Session::lost`] would resolve now.
    #[must_use]
    pub fn is_lost(&self) -> bool {
        self.0.liveness.get().is_err()
    }

    /// Revokes the lease, which deletes its keys and releases its locks. Clones and guards report
    /// [`Lost::Closed`] first.
    ///
    /// It waits only for a quorum, whatever the client's [`Durability`], so that locks are released
    /// also while the remote site is lost.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable. The revocation then continues in the background for one
    /// TTL, as it does if the future is dropped. Fails with [`ErrorKind::Lost`] if this member has
    /// stopped serving since the session was created. The lease then expires.
    pub async fn close(self) -> Result<(), Error> {
        self.0.liveness.set(Err(Lost::Closed));
        let mut fallback = RevokeOnDrop(Some(&*self.0));
        let lease = self.0.lease.get();
        let revoke = async move |member: MemberClient| {
            let member = member.with_durability(Durability::Quorum);
            match member.lease_revoke(lease).await {
                Ok(_) | Err(service::Error::Rejected(Rejected::LeaseNotFound)) => Ok(()),
                Err(error) => Err(error),
            }
        };
        self.call(Operation::Write("close session"), revoke).await?;
        fallback.0.take();
        Ok(())
    }

    /// Makes a call on the session's run of the member. That run does not return once it has ended,
    /// so the call then reports a loss instead of inviting a retry.
    pub(super) async fn call<T, F>(
        &self,
        operation: Operation,
        call: impl FnOnce(MemberClient) -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, service::Error>> + Send + 'static,
    {
        self.0.attachment.call(operation, call).await.map_err(|error| match error.kind() {
            ErrorKind::Unavailable(reason) if error.retry() != Retry::OutcomeUnknown => {
                operation.lost(Lost::Unavailable(reason))
            }
            _ => error,
        })
    }

    pub(super) fn attachment(&self) -> &Attachment {
        &self.0.attachment
    }

    /// Returns a number that no other lock or campaign of this session has.
    pub(super) fn next_claim(&self) -> u64 {
        self.0.claims.fetch_add(1, Ordering::Relaxed)
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        if matches!(self.liveness.get(), Err(Lost::Closed | Lost::LeaseEnded)) {
            return;
        }
        self.liveness.set(Err(Lost::Closed));
        self.revoke_in_background();
    }
}

impl Shared {
    /// Tries for one TTL. After that, or if the member is gone, the lease is left to expire.
    fn revoke_in_background(&self) {
        let (revoke, ttl) = (Command::LeaseRevoke { id: self.lease.get() }, self.ttl);
        let _ = self.attachment.spawn(|member| {
            let revoked = propose_until_applied(member, revoke);
            async move {
                let _ = timeout(ttl, revoked).await;
            }
        });
    }
}

/// Takes over the revocation from a [`Session::close`] that fails or is canceled.
struct RevokeOnDrop<'a>(Option<&'a Shared>);

impl Drop for RevokeOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(shared) = self.0 {
            shared.revoke_in_background();
        }
    }
}

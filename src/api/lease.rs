//! Leases that the application renews itself.

use std::time::Duration;

use bytes::Bytes;
use tripod_storage::Rejected;

use super::{
    Client, Error, Header, LeaseId,
    connection::MemberClient,
    error::Operation::{Read, Write},
    types::seconds,
};

/// A granted lease, from [`Client::lease_grant`]. Dropping it has no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Lease {
    header: Header,
    id: LeaseId,
    ttl: Duration,
}

impl Lease {
    /// Returns the header of the grant.
    #[must_use]
    pub fn header(&self) -> &Header {
        &self.header
    }

    /// Returns the ID, for [`Put::lease`](super::Put::lease).
    #[must_use]
    pub fn id(&self) -> LeaseId {
        self.id
    }

    /// Returns the granted TTL, which may be longer than the requested one.
    #[must_use]
    pub fn ttl(&self) -> Duration {
        self.ttl
    }
}

/// The state of a lease (etcd `LeaseTimeToLiveResponse`).
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LeaseStatus {
    /// The granted TTL.
    pub ttl: Duration,
    /// The time until the lease expires, rounded down to seconds.
    pub remaining: Duration,
    /// The attached keys.
    pub keys: Vec<Bytes>,
}

/// Rounds a TTL up to etcd's resolution.
pub(super) fn ttl_seconds(ttl: Duration) -> i64 {
    i64::try_from(ttl.as_nanos().div_ceil(1_000_000_000)).unwrap_or(i64::MAX)
}

/// # Leases
impl Client {
    /// Grants a lease, whose keys are deleted unless it is renewed within `ttl`. Use
    /// [`Client::session`] for a lease that renews itself.
    ///
    /// The TTL is rounded up to whole seconds, and to at least 1.5 election timeouts.
    ///
    /// # Errors
    /// Fails for a TTL above 9,000,000,000 seconds, and if the cluster is unavailable.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// use std::time::Duration;
    /// use tripod::Put;
    ///
    /// let lease = client.lease_grant(Duration::from_secs(60)).await?;
    /// client.put(Put::new("cache/page", "<html>").lease(lease.id())).await?;
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub async fn lease_grant(&self, ttl: Duration) -> Result<Lease, Error> {
        let call = async move |member: MemberClient| member.lease_grant(0, ttl_seconds(ttl)).await;
        let (header, (id, ttl_s)) = self.call(Write("grant lease"), call).await?;
        Ok(Lease { header: Header::from_wire(header), id: LeaseId::new(id), ttl: seconds(ttl_s) })
    }

    /// Renews a lease once, and returns its TTL.
    ///
    /// # Errors
    /// Fails with [`LeaseNotFound`](super::ErrorKind::LeaseNotFound) if the lease has ended, and if
    /// the cluster is unavailable.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// let lease = client.lease_grant(std::time::Duration::from_secs(60)).await?;
    /// assert_eq!(client.lease_keep_alive(lease.id()).await?, lease.ttl());
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub async fn lease_keep_alive(&self, lease: LeaseId) -> Result<Duration, Error> {
        let call = async move |member: MemberClient| {
            member.lease_keep_alive(lease.get()).await?.ok_or(Rejected::LeaseNotFound.into())
        };
        self.call(Read("renew lease"), call).await.map(seconds)
    }

    /// Ends a lease and deletes its keys in one revision.
    ///
    /// # Errors
    /// Same as [`Client::lease_keep_alive`].
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// let lease = client.lease_grant(std::time::Duration::from_secs(60)).await?;
    /// client.put(tripod::Put::new("workers/a", "alive").lease(lease.id())).await?;
    /// client.lease_revoke(lease.id()).await?;
    /// assert_eq!(client.get("workers/a").await?, None);
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub async fn lease_revoke(&self, lease: LeaseId) -> Result<(), Error> {
        let call = async move |member: MemberClient| member.lease_revoke(lease.get()).await;
        self.call(Write("revoke lease"), call).await.map(drop)
    }

    /// Returns the remaining time and the keys of a lease, or `None` if it has ended.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// let lease = client.lease_grant(std::time::Duration::from_secs(60)).await?;
    /// client.put(tripod::Put::new("workers/a", "alive").lease(lease.id())).await?;
    /// assert_eq!(client.lease_status(lease.id()).await?.unwrap().keys, ["workers/a"]);
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub async fn lease_status(&self, lease: LeaseId) -> Result<Option<LeaseStatus>, Error> {
        let call =
            async move |member: MemberClient| member.lease_time_to_live(lease.get(), true).await;
        let (_, status) = self.call(Read("read lease"), call).await?;
        Ok(status.map(|status| LeaseStatus {
            ttl: seconds(status.granted_s),
            remaining: seconds(status.remaining_s),
            keys: status.keys,
        }))
    }

    /// Returns the IDs of all leases, in no particular order.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// let lease = client.lease_grant(std::time::Duration::from_secs(60)).await?;
    /// assert_eq!(client.lease_list().await?, [lease.id()]);
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub async fn lease_list(&self) -> Result<Vec<LeaseId>, Error> {
        let call = async |member: MemberClient| member.lease_list().await;
        let (_, leases) = self.call(Read("list leases"), call).await?;
        Ok(leases.into_iter().map(LeaseId::new).collect())
    }
}

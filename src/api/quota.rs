//! Quotas of prefixes and users.

use bytes::Bytes;
use tripod_storage::quota as wire;

use super::{
    Client, Error,
    connection::MemberClient,
    error::Operation::{Read, Write},
};

/// Limits for one tenant of the store. `None` or zero means no limit.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Quota {
    /// Limits the keys that start with `prefix`. It applies to all clients.
    Prefix {
        /// 1 to 1,024 bytes. It must not overlap the prefix of another quota.
        prefix: Bytes,
        /// The limit of [`QuotaStatus::used_bytes`].
        max_bytes: Option<u64>,
        /// The limit of [`QuotaStatus::used_keys`].
        max_keys: Option<u64>,
    },
    /// Limits a user of the client port while authentication is enabled.
    User {
        /// The user's name.
        name: String,
        /// The rate that each member accepts.
        max_requests_per_second: Option<u32>,
    },
}

/// A quota and its usage, from [`Client::quotas`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct QuotaStatus {
    /// The limits.
    pub quota: Quota,
    /// The key and value, plus 256 bytes, of each version and each deletion that is not compacted.
    /// Zero for a user.
    pub used_bytes: u64,
    /// The number of keys. Zero for a user.
    pub used_keys: u64,
    /// The user's requests that this member accepted in the last full second. Zero for a prefix.
    pub used_requests_per_second: u32,
}

/// # Quotas
impl Client {
    /// Replaces the quota of a prefix or user, or removes it if `quota` has no limit. Data that
    /// already exceeds it stays.
    ///
    /// # Errors
    /// Fails if the prefix is empty or overlaps another, if there are 1,024 quotas, and if the
    /// cluster is unavailable or below cluster version 4.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// use tripod::{ErrorKind, admin::Quota};
    ///
    /// let prefix = "/team-a/".into();
    /// client.set_quota(Quota::Prefix { prefix, max_bytes: None, max_keys: Some(1) }).await?;
    /// client.set("/team-a/color", "blue").await?;
    /// let error = client.set("/team-a/size", "large").await.unwrap_err();
    /// assert_eq!(error.kind(), ErrorKind::QuotaExceeded);
    /// assert_eq!(client.quotas().await?[0].used_keys, 1);
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub async fn set_quota(&self, quota: Quota) -> Result<(), Error> {
        let quota = match quota {
            Quota::Prefix { prefix, max_bytes, max_keys } => {
                let (bytes_max, keys_max) = (max_bytes.unwrap_or(0), max_keys.unwrap_or(0));
                wire::Quota::Prefix { prefix, bytes_max, keys_max }
            }
            Quota::User { name, max_requests_per_second: rate } => {
                wire::Quota::User { name, requests_per_s_max: rate.unwrap_or(0) }
            }
        };
        let call = async move |member: MemberClient| member.set_quota(quota).await;
        self.call(Write("set quota"), call).await.map(drop)
    }

    /// Returns the quotas of prefixes and then of users, each in order. See [`Client::set_quota`]
    /// for an example.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable.
    pub async fn quotas(&self) -> Result<Vec<QuotaStatus>, Error> {
        let call = async |member: MemberClient| {
            let (_, quotas) = member.quotas().await?;
            let statuses = quotas.into_iter().map(|(quota, usage)| status(&member, quota, usage));
            Ok(statuses.collect())
        };
        self.call(Read("list quotas"), call).await
    }
}

fn status(member: &MemberClient, quota: wire::Quota, usage: wire::Usage) -> QuotaStatus {
    let limit = |max| (max > 0).then_some(max);
    let (used_requests_per_second, quota) = match quota {
        wire::Quota::Prefix { prefix, bytes_max, keys_max } => {
            (0, Quota::Prefix { prefix, max_bytes: limit(bytes_max), max_keys: limit(keys_max) })
        }
        wire::Quota::User { name, requests_per_s_max } => (
            member.used_requests_per_s(&name),
            Quota::User { name, max_requests_per_second: Some(requests_per_s_max) },
        ),
    };
    QuotaStatus { quota, used_bytes: usage.bytes, used_keys: usage.keys, used_requests_per_second }
}

//! Quotas of prefixes and users. Apply enforces the former, and each member the latter.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;
use tripod_storage::{
    Command,
    auth::{AccessRequest, Caller},
    prefix_end,
    quota::{QUOTAS_MAX, Quota, Usage},
};

use super::{Client, ClientResult, Error};

/// A user may send the requests of this period at once.
const BURST: Duration = Duration::from_secs(1);

/// For each user with a quota, the time until which its requests have used up its rate.
#[derive(Debug, Default)]
pub(super) struct RequestRates(Mutex<BTreeMap<Arc<str>, Instant>>);

impl RequestRates {
    /// Counts a request. If it exceeds the rate, returns how long to wait instead.
    fn admit(&self, user: &Arc<str>, per_s: u32, now: Instant) -> Result<(), Duration> {
        let mut users = self.0.lock();
        if users.len() > 2 * QUOTAS_MAX {
            users.retain(|_, until| *until > now);
        }
        let until = users.entry(Arc::clone(user)).or_insert(now);
        let next = now.max(*until) + Duration::from_secs(1) / per_s;
        if next > now + BURST {
            return Err(next - (now + BURST));
        }
        *until = next;
        Ok(())
    }
}

impl Client {
    /// Sets a quota, or removes it if it has no limit. Requires the root role.
    ///
    /// # Errors
    /// Returns [`Rejected::InvalidQuota`](tripod_storage::Rejected::InvalidQuota), or fails if the
    /// cluster is unavailable or below cluster version 4.
    pub async fn set_quota(&self, quota: Quota) -> ClientResult<()> {
        let (header, _) = self.propose(Command::SetQuota(Box::new(quota))).await?;
        Ok((header, ()))
    }

    /// Returns the quotas of the prefixes and users that the caller may read, with their usage.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable.
    pub async fn quotas(&self) -> ClientResult<Vec<(Quota, Usage)>> {
        self.read_auth(AccessRequest::Authenticated, |state| {
            let is_visible = |(quota, _): &(Quota, Usage)| match quota {
                Quota::Prefix { prefix, .. } => {
                    let watch =
                        AccessRequest::Watch { key: prefix, range_end: &prefix_end(prefix) };
                    self.authorize(state, &watch).is_ok()
                }
                Quota::User { name, .. } => {
                    self.authorize(state, &AccessRequest::User(name)).is_ok()
                }
            };
            Ok(state.quotas().into_iter().filter(is_visible).collect())
        })
        .await
    }

    /// Counts a request of this client's caller.
    ///
    /// # Errors
    /// Returns [`Error::RateQuota`] if it exceeds the caller's quota.
    pub(crate) fn check_request_rate(&self) -> Result<(), Error> {
        self.admit_request(&self.caller).map_err(|(error, _)| self.metrics.rejected(error))
    }

    /// Counts a message of a stream, once the quota of `caller` allows it. A rejection would end the
    /// stream for all of its watchers.
    pub(crate) async fn pace_request(&self, caller: &Caller) {
        while let Err((_, wait)) = self.admit_request(caller) {
            tokio::time::sleep(wait).await;
        }
    }

    fn admit_request(&self, caller: &Caller) -> Result<(), (Error, Duration)> {
        let Caller::User { name, .. } = caller else { return Ok(()) };
        let Some(per_s) = self.node.state().read().requests_per_s_max(name) else { return Ok(()) };
        let admitted = self.request_rates.admit(name, per_s, Instant::now());
        admitted.map_err(|wait| (Error::RateQuota { user: name.to_string(), per_s }, wait))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn admits_a_burst_of_one_second_and_then_the_rate() {
        let (rates, start, user) = (RequestRates::default(), Instant::now(), "a".into());
        let admitted = |at_ms| {
            let now = start + Duration::from_millis(at_ms);
            (0..100).filter(|_| rates.admit(&user, 10, now).is_ok()).count()
        };
        assert_eq!([0, 99, 100, 600, 60_000].map(admitted), [10, 0, 1, 5, 10]);
        let now = start + Duration::from_secs(60);
        assert_eq!(rates.admit(&user, 10, now), Err(Duration::from_millis(100)));
        assert_eq!(rates.admit(&"b".into(), 10, now), Ok(()));
    }
}

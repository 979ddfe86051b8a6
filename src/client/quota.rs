//! Quotas of prefixes and users. Apply enforces the former, and each member the latter.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;
use tripod_storage::{
    Command, Rejected,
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
    /// Counts a request, and returns how long it must wait for its turn. Unless it `may_wait`, such a
    /// request is not counted.
    fn admit(&self, user: &Arc<str>, per_s: u32, may_wait: bool, now: Instant) -> Duration {
        let mut users = self.0.lock();
        if users.len() > 2 * QUOTAS_MAX {
            users.retain(|_, until| *until > now);
        }
        let until = users.entry(Arc::clone(user)).or_insert(now);
        let next = now.max(*until) + Duration::from_secs(1) / per_s;
        let wait = next.saturating_duration_since(now + BURST);
        if may_wait || wait.is_zero() {
            *until = next;
        }
        wait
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

    /// Returns the quotas of the prefixes and users that the caller may read, with their usage. A
    /// caller who may set a quota sees it too.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable.
    pub async fn quotas(&self) -> ClientResult<Vec<(Quota, Usage)>> {
        self.read_auth(AccessRequest::Authenticated, |state| {
            let mut visible = Vec::new();
            for (quota, usage) in state.quotas() {
                let access = match (&quota, &self.caller) {
                    (Quota::User { name, .. }, Caller::User { name: own, .. })
                        if **own == **name =>
                    {
                        Ok(())
                    }
                    (Quota::User { name, .. }, _) => {
                        self.authorize(state, &AccessRequest::User(name))
                    }
                    (Quota::Prefix { prefix: key, .. }, _) => self.authorize(
                        state,
                        &AccessRequest::Watch { key, range_end: &prefix_end(key) },
                    ),
                };
                let set = Command::SetQuota(Box::new(quota.clone()));
                match self.authorize(state, &AccessRequest::Command(&set)).or(access) {
                    Ok(()) => visible.push((quota, usage)),
                    // The client must log in again, and would not learn that from a shorter list.
                    Err(Error::Rejected(stale @ Rejected::AuthOldRevision)) => return Err(stale),
                    Err(_) => {}
                }
            }
            Ok(visible)
        })
        .await
    }

    /// Counts a request of this client's caller.
    ///
    /// # Errors
    /// Returns [`Error::RateQuota`] if it exceeds the caller's quota.
    pub(crate) fn check_request_rate(&self) -> Result<(), Error> {
        match self.request_rate(&self.caller) {
            Some((user, per_s))
                if !self.request_rates.admit(user, per_s, false, Instant::now()).is_zero() =>
            {
                Err(self.metrics.rejected(Error::RateQuota { user: user.to_string(), per_s }))
            }
            _ => Ok(()),
        }
    }

    /// Counts a message of a stream, and returns how long it must wait, if at all. A rejection would
    /// end the stream for all of its watchers.
    pub(crate) fn pace_request(&self, caller: &Caller) -> Option<Duration> {
        let (user, per_s) = self.request_rate(caller)?;
        Some(self.request_rates.admit(user, per_s, true, Instant::now())).filter(|it| !it.is_zero())
    }

    /// Returns the name and the limit of a caller that has one.
    fn request_rate<'a>(&self, caller: &'a Caller) -> Option<(&'a Arc<str>, u32)> {
        match caller {
            Caller::User { name, .. } if self.auth_enabled() => {
                Some((name, self.node.state().read().requests_per_s_max(name)?))
            }
            _ => None,
        }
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
            (0..100).filter(|_| rates.admit(&user, 10, false, now).is_zero()).count()
        };
        assert_eq!([0, 99, 100, 600, 60_000].map(admitted), [10, 0, 1, 5, 10]);
        let now = start + Duration::from_secs(60);
        let waits_ms =
            [false, true, true].map(|may_wait| rates.admit(&user, 10, may_wait, now).as_millis());
        assert_eq!(waits_ms, [100, 100, 200]);
        assert!(rates.admit(&"b".into(), 10, false, now).is_zero());
    }
}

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

use super::{ClientResult, Error, Service};

/// A user may send the requests of this period at once.
const BURST: Duration = Duration::from_secs(1);
const SECOND: Duration = Duration::from_secs(1);

/// The requests of one user.
#[derive(Debug)]
struct Rate {
    /// The time until which they have used up its rate.
    until: Instant,
    /// The start of the second that `current` counts.
    second: Instant,
    current: u32,
    previous: u32,
}

impl Rate {
    fn advance(&mut self, now: Instant) -> &mut Self {
        if now >= self.second + 2 * SECOND {
            (self.second, self.previous, self.current) = (now, 0, 0);
        } else if now >= self.second + SECOND {
            (self.second, self.previous, self.current) = (self.second + SECOND, self.current, 0);
        }
        self
    }
}

/// The requests of each user with a quota.
#[derive(Debug, Default)]
pub(super) struct RequestRates(Mutex<BTreeMap<Arc<str>, Rate>>);

impl RequestRates {
    /// Counts a request, and returns how long it must wait for its turn. Unless it `may_wait`, such a
    /// request is not counted.
    fn admit(&self, user: &Arc<str>, per_s: u32, may_wait: bool, now: Instant) -> Duration {
        let mut users = self.0.lock();
        if users.len() > 2 * QUOTAS_MAX {
            users.retain(|_, rate| rate.until > now);
        }
        let idle = Rate { until: now, second: now, current: 0, previous: 0 };
        let rate = users.entry(Arc::clone(user)).or_insert(idle).advance(now);
        let next = now.max(rate.until) + SECOND / per_s;
        let wait = next.saturating_duration_since(now + BURST);
        if may_wait || wait.is_zero() {
            (rate.until, rate.current) = (next, rate.current + 1);
        }
        wait
    }

    fn used(&self, user: &str, now: Instant) -> u32 {
        self.0.lock().get_mut(user).map_or(0, |rate| rate.advance(now).previous)
    }
}

impl Service {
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

    /// Returns the requests of a user with a quota that this member accepted in the last full second.
    pub(crate) fn used_requests_per_s(&self, user: &str) -> u32 {
        self.request_rates.used(user, Instant::now())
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
        assert_eq!([0, 1, 2].map(|seconds| rates.used(&user, now + seconds * SECOND)), [0, 12, 0]);
    }
}

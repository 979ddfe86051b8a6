//! Limits how often a peer is dialed.

use std::time::Duration;

use tokio::time::Instant;

use super::LinkError;
use crate::peer::addresses::Address;

/// Bounds of the reconnect backoff.
const BACKOFF_MIN: Duration = Duration::from_millis(20);
pub(super) const BACKOFF_MAX: Duration = Duration::from_secs(1);

/// Exponential backoff for dialing one address. A canceled attempt counts as failed.
#[derive(Debug, Default)]
pub(super) struct Backoff {
    delay: Duration,
    pub(super) retry_at: Option<Instant>,
    /// Generation of the address last dialed.
    generation: u64,
    /// Consecutive attempts on that address.
    pub(super) attempts: u32,
    /// Error of the last attempt.
    pub(super) reason: String,
}

impl Backoff {
    /// Starts an attempt, or returns the last error if it is too early to retry.
    pub(super) fn start_attempt(&mut self, address: &Address) -> Result<(), LinkError> {
        if self.generation != address.generation {
            *self = Self { generation: address.generation, ..Self::default() };
        }
        let now = Instant::now();
        if self.retry_at.is_some_and(|retry_at| now < retry_at) {
            let reason = if self.reason.is_empty() {
                "connection attempt in progress"
            } else {
                &self.reason
            };
            return Err(LinkError::NotSent(format!("{reason} (will retry)")));
        }
        self.delay = (self.delay * 2).clamp(BACKOFF_MIN, BACKOFF_MAX);
        self.retry_at = Some(now + self.delay);
        self.attempts = self.attempts.wrapping_add(1);
        Ok(())
    }

    pub(super) fn reset(&mut self) {
        *self = Self { generation: self.generation, ..Self::default() };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_change_resets_backoff() {
        let address =
            |generation| Address { urls: Default::default(), advertised: None, generation };
        let retry_at = Some(Instant::now() + Duration::from_secs(3_600));
        let mut backoff =
            Backoff { retry_at, delay: BACKOFF_MAX, generation: 1, ..Backoff::default() };
        backoff.start_attempt(&address(1)).unwrap_err();
        backoff.start_attempt(&address(2)).unwrap();
        assert_eq!(backoff.delay, BACKOFF_MIN);
    }
}

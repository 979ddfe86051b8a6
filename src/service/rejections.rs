//! Counts the requests that a limit rejected.

use std::sync::atomic::{AtomicU64, Ordering};

use tripod_storage::Rejected;

use super::Error;

/// The metric label of each limit, and whether it causes an error.
type Limit = (&'static str, fn(&Error) -> bool);

const LIMITS: [Limit; 10] = [
    ("quota", |error| matches!(error, Error::Rejected(Rejected::NoSpace))),
    ("request_size", |error| matches!(error, Error::TooLarge)),
    ("response_size", |error| matches!(error, Error::Rejected(Rejected::ResponseTooLarge))),
    ("auth_size", |error| matches!(error, Error::Rejected(Rejected::AuthTooLarge))),
    ("delete_size", |error| matches!(error, Error::Rejected(Rejected::DeleteTooLarge))),
    ("lease_size", |error| matches!(error, Error::Rejected(Rejected::LeaseFull))),
    ("prefix_quota", |error| {
        matches!(error, Error::Rejected(Rejected::ByteQuota { .. } | Rejected::KeyQuota { .. }))
    }),
    ("user_quota", |error| matches!(error, Error::RateQuota { .. })),
    ("lease_count", |error| matches!(error, Error::TooManyLeases { .. })),
    ("reserved_space", |error| matches!(error, Error::Rejected(Rejected::SpaceReserved))),
];

/// The number of rejected requests per limit.
#[derive(Debug, Default)]
pub(crate) struct Rejections([AtomicU64; LIMITS.len()]);

impl Rejections {
    /// Counts `error` if a limit caused it, and returns it.
    pub(super) fn count(&self, error: impl Into<Error>) -> Error {
        let error = error.into();
        if let Some(i) = LIMITS.iter().position(|(_, causes)| causes(&error)) {
            self.0[i].fetch_add(1, Ordering::Relaxed);
        }
        error
    }

    /// Returns the label and count of each limit.
    pub(crate) fn read(&self) -> impl Iterator<Item = (&'static str, u64)> {
        let counts = self.0.iter().map(|count| count.load(Ordering::Relaxed));
        LIMITS.into_iter().map(|(label, _)| label).zip(counts)
    }
}

//! The control plane's share of a member's memory limit, and how close the process is to it.
//!
//! The measure is the resident memory of the whole process, so it includes what nobody thought of
//! counting. The control plane gives way before the limit is reached, and leaves the rest to the
//! store. See `docs/multi-tenancy.md`.

use std::{cell::Cell, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::settings::Environment;

/// The most memory that a request body or an object may take in a decoded form.
pub(crate) const DECODED_BYTES_MAX: usize = 32 << 20;
/// How long a measurement is used.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(5);
/// How often a thread returns its free memory under pressure, which takes some milliseconds.
const RELEASE_INTERVAL: Duration = Duration::from_millis(100);
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// How close the process is to its limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Pressure {
    /// Below half of it.
    #[default]
    None,
    /// What can be rebuilt is dropped, and heavy flows and namespaces are refused.
    High,
    /// Above two thirds. Only administrators, heartbeats and health checks are served, and the
    /// connections of the heaviest flows are closed.
    Critical,
}

#[derive(Debug, Default)]
struct Sample {
    at: Option<Instant>,
    resident_bytes: u64,
    warned_at: Option<Instant>,
}

/// A memory limit, and the last measurement. By default, there is no limit.
#[derive(Debug, Default)]
pub(crate) struct Memory {
    limit: Option<(u64, Arc<dyn Environment>)>,
    sample: Mutex<Sample>,
}

fn is_due(last: Option<Instant>, now: Instant, interval: Duration) -> bool {
    last.is_none_or(|last| now >= last + interval)
}

impl Memory {
    pub(crate) fn new(limit_bytes: u64, environment: Arc<dyn Environment>) -> Self {
        Self { limit: Some((limit_bytes, environment)), sample: Mutex::default() }
    }

    pub(crate) fn limit_bytes(&self) -> u64 {
        self.limit.as_ref().map_or(u64::MAX, |(bytes, _)| *bytes)
    }

    /// Returns the limit divided by `divisor`.
    pub(crate) fn share(&self, divisor: u64) -> usize {
        usize::try_from(self.limit_bytes() / divisor).unwrap_or(usize::MAX)
    }

    /// Returns the memory from which a flow or a namespace is heavy.
    pub(crate) fn heavy_bytes(&self) -> usize {
        self.share(128)
    }

    /// Measures the pressure. Unless there is none, the calling thread also returns its free memory.
    pub(crate) fn pressure(&self) -> Pressure {
        thread_local!(static RELEASED_AT: Cell<Option<Instant>> = const { Cell::new(None) });
        let level = self.level();
        if level > Pressure::None && is_due(RELEASED_AT.get(), Instant::now(), RELEASE_INTERVAL) {
            RELEASED_AT.set(Some(Instant::now()));
            tripod_allocator::release_memory();
        }
        level
    }

    /// Only measures the pressure, as a thread of the store must.
    pub(crate) fn level(&self) -> Pressure {
        let Some((limit_bytes, environment)) = &self.limit else { return Pressure::None };
        let now = Instant::now();
        let mut sample = self.sample.lock();
        if is_due(sample.at, now, SAMPLE_INTERVAL) {
            (sample.at, sample.resident_bytes) = (Some(now), environment.resident_bytes());
        }
        let resident_bytes = sample.resident_bytes;
        if resident_bytes < limit_bytes / 2 {
            return Pressure::None;
        }
        if is_due(sample.warned_at, now, WARNING_INTERVAL) {
            sample.warned_at = Some(now);
            tracing::warn!(
                resident_bytes,
                limit_bytes,
                "over half of the memory limit is in use, so the Kubernetes API refuses work; \
                 delete objects, or raise --memory-limit-bytes"
            );
        }
        if resident_bytes < limit_bytes / 3 * 2 { Pressure::High } else { Pressure::Critical }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use std::{
        alloc::System,
        sync::atomic::{AtomicU64, Ordering::Relaxed},
    };

    use super::*;
    use crate::Metered;

    #[global_allocator]
    static ALLOCATOR: Metered<System> = Metered(System);

    #[derive(Debug, Default)]
    struct Process(AtomicU64);

    impl Environment for Process {
        fn unix_time(&self) -> Duration {
            Duration::ZERO
        }

        fn random(&self) -> u64 {
            0
        }

        fn resident_bytes(&self) -> u64 {
            self.0.load(Relaxed)
        }
    }

    /// Returns a limit of 1,000 MiB, and a function that sets the MiB in use.
    pub(crate) fn limited() -> (Arc<Memory>, impl Fn(u64)) {
        let process = Arc::new(Process::default());
        let memory = Arc::new(Memory::new(1000 << 20, process.clone()));
        (Arc::clone(&memory), move |mib| {
            process.0.store(mib << 20, Relaxed);
            memory.sample.lock().at = None;
        })
    }
}

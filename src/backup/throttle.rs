//! Limits the rate of a backup's I/O, and cancels it.

use std::{
    cell::Cell,
    fmt, io,
    time::{Duration, Instant},
};

/// Shorter delays accumulate, so that small reads do not each sleep.
const SLEEP_MIN: Duration = Duration::from_millis(2);
/// Longest time between checks for cancellation.
const SLEEP_MAX: Duration = Duration::from_millis(50);

/// Paces one thread's I/O.
pub struct Throttle {
    bytes_per_second: u64,
    proceed: Box<dyn Fn(u64) -> bool>,
    bytes: Cell<u64>,
    ready_at: Cell<Instant>,
}

impl fmt::Debug for Throttle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Throttle").field("bytes", &self.bytes).finish_non_exhaustive()
    }
}

impl Throttle {
    /// Creates a throttle; a rate of zero means no limit. `proceed` receives the number of bytes
    /// processed so far, and cancels the operation by returning false.
    pub fn new(bytes_per_second: u64, proceed: impl Fn(u64) -> bool + 'static) -> Self {
        let (bytes, ready_at) = (Cell::new(0), Cell::new(Instant::now()));
        Self { bytes_per_second, proceed: Box::new(proceed), bytes, ready_at }
    }

    /// Sleeps until `bytes` more are within the rate. Fails if the operation was canceled.
    pub(super) fn pass(&self, bytes: usize) -> io::Result<()> {
        let bytes = bytes as u64;
        self.bytes.set(self.bytes.get() + bytes);
        let nanos = bytes.saturating_mul(1_000_000_000).checked_div(self.bytes_per_second);
        // Idle time earns no credit, which would allow a burst.
        let from = self.ready_at.get().max(Instant::now());
        self.ready_at.set(from + Duration::from_nanos(nanos.unwrap_or(0)));
        loop {
            if !(self.proceed)(self.bytes.get()) {
                return Err(io::Error::other("the backup was canceled"));
            }
            let delay = self.ready_at.get().saturating_duration_since(Instant::now());
            if delay < SLEEP_MIN {
                return Ok(());
            }
            std::thread::sleep(delay.min(SLEEP_MAX));
        }
    }
}

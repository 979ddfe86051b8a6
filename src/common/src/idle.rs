//! Returns unused allocator memory to the operating system when a thread becomes idle.

use std::time::Duration;

use tokio::{runtime::Handle, time};
use tripod_allocator::{IdleTracker, release_memory};

/// Interval between utilization checks.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Utilization above which the thread counts as busy. Heartbeats and ticks stay below it.
const BUSY_PERCENT: u32 = 5;

/// Releases the calling thread's unused memory whenever it becomes idle. Must run on a
/// current-thread runtime, and never returns.
pub async fn release_idle_memory() {
    let metrics = Handle::current().metrics();
    let mut idle = IdleTracker::default();
    let mut before = Duration::ZERO;
    loop {
        time::sleep(CHECK_INTERVAL).await;
        let busy = metrics.worker_total_busy_duration(0);
        let was_busy = busy.saturating_sub(before) * 100 > CHECK_INTERVAL * BUSY_PERCENT;
        if idle.should_release(was_busy) {
            release_memory();
        }
        before = busy;
    }
}

//! Threads that come to rest after work give back the memory they hold and do not use.

use std::time::Duration;

use tokio::{runtime::Handle, time};
use tripod_allocator::{IdleTracker, release_memory};

/// How often a thread looks back at what it did.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Part of that time above which it worked: heartbeats and ticks are less.
const BUSY_PERCENT: u32 = 5;

/// Looks after the memory of the calling thread for as long as its runtime lives, which must be a
/// runtime of this one thread.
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

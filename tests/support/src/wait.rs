//! Polls conditions with a timeout.

use std::{
    future::Future,
    time::{Duration, Instant},
};

use anyhow::{Result, bail};

/// Returns the pause between checks. It grows, because a check that starts a process keeps a core busy.
fn pause(start: Instant) -> Duration {
    (start.elapsed() / 10).clamp(Duration::from_millis(20), Duration::from_millis(300))
}

/// Polls `condition` until it returns `Ok`. Fails with its last error after `timeout`.
pub async fn eventually<T, F, Fut>(
    description: &str,
    timeout: Duration,
    mut condition: F,
) -> Result<T>
where
    F: FnMut() -> Fut,
    Fut: Future<Output = Result<T>>,
{
    let start = Instant::now();
    loop {
        match condition().await {
            Ok(value) => return Ok(value),
            Err(error) if start.elapsed() > timeout => {
                bail!("{description}: timed out after {timeout:?}; last error: {error:#}")
            }
            Err(_) => tokio::time::sleep(pause(start)).await,
        }
    }
}

/// Blocking version of [`eventually`].
pub fn eventually_blocking<T>(
    description: &str,
    timeout: Duration,
    mut condition: impl FnMut() -> Result<T>,
) -> Result<T> {
    let start = Instant::now();
    loop {
        match condition() {
            Ok(value) => return Ok(value),
            Err(error) if start.elapsed() > timeout => {
                bail!("{description}: timed out after {timeout:?}; last error: {error:#}")
            }
            Err(_) => std::thread::sleep(pause(start)),
        }
    }
}

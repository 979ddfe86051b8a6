//! Tracks which controllers and control plane threads have failed, and restarts failed tasks.

use std::{collections::BTreeMap, panic::AssertUnwindSafe, pin::pin, sync::Arc, time::Duration};

use futures::FutureExt as _;
use parking_lot::Mutex;

use super::router::panic_message;

/// Delay before a task that panicked is restarted.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// How long a restarted task must run to count as healthy, so that a crash loop stays visible.
const RECOVERY_PERIOD: Duration = Duration::from_secs(2);

/// The failed components of one member. Clones share their state.
#[derive(Clone, Debug, Default)]
pub(crate) struct ControllerHealth(Arc<Mutex<BTreeMap<&'static str, String>>>);

impl ControllerHealth {
    /// Checks that no component has failed since it last started.
    ///
    /// # Errors
    /// Returns the failed components with their panic messages.
    pub(crate) fn check(&self) -> Result<(), String> {
        let failures = self.0.lock();
        let describe = |(name, cause): (&&str, &String)| format!("{name} panicked: {cause}");
        let failures: Vec<String> = failures.iter().map(describe).collect();
        if failures.is_empty() { Ok(()) } else { Err(failures.join("; ")) }
    }

    pub(super) fn set_failed(&self, name: &'static str, cause: String) {
        self.0.lock().insert(name, cause);
    }

    pub(super) fn set_healthy(&self, name: &'static str) {
        self.0.lock().remove(name);
    }

    /// Runs the task that `start` returns until it completes, and starts it again after each panic.
    pub(crate) async fn supervise<F: Future<Output = ()>>(
        &self,
        name: &'static str,
        mut start: impl FnMut() -> F,
    ) {
        loop {
            let mut task = pin!(AssertUnwindSafe(async { start().await }).catch_unwind());
            let outcome = match tokio::time::timeout(RECOVERY_PERIOD, &mut task).await {
                Ok(outcome) => outcome,
                Err(_) => {
                    self.set_healthy(name);
                    task.await
                }
            };
            let Err(payload) = outcome else { return };
            let cause = panic_message(&*payload);
            drop(payload);
            tracing::error!(task = name, cause, "task panicked; restarting it");
            self.set_failed(name, cause);
            tokio::time::sleep(RESTART_DELAY).await;
        }
    }
}

//! Tracks which controllers and control plane threads have failed or are stuck, and restarts failed tasks.

use std::{collections::BTreeMap, panic::AssertUnwindSafe, pin::pin, sync::Arc, time::Duration};

use futures::FutureExt as _;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::router::panic_message;
use crate::object::Key;

/// Delay before a task that panicked is restarted.
const RESTART_DELAY: Duration = Duration::from_secs(1);
/// How long a restarted task must run to count as healthy, so that a crash loop stays visible.
const RECOVERY_PERIOD: Duration = Duration::from_secs(2);
/// The manager takes a turn at least this often, unless something keeps its thread busy.
pub(super) const TURN_INTERVAL: Duration = Duration::from_secs(10);
/// Time without a turn from which the controllers count as stuck.
const STUCK_PERIOD: Duration = Duration::from_secs(30);
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
struct State {
    failures: BTreeMap<&'static str, String>,
    /// The start of the manager's last turn, while it runs.
    last_turn: Option<Instant>,
    /// The controller and key that the manager's thread works on, and since when, if that is known.
    step: Option<(&'static str, Key, Instant)>,
}

/// The failed components of one member. Clones share their state.
#[derive(Clone, Debug, Default)]
pub struct ControllerHealth(Arc<Mutex<State>>);

impl ControllerHealth {
    /// Checks that no component has failed since it last started.
    ///
    /// # Errors
    /// Returns the failed components with their panic messages.
    pub fn check(&self) -> Result<(), String> {
        let state = self.0.lock();
        let describe = |(name, cause): (&&str, &String)| format!("{name} panicked: {cause}");
        let failures: Vec<String> = state.failures.iter().map(describe).collect();
        if failures.is_empty() { Ok(()) } else { Err(failures.join("; ")) }
    }

    /// Says for how long the controllers have made no progress, if that is long. It can name a tenant's
    /// object, and does not concern the API, so it is not a part of [`Self::check`] and `/readyz`.
    #[must_use]
    pub fn stall(&self) -> Option<String> {
        let state = self.0.lock();
        let waited = Some(state.last_turn?.elapsed()).filter(|waited| *waited >= STUCK_PERIOD)?;
        // A short step at the end of a long turn is not to blame.
        let step = state.step.as_ref().filter(|(.., since)| since.elapsed() >= waited / 4);
        let cause = step.map(|(name, key, _)| format!(", in {name} for {key}; delete that object"));
        let (seconds, cause) = (waited.as_secs(), cause.unwrap_or_default());
        Some(format!(
            "the controllers have been stuck for {seconds} s{cause}; if this lasts, restart the member"
        ))
    }

    pub(super) fn set_failed(&self, name: &'static str, cause: String) {
        self.0.lock().failures.insert(name, cause);
    }

    pub(super) fn set_healthy(&self, name: &'static str) {
        self.0.lock().failures.remove(name);
    }

    /// Records the start of a turn of the manager, or with `None` that it has stopped.
    pub(super) fn set_turn(&self, started: Option<Instant>) {
        self.0.lock().last_turn = started;
    }

    /// Runs a step of `controller` for `key`, which are named if it does not end.
    pub(super) fn step<T>(
        &self,
        controller: &'static str,
        key: &Key,
        run: impl FnOnce() -> T,
    ) -> T {
        self.0.lock().step = Some((controller, key.clone(), Instant::now()));
        let result = run();
        self.0.lock().step = None;
        result
    }

    /// Logs an error for as long as the controllers are stuck. Needs another thread than theirs.
    pub(crate) async fn log_stalls(&self) {
        loop {
            let stall = self.stall().inspect(|stall| tracing::error!("{stall}"));
            tokio::time::sleep(if stall.is_some() { STUCK_PERIOD } else { CHECK_INTERVAL }).await;
        }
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

#[cfg(test)]
impl ControllerHealth {
    /// Pretends that the current turn and step began earlier by these times.
    pub(crate) fn backdate(&self, turn: Duration, step: Duration) {
        let mut state = self.0.lock();
        state.last_turn.iter_mut().for_each(|since| *since -= turn);
        state.step.iter_mut().for_each(|(.., since)| *since -= step);
    }
}

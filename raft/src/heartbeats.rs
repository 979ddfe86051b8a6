//! Triggers leader heartbeats at the configured interval. `Config::to_openraft` explains why
//! openraft's own interval is longer.

use std::time::Duration;

use tokio::time::{MissedTickBehavior, interval};

use crate::{
    lifecycle::Raft,
    queue::route::{Route, Routes},
};

/// Runs until the member stops.
pub(crate) async fn run(raft: Raft, routes: Routes, period: Duration) {
    let mut ticker = interval(period);
    ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticker.tick().await;
        if *routes.borrow() == Route::Local && raft.trigger().heartbeat().await.is_err() {
            return;
        }
    }
}

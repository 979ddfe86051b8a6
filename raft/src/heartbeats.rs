//! The leader's heartbeats, as often as the settings say; [`crate::Config`] tells why openraft sends fewer itself.

use std::time::Duration;

use tokio::time::{MissedTickBehavior, interval};

use crate::{
    lifecycle::Raft,
    route::{Route, Routes},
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

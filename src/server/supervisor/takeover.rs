//! Promotes this member's site when the primary site is gone and the tiebreaker agrees.

use std::{sync::Arc, time::Duration};

use tokio::time::{Instant, sleep};
use tripod_net::tls::Connector;

use super::Recovery;
use crate::centers::{
    deploy::coordinator::Coordinator,
    rules::{
        proof::Expected,
        tiebreaker::{Timing, takeover_delay},
    },
};

/// Interval between checks for a leader.
const INTERVAL: Duration = Duration::from_millis(250);
/// Delay before another attempt.
const BACKOFF: Duration = Duration::from_secs(2);
/// Interval between reminders of why this site does not take over.
const REMINDER_INTERVAL: Duration = Duration::from_secs(60);

/// Runs until dropped. `tls` reaches the members' client ports.
pub(super) async fn run(recovery: Arc<Recovery>, tls: Option<Arc<Connector>>) {
    let config = &recovery.config;
    let timing = Timing(Duration::from_millis(config.election_timeout_ms));
    let (mut led_at, mut logged) = (Instant::now(), None);
    loop {
        sleep(INTERVAL).await;
        let layout = recovery.layout.get();
        let delay = || {
            takeover_delay(layout.sites(), timing, &recovery.report(), &recovery.reachable_peers())
        };
        let Some(delay) = (config.site != layout.primary_site).then(delay).flatten() else {
            (led_at, logged) = (Instant::now(), None);
            continue;
        };
        if led_at.elapsed() < delay {
            continue;
        }
        let expected = Expected {
            policy: config.policy(),
            settings: config.durability_settings(),
            is_spread: false,
        };
        let (cluster, members) = (config.initial_cluster_token.clone(), layout.members.clone());
        let primary = layout.primary_site.clone();
        let coordinator =
            Coordinator::of_member(cluster, members, primary, (expected, timing), tls.clone());
        // Boxed, so that the idle task stays small.
        match Box::pin(coordinator.take_over(&config.site)).await {
            Ok(promoted) => tracing::warn!(
                promoted.epoch,
                "this site has taken over; when the primary site is back, run 'tripod center failback'"
            ),
            Err(error) => {
                let cause = error.reason().to_string();
                let is_known = |(known, at): &(String, Instant)| {
                    *known == cause && at.elapsed() < REMINDER_INTERVAL
                };
                if !logged.as_ref().is_some_and(is_known) {
                    tracing::warn!(
                        cause,
                        "this site has no leader and cannot take over yet; see 'tripod center status'"
                    );
                    logged = Some((cause, Instant::now()));
                }
                sleep(BACKOFF).await;
            }
        }
    }
}

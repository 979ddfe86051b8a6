//! Routing of requests to the current leader.

use std::time::Duration;

use tokio::sync::watch;

use crate::types::NodeId;

/// The leader, as known to this member.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Route {
    /// No leader is known.
    #[default]
    None,
    /// This member is the leader.
    Local,
    /// Another member is the leader.
    Remote(NodeId),
}

pub(crate) type Routes = watch::Receiver<Route>;

/// Awaits `response`, or returns `None` once the leader has changed from `route` and `grace` has
/// elapsed. This avoids waiting for a stalled or partitioned leader.
pub(crate) async fn until_leader_changes<T>(
    routes: &Routes,
    route: Route,
    grace: Duration,
    response: impl Future<Output = T>,
) -> Option<T> {
    let mut routes = routes.clone();
    let leader_changed = async {
        // An error means that this member is stopping, so no response will arrive.
        let _ = routes.wait_for(|current| *current != route).await;
        tokio::time::sleep(grace).await;
    };
    tokio::select! {
        biased;
        response = response => Some(response),
        () = leader_changed => None,
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    #[tokio::test]
    async fn request_is_abandoned_after_leader_change() {
        let (route, routes) = watch::channel(Route::Remote(1));
        let grace = Duration::from_millis(100);
        let result = until_leader_changes(&routes, Route::Remote(1), grace, async { 7 });
        assert_eq!(result.await, Some(7));
        let late = async {
            tokio::time::sleep(grace / 2).await;
            8
        };
        route.send_replace(Route::Remote(2));
        let result = until_leader_changes(&routes, Route::Remote(1), grace, late);
        assert_eq!(result.await, Some(8), "within the grace period");
        let never = until_leader_changes(&routes, Route::Remote(1), grace, pending::<u8>());
        assert_eq!(never.await, None);
        let request = until_leader_changes(&routes, Route::Remote(2), grace, pending::<u8>());
        assert!(tokio::time::timeout(2 * grace, request).await.is_err(), "leader is unchanged");
    }
}

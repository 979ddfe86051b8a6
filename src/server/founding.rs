//! Keeps members without data from founding a cluster beside one that has data.
//!
//! Invariant: a member founds a cluster only if every other initial member answers, has the same list,
//! and knows of no member that has run. Silence proves nothing: the silent one may have the only copy
//! of the data.

use std::{convert::Infallible, io, sync::Arc, time::Duration};

use futures::{
    FutureExt as _, StreamExt as _,
    future::BoxFuture,
    stream::{self, BoxStream},
};
use tokio::{
    net::{TcpListener, UnixListener},
    sync::watch,
    time::{Instant, sleep},
};
use tripod_raft::{ClusterInfo, PeerStream};

use super::{StartError, State, identity, peers};
use crate::{
    config::Config,
    server::peer_transport::{PeerListener, PeerSecurity},
};

/// Range of the delay between attempts. Members that start together find each other at once.
const BACKOFF_MIN: Duration = Duration::from_millis(10);
const BACKOFF_MAX: Duration = Duration::from_millis(300);
/// Interval between log messages about the wait.
const LOG_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of peers that are answered at once.
const CONNECTIONS_MAX: usize = 64;

/// Returns whether `info` is that of a peer that would found the cluster `cluster_id`, or has begun
/// to. A member publishes its name before it serves, so no write was acknowledged yet.
pub(super) fn is_new(info: &ClusterInfo, cluster_id: u64) -> bool {
    info.cluster_id == cluster_id
        && info.removed.is_empty()
        && info.members.values().all(|member| member.name.is_empty())
}

/// Repeats `attempt` until it succeeds, and reports each reason for waiting. Meanwhile, tells the
/// peers that ask that this member has no data.
pub(super) async fn wait<T>(
    config: &Config,
    tls: Option<&Arc<dyn PeerSecurity>>,
    state: &watch::Sender<State>,
    attempt: impl AsyncFn() -> Result<T, String>,
) -> Result<T, StartError> {
    let repeat = async {
        let (mut next_log, mut backoff) = (Instant::now() + BACKOFF_MAX, BACKOFF_MIN);
        loop {
            let reason = match attempt().await {
                Ok(result) => return result,
                Err(reason) => reason,
            };
            if Instant::now() >= next_log {
                next_log = Instant::now() + LOG_INTERVAL;
                tracing::warn!(
                    reason,
                    "this member has no data; waiting for a leader to join, or for all members \
                     to start without data"
                );
            }
            state.send_replace(State::WaitingToJoin { reason });
            sleep(backoff).await;
            backoff = (2 * backoff).min(BACKOFF_MAX);
        }
    };
    let listeners = peers::bind(config, tls)?;
    tokio::select! {
        result = repeat => Ok(result),
        Err(source) = report_empty(config, listeners) => {
            Err(StartError::Listen { url: config.listen_peer_urls.to_string(), source })
        }
    }
}

/// A connection, once its handshake is done.
type Accepted = BoxFuture<'static, io::Result<Box<dyn PeerStream>>>;

fn incoming(listener: PeerListener) -> io::Result<BoxStream<'static, io::Result<Accepted>>> {
    Ok(match listener {
        PeerListener::Tcp(listener, security) => {
            let listener = TcpListener::from_std(listener)?;
            let accepted = stream::poll_fn(move |context| listener.poll_accept(context).map(Some));
            let secure = move |(socket, _)| {
                let security = Arc::clone(&security);
                async move { Ok(security.accept(socket).await?.0) }.boxed()
            };
            accepted.map(move |accepted| accepted.map(&secure)).boxed()
        }
        PeerListener::Unix(listener, _, guard) => {
            let listener = UnixListener::from_std(listener)?;
            let accepted = stream::poll_fn(move |context| {
                let _file = &guard;
                listener.poll_accept(context).map(Some)
            });
            let plain = |(socket, _)| async { Ok(Box::new(socket) as Box<dyn PeerStream>) }.boxed();
            accepted.map(move |accepted| accepted.map(plain)).boxed()
        }
    })
}

async fn report_empty(config: &Config, listeners: Vec<PeerListener>) -> io::Result<Infallible> {
    let info =
        &ClusterInfo { cluster_id: identity::initial_ids(config).0, ..ClusterInfo::default() };
    stream::select_all(listeners.into_iter().map(incoming).collect::<io::Result<Vec<_>>>()?)
        .for_each_concurrent(CONNECTIONS_MAX, |accepted| async move {
            match accepted {
                // The peer reports a failure, and asks again.
                Ok(handshake) => {
                    if let Ok(stream) = handshake.await {
                        let _ = info.serve(stream, config.format_version_max).await;
                    }
                }
                Err(error) => {
                    tracing::warn!(%error, "failed to accept peer connection");
                    sleep(LOG_INTERVAL).await;
                }
            }
        })
        .await;
    std::future::pending().await
}

//! Peer listeners, connection timeouts, and why a starting member cannot reach its peers.

use std::{
    convert::Infallible,
    io,
    net::{TcpListener, ToSocketAddrs},
    sync::Arc,
    time::Duration,
};

use futures::future::join_all;
use tokio::sync::watch;
use tripod_net::frontend;
use tripod_raft::{ClusterInfo, MemberStatus, RaftNode};

use super::{StartError, State};
use crate::{
    config::{Config, Url},
    server::peer_transport::{PeerListener, PeerSecurity, PeerTimeouts, Plaintext, TcpTransport},
};

/// How long a member waits for a quorum before each look for the cause.
const DIAGNOSIS_INTERVAL: Duration = Duration::from_secs(4);

/// Keeps `state` up to date with the peers that a member that waits for a quorum cannot use, and why.
pub(super) async fn diagnose(
    node: &RaftNode,
    transport: &TcpTransport,
    state: &watch::Sender<State>,
) -> Infallible {
    let config = node.config();
    let problem = async |member: &MemberStatus| {
        let urls = &member.peer.peer_urls;
        let cause = match ClusterInfo::fetch_as(transport, urls, config.format_version_max).await {
            Ok(info) if [0, config.cluster_id].contains(&info.cluster_id) => return None,
            Ok(_) => "it belongs to another cluster".to_owned(),
            Err(error) => error.to_string(),
        };
        Some(format!("{}: {cause}", urls.join(",")))
    };
    loop {
        tokio::time::sleep(DIAGNOSIS_INTERVAL).await;
        let mut others = node.status().members;
        others.remove(&config.node_id);
        let problems = join_all(others.values().map(&problem)).await;
        let reason = problems.into_iter().flatten().collect::<Vec<_>>().join("; ");
        let next = match reason.is_empty() {
            true => State::WaitingForQuorum,
            false => State::WaitingForPeers { reason },
        };
        if !others.is_empty() && *state.borrow() != next {
            tracing::warn!(state = %next, "the member has not started yet");
            state.send_replace(next);
        }
    }
}

/// Returns the read and write timeouts of peer connections.
pub(super) fn timeouts(config: &Config) -> PeerTimeouts {
    PeerTimeouts { read: config.raft_read_timeout, write: config.raft_write_timeout }
}

/// Binds all peer listen URLs.
pub(super) fn bind(
    config: &Config,
    tls: Option<&Arc<dyn PeerSecurity>>,
) -> Result<Vec<PeerListener>, StartError> {
    let bind = |url: &Url| {
        let listen_error = |source| StartError::Listen { url: url.to_string(), source };
        if url.scheme().is_unix() {
            let (listener, file) =
                frontend::listen_unix(url.host().as_ref()).map_err(listen_error)?;
            return Ok(PeerListener::Unix(listener, url.host().to_owned(), file));
        }
        let listener = listen(url, config.socket_options.reuse_port).map_err(listen_error)?;
        let security: Arc<dyn PeerSecurity> = match tls {
            Some(tls) if url.scheme().is_secure() => Arc::clone(tls),
            _ => Arc::new(Plaintext),
        };
        Ok(PeerListener::Tcp(listener, security))
    };
    config.listen_peer_urls.iter().map(bind).collect()
}

/// Listens on the first address of `url` that can be bound.
pub(super) fn listen(url: &Url, reuse_port: bool) -> io::Result<TcpListener> {
    let mut last_error = io::ErrorKind::AddrNotAvailable.into();
    for address in url.authority().to_socket_addrs()? {
        match frontend::listen(address, reuse_port) {
            Ok(listener) => return Ok(listener),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

//! Client listener addresses and limits.

use std::{
    io,
    net::{SocketAddr, ToSocketAddrs as _},
    num::NonZeroUsize,
    time::Duration,
};

use tripod_net::{
    frontend::{self, Address, Distribution, Frontend, ListenerConfig, ListenerTls, Protocols},
    tls::Inventory,
    transport::{
        connection::{Http1Limits, Http2},
        h2::StreamBudget,
        limits::{Limits, STREAM_BUDGET_BYTES_MAX, STREAMS_MAX},
        unsent::{UNSENT_BYTES_MAX, UnsentBudget},
    },
};

use super::{GRPC_OVERHEAD_BYTES, StartError, security};
use crate::config::{Config, Url};

/// The part of the memory limit that allows one thread. A sixteenth of it holds the largest request.
const THREAD_MEMORY_BYTES: u64 = 256 << 20;
/// The effective duration of a keepalive setting of zero, which disables it.
const NEVER: Duration = Duration::from_secs(100 * 365 * 24 * 3600);

/// Returns the client listeners. If there are dedicated HTTP URLs, the others serve only gRPC.
fn client_listeners(
    config: &Config,
    tls: Option<&ListenerTls>,
) -> Result<Vec<ListenerConfig>, StartError> {
    let is_split = !config.listen_client_http_urls.is_empty();
    let grpc = if is_split { Protocols::Grpc } else { Protocols::Both };
    let client_urls = config.listen_client_urls.iter().map(|url| (url, grpc));
    let http_urls = config.listen_client_http_urls.iter().map(|url| (url, Protocols::Http));
    let mut listen = Vec::new();
    for (url, protocols) in client_urls.chain(http_urls) {
        let tls = tls.filter(|_| url.scheme().is_secure()).cloned();
        ListenerConfig { address: resolve_listen_url(url)?, tls, protocols }.add_to(&mut listen);
    }
    Ok(listen)
}

/// Resolves a listen URL, preferring IPv4.
pub(super) fn resolve_listen_url(url: &Url) -> Result<Address, StartError> {
    if url.scheme().is_unix() {
        return Ok(Address::Unix(url.host().into()));
    }
    let resolve_error = |source| StartError::Io { action: format!("resolve {url}"), source };
    let resolved: Vec<SocketAddr> =
        url.authority().to_socket_addrs().map_err(resolve_error)?.collect();
    let best = resolved.iter().find(|address| address.is_ipv4()).or(resolved.first());
    best.map(|address| Address::Tcp(*address))
        .ok_or_else(|| resolve_error(io::ErrorKind::AddrNotAvailable.into()))
}

fn workers(config: &Config) -> NonZeroUsize {
    let cores = std::thread::available_parallelism().unwrap_or(NonZeroUsize::MIN);
    NonZeroUsize::new(config.memory_share(THREAD_MEMORY_BYTES))
        .map_or(NonZeroUsize::MIN, |it| it.min(cores))
}

/// Returns the limits of client connections. As in etcd, zero disables a keepalive setting.
pub(super) fn h2_limits(config: &Config) -> Limits {
    let or_never = |time: Duration| if time.is_zero() { NEVER } else { time.min(NEVER) };
    let (default, share) = (Limits::default(), config.memory_share(16));
    let thread_share = share / workers(config).get();
    let message_bytes_max = config.max_request_bytes as usize + GRPC_OVERHEAD_BYTES;
    Limits {
        stream_budget: StreamBudget::new(share.min(STREAM_BUDGET_BYTES_MAX)),
        request_budget: StreamBudget::new(config.memory_share(8).max(2 * message_bytes_max)),
        unsent_budget: UnsentBudget::new(config.memory_share(8).min(UNSENT_BYTES_MAX)),
        thread_request_bytes_max: default.thread_request_bytes_max.min(thread_share),
        thread_response_bytes_max: default.thread_response_bytes_max.min(thread_share),
        message_bytes_max,
        streams_max: config.max_concurrent_streams.min(STREAMS_MAX),
        ping_interval_min: config.grpc_keepalive_min_time,
        keepalive_interval: or_never(config.grpc_keepalive_interval),
        keepalive_timeout: or_never(config.grpc_keepalive_timeout),
        ..default
    }
}

/// Binds the client port, if there is one, before anything is started.
pub(super) fn bind_clients(
    config: &Config,
    inventory: &Inventory,
) -> Result<Option<frontend::BoundFrontend>, StartError> {
    let tls = security::client_tls(config, inventory)?;
    let listen = client_listeners(config, tls.as_ref())?;
    if listen.is_empty() {
        return Ok(None);
    }
    let distribution = Distribution::Acceptor {
        preferred: None,
        preferred_connections_max: frontend::PREFERRED_CONNECTIONS_MAX_DEFAULT,
    };
    let limits = h2_limits(config);
    let reuse_port = config.socket_options.reuse_port;
    let frontend = Frontend {
        listen,
        workers: Some(workers(config)),
        distribution,
        limits,
        reuse_port,
        connections_max: Some(connections_max(config)),
        ..Frontend::default()
    };
    Ok(Some(frontend.bind()?))
}

/// Returns the limit on the connections to the client port.
pub(super) fn connections_max(config: &Config) -> usize {
    let frontends = if config.orchestrator.listen.is_empty() { 1 } else { 2 };
    frontend::connections_max(frontends, config.memory_share(1))
}

/// Binds the client port of a member that is not serving. It refuses HTTP/2, so that gRPC load
/// balancers skip the member instead of sending it a share of their requests.
pub(super) fn bind_standby(
    config: &Config,
    inventory: &Inventory,
) -> Result<frontend::BoundFrontend, StartError> {
    let listen = client_listeners(config, security::standby_tls(config, inventory)?.as_ref())?;
    let frontend = Frontend {
        listen,
        workers: Some(NonZeroUsize::MIN),
        http1: Http1Limits { http2: Http2::Refused, ..Http1Limits::default() },
        reuse_port: config.socket_options.reuse_port,
        ..Frontend::default()
    };
    Ok(frontend.bind()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connection_limits_follow_flags() {
        let mut config = Config {
            max_concurrent_streams: 7,
            grpc_keepalive_min_time: Duration::from_secs(1),
            grpc_keepalive_interval: Duration::from_secs(2),
            grpc_keepalive_timeout: Duration::from_secs(3),
            max_request_bytes: 9,
            ..Config::default()
        };
        let limits = h2_limits(&config);
        assert_eq!((limits.streams_max, limits.message_bytes_max), (7, 9 + GRPC_OVERHEAD_BYTES));
        assert_eq!(limits.ping_interval_min, Duration::from_secs(1));
        let keepalive = |limits: &Limits| (limits.keepalive_interval, limits.keepalive_timeout);
        assert_eq!(keepalive(&limits), (Duration::from_secs(2), Duration::from_secs(3)));
        // Zero disables keepalive pings and their timeout.
        (config.grpc_keepalive_interval, config.grpc_keepalive_timeout) = Default::default();
        assert_eq!(keepalive(&h2_limits(&config)), (NEVER, NEVER));
    }
}

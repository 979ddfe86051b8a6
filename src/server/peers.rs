//! Peer listeners and connection timeouts.

use std::{
    io,
    net::{TcpListener, ToSocketAddrs},
    sync::Arc,
};

use super::StartError;
use crate::{
    config::{Config, Url},
    net::{
        frontend,
        peer::{PeerListener, PeerSecurity, PeerTimeouts, Plaintext},
    },
};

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

//! Peer connections over Unix sockets, such as `unix:///run/a.sock`. They are unencrypted, and any
//! process that can open the socket is trusted.

use std::{io, os::unix::net::UnixListener as StdListener};

use tokio::net::{UnixListener, UnixStream};
use tripod_raft::{PeerIdentity, PeerStream, RaftNode};

use super::{ACCEPT_BACKOFF, UnixSocketGuard};

/// Returns the socket path of a `unix:` URL, or `None` for other schemes.
pub(super) fn path(url: &str) -> Option<&str> {
    let path = url.strip_prefix("unix:")?;
    Some(path.strip_prefix("//").unwrap_or(path))
}

pub(super) async fn connect(path: &str) -> io::Result<Box<dyn PeerStream>> {
    Ok(Box::new(UnixStream::connect(path).await?))
}

/// Serves peers on the consensus thread until the member stops.
pub(super) async fn accept(
    node: RaftNode,
    listener: StdListener,
    path: String,
    _guard: UnixSocketGuard,
) {
    let listener = match UnixListener::from_std(listener) {
        Ok(listener) => listener,
        Err(error) => return tracing::error!(%error, path, "failed to register peer listener"),
    };
    loop {
        match listener.accept().await {
            Ok((stream, _)) => {
                let (node, address) = (node.clone(), path.clone());
                tokio::task::spawn_local(async move {
                    let identity = PeerIdentity { address, certificate: None };
                    node.serve_peer(Box::new(stream), identity).await;
                });
            }
            Err(error) => {
                tracing::warn!(%error, path, "failed to accept peer connection");
                tokio::time::sleep(ACCEPT_BACKOFF).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_socket_path_from_url() {
        let cases = [
            ("unix:///run/a.sock", Some("/run/a.sock")),
            ("unix://localhost:2380", Some("localhost:2380")),
            ("unix:a.sock", Some("a.sock")),
            ("http://a:1", None),
        ];
        for (url, want) in cases {
            assert_eq!(path(url), want, "{url}");
        }
    }
}

//! TCP proxy from pods to the first reachable API server.
//!
//! It lets pods reach members that the kernel cannot forward to: those on loopback or known by name.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpSocket, TcpStream},
    time::{sleep, timeout},
};

use super::slots::Slots;
use crate::Client;

/// Port of the proxy on the cluster DNS address.
pub(super) const PORT: u16 = 6443;
/// Timeout for connecting to a member.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Maximum number of connections that wait to be accepted.
const BACKLOG: u32 = 1024;
/// Bounds the connections, each of which takes two of the agent's file descriptors.
static CONNECTIONS: Slots = Slots::new(1024);

/// Listens at an address that the agent and its standby process share while one replaces the other.
pub(super) fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = TcpSocket::new_v4()?;
    socket.set_reuseaddr(true)?;
    socket.set_reuseport(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

/// Runs the proxy to the members that `api` knows. Never returns.
pub(super) async fn serve(api: &Client, address: Ipv4Addr) {
    let listener = loop {
        match listen((address, PORT).into()) {
            Ok(listener) => break listener,
            Err(error) => {
                tracing::warn!(%error, "failed to bind API server proxy; retrying");
                sleep(CONNECT_TIMEOUT).await;
            }
        }
    };
    loop {
        let Ok((mut client, peer)) = listener.accept().await else {
            sleep(Duration::from_millis(100)).await;
            continue;
        };
        let Some(permit) = CONNECTIONS.try_acquire(peer.ip()) else { continue };
        let servers = api.config().servers;
        tokio::spawn(async move {
            let _permit = permit;
            for server in servers {
                if let Ok(Ok(mut member)) =
                    timeout(CONNECT_TIMEOUT, TcpStream::connect(&server)).await
                {
                    let _ = copy_bidirectional(&mut client, &mut member).await;
                    return;
                }
            }
        });
    }
}

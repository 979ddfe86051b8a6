//! TCP proxy from pods to the first reachable API server.
//!
//! It lets pods reach members that the kernel cannot forward to: those on loopback or known by name.

use std::time::Duration;

use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    time::{sleep, timeout},
};

use super::{Network, slots::Slots};

/// Port of the proxy on the cluster DNS address.
pub(super) const PORT: u16 = 6443;
/// Timeout for connecting to a member.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// Bounds the connections, each of which takes two of the agent's file descriptors.
static CONNECTIONS: Slots = Slots::new(1024);

/// Runs the proxy. Never returns.
pub(super) async fn serve(network: &Network) {
    let listener = loop {
        match TcpListener::bind((network.config.dns, PORT)).await {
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
        let servers = network.agent.client.config().servers;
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

//! The way of pods to the API server: through this agent, to whichever member answers.
//!
//! So it works from a pod also where members listen on this machine alone, and goes on when one of them dies.

use std::time::Duration;

use tokio::{
    io::copy_bidirectional,
    net::{TcpListener, TcpStream},
    time::{sleep, timeout},
};

use super::Network;

/// The port beside the DNS address.
pub(super) const PORT: u16 = 6443;
/// Time for a member to take a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// Never returns.
pub(super) async fn serve(network: &Network) {
    let listener = loop {
        match TcpListener::bind((network.config.dns, PORT)).await {
            Ok(listener) => break listener,
            Err(error) => {
                tracing::warn!(%error, "pods cannot reach the API server yet");
                sleep(CONNECT_TIMEOUT).await;
            }
        }
    };
    loop {
        let Ok((mut client, _)) = listener.accept().await else {
            sleep(Duration::from_millis(100)).await;
            continue;
        };
        let servers = network.agent.client.config().servers;
        tokio::spawn(async move {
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

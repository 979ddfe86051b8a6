//! Sockets, DNS and TLS for the control plane's outbound requests.

use std::{collections::HashMap, io, net::SocketAddr};

use futures::future::BoxFuture;
use parking_lot::RwLock;
use tokio::net::{TcpStream, lookup_host};
use tripod_control_plane::{
    ca::CertAndKey,
    outbound::{Connection, Identity, Network, Tls, Trust},
};
use tripod_net::tls::in_memory::{self, Roots};

use crate::config::Config;

/// Implements [`Network`] on the operating system.
#[derive(Debug)]
pub(super) struct SystemNetwork {
    identities: RwLock<HashMap<Identity, CertAndKey>>,
    member_ports: Vec<u16>,
}

impl SystemNetwork {
    pub(super) fn new(config: &Config, api_port: u16) -> Self {
        let listeners = [
            &config.listen_client_urls,
            &config.listen_client_http_urls,
            &config.listen_peer_urls,
            &config.listen_metrics_urls,
        ];
        let ports = listeners.into_iter().flat_map(|urls| urls.iter().map(|url| url.port()));
        Self { identities: RwLock::default(), member_ports: ports.chain([api_port]).collect() }
    }

    /// Sets a client certificate of later handshakes.
    pub(super) fn set_identity(&self, identity: Identity, certificate: CertAndKey) {
        self.identities.write().insert(identity, certificate);
    }
}

impl Network for SystemNetwork {
    fn resolve(&self, host: &str, port: u16) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
        let host = host.to_owned();
        Box::pin(async move { Ok(lookup_host((host, port)).await?.collect()) })
    }

    fn connect(&self, address: SocketAddr) -> BoxFuture<'static, io::Result<Connection>> {
        Box::pin(async move {
            let socket = TcpStream::connect(address).await?;
            socket.set_nodelay(true)?;
            Ok(Box::new(socket) as Connection)
        })
    }

    fn handshake(
        &self,
        connection: Connection,
        tls: &Tls,
    ) -> BoxFuture<'static, io::Result<Connection>> {
        let roots = match &tls.trust {
            Trust::Bundle(bundle) => Roots::Pem(bundle),
            Trust::System => Roots::System,
            Trust::Any => Roots::Any,
        };
        let identities = self.identities.read();
        let identity = tls.identity.and_then(|identity| identities.get(&identity));
        let identity = identity.map(|it| (it.certificate.as_str(), it.key.as_str()));
        let (connector, host) = (in_memory::connector(roots, identity), tls.server_name.clone());
        Box::pin(async move {
            Ok(Box::new(in_memory::connect(connector?, host, connection).await?) as Connection)
        })
    }

    fn is_member_port(&self, port: u16) -> bool {
        self.member_ports.contains(&port)
    }
}

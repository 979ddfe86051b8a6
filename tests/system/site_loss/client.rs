//! Clients that reach a rendered member with the operator's certificate.

use std::{
    io,
    net::Ipv4Addr,
    sync::Arc,
    task::{Context, Poll},
};

use anyhow::{Context as _, Result};
use futures::future::BoxFuture;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio_rustls::client::TlsStream;
use tonic::{
    codegen::Service,
    transport::{Endpoint, Uri},
};
use tripod::centers::{
    deploy::rendered::CLIENT_PORT,
    protocol::{MemberReport, RecoveryClient},
};
use tripod_net::tls::{Connector, Settings, Trust};
use tripod_test_support::client::{CALL_TIMEOUT, Client};

/// Opens TLS connections to one member.
#[derive(Clone)]
pub(super) struct Dialer {
    address: Ipv4Addr,
    connector: Arc<Connector>,
}

impl Dialer {
    /// `env` is the rendered `client/env` file, and `protocols` are offered with ALPN.
    pub(super) fn new(
        address: Ipv4Addr,
        env: &str,
        protocols: &'static [&'static [u8]],
    ) -> Result<Self> {
        let path = |name: &str| {
            let value = env.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
            value.map(Into::into).with_context(|| format!("client/env does not set {name}"))
        };
        let (cert_file, key_file) = (path("ETCDCTL_CERT")?, path("ETCDCTL_KEY")?);
        let settings = Settings { cert_file, key_file, protocols, ..Settings::default() };
        let connector = Connector::new(settings, Trust::File(path("ETCDCTL_CACERT")?))?;
        Ok(Self { address, connector: Arc::new(connector) })
    }

    async fn connect(&self) -> io::Result<TlsStream<TcpStream>> {
        let socket = TcpStream::connect((self.address, CLIENT_PORT)).await?;
        socket.set_nodelay(true)?;
        self.connector.connect(socket, &self.address.to_string()).await
    }

    /// Returns a gRPC client that reconnects as needed.
    pub(super) fn into_client(self) -> Result<Client> {
        let endpoint = Endpoint::from_shared(format!("http://{}:{CLIENT_PORT}", self.address))?;
        let endpoint = endpoint.connect_timeout(CALL_TIMEOUT).timeout(CALL_TIMEOUT);
        Ok(Client::from_channel(endpoint.connect_with_connector_lazy(self)))
    }

    /// Fetches the member's report on a new connection.
    pub(super) async fn report(&self) -> Result<MemberReport> {
        let url = format!("https://{}:{CLIENT_PORT}", self.address).parse()?;
        let mut client = RecoveryClient::new(url, Some(Arc::clone(&self.connector)));
        Ok(client.report(CALL_TIMEOUT).await?)
    }
}

impl Service<Uri> for Dialer {
    type Response = TokioIo<TlsStream<TcpStream>>;
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        let dialer = self.clone();
        Box::pin(async move { dialer.connect().await.map(TokioIo::new) })
    }
}

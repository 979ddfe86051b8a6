//! Networking: listeners, TLS, HTTP and gRPC framing, and outgoing connections.
//!
//! These modules are independent of the etcd and Kubernetes APIs that are served over them.

pub mod frontend;
pub mod http_client;
pub mod stream;
pub mod tls;
pub mod transport;

/// Returns an IPv4 address as such, also if a listener for both families has reported it.
#[must_use]
pub fn canonical(address: std::net::SocketAddr) -> std::net::SocketAddr {
    std::net::SocketAddr::new(address.ip().to_canonical(), address.port())
}

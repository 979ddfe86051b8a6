//! API-independent transport for HTTP/1.1, HTTP/2, gRPC and WebSocket connections.
//!
//! An API implements [`HttpHandler`](service::HttpHandler), [`Services`](service::Services) for
//! gRPC, or both, and registers them with a frontend through `Handlers`. This module recognizes
//! etcd's call metadata but does not depend on its message types.

pub mod body;
pub mod connection;
pub mod h2;
mod http1;
#[cfg(feature = "kubernetes")]
mod http2;
pub mod limits;
pub mod linger;
pub mod outbox;
mod read_rate;
pub mod service;
pub mod turns;
pub mod unsent;
mod uri_escape;
mod wake;
pub mod websocket;

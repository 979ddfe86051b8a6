//! WebSocket support for the JSON gateway (RFC 6455).
//!
//! A WebSocket is treated as one streaming POST: the client's messages form the request body as a
//! sequence of JSON documents, and each response line is sent as a message. All checks on a POST
//! therefore apply here, through the same code.
//!
//! | module | responsibility |
//! |---|---|
//! | `handshake` | upgrade validation and token extraction; no I/O |
//! | `frame` | frame codec; no I/O |
//! | `bridge` | read and write loops, keepalive pings, close handshake |
//!
//! Invariants:
//! - Payload is forwarded as it arrives. A declared length causes no allocation, and fragmentation
//!   costs no extra memory.
//! - Every wait is bounded. An idle client is pinged and then dropped, a client that stops reading
//!   hits the write deadline, and a handler that stops reading closes the WebSocket.
//! - Closing the WebSocket for any reason cancels its request.
//!
//! tungstenite provides the frame header codec and the accept key. Its message API is not used: it
//! reserves the length that a frame announces and buffers whole messages, which breaks the first
//! invariant.
//!
//! Not supported: extensions (compression) and WebSockets over HTTP/2 (RFC 8441). As in etcd, text
//! frames are not checked for UTF-8; the JSON parser does that.
//!
//! Source: RFC 6455, and frames recorded from etcd 3.5.1, whose gateway uses a similar proxy.

mod bridge;
mod frame;
mod handshake;
#[cfg(test)]
mod tests;

pub(super) use bridge::{PendingWebsocket, serve};
pub use handshake::{Accepted, accept, is_upgrade_request};

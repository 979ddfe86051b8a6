//! Websockets in front of the JSON gateway (RFC 6455).
//!
//! A websocket is one POST that goes on: the client's messages are the body of the request, one
//! JSON document after the other, and each line of the answer is a message to the client. So
//! everything that is checked for a POST is checked here, by the same code.
//!
//! | module | responsibility |
//! |---|---|
//! | `handshake` | upgrade validation and token extraction; no I/O |
//! | `frame` | frame codec; no I/O |
//! | `bridge` | read and write loops, keepalive pings, close handshake |
//!
//! Invariants:
//! - payload goes on as it arrives: an announced length makes nobody allocate, and a message in
//!   many small frames costs no more memory than one in a large frame;
//! - every wait has an end: a silent client is asked and then given up, one that takes nothing
//!   runs into the connection's write deadline, a call that takes no messages ends the websocket;
//! - whatever ends a websocket, its call is dropped with it.
//!
//! tungstenite provides the frame header codec and the accept key. Its message API is not used: it
//! reserves the length that a frame announces and buffers whole messages, which breaks the first
//! invariant.
//!
//! Absent: extensions (compression), websockets over HTTP/2 (RFC 8441), and, as in etcd, a check that
//! a text is UTF-8 (the JSON reader does that).
//! Source: RFC 6455; recorded frames of etcd 3.5.1, whose gateway stands behind a proxy of this kind.

mod bridge;
mod frame;
mod handshake;
#[cfg(test)]
mod tests;

pub(super) use bridge::{PendingWebsocket, serve};
pub use handshake::{Accepted, accept, is_upgrade_request};

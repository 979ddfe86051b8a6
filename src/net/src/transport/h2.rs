//! A purpose-built HTTP/2 server for gRPC.
//!
//! A general-purpose HTTP/2 stack uses more CPU per request than a put does. This one is optimized
//! for small unary calls and a few long-lived streams, and batches many responses into one write:
//! - `core`: the sans-I/O protocol (frames, header compression, streams, flow control and abuse
//!   limits);
//! - `calls`: the calls of a connection, polled by a single task with reusable wakers;
//! - `driver`: socket I/O and timers.
//!
//! Not supported: server push, priorities, response compression (gzip requests are accepted), and
//! upgrade from HTTP/1.1 (`h2c` requires prior knowledge).

mod budget;
mod call_poll;
mod calls;
mod core;
mod driver;
mod frame;
#[cfg(any(test, feature = "testing"))]
mod fuzz;
mod grpc;
mod head;
pub mod hpack;
mod http_call;
mod inbox;
mod receiving;
mod stream_call;
#[cfg(test)]
mod tests;

pub use budget::StreamBudget;
pub(crate) use driver::serve;
pub(crate) use frame::PREFACE;
#[cfg(any(test, feature = "testing"))]
pub use fuzz::fuzz_connection;

//! Descriptor-driven transcoding between JSON and protobuf.
//!
//! [`Schema`] compiles the descriptors into field tables once, and both directions stream over
//! their input without building a tree. A put takes about a microsecond each way.
//!
//! Invariants:
//! - no input causes a panic; depth is bounded by [`MESSAGE_DEPTH_MAX`] and [`SKIP_DEPTH_MAX`], and
//!   time is linear in the input;
//! - input that etcd 3.5 or 3.6 accepts is accepted with 3.5's semantics, except that unknown enum
//!   names are rejected (3.6 ignores them), so a misspelled `sort_order` cannot silently change the
//!   order;
//! - output matches 3.5: declaration order, proto names, zero values omitted, 64-bit numbers as
//!   strings.
//!
//! Source: recorded responses of etcd 3.5.1 and the proto3 JSON mapping,
//! <https://protobuf.dev/programming-guides/json/>.

mod base64;
mod decode;
mod documents;
mod encode;
mod integer;
mod reader;
mod schema;
#[cfg(test)]
mod tests;
mod wire;

pub use decode::Decoded;
pub use documents::Documents;
pub use encode::WireError;
pub(in crate::etcd) use encode::put_string;
pub use reader::JsonError;
pub use schema::{MessageId, Method, Schema, SchemaError};

/// Maximum message nesting depth in either direction. This fits the deepest transaction that etcd
/// accepts (128 levels of two messages each).
pub const MESSAGE_DEPTH_MAX: usize = 300;

/// Maximum nesting depth inside an unknown field, as in Go's JSON parser.
pub const SKIP_DEPTH_MAX: usize = 10_000;

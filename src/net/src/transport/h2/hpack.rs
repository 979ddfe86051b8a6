//! HPACK header compression: a decoder, a response encoder and a request encoder for our own
//! clients.
//!
//! Source: RFC 7541.

mod decoder;
mod encoder;
mod field;
mod huffman;
mod request;
mod static_table;

pub use decoder::{Decoder, HpackError};
pub(super) use encoder::Encoder;
pub use field::Field;
pub(super) use field::FieldKind;
pub use request::{RequestEncoder, TABLE_BYTES};

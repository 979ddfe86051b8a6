//! Header blocks of answers, read just enough to know how a call ended.
//!
//! Invariant: a remembered block is used only while the table stands as it did when the block was
//! decoded.

use std::rc::Rc;

use super::WireError;
use crate::net::transport::h2::hpack::{Decoder, Field};

/// Blocks remembered with their meaning; a unary call needs two (headers, trailers).
const KNOWN_BLOCKS_MAX: usize = 4;
/// Longest block worth remembering, in bytes: indexed fields take one byte each.
const KNOWN_BLOCK_BYTES_MAX: usize = 16;

/// What a header block said about the call.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Fields {
    /// `:status`.
    pub(super) status: Option<u16>,
    /// `grpc-status`.
    pub(super) grpc_status: Option<u32>,
    /// `grpc-message`, percent-encoded as it came.
    pub(super) message: String,
}

impl Fields {
    fn note(&mut self, field: &Field) {
        match field.name() {
            b":status" => self.status = field.value_text().parse().ok(),
            // A status that cannot be read is an error, never "ok".
            b"grpc-status" => {
                self.grpc_status = Some(field.value_text().parse().unwrap_or(u32::MAX));
            }
            b"grpc-message" => {
                self.message = String::from_utf8_lossy(field.value()).into_owned();
            }
            _ => {}
        }
    }

    /// Adds what a later block said.
    fn add(&mut self, later: &Self) {
        self.status = later.status.or(self.status);
        self.grpc_status = later.grpc_status.or(self.grpc_status);
        if !later.message.is_empty() {
            self.message.clone_from(&later.message);
        }
    }
}

/// Reads the header blocks of one connection.
#[derive(Debug)]
pub(super) struct Reader {
    decoder: Decoder,
    /// The decoder's table when `known` was read.
    generation: u64,
    known: Vec<(Vec<u8>, Fields)>,
    /// Fields of the last block, kept for their place.
    read: Vec<Rc<Field>>,
}

impl Reader {
    pub(super) fn new() -> Self {
        Self { decoder: Decoder::new(), generation: 0, known: vec![], read: vec![] }
    }

    /// Reads one whole block into `fields`, adding to what is there.
    pub(super) fn read(&mut self, block: &[u8], fields: &mut Fields) -> Result<(), WireError> {
        if let Some((_, known)) = self.known.iter().find(|(bytes, _)| bytes == block) {
            fields.add(known);
            return Ok(());
        }
        self.read.clear();
        self.decoder
            .decode(block, usize::MAX, &mut self.read)
            .map_err(|_| WireError::Protocol("malformed header block"))?;
        let mut fresh = Fields::default();
        self.read.iter().for_each(|field| fresh.note(field));
        fields.add(&fresh);
        if self.decoder.generation() != self.generation {
            self.generation = self.decoder.generation();
            self.known.clear();
        } else if block.len() <= KNOWN_BLOCK_BYTES_MAX && self.known.len() < KNOWN_BLOCKS_MAX {
            self.known.push((block.to_vec(), fresh));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Puts `grpc-status` into the table.
    fn inserting(status: &str) -> Vec<u8> {
        let length = u8::try_from(status.len()).unwrap();
        [&[0x40, 11], &b"grpc-status"[..], &[length], status.as_bytes()].concat()
    }

    fn read(reader: &mut Reader, block: &[u8]) -> Fields {
        let mut fields = Fields::default();
        reader.read(block, &mut fields).unwrap();
        fields
    }

    #[test]
    fn a_remembered_block_means_what_the_table_says_now() {
        let mut reader = Reader::new();
        assert_eq!(read(&mut reader, &inserting("0")).grpc_status, Some(0));
        for _ in 0..3 {
            assert_eq!(read(&mut reader, &[0xbe]).grpc_status, Some(0));
        }
        // A later insertion moves the entry: the same byte now means the new field.
        read(&mut reader, &inserting("14"));
        assert_eq!(read(&mut reader, &[0xbe]).grpc_status, Some(14));
        let both = read(&mut reader, &[0x88, 0xbf]);
        assert_eq!((both.status, both.grpc_status), (Some(200), Some(0)));
    }

    #[test]
    fn a_status_that_is_no_number_is_not_ok() {
        assert_eq!(read(&mut Reader::new(), &inserting("zero")).grpc_status, Some(u32::MAX));
    }
}

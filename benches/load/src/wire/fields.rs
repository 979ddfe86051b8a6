//! Decodes just enough of the response headers to determine the status of a call.
//!
//! Invariant: a cached block is used only while the HPACK dynamic table is unchanged since the
//! block was decoded.

use std::rc::Rc;

use tripod_net::transport::h2::hpack::{Decoder, Field};

use super::WireError;

/// Maximum number of cached blocks. A unary call needs two (headers and trailers).
const CACHED_BLOCKS_MAX: usize = 4;
/// Largest block worth caching. Indexed fields take one byte each.
const CACHED_BLOCK_BYTES_MAX: usize = 16;

/// The status fields of a header block.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Fields {
    /// `:status`.
    pub(super) status: Option<u16>,
    /// `grpc-status`.
    pub(super) grpc_status: Option<u32>,
    /// `grpc-message`, still percent-encoded.
    pub(super) message: String,
}

impl Fields {
    fn record(&mut self, field: &Field) {
        match field.name() {
            b":status" => self.status = field.value_text().parse().ok(),
            // Treat an unparsable status as an error.
            b"grpc-status" => {
                self.grpc_status = Some(field.value_text().parse().unwrap_or(u32::MAX));
            }
            b"grpc-message" => {
                self.message = String::from_utf8_lossy(field.value()).into_owned();
            }
            _ => {}
        }
    }

    /// Merges in the fields of a later block.
    fn merge(&mut self, later: &Self) {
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
    /// Generation of the dynamic table for which `cached` is valid.
    generation: u64,
    cached: Vec<(Vec<u8>, Fields)>,
    /// Decode buffer, kept to reuse its allocation.
    scratch: Vec<Rc<Field>>,
}

impl Reader {
    pub(super) fn new() -> Self {
        Self { decoder: Decoder::new(), generation: 0, cached: vec![], scratch: vec![] }
    }

    /// Decodes a complete block and merges it into `fields`.
    pub(super) fn read(&mut self, block: &[u8], fields: &mut Fields) -> Result<(), WireError> {
        if let Some((_, cached)) = self.cached.iter().find(|(bytes, _)| bytes == block) {
            fields.merge(cached);
            return Ok(());
        }
        self.scratch.clear();
        self.decoder
            .decode(block, usize::MAX, &mut self.scratch)
            .map_err(|_| WireError::Protocol("malformed header block"))?;
        let mut decoded = Fields::default();
        self.scratch.iter().for_each(|field| decoded.record(field));
        fields.merge(&decoded);
        if self.decoder.generation() != self.generation {
            self.generation = self.decoder.generation();
            self.cached.clear();
        } else if block.len() <= CACHED_BLOCK_BYTES_MAX && self.cached.len() < CACHED_BLOCKS_MAX {
            self.cached.push((block.to_vec(), decoded));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a block that inserts `grpc-status` into the dynamic table.
    fn insert_status_block(status: &str) -> Vec<u8> {
        let length = u8::try_from(status.len()).unwrap();
        [&[0x40, 11], &b"grpc-status"[..], &[length], status.as_bytes()].concat()
    }

    fn read(reader: &mut Reader, block: &[u8]) -> Fields {
        let mut fields = Fields::default();
        reader.read(block, &mut fields).unwrap();
        fields
    }

    #[test]
    fn table_change_invalidates_cache() {
        let mut reader = Reader::new();
        assert_eq!(read(&mut reader, &insert_status_block("0")).grpc_status, Some(0));
        for _ in 0..3 {
            assert_eq!(read(&mut reader, &[0xbe]).grpc_status, Some(0));
        }
        // A later insertion moves the entry: the same byte now means the new field.
        read(&mut reader, &insert_status_block("14"));
        assert_eq!(read(&mut reader, &[0xbe]).grpc_status, Some(14));
        let both = read(&mut reader, &[0x88, 0xbf]);
        assert_eq!((both.status, both.grpc_status), (Some(200), Some(0)));
    }

    #[test]
    fn non_numeric_status_is_an_error() {
        assert_eq!(
            read(&mut Reader::new(), &insert_status_block("zero")).grpc_status,
            Some(u32::MAX)
        );
    }
}

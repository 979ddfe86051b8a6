//! The HPACK encoder for the gRPC requests of our own clients.
//!
//! The first request adds the repeated fields to the server's dynamic table, and later requests
//! reference them with one byte each. Entries are never evicted; fields that do not fit are always
//! sent as literals.

use super::{
    encoder::{put_integer, put_string},
    static_table::STATIC_FIELDS,
};

/// Dynamic table size both sides start with, in bytes (RFC 7541 section 4.2, RFC 9113 6.5.2).
pub const TABLE_BYTES: usize = 4096;
/// Per-entry overhead in the dynamic table (RFC 7541 section 4.1).
const ENTRY_OVERHEAD_BYTES: usize = 32;

/// The fields in every request besides method, scheme and path, as (name, static name index or 0
/// for a literal, value). The authority is set per connection.
const COMMON: [(&[u8], usize, &[u8]); 4] = [
    (b":authority", 1, b""),
    (b"content-type", 31, b"application/grpc"),
    (b"te", 0, b"trailers"),
    (b"user-agent", 58, b"tripod"),
];

/// The sending half of a client connection's header compression.
#[derive(Debug)]
pub struct RequestEncoder {
    authority: Vec<u8>,
    /// The inserted paths and common fields, oldest first.
    inserted: Vec<(&'static [u8], Vec<u8>)>,
    /// Total size of the inserted entries. Never exceeds the server's table size.
    inserted_bytes: usize,
    limit_bytes: usize,
}

impl RequestEncoder {
    /// Creates an encoder for a server that allows a dynamic table of `table_bytes`.
    pub fn new(authority: &str, table_bytes: usize) -> Self {
        Self {
            authority: authority.as_bytes().to_vec(),
            inserted: vec![],
            inserted_bytes: 0,
            limit_bytes: table_bytes.min(TABLE_BYTES),
        }
    }

    /// Encodes the header block for a call to `path`, and returns whether it modifies the table. If
    /// it does, it must be sent exactly once, and all other cached blocks must be encoded again.
    pub fn block(&mut self, path: &str) -> (Vec<u8>, bool) {
        // `:method: POST` and `:scheme: http` are in the static table.
        let mut block = vec![0x83, 0x86];
        let before = self.inserted.len();
        // Each insertion shifts the existing indexes, so compute them as the block is written.
        self.field(&mut block, b":path", 4, path.as_bytes());
        for (name, index, value) in COMMON {
            let value = if name == b":authority" { self.authority.clone() } else { value.to_vec() };
            self.field(&mut block, name, index, &value);
        }
        (block, self.inserted.len() != before)
    }

    fn field(&mut self, block: &mut Vec<u8>, name: &'static [u8], name_index: usize, value: &[u8]) {
        let is_same = |(entry_name, entry_value): &(&[u8], Vec<u8>)| {
            *entry_name == name && entry_value == value
        };
        if let Some(position) = self.inserted.iter().position(is_same) {
            put_integer(block, 0x80, 7, STATIC_FIELDS.len() + self.inserted.len() - position);
            return;
        }
        let bytes = name.len() + value.len() + ENTRY_OVERHEAD_BYTES;
        let should_index = self.inserted_bytes + bytes <= self.limit_bytes;
        let (pattern, bits) = if should_index { (0x40, 6) } else { (0x00, 4) };
        put_integer(block, pattern, bits, name_index);
        if name_index == 0 {
            put_string(block, name);
        }
        put_string(block, value);
        if should_index {
            self.inserted_bytes += bytes;
            self.inserted.push((name, value.to_vec()));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{super::Decoder, *};

    #[test]
    fn request_blocks_shrink_to_one_byte_per_field() {
        let mut encoder = RequestEncoder::new("127.0.0.1:2379", TABLE_BYTES);
        let (first, changes) = encoder.block("/etcdserverpb.KV/Put");
        assert!(changes && first.len() > 60);
        let second = encoder.block("/etcdserverpb.KV/Put");
        assert_eq!(second, (vec![0x83, 0x86, 0xc2, 0xc1, 0xc0, 0xbf, 0xbe], false));
        let (third, changes) = encoder.block("/etcdserverpb.KV/Range");
        assert!(changes && third.len() > 20);
        let fourth = encoder.block("/etcdserverpb.KV/Put");
        assert_eq!(fourth, (vec![0x83, 0x86, 0xc3, 0xc2, 0xc1, 0xc0, 0xbf], false));
    }

    #[test]
    fn blocks_decode_identically_for_any_table_size() {
        for table_bytes in [TABLE_BYTES, 100, 0] {
            let mut encoder = RequestEncoder::new("a:1", table_bytes);
            let mut decoder = Decoder::new();
            for path in ["/p", "/p", "/q", "/p"] {
                let mut fields = Vec::new();
                let (block, changes) = encoder.block(path);
                let generation = decoder.generation();
                assert_eq!(decoder.decode(&block, usize::MAX, &mut fields), Ok(true));
                assert_eq!(decoder.generation() != generation, changes, "{table_bytes} {path}");
                let values: Vec<&str> = fields.iter().map(|field| field.value_text()).collect();
                let want = ["POST", "http", path, "a:1", "application/grpc", "trailers", "tripod"];
                assert_eq!(values, want, "{table_bytes}");
            }
        }
    }
}

//! gRPC over HTTP/2: message framing, timeouts and status messages.
//!
//! Source: gRPC over HTTP2, <https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md>.
//! Status messages match grpc-go's because clients compare them.

use std::{io::Read as _, time::Duration};

use bytes::Bytes;
use flate2::read::MultiGzDecoder;

use super::super::service::{Code, Status};

/// Bytes before each message: a compression flag and the length.
pub(super) const PREFIX_BYTES: usize = 5;
/// The only supported compression, as in etcd.
pub(super) const GZIP: &[u8] = b"gzip";
/// Initial buffer size for a large message. The buffer grows only as data arrives, so a forged
/// length cannot force an allocation.
const FIRST_RESERVE_BYTES: usize = 64 << 10;

/// Names of all services, used to distinguish an unknown method from an unknown service.
const SERVICES: [&str; 11] = [
    "etcdserverpb.KV",
    "etcdserverpb.Watch",
    "etcdserverpb.Lease",
    "etcdserverpb.Cluster",
    "etcdserverpb.Maintenance",
    "etcdserverpb.Auth",
    "v3lockpb.Lock",
    "v3electionpb.Election",
    "grpc.health.v1.Health",
    "grpc.reflection.v1.ServerReflection",
    "grpc.reflection.v1alpha.ServerReflection",
];

/// Returns whether the content type is `application/grpc`, with an optional suffix or parameters.
pub(super) fn is_grpc(content_type: &[u8]) -> bool {
    content_type
        .strip_prefix(b"application/grpc")
        .is_some_and(|rest| matches!(rest.first(), None | Some(b'+' | b';')))
}

/// Maximum bytes of client input echoed in an error, to prevent amplification.
const ECHO_BYTES_MAX: usize = 200;

/// The value of `grpc-timeout` is not 1 to 8 digits and a unit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct BadTimeout;

/// Parses a `grpc-timeout` value.
pub(super) fn parse_timeout(value: &[u8]) -> Result<Duration, BadTimeout> {
    let (unit, digits) = value.split_last().ok_or(BadTimeout)?;
    if digits.is_empty() || digits.len() > 8 || !digits.iter().all(u8::is_ascii_digit) {
        return Err(BadTimeout);
    }
    let number = digits.iter().fold(0_u64, |number, digit| number * 10 + u64::from(digit - b'0'));
    match unit {
        b'H' => Ok(Duration::from_secs(number * 3600)),
        b'M' => Ok(Duration::from_secs(number * 60)),
        b'S' => Ok(Duration::from_secs(number)),
        b'm' => Ok(Duration::from_millis(number)),
        b'u' => Ok(Duration::from_micros(number)),
        b'n' => Ok(Duration::from_nanos(number)),
        _ => Err(BadTimeout),
    }
}

/// Truncates client input for use in an error message.
fn truncate(text: &str) -> &str {
    let end =
        (0..=ECHO_BYTES_MAX.min(text.len())).rev().find(|index| text.is_char_boundary(*index));
    &text[..end.unwrap_or(0)]
}

/// Returns the status for a path that matches no method.
pub(super) fn unknown_method(path: &str) -> Status {
    let path = truncate(path);
    let text = match path.strip_prefix('/').unwrap_or(path).rsplit_once('/') {
        None => format!("malformed method name: {path:?}"),
        Some((service, method)) if SERVICES.contains(&service) => {
            format!("unknown method {method} for service {service}")
        }
        Some((service, _)) => format!("unknown service {service}"),
    };
    Status::new(Code::Unimplemented, text)
}

pub(super) fn unknown_encoding(name: &str) -> Status {
    let text =
        format!("grpc: Decompressor is not installed for grpc-encoding {:?}", truncate(name));
    Status::new(Code::Unimplemented, text)
}

pub(super) fn bad_timeout() -> Status {
    Status::new(Code::Internal, "malformed grpc-timeout")
}

pub(super) fn deadline_exceeded() -> Status {
    Status::new(Code::DeadlineExceeded, "context deadline exceeded")
}

pub(super) fn stopping() -> Status {
    Status::new(Code::Unavailable, "etcdserver: server stopped")
}

pub(super) fn no_message() -> Status {
    let text = "cardinality violation: received no request message from non-client-streaming RPC";
    Status::new(Code::Internal, text)
}

pub(super) fn multiple_messages() -> Status {
    let text =
        "cardinality violation: received multiple request messages for non-client-streaming RPC";
    Status::new(Code::Internal, text)
}

pub(super) fn truncated_message() -> Status {
    Status::new(Code::Internal, "unexpected EOF")
}

pub(super) fn too_much_buffered() -> Status {
    let text = "grpc: connection holds too many unread request bytes";
    Status::new(Code::ResourceExhausted, text)
}

/// The status of a unary call whose request does not fit the request budget.
pub(super) fn too_much_running() -> Status {
    let text = "grpc: the member is running too many large requests; retry later";
    Status::new(Code::ResourceExhausted, text)
}

/// Returns the prefix for an uncompressed message, which must be smaller than 4 GiB.
pub(super) fn prefix(message: &[u8]) -> [u8; PREFIX_BYTES] {
    let length = u32::try_from(message.len()).unwrap_or(u32::MAX);
    let [a, b, c, d] = length.to_be_bytes();
    [0, a, b, c, d]
}

/// Percent-encodes a status message for `grpc-message`.
pub(super) fn percent_encode(text: &str) -> Vec<u8> {
    const HEX: &[u8; 16] = b"0123456789ABCDEF";
    let mut out = Vec::with_capacity(text.len());
    for byte in text.bytes() {
        if (b' '..=b'~').contains(&byte) && byte != b'%' {
            out.push(byte);
        } else {
            let digit = |nibble: u8| HEX.get(usize::from(nibble)).copied().unwrap_or(b'0');
            out.extend_from_slice(&[b'%', digit(byte >> 4), digit(byte & 15)]);
        }
    }
    // Encode leading and trailing spaces, which would be stripped as header whitespace.
    if let Some(last) = out.last().filter(|last| **last == b' ') {
        debug_assert_eq!(*last, b' ');
        out.pop();
        out.extend_from_slice(b"%20");
    }
    if out.first() == Some(&b' ') {
        out.splice(..1, *b"%20");
    }
    out
}

/// Splits a stream's bytes into gRPC messages.
#[derive(Debug)]
pub(super) struct Deframer {
    message_bytes_max: usize,
    /// Whether the call declared gzip encoding.
    allows_compression: bool,
    /// Whether the current message is compressed.
    is_compressed: bool,
    prefix: [u8; PREFIX_BYTES],
    /// Number of prefix bytes received.
    prefix_length: usize,
    /// Length of the current message, once the prefix is complete.
    message_length: usize,
    message: Vec<u8>,
}

impl Deframer {
    pub(super) fn new(message_bytes_max: usize, allows_compression: bool) -> Self {
        Self {
            message_bytes_max,
            allows_compression,
            is_compressed: false,
            prefix: [0; PREFIX_BYTES],
            prefix_length: 0,
            message_length: 0,
            message: Vec::new(),
        }
    }

    /// Returns whether the input so far ends at a message boundary.
    pub(super) fn is_at_boundary(&self) -> bool {
        self.prefix_length == 0
    }

    /// Returns the memory used by the partial message.
    pub(super) fn buffered_bytes(&self) -> usize {
        self.message.capacity()
    }

    /// Consumes `input` up to the end of one message and returns it. The message is copied, so a
    /// service can keep it without pinning the read buffer.
    ///
    /// # Errors
    /// Returns `ResourceExhausted` if the compressed or decompressed size exceeds the limit, and
    /// `Internal` for an unknown format.
    pub(super) fn next(&mut self, input: &mut &[u8]) -> Result<Option<Bytes>, Status> {
        if self.prefix_length == 0
            && let Some((prefix, rest)) = input.split_first_chunk()
        {
            let length = self.parse_prefix(*prefix)?;
            if let Some((message, rest)) = rest.split_at_checked(length) {
                *input = rest;
                return match self.is_compressed {
                    true => self.decompress(message).map(Some),
                    false => Ok(Some(Bytes::copy_from_slice(message))),
                };
            }
        }
        self.next_buffered(input)
    }

    fn next_buffered(&mut self, input: &mut &[u8]) -> Result<Option<Bytes>, Status> {
        if self.prefix_length < PREFIX_BYTES {
            let take = input.len().min(PREFIX_BYTES - self.prefix_length);
            let (head, rest) = input.split_at(take);
            let end = self.prefix_length + take;
            if let Some(part) = self.prefix.get_mut(self.prefix_length..end) {
                part.copy_from_slice(head);
            }
            self.prefix_length = end;
            *input = rest;
            if self.prefix_length < PREFIX_BYTES {
                return Ok(None);
            }
            self.message_length = self.parse_prefix(self.prefix)?;
            self.message.reserve_exact(self.message_length.min(FIRST_RESERVE_BYTES));
        }
        let take = input.len().min(self.message_length - self.message.len());
        let (part, rest) = input.split_at(take);
        let spare = self.message.capacity() - self.message.len();
        if spare < take {
            // Doubles, but never past the message's end.
            let remaining = self.message_length - self.message.len();
            self.message.reserve_exact(self.message.len().max(take).min(remaining));
        }
        self.message.extend_from_slice(part);
        *input = rest;
        if self.message.len() < self.message_length {
            return Ok(None);
        }
        self.prefix_length = 0;
        let message = std::mem::take(&mut self.message);
        if self.is_compressed {
            self.decompress(&message).map(Some)
        } else {
            Ok(Some(message.into()))
        }
    }

    /// Decompresses a message, stopping at the size limit.
    fn decompress(&self, compressed: &[u8]) -> Result<Bytes, Status> {
        let max = self.message_bytes_max;
        let mut message = Vec::new();
        let mut decoder = MultiGzDecoder::new(compressed).take(max as u64 + 1);
        if let Err(error) = decoder.read_to_end(&mut message) {
            let text = format!("grpc: failed to decompress the received message: {error}");
            return Err(Status::new(Code::Internal, text));
        }
        if message.len() > max {
            let text = format!("grpc: received message after decompression larger than max {max}");
            return Err(Status::new(Code::ResourceExhausted, text));
        }
        Ok(message.into())
    }

    fn parse_prefix(&mut self, prefix: [u8; PREFIX_BYTES]) -> Result<usize, Status> {
        let [flag, length @ ..] = prefix;
        self.is_compressed = flag == 1;
        match flag {
            0 => {}
            1 if self.allows_compression => {}
            1 => {
                let text = "grpc: compressed flag set with identity or empty encoding";
                return Err(Status::new(Code::Internal, text));
            }
            _ => {
                let text = format!("grpc: received unexpected payload format {flag}");
                return Err(Status::new(Code::Internal, text));
            }
        }
        let length = u32::from_be_bytes(length) as usize;
        if length > self.message_bytes_max {
            let max = self.message_bytes_max;
            let text = format!("grpc: received message larger than max ({length} vs. {max})");
            return Err(Status::new(Code::ResourceExhausted, text));
        }
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn parses_timeouts_in_every_unit() {
        let cases: [(&str, Option<Duration>); 10] = [
            ("1H", Some(Duration::from_secs(3600))),
            ("2M", Some(Duration::from_secs(120))),
            ("3S", Some(Duration::from_secs(3))),
            ("4m", Some(Duration::from_millis(4))),
            ("5u", Some(Duration::from_micros(5))),
            ("99999999n", Some(Duration::from_nanos(99_999_999))),
            ("123456789n", None),
            ("S", None),
            ("-1S", None),
            ("", None),
        ];
        for (value, want) in cases {
            assert_eq!(parse_timeout(value.as_bytes()).ok(), want, "{value}");
        }
    }

    #[test]
    fn errors_truncate_echoed_input() {
        let long = "/\u{e4}%".repeat(2_000);
        assert!(unknown_method(&long).message.len() < 300);
        assert!(unknown_encoding(&long).message.len() < 300);
    }

    #[test]
    fn unknown_path_errors_match_grpc_go() {
        let cases = [
            ("/a.B/C", "unknown service a.B"),
            ("/etcdserverpb.KV/Nope", "unknown method Nope for service etcdserverpb.KV"),
            ("/nope", "malformed method name: \"/nope\""),
        ];
        for (path, want) in cases {
            assert_eq!(unknown_method(path).message, want);
        }
    }

    #[test]
    fn status_messages_are_percent_encoded() {
        let cases = [("a b", "a b"), ("50%", "50%25"), ("é\n", "%C3%A9%0A"), (" x ", "%20x%20")];
        for (text, want) in cases {
            assert_eq!(percent_encode(text), want.as_bytes());
        }
    }

    #[test]
    fn rejects_invalid_message_prefixes() {
        let cases: [(&[u8], Code, &str); 3] = [
            (
                &[0, 0, 0, 0, 11],
                Code::ResourceExhausted,
                "grpc: received message larger than max (11 vs. 10)",
            ),
            (
                &[1, 0, 0, 0, 1],
                Code::Internal,
                "grpc: compressed flag set with identity or empty encoding",
            ),
            (&[7, 0, 0, 0, 1], Code::Internal, "grpc: received unexpected payload format 7"),
        ];
        for (mut input, code, text) in cases {
            let error = Deframer::new(10, false).next(&mut input);
            assert_eq!(error, Err(Status::new(code, text)));
        }
    }

    #[test]
    fn decompression_respects_size_limit() {
        let compressed = |length: usize| {
            let mut encoder = flate2::write::GzEncoder::new(Vec::new(), Default::default());
            std::io::Write::write_all(&mut encoder, &vec![7; length]).unwrap();
            let compressed = encoder.finish().unwrap();
            let mut wire = prefix(&compressed);
            wire[0] = 1;
            [&wire, &compressed[..]].concat()
        };
        for chunk_size in [1, 10, 1 << 20] {
            let mut deframer = Deframer::new(1000, true);
            let mut next = |wire: &[u8]| {
                wire.chunks(chunk_size).find_map(|mut part| deframer.next(&mut part).transpose())
            };
            let plain = [&prefix(b"ab"), &b"ab"[..]].concat();
            assert_eq!(next(&compressed(1000)), Some(Ok(vec![7; 1000].into())));
            assert_eq!(
                next(&plain),
                Some(Ok(Bytes::from_static(b"ab"))),
                "compression is per message"
            );
            let error = next(&compressed(100_000)).unwrap().unwrap_err();
            assert_eq!(error.code, Code::ResourceExhausted);
        }
        let mut broken: &[u8] = &[1, 0, 0, 0, 3, b'x', b'y', b'z'];
        let error = Deframer::new(1000, true).next(&mut broken).unwrap_err();
        assert_eq!(error.code, Code::Internal);
    }

    proptest! {
        #[test]
        fn messages_survive_any_split(messages: Vec<Vec<u8>>, splits: Vec<u8>) {
            let mut wire = Vec::new();
            for message in &messages {
                wire.extend_from_slice(&prefix(message));
                wire.extend_from_slice(message);
            }
            let mut deframer = Deframer::new(1 << 20, false);
            let mut got = Vec::new();
            let mut rest = wire.as_slice();
            let mut splits = splits.iter().cycle();
            while !rest.is_empty() {
                let split = usize::from(*splits.next().unwrap_or(&7)).clamp(1, rest.len());
                let (mut chunk, tail) = rest.split_at(split);
                rest = tail;
                while let Some(message) = deframer.next(&mut chunk).unwrap() {
                    got.push(message.to_vec());
                }
                prop_assert!(chunk.is_empty());
            }
            prop_assert!(deframer.is_at_boundary());
            prop_assert_eq!(got, messages);
        }
    }
}

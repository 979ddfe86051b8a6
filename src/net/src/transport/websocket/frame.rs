//! Sans-I/O codec for RFC 6455 frames: decodes client frames and encodes server frames.
//!
//! Message payload is streamed and never accumulated. Only control frames, at most
//! [`CONTROL_BYTES_MAX`], are buffered until complete. A decoder must not be used after a
//! [`Violation`].

use std::io::Cursor;

use bytes::{Buf as _, Bytes, BytesMut};
use tungstenite::protocol::frame::FrameHeader;

/// Maximum payload of a control frame. Source: RFC 6455 section 5.5.
pub(super) const CONTROL_BYTES_MAX: usize = 125;

/// Frame opcodes, with their wire values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub(super) enum Opcode {
    Continuation = 0,
    Text = 1,
    Binary = 2,
    Close = 8,
    Ping = 9,
    Pong = 10,
}

/// Close codes. Source: RFC 6455 section 7.4.1.
pub(super) mod code {
    pub(in super::super) const NORMAL: u16 = 1000;
    pub(in super::super) const GOING_AWAY: u16 = 1001;
    pub(in super::super) const PROTOCOL: u16 = 1002;
    pub(in super::super) const TOO_LARGE: u16 = 1009;
    pub(in super::super) const INTERNAL: u16 = 1011;
    pub(in super::super) const TRY_AGAIN: u16 = 1013;
}

/// A decoded unit of client input.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Event {
    /// A chunk of message payload.
    Data {
        /// The next bytes of the message.
        bytes: Bytes,
        /// Whether this chunk completes the message.
        is_final: bool,
    },
    /// A ping, whose payload must be echoed.
    Ping(Bytes),
    /// A pong.
    Pong,
    /// A close frame with an optional status code.
    Close(Option<u16>),
}

/// A protocol violation, with the code and reason for the close frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Violation {
    pub(super) code: u16,
    pub(super) reason: &'static str,
}

fn protocol_error(reason: &'static str) -> Violation {
    Violation { code: code::PROTOCOL, reason }
}

/// Incremental decoder for client frames.
#[derive(Debug)]
pub(super) struct Decoder {
    /// Maximum payload of a message.
    message_bytes_max: u64,
    /// Declared length of the current message so far, or `None` between messages.
    message_length: Option<u64>,
    /// The data frame being decoded.
    frame: Option<Payload>,
}

/// Decoding state of a frame's payload.
#[derive(Debug)]
struct Payload {
    remaining: u64,
    mask: [u8; 4],
    fin: bool,
}

/// A frame header.
struct Header {
    fin: bool,
    opcode: Opcode,
    length: u64,
    mask: [u8; 4],
    /// Encoded size of the header.
    size: usize,
}

impl Decoder {
    /// Creates a decoder that limits each message to `message_bytes_max`.
    pub(super) fn new(message_bytes_max: usize) -> Self {
        let message_bytes_max = u64::try_from(message_bytes_max).unwrap_or(u64::MAX);
        Self { message_bytes_max, message_length: None, frame: None }
    }

    /// Decodes the next event from `input`. Returns `None` if more bytes are needed.
    ///
    /// # Errors
    /// [`Violation`], after which the WebSocket must be closed.
    pub(super) fn next(&mut self, input: &mut BytesMut) -> Result<Option<Event>, Violation> {
        if self.frame.is_none() {
            let Some(header) = Header::peek(input)? else { return Ok(None) };
            if header.opcode as u8 >= Opcode::Close as u8 {
                return decode_control(&header, input);
            }
            self.start_frame(&header)?;
            input.advance(header.size);
        }
        Ok(self.decode_payload(input))
    }

    /// Starts decoding a data frame.
    fn start_frame(&mut self, header: &Header) -> Result<(), Violation> {
        let before = match (header.opcode, self.message_length) {
            (Opcode::Continuation, None) => {
                return Err(protocol_error("continuation after final message frame"));
            }
            (Opcode::Continuation, Some(before)) => before,
            (_, None) => 0,
            (_, Some(_)) => return Err(protocol_error("message start before final message frame")),
        };
        let total = before.saturating_add(header.length);
        if total > self.message_bytes_max {
            return Err(Violation { code: code::TOO_LARGE, reason: "message too large" });
        }
        self.message_length = Some(total);
        self.frame = Some(Payload { remaining: header.length, mask: header.mask, fin: header.fin });
        Ok(())
    }

    /// Consumes the available payload of the current frame.
    fn decode_payload(&mut self, input: &mut BytesMut) -> Option<Event> {
        let frame = self.frame.as_mut()?;
        let available = usize::try_from(frame.remaining).unwrap_or(usize::MAX).min(input.len());
        if available == 0 && frame.remaining > 0 {
            return None;
        }
        let mut bytes = input.split_to(available);
        unmask(&mut bytes, frame.mask);
        frame.mask.rotate_left(available % 4);
        frame.remaining -= u64::try_from(available).unwrap_or(frame.remaining);
        let is_complete = frame.remaining == 0;
        let is_final = is_complete && frame.fin;
        if is_complete {
            self.frame = None;
        }
        if is_final {
            self.message_length = None;
        }
        Some(Event::Data { bytes: bytes.freeze(), is_final })
    }
}

impl Header {
    /// Parses a header without consuming it. Returns `None` if it is incomplete.
    fn peek(input: &[u8]) -> Result<Option<Self>, Violation> {
        // `FrameHeader` only parses. Reject violations here, without waiting for the full header.
        let Some(&[first, second]) = input.first_chunk() else {
            return Ok(None);
        };
        let fin = first & 0x80 != 0;
        if first & 0x70 != 0 {
            return Err(protocol_error("unexpected reserved bits"));
        }
        let opcode = match first & 0x0f {
            0 => Opcode::Continuation,
            1 => Opcode::Text,
            2 => Opcode::Binary,
            8 => Opcode::Close,
            9 => Opcode::Ping,
            10 => Opcode::Pong,
            _ => return Err(protocol_error("unknown opcode")),
        };
        if second & 0x80 == 0 {
            return Err(protocol_error("incorrect mask flag"));
        }
        let short = second & 0x7f;
        if opcode as u8 >= Opcode::Close as u8 {
            if usize::from(short) > CONTROL_BYTES_MAX {
                return Err(protocol_error("control frame length > 125"));
            }
            if !fin {
                return Err(protocol_error("control frame not final"));
            }
        }
        let mut cursor = Cursor::new(input);
        let header =
            FrameHeader::parse(&mut cursor).map_err(|_| protocol_error("invalid frame header"))?;
        let Some((FrameHeader { mask: Some(mask), .. }, length)) = header else { return Ok(None) };
        if length > u64::MAX / 2 {
            return Err(protocol_error("frame length beyond 63 bits"));
        }
        let size = input.len() - cursor.remaining();
        Ok(Some(Self { fin, opcode, length, mask, size }))
    }
}

/// Decodes a control frame once it is complete.
fn decode_control(header: &Header, input: &mut BytesMut) -> Result<Option<Event>, Violation> {
    let length = usize::try_from(header.length).unwrap_or(usize::MAX);
    if input.len() - header.size < length {
        return Ok(None);
    }
    input.advance(header.size);
    let mut bytes = input.split_to(length);
    unmask(&mut bytes, header.mask);
    Ok(Some(match header.opcode {
        Opcode::Ping => Event::Ping(bytes.freeze()),
        Opcode::Close => Event::Close(close_code(&bytes)?),
        _ => Event::Pong,
    }))
}

/// Parses the status code of a close frame. As in etcd, a one-byte payload has no code.
fn close_code(payload: &[u8]) -> Result<Option<u16>, Violation> {
    let Some((number, reason)) = payload.split_first_chunk::<2>() else { return Ok(None) };
    let number = u16::from_be_bytes(*number);
    if !matches!(number, 1000..=1003 | 1007..=1014 | 3000..=4999) {
        return Err(protocol_error("invalid close code"));
    }
    if std::str::from_utf8(reason).is_err() {
        return Err(protocol_error("invalid utf8 payload in close frame"));
    }
    Ok(Some(number))
}

fn unmask(bytes: &mut [u8], mask: [u8; 4]) {
    let (words, rest) = bytes.as_chunks_mut::<4>();
    for word in words {
        *word = (u32::from_ne_bytes(*word) ^ u32::from_ne_bytes(mask)).to_ne_bytes();
    }
    for (byte, mask) in rest.iter_mut().zip(mask) {
        *byte ^= mask;
    }
}

/// Appends the header of a server frame with `length` payload bytes. `is_final` sets the FIN bit.
pub(super) fn put_header(out: &mut Vec<u8>, opcode: Opcode, is_final: bool, length: usize) {
    let header = FrameHeader { is_final, opcode: (opcode as u8).into(), ..FrameHeader::default() };
    header.format(length as u64, out).expect("writing to a Vec cannot fail");
}

/// Appends a control frame, truncating an oversized payload.
pub(super) fn put_control(out: &mut Vec<u8>, opcode: Opcode, payload: &[u8]) {
    let payload = payload.get(..CONTROL_BYTES_MAX).unwrap_or(payload);
    put_header(out, opcode, true, payload.len());
    out.extend_from_slice(payload);
}

/// Appends a close frame. The payload is empty if there is no code.
pub(super) fn put_close(out: &mut Vec<u8>, code: Option<u16>, reason: &str) {
    let mut payload = Vec::with_capacity(CONTROL_BYTES_MAX);
    if let Some(code) = code {
        payload.extend_from_slice(&code.to_be_bytes());
        payload.extend_from_slice(reason.as_bytes());
    }
    put_control(out, Opcode::Close, &payload);
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Encodes a masked client frame.
    pub(in super::super) fn client_frame(first: u8, payload: &[u8], mask: [u8; 4]) -> Vec<u8> {
        let mut out = Vec::new();
        put_header(&mut out, Opcode::Text, true, payload.len());
        out[0] = first;
        out[1] |= 0x80;
        out.extend_from_slice(&mask);
        let start = out.len();
        out.extend_from_slice(payload);
        unmask(&mut out[start..], mask);
        out
    }

    /// Decodes `bytes` in chunks of `size` and reassembles the messages.
    fn events(bytes: &[u8], size: usize, limit: usize) -> Result<Vec<Event>, Violation> {
        let (mut decoder, mut input) = (Decoder::new(limit), BytesMut::new());
        let (mut events, mut message) = (Vec::new(), Vec::new());
        for chunk in bytes.chunks(size) {
            input.extend_from_slice(chunk);
            while let Some(event) = decoder.next(&mut input)? {
                match event {
                    Event::Data { bytes, is_final } => {
                        message.extend_from_slice(&bytes);
                        if is_final {
                            let bytes = std::mem::take(&mut message).into();
                            events.push(Event::Data { bytes, is_final });
                        }
                    }
                    other => events.push(other),
                }
            }
            assert!(input.len() <= 14 + CONTROL_BYTES_MAX, "decoder must not buffer payload");
        }
        Ok(events)
    }

    const MASK: [u8; 4] = [0x37, 0xfa, 0x21, 0x3d];

    /// Frames from RFC 6455 section 5.7.
    #[test]
    fn decodes_rfc_examples() {
        let hello = [0x81, 0x85, 0x37, 0xfa, 0x21, 0x3d, 0x7f, 0x9f, 0x4d, 0x51, 0x58];
        let message = |bytes: &'static [u8]| Event::Data { bytes: bytes.into(), is_final: true };
        for size in [1, 3, 11] {
            assert_eq!(events(&hello, size, 5), Ok(vec![message(b"Hello")]));
        }
        let parts = [
            client_frame(0x01, b"Hel", MASK),
            client_frame(0x89, b"now", MASK),
            client_frame(0x80, b"lo", [0; 4]),
            client_frame(0x82, b"", MASK),
            client_frame(0x8a, b"", MASK),
            client_frame(0x88, b"\x03\xe8bye", MASK),
        ];
        let want = || {
            vec![
                Event::Ping(Bytes::from_static(b"now")),
                message(b"Hello"),
                message(b""),
                Event::Pong,
                Event::Close(Some(1000)),
            ]
        };
        for size in [1, 2, 7, 1000] {
            assert_eq!(events(&parts.concat(), size, 5), Ok(want()), "{size}");
        }
    }

    /// The messages match etcd's, except that etcd also prints the bits and the opcode.
    #[test]
    fn rejects_invalid_frames() {
        let unmasked = [0x81, 0x02, b'{', b'}'];
        let cases: [(&[u8], &str); 12] = [
            (&unmasked, "incorrect mask flag"),
            (&client_frame(0xc1, b"", MASK), "unexpected reserved bits"),
            (&client_frame(0x83, b"", MASK), "unknown opcode"),
            (&client_frame(0x8b, b"", MASK), "unknown opcode"),
            (&client_frame(0x80, b"", MASK), "continuation after final message frame"),
            (
                &[client_frame(0x01, b"{", MASK), client_frame(0x81, b"}", MASK)].concat(),
                "message start before final message frame",
            ),
            (&client_frame(0x09, b"", MASK), "control frame not final"),
            (&client_frame(0x89, &[b'x'; 126], MASK), "control frame length > 125"),
            (&client_frame(0x88, &[0, 1], MASK), "invalid close code"),
            (&client_frame(0x88, &1005_u16.to_be_bytes(), MASK), "invalid close code"),
            (&client_frame(0x88, b"\x03\xe8\xff", MASK), "invalid utf8 payload in close frame"),
            (&[&[0x82, 0xff][..], &[0xff; 12]].concat(), "frame length beyond 63 bits"),
        ];
        for (bytes, want) in cases {
            for size in [1, bytes.len()] {
                let got = events(bytes, size, 1 << 20).unwrap_err();
                assert_eq!(got, Violation { code: 1002, reason: want }, "{bytes:?}");
            }
        }
    }

    #[test]
    fn rejects_oversized_message_from_header() {
        let announced = [0x82, 0xff, 0, 0, 1, 0, 0, 0, 0, 0, 1, 2, 3, 4];
        let too_large = Violation { code: 1009, reason: "message too large" };
        assert_eq!(events(&announced, 14, 1 << 20), Err(too_large));
        let parts = [client_frame(0x01, &[0; 60], MASK), client_frame(0x80, &[0; 41], MASK)];
        assert_eq!(events(&parts.concat(), 7, 100), Err(too_large));
        assert!(events(&parts.concat(), 7, 101).is_ok());
        let many: Vec<u8> = (0..50).flat_map(|_| client_frame(0x81, &[0; 60], MASK)).collect();
        assert_eq!(events(&many, 64, 60).unwrap().len(), 50, "the limit is per message");
    }

    #[test]
    fn encodes_minimal_length() {
        for (length, want) in [
            (0, vec![0x81, 0]),
            (125, vec![0x81, 125]),
            (126, vec![0x81, 126, 0, 126]),
            (65_535, vec![0x81, 126, 0xff, 0xff]),
            (65_536, vec![0x81, 127, 0, 0, 0, 0, 0, 1, 0, 0]),
        ] {
            let mut out = Vec::new();
            put_header(&mut out, Opcode::Text, true, length);
            assert_eq!(out, want, "{length}");
        }
        let mut out = Vec::new();
        put_close(&mut out, Some(1000), &"x".repeat(200));
        assert_eq!(out.len(), 2 + CONTROL_BYTES_MAX);
    }

    proptest! {
        /// Decoding does not depend on how the input is chunked.
        #[test]
        fn chunking_does_not_affect_decoding(
            bytes in proptest::collection::vec(any::<u8>(), 0..200),
            size in 1_usize..40,
        ) {
            prop_assert_eq!(events(&bytes, size, 50), events(&bytes, 1, 50));
        }

        #[test]
        fn messages_round_trip(
            payload in proptest::collection::vec(any::<u8>(), 0..70_000),
            mask in any::<[u8; 4]>(),
            size in 1_usize..5000,
        ) {
            let frame = client_frame(0x82, &payload, mask);
            let want = vec![Event::Data { bytes: payload.into(), is_final: true }];
            prop_assert_eq!(events(&frame, size, 70_000), Ok(want));
        }
    }
}

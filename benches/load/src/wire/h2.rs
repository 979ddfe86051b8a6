//! A minimal gRPC client over HTTP/2 that parses only what it needs from each frame.
//!
//! TLS, priorities, server push and tracking of half-closed streams are intentionally omitted. A
//! stream is tracked from its request until it ends. Frames for unknown streams are charged to the
//! connection window and dropped.
//!
//! Invariants:
//! - output never exceeds the server's flow-control windows; excess data is queued in order;
//! - header blocks are decoded in arrival order, even for unknown streams, because they share the
//!   HPACK table;
//! - PING and SETTINGS frames are always acknowledged.
//!
//! Source: RFC 9113; gRPC over HTTP/2, <https://github.com/grpc/grpc/blob/master/doc/PROTOCOL-HTTP2.md>.

use std::collections::VecDeque;

use tripod_net::transport::h2::hpack::{RequestEncoder, TABLE_BYTES};

use super::{
    Event, Failure, METHOD_COUNT, Method, Outcome, WireError,
    fields::{Fields, Reader},
};

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const FRAME_HEADER_BYTES: usize = 9;
/// The default maximum frame size, which this client never changes.
const FRAME_BYTES_MAX: usize = 16_384;
/// Larger header blocks are rejected. A status and its message are far smaller.
const HEADER_BLOCK_BYTES_MAX: usize = 256 * 1024;
/// Prefix of a gRPC message: a compression flag and a length.
pub(crate) const MESSAGE_PREFIX_BYTES: usize = 5;
/// Initial flow-control window (RFC 9113 section 6.9.2).
const DEFAULT_WINDOW_BYTES: i64 = 65_535;
/// Receive window per stream, large enough for any benchmark response.
const STREAM_WINDOW_BYTES: u32 = 16 << 20;
/// Receive window of the connection.
const CONNECTION_WINDOW_BYTES: u32 = 1 << 30;
/// Maximum number of concurrent streams if the server advertises no limit.
const STREAMS_MAX: usize = 1 << 20;

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PUSH_PROMISE: u8 = 5;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const WINDOW_UPDATE: u8 = 8;
const CONTINUATION: u8 = 9;

const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const PADDED: u8 = 8;
const PRIORITY: u8 = 0x20;

const SETTINGS_HEADER_TABLE_SIZE: u16 = 1;
const SETTINGS_ENABLE_PUSH: u16 = 2;
const SETTINGS_MAX_CONCURRENT_STREAMS: u16 = 3;
const SETTINGS_INITIAL_WINDOW_SIZE: u16 = 4;

/// An open stream.
#[derive(Debug, Default)]
struct Stream {
    slot: u32,
    received: usize,
    /// Bytes received since the last stream window update.
    unacknowledged: u32,
    /// Remaining send window, in bytes.
    send_window: i64,
    fields: Fields,
}

/// Request data blocked by flow control.
#[derive(Debug)]
struct PendingData {
    id: u32,
    data: Vec<u8>,
    end_stream: bool,
}

/// Protocol state of one gRPC connection.
#[derive(Debug)]
pub(crate) struct GrpcCodec {
    /// Bytes to be written to the server.
    pub(crate) output: Vec<u8>,
    /// Buffered bytes of an incomplete frame.
    partial: Vec<u8>,
    encoder: RequestEncoder,
    authority: String,
    header_blocks: [Option<Vec<u8>>; METHOD_COUNT],
    header_reader: Reader,
    /// A header block awaiting CONTINUATION frames: stream ID, flags and bytes.
    partial_block: Option<(u32, u8, Vec<u8>)>,
    /// Open streams by (id - oldest) / 2; the front is always open.
    streams: VecDeque<Option<Stream>>,
    oldest_id: u32,
    next_id: u32,
    settings_seen: bool,
    streams_max: usize,
    stream_window: i64,
    send_window: i64,
    pending: VecDeque<PendingData>,
    /// Bytes received since the last connection window update.
    unacknowledged: u32,
    /// Bodies by slot, kept only when capturing.
    captured: Option<Vec<Vec<u8>>>,
}

impl GrpcCodec {
    /// Creates a connection to `authority` (`host:port`) and queues the client preface.
    pub(crate) fn new(authority: &str) -> Self {
        let mut output = PREFACE.to_vec();
        let mut settings = vec![];
        for (name, value) in
            [(SETTINGS_ENABLE_PUSH, 0), (SETTINGS_INITIAL_WINDOW_SIZE, STREAM_WINDOW_BYTES)]
        {
            settings.extend_from_slice(&u16::to_be_bytes(name));
            settings.extend_from_slice(&u32::to_be_bytes(value));
        }
        frame(&mut output, SETTINGS, 0, 0, &settings);
        frame(&mut output, WINDOW_UPDATE, 0, 0, &CONNECTION_WINDOW_BYTES.to_be_bytes());
        Self {
            output,
            partial: vec![],
            encoder: RequestEncoder::new(authority, TABLE_BYTES),
            authority: authority.to_owned(),
            header_blocks: Default::default(),
            header_reader: Reader::new(),
            partial_block: None,
            streams: VecDeque::new(),
            oldest_id: 1,
            next_id: 1,
            settings_seen: false,
            streams_max: STREAMS_MAX,
            stream_window: DEFAULT_WINDOW_BYTES,
            send_window: DEFAULT_WINDOW_BYTES,
            pending: VecDeque::new(),
            unacknowledged: 0,
            captured: None,
        }
    }

    /// Enables capturing of response bodies for `slots` slots, reported with [`Event::Data`].
    pub(crate) fn with_capture(mut self, slots: usize) -> Self {
        self.captured = Some(vec![vec![]; slots]);
        self
    }

    /// Returns the captured body of a slot. The caller must remove the bytes it consumes.
    pub(crate) fn captured(&mut self, slot: u32) -> Option<&mut Vec<u8>> {
        self.captured.as_mut()?.get_mut(usize::try_from(slot).ok()?)
    }

    /// Returns whether the server's SETTINGS frame has arrived.
    pub(super) fn ready(&self) -> bool {
        self.settings_seen
    }

    /// Returns the server's concurrent stream limit.
    pub(super) fn streams_max(&self) -> usize {
        self.streams_max
    }

    /// Opens a stream and sends one message, half-closing the stream if `end_stream` is set.
    /// Returns the stream ID for [`GrpcCodec::send`].
    pub(crate) fn open(
        &mut self,
        slot: u32,
        method: Method,
        message: &[u8],
        end_stream: bool,
    ) -> u32 {
        let id = self.next_id;
        self.next_id += 2;
        if self.streams.is_empty() {
            self.oldest_id = id;
        }
        self.streams.push_back(Some(Stream {
            slot,
            send_window: self.stream_window,
            ..Stream::default()
        }));
        self.send_headers(id, method);
        self.send(id, message, end_stream);
        id
    }

    fn send_headers(&mut self, id: u32, method: Method) {
        if let Some(block) = &self.header_blocks[method.index()] {
            frame(&mut self.output, HEADERS, END_HEADERS, id, block);
            return;
        }
        let (block, changes_table) = self.encoder.block(method.grpc_path());
        frame(&mut self.output, HEADERS, END_HEADERS, id, &block);
        if changes_table {
            self.header_blocks = Default::default();
        } else {
            self.header_blocks[method.index()] = Some(block);
        }
    }

    /// Sends one more message on a stream.
    pub(crate) fn send(&mut self, id: u32, message: &[u8], end_stream: bool) {
        let total = message.len() + MESSAGE_PREFIX_BYTES;
        let window = self.stream(id).map_or(0, |stream| stream.send_window).min(self.send_window);
        let mut prefix = [0; MESSAGE_PREFIX_BYTES];
        prefix[1..].copy_from_slice(&to_u32(message.len()).to_be_bytes());
        if self.pending.is_empty() && total <= FRAME_BYTES_MAX && to_i64(total) <= window {
            frame_header(
                &mut self.output,
                total,
                DATA,
                if end_stream { END_STREAM } else { 0 },
                id,
            );
            self.output.extend_from_slice(&prefix);
            self.output.extend_from_slice(message);
            self.consume_window(id, total);
            return;
        }
        let mut data = prefix.to_vec();
        data.extend_from_slice(message);
        self.pending.push_back(PendingData { id, data, end_stream });
        self.send_pending();
    }

    /// Sends as much pending data as flow control allows. A blocked stream does not block the
    /// others.
    fn send_pending(&mut self) {
        let mut blocked = VecDeque::new();
        while let Some(mut item) = self.pending.pop_front() {
            // Data for a stream that has since closed is dropped.
            while let Some(window) = self.stream(item.id).map(|stream| stream.send_window) {
                let capacity = usize::try_from(window.min(self.send_window)).unwrap_or(0);
                let length = capacity.min(FRAME_BYTES_MAX).min(item.data.len());
                if length == 0 {
                    break;
                }
                let last = length == item.data.len();
                let flags = if last && item.end_stream { END_STREAM } else { 0 };
                frame(&mut self.output, DATA, flags, item.id, &item.data[..length]);
                self.consume_window(item.id, length);
                item.data.drain(..length);
                if last {
                    break;
                }
            }
            if !item.data.is_empty() && self.stream(item.id).is_some() {
                blocked.push_back(item);
            }
        }
        self.pending = blocked;
    }

    fn consume_window(&mut self, id: u32, bytes: usize) {
        self.send_window -= to_i64(bytes);
        if let Some(stream) = self.stream(id) {
            stream.send_window -= to_i64(bytes);
        }
    }

    fn stream(&mut self, id: u32) -> Option<&mut Stream> {
        let index = id.checked_sub(self.oldest_id)? / 2;
        self.streams.get_mut(usize::try_from(index).ok()?)?.as_mut()
    }

    /// Processes bytes received from the server.
    pub(crate) fn feed(&mut self, input: &[u8], events: &mut Vec<Event>) -> Result<(), WireError> {
        if self.partial.is_empty() {
            let consumed = self.handle_frames(input, events)?;
            self.partial.extend_from_slice(&input[consumed..]);
        } else {
            let mut buffer = std::mem::take(&mut self.partial);
            buffer.extend_from_slice(input);
            let consumed = self.handle_frames(&buffer, events)?;
            buffer.drain(..consumed);
            self.partial = buffer;
        }
        Ok(())
    }

    /// Handles all complete frames and returns the number of bytes consumed.
    fn handle_frames(&mut self, input: &[u8], events: &mut Vec<Event>) -> Result<usize, WireError> {
        let mut consumed = 0;
        while let Some((header, after)) = input[consumed..].split_at_checked(FRAME_HEADER_BYTES) {
            let length =
                usize::from(header[0]) << 16 | usize::from(header[1]) << 8 | usize::from(header[2]);
            if length > FRAME_BYTES_MAX {
                return Err(WireError::Protocol("frame exceeds maximum size"));
            }
            let Some(payload) = after.get(..length) else { break };
            let id = u32_at(header, 5) & 0x7fff_ffff;
            self.handle_frame(header[3], header[4], id, payload, events)?;
            consumed += FRAME_HEADER_BYTES + length;
        }
        Ok(consumed)
    }

    fn handle_frame(
        &mut self,
        kind: u8,
        flags: u8,
        id: u32,
        payload: &[u8],
        events: &mut Vec<Event>,
    ) -> Result<(), WireError> {
        if self.partial_block.is_some() && kind != CONTINUATION {
            return Err(WireError::Protocol("header block interrupted"));
        }
        match kind {
            DATA => self.on_data(flags, id, payload, events),
            HEADERS => {
                let skip = if flags & PRIORITY != 0 { 5 } else { 0 };
                let block = unpad(flags, payload)?
                    .get(skip..)
                    .ok_or(WireError::Protocol("truncated HEADERS frame"))?;
                self.on_headers(flags, id, block, events)
            }
            CONTINUATION => {
                let (start_id, start_flags, mut block) = self
                    .partial_block
                    .take()
                    .filter(|(start_id, ..)| *start_id == id)
                    .ok_or(WireError::Protocol("unexpected CONTINUATION frame"))?;
                block.extend_from_slice(payload);
                if block.len() > HEADER_BLOCK_BYTES_MAX {
                    return Err(WireError::Protocol("header block too large"));
                }
                self.on_headers(
                    start_flags & !END_HEADERS | flags & END_HEADERS,
                    start_id,
                    &block,
                    events,
                )
            }
            RST_STREAM => {
                if payload.len() != 4 {
                    return Err(WireError::Protocol("invalid RST_STREAM length"));
                }
                self.close_stream(id, events, |_| {
                    Err(Box::new(Failure::Reset(u32_at(payload, 0))))
                });
                Ok(())
            }
            SETTINGS => self.on_settings(flags, payload),
            PING if flags & ACK == 0 => {
                if payload.len() != 8 {
                    return Err(WireError::Protocol("invalid PING length"));
                }
                frame(&mut self.output, PING, ACK, 0, payload);
                Ok(())
            }
            GOAWAY => {
                let code =
                    payload.get(4..8).ok_or(WireError::Protocol("truncated GOAWAY frame"))?;
                Err(WireError::GoAway(u32_at(code, 0)))
            }
            WINDOW_UPDATE => self.on_window_update(id, payload),
            PUSH_PROMISE => Err(WireError::Protocol("server push is disabled")),
            // Ignore PRIORITY, acknowledgments and unknown frame types.
            _ => Ok(()),
        }
    }

    fn on_data(
        &mut self,
        flags: u8,
        id: u32,
        payload: &[u8],
        events: &mut Vec<Event>,
    ) -> Result<(), WireError> {
        let data = unpad(flags, payload)?;
        self.unacknowledged += to_u32(payload.len());
        if self.unacknowledged >= CONNECTION_WINDOW_BYTES / 2 {
            let increment = std::mem::take(&mut self.unacknowledged);
            frame(&mut self.output, WINDOW_UPDATE, 0, 0, &increment.to_be_bytes());
        }
        let Some(stream) = self.stream(id) else { return Ok(()) };
        stream.received += data.len();
        stream.unacknowledged += to_u32(payload.len());
        let slot = stream.slot;
        let increment = (stream.unacknowledged >= STREAM_WINDOW_BYTES / 2)
            .then(|| std::mem::take(&mut stream.unacknowledged));
        if let Some(increment) = increment {
            frame(&mut self.output, WINDOW_UPDATE, 0, id, &increment.to_be_bytes());
        }
        if !data.is_empty()
            && let Some(body) = self.captured(slot)
        {
            body.extend_from_slice(data);
            events.push(Event::Data { slot });
        }
        if flags & END_STREAM != 0 {
            // gRPC sends the status in trailers, so a stream that ends here has none.
            self.close_stream(id, events, call_outcome);
        }
        Ok(())
    }

    fn on_headers(
        &mut self,
        flags: u8,
        id: u32,
        block: &[u8],
        events: &mut Vec<Event>,
    ) -> Result<(), WireError> {
        if flags & END_HEADERS == 0 {
            self.partial_block = Some((id, flags, block.to_vec()));
            return Ok(());
        }
        let mut fields = self.stream(id).map(|s| std::mem::take(&mut s.fields)).unwrap_or_default();
        self.header_reader.read(block, &mut fields)?;
        if let Some(stream) = self.stream(id) {
            stream.fields = fields;
        }
        if flags & END_STREAM != 0 {
            self.close_stream(id, events, call_outcome);
        }
        Ok(())
    }

    fn close_stream(
        &mut self,
        id: u32,
        events: &mut Vec<Event>,
        outcome: impl Fn(&Stream) -> Outcome,
    ) {
        let Some(index) = id.checked_sub(self.oldest_id).and_then(|d| usize::try_from(d / 2).ok())
        else {
            return;
        };
        let Some(stream) = self.streams.get_mut(index).and_then(Option::take) else { return };
        while let Some(None) = self.streams.front() {
            self.streams.pop_front();
            self.oldest_id += 2;
        }
        let (slot, received) = (stream.slot, stream.received);
        events.push(Event::Done { slot, received, outcome: outcome(&stream) });
    }

    fn on_settings(&mut self, flags: u8, payload: &[u8]) -> Result<(), WireError> {
        if flags & ACK != 0 {
            return Ok(());
        }
        if !payload.len().is_multiple_of(6) {
            return Err(WireError::Protocol("invalid SETTINGS length"));
        }
        for setting in payload.chunks_exact(6) {
            let value = u32_at(setting, 2);
            match u16::from_be_bytes([setting[0], setting[1]]) {
                // Honored only before the first request. Shrinking a table that is in use would
                // require a dynamic table size update.
                SETTINGS_HEADER_TABLE_SIZE if self.next_id == 1 => {
                    let size = usize::try_from(value).unwrap_or(usize::MAX);
                    self.encoder = RequestEncoder::new(&self.authority, size);
                }
                SETTINGS_MAX_CONCURRENT_STREAMS => {
                    self.streams_max =
                        usize::try_from(value).map_or(STREAMS_MAX, |v| v.min(STREAMS_MAX));
                }
                SETTINGS_INITIAL_WINDOW_SIZE => {
                    let delta = i64::from(value) - self.stream_window;
                    self.stream_window += delta;
                    for stream in self.streams.iter_mut().flatten() {
                        stream.send_window += delta;
                    }
                }
                _ => {}
            }
        }
        self.settings_seen = true;
        frame(&mut self.output, SETTINGS, ACK, 0, &[]);
        self.send_pending();
        Ok(())
    }

    fn on_window_update(&mut self, id: u32, payload: &[u8]) -> Result<(), WireError> {
        if payload.len() != 4 {
            return Err(WireError::Protocol("invalid WINDOW_UPDATE length"));
        }
        let granted = i64::from(u32_at(payload, 0) & 0x7fff_ffff);
        if id == 0 {
            self.send_window += granted;
        } else if let Some(stream) = self.stream(id) {
            stream.send_window += granted;
        }
        if !self.pending.is_empty() {
            self.send_pending();
        }
        Ok(())
    }
}

/// Derives the outcome of a call from its status fields.
fn call_outcome(stream: &Stream) -> Outcome {
    let fields = &stream.fields;
    match (fields.status, fields.grpc_status) {
        (Some(200), Some(0)) => Ok(()),
        (Some(200) | None, Some(code)) => {
            Err(Box::new(Failure::Grpc(code, fields.message.clone())))
        }
        (Some(200) | None, None) => Err(Box::new(Failure::MissingStatus)),
        (Some(status), _) => Err(Box::new(Failure::Http(status, fields.message.clone()))),
    }
}

fn unpad(flags: u8, payload: &[u8]) -> Result<&[u8], WireError> {
    if flags & PADDED == 0 {
        return Ok(payload);
    }
    let (&padding, data) =
        payload.split_first().ok_or(WireError::Protocol("missing pad length"))?;
    let length = data
        .len()
        .checked_sub(usize::from(padding))
        .ok_or(WireError::Protocol("more padding than payload"))?;
    Ok(&data[..length])
}

fn frame(output: &mut Vec<u8>, kind: u8, flags: u8, id: u32, payload: &[u8]) {
    frame_header(output, payload.len(), kind, flags, id);
    output.extend_from_slice(payload);
}

fn frame_header(output: &mut Vec<u8>, length: usize, kind: u8, flags: u8, id: u32) {
    let mut header = [0; FRAME_HEADER_BYTES];
    header[..3].copy_from_slice(&to_u32(length).to_be_bytes()[1..]);
    header[3] = kind;
    header[4] = flags;
    header[5..].copy_from_slice(&id.to_be_bytes());
    output.extend_from_slice(&header);
}

fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    u32::from_be_bytes([bytes[offset], bytes[offset + 1], bytes[offset + 2], bytes[offset + 3]])
}

fn to_u32(length: usize) -> u32 {
    u32::try_from(length).expect("frames and messages are far below 4 GiB")
}

fn to_i64(length: usize) -> i64 {
    i64::try_from(length).expect("frames and messages are far below 2^63")
}

#[cfg(test)]
mod tests;

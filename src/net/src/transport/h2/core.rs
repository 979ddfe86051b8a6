//! A sans-I/O HTTP/2 server state machine.
//!
//! The caller feeds received bytes to [`Core::next`], handles the events one at a time, responds
//! with the `send_*` and `finish` methods, and writes [`Core::output`] to the socket. Time is
//! passed as an argument, so the core can be tested and fuzzed without a clock or a socket.
//!
//! Invariants:
//! - no input causes a panic, and the work done is proportional to the input length;
//! - the client's flow-control windows are never exceeded;
//! - a client that reads below the minimum rate is reset or disconnected (`slow_reader`);
//! - only headers, trailers and control frames grow the output beyond [`OUTPUT_BYTES_SOFT`], and
//!   the caller stops reading at [`OUTPUT_BYTES_HARD`];
//! - after a connection error, the only further output is a GOAWAY.
//!
//! Source: RFC 9113.

mod flood;
mod receive;
mod send;
mod slow_reader;
mod stream;
#[cfg(test)]
mod tests;

use std::{
    collections::{HashMap, VecDeque},
    rc::Rc,
    time::Instant,
};

use flood::{Flood, FloodGuard};
use receive::{CachedHead, PartialHeaders};
use slow_reader::SlowReaderDetector;
pub(super) use stream::{Backlog, End, NO_TAG};
use stream::{StreamHash, Streams};

use super::{
    frame::{self, ErrorCode, FrameHeader, PREFACE, setting},
    head::RequestHead,
    hpack::{Decoder, Encoder, Field},
};
use crate::transport::limits::Limits;

/// Output size above which no more body data is added.
pub(super) const OUTPUT_BYTES_SOFT: usize = 128 << 10;
/// Output size above which the caller stops reading, because the client is not reading responses.
pub(super) const OUTPUT_BYTES_HARD: usize = 1 << 20;
/// Number of locally closed streams to remember, since their frames may still be in flight.
const RECENTLY_CLOSED_MAX: usize = 128;
/// Payload of the ping between the two GOAWAYs of a graceful shutdown.
const DRAIN_PING: [u8; 8] = *b"drain\0\0\0";
/// Payload of keepalive pings.
const KEEPALIVE_PING: [u8; 8] = *b"alive\0\0\0";
/// The highest stream ID, sent in the initial GOAWAY so that no stream is rejected yet.
const STREAM_ID_MAX: u32 = (1 << 31) - 1;

/// A client action that the caller must handle.
#[derive(Debug)]
pub(super) enum Event<'i> {
    /// A new stream. The caller assigns it a tag with [`Core::attach`].
    Request { stream: u32, head: Rc<RequestHead>, end: bool },
    /// Request body data, possibly empty or final. The caller returns flow-control capacity with
    /// [`Core::release`] after consuming it.
    Data { stream: u32, tag: u32, bytes: &'i [u8], end: bool },
    /// The stream was reset, and nothing more can be sent on it.
    Reset { tag: u32 },
}

/// The result of [`Core::next`].
#[derive(Debug)]
pub(super) enum Step<'i> {
    Event(Event<'i>),
    /// More bytes are needed. The unconsumed input must be passed again with them.
    Incomplete,
    /// The connection has ended. Write the remaining output and close it.
    Closed,
}

/// The error code and debug data of a GOAWAY.
#[derive(Debug, PartialEq, Eq)]
struct ConnectionError(ErrorCode, &'static str);

impl From<Flood> for ConnectionError {
    fn from(Flood(text): Flood) -> Self {
        Self(ErrorCode::EnhanceYourCalm, text)
    }
}

/// Progress of a graceful shutdown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Drain {
    NotStarted,
    /// The initial GOAWAY and a ping have been sent.
    Announced,
    /// The final GOAWAY has been sent, and new streams are ignored.
    Final,
}

/// One connection's protocol state.
pub(super) struct Core {
    limits: Rc<Limits>,
    preface_remaining: &'static [u8],
    settings_seen: bool,
    closed: bool,
    drain: Drain,
    decoder: Decoder,
    encoder: Encoder,
    fields: Vec<Rc<Field>>,
    head_cache: [Option<CachedHead>; 4],
    next_cache_slot: usize,
    /// The dynamic table's generation before the latest block.
    generation_before: u64,
    partial_headers: Option<PartialHeaders>,
    streams: Streams,
    last_stream: u32,
    recently_closed: VecDeque<u32>,
    guard: FloodGuard,
    receive_window: i64,
    pending_credit: u32,
    send_window: i64,
    /// Initial send window of new streams, from the client's settings.
    stream_send_window: i64,
    frame_bytes_max: usize,
    send_queue: VecDeque<u32>,
    /// Bytes of fully buffered responses not yet moved to the output.
    backlog: Backlog,
    /// Bytes of all streams not yet moved to the output.
    queued_bytes: usize,
    /// See [`Core::set_memory_pressure`].
    under_pressure: bool,
    /// Tags of streams that have regained send capacity.
    writable: Vec<u32>,
    out: Vec<u8>,
    out_sent: usize,
    /// The last DATA frame, to which further messages may be appended.
    open_data_frame: Option<send::OpenDataFrame>,
    pongs: u32,
    slow_reader: SlowReaderDetector,
}

impl Core {
    /// Creates a connection that is waiting for the client preface.
    pub(super) fn new(limits: Rc<Limits>, now: Instant) -> Self {
        let mut out = Vec::new();
        let settings = [
            (setting::MAX_CONCURRENT_STREAMS, limits.streams_max),
            (setting::INITIAL_WINDOW_SIZE, limits.stream_window_bytes),
            (
                setting::MAX_HEADER_LIST_SIZE,
                u32::try_from(limits.header_list_bytes_max).unwrap_or(u32::MAX),
            ),
        ];
        frame::put_settings(&mut out, &settings);
        let window = i64::from(limits.connection_window_bytes).max(frame::WINDOW_DEFAULT);
        if let Ok(increment @ 1..) = u32::try_from(window - frame::WINDOW_DEFAULT) {
            frame::put_window_update(&mut out, 0, increment);
        }
        Self {
            preface_remaining: PREFACE,
            settings_seen: false,
            closed: false,
            drain: Drain::NotStarted,
            decoder: Decoder::new(),
            encoder: Encoder::new(),
            fields: Vec::new(),
            head_cache: [const { None }; 4],
            next_cache_slot: 0,
            generation_before: 0,
            partial_headers: None,
            streams: HashMap::with_hasher(StreamHash::new()),
            last_stream: 0,
            recently_closed: VecDeque::new(),
            guard: FloodGuard::new(&limits, now),
            receive_window: window,
            pending_credit: 0,
            send_window: frame::WINDOW_DEFAULT,
            stream_send_window: frame::WINDOW_DEFAULT,
            frame_bytes_max: frame::FRAME_BYTES_DEFAULT,
            send_queue: VecDeque::new(),
            backlog: Backlog::default(),
            queued_bytes: 0,
            under_pressure: false,
            writable: Vec::new(),
            out,
            out_sent: 0,
            open_data_frame: None,
            pongs: 0,
            slow_reader: SlowReaderDetector::default(),
            limits,
        }
    }

    /// Consumes frames from `input` until one produces an event.
    pub(super) fn next<'i>(&mut self, input: &mut &'i [u8], now: Instant) -> Step<'i> {
        while !self.closed {
            if !self.preface_remaining.is_empty() {
                if let Err(error) = self.recv_preface(input) {
                    self.fail(error);
                    break;
                }
                if !self.preface_remaining.is_empty() {
                    return Step::Incomplete;
                }
            }
            let Some(head) = FrameHeader::parse(input) else { return Step::Incomplete };
            if head.length > frame::FRAME_BYTES_DEFAULT {
                self.fail(ConnectionError(ErrorCode::FrameSize, "frame too large"));
                break;
            }
            let end = frame::FRAME_HEADER_BYTES + head.length;
            let Some((frame_bytes, rest)) = input.split_at_checked(end) else {
                return Step::Incomplete;
            };
            *input = rest;
            let payload = frame_bytes.get(frame::FRAME_HEADER_BYTES..).unwrap_or_default();
            match self.recv_frame(head, payload, now) {
                Ok(Some(event)) => return Step::Event(event),
                Ok(None) => {}
                Err(error) => self.fail(error),
            }
        }
        *input = &[];
        Step::Closed
    }

    fn recv_preface(&mut self, input: &mut &[u8]) -> Result<(), ConnectionError> {
        let length = self.preface_remaining.len().min(input.len());
        let (want, remaining) = self.preface_remaining.split_at(length);
        let (got, rest) = input.split_at(length);
        if got != want {
            return Err(ConnectionError(ErrorCode::Protocol, "bad preface"));
        }
        self.preface_remaining = remaining;
        *input = rest;
        Ok(())
    }

    /// Closes the connection with a GOAWAY and drops all streams.
    fn fail(&mut self, ConnectionError(code, text): ConnectionError) {
        if self.closed {
            return;
        }
        frame::put_goaway(&mut self.out, self.last_stream, code, text);
        self.closed = true;
        self.streams.clear();
        self.send_queue.clear();
        self.slow_reader = SlowReaderDetector::default();
        (self.backlog, self.queued_bytes) = (Backlog::default(), 0);
        self.partial_headers = None;
    }

    /// Returns whether the connection is closed, apart from unwritten output.
    pub(super) fn is_closed(&self) -> bool {
        self.closed
    }

    /// Returns whether the client's preface and initial SETTINGS have been received.
    pub(super) fn is_ready(&self) -> bool {
        self.settings_seen
    }

    /// Closes the connection from the server side, for example after a keepalive timeout.
    pub(super) fn close(&mut self, text: &'static str) {
        self.fail(ConnectionError(ErrorCode::NoError, text));
    }

    /// Starts a graceful shutdown. Requests already in flight are still accepted.
    pub(super) fn start_drain(&mut self) {
        if self.drain == Drain::NotStarted && !self.closed {
            self.drain = Drain::Announced;
            frame::put_goaway(&mut self.out, STREAM_ID_MAX, ErrorCode::NoError, "");
            frame::put_ping(&mut self.out, DRAIN_PING, false);
        }
    }

    /// Sends the final GOAWAY, after the ping was acknowledged or timed out.
    pub(super) fn finish_drain(&mut self) {
        if self.drain == Drain::Announced && !self.closed {
            self.drain = Drain::Final;
            frame::put_goaway(&mut self.out, self.last_stream, ErrorCode::NoError, "");
        }
    }

    /// Returns whether only the initial GOAWAY has been sent.
    pub(super) fn is_drain_announced(&self) -> bool {
        self.drain == Drain::Announced
    }

    /// Returns whether the final GOAWAY has been sent and all streams have finished.
    pub(super) fn is_drained(&self) -> bool {
        self.drain == Drain::Final && self.streams.is_empty()
    }

    /// Sends a keepalive ping. [`Core::pongs`] counts the acknowledgments.
    pub(super) fn ping(&mut self) {
        frame::put_ping(&mut self.out, KEEPALIVE_PING, false);
    }

    /// Returns the number of acknowledged keepalive pings.
    pub(super) fn pongs(&self) -> u32 {
        self.pongs
    }
}

//! The HTTP/2 server protocol without I/O: bytes in, events and bytes out.
//!
//! The owner feeds received bytes to [`Core::next`] and takes events one by one, answers with
//! the `send_*` and `finish` methods, and writes what [`Core::output`] holds. Time comes in as an
//! argument, so everything here can be tested and fuzzed without a clock or a socket.
//!
//! Invariants:
//! - no byte sequence panics, and each costs work in proportion to its length;
//! - nothing is sent beyond the client's windows;
//! - a client that takes what waits for it below the least rate loses it (`held`);
//! - output grows past [`OUTPUT_BYTES_SOFT`] only by heads, trailers and control frames; the owner
//!   stops reading at [`OUTPUT_BYTES_HARD`];
//! - after a connection error the only output left is a GOAWAY.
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
    limits::Limits,
};

/// Bodies are not moved to the output above this size.
pub(super) const OUTPUT_BYTES_SOFT: usize = 128 << 10;
/// The owner does not read above this size: the client makes us answer and does not listen.
pub(super) const OUTPUT_BYTES_HARD: usize = 1 << 20;
/// Streams we closed lately, whose frames may still be on the way.
const RECENTLY_CLOSED_MAX: usize = 128;
/// Content of the ping between the two GOAWAYs of a drain.
const DRAIN_PING: [u8; 8] = *b"drain\0\0\0";
/// Content of keepalive pings.
const KEEPALIVE_PING: [u8; 8] = *b"alive\0\0\0";
/// The largest stream number, in a GOAWAY that refuses nothing yet.
const STREAM_ID_MAX: u32 = (1 << 31) - 1;

/// Something the client did that the owner must act on.
#[derive(Debug)]
pub(super) enum Event<'i> {
    /// A new stream; the owner attaches its number with [`Core::attach`].
    Request { stream: u32, head: Rc<RequestHead>, end: bool },
    /// Body bytes, perhaps none, and perhaps the end of the client's side. The owner gives the
    /// bytes back with [`Core::release`] once they are taken.
    Data { stream: u32, tag: u32, bytes: &'i [u8], end: bool },
    /// The stream is gone; nothing more can be sent on it.
    Reset { tag: u32 },
}

/// What [`Core::next`] found.
#[derive(Debug)]
pub(super) enum Step<'i> {
    Event(Event<'i>),
    /// More bytes are needed; the rest of the input must come again with them.
    Incomplete,
    /// The connection is over: write the output and close.
    Closed,
}

/// A connection error: the code and text of the GOAWAY.
#[derive(Debug, PartialEq, Eq)]
struct ConnectionError(ErrorCode, &'static str);

impl From<Flood> for ConnectionError {
    fn from(Flood(text): Flood) -> Self {
        Self(ErrorCode::EnhanceYourCalm, text)
    }
}

/// How far a graceful end has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Drain {
    NotStarted,
    /// A GOAWAY that refuses nothing is out, followed by a ping.
    Announced,
    /// Streams above the last one are refused.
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
    /// Window of new streams, by the client's settings.
    stream_send_window: i64,
    frame_bytes_max: usize,
    send_queue: VecDeque<u32>,
    /// Whole answers not yet moved to the output.
    backlog: Backlog,
    /// Bytes of all streams not yet moved to the output.
    queued_bytes: usize,
    /// See [`Core::set_memory_pressure`].
    under_pressure: bool,
    /// Tags of streams with room again.
    writable: Vec<u32>,
    out: Vec<u8>,
    out_sent: usize,
    /// The frame that further messages may join.
    open_data_frame: Option<send::OpenDataFrame>,
    pongs: u32,
    slow_reader: SlowReaderDetector,
}

impl Core {
    /// A connection whose client has yet to send its preface.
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

    /// Reads frames from the front of `input` until one is an event for the owner.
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

    /// Ends the connection with a GOAWAY; all streams are lost.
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

    /// Whether the connection is over but for its output.
    pub(super) fn is_closed(&self) -> bool {
        self.closed
    }

    /// Whether the client's preface and first settings arrived.
    pub(super) fn is_ready(&self) -> bool {
        self.settings_seen
    }

    /// Closes from our side, for example because the client is silent.
    pub(super) fn close(&mut self, text: &'static str) {
        self.fail(ConnectionError(ErrorCode::NoError, text));
    }

    /// Begins a graceful end: the client is told, and what it has sent meanwhile still counts.
    pub(super) fn start_drain(&mut self) {
        if self.drain == Drain::NotStarted && !self.closed {
            self.drain = Drain::Announced;
            frame::put_goaway(&mut self.out, STREAM_ID_MAX, ErrorCode::NoError, "");
            frame::put_ping(&mut self.out, DRAIN_PING, false);
        }
    }

    /// Refuses further streams: the client answered our ping, or had its time.
    pub(super) fn finish_drain(&mut self) {
        if self.drain == Drain::Announced && !self.closed {
            self.drain = Drain::Final;
            frame::put_goaway(&mut self.out, self.last_stream, ErrorCode::NoError, "");
        }
    }

    /// Whether a drain was announced and nothing is refused yet.
    pub(super) fn is_drain_announced(&self) -> bool {
        self.drain == Drain::Announced
    }

    /// Whether a drain is over: nothing runs and nothing can come.
    pub(super) fn is_drained(&self) -> bool {
        self.drain == Drain::Final && self.streams.is_empty()
    }

    /// Asks the client whether it is there; [`Core::pongs`] counts the answers.
    pub(super) fn ping(&mut self) {
        frame::put_ping(&mut self.out, KEEPALIVE_PING, false);
    }

    /// Answers to our keepalive pings so far.
    pub(super) fn pongs(&self) -> u32 {
        self.pongs
    }
}

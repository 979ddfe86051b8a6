//! Handling of frames received from the client.

use std::{rc::Rc, time::Instant};

use super::{
    super::{
        frame::{
            self, ErrorCode, FrameHeader, PeerSettings, WINDOW_MAX, flag, kind, without_padding,
        },
        head::RequestHead,
    },
    ConnectionError, Core, DRAIN_PING, Drain, Event, KEEPALIVE_PING, NO_TAG, RECENTLY_CLOSED_MAX,
    stream::{ResponseClass, Stream},
};

/// A header block that is waiting for CONTINUATION frames.
pub(super) struct PartialHeaders {
    stream: u32,
    end: bool,
    block: Vec<u8>,
    continuations: u32,
}

/// A header block that did not modify the dynamic table, and its decoded request head.
pub(super) struct CachedHead {
    generation: u64,
    block: Box<[u8]>,
    head: Rc<RequestHead>,
}

/// Maximum size of a cached header block.
const CACHED_BLOCK_BYTES_MAX: usize = 256;
/// Smaller window updates are rate limited, because they can force tiny DATA frames.
const SMALL_WINDOW_UPDATE_BYTES: u32 = 256;
/// A change of the initial window costs one idle frame token per this many streams.
const STREAMS_PER_CHARGE: usize = 64;

const PROTOCOL: ErrorCode = ErrorCode::Protocol;
const FRAME_SIZE: ErrorCode = ErrorCode::FrameSize;

type Outcome<'i> = Result<Option<Event<'i>>, ConnectionError>;

impl Core {
    pub(super) fn recv_frame<'i>(
        &mut self,
        head: FrameHeader,
        payload: &'i [u8],
        now: Instant,
    ) -> Outcome<'i> {
        if self.partial_headers.is_some() && head.kind != kind::CONTINUATION {
            return Err(ConnectionError(PROTOCOL, "header block interrupted"));
        }
        if !self.settings_seen && (head.kind != kind::SETTINGS || head.has(flag::ACK)) {
            return Err(ConnectionError(PROTOCOL, "settings must come first"));
        }
        match head.kind {
            kind::DATA => self.recv_data(head, payload, now),
            kind::HEADERS => self.recv_headers(head, payload, now),
            kind::CONTINUATION => self.recv_continuation(head, payload, now),
            kind::RST_STREAM => self.recv_reset(head, payload, now),
            kind::WINDOW_UPDATE => self.recv_window_update(head, payload, now),
            kind::SETTINGS => self.recv_settings(head, payload, now).map(|()| None),
            kind::PING => self.recv_ping(head, payload, now).map(|()| None),
            kind::PRIORITY if head.stream == 0 => {
                Err(ConnectionError(PROTOCOL, "PRIORITY on stream 0"))
            }
            kind::PRIORITY if head.length != 5 => {
                self.guard.on_idle_frame(1, now)?;
                self.stream_error(head.stream, FRAME_SIZE, now)
            }
            kind::PUSH_PROMISE => Err(ConnectionError(PROTOCOL, "PUSH_PROMISE from client")),
            kind::GOAWAY if head.stream != 0 || head.length < 8 => {
                Err(ConnectionError(PROTOCOL, "bad goaway"))
            }
            // Priorities are deprecated, a client's GOAWAY only concerns pushes, and unknown
            // types are for extensions.
            _ => Ok(self.guard.on_idle_frame(1, now).map(|()| None)?),
        }
    }

    fn recv_headers<'i>(
        &mut self,
        head: FrameHeader,
        payload: &'i [u8],
        now: Instant,
    ) -> Outcome<'i> {
        if head.stream.is_multiple_of(2) {
            return Err(ConnectionError(PROTOCOL, "stream ID must be odd"));
        }
        let mut block = without_padding(head, payload)
            .ok_or(ConnectionError(PROTOCOL, "padding longer than the frame"))?;
        if head.has(flag::PRIORITY) {
            block = block.get(5..).ok_or(ConnectionError(FRAME_SIZE, "headers too short"))?;
        }
        let end = head.has(flag::END_STREAM);
        if head.has(flag::END_HEADERS) {
            return self.recv_header_block(head.stream, end, block, now);
        }
        let block = block.to_vec();
        self.partial_headers =
            Some(PartialHeaders { stream: head.stream, end, block, continuations: 0 });
        Ok(None)
    }

    fn recv_continuation<'i>(
        &mut self,
        head: FrameHeader,
        payload: &'i [u8],
        now: Instant,
    ) -> Outcome<'i> {
        let Some(mut partial) = self.partial_headers.take_if(|state| state.stream == head.stream)
        else {
            return Err(ConnectionError(PROTOCOL, "unexpected CONTINUATION"));
        };
        partial.continuations += 1;
        partial.block.extend_from_slice(payload);
        if partial.continuations > self.limits.continuations_max
            || partial.block.len() > self.limits.header_block_bytes_max
        {
            return Err(ConnectionError(ErrorCode::EnhanceYourCalm, "header block too large"));
        }
        if head.has(flag::END_HEADERS) {
            return self.recv_header_block(partial.stream, partial.end, &partial.block, now);
        }
        self.partial_headers = Some(partial);
        Ok(None)
    }

    /// Handles a complete block of request headers or trailers. It is always decoded, to keep the
    /// HPACK tables in sync even if the stream is rejected.
    fn recv_header_block<'i>(
        &mut self,
        stream: u32,
        end: bool,
        block: &[u8],
        now: Instant,
    ) -> Outcome<'i> {
        if stream > self.last_stream {
            return self.recv_request(stream, end, block, now);
        }
        self.decode(block)?;
        let Some(state) = self.streams.get_mut(&stream) else {
            return self.recv_on_closed_stream(stream, now);
        };
        if !state.remote_open {
            return self.stream_error(stream, ErrorCode::StreamClosed, now);
        }
        if !end || state.content_remaining.is_some_and(|remaining| remaining > 0) {
            return self.stream_error(stream, PROTOCOL, now);
        }
        state.remote_open = false;
        Ok(Some(Event::Data { stream, tag: state.tag, bytes: &[], end: true }))
    }

    /// Decodes a block into `fields`. Returns `false` if the header list is too large.
    fn decode(&mut self, block: &[u8]) -> Result<bool, ConnectionError> {
        self.fields.clear();
        self.generation_before = self.decoder.generation();
        self.decoder
            .decode(block, self.limits.header_list_bytes_max, &mut self.fields)
            .map_err(|_| ConnectionError(ErrorCode::Compression, "bad header block"))
    }

    fn recv_request<'i>(
        &mut self,
        stream: u32,
        end: bool,
        block: &[u8],
        now: Instant,
    ) -> Outcome<'i> {
        let cached_head = self.cached_head(block);
        if cached_head.is_none() && !self.decode(block)? {
            self.last_stream = stream;
            self.guard.on_reset(now)?;
            self.reject_oversized_headers(stream, end);
            return Ok(None);
        }
        if self.drain == Drain::Final {
            return Ok(None); // beyond the GOAWAY's last stream ID, so the client retries
        }
        self.last_stream = stream;
        let head = match cached_head {
            Some(head) => head,
            None => match RequestHead::from_fields(&self.fields) {
                Ok(head) => self.cache_head(block, head),
                Err(_) => return self.reject_stream(stream, PROTOCOL, now),
            },
        };
        if end && head.content_length.is_some_and(|length| length > 0) {
            return self.reject_stream(stream, PROTOCOL, now);
        }
        if self.streams.len() >= self.limits.streams_max as usize {
            return self.reject_stream(stream, ErrorCode::RefusedStream, now);
        }
        let state = Stream {
            tag: NO_TAG,
            remote_open: !end,
            head_sent: false,
            class: ResponseClass::Stream,
            fully_buffered: false,
            plain: false,
            queued: false,
            wants_capacity: false,
            send_window: self.stream_send_window,
            receive_window: i64::from(self.limits.stream_window_bytes),
            pending_credit: 0,
            content_remaining: head.content_length,
            pending: std::collections::VecDeque::new(),
            pending_bytes: 0,
            end: None,
        };
        self.streams.insert(stream, state);
        Ok(Some(Event::Request { stream, head, end }))
    }

    fn cached_head(&self, block: &[u8]) -> Option<Rc<RequestHead>> {
        let generation = self.decoder.generation();
        let is_match =
            |entry: &&CachedHead| entry.generation == generation && *entry.block == *block;
        self.head_cache.iter().flatten().find(is_match).map(|entry| Rc::clone(&entry.head))
    }

    /// Wraps a newly decoded head in an `Rc`, and caches it if the block left the dynamic table
    /// unchanged.
    fn cache_head(&mut self, block: &[u8], head: RequestHead) -> Rc<RequestHead> {
        let head = Rc::new(head);
        let generation = self.decoder.generation();
        if generation == self.generation_before && block.len() <= CACHED_BLOCK_BYTES_MAX {
            let entry = CachedHead { generation, block: block.into(), head: Rc::clone(&head) };
            if let Some(slot) = self.head_cache.get_mut(self.next_cache_slot) {
                *slot = Some(entry);
            }
            self.next_cache_slot = (self.next_cache_slot + 1) % self.head_cache.len();
        }
        head
    }

    fn recv_data<'i>(&mut self, head: FrameHeader, payload: &'i [u8], now: Instant) -> Outcome<'i> {
        let stream = head.stream;
        if stream == 0 || stream > self.last_stream && self.drain != Drain::Final {
            return Err(ConnectionError(PROTOCOL, "DATA on idle stream"));
        }
        let bytes = without_padding(head, payload)
            .ok_or(ConnectionError(PROTOCOL, "padding longer than the frame"))?;
        self.charge_connection(head.length)?;
        let end = head.has(flag::END_STREAM);
        if bytes.is_empty() && !end {
            self.guard.on_idle_frame(1, now)?;
        }
        let Some(state) = self.streams.get_mut(&stream) else {
            return self.recv_on_closed_stream(stream, now);
        };
        if !state.remote_open {
            return self.stream_error(stream, ErrorCode::StreamClosed, now);
        }
        state.receive_window -= signed(head.length);
        if state.receive_window < 0 {
            return self.stream_error(stream, ErrorCode::FlowControl, now);
        }
        if let Some(remaining) = state.content_remaining {
            match remaining.checked_sub(bytes.len() as u64) {
                Some(remaining) if remaining == 0 || !end => {
                    state.content_remaining = Some(remaining)
                }
                _ => return self.stream_error(stream, PROTOCOL, now),
            }
        }
        state.remote_open = !end;
        let tag = state.tag;
        if head.length > bytes.len() {
            self.release(stream, head.length - bytes.len());
        }
        Ok(Some(Event::Data { stream, tag, bytes, end }))
    }

    /// Charges received bytes to the connection window and releases them immediately. Buffering is
    /// bounded by the stream windows and the caller's limits, and one unread stream must not block
    /// the others.
    fn charge_connection(&mut self, length: usize) -> Result<(), ConnectionError> {
        self.receive_window -= signed(length);
        if self.receive_window < 0 {
            return Err(ConnectionError(ErrorCode::FlowControl, "connection window exceeded"));
        }
        self.pending_credit += u32::try_from(length).unwrap_or_default();
        if self.pending_credit >= self.limits.connection_window_bytes / 2
            || self.pending_credit >= 1 << 20
        {
            frame::put_window_update(&mut self.out, 0, self.pending_credit);
            self.receive_window += i64::from(self.pending_credit);
            self.pending_credit = 0;
        }
        Ok(())
    }

    fn recv_reset<'i>(&mut self, head: FrameHeader, payload: &[u8], now: Instant) -> Outcome<'i> {
        if payload.len() != 4 {
            return Err(ConnectionError(FRAME_SIZE, "invalid RST_STREAM length"));
        }
        self.check_not_idle(head.stream)?;
        match self.drop_stream(head.stream) {
            Some(state) => {
                // Resetting a stream after its response started is how clients cancel a watch.
                if !state.head_sent {
                    self.guard.on_reset(now)?;
                }
                Ok((state.tag != NO_TAG).then_some(Event::Reset { tag: state.tag }))
            }
            None => Ok(self.guard.on_idle_frame(1, now).map(|()| None)?),
        }
    }

    fn recv_window_update<'i>(
        &mut self,
        head: FrameHeader,
        payload: &[u8],
        now: Instant,
    ) -> Outcome<'i> {
        let increment = match (payload.len(), frame::read_u32(payload)) {
            (4, Some(word)) => word & 0x7fff_ffff,
            _ => return Err(ConnectionError(FRAME_SIZE, "invalid WINDOW_UPDATE length")),
        };
        if head.stream == 0 {
            match increment < SMALL_WINDOW_UPDATE_BYTES {
                true if self.send_queue.is_empty() => self.guard.on_window_update(now)?,
                true => self.guard.on_idle_frame(1, now)?,
                false => {}
            }
            self.send_window += i64::from(increment);
            return match increment {
                0 => Err(ConnectionError(PROTOCOL, "zero window increment")),
                _ if self.send_window > WINDOW_MAX => {
                    Err(ConnectionError(ErrorCode::FlowControl, "window too large"))
                }
                _ => Ok(None),
            };
        }
        self.check_not_idle(head.stream)?;
        let Some(state) = self.streams.get_mut(&head.stream) else {
            // The stream has already been closed.
            return Ok(self.guard.on_window_update(now).map(|()| None)?);
        };
        if increment == 0 {
            return self.stream_error(head.stream, PROTOCOL, now);
        }
        match increment < SMALL_WINDOW_UPDATE_BYTES {
            true if state.pending_bytes == 0 => self.guard.on_window_update(now)?,
            true => self.guard.on_idle_frame(1, now)?,
            false => {}
        }
        state.send_window += i64::from(increment);
        if state.send_window > WINDOW_MAX {
            return self.stream_error(head.stream, ErrorCode::FlowControl, now);
        }
        if state.pending_bytes > 0 && !state.queued {
            state.queued = true;
            self.send_queue.push_back(head.stream);
            self.slow_reader.on_stream_unblocked(head.stream, now);
        }
        Ok(None)
    }

    fn check_not_idle(&self, stream: u32) -> Result<(), ConnectionError> {
        if stream == 0 || stream > self.last_stream && self.drain != Drain::Final {
            return Err(ConnectionError(PROTOCOL, "frame on idle stream"));
        }
        Ok(())
    }

    fn recv_settings(
        &mut self,
        head: FrameHeader,
        payload: &[u8],
        now: Instant,
    ) -> Result<(), ConnectionError> {
        if head.stream != 0 {
            return Err(ConnectionError(PROTOCOL, "SETTINGS on nonzero stream"));
        }
        if head.has(flag::ACK) {
            return match head.length {
                0 => Ok(self.guard.on_idle_frame(1, now)?),
                _ => Err(ConnectionError(FRAME_SIZE, "SETTINGS ack with payload")),
            };
        }
        let settings =
            PeerSettings::parse(payload).map_err(|code| ConnectionError(code, "bad settings"))?;
        if self.settings_seen {
            self.guard.on_idle_frame(1, now)?;
        }
        self.settings_seen = true;
        if let Some(bytes) = settings.header_table_bytes {
            self.encoder.set_table_bytes(bytes);
        }
        if let Some(bytes) = settings.frame_bytes {
            self.frame_bytes_max = bytes as usize;
        }
        if let Some(window) = settings.initial_window {
            self.apply_initial_window(i64::from(window), now)?;
        }
        frame::put_settings_ack(&mut self.out);
        Ok(())
    }

    /// Applies a new initial window to all streams; windows may become negative.
    fn apply_initial_window(&mut self, window: i64, now: Instant) -> Result<(), ConnectionError> {
        let change = window - self.stream_send_window;
        self.stream_send_window = window;
        if change == 0 || self.streams.is_empty() {
            return Ok(());
        }
        let cost = u32::try_from(self.streams.len() / STREAMS_PER_CHARGE).unwrap_or(u32::MAX);
        self.guard.on_idle_frame(cost, now)?;
        for (&stream, state) in &mut self.streams {
            state.send_window += change;
            if state.send_window > WINDOW_MAX {
                return Err(ConnectionError(ErrorCode::FlowControl, "window too large"));
            }
            if state.pending_bytes > 0 && !state.queued && state.send_window > 0 {
                state.queued = true;
                self.send_queue.push_back(stream);
                self.slow_reader.on_stream_unblocked(stream, now);
            }
        }
        Ok(())
    }

    fn recv_ping(
        &mut self,
        head: FrameHeader,
        payload: &[u8],
        now: Instant,
    ) -> Result<(), ConnectionError> {
        if head.stream != 0 {
            return Err(ConnectionError(PROTOCOL, "PING on nonzero stream"));
        }
        let Ok(opaque) = <[u8; 8]>::try_from(payload) else {
            return Err(ConnectionError(FRAME_SIZE, "invalid PING length"));
        };
        if !head.has(flag::ACK) {
            self.guard.on_ping(now)?;
            frame::put_ping(&mut self.out, opaque, true);
            return Ok(());
        }
        match opaque {
            DRAIN_PING if self.drain == Drain::Announced => self.finish_drain(),
            KEEPALIVE_PING => self.pongs = self.pongs.wrapping_add(1),
            _ => {}
        }
        Ok(self.guard.on_idle_frame(1, now)?)
    }

    /// Handles a frame on a closed stream. It is ignored if the server closed the stream recently,
    /// since the frame may have been in flight.
    fn recv_on_closed_stream<'i>(&mut self, stream: u32, now: Instant) -> Outcome<'i> {
        if stream > self.last_stream || self.recently_closed.contains(&stream) {
            return Ok(None);
        }
        self.guard.on_reset(now)?;
        self.reset_stream(stream, ErrorCode::StreamClosed);
        Ok(None)
    }

    /// Rejects a stream before it is opened.
    fn reject_stream<'i>(&mut self, stream: u32, code: ErrorCode, now: Instant) -> Outcome<'i> {
        self.guard.on_reset(now)?;
        self.reset_stream(stream, code);
        Ok(None)
    }

    /// Resets a stream after a client error.
    fn stream_error<'i>(&mut self, stream: u32, code: ErrorCode, now: Instant) -> Outcome<'i> {
        self.guard.on_reset(now)?;
        let state = self.drop_stream(stream);
        self.reset_stream(stream, code);
        let tagged = state.filter(|state| state.tag != NO_TAG);
        Ok(tagged.map(|state| Event::Reset { tag: state.tag }))
    }

    /// Sends RST_STREAM and records the stream as recently closed.
    pub(super) fn reset_stream(&mut self, stream: u32, code: ErrorCode) {
        frame::put_reset(&mut self.out, stream, code);
        self.ignore_stream(stream);
    }

    /// Ignores further frames on a closed stream.
    pub(super) fn ignore_stream(&mut self, stream: u32) {
        if self.recently_closed.len() >= RECENTLY_CLOSED_MAX {
            self.recently_closed.pop_front();
        }
        self.recently_closed.push_back(stream);
    }
}

/// Frame lengths are below 2^24.
fn signed(length: usize) -> i64 {
    i64::try_from(length).unwrap_or(i64::MAX)
}

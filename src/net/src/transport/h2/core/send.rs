//! Sending responses: headers, flow-controlled bodies and trailers.

use std::time::Instant;

use bytes::Bytes;

use super::{
    super::{
        super::service::Status,
        frame::{self, ErrorCode, FrameHeader, close_frame, flag, kind, open_frame},
        grpc::{self, PREFIX_BYTES},
        hpack::Encoder,
    },
    Core, End, NO_TAG, OUTPUT_BYTES_SOFT,
    stream::{Backlog, Chunk, ResponseClass, Stream},
};

/// Maximum DATA frame size even if the client allows more, since a frame delays other streams.
const DATA_FRAME_BYTES_MAX: usize = 32 << 10;
/// A DATA frame at `start..end` in the output, to which messages of the same stream may be
/// appended.
#[derive(Debug)]
pub(super) struct OpenDataFrame {
    stream: u32,
    start: usize,
    end: usize,
}

/// Send queue entries of dropped streams tolerated before the queue is cleaned.
const STALE_QUEUE_ENTRIES: usize = 64;
/// Memory of a stream's queue of chunks and of its entries in other tables.
const STREAM_BYTES: usize = 512;
/// Number of streams for which the table keeps its capacity after they have closed.
const RETAINED_STREAMS_MAX: usize = 1024;

impl Core {
    /// Returns the number of open streams, including those with only a response left to send.
    pub(in super::super) fn stream_count(&self) -> usize {
        self.streams.len()
    }

    /// Estimates the memory of the stream table, without queued data.
    pub(in super::super) fn stream_table_bytes(&self) -> usize {
        self.streams.capacity() * size_of::<(u32, Stream)>() + self.streams.len() * STREAM_BYTES
    }

    /// Assigns the caller's tag to a new stream.
    pub(in super::super) fn attach(&mut self, stream: u32, tag: u32, unary: bool) {
        if let Some(state) = self.streams.get_mut(&stream) {
            (state.tag, state.fully_buffered) = (tag, unary);
            state.class = if unary { ResponseClass::Small } else { ResponseClass::Stream };
        }
    }

    /// Marks the response of a non-unary stream as fully buffered.
    pub(in super::super) fn set_fully_buffered(&mut self, stream: u32) {
        if let Some(state) = self.streams.get_mut(&stream) {
            (state.fully_buffered, state.class) = (true, ResponseClass::Small);
        }
    }

    /// Returns `bytes` of flow-control capacity to the client after the caller consumed them.
    pub(in super::super) fn release(&mut self, stream: u32, bytes: usize) {
        let Some(state) = self.streams.get_mut(&stream).filter(|state| state.remote_open) else {
            return;
        };
        state.pending_credit =
            state.pending_credit.saturating_add(u32::try_from(bytes).unwrap_or(u32::MAX));
        if state.pending_credit >= self.limits.stream_window_bytes / 2 {
            frame::put_window_update(&mut self.out, stream, state.pending_credit);
            state.receive_window += i64::from(state.pending_credit);
            state.pending_credit = 0;
        }
    }

    /// Sends a unary response. The fast path writes headers, data and trailers directly.
    pub(in super::super) fn send_unary(&mut self, stream: u32, message: Bytes) {
        let length = PREFIX_BYTES + message.len();
        let Some(state) = self.streams.get_mut(&stream) else { return };
        let window = self.send_window.min(state.send_window);
        let fits = i64::try_from(length).is_ok_and(|length| length <= window)
            && length <= self.frame_bytes_max.min(DATA_FRAME_BYTES_MAX)
            && self.out.len() < OUTPUT_BYTES_SOFT
            && state.pending.is_empty();
        if !fits {
            self.send_message(stream, message);
            self.finish(stream, End::Trailers(Ok(())));
            return;
        }
        self.send_window -= i64::try_from(length).unwrap_or_default();
        let head_sent = state.head_sent;
        self.out.reserve(length + 128);
        if !head_sent {
            self.grpc_head(stream);
        }
        FrameHeader { length, kind: kind::DATA, flags: 0, stream }.put(&mut self.out);
        self.out.extend_from_slice(&grpc::prefix(&message));
        self.out.extend_from_slice(&message);
        self.close_stream(stream, &End::Trailers(Ok(())));
    }

    /// Sends or queues one message of a streaming response, preceded by the headers if needed.
    pub(in super::super) fn send_message(&mut self, stream: u32, message: Bytes) {
        let Some(state) = self.streams.get_mut(&stream) else { return };
        if !state.head_sent {
            state.head_sent = true;
            self.grpc_head(stream);
        }
        let prefix = grpc::prefix(&message);
        if !self.try_send_direct(stream, prefix, &message) {
            self.queue(stream, Chunk::message(prefix, message));
        }
    }

    /// Sends or queues a message on a started streaming response. Returns the stream's tag and
    /// whether it has capacity for more, or `None` without sending if the response has ended.
    pub(in super::super) fn try_send_message(
        &mut self,
        stream: u32,
        message: &[u8],
    ) -> Option<(u32, bool)> {
        let state =
            self.streams.get(&stream).filter(|state| state.tag != NO_TAG && state.head_sent)?;
        let (tag, prefix) = (state.tag, grpc::prefix(message));
        if !self.try_send_direct(stream, prefix, message) {
            self.queue(stream, Chunk::message(prefix, Bytes::copy_from_slice(message)));
        }
        Some((tag, self.has_capacity(stream)))
    }

    /// Writes a message directly to the output in one frame. Returns `false` if it must be queued.
    fn try_send_direct(&mut self, stream: u32, prefix: [u8; PREFIX_BYTES], message: &[u8]) -> bool {
        let length = PREFIX_BYTES + message.len();
        let Some(state) = self.streams.get_mut(&stream) else { return false };
        let window = self.send_window.min(state.send_window);
        let fits = i64::try_from(length).is_ok_and(|length| length <= window)
            && length <= self.frame_bytes_max.min(DATA_FRAME_BYTES_MAX)
            && self.out.len() < OUTPUT_BYTES_SOFT
            && self.send_queue.is_empty()
            && state.pending.is_empty()
            && state.class == ResponseClass::Stream
            && !self.under_pressure;
        if !fits {
            return false;
        }
        let sent = i64::try_from(length).unwrap_or_default();
        (state.send_window, self.send_window) = (state.send_window - sent, self.send_window - sent);
        self.out.reserve(frame::FRAME_HEADER_BYTES + length);
        let start = self.extendable_frame(stream, length);
        let start = start.unwrap_or_else(|| open_frame(&mut self.out, kind::DATA, 0, stream));
        self.out.extend_from_slice(&prefix);
        self.out.extend_from_slice(message);
        close_frame(&mut self.out, start);
        self.open_data_frame = Some(OpenDataFrame { stream, start, end: self.out.len() });
        self.guard.on_sent(length);
        true
    }

    /// Returns the offset of a frame that this stream's next message can extend: the last in the
    /// output, if none of it has been written. Some clients close connections that send many small
    /// frames.
    fn extendable_frame(&self, stream: u32, length: usize) -> Option<usize> {
        let last = self.open_data_frame.as_ref().filter(|last| last.stream == stream)?;
        let payload = self.out.len() - last.start - frame::FRAME_HEADER_BYTES + length;
        let fits = payload <= self.frame_bytes_max.min(DATA_FRAME_BYTES_MAX);
        let is_last = last.end == self.out.len() && last.start >= self.out_sent;
        (fits && is_last).then_some(last.start)
    }

    /// Queues a chunk of a non-gRPC body.
    pub(in super::super) fn send_body(&mut self, stream: u32, body: Bytes) {
        if !body.is_empty() {
            self.queue(stream, Chunk::body(body));
        }
    }

    /// Sends the headers of a non-gRPC response.
    pub(in super::super) fn send_http_head<'h>(
        &mut self,
        stream: u32,
        status: u16,
        fields: impl Iterator<Item = (&'h [u8], &'h [u8])>,
    ) {
        let Some(state) = self.streams.get_mut(&stream) else { return };
        (state.head_sent, state.plain) = (true, true);
        self.put_headers(stream, false, |encoder, out| {
            encoder.http_head(out, status);
            for (name, value) in fields {
                Encoder::field(out, name, value);
            }
        });
    }

    /// Ends a response after its queued data is sent, and detaches the caller's tag.
    pub(in super::super) fn finish(&mut self, stream: u32, end: End) {
        let Some(state) = self.streams.get_mut(&stream) else { return };
        state.tag = NO_TAG;
        if state.pending_bytes == 0 {
            self.close_stream(stream, &end);
        } else {
            state.end = Some(end);
        }
    }

    /// Resets a stream without completing its response.
    pub(in super::super) fn abort(&mut self, stream: u32, code: ErrorCode) {
        if self.drop_stream(stream).is_some() {
            self.reset_stream(stream, code);
        }
    }

    /// Returns whether another message may be queued on a stream. If the connection or thread is
    /// over its memory limit, the stream's queue must be empty.
    pub(in super::super) fn has_capacity(&self, stream: u32) -> bool {
        let under_pressure =
            self.under_pressure || self.queued_bytes >= self.limits.small_response_bytes_max;
        let limit = if under_pressure { 1 } else { self.limits.stream_response_bytes_max };
        self.streams.get(&stream).is_none_or(|state| state.pending_bytes < limit)
    }

    /// Sets whether this thread's connections together buffer too much response data.
    pub(in super::super) fn set_memory_pressure(&mut self, under_pressure: bool) {
        self.under_pressure = under_pressure;
    }

    /// Makes [`Core::take_writable`] report the stream once its queue has drained to half of the
    /// limit.
    pub(in super::super) fn request_capacity(&mut self, stream: u32) {
        if let Some(state) = self.streams.get_mut(&stream) {
            state.wants_capacity = true;
        }
    }

    /// Returns whether any waiting stream has regained capacity.
    pub(in super::super) fn has_writable(&self) -> bool {
        !self.writable.is_empty()
    }

    /// Moves the tags of streams that regained capacity into `tags`.
    pub(in super::super) fn take_writable(&mut self, tags: &mut Vec<u32>) {
        tags.append(&mut self.writable);
    }

    /// Returns the size of all response data not yet written to the socket.
    pub(in super::super) fn buffered_bytes(&self) -> usize {
        self.queued_bytes + self.output().len()
    }

    /// Returns the bytes of fully buffered responses not yet moved to the output.
    pub(in super::super) fn backlog(&self) -> Backlog {
        self.backlog
    }

    /// Returns the bytes to write to the socket.
    pub(in super::super) fn output(&self) -> &[u8] {
        self.out.get(self.out_sent..).unwrap_or_default()
    }

    /// Marks the first `bytes` of the output as written.
    pub(in super::super) fn consume_output(&mut self, bytes: usize) {
        self.out_sent += bytes;
        if self.out_sent >= self.out.len() {
            self.out.clear();
            self.out_sent = 0;
            self.open_data_frame = None;
        } else if self.out_sent >= OUTPUT_BYTES_SOFT {
            self.out.drain(..self.out_sent);
            self.out_sent = 0;
            self.open_data_frame = None;
        }
    }

    /// Swaps out the empty output buffer, so that idle connections can share its allocation.
    pub(in super::super) fn swap_buffer(&mut self, buffer: &mut Vec<u8>) {
        if self.out.is_empty() && buffer.is_empty() {
            std::mem::swap(&mut self.out, buffer);
        }
    }

    /// Moves queued data to the output round-robin, one frame per stream, within the flow-control
    /// windows and the output limit.
    pub(in super::super) fn pump(&mut self, now: Instant) {
        let before = self.queued_bytes;
        self.move_queued(now);
        // `move_queued` only decreases `queued_bytes`, by the amount sent.
        self.slow_reader.on_pump(before - self.queued_bytes, !self.send_queue.is_empty(), now);
    }

    fn move_queued(&mut self, now: Instant) {
        while self.output().len() < OUTPUT_BYTES_SOFT
            && let Some(stream) = self.send_queue.pop_front()
        {
            let Some(state) = self.streams.get_mut(&stream) else { continue };
            if state.send_window <= 0 {
                state.queued = false; // a window update queues it again
                if state.fully_buffered {
                    self.slow_reader.on_stream_blocked(stream, now, self.limits.min_read_rate());
                }
                continue;
            }
            if self.send_window <= 0 {
                self.send_queue.push_front(stream);
                break;
            }
            let progress = self.send_data(stream);
            self.slow_reader.on_stream_data(stream, progress.sent, now);
            match progress.remaining {
                0 => self.on_stream_flushed(stream),
                _ => self.send_queue.push_back(stream),
            }
        }
    }

    /// Returns whether [`Core::pump`] can make progress.
    pub(in super::super) fn has_queued(&self) -> bool {
        !self.send_queue.is_empty()
            && self.send_window > 0
            && self.output().len() < OUTPUT_BYTES_SOFT
    }

    fn send_data(&mut self, stream: u32) -> SendProgress {
        let Some(state) = self.streams.get_mut(&stream) else { return SendProgress::default() };
        let window = usize::try_from(self.send_window.min(state.send_window)).unwrap_or_default();
        let frame_max = self.frame_bytes_max.min(DATA_FRAME_BYTES_MAX);
        let ready = match state.pending.front() {
            Some(chunk) if state.plain => chunk.len(),
            _ => state.pending_bytes,
        };
        let length = ready.min(window).min(frame_max);
        let last = length == state.pending_bytes && matches!(state.end, Some(End::Body));
        let flags = if last { flag::END_STREAM } else { 0 };
        FrameHeader { length, kind: kind::DATA, flags, stream }.put(&mut self.out);
        let mut remaining = length;
        while remaining > 0
            && let Some(chunk) = state.pending.front_mut()
        {
            remaining -= chunk.move_to(&mut self.out, remaining);
            if chunk.len() == 0 {
                state.pending.pop_front();
            }
        }
        let sent = i64::try_from(length).unwrap_or_default();
        (state.send_window, self.send_window) = (state.send_window - sent, self.send_window - sent);
        state.pending_bytes -= length;
        self.queued_bytes -= length;
        if state.wants_capacity && state.pending_bytes <= self.limits.stream_response_bytes_max / 2
        {
            state.wants_capacity = false;
            if state.tag != NO_TAG {
                self.writable.push(state.tag);
            }
        }
        self.guard.on_sent(length);
        if let Some(backlog) = self.backlog.counter_mut(state.class) {
            *backlog -= length;
        }
        SendProgress { remaining: state.pending_bytes, sent: length }
    }

    fn on_stream_flushed(&mut self, stream: u32) {
        let Some(state) = self.streams.get_mut(&stream) else { return };
        state.queued = false;
        match state.end.take() {
            Some(End::Body) => self.complete_stream(stream),
            Some(end) => self.close_stream(stream, &end),
            None => {}
        }
    }

    fn queue(&mut self, stream: u32, chunk: Chunk) {
        let Some(state) = self.streams.get_mut(&stream) else { return };
        let large = self.limits.large_response_bytes;
        // JSON is up to twice the size that the services count.
        let is_large = if state.plain { chunk.len() > 2 * large } else { chunk.len() >= large };
        if is_large && state.class == ResponseClass::Small && state.pending_bytes == 0 {
            state.class = ResponseClass::Large;
        }
        state.pending_bytes += chunk.len();
        self.queued_bytes += chunk.len();
        if let Some(backlog) = self.backlog.counter_mut(state.class) {
            *backlog += chunk.len();
        }
        state.pending.push_back(chunk);
        // Enqueue even if the window is closed, so that `pump` records the stream as blocked.
        if !state.queued {
            state.queued = true;
            self.send_queue.push_back(stream);
        }
    }

    /// Writes the final frame of a flushed stream and removes the stream.
    fn close_stream(&mut self, stream: u32, end: &End) {
        let Some(state) = self.streams.get(&stream) else { return };
        let head_sent = state.head_sent;
        match end {
            End::Trailers(Ok(())) if head_sent => {
                self.put_headers(stream, true, |encoder, out| encoder.trailers_ok(out));
            }
            End::Trailers(Ok(())) => self.put_headers(stream, true, |encoder, out| {
                encoder.grpc_head(out);
                Encoder::field(out, b"grpc-status", b"0");
            }),
            End::Trailers(Err(status)) => self.put_error_trailers(stream, head_sent, status),
            End::Body => {
                let flags = flag::END_STREAM;
                FrameHeader { length: 0, kind: kind::DATA, flags, stream }.put(&mut self.out);
            }
        }
        self.complete_stream(stream);
    }

    fn put_error_trailers(&mut self, stream: u32, head_sent: bool, status: &Status) {
        let code = (status.code as u8).to_string();
        let message = grpc::percent_encode(&status.message);
        self.put_headers(stream, true, |encoder, out| {
            if head_sent {
                encoder.trailers(out, &code, &message);
                return;
            }
            encoder.grpc_head(out);
            Encoder::field(out, b"grpc-status", code.as_bytes());
            Encoder::field(out, b"grpc-message", &message);
            if status.code == super::super::super::service::Code::Unimplemented {
                Encoder::field(out, b"grpc-accept-encoding", b"gzip");
            }
        });
    }

    /// Removes a stream whose response is complete. If the client is still sending, the stream is
    /// reset, unless the rest of the body fits in the current window. Some clients (curl 7.88)
    /// treat a reset during a short upload as a failure, and in-flight data is ignored anyway.
    fn complete_stream(&mut self, stream: u32) {
        if let Some(state) = self.drop_stream(stream).filter(|state| state.remote_open) {
            let window = u64::try_from(state.receive_window).unwrap_or_default();
            if state.content_remaining.is_some_and(|remaining| remaining <= window) {
                self.ignore_stream(stream);
            } else {
                self.reset_stream(stream, ErrorCode::NoError);
            }
        }
        self.guard.on_response();
    }

    /// Removes a stream and subtracts its queued bytes from the totals.
    pub(super) fn drop_stream(&mut self, stream: u32) -> Option<Stream> {
        let state = self.streams.remove(&stream)?;
        self.slow_reader.remove_stream(stream);
        self.queued_bytes -= state.pending_bytes;
        if let Some(backlog) = self.backlog.counter_mut(state.class) {
            *backlog -= state.pending_bytes;
        }
        if state.queued && self.send_queue.len() > 2 * self.streams.len() + STALE_QUEUE_ENTRIES {
            let streams = &self.streams;
            self.send_queue.retain(|stream| streams.contains_key(stream));
        }
        if self.streams.capacity() > 4 * self.streams.len().max(RETAINED_STREAMS_MAX) {
            self.streams.shrink_to_fit();
            self.send_queue.shrink_to_fit();
            self.slow_reader.shrink_to_fit();
        }
        Some(state)
    }

    fn grpc_head(&mut self, stream: u32) {
        if let Some(state) = self.streams.get_mut(&stream) {
            state.head_sent = true;
        }
        self.put_headers(stream, false, |encoder, out| encoder.grpc_head(out));
    }

    /// Responds with status 431 to a header list that exceeds the limit.
    pub(super) fn reject_oversized_headers(&mut self, stream: u32, client_ended: bool) {
        self.put_headers(stream, true, |encoder, out| encoder.http_head(out, 431));
        if !client_ended {
            self.reset_stream(stream, ErrorCode::NoError);
        }
    }

    /// Writes a header block, with CONTINUATION frames if needed.
    fn put_headers(
        &mut self,
        stream: u32,
        end: bool,
        block: impl FnOnce(&mut Encoder, &mut Vec<u8>),
    ) {
        let flags = flag::END_HEADERS | if end { flag::END_STREAM } else { 0 };
        let start = open_frame(&mut self.out, kind::HEADERS, flags, stream);
        block(&mut self.encoder, &mut self.out);
        self.guard.on_sent(0);
        let body = start + frame::FRAME_HEADER_BYTES;
        if self.out.len() - body <= self.frame_bytes_max {
            close_frame(&mut self.out, start);
        } else {
            let block = self.out.split_off(body);
            self.out.truncate(start);
            self.split_headers(stream, end, &block);
        }
    }

    fn split_headers(&mut self, stream: u32, end: bool, block: &[u8]) {
        let last = block.len().div_ceil(self.frame_bytes_max) - 1;
        for (index, part) in block.chunks(self.frame_bytes_max).enumerate() {
            let kind = if index == 0 { kind::HEADERS } else { kind::CONTINUATION };
            let mut flags = if index == 0 && end { flag::END_STREAM } else { 0 };
            if index == last {
                flags |= flag::END_HEADERS;
            }
            FrameHeader { length: part.len(), kind, flags, stream }.put(&mut self.out);
            self.out.extend_from_slice(part);
        }
    }
}

/// The result of sending one DATA frame.
#[derive(Default)]
struct SendProgress {
    /// Bytes still queued on the stream.
    remaining: usize,
    /// Bytes moved to the output.
    sent: usize,
}

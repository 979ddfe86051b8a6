//! Enforces a minimum read rate on a connection and its streams.
//!
//! A client can stall responses at the connection level (its window, or a socket that does not
//! drain) or with the window of one stream. The connection's rate counts all outgoing data, so
//! concurrent responses on a slow link share one minimum. A stream's rate counts only its own data
//! and the time during which its window is closed.
//!
//! The per-stream limit applies only to fully buffered responses. The messages of streaming calls
//! have a budget, and while it has room, an application may stop reading a watch indefinitely,
//! as with etcd. If that closes the connection window, all other streams stall too and the
//! connection is closed.

use std::{collections::HashMap, time::Instant};

use super::{
    super::{
        super::read_rate::{MinReadRate, ReadRateTracker},
        frame::ErrorCode,
    },
    ConnectionError, Core, NO_TAG,
    stream::StreamHash,
};

/// Maximum number of stream scans per `read_rate_window`, since there may be many streams.
const CHECKS_PER_WINDOW: u32 = 16;

/// Tracks the read rate of a connection and its streams.
#[derive(Debug)]
pub(super) struct SlowReaderDetector {
    connection: ReadRateTracker,
    /// Fully buffered responses that have been blocked by their stream window.
    streams: HashMap<u32, ReadRateTracker, StreamHash>,
    /// Earliest time at which a stream needs to be checked.
    next_check: Option<Instant>,
}

impl Default for SlowReaderDetector {
    fn default() -> Self {
        let streams = HashMap::with_hasher(StreamHash::new());
        Self { connection: ReadRateTracker::default(), streams, next_check: None }
    }
}

impl SlowReaderDetector {
    /// Records that `bytes` were moved to the output. `has_backlog` means that more data is blocked
    /// on the connection.
    pub(super) fn on_pump(&mut self, bytes: usize, has_backlog: bool, now: Instant) {
        if has_backlog || !self.streams.is_empty() {
            self.connection.record(now, bytes, has_backlog);
        } else {
            self.connection = ReadRateTracker::default();
        }
    }

    /// Records that a stream has pending data and a closed window.
    pub(super) fn on_stream_blocked(&mut self, stream: u32, now: Instant, rate: MinReadRate) {
        let tracker = self.streams.entry(stream).or_default();
        tracker.record(now, 0, true);
        if let Some(deadline) = tracker.deadline(rate) {
            self.next_check =
                Some(self.next_check.map_or(deadline, |next_check| next_check.min(deadline)));
        }
    }

    /// Records that a stream's window reopened.
    pub(super) fn on_stream_unblocked(&mut self, stream: u32, now: Instant) {
        if let Some(tracker) = self.streams.get_mut(&stream) {
            tracker.record(now, 0, false);
        }
    }

    /// Records data sent on an unblocked stream.
    pub(super) fn on_stream_data(&mut self, stream: u32, bytes: usize, now: Instant) {
        if !self.streams.is_empty()
            && let Some(tracker) = self.streams.get_mut(&stream)
        {
            tracker.record(now, bytes, false);
        }
    }

    /// Stops tracking a closed stream.
    pub(super) fn remove_stream(&mut self, stream: u32) {
        if !self.streams.is_empty() {
            self.streams.remove(&stream);
        }
    }

    pub(super) fn shrink_to_fit(&mut self) {
        self.streams.shrink_to_fit();
    }

    /// Returns the streams that are below the minimum rate.
    fn slow_streams(&mut self, now: Instant, rate: MinReadRate) -> Vec<u32> {
        if self.next_check.is_none_or(|next_check| next_check > now) {
            return Vec::new();
        }
        let streams = self.streams.iter_mut();
        let slow = streams
            .filter_map(|(&stream, tracker)| tracker.is_too_slow(now, rate).then_some(stream));
        let slow = slow.collect();
        let deadline = self.streams.values().filter_map(|tracker| tracker.deadline(rate)).min();
        self.next_check =
            deadline.map(|deadline| deadline.max(now + rate.window / CHECKS_PER_WINDOW));
        slow
    }
}

impl Core {
    /// Closes the connection or resets streams that are read too slowly. Appends the tags of reset
    /// streams to `tags`.
    pub(in super::super) fn abort_slow_readers(&mut self, now: Instant, tags: &mut Vec<u32>) {
        let rate = self.limits.min_read_rate();
        if self.slow_reader.connection.is_too_slow(now, rate) {
            self.fail(ConnectionError(ErrorCode::EnhanceYourCalm, "responses are read too slowly"));
            return;
        }
        for stream in self.slow_reader.slow_streams(now, rate) {
            let tag = self.streams.get(&stream).map(|state| state.tag);
            tags.extend(tag.filter(|&tag| tag != NO_TAG));
            self.abort(stream, ErrorCode::EnhanceYourCalm);
        }
    }

    /// Returns when [`Core::abort_slow_readers`] next needs to run.
    pub(in super::super) fn next_rate_check(&self) -> Option<Instant> {
        let connection = self.slow_reader.connection.deadline(self.limits.min_read_rate());
        [connection, self.slow_reader.next_check].into_iter().flatten().min()
    }
}

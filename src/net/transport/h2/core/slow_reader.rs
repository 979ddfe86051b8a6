//! What waits for a client that could take it: the least rate of a connection and of its streams.
//!
//! Two things hold answers back that their client decides about: the connection as a whole (its
//! window, or a socket that does not drain), and the window of a single stream. The first is
//! judged by all data that goes out, so that many answers on a slow line share one least rate; the
//! second by the data of that stream, and only for the time in which its own window is closed.
//!
//! Only answers that are there as a whole are judged one by one. A streaming call with a closed window
//! holds little and waits for nobody: an application may stop reading a watch for as long as it
//! likes, as with etcd. A client that closes the window of its whole connection over it stops
//! everything else on it, too, and is ended.

use std::{collections::HashMap, time::Instant};

use super::{
    super::{
        super::pace::{Pace, Rate},
        frame::ErrorCode,
    },
    ConnectionError, Core, NO_TAG,
    stream::StreamHash,
};

/// Looks at the streams per `pace_window` at most: there may be many.
const CHECKS_PER_WINDOW: u32 = 16;

/// The pace of a connection and of its streams.
#[derive(Debug)]
pub(super) struct SlowReaderDetector {
    connection: Pace,
    /// Whole answers whose stream was closed to them.
    streams: HashMap<u32, Pace, StreamHash>,
    /// No stream is due before this.
    next_check: Option<Instant>,
}

impl Default for SlowReaderDetector {
    fn default() -> Self {
        let streams = HashMap::with_hasher(StreamHash::new());
        Self { connection: Pace::default(), streams, next_check: None }
    }
}

impl SlowReaderDetector {
    /// The pump has moved `bytes`; `left` when more is queued, for which the connection waits.
    pub(super) fn on_pump(&mut self, bytes: usize, has_backlog: bool, now: Instant) {
        if has_backlog || !self.streams.is_empty() {
            self.connection.record(now, bytes, has_backlog);
        } else {
            self.connection = Pace::default();
        }
    }

    /// A stream whose window is closed has something waiting.
    pub(super) fn on_stream_blocked(&mut self, stream: u32, now: Instant, rate: Rate) {
        let tracker = self.streams.entry(stream).or_default();
        tracker.record(now, 0, true);
        if let Some(deadline) = tracker.deadline(rate) {
            self.next_check =
                Some(self.next_check.map_or(deadline, |next_check| next_check.min(deadline)));
        }
    }

    /// The window of a stream is open again.
    pub(super) fn on_stream_unblocked(&mut self, stream: u32, now: Instant) {
        if let Some(tracker) = self.streams.get_mut(&stream) {
            tracker.record(now, 0, false);
        }
    }

    /// Data of a stream with an open window was moved.
    pub(super) fn on_stream_data(&mut self, stream: u32, bytes: usize, now: Instant) {
        if !self.streams.is_empty()
            && let Some(tracker) = self.streams.get_mut(&stream)
        {
            tracker.record(now, bytes, false);
        }
    }

    /// A stream is no more.
    pub(super) fn remove_stream(&mut self, stream: u32) {
        if !self.streams.is_empty() {
            self.streams.remove(&stream);
        }
    }

    /// Streams that are taken too slowly.
    fn slow_streams(&mut self, now: Instant, rate: Rate) -> Vec<u32> {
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
    /// Ends what the client takes too slowly: single answers, whose owners are in `tags`, or the
    /// connection.
    pub(in super::super) fn abort_slow_readers(&mut self, now: Instant, tags: &mut Vec<u32>) {
        let rate = self.limits.min_read_rate();
        if self.slow_reader.connection.is_too_slow(now, rate) {
            self.fail(ConnectionError(ErrorCode::EnhanceYourCalm, "answers are taken too slowly"));
            return;
        }
        for stream in self.slow_reader.slow_streams(now, rate) {
            let tag = self.streams.get(&stream).map(|state| state.tag);
            tags.extend(tag.filter(|&tag| tag != NO_TAG));
            self.abort(stream, ErrorCode::EnhanceYourCalm);
        }
    }

    /// The earliest time at which [`Core::end_slow`] may have something to do.
    pub(in super::super) fn next_rate_check(&self) -> Option<Instant> {
        let connection = self.slow_reader.connection.deadline(self.limits.min_read_rate());
        [connection, self.slow_reader.next_check].into_iter().flatten().min()
    }
}

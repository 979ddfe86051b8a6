//! The limits on the memory that the calls of a connection, and those of its thread, may hold.

use super::{Call, Calls};
use crate::transport::{
    connection::BufferedBytes,
    h2::core::{Backlog, Core, OUTPUT_BYTES_HARD},
};

/// Memory of a slot with its waker and queue entries, whether or not it has a call.
const SLOT_BYTES: usize = 256;
/// Above this multiple of the request buffer limit, any call that receives data fails, not only the
/// largest ones.
const HARD_LIMIT_FACTOR: usize = 2;

impl Calls {
    /// Returns whether the thread has no room for a new response of `bytes`. Pausing the connections
    /// is not enough, because each would still hold one.
    pub(super) fn is_excess_response(&self, bytes: usize) -> bool {
        let (limits, thread) = (&self.environment.limits, self.environment.buffered.http2.get());
        bytes > limits.pressure_bytes_max
            && thread.small_responses / 2 > limits.thread_response_bytes_max
    }

    /// Returns the memory that the connection's streams hold, without buffered data.
    pub(super) fn stream_bytes(&self, core: &Core) -> usize {
        self.call_bytes + self.slots.len() * SLOT_BYTES + core.stream_table_bytes()
    }

    /// Updates the thread's buffer usage with this connection's.
    pub(super) fn update_usage(&mut self, core: &Core) {
        let (responses, small_responses) = (core.buffered_bytes(), core.backlog().small);
        let usage = BufferedBytes { requests: self.buffered_bytes, responses, small_responses };
        if usage != self.accounted {
            self.environment.buffered.http2.update(self.accounted, usage);
            self.accounted = usage;
        }
    }

    /// Returns whether the connection exceeds its request buffer limit and this call holds at least
    /// an average share.
    pub(super) fn exceeds_buffer_share(&self, index: u32) -> bool {
        if self.buffered_bytes <= self.request_bytes_max() {
            return false;
        }
        if self.buffered_bytes > HARD_LIMIT_FACTOR * self.environment.limits.request_bytes_max {
            return true;
        }
        let slots = self.slots.len() - self.free.len();
        let buffered = self.slots.get(index as usize).map_or(0, |slot| match &slot.call {
            Call::Receiving(receiving) => receiving.buffered,
            Call::Complete(_, message) => message.len(),
            _ => slot.buffered,
        });
        buffered >= self.buffered_bytes / slots.max(1)
    }

    /// Returns the request buffer limit. It shrinks when the thread is under memory pressure, so
    /// that large requests are rejected while small ones still succeed.
    pub(super) fn request_bytes_max(&self) -> usize {
        let limits = &self.environment.limits;
        let under_pressure =
            self.environment.buffered.http2.get().requests > limits.thread_request_bytes_max;
        if under_pressure { limits.pressure_bytes_max } else { limits.request_bytes_max }
    }

    /// Returns whether buffered responses are low enough to poll more calls.
    pub(super) fn may_run(&self, core: &Core) -> bool {
        let limits = &self.environment.limits;
        let under_pressure =
            self.environment.buffered.http2.get().responses > limits.thread_response_bytes_max;
        let (small_max, total_max) = match under_pressure {
            true => (limits.pressure_bytes_max, limits.pressure_bytes_max),
            false => (limits.small_response_bytes_max, limits.total_response_bytes_max),
        };
        let Backlog { small, large } = core.backlog();
        small < small_max && small + large < total_max && core.output().len() < OUTPUT_BYTES_HARD
    }
}

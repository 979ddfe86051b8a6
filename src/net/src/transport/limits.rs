//! Limits and timeouts of client connections.

use std::time::Duration;

use super::{
    h2::StreamBudget,
    read_rate::MinReadRate,
    unsent::{UNSENT_BYTES_MAX, UnsentBudget},
};

/// Default maximum request size: etcd's `--max-request-bytes`.
pub const REQUEST_BYTES_MAX_DEFAULT: usize = 1_572_864;
/// Overhead allowed on top of the request size for the wire message, as in etcd.
pub const REQUEST_OVERHEAD_BYTES: usize = 512 * 1024;

/// Hard cap on concurrent streams per connection. etcd's default of 2^32 - 1 would let one client
/// exhaust memory.
pub const STREAMS_MAX: u32 = 1 << 16;

/// Memory of the open streams of all connections, unless the memory limit is low.
pub const STREAM_BUDGET_BYTES_MAX: usize = 512 << 20;

/// Limits of one HTTP/2 connection.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Maximum size of a received gRPC message. Larger ones fail with `ResourceExhausted`.
    pub message_bytes_max: usize,
    /// Maximum number of concurrent streams (unlimited by default in etcd).
    pub streams_max: u32,
    /// Memory of the open streams of all connections, without their data, which the byte limits
    /// bound. Beyond it, new streams are refused.
    pub stream_budget: StreamBudget,
    /// Size of the requests of the running unary calls of all connections. Beyond it, large ones fail.
    pub request_budget: StreamBudget,
    /// Memory of the unsent messages of all connections, of any HTTP version. Beyond it, streams wait.
    pub unsent_budget: UnsentBudget,
    /// Maximum unconsumed request bytes across all streams. A plain HTTP request counts until its
    /// response starts.
    pub request_bytes_max: usize,
    /// Maximum buffered bytes of small responses. Above it, no calls are polled.
    pub small_response_bytes_max: usize,
    /// Size at which a response counts as large. Services bound the total of large responses across
    /// connections, so calls with small responses can proceed alongside them.
    pub large_response_bytes: usize,
    /// Maximum buffered bytes of all responses. Above it, no calls are polled.
    pub total_response_bytes_max: usize,
    /// Unconsumed request bytes across a thread's connections above which each is limited to
    /// `pressure_bytes_max`.
    pub thread_request_bytes_max: usize,
    /// Buffered response bytes across a thread's connections above which each is limited to
    /// `pressure_bytes_max`.
    pub thread_response_bytes_max: usize,
    /// Per-connection request or response buffer limit while the thread is under memory pressure.
    pub pressure_bytes_max: usize,
    /// Maximum buffered response bytes per stream. Above it, the service blocks.
    pub stream_response_bytes_max: usize,
    /// Advertised flow control window of each stream.
    pub stream_window_bytes: u32,
    /// Advertised flow control window of the connection.
    pub connection_window_bytes: u32,
    /// Maximum size of a request's header list, as defined in RFC 9113 section 6.5.2.
    pub header_list_bytes_max: usize,
    /// Maximum size of a compressed header block, including CONTINUATION frames.
    pub header_block_bytes_max: usize,
    /// Maximum number of CONTINUATION frames per block.
    pub continuations_max: u32,
    /// Burst size of the token bucket for stream resets. Each completed call refunds one token.
    pub resets_burst: u32,
    /// Refill rate of the stream reset bucket, per second.
    pub resets_per_s: u32,
    /// Burst size of the token bucket for unproductive frames: settings, idle pings, empty data,
    /// unknown types and tiny window updates.
    pub idle_frames_burst: u32,
    /// Refill rate of the unproductive frame bucket, per second.
    pub idle_frames_per_s: u32,
    /// Minimum interval between pings from an otherwise idle client: etcd's
    /// `--grpc-keepalive-min-time`.
    pub ping_interval_min: Duration,
    /// Idle time after which the server sends a ping: etcd's `--grpc-keepalive-interval`.
    pub keepalive_interval: Duration,
    /// Timeout for the ping's ack: etcd's `--grpc-keepalive-timeout`.
    pub keepalive_timeout: Duration,
    /// Timeout for the client's preface and initial settings.
    pub preface_timeout: Duration,
    /// How long a write may block without progress.
    pub write_stall_timeout: Duration,
    /// The period of backpressure within which a client must read `read_rate_bytes_min`. Applies to
    /// the connection, and to each complete response that the client throttles with tiny window
    /// updates.
    pub read_rate_window: Duration,
    /// Minimum bytes that a client must read per `read_rate_window`. The default is a quarter of 64
    /// kbit/s.
    pub read_rate_bytes_min: usize,
    /// Time allowed for running calls to finish during a graceful shutdown.
    pub drain_timeout: Duration,
}

impl Limits {
    /// Returns the minimum rate at which clients must read responses.
    pub(crate) fn min_read_rate(&self) -> MinReadRate {
        MinReadRate { window: self.read_rate_window, bytes_min: self.read_rate_bytes_min }
    }
}

/// Number of excessive pings tolerated before the connection is closed, as in grpc-go.
pub const PING_STRIKES_MAX: u32 = 2;

impl Default for Limits {
    fn default() -> Self {
        Self {
            message_bytes_max: REQUEST_BYTES_MAX_DEFAULT + REQUEST_OVERHEAD_BYTES,
            streams_max: STREAMS_MAX,
            stream_budget: StreamBudget::new(STREAM_BUDGET_BYTES_MAX),
            request_budget: StreamBudget::new(STREAM_BUDGET_BYTES_MAX),
            unsent_budget: UnsentBudget::new(UNSENT_BYTES_MAX),
            request_bytes_max: 64 << 20,
            small_response_bytes_max: 8 << 20,
            large_response_bytes: 2 << 20,
            total_response_bytes_max: 128 << 20,
            thread_request_bytes_max: 256 << 20,
            thread_response_bytes_max: 256 << 20,
            pressure_bytes_max: 64 << 10,
            stream_response_bytes_max: 64 << 10,
            stream_window_bytes: 1 << 20,
            connection_window_bytes: 4 << 20,
            header_list_bytes_max: 64 << 10,
            header_block_bytes_max: 64 << 10,
            continuations_max: 32,
            resets_burst: 10_000,
            resets_per_s: 1_000,
            idle_frames_burst: 4_096,
            idle_frames_per_s: 256,
            ping_interval_min: Duration::from_secs(5),
            keepalive_interval: Duration::from_secs(2 * 60 * 60),
            keepalive_timeout: Duration::from_secs(20),
            preface_timeout: Duration::from_secs(10),
            write_stall_timeout: Duration::from_secs(60),
            read_rate_window: Duration::from_secs(120),
            read_rate_bytes_min: 256 << 10,
            drain_timeout: Duration::from_secs(2),
        }
    }
}

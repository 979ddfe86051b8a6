//! The I/O loop of an HTTP/2 connection: a single task that reads, polls calls and writes.
//!
//! Each iteration reads the available data, handles all complete frames, polls the ready calls and
//! writes all responses at once. Buffers are thread-local and borrowed only while the connection is
//! busy, so an idle connection uses almost no memory.

use std::{
    cell::Cell,
    future::Future,
    io,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use tokio::{
    io::{AsyncRead as _, AsyncWrite as _, ReadBuf},
    time::Sleep,
};

use super::{
    super::{
        connection::{ConnectionInfo, DrainSignal, Environment},
        read_rate::ReadRateTracker,
        service::{Duplex, Unsent},
        turns::Slice,
    },
    calls::Calls,
    core::{Core, OUTPUT_BYTES_HARD, OUTPUT_BYTES_SOFT, Step},
};
use crate::transport::limits::Limits;

/// Size of the read buffer.
const READ_BYTES: usize = 128 << 10;
/// The part of it that is used among many connections, each of which may have to keep what it has read.
const CROWDED_READ_BYTES: usize = 32 << 10;
/// Maximum number of iterations before yielding to other tasks.
const ITERATIONS_MAX: usize = 8;
/// Capacity retained for a partial frame.
const PARTIAL_FRAME_CAPACITY: usize = 1024;
/// An output buffer above this size is freed instead of being reused.
const SPARE_BYTES_MAX: usize = 2 * OUTPUT_BYTES_SOFT;
/// How long to wait for the client between the two GOAWAY frames of a graceful shutdown.
const DRAIN_ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to wait for the client to close, so that the kernel delivers the last bytes.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);
/// An effectively infinite timeout.
const FAR_FUTURE: Duration = Duration::from_secs(24 * 60 * 60);

thread_local! {
    static READ_BUFFER: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
    static SPARE_OUTPUT: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// Serves one HTTP/2 connection until it closes. `received` holds the bytes that were already read.
pub(crate) async fn serve(
    io: Box<dyn Duplex>,
    received: Vec<u8>,
    info: ConnectionInfo,
    environment: Rc<Environment>,
) {
    let mut driver = Driver::new(io, received, info, environment);
    std::future::poll_fn(|context| driver.poll(context)).await;
}

/// The shutdown phase of the connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    Open,
    /// Writing the remaining output.
    Flushing,
    /// Waiting for the client to close.
    Lingering(Instant),
}

struct Driver {
    io: Box<dyn Duplex>,
    core: Core,
    calls: Calls,
    unsent: Unsent,
    limits: Rc<Limits>,
    drain: DrainSignal,
    phase: Phase,
    /// A partially received frame, which complete ones may precede if `has_backlog`.
    partial_frame: Vec<u8>,
    /// Whether the last turn ended before all input was handled.
    has_backlog: bool,
    started: Instant,
    last_read: Instant,
    /// When the pending keepalive ping was sent, and the ping ack count at that time.
    ping_sent: Option<(Instant, u32)>,
    stalled_since: Option<Instant>,
    /// The client's read rate while the transport is applying backpressure.
    read_rate: ReadRateTracker,
    /// Whether the transport may have buffered bytes, as TLS does.
    unflushed: bool,
    drain_since: Option<Instant>,
    timer: Pin<Box<Sleep>>,
    timer_deadline: Instant,
}

/// The connection has closed, cleanly or not.
struct Finished;

impl Driver {
    fn new(
        io: Box<dyn Duplex>,
        received: Vec<u8>,
        info: ConnectionInfo,
        environment: Rc<Environment>,
    ) -> Self {
        let now = now();
        let limits = Rc::clone(&environment.limits);
        Self {
            io,
            core: Core::new(Rc::clone(&limits), now),
            drain: environment.drain.subscribe(),
            unsent: info.unsent.clone(),
            calls: Calls::new(environment, info),
            phase: Phase::Open,
            partial_frame: received,
            has_backlog: false,
            started: now,
            last_read: now,
            ping_sent: None,
            stalled_since: None,
            read_rate: ReadRateTracker::default(),
            unflushed: false,
            drain_since: None,
            // Armed by the first poll.
            timer: Box::pin(tokio::time::sleep(FAR_FUTURE)),
            timer_deadline: now + 2 * FAR_FUTURE,
            limits,
        }
    }

    fn poll(&mut self, context: &mut Context<'_>) -> Poll<()> {
        self.calls.register(context.waker());
        self.drain.register(context.waker());
        let mut spare = SPARE_OUTPUT.take();
        self.core.swap_buffer(&mut spare);
        let outcome = self.run_loop(context);
        self.core.swap_buffer(&mut spare);
        if spare.capacity() <= SPARE_BYTES_MAX {
            SPARE_OUTPUT.set(spare);
        }
        match outcome {
            Ok(()) => Poll::Pending,
            Err(Finished) => Poll::Ready(()),
        }
    }

    fn run_loop(&mut self, context: &mut Context<'_>) -> Result<(), Finished> {
        // A turn often handles a single call, for which each reading of the clock is a noticeable cost.
        let slice = Slice::current().unwrap_or_else(|| Slice::start(now().into(), false));
        let (mut latest, is_crowded) = (slice.started, slice.is_crowded);
        let now = latest.into_std();
        if now >= self.timer_deadline || self.drain.is_draining() {
            self.handle_timeouts(now)?;
        }
        let read_bytes = if is_crowded { CROWDED_READ_BYTES } else { READ_BYTES };
        for _ in 0..ITERATIONS_MAX {
            // Reading is skipped, so no read waker fires once the output has drained.
            let skipped =
                self.phase == Phase::Open && self.core.output().len() >= OUTPUT_BYTES_HARD;
            let read = self.read(context, now, read_bytes, slice)?;
            if read {
                latest = self::now().into();
            }
            // The calls have their own slice, or a steady input would starve them.
            let ran = self.calls.run(&mut self.core, Slice::start(latest, is_crowded));
            self.core.pump(now);
            if self.phase == Phase::Open && (self.core.is_closed() || self.core.is_drained()) {
                self.phase = Phase::Flushing;
            }
            let wrote = self.write(context, now)?;
            let stalled = self.stalled_since.is_some() && !wrote;
            let more = ran || wrote && (skipped || self.has_more());
            // Nothing else wakes the calls that a slice has left.
            let is_cut_short =
                self.calls.has_runnable(&self.core) && (is_crowded || slice.has_ended());
            if !read && !is_cut_short && (stalled || !more) {
                self.arm_timer(context, now);
                return Ok(());
            }
            latest = self::now().into();
            if slice.ends_by(latest) {
                break;
            }
        }
        context.waker().wake_by_ref(); // Yield to other tasks.
        self.arm_timer(context, now);
        Ok(())
    }

    fn has_more(&self) -> bool {
        self.core.has_queued() || self.core.has_writable() || self.calls.has_runnable(&self.core)
    }

    /// Takes the backlog or reads once, and handles complete frames until `slice` ends. Returns whether
    /// there may be more input.
    fn read(
        &mut self,
        context: &mut Context<'_>,
        now: Instant,
        bytes_max: usize,
        slice: Slice,
    ) -> Result<bool, Finished> {
        if self.phase == Phase::Open && self.core.output().len() >= OUTPUT_BYTES_HARD {
            return Ok(false);
        }
        if self.phase != Phase::Open {
            // A backlog could fill the buffer, and a read of nothing means EOF.
            self.partial_frame.clear();
        }
        let mut buffer = READ_BUFFER.take();
        if buffer.len() < READ_BYTES {
            buffer.resize(READ_BYTES, 0);
        }
        // A backlog may date from before the thread was crowded.
        let part = buffer.get_mut(..bytes_max.max(self.partial_frame.len())).unwrap_or_default();
        let outcome = self.read_into(part, context, now, slice);
        READ_BUFFER.set(buffer);
        outcome
    }

    fn read_into(
        &mut self,
        buffer: &mut [u8],
        context: &mut Context<'_>,
        now: Instant,
        slice: Slice,
    ) -> Result<bool, Finished> {
        let buffered = self.partial_frame.len();
        let Some((front, back)) = buffer.split_at_mut_checked(buffered) else {
            return Err(Finished);
        };
        front.copy_from_slice(&self.partial_frame);
        let mut read = ReadBuf::new(back);
        let had_backlog = std::mem::take(&mut self.has_backlog);
        let polled = match had_backlog {
            true => Poll::Pending,
            false => Pin::new(&mut self.io).poll_read(context, &mut read),
        };
        let received = match polled {
            Poll::Pending => 0,
            Poll::Ready(Ok(())) if read.filled().is_empty() => return Err(Finished),
            Poll::Ready(Ok(())) => read.filled().len(),
            Poll::Ready(Err(_)) => return Err(Finished),
        };
        let has_input = had_backlog || received > 0;
        // Bytes received along with the preface have not been processed yet.
        let has_new_input = has_input || (buffered > 0 && !self.core.is_ready());
        if !has_new_input || self.phase != Phase::Open {
            return Ok(has_input);
        }
        self.last_read = now;
        let mut input = buffer.get(..buffered + received).unwrap_or_default();
        self.handle(&mut input, now, slice);
        self.partial_frame.clear();
        if self.partial_frame.capacity() > PARTIAL_FRAME_CAPACITY
            && input.len() <= PARTIAL_FRAME_CAPACITY
        {
            self.partial_frame = Vec::new();
        }
        self.partial_frame.extend_from_slice(input);
        Ok(has_input || self.has_backlog)
    }

    fn handle(&mut self, input: &mut &[u8], now: Instant, mut slice: Slice) {
        while !self.has_backlog {
            match self.core.next(input, now) {
                Step::Event(event) => self.calls.handle(event, &mut self.core, now),
                Step::Incomplete => return,
                Step::Closed => {
                    self.calls.clear();
                    self.phase = Phase::Flushing;
                    return;
                }
            }
            self.has_backlog = !input.is_empty() && slice.step();
        }
    }

    /// Writes the output. Returns whether any bytes were written.
    fn write(&mut self, context: &mut Context<'_>, now: Instant) -> Result<bool, Finished> {
        let (mut wrote, mut written) = (false, 0);
        while !self.core.output().is_empty() {
            match Pin::new(&mut self.io).poll_write(context, self.core.output()) {
                Poll::Ready(Ok(0) | Err(_)) => return Err(Finished),
                Poll::Ready(Ok(bytes)) => {
                    self.core.consume_output(bytes);
                    self.unsent.record_sent(bytes);
                    (wrote, written) = (true, written + bytes);
                    self.unflushed = true;
                }
                Poll::Pending => {
                    self.record_stall(written, now);
                    return Ok(wrote);
                }
            }
        }
        if self.unflushed {
            match Pin::new(&mut self.io).poll_flush(context) {
                Poll::Ready(Ok(())) => self.unflushed = false,
                Poll::Ready(Err(_)) => return Err(Finished),
                Poll::Pending => {
                    self.record_stall(written, now);
                    return Ok(wrote);
                }
            }
        }
        self.stalled_since = None;
        self.read_rate = ReadRateTracker::default();
        if self.phase == Phase::Flushing {
            if is_error(Pin::new(&mut self.io).poll_shutdown(context)) {
                return Err(Finished);
            }
            self.phase = Phase::Lingering(now);
        }
        Ok(wrote)
    }

    /// Records that the write blocked after `written` bytes.
    fn record_stall(&mut self, written: usize, now: Instant) {
        self.read_rate.record(now, written, true);
        if written > 0 || self.stalled_since.is_none() {
            self.stalled_since = Some(now);
        }
    }

    /// Handles expired call and connection deadlines.
    fn handle_timeouts(&mut self, now: Instant) -> Result<(), Finished> {
        let limits = &self.limits;
        let has_elapsed =
            |since: Instant, timeout: Duration| now.saturating_duration_since(since) >= timeout;
        if self.stalled_since.is_some_and(|since| has_elapsed(since, limits.write_stall_timeout)) {
            return Err(Finished);
        }
        if self.read_rate.is_too_slow(now, limits.min_read_rate()) {
            return Err(Finished);
        }
        match self.phase {
            Phase::Lingering(since) if has_elapsed(since, LINGER_TIMEOUT) => return Err(Finished),
            Phase::Flushing | Phase::Lingering(_) => return Ok(()),
            Phase::Open => {}
        }
        if !self.core.is_ready() && has_elapsed(self.started, limits.preface_timeout) {
            return Err(Finished);
        }
        match self.ping_sent {
            Some((since, pongs)) => {
                if pongs != self.core.pongs() || self.last_read > since {
                    self.ping_sent = None;
                } else if has_elapsed(since, limits.keepalive_timeout) {
                    return Err(Finished);
                }
            }
            None if has_elapsed(self.last_read, limits.keepalive_interval) => {
                self.core.ping();
                self.ping_sent = Some((now, self.core.pongs()));
            }
            None => {}
        }
        self.calls.expire(now, &mut self.core);
        self.calls.abort_slow(now, &mut self.core);
        if self.drain.is_draining() {
            self.drain(now);
        }
        Ok(())
    }

    /// Advances a graceful shutdown: sends GOAWAY, rejects new streams, then waits for running
    /// calls.
    fn drain(&mut self, now: Instant) {
        let since = *self.drain_since.get_or_insert_with(|| {
            self.core.start_drain();
            self.calls.stop_streams(&mut self.core);
            now
        });
        let elapsed = now.saturating_duration_since(since);
        if elapsed >= DRAIN_ANNOUNCE_TIMEOUT {
            self.core.finish_drain();
        }
        if elapsed >= self.limits.drain_timeout {
            self.core.close("drain deadline");
            self.calls.clear();
        }
    }

    /// Sets the timer to the next deadline for [`Driver::handle_timeouts`].
    fn arm_timer(&mut self, context: &mut Context<'_>, now: Instant) {
        let mut deadline = now + FAR_FUTURE;
        let mut consider = |since: Option<Instant>, timeout: Duration| {
            if let Some(since) = since {
                deadline = deadline.min(since + timeout);
            }
        };
        consider(self.stalled_since, self.limits.write_stall_timeout);
        consider(self.read_rate.deadline(self.limits.min_read_rate()), Duration::ZERO);
        match self.phase {
            Phase::Lingering(since) => consider(Some(since), LINGER_TIMEOUT),
            Phase::Flushing => {}
            Phase::Open => {
                consider(
                    (!self.core.is_ready()).then_some(self.started),
                    self.limits.preface_timeout,
                );
                match self.ping_sent {
                    Some((since, _)) => consider(Some(since), self.limits.keepalive_timeout),
                    None => consider(Some(self.last_read), self.limits.keepalive_interval),
                }
                consider(self.calls.next_deadline(), Duration::ZERO);
                consider(self.core.next_rate_check(), Duration::ZERO);
                consider(self.drain_since, self.limits.drain_timeout);
                if self.core.is_drain_announced() {
                    consider(self.drain_since, DRAIN_ANNOUNCE_TIMEOUT);
                }
            }
        }
        if deadline < self.timer_deadline || now >= self.timer_deadline {
            self.timer_deadline = deadline;
            self.timer.as_mut().reset(tokio::time::Instant::from_std(deadline));
            if self.timer.as_mut().poll(context).is_ready() {
                context.waker().wake_by_ref();
            }
        }
    }
}

fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

fn is_error(polled: Poll<io::Result<()>>) -> bool {
    matches!(polled, Poll::Ready(Err(_)))
}

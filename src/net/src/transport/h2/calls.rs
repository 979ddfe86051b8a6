//! Runs the calls of one connection: dispatches request events to services and sends their
//! responses.
//!
//! Invariants:
//! - a call and its future are dropped as soon as its stream is reset;
//! - no call is polled while buffered responses exceed the limits, so a client that does not read
//!   holds at most the limit plus one response. Small responses have a separate limit, so large
//!   ones do not block them;
//! - buffered request bytes stay below the connection's limit. They include all bytes that no
//!   service has consumed, and a whole plain HTTP request until its response starts;
//! - a stream is refused unless the memory that it holds fits the frontend's stream budget;
//! - a unary call may wait for long, so it starts only if its request fits the request budget.

mod limits;

use std::{collections::VecDeque, rc::Rc, sync::Arc, task::Context, task::Waker, time::Instant};

use bytes::Bytes;
use futures::future::LocalBoxFuture;

use super::{
    super::{
        connection::{BufferedBytes, ConnectionInfo, Environment},
        outbox::Outbox,
        service::{CallContext, MethodKind, Status, Unsent, Websocket},
    },
    budget::Reservation,
    call_poll::{CallPoll, finish_unary},
    core::{Core, End, Event},
    frame::ErrorCode,
    grpc::{self, Deframer},
    head::{CallHead, RequestHead},
    http_call::HttpCall,
    receiving::Receiving,
    stream_call::StreamCall,
};
use crate::transport::{
    turns::Slice,
    wake::{ReadyQueue, SlotWaker},
};

/// Maximum number of calls polled before the output is flushed.
const POLL_BUDGET: usize = 512;
/// Maximum response bytes produced before the output is flushed, so that small responses do not
/// wait for large ones.
const POLL_BUDGET_BYTES: usize = 1 << 20;
/// Memory of a running call without its head: the service's future, and its channels.
const CALL_BYTES: usize = 6 << 10;
/// Number of slots retained when the connection becomes idle.
const IDLE_SLOTS_MAX: usize = 64;

/// The state of a slot.
enum Call {
    Vacant,
    /// A unary call that has received no data yet.
    AwaitingData(Rc<RequestHead>),
    /// A unary call whose message is partially received.
    Receiving(Box<Receiving>),
    /// A fully received unary call that has not been dispatched yet.
    Complete(Rc<RequestHead>, Bytes),
    Unary(LocalBoxFuture<'static, Result<Bytes, Status>>),
    Stream(Box<StreamCall>),
    Http(Box<HttpCall>),
}

struct Slot {
    waker: Waker,
    signal: Arc<SlotWaker>,
    stream: u32,
    deadline: Option<Instant>,
    call: Call,
    /// Bytes of a streaming or plain call counted in [`Calls::buffered_bytes`], or of a unary one in
    /// [`Calls::running_bytes`].
    buffered: usize,
    /// The call's part of [`Calls::call_bytes`].
    call_bytes: usize,
    /// Whether incoming data has already put the slot in the run queue.
    is_queued: bool,
}

/// All calls of a connection.
pub(super) struct Calls {
    environment: Rc<Environment>,
    info: ConnectionInfo,
    slots: Vec<Slot>,
    free: Vec<u32>,
    ready: Arc<ReadyQueue>,
    outbox: Arc<Outbox>,
    run_queue: VecDeque<u32>,
    writable: Vec<u32>,
    /// Set during shutdown, when new streaming calls are rejected.
    is_draining: bool,
    /// A lower bound on the earliest call deadline.
    next_deadline: Option<Instant>,
    /// Total buffered request bytes, as defined in the module documentation.
    buffered_bytes: usize,
    /// This connection's contribution to the thread's buffer usage.
    accounted: BufferedBytes,
    /// Memory of the running calls, without buffered data.
    call_bytes: usize,
    reservation: Reservation,
    /// The large requests of running unary calls.
    running_bytes: usize,
    running: Reservation,
}

impl Calls {
    pub(super) fn new(environment: Rc<Environment>, info: ConnectionInfo) -> Self {
        Self {
            reservation: Reservation::new(environment.limits.stream_budget.clone()),
            running: Reservation::new(environment.limits.request_budget.clone()),
            running_bytes: 0,
            call_bytes: 0,
            environment,
            info,
            slots: Vec::new(),
            free: Vec::new(),
            ready: Arc::default(),
            outbox: Arc::default(),
            run_queue: VecDeque::new(),
            writable: Vec::new(),
            is_draining: false,
            next_deadline: None,
            buffered_bytes: 0,
            accounted: BufferedBytes::default(),
        }
    }

    /// Registers the task to wake when a call becomes ready.
    pub(super) fn register(&self, task: &Waker) {
        self.ready.register(task);
        self.outbox.register(task);
    }

    /// Drops all calls when the connection closes.
    pub(super) fn clear(&mut self) {
        (self.slots, self.free) = (Vec::new(), Vec::new());
        self.run_queue.clear();
        (self.next_deadline, self.buffered_bytes, self.call_bytes) = (None, 0, 0);
        self.running_bytes = 0;
    }

    /// Returns the earliest time at which [`Calls::expire`] may have work to do.
    pub(super) fn next_deadline(&self) -> Option<Instant> {
        self.next_deadline
    }

    /// Handles an event from the client.
    pub(super) fn handle(&mut self, event: Event<'_>, core: &mut Core, now: Instant) {
        match event {
            Event::Request { stream, head, end } => self.on_request(stream, head, end, core, now),
            Event::Data { stream, tag, bytes, end } => self.on_data(stream, tag, bytes, end, core),
            Event::Reset { tag } => self.remove(tag),
        }
    }

    fn on_request(
        &mut self,
        stream: u32,
        head: Rc<RequestHead>,
        end: bool,
        core: &mut Core,
        now: Instant,
    ) {
        let bytes = CALL_BYTES + head.memory_bytes();
        // However large its head, a connection's only stream is served.
        if !self.reservation.resize(self.stream_bytes(core) + bytes) && core.stream_count() > 1 {
            return core.abort(stream, ErrorCode::RefusedStream);
        }
        let Some(call) = &head.call else {
            let call = HttpCall::new(&head, end, &self.environment, &self.info);
            let index = self.insert(stream, bytes, None, Call::Http(Box::new(call)));
            core.attach(stream, index, false);
            if let Some(slot) = self.slots.get_mut(index as usize) {
                slot.update_total(&mut self.buffered_bytes);
            }
            self.run_queue.push_back(index);
            if self.exceeds_buffer_share(index) {
                self.fail(index, core, grpc::too_much_buffered());
            }
            return;
        };
        let (kind, timeout) = match self.accept(&head, call) {
            Ok(accepted) => accepted,
            Err(status) => return core.finish(stream, End::Trailers(Err(status))),
        };
        let deadline = timeout.and_then(|timeout| now.checked_add(timeout));
        if kind == MethodKind::Unary {
            if end {
                return core.finish(stream, End::Trailers(Err(grpc::no_message())));
            }
            let index = self.insert(stream, bytes, deadline, Call::AwaitingData(head));
            core.attach(stream, index, true);
            return;
        }
        if self.is_draining {
            return core.finish(stream, End::Trailers(Err(grpc::stopping())));
        }
        let context = CallContext { unsent: self.info.unsent.clone(), ..self.context(call) };
        let (path, sink) = (head.path.value_text(), (stream, &self.outbox));
        let deframer =
            Deframer::new(self.environment.limits.message_bytes_max, call.is_compressed());
        let is_long_running = kind == MethodKind::Streaming;
        let request = (deframer, end, is_long_running);
        let streaming = StreamCall::new(path, sink, request, &self.environment, context);
        let index = self.insert(stream, bytes, deadline, Call::Stream(Box::new(streaming)));
        core.attach(stream, index, false);
        self.run_queue.push_back(index);
    }

    /// Looks up a call's method and checks its metadata.
    fn accept(
        &self,
        head: &RequestHead,
        call: &CallHead,
    ) -> Result<(MethodKind, Option<std::time::Duration>), Status> {
        let path = head.path.value_text();
        let kind =
            self.environment.services.method(path).ok_or_else(|| grpc::unknown_method(path))?;
        if let Some(encoding) = call.encoding.as_ref().filter(|name| name.value() != grpc::GZIP) {
            return Err(grpc::unknown_encoding(encoding.value_text()));
        }
        let timeout = call.timeout.transpose().map_err(|grpc::BadTimeout| grpc::bad_timeout())?;
        Ok((kind, timeout))
    }

    fn context(&self, call: &CallHead) -> CallContext {
        CallContext {
            token: call.token.as_ref().map(|token| token.value_text().to_owned()),
            require_leader: call.require_leader,
            durability: call.durability,
            client_version: call.client_version,
            timeout: call.timeout.and_then(Result::ok),
            remote: self.info.remote,
            certificate: self.info.certificate.clone(),
            has_certificate: self.info.has_certificate,
            from_gateway: false,
            is_tls: self.info.is_tls,
            websocket: Websocket::Unavailable,
            upgrade: None,
            direct_writer: None,
            unsent: Unsent::default(),
        }
    }

    fn on_data(&mut self, stream: u32, tag: u32, bytes: &[u8], end: bool, core: &mut Core) {
        let Some(slot) = self.slots.get_mut(tag as usize) else { return };
        let outcome = match &mut slot.call {
            Call::AwaitingData(_) | Call::Receiving(_) => {
                core.release(stream, bytes.len());
                self.on_unary_data(tag, bytes, end)
            }
            Call::Stream(_) | Call::Http(_) => {
                let consumed = match &mut slot.call {
                    Call::Stream(call) => call.feed(bytes, end),
                    Call::Http(call) => call.feed(bytes, end),
                    _ => Ok(0),
                };
                slot.update_total(&mut self.buffered_bytes);
                if !std::mem::replace(&mut slot.is_queued, true) {
                    self.run_queue.push_back(tag);
                }
                consumed.map(|consumed| core.release(stream, consumed))
            }
            Call::Vacant | Call::Complete(..) | Call::Unary(_) => Ok(()),
        };
        match outcome {
            Ok(()) if !self.exceeds_buffer_share(tag) => {}
            Ok(()) => self.fail(tag, core, grpc::too_much_buffered()),
            Err(status) => self.fail(tag, core, status),
        }
    }

    /// Handles the data of a unary call, which is dispatched once the client half-closes the
    /// stream.
    fn on_unary_data(&mut self, tag: u32, mut bytes: &[u8], end: bool) -> Result<(), Status> {
        let message_bytes_max = self.environment.limits.message_bytes_max;
        let Some(slot) = self.slots.get_mut(tag as usize) else { return Ok(()) };
        let mut receiving = match std::mem::replace(&mut slot.call, Call::Vacant) {
            Call::AwaitingData(head) => {
                let is_compressed = head.call.as_ref().is_some_and(CallHead::is_compressed);
                let mut deframer = Deframer::new(message_bytes_max, is_compressed);
                let message = deframer.next(&mut bytes).inspect_err(|_| {
                    slot.call = Call::AwaitingData(Rc::clone(&head));
                })?;
                match message {
                    Some(message) if end && bytes.is_empty() => {
                        self.buffered_bytes += message.len();
                        slot.call = Call::Complete(head, message);
                        self.run_queue.push_back(tag);
                        return Ok(());
                    }
                    message => Box::new(Receiving { head, deframer, message, buffered: 0 }),
                }
            }
            Call::Receiving(receiving) => receiving,
            other => {
                slot.call = other;
                return Ok(());
            }
        };
        let outcome = receiving.feed(bytes, end);
        let buffered = receiving.buffered_bytes();
        self.buffered_bytes = self.buffered_bytes + buffered - receiving.buffered;
        receiving.buffered = buffered;
        slot.call = match receiving.message.take_if(|_| end && outcome.is_ok()) {
            Some(message) => {
                self.run_queue.push_back(tag);
                Call::Complete(receiving.head, message)
            }
            None => Call::Receiving(receiving),
        };
        outcome
    }

    /// Sends the messages that services queued directly on the connection. Must run before a call
    /// is polled.
    fn flush_direct_messages(&mut self, core: &mut Core) {
        let Some(messages) = self.outbox.take() else { return };
        for (stream, message) in messages.iter() {
            let Some((tag, false)) = core.try_send_message(stream, message) else { continue };
            let call = self.slots.get_mut(tag as usize).map(|slot| &mut slot.call);
            if let Some(Call::Stream(call)) = call {
                call.wait_for_capacity(stream, core);
            }
        }
    }

    /// Polls the ready calls until `slice` ends. Returns whether there were any.
    pub(super) fn run(&mut self, core: &mut Core, mut slice: Slice) -> bool {
        let limits = &self.environment.limits;
        core.set_memory_pressure(
            self.environment.buffered.http2.get().responses > limits.thread_response_bytes_max,
        );
        self.flush_direct_messages(core);
        core.take_writable(&mut self.writable);
        self.run_queue.extend(self.writable.drain(..));
        self.ready.drain_into(&mut self.run_queue);
        let (mut polled, mut buffered_max) = (0, core.buffered_bytes() + POLL_BUDGET_BYTES);
        while polled < POLL_BUDGET && core.buffered_bytes() < buffered_max && self.may_run(core) {
            let Some(index) = self.run_queue.pop_front() else { break };
            polled += 1;
            self.flush_direct_messages(core);
            let before = core.backlog().small;
            let is_finished = matches!(self.run_one(index, core), CallPoll::Finished);
            let produced = core.backlog().small.saturating_sub(before);
            let is_excess = self.is_excess_response(produced);
            if is_excess && let Some(slot) = self.slots.get(index as usize) {
                // It took as long to produce as one that is kept.
                buffered_max = buffered_max.saturating_sub(produced);
                core.abort(slot.stream, ErrorCode::EnhanceYourCalm);
            }
            if is_finished || is_excess {
                self.remove(index);
            }
            if self.run_queue.is_empty() {
                self.ready.drain_into(&mut self.run_queue);
            }
            if slice.step() {
                break;
            }
        }
        self.update_usage(core);
        self.reservation.resize(self.stream_bytes(core));
        self.running.resize(self.running_bytes);
        polled > 0
    }

    /// Returns whether [`Calls::run`] has a call to poll.
    pub(super) fn has_runnable(&self, core: &Core) -> bool {
        !self.run_queue.is_empty() && self.may_run(core)
    }

    fn run_one(&mut self, index: u32, core: &mut Core) -> CallPoll {
        let Some(slot) = self.slots.get_mut(index as usize) else { return CallPoll::Pending };
        slot.signal.reset();
        slot.is_queued = false;
        let stream = slot.stream;
        match &mut slot.call {
            Call::Vacant | Call::AwaitingData(_) | Call::Receiving(_) => CallPoll::Pending,
            Call::Complete(..) => self.dispatch_unary(index, core),
            Call::Unary(future) => {
                let polled = future.as_mut().poll(&mut Context::from_waker(&slot.waker));
                finish_unary(polled, stream, core)
            }
            Call::Stream(call) => {
                let result = call.run(stream, core, &slot.waker);
                slot.update_total(&mut self.buffered_bytes);
                result
            }
            Call::Http(call) => {
                let result = call.run(stream, core, &slot.waker);
                let is_long_running = call.is_long_running();
                slot.update_total(&mut self.buffered_bytes);
                if self.is_draining && is_long_running && matches!(result, CallPoll::Pending) {
                    core.finish(stream, End::Body);
                    return CallPoll::Finished;
                }
                result
            }
        }
    }

    /// Dispatches a complete unary call and polls it once, since the response is often ready
    /// immediately.
    fn dispatch_unary(&mut self, index: u32, core: &mut Core) -> CallPoll {
        let Some(slot) = self.slots.get_mut(index as usize) else { return CallPoll::Pending };
        let Call::Complete(head, message) = std::mem::replace(&mut slot.call, Call::Vacant) else {
            return CallPoll::Pending;
        };
        let stream = slot.stream;
        self.buffered_bytes -= message.len();
        // A small request adds little to what its stream counts.
        let bytes = if message.len() > CALL_BYTES { message.len() } else { 0 };
        if bytes > 0 && !self.running.resize(self.running_bytes + bytes) {
            core.finish(stream, End::Trailers(Err(grpc::too_much_running())));
            return CallPoll::Finished;
        }
        let context = head.call.as_ref().map(|call| self.context(call)).unwrap_or_default();
        let mut future = self.environment.services.unary(head.path.value_text(), message, context);
        let Some(slot) = self.slots.get_mut(index as usize) else { return CallPoll::Pending };
        let polled = future.as_mut().poll(&mut Context::from_waker(&slot.waker));
        let result = finish_unary(polled, stream, core);
        if matches!(result, CallPoll::Pending) {
            (slot.call, slot.buffered) = (Call::Unary(future), bytes);
            self.running_bytes += bytes;
        }
        result
    }

    /// Aborts calls whose responses the client reads too slowly.
    pub(super) fn abort_slow(&mut self, now: Instant, core: &mut Core) {
        let mut tags = Vec::new();
        core.abort_slow_readers(now, &mut tags);
        if core.is_closed() {
            self.clear();
        }
        for tag in tags {
            self.remove(tag);
        }
    }

    /// Fails calls whose deadline has passed.
    pub(super) fn expire(&mut self, now: Instant, core: &mut Core) {
        if self.next_deadline.is_none_or(|deadline| deadline > now) {
            return;
        }
        let mut next = None;
        for index in 0..self.slots.len() {
            let Some(deadline) = self.slots.get(index).and_then(|slot| slot.deadline) else {
                continue;
            };
            if deadline <= now {
                let index = u32::try_from(index).unwrap_or(u32::MAX);
                self.fail(index, core, grpc::deadline_exceeded());
            } else if next.is_none_or(|next| deadline < next) {
                next = Some(deadline);
            }
        }
        // The scan is linear in the number of slots, so throttle it proportionally. With many
        // calls, deadlines fire a few milliseconds late.
        let min_delay = std::time::Duration::from_micros(self.slots.len() as u64);
        self.next_deadline = next.map(|next| next.max(now + min_delay));
    }

    /// Stops long-lived calls, such as watches and lease keepalives.
    pub(super) fn stop_streams(&mut self, core: &mut Core) {
        self.is_draining = true;
        for index in 0..self.slots.len() {
            let index = u32::try_from(index).unwrap_or(u32::MAX);
            match self.slots.get(index as usize) {
                Some(Slot { call: Call::Stream(call), .. }) if call.is_long_running() => {
                    self.fail(index, core, grpc::stopping());
                }
                // It is closed the next time it has no data to send.
                Some(Slot { call: Call::Http(call), .. }) if call.is_long_running() => {
                    self.run_queue.push_back(index);
                }
                _ => {}
            }
        }
    }

    /// Fails a call with `status`.
    fn fail(&mut self, index: u32, core: &mut Core, status: Status) {
        let Some(slot) = self.slots.get(index as usize) else { return };
        match &slot.call {
            Call::Vacant => return,
            Call::Http(_) => core.abort(slot.stream, ErrorCode::EnhanceYourCalm),
            _ => core.finish(slot.stream, End::Trailers(Err(status))),
        }
        self.remove(index);
    }

    fn insert(
        &mut self,
        stream: u32,
        call_bytes: usize,
        deadline: Option<Instant>,
        call: Call,
    ) -> u32 {
        self.call_bytes += call_bytes;
        if let Some(deadline) = deadline
            && self.next_deadline.is_none_or(|next| deadline < next)
        {
            self.next_deadline = Some(deadline);
        }
        if let Some(index) = self.free.pop()
            && let Some(slot) = self.slots.get_mut(index as usize)
        {
            (slot.stream, slot.deadline, slot.call) = (stream, deadline, call);
            slot.call_bytes = call_bytes;
            return index;
        }
        // Cannot overflow, because `streams_max` is a `u32`.
        let index = u32::try_from(self.slots.len()).unwrap_or(u32::MAX);
        let signal = SlotWaker::new(Arc::clone(&self.ready), index);
        let waker = Waker::from(Arc::clone(&signal));
        let (buffered, is_queued) = (0, false);
        self.slots.push(Slot {
            waker,
            signal,
            stream,
            deadline,
            call,
            buffered,
            call_bytes,
            is_queued,
        });
        index
    }

    /// Drops a call and frees its slot.
    fn remove(&mut self, index: u32) {
        let Some(slot) = self.slots.get_mut(index as usize) else { return };
        match std::mem::replace(&mut slot.call, Call::Vacant) {
            Call::Complete(_, message) => self.buffered_bytes -= message.len(),
            Call::Receiving(receiving) => self.buffered_bytes -= receiving.buffered,
            Call::Stream(_) | Call::Http(_) => {
                self.buffered_bytes -= std::mem::take(&mut slot.buffered)
            }
            Call::Unary(_) => self.running_bytes -= std::mem::take(&mut slot.buffered),
            Call::Vacant | Call::AwaitingData(_) => {}
        }
        slot.deadline = None;
        self.call_bytes -= std::mem::take(&mut slot.call_bytes);
        self.free.push(index);
        if self.free.len() == self.slots.len() {
            self.next_deadline = None;
            if self.slots.len() > IDLE_SLOTS_MAX {
                (self.slots, self.free) = (Vec::new(), Vec::new());
                self.run_queue = VecDeque::new();
            }
        }
    }
}

impl Slot {
    /// Updates the connection's total with the buffered bytes of a streaming or plain call.
    fn update_total(&mut self, total: &mut usize) {
        let buffered = match &mut self.call {
            Call::Stream(call) => call.buffered_bytes(),
            Call::Http(call) => call.buffered_bytes(),
            _ => return,
        };
        *total = *total + buffered - std::mem::replace(&mut self.buffered, buffered);
    }
}

impl Drop for Calls {
    fn drop(&mut self) {
        self.environment.buffered.http2.update(self.accounted, BufferedBytes::default());
    }
}

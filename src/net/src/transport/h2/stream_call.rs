//! A streaming gRPC call.

use std::{
    sync::Arc,
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use futures::future::LocalBoxFuture;
use tokio::sync::mpsc;

use super::{
    super::{
        connection::Environment,
        outbox::{Outbox, OutboxWriter},
        service::{
            CallContext, STREAM_REQUESTS_MAX, STREAM_RESPONSES_MAX, SharedMessageCounter, Status,
        },
    },
    call_poll::CallPoll,
    core::{Core, End},
    grpc::Deframer,
    inbox::Inbox,
};

/// A streaming call, with its request and response channels and a direct path that bypasses them.
pub(super) struct StreamCall {
    inbox: Inbox,
    responses: mpsc::Receiver<Bytes>,
    direct_writer: Arc<OutboxWriter>,
    /// The service future, until it completes.
    service: Option<LocalBoxFuture<'static, Result<(), Status>>>,
    counter: Option<SharedMessageCounter>,
    /// The service's final result.
    result: Result<(), Status>,
    is_long_running: bool,
}

impl StreamCall {
    pub(super) fn new(
        path: &str,
        (stream, outbox): (u32, &Arc<Outbox>),
        (deframer, ended, is_long_running): (Deframer, bool, bool),
        environment: &Environment,
        mut context: CallContext,
    ) -> Self {
        let (request_sender, requests) = mpsc::channel(STREAM_REQUESTS_MAX);
        let (response_sender, responses) = mpsc::channel(STREAM_RESPONSES_MAX);
        let counter = environment.services.message_counter(path);
        let direct_writer = OutboxWriter::new(Arc::clone(outbox), stream, counter.clone());
        context.direct_writer = Some(Arc::clone(&direct_writer));
        let mut inbox = Inbox::new(request_sender, Some(deframer)).with_counter(counter.clone());
        if ended {
            // Cannot fail, because no partial message has been received.
            let _ = inbox.feed(&[], true);
        }
        let service = environment.services.streaming(path, requests, response_sender, context);
        Self {
            inbox,
            responses,
            direct_writer,
            service: Some(service),
            counter,
            result: Ok(()),
            is_long_running,
        }
    }

    /// Returns whether the call streams indefinitely.
    pub(super) fn is_long_running(&self) -> bool {
        self.is_long_running
    }

    /// Returns the request bytes that the service has not consumed.
    pub(super) fn buffered_bytes(&mut self) -> usize {
        self.inbox.buffered_bytes()
    }

    /// Accepts request bytes and returns how many were consumed.
    pub(super) fn feed(&mut self, bytes: &[u8], end: bool) -> Result<usize, Status> {
        self.inbox.feed(bytes, end)
    }

    /// Makes as much progress as the service, flow control and the limits allow.
    pub(super) fn run(&mut self, stream: u32, core: &mut Core, waker: &Waker) -> CallPoll {
        let context = &mut Context::from_waker(waker);
        match self.inbox.poll(context) {
            Ok(consumed) => core.release(stream, consumed),
            Err(status) => {
                core.finish(stream, End::Trailers(Err(status)));
                return CallPoll::Finished;
            }
        }
        if let Some(service) = &mut self.service
            && let Poll::Ready(result) = service.as_mut().poll(context)
        {
            self.result = result;
            self.service = None;
            self.responses.close();
        }
        // Only the service future sends, and it was just polled. Registering a waker on the channel
        // would cause an extra poll per message.
        while core.has_capacity(stream) {
            match self.responses.try_recv() {
                Ok(response) => {
                    if let Some(counter) = &self.counter {
                        counter.sent(response.len());
                    }
                    core.send_message(stream, response);
                }
                Err(_) if self.service.is_none() => {
                    let result = std::mem::replace(&mut self.result, Ok(()));
                    core.finish(stream, End::Trailers(result));
                    return CallPoll::Finished;
                }
                Err(_) => {
                    self.direct_writer.set_open(self.service.is_some());
                    return CallPoll::Pending;
                }
            }
        }
        self.wait_for_capacity(stream, core);
        CallPoll::Pending
    }

    /// Pauses the stream until the client has read some of its output.
    pub(super) fn wait_for_capacity(&mut self, stream: u32, core: &mut Core) {
        self.direct_writer.set_open(false);
        core.request_capacity(stream);
    }
}

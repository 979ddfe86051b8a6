//! Streaming calls: watch, lease keep-alive, snapshot.
//!
//! Each call runs as a subtask of its connection, which owns the service future and the
//! request body. The HTTP response owns the receiver, and dropping it ends the call. Nothing is
//! sent, not even headers, until the first message or the end of the call.

use std::{
    io,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use futures::future::{LocalBoxFuture, poll_fn};
use http_body_util::BodyExt as _;
use hyper::{
    Response, StatusCode,
    body::{Body, Frame},
};
use tokio::sync::{mpsc, oneshot};
use tripod_net::transport::{
    service::{
        CallContext, Code, HttpBody, MethodKind, STREAM_REQUESTS_MAX, STREAM_RESPONSES_MAX,
        Services, SharedMessageCounter, Status, Unsent, Websocket,
    },
    turns,
};

use super::{Gateway, requests::Requests, routes::Route};
use crate::etcd::{
    error::{http_status, json_stream_body},
    gateway::rpc::{malformed, unknown_method, with_deadline},
    http::{body, response},
    json::{MessageId, Schema},
};

impl Gateway {
    /// Starts a streaming call and responds once it yields a message or ends.
    pub(super) async fn stream(
        &self,
        route: &'static Route,
        body: HttpBody,
        context: CallContext,
    ) -> Response<HttpBody> {
        let opened = if route.method.client_streaming {
            self.read_first_request(route, body, &context).await
        } else {
            self.read_single_request(route, body, &context).await
        };
        let (first, rest) = match opened {
            Ok(opened) => opened,
            Err(status) => return response::failure(&status),
        };
        let mut messages = self.start(route, first, rest, context);
        match poll_fn(|cx| messages.poll_next(cx)).await {
            Next::Message(wire) => {
                let lines = Lines { messages, first: Some(wire) };
                let response = response::stream(StatusCode::OK, lines.boxed_unsync());
                let is_long_running =
                    self.services.method(route.method_path) == Some(MethodKind::Streaming);
                response::with_metadata(if is_long_running {
                    response::long_running(response)
                } else {
                    response
                })
            }
            Next::End(Ok(())) => {
                response::stream(StatusCode::OK, Lines { messages, first: None }.boxed_unsync())
            }
            Next::End(Err(status)) => {
                let http = http_status(status.code);
                messages.end = Completion::Ready(Err(status));
                response::stream(http, Lines { messages, first: None }.boxed_unsync())
            }
        }
    }

    /// Reads the request of a call without client streaming.
    async fn read_single_request(
        &self,
        route: &Route,
        mut body: HttpBody,
        context: &CallContext,
    ) -> Result<(Option<Bytes>, Option<Requests<HttpBody>>), Status> {
        let request = self.single_request(route, &mut body, context).await?;
        Ok((Some(request), None))
    }

    /// Reads the first request of a client-streaming call before starting it. As in etcd 3.5, a
    /// malformed request fails with code 2 (`Unknown`). An empty body also starts the call.
    async fn read_first_request(
        &self,
        route: &Route,
        body: HttpBody,
        context: &CallContext,
    ) -> Result<(Option<Bytes>, Option<Requests<HttpBody>>), Status> {
        let mut requests = self.requests(body);
        let is_websocket = context.websocket == Websocket::Open;
        let timeout = self.config.body_timeout;
        requests.timeout = is_websocket.then_some(timeout);
        let input = route.method.input;
        let first = async {
            match requests.next_request(input).await {
                Err(error) => {
                    requests.clear();
                    if !is_websocket {
                        body::discard(&mut requests.body).await;
                    }
                    let malformed = || Status::new(Code::Unknown, error.to_string());
                    Err(self.exceeded(&error).unwrap_or_else(malformed))
                }
                Ok(first) => Ok(first),
            }
        };
        match with_deadline(self.body_timeout(context), first).await? {
            Some(first) => {
                requests.timeout = Some(timeout);
                Ok((Some(first), Some(requests)))
            }
            None => Ok((None, None)),
        }
    }

    /// Starts the call as a subtask.
    fn start(
        &self,
        route: &'static Route,
        first: Option<Bytes>,
        rest: Option<Requests<HttpBody>>,
        context: CallContext,
    ) -> Messages {
        let (responses, received) = mpsc::channel(STREAM_RESPONSES_MAX);
        let (result_tx, end) = oneshot::channel();
        let unsent = context.unsent.clone();
        let call = Call { gateway: self.clone(), route, context };
        turns::spawn(call.run(first, rest, responses, result_tx));
        let counter = self.services.message_counter(route.method_path);
        Messages {
            received,
            end: Completion::Pending(end),
            output: route.method.output,
            counter,
            unsent,
        }
    }
}

/// An in-flight streaming call.
struct Call {
    gateway: Gateway,
    route: &'static Route,
    context: CallContext,
}

impl Call {
    /// Runs the call and reports its result, or cancels it if the client disconnects.
    async fn run(
        self,
        first: Option<Bytes>,
        rest: Option<Requests<HttpBody>>,
        responses: mpsc::Sender<Bytes>,
        mut result_tx: oneshot::Sender<Result<(), Status>>,
    ) {
        let timeout = self.context.timeout;
        let (requests, receiver) = mpsc::channel(STREAM_REQUESTS_MAX);
        let services = Rc::clone(&self.gateway.services);
        let service = self.service(&*services, receiver, responses);
        let feed = self.feed(first, rest, requests);
        let call = async {
            tokio::select! {
                biased;
                result = service => result,
                status = feed => Err(status),
            }
        };
        let result = tokio::select! {
            biased;
            () = result_tx.closed() => return,
            result = with_deadline(timeout, call) => result,
        };
        // The receiver may have just been dropped.
        let _ = result_tx.send(result);
    }

    fn service(
        &self,
        services: &dyn Services,
        requests: mpsc::Receiver<Bytes>,
        responses: mpsc::Sender<Bytes>,
    ) -> LocalBoxFuture<'static, Result<(), Status>> {
        if services.method(self.route.method_path).is_none() {
            let status = unknown_method(self.route);
            return Box::pin(async { Err(status) });
        }
        services.streaming(self.route.method_path, requests, responses, self.context.clone())
    }

    /// Forwards requests to the service. A malformed request closes the request side, like the end
    /// of the body. This future resolves only if a request exceeds a limit or the
    /// connection fails, which fails the call.
    async fn feed(
        &self,
        first: Option<Bytes>,
        mut rest: Option<Requests<HttpBody>>,
        requests: mpsc::Sender<Bytes>,
    ) -> Status {
        let counter = self.gateway.services.message_counter(self.route.method_path);
        let mut next = first;
        while let Some(request) = next {
            if let Err(status) = self.gateway.check_size(&request) {
                return status;
            }
            if let Some(counter) = &counter {
                counter.received(request.len());
            }
            if requests.send(request).await.is_err() {
                break;
            }
            next = match &mut rest {
                None => None,
                Some(rest) => match rest.next_request(self.route.method.input).await {
                    Ok(request) => request,
                    Err(error) => {
                        if let Some(status) = self.gateway.exceeded(&error) {
                            return status;
                        }
                        None
                    }
                },
            };
        }
        drop(requests);
        if let Some(rest) = &mut rest
            && rest.discard().await
        {
            return Status::new(Code::Cancelled, "context canceled");
        }
        std::future::pending().await
    }
}

/// The responses and final status of a call.
struct Messages {
    received: mpsc::Receiver<Bytes>,
    end: Completion,
    output: MessageId,
    counter: Option<SharedMessageCounter>,
    unsent: Unsent,
}

enum Completion {
    Pending(oneshot::Receiver<Result<(), Status>>),
    Ready(Result<(), Status>),
    Taken,
}

enum Next {
    Message(Bytes),
    End(Result<(), Status>),
}

impl Messages {
    fn record_sent(&self, wire: &Bytes) {
        if let Some(counter) = &self.counter {
            counter.sent(wire.len());
        }
    }

    /// Yields each response, then the final status, then `End(Ok(()))` forever.
    fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Next> {
        if let Poll::Ready(Some(wire)) = self.received.poll_recv(cx) {
            self.record_sent(&wire);
            return Poll::Ready(Next::Message(wire));
        }
        if let Completion::Pending(end) = &mut self.end {
            let dropped = || Err(Status::new(Code::Unavailable, "the call was dropped"));
            let end = ready!(Pin::new(end).poll(cx)).unwrap_or_else(|_| dropped());
            self.end = Completion::Ready(end);
        }
        // The call has ended, but its last message may have arrived after the poll above.
        if let Ok(wire) = self.received.try_recv() {
            self.record_sent(&wire);
            return Poll::Ready(Next::Message(wire));
        }
        Poll::Ready(Next::End(match std::mem::replace(&mut self.end, Completion::Taken) {
            Completion::Ready(end) => end,
            Completion::Taken | Completion::Pending(_) => Ok(()),
        }))
    }
}

/// The response body: one JSON line per message, each in its own chunk as etcd sends it. Some
/// clients (etcd3gw, lua-resty-etcd) parse every chunk as one document.
struct Lines {
    messages: Messages,
    /// The first message, received before the headers were sent.
    first: Option<Bytes>,
}

impl Lines {
    /// Encodes a message as a JSON line. A malformed message ends the stream.
    fn line(&mut self, wire: &[u8]) -> Vec<u8> {
        let mut line = b"{\"result\":".to_vec();
        match Schema::etcd().encode(self.messages.output, wire, &mut line) {
            Ok(()) => {
                line.extend_from_slice(b"}\n");
                line
            }
            Err(error) => {
                self.messages.received.close();
                self.messages.end = Completion::Taken;
                json_stream_body(&malformed(error))
            }
        }
    }
}

impl Body for Lines {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, io::Error>>> {
        let next = match self.first.take() {
            Some(wire) => Next::Message(wire),
            None => ready!(self.messages.poll_next(cx)),
        };
        let line = match next {
            Next::Message(wire) => {
                let line = self.line(&wire);
                self.messages.unsent.charge(line.into())
            }
            Next::End(Err(status)) => json_stream_body(&status).into(),
            Next::End(Ok(())) => return Poll::Ready(None),
        };
        Poll::Ready(Some(Ok(Frame::data(line))))
    }
}

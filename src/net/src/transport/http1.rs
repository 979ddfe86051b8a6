//! Serves an HTTP/1.1 connection with hyper and the plain HTTP handler.
//!
//! Invariants:
//! - Header names are title-cased as in etcd (`Content-Type`), because scripts match on them.
//! - If much of a request body is left unread, the response has `Connection: close`.
//! - While its thread buffers too much, a connection that waits with a large body is closed.
//! - An upgraded connection is taken out of hyper.
//! - On shutdown, a long-lived streaming response ends at a chunk boundary.

mod buffers;
mod io;
#[cfg(test)]
mod tests;
mod unread_body;

use std::{
    cell::Cell,
    convert::Infallible,
    future::Future,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use futures::future::LocalBoxFuture;
use http_body_util::BodyExt;
use hyper::{
    Request, Response, StatusCode,
    body::{Body, Frame, Incoming, SizeHint},
    header::{self, HeaderValue},
    server::conn::http1,
    service::service_fn,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::AsyncWriteExt as _;

pub(super) use self::io::ClientIo;
use self::{buffers::Buffers, io::Phase, unread_body::UnreadBody};
use super::{
    connection::{ConnectionInfo, Drain, Environment},
    service::{Duplex, HttpBody, LongRunning, Upgrade, UpgradeHandler, Websocket},
    turns::Slice,
    websocket::{self, PendingWebsocket},
};
use crate::transport::linger::linger;

/// Serves a connection until it closes. `received` has already been read from it.
pub(super) async fn serve(
    io: Box<dyn Duplex>,
    received: Vec<u8>,
    info: ConnectionInfo,
    environment: Rc<Environment>,
) {
    let limits = &environment.http1;
    let phase = Rc::<Cell<Phase>>::default();
    let (service_phase, current_phase) = (Rc::clone(&phase), Rc::clone(&phase));
    let write_limits = Rc::clone(&environment.limits);
    let io = ClientIo::new(
        io,
        received,
        phase,
        limits.header_timeout,
        write_limits,
        info.unsent.clone(),
    );
    let http = Rc::clone(&environment.http);
    let upgrade_slot = UpgradeSlot::default();
    let service_slot = Rc::clone(&upgrade_slot);
    let drain = Rc::clone(&environment.drain);
    let buffers = Rc::new(Buffers::new(&environment));
    let service_buffers = Rc::clone(&buffers);
    let service = service_fn(move |request: Request<Incoming>| {
        let mut context = info.call_context();
        let upgrade_request = request.headers().contains_key(header::UPGRADE).then(|| {
            let websocket = websocket::is_upgrade_request(request.headers()).then(|| {
                context.websocket = Websocket::Upgradable;
                Box::new(PendingWebsocket::new(&request, &context))
            });
            let upgrade = context.upgrade.insert(Upgrade::default()).clone();
            (websocket, upgrade, Rc::clone(&service_slot))
        });
        let (head, body) = request.into_parts();
        let (body, unread) = unread_body::track(body, &head.headers);
        let body = service_buffers.count_request(body.map_err(std::io::Error::other));
        let response = http.handle(Request::from_parts(head, body), context);
        let exchange = Exchange::start(Rc::clone(&service_phase));
        let drain = Rc::clone(&drain);
        ResponseFuture {
            response,
            upgrade_request,
            unread,
            pending_response: None,
            exchange: Some(exchange),
            buffers: Rc::clone(&service_buffers),
            drain,
        }
    });
    let mut connection = http1::Builder::new()
        .timer(TokioTimer::new())
        // `ClientIo` enforces the header timeout, starting at the first byte.
        .header_read_timeout(None)
        .title_case_headers(true)
        .max_buf_size(limits.header_bytes_max)
        .max_headers(limits.headers_max)
        .serve_connection(TokioIo::new(io), service);
    let mut drain_signal = environment.drain.subscribe();
    let (mut deadline, mut is_shutting_down) = (None, false);
    let done = std::future::poll_fn(|context| {
        drain_signal.register(context.waker());
        let is_draining = drain_signal.is_draining();
        if is_draining {
            let sleep = || Box::pin(tokio::time::sleep(environment.limits.drain_timeout));
            if deadline.get_or_insert_with(sleep).as_mut().poll(context).is_ready() {
                return Poll::Ready(None);
            }
            // hyper would drop an unflushed response if shutdown started now.
            if !is_shutting_down && current_phase.get() != Phase::Flushing {
                Pin::new(&mut connection).graceful_shutdown();
                is_shutting_down = true;
            }
        }
        // Connection errors are caused by the client and are not reported.
        let polled = connection.poll_without_shutdown(context);
        if polled.is_pending() && buffers.is_excessive(current_phase.get() == Phase::Idle) {
            return Poll::Ready(None);
        }
        if is_draining && !is_shutting_down && current_phase.get() != Phase::Flushing {
            context.waker().wake_by_ref();
        }
        polled.map(|done| Some(done.is_ok()))
    })
    .await;
    drop(buffers);
    let Some(is_ok) = done else { return };
    let is_draining = drain_signal.is_draining();
    drop(drain_signal);
    let http1::Parts { io, read_buf, .. } = connection.into_parts();
    let mut io = io.into_inner();
    match upgrade_slot.take().filter(|_| is_ok) {
        Some(NextProtocol::Websocket(pending)) => {
            io.upgrade(Bytes::new());
            // Boxed so that ordinary connections do not pay for the WebSocket state.
            Box::pin(websocket::serve(Box::new(io), read_buf, *pending, &environment)).await;
        }
        Some(NextProtocol::Other { handler, is_long_running }) => {
            io.upgrade(read_buf);
            Box::pin(serve_upgraded(Box::new(io), handler, is_long_running, &environment)).await;
        }
        None if is_draining => {
            let _ = tokio::time::timeout(environment.limits.drain_timeout, io.shutdown()).await;
        }
        None => linger(&mut io, unread_body::LINGER_BYTES_MAX).await,
    }
}

/// Runs the handler of an upgraded connection. On shutdown it is canceled after the drain timeout,
/// or immediately if it is long-lived.
async fn serve_upgraded(
    io: Box<dyn Duplex>,
    handler: UpgradeHandler,
    is_long_running: bool,
    environment: &Environment,
) {
    let drain_expired = async {
        environment.drain.subscribe().wait().await;
        if !is_long_running {
            tokio::time::sleep(environment.limits.drain_timeout).await;
        }
    };
    tokio::select! {
        () = handler(io) => {}
        () = drain_expired => {}
    }
}

/// The protocol that a connection is upgraded to.
enum NextProtocol {
    Websocket(Box<PendingWebsocket>),
    Other { handler: UpgradeHandler, is_long_running: bool },
}

/// Passes an accepted upgrade from the response future to the connection task.
type UpgradeSlot = Rc<Cell<Option<NextProtocol>>>;

/// Resolves to the handler's response and records any upgrade.
struct ResponseFuture {
    response: LocalBoxFuture<'static, Response<HttpBody>>,
    /// Set if the request has an `Upgrade` header: the WebSocket request, if any, and the generic
    /// upgrade.
    upgrade_request: Option<(Option<Box<PendingWebsocket>>, Upgrade, UpgradeSlot)>,
    /// The part of the request body that the handler does not read.
    unread: Option<UnreadBody>,
    /// The response, held while the request body drains.
    pending_response: Option<Box<Response<HttpBody>>>,
    /// Moved into the response body.
    exchange: Option<Exchange>,
    buffers: Rc<Buffers>,
    drain: Rc<Drain>,
}

impl Future for ResponseFuture {
    type Output = Result<Response<ResponseBody>, Infallible>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        // hyper would serve 16 pipelined requests in one turn.
        if Slice::current().is_some_and(Slice::has_ended) {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let mut response = match self.pending_response.take() {
            Some(response) => *response,
            None => ready!(self.response.as_mut().poll(context)),
        };
        if let Some(unread) = &mut self.unread {
            match unread.poll_drain(context) {
                Poll::Pending => {
                    self.pending_response = Some(Box::new(response));
                    return Poll::Pending;
                }
                Poll::Ready(true) => {}
                Poll::Ready(false) => {
                    let close = HeaderValue::from_static("close");
                    response.headers_mut().insert(header::CONNECTION, close);
                }
            }
        }
        if let Some((websocket, upgrade, upgrade_slot)) = self.upgrade_request.take()
            && response.status() == StatusCode::SWITCHING_PROTOCOLS
        {
            let websocket = websocket.and_then(|pending| pending.accept(&response));
            let websocket = websocket.map(|pending| NextProtocol::Websocket(Box::new(pending)));
            let is_long_running = response.extensions().get::<LongRunning>().is_some();
            let other = |handler| NextProtocol::Other { handler, is_long_running };
            upgrade_slot.set(websocket.or_else(|| upgrade.take().map(other)));
        }
        self.buffers.count_response(response.size_hint().exact());
        let exchange = self.exchange.take();
        if let Some(exchange) = exchange.as_ref().filter(|_| response.size_hint().exact().is_some())
        {
            exchange.0.set(Phase::Sending);
        }
        let stop_on_drain =
            response.extensions().get::<LongRunning>().map(|_| Rc::clone(&self.drain));
        Poll::Ready(Ok(response.map(|body| ResponseBody {
            body,
            stop_on_drain,
            _exchange: exchange,
        })))
    }
}

/// Guard that lives from the handler call until hyper consumes or drops the response.
struct Exchange(Rc<Cell<Phase>>);

impl Exchange {
    fn start(phase: Rc<Cell<Phase>>) -> Self {
        phase.set(Phase::Handling);
        Self(phase)
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        self.0.set(Phase::Flushing);
    }
}

/// A response body, which hyper drops once it is consumed.
struct ResponseBody {
    body: HttpBody,
    /// Set for long-lived responses, which end when the drain starts.
    stop_on_drain: Option<Rc<Drain>>,
    _exchange: Option<Exchange>,
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = std::io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, std::io::Error>>> {
        let polled = Pin::new(&mut self.body).poll_frame(context);
        // The connection polls again when the drain begins.
        if polled.is_pending()
            && self.stop_on_drain.as_ref().is_some_and(|drain| drain.is_draining())
        {
            return Poll::Ready(None);
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

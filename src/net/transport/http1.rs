//! One HTTP/1.1 connection: hyper reads and writes the messages, the plain handler answers them.
//!
//! Invariants:
//! - header names are written as etcd writes them (`Content-Type`), for scripts that look for them;
//! - behind an answer that left much of its request unread the connection ends, and says so;
//! - a connection that became a websocket, or something else, leaves hyper;
//! - an answer without end ends with the front end, after a whole piece.

mod io;
mod leftover;
#[cfg(test)]
mod tests;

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

use self::{
    io::{ClientIo, Turn},
    leftover::Leftover,
};
use super::{
    connection::{ConnectionInfo, Drain, Environment},
    service::{CallContext, Duplex, Endless, HttpBody, Successor, Upgrade, Websocket},
    websocket::{self, Opening},
};
use crate::net::transport::linger::linger;

/// Serves a connection of which `received` was read already until it ends.
pub(super) async fn serve(
    io: Box<dyn Duplex>,
    received: Vec<u8>,
    info: ConnectionInfo,
    environment: Rc<Environment>,
) {
    let limits = &environment.http1;
    let turn = Rc::<Cell<Turn>>::default();
    let (whose, watched) = (Rc::clone(&turn), Rc::clone(&turn));
    let bytes = Rc::clone(&environment.limits);
    let io = ClientIo::new(io, received, turn, limits.header_timeout, bytes);
    let http = Rc::clone(&environment.http);
    let opened = Opened::default();
    let opens = Rc::clone(&opened);
    let drain = Rc::clone(&environment.drain);
    let service = service_fn(move |request: Request<Incoming>| {
        let mut context = CallContext {
            remote: info.remote,
            certificate: info.certificate.clone(),
            has_certificate: info.has_certificate,
            is_tls: info.is_tls,
            ..CallContext::default()
        };
        let opening = request.headers().contains_key(header::UPGRADE).then(|| {
            let websocket = websocket::is_asked(request.headers()).then(|| {
                context.websocket = Websocket::Possible;
                Box::new(Opening::of(&request, &context))
            });
            let upgrade = context.upgrade.insert(Upgrade::default()).clone();
            (websocket, upgrade, Rc::clone(&opens))
        });
        let (head, body) = request.into_parts();
        let (body, leftover) = leftover::remember(body, &head.headers);
        let body = body.map_err(std::io::Error::other).boxed_unsync();
        let answer = http.handle(Request::from_parts(head, body), context);
        let exchange = Exchange::begin(Rc::clone(&whose));
        let drain = Rc::clone(&drain);
        Answering { answer, opening, leftover, answered: None, exchange: Some(exchange), drain }
    });
    let mut connection = http1::Builder::new()
        .timer(TokioTimer::new())
        // The head's time is kept where its first byte is seen.
        .header_read_timeout(None)
        .title_case_headers(true)
        .max_buf_size(limits.header_bytes_max)
        .max_headers(limits.headers_max)
        .serve_connection(TokioIo::new(io), service);
    let mut ticket = environment.drain.ticket();
    let (mut deadline, mut is_told) = (None, false);
    let done = std::future::poll_fn(|context| {
        ticket.register(context.waker());
        let is_draining = ticket.is_draining();
        if is_draining {
            let sleep = || Box::pin(tokio::time::sleep(environment.limits.drain_timeout));
            if deadline.get_or_insert_with(sleep).as_mut().poll(context).is_ready() {
                return Poll::Ready(None);
            }
            // Told while an answer waits to be written, hyper would drop it.
            if !is_told && watched.get() != Turn::Flush {
                Pin::new(&mut connection).graceful_shutdown();
                is_told = true;
            }
        }
        // A failed connection is the client's business.
        let polled = connection.poll_without_shutdown(context);
        if is_draining && !is_told && watched.get() != Turn::Flush {
            context.waker().wake_by_ref();
        }
        polled.map(|done| Some(done.is_ok()))
    })
    .await;
    let Some(is_well) = done else { return };
    let is_draining = ticket.is_draining();
    drop(ticket);
    let http1::Parts { io, read_buf, .. } = connection.into_parts();
    let mut io = io.into_inner();
    match opened.take().filter(|_| is_well) {
        Some(Next::Websocket(opening)) => {
            io.end_http(Bytes::new());
            // Most connections never become one and should not carry its state.
            Box::pin(websocket::serve(Box::new(io), read_buf, *opening, &environment)).await;
        }
        Some(Next::Other { successor, is_endless }) => {
            io.end_http(read_buf);
            Box::pin(hand_over(Box::new(io), successor, is_endless, &environment)).await;
        }
        None if is_draining => {
            let _ = tokio::time::timeout(environment.limits.drain_timeout, io.shutdown()).await;
        }
        None => linger(&mut io, leftover::LINGER_BYTES_MAX).await,
    }
}

/// Lets `successor` have a connection until it is done, or for the drain timeout of a graceful stop; not even that
/// if it has no end.
async fn hand_over(
    io: Box<dyn Duplex>,
    successor: Successor,
    is_endless: bool,
    environment: &Environment,
) {
    let overdue = async {
        environment.drain.ticket().begun().await;
        if !is_endless {
            tokio::time::sleep(environment.limits.drain_timeout).await;
        }
    };
    tokio::select! {
        () = successor(io) => {}
        () = overdue => {}
    }
}

/// What a connection becomes after HTTP.
enum Next {
    Websocket(Box<Opening>),
    Other { successor: Successor, is_endless: bool },
}

/// Where a connection finds out that it has become something else.
type Opened = Rc<Cell<Option<Next>>>;

/// The answer to a request, which may make the connection something else.
struct Answering {
    answer: LocalBoxFuture<'static, Response<HttpBody>>,
    /// Of a request with an `Upgrade` header: the websocket it asks for, and any other way.
    opening: Option<(Option<Box<Opening>>, Upgrade, Opened)>,
    /// What the handler may leave of the request.
    leftover: Option<Leftover>,
    /// The answer that waits for the rest of its request.
    answered: Option<Box<Response<HttpBody>>>,
    /// Taken by the answer.
    exchange: Option<Exchange>,
    drain: Rc<Drain>,
}

impl Future for Answering {
    type Output = Result<Response<Answer>, Infallible>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let mut answer = match self.answered.take() {
            Some(answer) => *answer,
            None => ready!(self.answer.as_mut().poll(context)),
        };
        if let Some(leftover) = &mut self.leftover {
            match leftover.poll_gone(context) {
                Poll::Pending => {
                    self.answered = Some(Box::new(answer));
                    return Poll::Pending;
                }
                Poll::Ready(true) => {}
                Poll::Ready(false) => {
                    let close = HeaderValue::from_static("close");
                    answer.headers_mut().insert(header::CONNECTION, close);
                }
            }
        }
        if let Some((websocket, upgrade, opened)) = self.opening.take()
            && answer.status() == StatusCode::SWITCHING_PROTOCOLS
        {
            let websocket = websocket.and_then(|opening| opening.accepted(&answer));
            let websocket = websocket.map(|opening| Next::Websocket(Box::new(opening)));
            let is_endless = answer.extensions().get::<Endless>().is_some();
            let other = |successor| Next::Other { successor, is_endless };
            opened.set(websocket.or_else(|| upgrade.take().map(other)));
        }
        let exchange = self.exchange.take();
        if let Some(exchange) = exchange.as_ref().filter(|_| answer.size_hint().exact().is_some()) {
            exchange.0.set(Turn::Send);
        }
        let endless = answer.extensions().get::<Endless>().map(|_| Rc::clone(&self.drain));
        Poll::Ready(Ok(answer.map(|body| Answer { body, endless, _exchange: exchange })))
    }
}

/// From the call of the handler until hyper has all of its answer, or has given it up.
struct Exchange(Rc<Cell<Turn>>);

impl Exchange {
    fn begin(turn: Rc<Cell<Turn>>) -> Self {
        turn.set(Turn::Answer);
        Self(turn)
    }
}

impl Drop for Exchange {
    fn drop(&mut self) {
        self.0.set(Turn::Flush);
    }
}

/// The body of an answer, which hyper drops when it has all of it.
struct Answer {
    body: HttpBody,
    /// What ends an answer that has no end.
    endless: Option<Rc<Drain>>,
    _exchange: Option<Exchange>,
}

impl Body for Answer {
    type Data = Bytes;
    type Error = std::io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, std::io::Error>>> {
        let polled = Pin::new(&mut self.body).poll_frame(context);
        // The connection polls again when the drain begins.
        if polled.is_pending() && self.endless.as_ref().is_some_and(|drain| drain.has_begun()) {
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

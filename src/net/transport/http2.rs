//! Serves an HTTP/2 connection with hyper, for a port without gRPC.
//!
//! Each request is a task of its own. The handler must bound their memory across connections.

use std::{
    cell::Cell,
    convert::Infallible,
    io::{self, Cursor},
    pin::{Pin, pin},
    rc::Rc,
    task::{Context, Poll},
};

use http_body_util::{BodyExt as _, StreamBody};
use hyper::{
    Method, Request, Response, StatusCode,
    body::Incoming,
    header::{HOST, HeaderValue},
    rt::Executor,
    server::conn::http2,
    service::service_fn,
};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncReadExt as _, ReadBuf};

use super::{
    connection::{ConnectionInfo, Environment},
    http1::ClientIo,
    service::{Duplex, HttpBody, LongRunning},
};

/// Input that a connection reads before other tasks run. Compressed headers grow a hundredfold, and
/// hyper decodes all that it can read before it starts a request.
const TURN_BYTES: usize = 16 << 10;

#[derive(Clone, Copy)]
struct LocalExecutor;

impl<F: Future<Output = ()> + 'static> Executor<F> for LocalExecutor {
    fn execute(&self, future: F) {
        tokio::task::spawn_local(future);
    }
}

/// Serves a connection until it closes. `received` has already been read from it.
pub(super) async fn serve(
    io: Box<dyn Duplex>,
    received: Vec<u8>,
    info: ConnectionInfo,
    environment: Rc<Environment>,
) {
    let (limits, turn_bytes) = (&environment.limits, Rc::new(Cell::new(0)));
    let (reader, writer) = tokio::io::split(ClientIo::passthrough(io, Rc::clone(limits)));
    let reader =
        TurnReader { io: Cursor::new(received).chain(reader), left: Rc::clone(&turn_bytes) };
    let shared = Rc::clone(&environment);
    let service = service_fn(move |request| {
        let response = respond(request, &info, &shared);
        async { Ok::<_, Infallible>(response.await) }
    });
    let connection = http2::Builder::new(LocalExecutor)
        .timer(TokioTimer::new())
        .max_concurrent_streams(limits.streams_max)
        .max_header_list_size(u32::try_from(limits.header_list_bytes_max).unwrap_or(u32::MAX))
        .max_pending_accept_reset_streams(usize::try_from(limits.streams_max).ok())
        .max_send_buf_size(limits.stream_response_bytes_max)
        .initial_stream_window_size(limits.stream_window_bytes)
        .initial_connection_window_size(limits.connection_window_bytes)
        .keep_alive_interval(limits.keepalive_interval)
        .keep_alive_timeout(limits.keepalive_timeout)
        .serve_connection(TokioIo::new(tokio::io::join(reader, writer)), service);
    let mut connection = pin!(connection);
    // Errors are caused by the client and are not reported.
    let poll = |connection: Pin<&mut http2::Connection<_, _, _>>, context: &mut Context<'_>| {
        turn_bytes.set(TURN_BYTES);
        let polled = connection.poll(context).map(drop);
        environment.http.received(TURN_BYTES - turn_bytes.get());
        polled
    };
    let serving = std::future::poll_fn(|context| poll(connection.as_mut(), context));
    if environment.drain.run_until_draining(serving).await.is_none() {
        connection.as_mut().graceful_shutdown();
        let closing = std::future::poll_fn(|context| poll(connection.as_mut(), context));
        let _ = tokio::time::timeout(limits.drain_timeout, closing).await;
    }
}

/// Gives the handler the request as HTTP/1.1 would have carried it.
fn respond(
    request: Request<Incoming>,
    info: &ConnectionInfo,
    environment: &Environment,
) -> impl Future<Output = Response<HttpBody>> + use<> {
    let (mut head, body) = request.into_parts();
    if let Some(Ok(host)) = head.uri.authority().map(|it| HeaderValue::from_str(it.as_str())) {
        head.headers.entry(HOST).or_insert(host);
    }
    head.uri = head.uri.path_and_query().cloned().map(Into::into).unwrap_or_default();
    let (is_head, drain) = (head.method == Method::HEAD, Rc::clone(&environment.drain));
    let response = (head.headers.len() <= environment.http1.headers_max).then(|| {
        let body = body.map_err(io::Error::other).boxed_unsync();
        environment.http.handle(Request::from_parts(head, body), info.call_context())
    });
    async move {
        let Some(response) = response else {
            let mut response = Response::default();
            *response.status_mut() = StatusCode::REQUEST_HEADER_FIELDS_TOO_LARGE;
            return response;
        };
        let response = response.await;
        if is_head {
            return response.map(|_| HttpBody::default());
        }
        if response.extensions().get::<LongRunning>().is_none() {
            return response;
        }
        // The body must be `Send`, so a task of this thread tells it of the shutdown.
        let (mut stop, stopped) = tokio::sync::oneshot::channel::<()>();
        tokio::task::spawn_local(async move { drain.run_until_draining(stop.closed()).await });
        response.map(|body| {
            let frames =
                futures::StreamExt::take_until(http_body_util::BodyStream::new(body), stopped);
            StreamBody::new(frames).boxed_unsync()
        })
    }
}

/// Reads at most `left` bytes, and then lets other tasks run.
struct TurnReader<R> {
    io: R,
    left: Rc<Cell<usize>>,
}

impl<R: AsyncRead + Unpin> AsyncRead for TurnReader<R> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (left, before) = (self.left.get(), buffer.filled().len());
        if left == 0 {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        let polled = Pin::new(&mut self.io).poll_read(context, buffer);
        self.left.set(left.saturating_sub(buffer.filled().len() - before));
        polled
    }
}

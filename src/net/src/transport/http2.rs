//! Serves an HTTP/2 connection with hyper, for a port without gRPC.
//!
//! Each request is a task of its own. The handler must bound their memory across connections.
//!
//! hyper cannot reset a stream whose response it has taken, so a client that reads responses of known
//! length too slowly loses its connection.

use std::{
    cell::{Cell, RefCell},
    convert::Infallible,
    io::{self, Cursor},
    pin::{Pin, pin},
    rc::Rc,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering::Relaxed},
    },
    task::{Context, Poll},
};

use bytes::Bytes;
use futures::future::select;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::{
    Method, Request, Response, StatusCode,
    body::{Body, Frame, Incoming, SizeHint},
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
    read_rate::MinReadRate,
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
    let token = Rc::<RefCell<Token>>::default();
    let (shared, current) = (Rc::clone(&environment), Rc::clone(&token));
    let service = service_fn(move |request| {
        let (response, current) = (respond(request, &info, &shared), Rc::clone(&current));
        let track = move |body: HttpBody| {
            let token = body.size_hint().exact().map(|_| Arc::clone(&*current.borrow()));
            Tracked(body, token)
        };
        async move { Ok::<_, Infallible>(response.await.map(track)) }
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
    let overdue = pin!(too_slow(&token, limits.min_read_rate()));
    if environment.drain.run_until_draining(select(serving, overdue)).await.is_none() {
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

/// Shared by the responses of known length that start in one period, until they are sent. It leads to
/// the bytes that the connection has sent of such responses.
type Token = Arc<Arc<AtomicUsize>>;

/// Resolves once responses have waited for a whole period in which the client read too little.
async fn too_slow(current: &RefCell<Token>, rate: MinReadRate) {
    let (sent, mut earlier) = (Arc::clone(&**current.borrow()), Vec::<Token>::new());
    loop {
        tokio::time::sleep(rate.window).await;
        earlier.retain(|token| Arc::strong_count(token) > 1);
        if sent.swap(0, Relaxed) < rate.bytes_min && !earlier.is_empty() {
            return;
        }
        earlier.push(current.replace(Arc::new(Arc::clone(&sent))));
    }
}

/// A body or one of its chunks. A stream, which a client may stop reading, has no token.
struct Tracked<T>(T, Option<Token>);

impl bytes::Buf for Tracked<Bytes> {
    fn remaining(&self) -> usize {
        self.0.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.0
    }

    fn advance(&mut self, count: usize) {
        self.1.iter().for_each(|sent| _ = sent.fetch_add(count, Relaxed));
        bytes::Buf::advance(&mut self.0, count);
    }
}

impl Body for Tracked<HttpBody> {
    type Data = Tracked<Bytes>;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Self::Data>>>> {
        let polled = Pin::new(&mut self.0).poll_frame(context);
        polled.map_ok(|frame| frame.map_data(|bytes| Tracked(bytes, self.1.clone())))
    }

    fn is_end_stream(&self) -> bool {
        self.0.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.0.size_hint()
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

#[cfg(test)]
mod tests {
    use futures::future::LocalBoxFuture;
    use http_body_util::{Empty, Full};
    use hyper::client::conn::http2 as client;

    use super::*;
    use crate::transport::{
        limits::Limits,
        service::{CallContext, HttpHandler, NoServices},
    };

    struct Handler;

    impl HttpHandler for Handler {
        fn handle(
            &self,
            request: Request<HttpBody>,
            _: CallContext,
        ) -> LocalBoxFuture<'static, Response<HttpBody>> {
            let bytes = Bytes::from_static(&[0; 1000]);
            let body = if request.uri() == "/watch" {
                StreamBody::new(futures::stream::repeat_with(move || {
                    Ok(Frame::data(bytes.clone()))
                }))
                .boxed_unsync()
            } else {
                Full::new(bytes).map_err(|never| match never {}).boxed_unsync()
            };
            Box::pin(async { Response::new(body) })
        }
    }

    #[tokio::test]
    async fn unread_response_ends_the_connection_unless_it_is_a_stream() {
        let window = std::time::Duration::from_secs(2);
        let environment = Rc::new(Environment {
            services: Rc::new(NoServices("")),
            http: Rc::new(Handler),
            limits: Rc::new(Limits { read_rate_window: window, ..Limits::default() }),
            http1: crate::transport::connection::Http1Limits::default(),
            drain: Rc::default(),
            buffered: Rc::default(),
        });
        let (io, server) = tokio::io::duplex(1 << 16);
        let test = async {
            let served =
                serve(Box::new(server), Vec::new(), ConnectionInfo::default(), environment);
            let served = tokio::task::spawn_local(served);
            let mut builder = client::Builder::new(LocalExecutor);
            let handshake = builder.initial_stream_window_size(500).handshake(TokioIo::new(io));
            let (mut sender, connection) = handshake.await.unwrap();
            tokio::task::spawn_local(connection);
            let mut get = async |path: &str| {
                let request = Request::get(format!("http://a{path}")).body(Empty::<Bytes>::new());
                sender.send_request(request.unwrap()).await.unwrap()
            };
            get("/read").await.into_body().collect().await.unwrap();
            let _watch = get("/watch").await;
            tokio::time::sleep(window * 3).await;
            assert!(!served.is_finished());
            let _unread = get("/unread").await;
            tokio::time::timeout(window * 30, served).await.unwrap().unwrap();
        };
        tokio::task::LocalSet::new().run_until(test).await;
    }
}

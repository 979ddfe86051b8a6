//! Tests WebSockets over a full connection with a scripted handler. The client is either
//! tungstenite or raw bytes.

use std::{
    rc::{Rc, Weak},
    time::Duration,
};

use bytes::Bytes;
use futures::{SinkExt as _, StreamExt as _, future::LocalBoxFuture};
use http_body_util::{BodyExt as _, Empty, Full, StreamBody};
use hyper::{Request, Response, StatusCode, body::Frame};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream},
    task::LocalSet,
    time::timeout,
};
use tokio_tungstenite::{
    WebSocketStream, client_async,
    tungstenite::{Message, protocol::frame::coding::CloseCode},
};

use super::{Accepted, accept, frame::tests::client_frame, is_upgrade_request};
use crate::transport::{
    body::next_chunk,
    connection::{self, ConnectionInfo, Drain, Environment, Http1Limits},
    limits::Limits,
    service::{CallContext, HttpBody, HttpHandler, NoServices, Websocket},
};

/// Timeout for expected events.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum payload of a message.
const MESSAGE_BYTES_MAX: usize = 100_000;

/// Behavior by path: `/echo` echoes each chunk, `/once` returns the first chunk without a newline,
/// `/deaf` neither reads nor responds, `/flood` streams lines forever, `/endless` streams one
/// infinite line, and `/silent` sends no data.
#[derive(Default)]
struct ScriptedHandler {
    /// Each in-flight call holds a weak reference to this.
    running: Rc<()>,
}

fn full(bytes: impl Into<Bytes>) -> HttpBody {
    Full::new(bytes.into()).map_err(|never| match never {}).boxed_unsync()
}

/// Returns a body that calls `next` for each chunk and counts as an in-flight call.
fn streaming_body<S: 'static>(
    running: Weak<()>,
    state: S,
    next: impl AsyncFn(&mut S) -> Option<Bytes> + 'static,
) -> HttpBody {
    // The body must be `Send`, but its producer is not.
    let (sender, mut receiver) = tokio::sync::mpsc::channel(1);
    tokio::task::spawn_local(async move {
        let (_running, mut state) = (running, state);
        loop {
            let chunk = tokio::select! {
                () = sender.closed() => return,
                chunk = next(&mut state) => chunk,
            };
            let Some(chunk) = chunk else { return };
            if sender.send(chunk).await.is_err() {
                return;
            }
        }
    });
    let frames = futures::stream::poll_fn(move |context| {
        receiver.poll_recv(context).map(|chunk| chunk.map(|chunk| Ok(Frame::data(chunk))))
    });
    StreamBody::new(frames).boxed_unsync()
}

impl HttpHandler for ScriptedHandler {
    fn handle(
        &self,
        request: Request<HttpBody>,
        context: CallContext,
    ) -> LocalBoxFuture<'static, Response<HttpBody>> {
        let running = Rc::downgrade(&self.running);
        Box::pin(async move {
            let (head, mut body) = request.into_parts();
            if context.websocket == Websocket::Upgradable && is_upgrade_request(&head.headers) {
                let Ok(headers) = accept(&head.method, &head.headers) else {
                    let mut rejected = Response::new(full("no"));
                    *rejected.status_mut() = StatusCode::BAD_REQUEST;
                    return rejected;
                };
                let body = Empty::new().map_err(|never| match never {}).boxed_unsync();
                let mut switching = Response::new(body);
                *switching.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
                switching.headers_mut().extend(headers);
                let accepted = Accepted { message_bytes_max: MESSAGE_BYTES_MAX };
                switching.extensions_mut().insert(accepted);
                return switching;
            }
            if context.websocket != Websocket::Open {
                return Response::new(full("plain"));
            }
            assert_eq!(head.method, "POST");
            let body = match head.uri.path() {
                "/once" => full(next_chunk(&mut body).await.unwrap().unwrap()),
                "/deaf" => {
                    std::future::pending::<()>().await;
                    body
                }
                "/flood" => {
                    let mut line = vec![b'x'; 30_000];
                    line.push(b'\n');
                    let line = Bytes::from(line);
                    streaming_body(running, line, async |line| Some(line.clone()))
                }
                "/endless" => {
                    let part = Bytes::from(vec![b'x'; 30_000]);
                    streaming_body(running, part, async |part| Some(part.clone()))
                }
                "/silent" => streaming_body(running, body, async |_| std::future::pending().await),
                _ => streaming_body(running, body, async |body| {
                    next_chunk(body).await.unwrap_or_default()
                }),
            };
            Response::new(body)
        })
    }
}

/// Creates connections to a [`ScriptedHandler`].
struct Fixture {
    running: Rc<()>,
    environment: Rc<Environment>,
}

impl Fixture {
    fn new() -> Self {
        Self::with_limits(Http1Limits::default(), Limits::default())
    }

    fn with_limits(http1: Http1Limits, limits: Limits) -> Self {
        let handler = ScriptedHandler::default();
        let running = Rc::clone(&handler.running);
        let environment = Rc::new(Environment {
            services: Rc::new(NoServices("no gRPC services")),
            http: Rc::new(handler),
            limits: Rc::new(limits),
            http1,
            drain: Rc::new(Drain::default()),
            buffered: Rc::default(),
        });
        Self { running, environment }
    }

    /// Starts serving a connection and returns the client side.
    fn connect(&self) -> DuplexStream {
        let (client, server) = tokio::io::duplex(16 * 1024);
        let environment = Rc::clone(&self.environment);
        tokio::task::spawn_local(connection::serve(
            Box::new(server),
            ConnectionInfo::default(),
            environment,
        ));
        client
    }

    async fn open(&self, path: &str) -> WebSocketStream<DuplexStream> {
        let url = format!("ws://a{path}");
        client_async(url, self.connect()).await.expect("handshake failed").0
    }

    /// Opens a WebSocket as a raw stream, sending `early` together with the handshake.
    async fn open_raw(&self, path: &str, early: &[u8]) -> DuplexStream {
        let mut client = self.connect();
        let mut head = format!(
            "GET {path} HTTP/1.1\r\nhost: a\r\nupgrade: websocket\r\nconnection: upgrade\r\n\
             sec-websocket-version: 13\r\nsec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
        )
        .into_bytes();
        head.extend_from_slice(early);
        client.write_all(&head).await.unwrap();
        let mut response = Vec::new();
        while !response.ends_with(b"\r\n\r\n") {
            response.push(client.read_u8().await.unwrap());
        }
        assert!(response.starts_with(b"HTTP/1.1 101 "), "{}", String::from_utf8_lossy(&response));
        client
    }

    async fn until_idle(&self) {
        let idle = async {
            while Rc::weak_count(&self.running) > 0 {
                tokio::task::yield_now().await;
            }
        };
        timeout(TEST_TIMEOUT, idle).await.expect("call did not finish");
    }
}

fn run(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let test = async { timeout(3 * TEST_TIMEOUT, test).await.expect("test timed out") };
    LocalSet::new().block_on(&runtime, test);
}

/// Reads until the server closes the connection.
async fn until_closed(mut client: DuplexStream) -> Vec<u8> {
    let mut bytes = Vec::new();
    timeout(TEST_TIMEOUT, client.read_to_end(&mut bytes))
        .await
        .expect("connection was not closed")
        .unwrap();
    bytes
}

/// Expects a close frame and returns its code.
async fn close_code(client: &mut WebSocketStream<DuplexStream>) -> CloseCode {
    match client.next().await {
        Some(Ok(Message::Close(Some(close)))) => close.code,
        other => panic!("no close frame: {other:?}"),
    }
}

#[test]
fn maps_messages_to_body_and_lines_to_messages() {
    run(async {
        let fixture = Fixture::new();
        let mut client = fixture.open("/echo").await;
        let long = "l".repeat(90_000);
        for text in ["one", "two", long.as_str()] {
            client.send(Message::text(text)).await.unwrap();
            assert_eq!(client.next().await.unwrap().unwrap(), Message::text(text));
        }
        client.send(Message::binary(&b"a\n\nb"[..])).await.unwrap();
        assert_eq!(client.next().await.unwrap().unwrap(), Message::text("a"));
        assert_eq!(client.next().await.unwrap().unwrap(), Message::text("b"));
        client.close(None).await.unwrap();
        assert!(matches!(client.next().await, Some(Ok(Message::Close(None)))));
        assert!(client.next().await.is_none());
        fixture.until_idle().await;
    });
}

#[test]
fn end_of_response_closes_websocket() {
    run(async {
        let fixture = Fixture::new();
        let mut client = fixture.open("/once").await;
        for _ in 0..100 {
            client.feed(Message::text("again")).await.unwrap();
        }
        client.flush().await.unwrap();
        assert_eq!(client.next().await.unwrap().unwrap(), Message::text("again"));
        assert_eq!(close_code(&mut client).await, CloseCode::Normal);
        fixture.until_idle().await;
    });
}

#[test]
fn streams_long_line_as_fragments() {
    run(async {
        let fixture = Fixture::new();
        let mut client = fixture.open_raw("/endless", b"").await;
        let mut frame = vec![0; 4 + 30_000];
        for first in [0x01, 0x00, 0x00] {
            timeout(TEST_TIMEOUT, client.read_exact(&mut frame))
                .await
                .expect("timed out waiting for frame")
                .unwrap();
            assert_eq!(frame[..4], [first, 126, 0x75, 0x30], "non-final frame of 30,000 bytes");
        }
        drop(client);
        fixture.until_idle().await;
    });
}

#[test]
fn accepts_frames_sent_with_handshake() {
    run(async {
        let fixture = Fixture::new();
        let frames = [
            client_frame(0x01, b"he", [1, 2, 3, 4]),
            client_frame(0x89, b"there?", [5, 6, 7, 8]),
            client_frame(0x80, b"llo", [9; 4]),
            client_frame(0x8a, b"unasked", [9; 4]),
        ];
        let mut client = fixture.open_raw("/once", &frames.concat()).await;
        client.write_all(&client_frame(0x88, b"", [0; 4])).await.unwrap();
        let got = until_closed(client).await;
        // The pong is sent immediately, and the response is the first body chunk.
        assert!(got.starts_with(b"\x8a\x06there?"), "{got:?}");
        assert!(got.windows(4).any(|part| part == b"\x81\x02he"), "{got:?}");
        fixture.until_idle().await;
    });
}

#[test]
fn disconnect_cancels_call() {
    run(async {
        let fixture = Fixture::new();
        for path in ["/echo", "/silent", "/flood", "/deaf"] {
            let client = fixture.open_raw(path, b"").await;
            timeout(TEST_TIMEOUT, async {
                while Rc::weak_count(&fixture.running) == 0 {
                    tokio::task::yield_now().await;
                }
            })
            .await
            .expect("call did not start");
            drop(client);
            fixture.until_idle().await;
        }
    });
}

#[test]
fn invalid_frame_closes_with_reason() {
    run(async {
        let fixture = Fixture::new();
        for (bytes, want) in [
            (&b"\x81\x02{}"[..], &b"\x88\x15\x03\xeaincorrect mask flag"[..]),
            (b"GET / HTTP/1.1\r\n\r\n", b"\x88\x1a\x03\xeaunexpected reserved bits"),
            (
                &[0x82, 0xff, 0, 0, 0, 0, 0, 2, 0, 0, 1, 1, 1, 1],
                b"\x88\x13\x03\xf1message too large",
            ),
        ] {
            let mut client = fixture.open_raw("/silent", b"").await;
            client.write_all(bytes).await.unwrap();
            let got = until_closed(client).await;
            assert_eq!(got, want, "{}", String::from_utf8_lossy(&got));
            fixture.until_idle().await;
        }
    });
}

#[test]
fn idle_client_is_pinged_then_dropped() {
    run(async {
        let idle = Duration::from_millis(200);
        let http1 = Http1Limits { websocket_idle: idle, ..Http1Limits::default() };
        let fixture = Fixture::with_limits(http1, Limits::default());
        // This client ignores pings.
        let client = fixture.open_raw("/silent", b"").await;
        assert_eq!(until_closed(client).await, b"\x89\x00");
        fixture.until_idle().await;
        // This client responds to pings and stays connected.
        let mut client = fixture.open("/echo").await;
        for _ in 0..4 {
            assert!(matches!(client.next().await, Some(Ok(Message::Ping(_)))));
            client.flush().await.unwrap();
        }
        client.send(Message::text("here")).await.unwrap();
        loop {
            match client.next().await.unwrap().unwrap() {
                Message::Ping(_) => {}
                other => break assert_eq!(other, Message::text("here")),
            }
        }
    });
}

#[test]
fn stalled_client_applies_backpressure_then_times_out() {
    run(async {
        let stall = Duration::from_millis(300);
        let limits = Limits { write_stall_timeout: stall, ..Limits::default() };
        let fixture = Fixture::with_limits(Http1Limits::default(), limits);
        let client = fixture.open_raw("/flood", b"").await;
        timeout(TEST_TIMEOUT, async {
            while Rc::weak_count(&fixture.running) == 0 {
                tokio::task::yield_now().await;
            }
        })
        .await
        .expect("call did not start");
        fixture.until_idle().await;
        let got = until_closed(client).await;
        assert!(
            got.len() <= 32 * 1024,
            "output must be bounded by the connection buffer: {}",
            got.len()
        );
    });
}

#[test]
fn drain_sends_going_away() {
    run(async {
        let fixture = Fixture::new();
        let mut client = fixture.open("/silent").await;
        fixture.environment.drain.start();
        assert_eq!(close_code(&mut client).await, CloseCode::Away);
        fixture.until_idle().await;
    });
}

#[test]
fn serves_plain_requests_on_same_connection() {
    run(async {
        let fixture = Fixture::new();
        let mut client = fixture.connect();
        for request in [
            "GET /once HTTP/1.1\r\nhost: a\r\n\r\n",
            "GET /once HTTP/1.1\r\nhost: a\r\nupgrade: h2c\r\nconnection: upgrade\r\n\r\n",
        ] {
            client.write_all(request.as_bytes()).await.unwrap();
            let mut got = Vec::new();
            while !got.ends_with(b"plain") {
                got.push(timeout(TEST_TIMEOUT, client.read_u8()).await.unwrap().unwrap());
            }
            assert!(got.starts_with(b"HTTP/1.1 200 OK"));
        }
        client.write_all(b"GET /once HTTP/1.1\r\nhost: a\r\nupgrade: websocket\r\n").await.unwrap();
        client.write_all(b"connection: upgrade\r\nsec-websocket-version: 8\r\n\r\n").await.unwrap();
        let mut got = Vec::new();
        while !got.ends_with(b"no") {
            got.push(timeout(TEST_TIMEOUT, client.read_u8()).await.unwrap().unwrap());
        }
        assert!(got.starts_with(b"HTTP/1.1 400 "), "incomplete handshake must be rejected");
    });
}

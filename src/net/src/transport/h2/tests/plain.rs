//! Non-gRPC requests over HTTP/1.1 and HTTP/2.

use std::{
    future::Future,
    io,
    pin::Pin,
    task::{Context, Poll},
    time::{Duration, Instant},
};

use http_body_util::{BodyExt, Full};
use hyper::{Request, Version, client::conn::http1};
use hyper_util::rt::TokioIo;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, ReadBuf},
    net::TcpStream,
};

use super::{
    super::frame::{self, FrameHeader, flag, kind},
    raw::RawClient,
    *,
};

/// Encodes the HEADERS frame of a plain HTTP request.
pub(super) fn head(stream: u32, method: &str, path: &str, end: bool) -> Vec<u8> {
    let mut block = Vec::new();
    for (name, value) in [(":method", method), (":scheme", "http"), (":path", path)] {
        block.push(0);
        for text in [name, value] {
            block.push(u8::try_from(text.len()).unwrap());
            block.extend_from_slice(text.as_bytes());
        }
    }
    let flags = flag::END_HEADERS | if end { flag::END_STREAM } else { 0 };
    let mut out = Vec::new();
    FrameHeader { length: block.len(), kind: kind::HEADERS, flags, stream }.put(&mut out);
    out.extend_from_slice(&block);
    out
}

async fn read_response(client: &mut RawClient) -> (Vec<(String, String)>, Vec<u8>) {
    let frame = client.frame_of(kind::HEADERS).await.unwrap();
    let fields = client.fields(&frame);
    let mut body = Vec::new();
    loop {
        let frame = client.frame().await.unwrap();
        if frame.head.kind == kind::DATA {
            body.extend_from_slice(&frame.payload);
            if frame.head.has(flag::END_STREAM) {
                return (fields, body);
            }
            let mut update = Vec::new();
            for stream in [0, frame.head.stream] {
                let bytes = u32::try_from(frame.head.length).unwrap();
                frame::put_window_update(&mut update, stream, bytes);
            }
            client.send(&update).await;
        }
    }
}

#[test]
fn plain_requests_over_http2_reach_the_handler() {
    with_server(Limits::default(), async |server| {
        let mut client = RawClient::connect(server.address, &[]).await;
        client.send(&head(1, "GET", "/health", true)).await;
        let (fields, body) = read_response(&mut client).await;
        let pair = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        let want = [
            pair(":status", "201"),
            pair("content-type", "text/plain"),
            pair("content-length", "12"),
        ];
        assert_eq!(fields, want);
        assert_eq!(body, b"GET /health ");

        let mut out = head(3, "POST", "/v3/kv/put", false);
        for (flags, text) in [(0, "one,"), (flag::END_STREAM, "two")] {
            FrameHeader { length: text.len(), kind: kind::DATA, flags, stream: 3 }.put(&mut out);
            out.extend_from_slice(text.as_bytes());
        }
        client.send(&out).await;
        assert_eq!(read_response(&mut client).await.1, b"POST /v3/kv/put one,two");

        // As with HTTP/1.1, special characters are escaped and neither truncate nor change the
        // path.
        for (stream, path, want) in
            [(5, "/a\"<#b?c=\"", "/a%22%3C%23b"), (11, "/\u{e4}`", "/%C3%A4%60")]
        {
            client.send(&head(stream, "GET", path, true)).await;
            let (_, body) = read_response(&mut client).await;
            assert_eq!(String::from_utf8_lossy(&body), format!("GET {want} "));
        }

        client.send(&head(13, "HEAD", "/health", true)).await;
        let (fields, body) = read_response(&mut client).await;
        assert!(fields.contains(&pair("content-length", "13")) && body.is_empty());

        client.send(&head(15, "GET", "/big?1000000", true)).await;
        assert_eq!(read_response(&mut client).await.1.len(), 1_000_000);
    });
}

#[test]
fn http1_requests_reach_the_handler_and_keep_the_connection() {
    with_server(Limits::default(), async |server| {
        let socket = TcpStream::connect(server.address).await.unwrap();
        let (mut client, connection) = http1::handshake(TokioIo::new(socket)).await.unwrap();
        tokio::task::spawn_local(connection);
        for n in 0..3 {
            let body = Full::new(bytes::Bytes::from(n.to_string()));
            let request = Request::post("/v3/kv/put").body(body).unwrap();
            let response = client.send_request(request).await.unwrap();
            assert_eq!((response.status().as_u16(), response.version()), (201, Version::HTTP_11));
            let body = response.into_body().collect().await.unwrap().to_bytes();
            assert_eq!(body, format!("POST /v3/kv/put {n}"));
        }
        server.drain.start();
        eventually("connection ends", || client.is_closed()).await;
    });
}

/// This is how `curl -T -` uploads.
#[test]
fn chunked_body_with_expect_continue_keeps_connection() {
    with_server(Limits::default(), async |server| {
        let mut socket = TcpStream::connect(server.address).await.unwrap();
        let head = "PUT /a HTTP/1.1\r\nhost: a\r\nexpect: 100-continue\r\ntransfer-encoding: chunked\r\n\r\n";
        for _ in 0..2 {
            socket.write_all(head.as_bytes()).await.unwrap();
            let mut interim = vec![0; 1024];
            let length = socket.read(&mut interim).await.unwrap();
            assert!(interim[..length].starts_with(b"HTTP/1.1 100"), "{interim:?}");
            socket.write_all(b"3\r\none\r\n0\r\n\r\n").await.unwrap();
            let mut response = Vec::new();
            while !response.ends_with(b"PUT /a one") {
                assert!(socket.read_buf(&mut response).await.unwrap() > 0, "connection closed");
            }
            let response = String::from_utf8_lossy(&response).to_lowercase();
            assert!(!response.contains("connection: close"), "{response}");
        }
    });
}

#[test]
fn accepts_fragmented_preface() {
    with_server(Limits::default(), async |server| {
        let mut socket = TcpStream::connect(server.address).await.unwrap();
        socket.set_nodelay(true).unwrap();
        let mut out = frame::PREFACE.to_vec();
        frame::put_settings(&mut out, &[]);
        for byte in out {
            socket.write_all(&[byte]).await.unwrap();
            tokio::task::yield_now().await;
        }
        let mut response = [0; 9];
        socket.read_exact(&mut response).await.unwrap();
        assert_eq!(FrameHeader::parse(&response).unwrap().kind, kind::SETTINGS);
    });
}

#[test]
fn closes_silent_connection() {
    let limits = Limits { preface_timeout: Duration::from_millis(50), ..Limits::default() };
    with_server(limits, async |server| {
        // The preface without settings.
        let mut socket = TcpStream::connect(server.address).await.unwrap();
        socket.write_all(frame::PREFACE).await.unwrap();
        let mut rest = Vec::new();
        socket.read_to_end(&mut rest).await.unwrap();
    });
}

/// Capacity of the in-memory pipe.
const PIPE_BYTES: usize = 1_024;
/// Write stall timeout in these tests.
const STALL_TIMEOUT: Duration = Duration::from_millis(300);

fn stall_environment() -> (Rc<TestServices>, Rc<Environment>) {
    let services = Rc::new(TestServices::default());
    let environment = Environment {
        services: Rc::new(Rc::clone(&services)),
        http: Rc::new(Rc::clone(&services)),
        limits: Rc::new(Limits { write_stall_timeout: STALL_TIMEOUT, ..Limits::default() }),
        http1: Http1Limits::default(),
        drain: Rc::default(),
        buffered: Rc::default(),
    };
    (services, Rc::new(environment))
}

/// Buffers all writes until flushed, as TLS does with its last record.
pub(super) struct Buffered {
    pub io: DuplexStream,
    pub pending: Vec<u8>,
}

impl AsyncRead for Buffered {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.io).poll_read(context, buffer)
    }
}

impl AsyncWrite for Buffered {
    fn poll_write(
        mut self: Pin<&mut Self>,
        _context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.pending.extend_from_slice(bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = &mut *self;
        while !this.pending.is_empty() {
            let count =
                std::task::ready!(Pin::new(&mut this.io).poll_write(context, &this.pending))?;
            this.pending.drain(..count);
        }
        Pin::new(&mut this.io).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        std::task::ready!(self.as_mut().poll_flush(context))?;
        Pin::new(&mut self.io).poll_shutdown(context)
    }
}

/// Runs a test of one in-memory connection.
pub(super) fn run(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    LocalSet::new().block_on(&runtime, test);
}

/// etcd 3.6.14 added a timeout for request headers. Responses need one too.
#[test]
fn stalled_http1_reader_is_disconnected_and_freed() {
    run(async {
        // Stall in the middle of a response, and at its end with the remainder buffered in a lower
        // layer such as TLS.
        for (response_bytes, is_buffered) in [(1_000_000, false), (1_000_000, true), (2_000, true)]
        {
            let (_services, environment) = stall_environment();
            let (mut client, server) = tokio::io::duplex(PIPE_BYTES);
            let request = format!("GET /big?{response_bytes} HTTP/1.1\r\nhost: a\r\n\r\n");
            client.write_all(request.as_bytes()).await.unwrap();
            let weak = Rc::downgrade(&environment);
            let started = Instant::now();
            let info = ConnectionInfo::default();
            let served: Pin<Box<dyn Future<Output = ()>>> = if is_buffered {
                let io = Buffered { io: server, pending: Vec::new() };
                Box::pin(connection::serve(Box::new(io), info, environment))
            } else {
                Box::pin(connection::serve(Box::new(server), info, environment))
            };
            let context = format!("{response_bytes} bytes, buffered: {is_buffered}");
            tokio::time::timeout(TEST_TIMEOUT / 4, served).await.expect(&context);
            assert!(started.elapsed() >= STALL_TIMEOUT, "{context}: closed too early");
            assert_eq!(weak.strong_count(), 0, "{context}: connection state leaked");
            // The client still receives the in-flight bytes, followed by EOF.
            let mut rest = Vec::new();
            client.read_to_end(&mut rest).await.unwrap();
            assert!(rest.starts_with(b"HTTP/1.1 201"), "{context}");
            assert!(rest.len() <= PIPE_BYTES, "{context}");
        }
    });
}

#[test]
fn slow_http1_reader_gets_full_response() {
    run(async {
        let (_services, environment) = stall_environment();
        let (mut client, server) = tokio::io::duplex(PIPE_BYTES);
        let served = connection::serve(Box::new(server), ConnectionInfo::default(), environment);
        tokio::task::spawn_local(served);
        client.write_all(b"GET /big?12000 HTTP/1.1\r\nhost: a\r\n\r\n").await.unwrap();
        let started = Instant::now();
        let (mut read, mut buffer) = (Vec::new(), [0; 512]);
        while read.len() < 12_000 {
            // Each pause is shorter than the timeout, but their sum is longer.
            tokio::time::sleep(STALL_TIMEOUT / 10).await;
            let count = client.read(&mut buffer).await.unwrap();
            assert!(count > 0, "truncated after {} bytes", read.len());
            read.extend_from_slice(&buffer[..count]);
        }
        assert!(started.elapsed() > STALL_TIMEOUT, "finished too quickly to exercise the timeout");
    });
}

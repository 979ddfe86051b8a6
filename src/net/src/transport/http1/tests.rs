//! Tests timeouts, half-close and unread bodies on HTTP/1.1 connections.

use std::time::Duration;

use http_body_util::Full;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream},
    task::LocalSet,
    time::timeout,
};

use super::*;
use crate::transport::{
    connection::Http1Limits,
    service::{CallContext, HttpHandler, NoServices},
};

/// Much larger than the buffer of the duplex pipe.
const LONG_BYTES: usize = 4 << 20;
const HEADER_TIMEOUT: Duration = Duration::from_millis(100);
/// Only a hung test takes this long.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Echoes the path without reading the body. `/late` is delayed and `/never` never responds.
struct Handler;

impl HttpHandler for Handler {
    fn handle(
        &self,
        request: Request<HttpBody>,
        _context: CallContext,
    ) -> LocalBoxFuture<'static, Response<HttpBody>> {
        Box::pin(async move {
            let path = request.uri().path().to_owned();
            match path.as_str() {
                "/late" => tokio::time::sleep(HEADER_TIMEOUT).await,
                "/never" => std::future::pending().await,
                "/long" => {
                    let body = vec![b'l'; LONG_BYTES];
                    let body = Full::new(Bytes::from(body)).map_err(|never| match never {});
                    return Response::new(body.boxed_unsync());
                }
                _ => {}
            }
            let body = Full::new(Bytes::from(path)).map_err(|never| match never {}).boxed_unsync();
            Response::builder().header("content-type", "text/plain").body(body).unwrap()
        })
    }
}

/// Runs `client` against one connection and waits for the server side to finish.
fn with_connection<F: Future<Output = ()>>(client: impl FnOnce(DuplexStream) -> F) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    LocalSet::new().block_on(&runtime, async {
        let environment = Environment {
            services: Rc::new(NoServices("no gRPC services")),
            http: Rc::new(Handler),
            limits: Rc::default(),
            http1: Http1Limits { header_timeout: HEADER_TIMEOUT, ..Http1Limits::default() },
            drain: Rc::default(),
            buffered: Rc::default(),
        };
        let (io, server) = tokio::io::duplex(1 << 16);
        let (info, environment) = (ConnectionInfo::default(), Rc::new(environment));
        let served = crate::transport::connection::serve(Box::new(server), info, environment);
        let both = futures::future::join(client(io), served);
        timeout(TEST_TIMEOUT, both).await.expect("test timed out");
    });
}

/// Reads one response, which ends with `path`.
async fn read_response(client: &mut DuplexStream, path: &str) -> String {
    let mut read = Vec::new();
    while !read.ends_with(path.as_bytes()) {
        assert!(client.read_buf(&mut read).await.unwrap() > 0, "{}", read.escape_ascii());
    }
    String::from_utf8(read).unwrap()
}

#[test]
fn header_timeout_excludes_idle_time() {
    with_connection(async |mut client| {
        for _ in 0..2 {
            client.write_all(b"GET /a HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
            read_response(&mut client, "/a").await;
            tokio::time::sleep(3 * HEADER_TIMEOUT).await;
        }
        client.write_all(b"GET /a HTTP/1.1\r\nHost:").await.unwrap();
        assert_eq!(client.read(&mut [0; 64]).await.unwrap(), 0, "connection should be closed");
    });
}

#[test]
fn half_closed_client_gets_response() {
    with_connection(async |mut client| {
        client.write_all(b"GET /late HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
        client.shutdown().await.unwrap();
        let started = std::time::Instant::now();
        let mut read = String::new();
        client.read_to_string(&mut read).await.unwrap();
        assert!(read.starts_with("HTTP/1.1 200") && read.ends_with("/late"), "{read}");
        assert!(
            started.elapsed() < Duration::from_millis(900),
            "must close before the half-close timeout"
        );
    });
    with_connection(async |mut client| {
        client.write_all(b"GET /long HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
        client.shutdown().await.unwrap();
        let started = std::time::Instant::now();
        let mut read = Vec::new();
        client.read_to_end(&mut read).await.unwrap();
        assert!(read.len() > LONG_BYTES, "{} bytes", read.len());
        assert!(
            started.elapsed() < Duration::from_millis(900),
            "must close before the half-close timeout"
        );
    });
}

#[test]
fn detects_disconnected_client() {
    with_connection(async |mut client| {
        client.write_all(b"GET /never HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
        tokio::time::sleep(HEADER_TIMEOUT).await;
    });
}

#[test]
fn large_unread_body_closes_connection() {
    for extra_header in ["X: 1", "Expect: 100-continue"] {
        with_connection(async |mut client| {
            let head = format!(
                "POST /a HTTP/1.1\r\nHost: x\r\n{extra_header}\r\nContent-Length: 1000000\r\n\r\n"
            );
            client.write_all(head.as_bytes()).await.unwrap();
            let response = read_response(&mut client, "/a").await;
            for line in ["Connection: close\r\n", "Content-Type: text/plain\r\n"] {
                assert!(response.contains(line), "{extra_header}: {response}");
            }
        });
    }
}

#[test]
fn half_closed_client_gets_response_from_a_busy_thread() {
    with_connection(async |mut client| {
        client.write_all(b"GET /late HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
        client.shutdown().await.unwrap();
        tokio::time::sleep(HEADER_TIMEOUT / 2).await;
        std::thread::sleep(Duration::from_millis(1100));
        read_response(&mut client, "/late").await;
    });
}

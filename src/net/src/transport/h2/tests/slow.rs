//! Slow-read attacks, and legitimate slow clients.

use std::time::Instant;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tripod_proto::etcdserverpb as pb;

use super::{
    super::frame::{self, flag, kind, setting},
    plain::{Buffered, head, run},
    raw::{self, RANGE, RawClient, call_head, put},
    services::CHUNK_BYTES,
    *,
};

/// Capacity of the in-memory pipe.
const PIPE_BYTES: usize = 1_024;
/// Interval between single-byte reads or window updates.
const TRICKLE_INTERVAL: Duration = Duration::from_millis(5);
/// Size of a large response.
const LARGE_BYTES: i64 = 1_000_000;
/// The maximum HTTP/2 window size.
const WINDOW_MAX: u32 = (1 << 31) - 1;

const ENHANCE_YOUR_CALM: u32 = frame::ErrorCode::EnhanceYourCalm as u32;

fn limits() -> Limits {
    Limits {
        write_stall_timeout: TEST_TIMEOUT,
        read_rate_window: Duration::from_millis(400),
        read_rate_bytes_min: 16 << 10,
        ..Limits::default()
    }
}

fn call(stream: u32) -> Vec<u8> {
    let request = pb::RangeRequest { limit: LARGE_BYTES, ..Default::default() };
    [call_head(stream, RANGE, &[], false), raw::message(stream, &request, true)].concat()
}

fn plain(stream: u32) -> Vec<u8> {
    head(stream, "GET", &format!("/big?{LARGE_BYTES}"), true)
}

fn window(stream: u32, bytes: u32) -> Vec<u8> {
    let mut out = Vec::new();
    frame::put_window_update(&mut out, stream, bytes);
    out
}

/// Prefixes `request` with the preface, settings and maximum flow-control windows.
fn with_max_windows(request: &[u8]) -> Vec<u8> {
    let mut out = frame::PREFACE.to_vec();
    frame::put_settings(&mut out, &[(setting::INITIAL_WINDOW_SIZE, WINDOW_MAX)]);
    [out, window(0, WINDOW_MAX - 65_535), request.to_vec()].concat()
}

/// Sends `request` over `client` and reads the response one byte at a time. Checks that the server,
/// which runs on `io`, closes the connection.
async fn assert_trickler_disconnected<IO>(
    context: &str,
    request: &[u8],
    mut client: impl AsyncRead + AsyncWrite + Unpin + 'static,
    io: IO,
    limits: Limits,
) where
    IO: AsyncRead + AsyncWrite + Unpin + 'static,
{
    let window = limits.read_rate_window.min(limits.write_stall_timeout);
    let services = Rc::new(TestServices::default());
    let environment = Rc::new(Environment {
        services: Rc::new(Rc::clone(&services)),
        http: Rc::new(services),
        limits: Rc::new(limits),
        http1: Http1Limits::default(),
        drain: Rc::default(),
        buffered: Rc::default(),
    });
    let weak = Rc::downgrade(&environment);
    client.write_all(request).await.unwrap();
    let reader = tokio::task::spawn_local(async move {
        while client.read_u8().await.is_ok() {
            tokio::time::sleep(TRICKLE_INTERVAL).await;
        }
    });
    let started = Instant::now();
    let served = connection::serve(Box::new(io), ConnectionInfo::default(), environment);
    tokio::time::timeout(TEST_TIMEOUT / 4, served).await.expect(context);
    assert!(started.elapsed() >= window, "{context}: closed too early");
    assert_eq!(weak.strong_count(), 0, "{context}: connection state leaked");
    reader.abort();
}

/// Reads a stream's response to the end and returns its size.
async fn read_response(client: &mut RawClient, stream: u32) -> usize {
    let mut bytes = 0;
    loop {
        let frame = client.frame().await.unwrap();
        match frame.head.kind {
            kind::DATA if frame.head.stream == stream => bytes += frame.head.length,
            kind::HEADERS if frame.head.stream == stream && frame.head.has(flag::END_STREAM) => {
                return bytes;
            }
            kind::RST_STREAM | kind::GOAWAY => panic!("aborted after {bytes} bytes"),
            _ => {}
        }
    }
}

#[test]
fn trickling_reader_is_disconnected_and_freed() {
    run(async {
        let http1 = format!("GET /big?{LARGE_BYTES} HTTP/1.1\r\nhost: a\r\n\r\n").into_bytes();
        let requests = [
            ("HTTP/1.1", http1),
            ("gRPC", with_max_windows(&call(1))),
            ("HTTP/2", with_max_windows(&plain(1))),
        ];
        for (name, request) in requests {
            let (client, io) = tokio::io::duplex(PIPE_BYTES);
            assert_trickler_disconnected(name, &request, client, io, limits()).await;
            // As with TLS, progress within the last flush is invisible, so the stall timeout
            // applies.
            let (client, io) = tokio::io::duplex(PIPE_BYTES);
            let io = Buffered { io, pending: Vec::new() };
            let limits = Limits { write_stall_timeout: Duration::from_millis(300), ..limits() };
            assert_trickler_disconnected(
                &format!("{name}, buffered"),
                &request,
                client,
                io,
                limits,
            )
            .await;
        }
    });
}

/// Opens the window of `stream` (0 for the connection) one byte at a time until a frame of type
/// `end` arrives.
async fn trickle_window(client: &mut RawClient, stream: u32, end: u8) -> raw::Frame {
    let started = Instant::now();
    let mut ticker = tokio::time::interval(TRICKLE_INTERVAL);
    let wait = async {
        loop {
            tokio::select! {
                frame = client.frame() => {
                    let frame = frame.expect("connection closed");
                    if frame.head.kind == end {
                        return frame;
                    }
                }
                _ = ticker.tick() => client.send(&window(stream, 1)).await,
            }
        }
    };
    let frame = tokio::time::timeout(TEST_TIMEOUT / 4, wait)
        .await
        .expect("server should abort the response");
    assert!(started.elapsed() >= limits().read_rate_window, "aborted too early");
    frame
}

#[test]
fn trickled_stream_window_resets_only_that_stream() {
    with_server(limits(), async |server| {
        for (name, request) in [("gRPC", call(1)), ("plain", plain(1))] {
            let settings = [(setting::INITIAL_WINDOW_SIZE, 100)];
            let mut client = RawClient::connect(server.address, &settings).await;
            client.send(&request).await;
            let reset = trickle_window(&mut client, 1, kind::RST_STREAM).await;
            assert_eq!(
                (reset.head.stream, frame::read_u32(&reset.payload)),
                (1, Some(ENHANCE_YOUR_CALM)),
                "{name}"
            );
            client.send(&put(3, "echo")).await;
            assert!(read_response(&mut client, 3).await > 0, "{name}");
        }
    });
}

#[test]
fn closed_stream_window_resets_stream() {
    with_server(limits(), async |server| {
        let settings = [(setting::INITIAL_WINDOW_SIZE, 0)];
        let mut client = RawClient::connect(server.address, &settings).await;
        client.send(&call(1)).await;
        let reset = client.frame_of(kind::RST_STREAM).await.unwrap();
        assert_eq!(
            (reset.head.stream, frame::read_u32(&reset.payload)),
            (1, Some(ENHANCE_YOUR_CALM))
        );
    });
}

#[test]
fn trickled_connection_window_closes_connection() {
    with_server(limits(), async |server| {
        for request in [call(1), plain(1)] {
            let settings = [(setting::INITIAL_WINDOW_SIZE, WINDOW_MAX)];
            let mut client = RawClient::connect(server.address, &settings).await;
            client.send(&request).await;
            let goaway = trickle_window(&mut client, 0, kind::GOAWAY).await;
            assert_eq!(frame::read_u32(&goaway.payload[4..]), Some(ENHANCE_YOUR_CALM));
            while client.frame().await.is_some() {}
        }
        assert_eq!(server.services.running.get(), 0);
    });
}

#[test]
fn alternating_window_updates_do_not_extend_deadline() {
    with_server(limits(), async |server| {
        let settings = [(setting::INITIAL_WINDOW_SIZE, 65_535)];
        let mut client = RawClient::connect(server.address, &settings).await;
        client.send(&call(1)).await;
        // Both windows are exhausted, but neither stays closed for a full `read_rate_window`.
        let interval = limits().read_rate_window / 2;
        let mut ticker = tokio::time::interval(interval);
        let mut ticks = 0;
        let wait = async {
            loop {
                tokio::select! {
                    frame = client.frame() => match frame {
                        Some(frame) if ![kind::RST_STREAM, kind::GOAWAY].contains(&frame.head.kind) => {}
                        _ => return,
                    },
                    _ = ticker.tick() => {
                        ticks += 1;
                        client.send(&window(ticks % 2, 1)).await;
                    }
                }
            }
        };
        tokio::time::timeout(TEST_TIMEOUT / 4, wait)
            .await
            .expect("server should abort the response");
    });
}

#[test]
fn slow_reader_above_minimum_rate_gets_full_response() {
    with_server(limits(), async |server| {
        let settings = [(setting::INITIAL_WINDOW_SIZE, 8_000)];
        let mut client = RawClient::connect(server.address, &settings).await;
        client.send(&[window(0, WINDOW_MAX - 65_535), call(1)].concat()).await;
        let (started, mut got) = (Instant::now(), 0);
        loop {
            let frame = client.frame().await.unwrap();
            match frame.head.kind {
                kind::DATA => {
                    got += frame.head.length;
                    tokio::time::sleep(TRICKLE_INTERVAL).await;
                    let bytes = u32::try_from(frame.head.length).unwrap();
                    client.send(&window(1, bytes)).await;
                }
                kind::HEADERS if frame.head.has(flag::END_STREAM) => break,
                kind::RST_STREAM | kind::GOAWAY => panic!("aborted after {got} bytes"),
                _ => {}
            }
        }
        assert!(got > usize::try_from(LARGE_BYTES).unwrap());
        assert!(
            started.elapsed() > limits().read_rate_window,
            "finished too quickly to exercise the rate limit"
        );
    });
}

/// Regression test: a put used to wait behind most of ten concurrent 5 MB responses.
#[test]
fn blocked_large_responses_do_not_delay_small_calls() {
    with_server(Limits::default(), async |server| {
        let mut client = RawClient::connect(server.address, &[]).await;
        client.send(&window(0, WINDOW_MAX - 65_535)).await;
        let request = pb::RangeRequest { limit: 5 << 20, ..Default::default() };
        for stream in (1..20).step_by(2) {
            let message = raw::message(stream, &request, true);
            client.send(&[call_head(stream, RANGE, &[], false), message].concat()).await;
        }
        client.send(&put(21, "echo")).await;
        assert!(read_response(&mut client, 21).await > 0);
        assert_eq!(server.services.started.get(), 11);
    });
}

/// etcd keeps a watch open indefinitely even if the application stops reading.
#[test]
fn paused_streaming_call_stays_open() {
    with_server(limits(), async |server| {
        let settings = [(setting::INITIAL_WINDOW_SIZE, 1_000)];
        let mut client = RawClient::connect(server.address, &settings).await;
        let request = pb::SnapshotRequest::default();
        let path = "/etcdserverpb.Maintenance/Snapshot";
        let mut out = call_head(1, path, &[], false);
        out.extend_from_slice(&raw::message(1, &request, true));
        client.send(&out).await;
        let mut got = 0;
        while got < 1_000 {
            got += client.frame_of(kind::DATA).await.unwrap().head.length;
        }
        tokio::time::sleep(3 * limits().read_rate_window).await;
        // Other calls on the connection are served, and the stream resumes where it stopped.
        client.send(&put(3, "echo")).await;
        assert!(read_response(&mut client, 3).await > 0);
        client
            .send(&[window(0, WINDOW_MAX - 65_535), window(1, WINDOW_MAX - 1_000)].concat())
            .await;
        assert!(got + read_response(&mut client, 1).await > 160 * CHUNK_BYTES);
    });
}

/// A stream blocked on buffer capacity must resume without client input, because a client with
/// large windows sends nothing.
#[test]
fn stream_resumes_without_client_frames() {
    run(async {
        for pipe_bytes in [PIPE_BYTES, 100_000, 1 << 20] {
            let services = Rc::new(TestServices::default());
            let environment = Environment {
                services: Rc::new(Rc::clone(&services)),
                http: Rc::new(services),
                limits: Rc::default(),
                http1: Http1Limits::default(),
                drain: Rc::default(),
                buffered: Rc::default(),
            };
            let (mut client, io) = tokio::io::duplex(pipe_bytes);
            let served =
                connection::serve(Box::new(io), ConnectionInfo::default(), Rc::new(environment));
            tokio::task::spawn_local(served);
            let path = "/etcdserverpb.Maintenance/Snapshot";
            let request = raw::message(1, &pb::SnapshotRequest {}, true);
            let request = [call_head(1, path, &[], false), request].concat();
            client.write_all(&with_max_windows(&request)).await.unwrap();
            let (mut read, mut buffer) = (0, vec![0; 300_000]);
            while read < 160 * CHUNK_BYTES {
                let result = tokio::time::timeout(TEST_TIMEOUT / 6, client.read(&mut buffer)).await;
                read +=
                    result.unwrap_or_else(|_| panic!("{pipe_bytes}: stalled at {read}")).unwrap();
            }
        }
    });
}

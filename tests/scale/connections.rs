//! Floods on the client port: connections, streams, frames.

use std::{
    io::{ErrorKind, Read as _, Write as _},
    net::{Ipv4Addr, SocketAddr, TcpStream},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, bail, ensure};
use socket2::{Domain, Socket, Type};
use tripod_test_support::{
    cluster::Options,
    frames::{
        CONTINUATION, DATA, END_HEADERS, HEADERS, PING, PREFACE, RST_STREAM, SETTINGS, WATCH, call,
        connection, frame, header,
    },
    target::{Target, mib, size},
    wait,
};

/// The member's open file limit during the connection flood.
const FILES_MAX: u64 = 1_024;
/// With such a low limit, half of the descriptors are reserved for storage and peers.
const CONNECTIONS_MAX: usize = 512;
/// Connection limit per source address: three quarters of the total.
const PER_SOURCE_MAX: usize = 384;
/// Number of flood connections, as (CI, full).
const FLOOD: (usize, usize) = (2_500, 15_000);
/// Source address of the flood. The probe client uses 127.0.0.1.
const FLOOD_SOURCE: Ipv4Addr = Ipv4Addr::new(127, 0, 0, 2);
/// Timeout for a rejected connection to be closed.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(20);

fn connect_from(source: Ipv4Addr, port: u16) -> Result<TcpStream> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.bind(&SocketAddr::from((source, 0)).into())?;
    socket.connect_timeout(
        &SocketAddr::from((Ipv4Addr::LOCALHOST, port)).into(),
        Duration::from_secs(5),
    )?;
    Ok(socket.into())
}

/// Returns whether the peer has closed the connection.
fn is_closed(stream: &mut TcpStream) -> bool {
    let mut sink = [0; 4096];
    loop {
        match stream.read(&mut sink) {
            Ok(0) => return true,
            Ok(_) => {}
            Err(error) => return error.kind() != std::io::ErrorKind::WouldBlock,
        }
    }
}

/// Consul CVE-2020-7219: connections above the per-source limit are closed, open files stay
/// bounded, and other clients are still served.
#[test]
fn connection_flood_does_not_block_other_clients() -> Result<()> {
    let mut options = Options::candidate(1)?;
    options.files_max = Some(FILES_MAX);
    let target = Target::start(options)?;
    let probe = target.start_probe();
    let flood = size(FLOOD.0, FLOOD.1);
    let start = Instant::now();
    let mut open = Vec::new();
    for _ in 0..flood {
        let mut stream = connect_from(FLOOD_SOURCE, target.port())?;
        // After the preface, HTTP/2 lets the connection stay open indefinitely.
        drop(stream.write_all(&connection(&[])));
        stream.set_nonblocking(true)?;
        open.push(stream);
    }
    let (mut remaining, deadline) = (flood, Instant::now() + CLOSE_TIMEOUT);
    while remaining > PER_SOURCE_MAX {
        open.retain_mut(|stream| !is_closed(stream));
        remaining = open.len();
        ensure!(
            Instant::now() < deadline,
            "{remaining} connections from one source are still open"
        );
        std::thread::sleep(Duration::from_millis(20));
    }
    let files = target.open_files()?;
    eprintln!(
        "{remaining} of {flood} connections kept after {:.1?}, {files} files open",
        start.elapsed()
    );
    ensure!(remaining >= PER_SOURCE_MAX / 2, "only {remaining} are left");
    ensure!(files < CONNECTIONS_MAX + 128, "{files} files are open");
    // New clients from another address connect during the flood.
    for _ in 0..20 {
        let response = target.cluster.members[0].http().get("/health")?;
        ensure!(response.status == 200, "{}", response.text());
    }
    // A second source takes the member past 85 % of its limit.
    for _ in remaining..450 {
        open.push(connect_from(Ipv4Addr::new(127, 0, 0, 3), target.port())?);
        open.last_mut().map(|stream| stream.write_all(&connection(&[]))).transpose()?;
    }
    let member = &target.cluster.members[0];
    tripod_test_support::wait::eventually_blocking("a warning", CLOSE_TIMEOUT, || {
        let mut status = std::process::Command::new(tripod_test_support::binary::tripod());
        let output = status.args(["status", "--endpoints", &member.client_url()]).output()?;
        let text = String::from_utf8_lossy(&output.stdout);
        ensure!(!output.status.success() && text.contains("(connections at "), "{text}");
        Ok(())
    })?;
    drop(open);
    target.check_probe(probe, "connection flood")?;
    target.finish()
}

/// One frame as received.
struct ReceivedFrame {
    kind: u8,
    flags: u8,
    stream: u32,
    payload: Vec<u8>,
}

fn receive(stream: &mut TcpStream) -> Result<ReceivedFrame> {
    let mut head = [0; 9];
    stream.read_exact(&mut head)?;
    let length = u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize;
    let mut payload = vec![0; length];
    stream.read_exact(&mut payload)?;
    let stream_id = u32::from_be_bytes(head[5..9].try_into()?);
    Ok(ReceivedFrame { kind: head[3], flags: head[4], stream: stream_id, payload })
}

/// MAX_CONCURRENT_STREAMS (3) in a SETTINGS payload.
fn advertised_max_streams(payload: &[u8]) -> Option<u32> {
    payload.as_chunks::<6>().0.iter().find_map(|[high, low, a, b, c, d]| {
        ([*high, *low] == [0, 3]).then(|| u32::from_be_bytes([*a, *b, *c, *d]))
    })
}

/// The `--max-concurrent-streams` value that the test configures.
const STREAMS_MAX: u32 = 50;
/// The default limit of the HTTP/2 server.
const STREAMS_MAX_DEFAULT: u32 = 65_536;
/// RST_STREAM: REFUSED_STREAM.
const REFUSED_STREAM: u32 = 7;

#[test]
fn rejects_streams_above_advertised_limit() -> Result<()> {
    let cases: [(&[&str], u32); 2] =
        [(&[], STREAMS_MAX_DEFAULT), (&["--max-concurrent-streams=50"], STREAMS_MAX)];
    for (flags, limit) in cases {
        let target = Target::single(flags)?;
        let probe = target.start_probe();
        let mut stream = TcpStream::connect(("127.0.0.1", target.port()))?;
        stream.set_read_timeout(Some(CLOSE_TIMEOUT))?;
        // Slightly exceeding the limit is not treated as abuse. Only the extra streams are reset.
        let opened = limit + 100;
        let open: Vec<_> = (0..opened)
            .map(|index| frame(HEADERS, END_HEADERS, 2 * index + 1, &call(WATCH)))
            .collect();
        let mut write_half = stream.try_clone()?;
        let writer = std::thread::spawn(move || write_half.write_all(&connection(&open)));
        let first = receive(&mut stream)?;
        ensure!(first.kind == SETTINGS, "{}", first.kind);
        let advertised = advertised_max_streams(&first.payload);
        ensure!(advertised == Some(limit), "advertised {advertised:?}, expected {limit}");
        let mut rejected = Vec::new();
        while rejected.len() < 100 {
            let frame = receive(&mut stream).context("waiting for RST_STREAM")?;
            if frame.kind == RST_STREAM {
                let code = u32::from_be_bytes(frame.payload[..4].try_into()?);
                ensure!(code == REFUSED_STREAM, "stream {}: code {code}", frame.stream);
                rejected.push(frame.stream);
            }
        }
        ensure!(rejected[0] == 2 * limit + 1, "first rejected stream is {}", rejected[0]);
        writer.join().expect("writer panicked")?;
        eprintln!("{limit} streams open, 100 rejected, {} MiB resident", mib(target.resident()?));
        ensure!(target.resident()? < 512 << 20, "{} MiB", mib(target.resident()?));
        target.check_probe(probe, "stream flood")?;
        drop(stream);
        target.finish()?;
    }
    Ok(())
}

/// Timeout for each flood. The server sends GOAWAY immediately, then drains input for a second so
/// that the frame is delivered.
const FLOOD_TIMEOUT: Duration = Duration::from_secs(10);
/// The GOAWAY frame type.
const GOAWAY: u8 = 7;
/// The GOAWAY error code for abusive clients.
const ENHANCE_YOUR_CALM: u32 = 11;

/// Sends `unit` repeatedly until the server closes. Returns the GOAWAY error code, if one was
/// received.
fn flood(port: u16, mut buffer: Vec<u8>, unit: impl Fn(u32) -> Vec<u8>) -> Result<Option<u32>> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(CLOSE_TIMEOUT))?;
    stream.set_write_timeout(Some(CLOSE_TIMEOUT))?;
    let mut read_half = stream.try_clone()?;
    let reader = std::thread::spawn(move || {
        let mut goaway = None;
        while let Ok(frame) = receive(&mut read_half) {
            if frame.kind == GOAWAY && frame.payload.len() >= 8 {
                let code = frame.payload[4..8].try_into().map_or(0, u32::from_be_bytes);
                goaway = Some(code);
            }
            // The flags are irrelevant here.
            let _ = frame.flags;
        }
        goaway
    });
    let (mut sent, mut number) = (0, 0);
    let started = Instant::now();
    loop {
        while buffer.len() < 64 << 10 {
            buffer.extend(unit(number));
            number += 1;
        }
        match stream.write_all(&buffer) {
            Ok(()) => sent += buffer.len(),
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => {
                bail!("the server neither reads nor closes")
            }
            Err(_) => break,
        }
        buffer.clear();
        ensure!(
            started.elapsed() < FLOOD_TIMEOUT,
            "server accepted {sent} bytes in {number} units"
        );
    }
    eprintln!("closed after {} KiB, {:.1?}", sent >> 10, started.elapsed());
    Ok(reader.join().expect("reader panicked"))
}

/// Rapid reset (CVE-2023-44487), endless CONTINUATION (CVE-2024-27316), and floods of pings,
/// settings, empty DATA or tiny window updates close only the offending connection.
#[test]
fn frame_floods_close_only_their_connection() -> Result<()> {
    let target = Target::single(&[])?;
    let probe = target.start_probe();
    let before = target.resident()?;
    let open = |stream| frame(HEADERS, END_HEADERS, stream, &call(WATCH));
    type Unit = Box<dyn Fn(u32) -> Vec<u8>>;
    let floods: [(&str, Vec<u8>, Unit); 6] = [
        (
            "rapid reset",
            connection(&[]),
            Box::new(move |number| {
                let stream = 2 * number + 1;
                [open(stream), frame(RST_STREAM, 0, stream, &[0, 0, 0, 8])].concat()
            }),
        ),
        ("pings", connection(&[]), Box::new(|_| frame(PING, 0, 0, b"12345678"))),
        ("settings", connection(&[]), Box::new(|_| frame(SETTINGS, 0, 0, b""))),
        ("empty data", connection(&[open(1)]), Box::new(|_| frame(DATA, 0, 1, b""))),
        ("tiny windows", connection(&[]), Box::new(|_| frame(8, 0, 0, &[0, 0, 0, 1]))),
        (
            "continuation",
            connection(&[frame(HEADERS, 0, 1, &call(WATCH))]),
            Box::new(|_| frame(CONTINUATION, 0, 1, &header("x", "y"))),
        ),
    ];
    for (name, prefix, unit) in floods {
        let code = flood(target.port(), prefix, unit).context(name)?;
        eprintln!("flood of {name}: goaway {code:?}");
        // The GOAWAY may be lost if client data is still in flight.
        ensure!(code.is_none_or(|code| code == ENHANCE_YOUR_CALM), "{name}: {code:?}");
    }
    let growth = target.resident()?.saturating_sub(before);
    ensure!(growth < 128 << 20, "{} MiB retained", mib(growth));
    target.check_probe(probe, "frame floods")?;
    target.finish()
}

/// Headers above 64 KiB are rejected on both protocols.
#[test]
fn rejects_oversized_headers() -> Result<()> {
    let target = Target::single(&[])?;
    let long = "x".repeat(128 << 10);
    let head = format!("GET /health HTTP/1.1\r\nHost: x\r\nX-Long: {long}\r\n\r\n");
    let mut stream = TcpStream::connect(("127.0.0.1", target.port()))?;
    stream.set_read_timeout(Some(CLOSE_TIMEOUT))?;
    // The server may reject the request before it is fully sent.
    drop(stream.write_all(head.as_bytes()));
    let mut response = Vec::new();
    let read = stream.read_to_end(&mut response);
    let text = String::from_utf8_lossy(&response);
    ensure!(response.is_empty() || text.starts_with("HTTP/1.1 431"), "{read:?} {text}");

    let mut block = call(WATCH);
    for _ in 0..1_200 {
        block.extend(header("x-long", &"y".repeat(100)));
    }
    let mut frames = vec![frame(HEADERS, 0, 1, &block[..16_000])];
    frames.extend(block[16_000..].chunks(16_000).map(|part| frame(CONTINUATION, 0, 1, part)));
    let mut stream = TcpStream::connect(("127.0.0.1", target.port()))?;
    stream.set_read_timeout(Some(CLOSE_TIMEOUT))?;
    drop(stream.write_all(&connection(&frames)));
    let rejected = loop {
        match receive(&mut stream) {
            Ok(frame) if frame.kind == GOAWAY || frame.kind == RST_STREAM => break true,
            // A trailers-only response is a rejection, because an accepted watch stays open.
            Ok(frame) if frame.kind == HEADERS => break frame.flags & 1 == 1,
            Ok(_) => {}
            // Any error other than a timeout means that the connection was closed.
            Err(error) => {
                let error = error.downcast_ref::<std::io::Error>().map(std::io::Error::kind);
                break !matches!(error, Some(ErrorKind::WouldBlock | ErrorKind::TimedOut));
            }
        }
    };
    ensure!(rejected, "130 KiB of headers were accepted");
    ensure!(PREFACE.len() == 24, "preface must match the RFC");
    target.finish()
}

/// The watch has no events, so no failed write tells the member that the client is gone.
#[test]
fn json_watch_with_an_unfinished_body_ends_with_its_connection() -> Result<()> {
    let target = Target::single(&[])?;
    let head = "POST /v3/watch HTTP/1.1\r\nhost: a\r\ncontent-length: 9000000\r\n\r\n";
    for rest in [String::new(), "x".repeat(100_000)] {
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, target.port()))?;
        write!(stream, r#"{head}{{"create_request":{{"key":"aw=="}}}}{rest}"#)?;
        let mut response = Vec::new();
        while !response.ends_with(b"}}\n\r\n") {
            let mut byte = [0];
            stream.read_exact(&mut byte)?;
            response.extend(byte);
        }
        drop(stream);
        wait::eventually_blocking("the end of the watch", Duration::from_secs(20), || {
            let metrics = target.http().get("/metrics")?.text();
            ensure!(metrics.contains("\netcd_debugging_mvcc_watch_stream_total 0\n"));
            Ok(())
        })?;
    }
    target.finish()
}

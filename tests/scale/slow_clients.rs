//! Slow HTTP/1.1 clients: headers and bodies that never finish, and responses that are never read.

use std::{
    io::{Read as _, Write as _},
    net::TcpStream,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use tripod_test_support::{
    target::{Target, mib},
    wait,
};

/// Number of clients of each kind.
const CLIENTS: usize = 300;
/// The server's timeout for headers or a body: `Http1Limits::header_timeout`, `http::BODY_TIMEOUT`.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The server's timeout for a client that reads nothing of a pending response:
/// `Limits::write_stall_timeout`, which also applies to HTTP/1.1. A client that reads very
/// slowly gets two minutes (`Limits::read_rate_window`).
const STALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Extra time for the server to detect a timeout.
const GRACE: Duration = Duration::from_secs(15);
/// Memory budget for all clients. Each stalled reader holds a response of about 1 MB.
const HELD_BYTES_MAX: u64 = 224 << 20;

/// Slow headers and bodies time out after 30 s (etcd 3.6.14: no header timeout), and trickling
/// bytes does not extend the deadline. A client that never reads holds one response for one minute,
/// however many requests it pipelines.
#[test]
fn slow_headers_and_bodies_time_out() -> Result<()> {
    let target = Target::single(&[])?;
    let probe = target.start_probe();
    let before = target.resident()?;
    let body = "POST /v3/kv/put HTTP/1.1\r\nHost: x\r\nContent-Length: 1000\r\n\r\n{\"key\":";
    let range = "{\"key\":\"AA==\",\"range_end\":\"AA==\"}";
    target.fill("large", 200, &[b'v'; 4_096], 0)?;
    let unread = format!(
        "POST /v3/kv/range HTTP/1.1\r\nHost: x\r\nContent-Length: {}\r\n\r\n{range}",
        range.len()
    )
    .repeat(20);
    let mut slow = Vec::new();
    let mut stalled = Vec::new();
    for _ in 0..CLIENTS {
        for prefix in ["GET /health HTTP/1.1\r\nHost: x\r\nX-Slow: ", body] {
            let mut stream = TcpStream::connect(("127.0.0.1", target.port()))?;
            stream.write_all(prefix.as_bytes())?;
            stream.set_nonblocking(true)?;
            slow.push(stream);
        }
    }
    for _ in 0..CLIENTS / 3 {
        let mut stream = TcpStream::connect(("127.0.0.1", target.port()))?;
        stream.set_nonblocking(true)?;
        // Bytes that do not fit in the socket buffer are dropped.
        drop(stream.write_all(unread.as_bytes()));
        stalled.push(stream);
    }
    let start = Instant::now();
    let mut peak = 0;
    while !slow.is_empty() {
        ensure!(
            start.elapsed() < REQUEST_TIMEOUT + GRACE,
            "{} slow clients are still connected",
            slow.len()
        );
        slow.retain_mut(|stream| {
            // Trickle one more byte.
            drop(stream.write_all(b"x"));
            is_open(stream)
        });
        peak = peak.max(target.resident()?);
        std::thread::sleep(Duration::from_millis(500));
    }
    let growth = peak.saturating_sub(before);
    eprintln!(
        "{} slow clients gone after {:.1?}, {} MiB more at most",
        2 * CLIENTS,
        start.elapsed(),
        mib(growth)
    );
    ensure!(growth < HELD_BYTES_MAX, "{} MiB more", mib(growth));
    target.check_probe(probe, "slow clients")?;
    let files = target.open_files()?;
    let stalled_count = stalled.len();
    wait::eventually_blocking("stalled readers are disconnected", STALL_TIMEOUT + GRACE, || {
        let open = target.open_files()?;
        ensure!(open + stalled_count < files + 20, "{open} files open, {files} before");
        Ok(())
    })?;
    eprintln!("{stalled_count} stalled readers disconnected after {:.1?}", start.elapsed());
    drop(stalled);
    target.finish()
}

fn is_open(stream: &mut TcpStream) -> bool {
    let mut sink = [0; 1024];
    loop {
        match stream.read(&mut sink) {
            Ok(0) => return false,
            Ok(_) => {}
            Err(error) => return error.kind() == std::io::ErrorKind::WouldBlock,
        }
    }
}

//! Measures server CPU time per no-op unary gRPC request with many concurrent streams.
//!
//! CPU time is read from `schedstat` for the front-end threads only, which excludes the load
//! generator. The generator is a minimal single-threaded raw client with 256 streams over 26
//! connections. Each stream sends its next request when the previous response is complete.
//!
//! `cargo bench --bench frontend -- [ready|batched] [seconds] [connections] [streams] [deadline]`
//! - `ready`: the service responds on the first poll, like a serializable read;
//! - `batched`: a task completes all pending calls at once, like the consensus thread;
//! - `deadline`: each call has a different `grpc-timeout`, so no two header blocks are equal.
#![expect(clippy::print_stdout, reason = "a benchmark prints its result")]

use std::{
    cell::RefCell,
    env, fs, io,
    net::SocketAddr,
    num::NonZeroUsize,
    rc::Rc,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use futures::future::LocalBoxFuture;
use http_body_util::{BodyExt, Empty};
use hyper::{Request, Response};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::{Notify, mpsc, oneshot},
};
use tripod_net::{
    frontend::{Frontend, Handlers, HandlersFactory},
    transport::service::{CallContext, HttpBody, HttpHandler, MethodKind, Services, Status},
};

#[global_allocator]
static ALLOCATOR: tripod_allocator::Allocator = tripod_allocator::Allocator;

/// Approximate size of a put with a 16-byte key and a 256-byte value.
const REQUEST_BYTES: usize = 280;
/// Size of the put response: a header with IDs, revision and term.
const RESPONSE_BYTES: usize = 30;
const PATH: &str = "/etcdserverpb.KV/Put";

type Waiters = Rc<RefCell<Vec<oneshot::Sender<Result<Bytes, Status>>>>>;

struct NoOp {
    response: Bytes,
    /// Pending calls and the notifier of the task that completes them.
    batch: Option<(Waiters, Rc<Notify>)>,
}

impl Services for NoOp {
    fn method(&self, path: &str) -> Option<MethodKind> {
        (path == PATH).then_some(MethodKind::Unary)
    }

    fn unary(
        &self,
        _path: &str,
        _request: Bytes,
        _context: CallContext,
    ) -> LocalBoxFuture<'static, Result<Bytes, Status>> {
        let Some((waiters, wake)) = &self.batch else {
            return Box::pin(std::future::ready(Ok(self.response.clone())));
        };
        let (sender, receiver) = oneshot::channel();
        waiters.borrow_mut().push(sender);
        wake.notify_one();
        Box::pin(async move { receiver.await.expect("the batch task completes every call") })
    }

    fn streaming(
        &self,
        _path: &str,
        _requests: mpsc::Receiver<Bytes>,
        _responses: mpsc::Sender<Bytes>,
        _context: CallContext,
    ) -> LocalBoxFuture<'static, Result<(), Status>> {
        Box::pin(std::future::ready(Ok(())))
    }
}

impl HttpHandler for NoOp {
    fn handle(
        &self,
        _request: Request<HttpBody>,
        _context: CallContext,
    ) -> LocalBoxFuture<'static, Response<HttpBody>> {
        let body = Empty::new().map_err(|never| match never {}).boxed_unsync();
        Box::pin(std::future::ready(Response::new(body)))
    }
}

fn factory(batched: bool) -> HandlersFactory {
    Arc::new(move || {
        let response = Bytes::from(vec![0; RESPONSE_BYTES]);
        let batch = batched.then(|| (Waiters::default(), Rc::new(Notify::new())));
        if let Some((waiters, wake)) = batch.clone() {
            let response = response.clone();
            tokio::task::spawn_local(async move {
                loop {
                    wake.notified().await;
                    // Yield so that all ready requests join the batch.
                    tokio::task::yield_now().await;
                    for sender in waiters.take() {
                        let _ = sender.send(Ok(response.clone()));
                    }
                }
            });
        }
        let services = Rc::new(NoOp { response, batch });
        let http = Rc::new(NoOp { response: Bytes::new(), batch: None });
        Handlers { services, http, connections: Arc::default() }
    })
}

/// CPU time of this process's front-end threads.
fn server_cpu() -> io::Result<Duration> {
    let mut nanoseconds = 0;
    for task in fs::read_dir("/proc/self/task")? {
        let path = task?.path();
        if fs::read_to_string(path.join("comm"))?.starts_with("tripod-front") {
            let schedstat = fs::read_to_string(path.join("schedstat"))?;
            let first = schedstat.split(' ').next().and_then(|number| number.parse::<u64>().ok());
            nanoseconds += first.unwrap_or_default();
        }
    }
    Ok(Duration::from_nanos(nanoseconds))
}

fn put_frame(out: &mut Vec<u8>, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
    let length = u32::try_from(payload.len()).expect("frames are short");
    out.extend_from_slice(&length.to_be_bytes()[1..]);
    out.extend_from_slice(&[kind, flags]);
    out.extend_from_slice(&stream.to_be_bytes());
    out.extend_from_slice(payload);
}

/// Returns a call's header blocks as typical clients send them: literal first, then indexed.
fn header_blocks() -> [Vec<u8>; 2] {
    let mut first = vec![0x83, 0x86];
    let fields = [(4, PATH), (1, "127.0.0.1:2379"), (58, "bench/1"), (31, "application/grpc")];
    for (name, value) in fields {
        first.push(0x40 | name);
        first.push(u8::try_from(value.len()).expect("short"));
        first.extend_from_slice(value.as_bytes());
    }
    first.extend_from_slice(b"\x40\x02te\x08trailers");
    [first, [0x83, 0x86, 66, 65, 64, 63, 62].iter().map(|i| i | 0x80).collect()]
}

fn put_request(out: &mut Vec<u8>, stream: u32, block: &[u8]) {
    put_frame(out, 1, 4, stream, block);
    let mut message = vec![0; 5 + REQUEST_BYTES];
    message[3..5].copy_from_slice(&u16::try_from(REQUEST_BYTES).expect("short").to_be_bytes());
    put_frame(out, 0, 1, stream, &message);
}

/// Keeps `streams` calls in flight on one connection until `until`. Returns the response count.
async fn drive(
    address: SocketAddr,
    streams: usize,
    until: Instant,
    deadline: bool,
) -> io::Result<u64> {
    let mut socket = TcpStream::connect(address).await?;
    socket.set_nodelay(true)?;
    let mut out = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    put_frame(&mut out, 4, 0, 0, &[]);
    // A window too large for any run to exhaust.
    put_frame(&mut out, 8, 0, 0, &0x7fff_0000_u32.to_be_bytes()[..]);
    let [first, repeated] = header_blocks();
    let repeated = |stream: u32| {
        let mut block = repeated.clone();
        if deadline {
            block.extend_from_slice(b"\0\x0cgrpc-timeout\x08");
            block.extend_from_slice(format!("{:07}u", 4_000_000 + stream % 1_000_000).as_bytes());
        }
        block
    };
    let mut next = 1;
    for n in 0..streams {
        put_request(&mut out, next, &if n == 0 { first.clone() } else { repeated(next) });
        next += 2;
    }
    socket.write_all(&out).await?;
    let mut responses = 0;
    let mut buffer = vec![0; 64 << 10];
    let mut filled = 0;
    while Instant::now() < until {
        let read = socket.read(&mut buffer[filled..]).await?;
        if read == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        filled += read;
        out.clear();
        let mut offset = 0;
        while let Some(head) = buffer[..filled].get(offset..offset + 9) {
            let length = usize::from(head[1]) << 8 | usize::from(head[2]);
            if offset + 9 + length > filled {
                break;
            }
            if head[3] == 3 || head[3] == 7 {
                return Err(io::Error::other("server rejected a request"));
            }
            if head[3] == 1 && head[4] & 1 != 0 {
                responses += 1;
                put_request(&mut out, next, &repeated(next));
                next += 2;
            }
            offset += 9 + length;
        }
        buffer.copy_within(offset..filled, 0);
        filled -= offset;
        socket.write_all(&out).await?;
    }
    Ok(responses)
}

fn main() -> anyhow::Result<()> {
    let mut arguments: Vec<String> = env::args().skip(1).collect();
    arguments.retain(|argument| !argument.starts_with("--"));
    let number = |index: usize, default: usize| {
        arguments.get(index).and_then(|text| text.parse().ok()).unwrap_or(default)
    };
    let mode = arguments.first().map_or("ready", String::as_str).to_owned();
    let seconds = number(1, 5);
    let deadline = arguments.get(4).is_some();
    let (connections, streams) = (number(2, 26), number(3, 256));
    let frontend = Frontend {
        listen: vec![std::net::SocketAddr::from(([127, 0, 0, 1], 0)).into()],
        workers: NonZeroUsize::new(1),
        ..Frontend::default()
    };
    let handle = frontend.bind()?.run(factory(mode == "batched"))?;
    let address = handle.addresses()[0];
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let local = tokio::task::LocalSet::new();
    let before = server_cpu()?;
    let started = Instant::now();
    let until = started + Duration::from_secs(seconds as u64);
    let responses: u64 = local.block_on(&runtime, async {
        let tasks: Vec<_> = (0..connections)
            .map(|n| {
                let share = streams / connections + usize::from(n < streams % connections);
                tokio::task::spawn_local(drive(address, share, until, deadline))
            })
            .collect();
        let mut responses = 0;
        for task in tasks {
            responses += task.await??;
        }
        anyhow::Ok(responses)
    })?;
    let elapsed = started.elapsed();
    let cpu = server_cpu()? - before;
    println!(
        "{mode}: {streams} streams over {connections} connections, {responses} responses \
         in {elapsed:.1?}, {:.0}/s, server CPU {:.2} us per request",
        responses as f64 / elapsed.as_secs_f64(),
        cpu.as_secs_f64() * 1e6 / responses as f64,
    );
    handle.join()?;
    Ok(())
}

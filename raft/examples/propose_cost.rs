//! Measures the cost of a replicated put, with all members in this process and real fsyncs.
//!
//! Usage: `cargo run --release -p tripod-raft --example propose_cost -- [members] [clients]
//! [seconds] [consensus]`
//!
//! With `consensus`, the clients run on the consensus thread. Clients put 256-byte values over
//! 100,000 keys and wait for each response. CPU time covers the whole process, including clients.

#![allow(clippy::unwrap_used, clippy::print_stdout)]

use std::{
    cell::Cell,
    collections::BTreeMap,
    net::TcpListener,
    rc::Rc,
    sync::{Arc, Mutex},
    time::Duration,
};

use bytes::Bytes;
use tokio::time::Instant;
use tripod_raft::{
    Bootstrap, Config, Peer, RaftNode, Submitter,
    testing::{TcpTransport, serve_tcp},
};
use tripod_storage::{
    command::{Command, Put},
    engine::DiskEngine,
};

const KEYS: u64 = 100_000;
const VALUE_BYTES: usize = 256;

fn argument(index: usize, default: u64) -> u64 {
    std::env::args().nth(index).and_then(|text| text.parse().ok()).unwrap_or(default)
}

fn main() {
    let (members, clients, seconds) = (argument(1, 1), argument(2, 256), argument(3, 5));
    let on_consensus = std::env::args().nth(4).is_some_and(|arg| arg == "consensus");
    let dir = std::env::temp_dir().join(format!("propose-cost-{}", std::process::id()));
    let listeners: Vec<_> =
        (0..members).map(|_| TcpListener::bind("127.0.0.1:0").unwrap()).collect();
    let peers: BTreeMap<u64, Peer> = (1..=members)
        .zip(&listeners)
        .map(|(id, listener)| {
            (id, Peer::from_url(format!("tcp://{}", listener.local_addr().unwrap())))
        })
        .collect();
    let mut nodes = Vec::new();
    for (id, listener) in (1..=members).zip(listeners) {
        let dir = dir.join(id.to_string());
        let engine = DiskEngine::open(&dir.join("db")).unwrap();
        let mut config = Config::new(id, 1, dir);
        config.state.quota_bytes = 0;
        let node = RaftNode::start(
            config,
            Bootstrap::New { members: peers.clone() },
            Arc::new(engine),
            Arc::new(TcpTransport),
            Arc::new(|reason| panic!("{reason}")),
        )
        .unwrap();
        serve_tcp(&node, listener).unwrap();
        nodes.push(node);
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let leader = runtime.block_on(nodes[0].wait_leader(Duration::from_secs(10))).unwrap();
    let leader = nodes[usize::try_from(leader).unwrap() - 1].clone();
    let latencies = Arc::new(Mutex::new(Vec::new()));
    for round in 0..2 {
        latencies.lock().unwrap().clear();
        let (before, started) = (cpu_seconds(), Instant::now());
        let duration = Duration::from_secs(if round == 0 { 1 } else { seconds });
        load(&runtime, &leader, clients, duration, on_consensus, latencies.clone());
        if round == 0 {
            continue;
        }
        let (wall, cpu) = (started.elapsed().as_secs_f64(), cpu_seconds() - before);
        let mut samples = latencies.lock().unwrap();
        samples.sort_unstable();
        #[expect(clippy::cast_precision_loss, reason = "counts are far below 2^52")]
        let count = samples.len() as f64;
        let percentile = |permille: usize| samples[(samples.len() - 1) * permille / 1000];
        println!(
            "{members} members, {clients} clients{}: {:.0} puts/s, \
             {:.1} us CPU per put, p50 {} us, p99 {} us, {:.1} puts per batch",
            if on_consensus { ", on consensus thread" } else { "" },
            count / wall,
            cpu * 1e6 / count,
            percentile(500),
            percentile(990),
            {
                let metrics = leader.metrics();
                #[expect(clippy::cast_precision_loss, reason = "counts are far below 2^52")]
                let per_batch = metrics.proposals as f64 / metrics.batches as f64;
                per_batch
            },
        );
    }
    for node in &nodes {
        runtime.block_on(node.shutdown());
    }
    std::fs::remove_dir_all(&dir).unwrap();
}

/// Runs the clients for `duration` and collects their latencies in microseconds.
fn load(
    runtime: &tokio::runtime::Runtime,
    node: &RaftNode,
    clients: u64,
    duration: Duration,
    on_consensus: bool,
    latencies: Arc<Mutex<Vec<u64>>>,
) {
    let submitter = node.submitter();
    let work = run_clients(submitter, clients, duration, latencies);
    if on_consensus {
        let (done, wait) = tokio::sync::oneshot::channel();
        node.spawn_on_consensus(move || {
            Box::pin(async move {
                work().await;
                let _ = done.send(());
            })
        })
        .unwrap();
        runtime.block_on(wait).unwrap();
    } else {
        let tasks = tokio::task::LocalSet::new();
        runtime.block_on(tasks.run_until(work()));
    }
}

fn run_clients(
    submitter: Submitter,
    clients: u64,
    duration: Duration,
    latencies: Arc<Mutex<Vec<u64>>>,
) -> impl FnOnce() -> futures_util::future::LocalBoxFuture<'static, ()> + Send {
    move || {
        Box::pin(async move {
            let driver = tokio::task::spawn_local(submitter.drive());
            let deadline = Instant::now() + duration;
            let seed = Rc::new(Cell::new(1_u64));
            let mut tasks = Vec::new();
            for _ in 0..clients {
                let (submitter, seed) = (submitter.clone(), seed.clone());
                tasks.push(tokio::task::spawn_local(async move {
                    let mut samples = Vec::new();
                    while Instant::now() < deadline {
                        let mut x = seed.get();
                        x ^= x << 13;
                        x ^= x >> 7;
                        x ^= x << 17;
                        seed.set(x);
                        let put = Put {
                            key: Bytes::from(format!("key-{:08}", x % KEYS)),
                            value: Bytes::from(vec![b'v'; VALUE_BYTES]),
                            ..Put::default()
                        };
                        let started = Instant::now();
                        submitter.propose(Command::Put(put)).await.unwrap();
                        samples.push(u64::try_from(started.elapsed().as_micros()).unwrap());
                    }
                    samples
                }));
            }
            for task in tasks {
                let samples = task.await.unwrap();
                latencies.lock().unwrap().extend(samples);
            }
            driver.abort();
        })
    }
}

/// Returns the user and system CPU time of this process.
fn cpu_seconds() -> f64 {
    // Fields 14 and 15 of /proc/self/stat, in ticks of a hundredth of a second.
    let stat = std::fs::read_to_string("/proc/self/stat").unwrap();
    let after = stat.rsplit(')').next().unwrap();
    let ticks: u64 =
        after.split_whitespace().skip(11).take(2).map(|text| text.parse::<u64>().unwrap()).sum();
    #[expect(clippy::cast_precision_loss, reason = "ticks are far below 2^52")]
    let seconds = ticks as f64 / 100.0;
    seconds
}

//! Large responses to many concurrent clients.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use bytes::{BufMut as _, Bytes, BytesMut};
use futures::StreamExt as _;
use http_body_util::{BodyExt as _, StreamBody, combinators::UnsyncBoxBody};
use hyper::{
    Request,
    body::{Frame, Incoming},
    client::conn::{http2, http2::SendRequest},
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use prost::Message;
use tokio::net::TcpStream;
use tonic::Code;
use tripod_net::tls::{Connector, Settings, Trust};
use tripod_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest,
    WatchRequest, request_op::Request as Operation, response_op::Response as OpResponse,
    watch_request::RequestUnion,
};
use tripod_test_support::{
    client::Client,
    cluster::Options,
    latency,
    target::{PeakMemory, Target, mib, put_op, size},
    tls::Certificates,
};

/// Number of keys in the range, as (CI, full).
const KEYS: (usize, usize) = (50_000, 1_000_000);
/// Number of concurrent readers, as (CI, full).
const CLIENTS: (usize, usize) = (20, 100);
const VALUE_BYTES: usize = 400;
/// Twice the server's budget for large responses, because a response briefly exists both decoded
/// and encoded.
const RESPONSE_BYTES_MAX: u64 = 2 * (256 << 20);
/// Allowance for other growth: buffers, the log and the probe client's writes.
const SLACK_BYTES: u64 = 192 << 20;
/// Memory per pair, stored and in a response, for a range that exceeds the budget.
const PAIR_BYTES: u64 = 2 * (VALUE_BYTES as u64 + 200);
/// Timeout for all responses in a debug build, as (CI, full).
const RESPONSE_TIMEOUT_S: (usize, usize) = (60, 1_800);

/// Each response must reflect a single revision. To check this, a transaction keeps writing the
/// same number to the first and the last key.
#[test]
fn concurrent_full_ranges_are_consistent_and_bounded() -> Result<()> {
    let target = Target::single(&[])?;
    let (keys, clients) = (size(KEYS.0, KEYS.1), size(CLIENTS.0, CLIENTS.1));
    let boundary_txn = |number: usize| TxnRequest {
        success: vec![
            put_op("all/", number.to_string(), 0),
            put_op("all/~", number.to_string(), 0),
        ],
        ..Default::default()
    };
    target.run(async {
        target.client().kv().txn(boundary_txn(0)).await?;
        Ok(())
    })?;
    target.fill("all", keys, &[b'v'; VALUE_BYTES], 0)?;
    let before = target.resident()?;
    let probe = target.start_probe();
    let peak = PeakMemory::watch(target.cluster.members[0].pid()?);
    let start = Instant::now();
    let timeout = Duration::from_secs(size(RESPONSE_TIMEOUT_S.0, RESPONSE_TIMEOUT_S.1) as u64);
    target.run(async {
        let writer = target.client();
        let write_task = tokio::spawn(async move {
            for number in 1.. {
                if writer.kv().txn(boundary_txn(number)).await.is_err() {
                    break;
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        });
        let url = target.cluster.members[0].client_url();
        let reads: Vec<_> = (0..clients)
            .map(|_| tokio::spawn(read_all(Client::with_timeout(&url, timeout), keys + 2)))
            .collect();
        for read in reads {
            read.await??;
        }
        write_task.abort();
        Ok(())
    })?;
    let growth = peak.bytes().saturating_sub(before);
    eprintln!(
        "{clients} ranges over {keys} keys in {:.1?}: {} MiB idle, {} MiB peak growth",
        start.elapsed(),
        mib(before),
        mib(growth)
    );
    let bound = RESPONSE_BYTES_MAX.max(PAIR_BYTES * keys as u64) + SLACK_BYTES;
    ensure!(growth < bound, "{} MiB more, bound {}", mib(growth), mib(bound));
    target.check_probe(probe, "full ranges")?;
    target.finish()
}

async fn read_all(client: Client, keys: usize) -> Result<()> {
    let request =
        RangeRequest { key: "all/".into(), range_end: "all0".into(), ..Default::default() };
    let response = client.kv().range(request).await?.into_inner();
    ensure!(
        response.kvs.len() == keys && response.count == keys as i64,
        "{} pairs",
        response.kvs.len()
    );
    let (first, last) =
        (response.kvs.first().context("first")?, response.kvs.last().context("last")?);
    ensure!(first.value == last.value, "two revisions: {:?}, {:?}", first.value, last.value);
    ensure!(response.kvs.is_sorted_by(|a, b| a.key < b.key), "not in order");
    let header = response.header.context("header")?;
    ensure!(
        response.kvs.iter().all(|kv| kv.mod_revision <= header.revision),
        "a key is newer than the header revision"
    );
    Ok(())
}

/// Count and size of the values that transactions read repeatedly: 4 MiB in total.
const LARGE_VALUES: usize = 64;
const LARGE_BYTES: usize = 64 << 10;
/// Number of values that fit in one request.
const VALUES_PER_REQUEST: usize = 16;
/// Full reads per transaction: 128 MiB.
const READS: usize = 32;
/// Number of concurrent clients: 1.5 GiB of responses, each briefly held twice.
const TXN_CLIENTS: usize = 12;
/// The maximum number of operations per transaction: 512 MiB.
const READS_TOO_MANY: usize = 128;

/// A small request can read the same large range many times. Transaction responses count against
/// the response budget, and an oversized transaction is rejected before it changes anything (etcd
/// 3.6.14: the transaction cost ignored nested operations).
#[test]
fn txn_response_size_is_bounded() -> Result<()> {
    let target = Target::single(&[])?;
    for group in 0..LARGE_VALUES / VALUES_PER_REQUEST {
        target.fill(&format!("large/{group}"), VALUES_PER_REQUEST, &[b'v'; LARGE_BYTES], 0)?;
    }
    let reads = |count: usize, extra_ops: Vec<RequestOp>| {
        let range =
            RangeRequest { key: "large/".into(), range_end: "large0".into(), ..Default::default() };
        let read = RequestOp { request: Some(Operation::RequestRange(range)) };
        let success = extra_ops.into_iter().chain(vec![read; count]).collect();
        TxnRequest { success, ..Default::default() }
    };
    let nest = |txn| RequestOp { request: Some(Operation::RequestTxn(txn)) };
    let half = READS_TOO_MANY / 2 - 1;
    let revision = target.revision()?;
    for (name, txn) in [
        ("reads only", reads(READS_TOO_MANY, vec![])),
        ("with a put", reads(READS_TOO_MANY - 1, vec![put_op("new", "1", 0)])),
        ("nested", reads(half, vec![nest(reads(half, vec![])), put_op("new", "1", 0)])),
    ] {
        let response = target.run(async { Ok(target.client().kv().txn(txn).await) })?;
        let status = response.err().with_context(|| format!("{name}: accepted"))?;
        ensure!(status.code() == Code::ResourceExhausted, "{name}: {status}");
        ensure!(status.message().contains("paginate reads"), "{name}: {status}");
    }
    ensure!(target.revision()? == revision, "a rejected transaction changed the store");
    let before = target.resident()?;
    let probe = target.start_probe();
    let peak = PeakMemory::watch(target.cluster.members[0].pid()?);
    let start = Instant::now();
    let timeout = Duration::from_secs(RESPONSE_TIMEOUT_S.0 as u64);
    target.run(async {
        let url = target.cluster.members[0].client_url();
        let calls: Vec<_> = (0..TXN_CLIENTS)
            .map(|number| {
                let extra_ops = if number % 2 == 0 { vec![] } else { vec![put_op("new", "1", 0)] };
                let (txn, client) = (reads(READS, extra_ops), Client::with_timeout(&url, timeout));
                tokio::spawn(async move { client.kv().txn(txn).await })
            })
            .collect();
        for call in calls {
            let response = call.await??.into_inner();
            let pairs = response.responses.iter().map(|op| match &op.response {
                Some(OpResponse::ResponseRange(range)) => range.kvs.len(),
                _ => 0,
            });
            ensure!(pairs.sum::<usize>() == READS * LARGE_VALUES, "pairs are missing");
        }
        Ok(())
    })?;
    let growth = peak.bytes().saturating_sub(before);
    eprintln!(
        "{TXN_CLIENTS} transactions of {READS} ranges in {:.1?}: {} MiB more at most",
        start.elapsed(),
        mib(growth)
    );
    ensure!(growth < RESPONSE_BYTES_MAX + SLACK_BYTES, "{} MiB more", mib(growth));
    target.check_probe(probe, "transactions of many ranges")?;
    target.finish()
}

/// Number of 16 MiB groups deleted concurrently: slightly more than 256 MiB in total.
const DELETED_GROUPS: usize = 17;
const DELETED_VALUES: usize = 256;

/// Previous values count against the response budget, and a delete whose response would be too
/// large deletes nothing. etcd relies on the client's limit only.
#[test]
fn delete_prev_kv_response_size_is_bounded() -> Result<()> {
    let target = Target::single(&[])?;
    for group in 0..DELETED_GROUPS {
        for part in 0..DELETED_VALUES / VALUES_PER_REQUEST {
            target.fill(
                &format!("old/{group:02}/{part:02}"),
                VALUES_PER_REQUEST,
                &[b'v'; LARGE_BYTES],
                0,
            )?;
        }
    }
    let delete = |prefix: String| DeleteRangeRequest {
        range_end: format!("{prefix}~").into(),
        key: prefix.into(),
        prev_kv: true,
    };
    let (revision, before) = (target.revision()?, target.resident()?);
    let probe = target.start_probe();
    let peak = PeakMemory::watch(target.cluster.members[0].pid()?);
    let url = target.cluster.members[0].client_url();
    let timeout = Duration::from_secs(RESPONSE_TIMEOUT_S.0 as u64);
    target.run(async {
        let client = Client::with_timeout(&url, timeout);
        let response = client.kv().delete_range(delete("old/".to_owned())).await;
        let status = response.err().context("oversized delete was accepted")?;
        ensure!(status.code() == Code::ResourceExhausted, "{status}");
        ensure!(status.message().contains("in batches"), "{status}");
        Ok(())
    })?;
    let remaining = target.count("old")?;
    ensure!(remaining == (DELETED_GROUPS * DELETED_VALUES) as i64, "{remaining} keys left");
    let start = Instant::now();
    target.run(async {
        let calls: Vec<_> = (0..DELETED_GROUPS)
            .map(|group| {
                let client = Client::with_timeout(&url, timeout);
                let request = delete(format!("old/{group:02}/"));
                tokio::spawn(async move { client.kv().delete_range(request).await })
            })
            .collect();
        for call in calls {
            let response = call.await??.into_inner();
            let complete =
                response.prev_kvs.iter().filter(|kv| kv.value.len() == LARGE_BYTES).count();
            ensure!(
                (response.deleted, complete) == (DELETED_VALUES as i64, DELETED_VALUES),
                "{complete}"
            );
        }
        Ok(())
    })?;
    let growth = peak.bytes().saturating_sub(before);
    eprintln!(
        "{DELETED_GROUPS} deletes of 16 MiB with previous values in {:.1?}: {} MiB more",
        start.elapsed(),
        mib(growth)
    );
    ensure!(growth < RESPONSE_BYTES_MAX + SLACK_BYTES, "{} MiB more", mib(growth));
    ensure!(target.count("old")? == 0 && target.revision()? > revision, "keys are left");
    target.check_probe(probe, "deletes with previous values")?;
    target.finish()
}

/// Number of readers that loop over a large range on one connection, and the size of that range.
const READERS: usize = 10;
const RANGE_BYTES: usize = 5 << 20;
/// Number of puts sent concurrently with the readers.
const PUTS: usize = 40;
/// Timeout for all of those puts and their events.
const PUTS_TIMEOUT: Duration = Duration::from_secs(120);

type Sender = SendRequest<UnsyncBoxBody<Bytes, std::convert::Infallible>>;

/// Starts a gRPC call. With `keep_open`, the request stream stays open after the first message.
async fn call(
    sender: &Sender,
    path: &str,
    message: &impl Message,
    keep_open: bool,
) -> Result<Incoming> {
    let mut framed = BytesMut::new();
    framed.put_u8(0);
    framed.put_u32(u32::try_from(message.encoded_len())?);
    message.encode(&mut framed)?;
    let first = futures::stream::iter([Ok(Frame::data(framed.freeze()))]);
    let body = if keep_open {
        StreamBody::new(first.chain(futures::stream::pending())).boxed_unsync()
    } else {
        StreamBody::new(first).boxed_unsync()
    };
    let request = Request::post(format!("https://127.0.0.1/etcdserverpb.{path}"))
        .header("content-type", "application/grpc")
        .header("te", "trailers");
    Ok(sender.clone().send_request(request.body(body)?).await?.into_body())
}

/// Returns the sorted latencies of puts and of their watch events.
async fn measure_with_readers(
    options: Options,
    certificates: &Certificates,
) -> Result<[Vec<Duration>; 2]> {
    let options = Options { tls: Some(certificates.connector(Some("root"))?), ..options };
    let cluster = tripod_test_support::cluster::Cluster::start(Options {
        flags: certificates.flags(),
        ..options
    })
    .await?;
    let settings = Settings {
        cert_file: certificates.path("root"),
        key_file: certificates.path("root-key"),
        protocols: &[b"h2"],
        ..Settings::default()
    };
    let connector = Connector::new(settings, Trust::File(certificates.path("ca")))?;
    let socket = TcpStream::connect(("127.0.0.1", cluster.members[0].client_port())).await?;
    // Disable Nagle's algorithm as gRPC clients do, or small requests are delayed by 40 ms.
    socket.set_nodelay(true)?;
    let stream = connector.connect(socket, "127.0.0.1").await?;
    let (sender, connection) = http2::Builder::new(TokioExecutor::new())
        .adaptive_window(true)
        .handshake(TokioIo::new(stream))
        .await?;
    tokio::spawn(connection);
    let put =
        |key: String, value: Bytes| PutRequest { key: key.into(), value, ..Default::default() };
    for number in 0..RANGE_BYTES >> 20 {
        let value = vec![b'v'; 1 << 20].into();
        call(&sender, "KV/Put", &put(format!("long/{number}"), value), false)
            .await?
            .collect()
            .await?;
    }
    let mut readers = tokio::task::JoinSet::<Result<()>>::new();
    for _ in 0..READERS {
        let sender = sender.clone();
        readers.spawn(async move {
            let all = RangeRequest {
                key: "long/".into(),
                range_end: "long0".into(),
                ..Default::default()
            };
            loop {
                let length =
                    call(&sender, "KV/Range", &all, false).await?.collect().await?.to_bytes().len();
                ensure!(length > RANGE_BYTES, "{length} bytes");
            }
        });
    }
    let create = WatchCreateRequest { key: "small".into(), ..Default::default() };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut events = call(&sender, "Watch/Watch", &create, true).await?;
    events.frame().await.context("the watch ended")??;
    let [mut put_latencies, mut event_latencies] = [Vec::new(), Vec::new()];
    for _ in 0..PUTS {
        let started = Instant::now();
        let response = call(&sender, "KV/Put", &put("small".into(), "x".into()), false).await?;
        response.collect().await?;
        put_latencies.push(started.elapsed());
        events.frame().await.context("the watch ended")??;
        event_latencies.push(started.elapsed());
    }
    ensure!(readers.try_join_next().is_none(), "a reader exited");
    readers.abort_all();
    put_latencies.sort_unstable();
    event_latencies.sort_unstable();
    cluster.close()?;
    Ok([put_latencies, event_latencies])
}

/// Large responses must not block small ones on the same connection. In this test, etcd 3.5.1
/// acknowledged a put after 16 ms but delayed its event by six seconds.
#[test]
fn large_responses_do_not_block_puts_on_same_connection() -> Result<()> {
    let certificates = Certificates::generate()?;
    let runtime = tokio::runtime::Runtime::new()?;
    let measure = measure_with_readers(Options::candidate(1)?, &certificates);
    let latencies = runtime
        .block_on(async { tokio::time::timeout(PUTS_TIMEOUT, measure).await })
        .context("the readers starved the puts")??;
    let [put, event] = latencies.map(|latencies| (latencies[PUTS / 2], latencies[PUTS - 1]));
    eprintln!(
        "with {READERS} large readers: put latency {put:.1?}, event latency \
         {event:.1?} (median, worst)"
    );
    latency::report("put median", put.0);
    latency::report("event median", event.0);
    Ok(())
}

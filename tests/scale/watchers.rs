//! Watcher limits: large numbers of watchers, slow watchers and churn.
//!
//! Each stream has a bounded mailbox. When it is full, the watcher is detached from live events and
//! buffers nothing more. Once the client reads again, the watcher catches up from history without
//! gaps or duplicates. If that history has been compacted, the watcher is canceled with the compact
//! revision.

use std::{
    io::{Read as _, Write as _},
    net::TcpStream,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use futures::StreamExt as _;
use prost::Message as _;
use socket2::{Domain, Socket, Type};
use tokio::sync::oneshot;
use tonic::Streaming;
use tripod_proto::{
    etcdserverpb as pb,
    etcdserverpb::{WatchRequest, WatchResponse, watch_request::RequestUnion},
};
use tripod_test_support::{
    client::{Client, open_ended},
    frames::{DATA, END_HEADERS, HEADERS, WATCH, call, connection, frame, message},
    latency,
    target::{PeakMemory, Target, mib, size},
    wait,
};

/// Number of connections that never read, as (CI, full).
const STALLED_CONNECTIONS: (usize, usize) = (40, 100);
/// Streams per connection.
const STREAMS: u32 = 25;
/// Watchers per stream, for a total of 9,000 in CI and 10,000 at full size.
const WATCHERS: (usize, usize) = (9, 4);
/// Number of watchers that keep reading.
const READERS: usize = 40;
/// Number of events, as (CI, full).
const EVENTS: (usize, usize) = (400, 5_000);
const VALUE_BYTES: usize = 8 << 10;
/// The member's memory budget, dominated by 64 KiB queued and 64 KiB in flight per stalled stream.
const RESIDENT_BYTES_MAX: u64 = 768 << 20;
/// Receive buffer of a client that never reads, in bytes.
const RECEIVE_BYTES: usize = 8 << 10;
/// Timeout for any single wait.
const TIMEOUT: Duration = Duration::from_secs(60);

fn create_request(key: &str, start_revision: i64) -> WatchRequest {
    let create =
        pb::WatchCreateRequest { key: key.to_owned().into(), start_revision, ..Default::default() };
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

/// Opens a connection that creates watchers, reads the confirmations and then stops reading.
fn open_stalled_connection(port: u16, watchers: usize) -> Result<TcpStream> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.set_recv_buffer_size(RECEIVE_BYTES)?;
    socket.connect(&std::net::SocketAddr::from(([127, 0, 0, 1], port)).into())?;
    let mut stream = TcpStream::from(socket);
    stream.set_read_timeout(Some(TIMEOUT))?;
    let request = create_request("hot", 0).encode_to_vec();
    let request = message(0, u32::try_from(request.len())?, &request);
    let frames: Vec<_> = (0..STREAMS)
        .flat_map(|index| {
            let stream_id = 2 * index + 1;
            let open = frame(HEADERS, END_HEADERS, stream_id, &call(WATCH));
            [open, frame(DATA, 0, stream_id, &request.repeat(watchers))]
        })
        .collect();
    stream.write_all(&connection(&frames))?;
    let mut created = 0;
    while created < STREAMS as usize * watchers {
        created += messages_in_next_frame(&mut stream)?;
    }
    Ok(stream)
}

/// Reads one frame and counts its gRPC messages, which are too small to be split here.
fn messages_in_next_frame(stream: &mut TcpStream) -> Result<usize> {
    let mut head = [0; 9];
    stream.read_exact(&mut head)?;
    let length = u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize;
    let mut payload = vec![0; length];
    stream.read_exact(&mut payload)?;
    let mut count = 0;
    let mut offset = 0;
    while head[3] == DATA && offset + 5 <= length {
        let size = u32::from_be_bytes(payload[offset + 1..offset + 5].try_into()?);
        offset += 5 + size as usize;
        count += 1;
    }
    Ok(count)
}

/// Opens a watch and waits until it is created.
async fn open(client: &Client, request: WatchRequest) -> Result<Streaming<WatchResponse>> {
    let mut stream = client.watch_service().watch(open_ended(vec![request])).await?.into_inner();
    let created = stream.message().await?.context("created")?;
    ensure!(created.created && !created.canceled, "{created:?}");
    Ok(stream)
}

/// Reads `count` events and checks that they are numbered consecutively from `first`.
async fn expect_events(
    stream: &mut Streaming<WatchResponse>,
    first: usize,
    count: usize,
) -> Result<()> {
    let mut next = first;
    while next < first + count {
        let message = tokio::time::timeout(TIMEOUT, stream.message())
            .await
            .with_context(|| format!("no event {next}"))??
            .context("the watch ended")?;
        ensure!(!message.canceled, "canceled before {next}: {message:?}");
        for event in message.events {
            ensure!(
                event_number(&event)? == next,
                "got event {}, expected {next}",
                event_number(&event)?
            );
            next += 1;
        }
    }
    Ok(())
}

fn event_number(event: &tripod_proto::mvccpb::Event) -> Result<usize> {
    let value = &event.kv.as_ref().context("event has no key")?.value;
    Ok(std::str::from_utf8(value.get(..9).context("value")?)?.parse()?)
}

/// A value that starts with a number.
fn value(number: usize) -> Vec<u8> {
    let mut value = format!("{number:09}").into_bytes();
    value.resize(VALUE_BYTES, b'v');
    value
}

/// About 9,000 watchers never read. The writer and the probe must make progress, active watchers
/// must get all events in order, and memory must stay bounded.
#[test]
fn stalled_watchers_use_bounded_memory() -> Result<()> {
    let target = Target::single(&[])?;
    let connections = size(STALLED_CONNECTIONS.0, STALLED_CONNECTIONS.1);
    let watchers = size(WATCHERS.0, WATCHERS.1);
    let started = Instant::now();
    let stalled: Vec<_> = (0..connections)
        .map(|_| open_stalled_connection(target.port(), watchers))
        .collect::<Result<_>>()?;
    let total = connections * STREAMS as usize * watchers;
    eprintln!("{total} watchers created in {:.1?}", started.elapsed());
    let before = target.resident()?;
    let peak = PeakMemory::watch(target.cluster.members[0].pid()?);
    let probe = target.start_probe();
    let events = size(EVENTS.0, EVENTS.1);
    target.run(async {
        let mut readers = Vec::new();
        for _ in 0..READERS {
            let mut stream = open(&target.client(), create_request("hot", 0)).await?;
            readers.push(tokio::spawn(async move { expect_events(&mut stream, 0, events).await }));
        }
        let client = target.client();
        let mut slowest = Duration::ZERO;
        for number in 0..events {
            let start = Instant::now();
            client.put("hot", value(number)).await?;
            slowest = slowest.max(start.elapsed());
        }
        for reader in readers {
            reader.await??;
        }
        eprintln!("{events} writes to {total} watchers, the slowest took {slowest:.1?}");
        latency::report("put max", slowest);
        Ok(())
    })?;
    target.check_probe(probe, "watchers that never read")?;
    let peak_bytes = peak.bytes();
    eprintln!("{} MiB before, {} MiB at most", mib(before), mib(peak_bytes));
    ensure!(peak_bytes < RESIDENT_BYTES_MAX, "{} MiB", mib(peak_bytes));
    drop(stalled);
    target.finish()
}

/// Each stream needs its own copy of an event. Those of readers take turns, and those that are never
/// read lose their connections.
#[test]
fn copies_of_large_events_stay_within_the_memory_limit() -> Result<()> {
    const LIMIT_BYTES: u64 = 384 << 20;
    let target = Target::single(&[&format!("--memory-limit-bytes={LIMIT_BYTES}")])?;
    let stalled: Vec<_> =
        (0..8).map(|_| open_stalled_connection(target.port(), 1)).collect::<Result<_>>()?;
    let peak = PeakMemory::watch(target.cluster.members[0].pid()?);
    target.run(async {
        let (client, mut readers) = (target.client(), Vec::new());
        for _ in 0..READERS {
            let mut stream = open(&client, create_request("hot", 0)).await?;
            readers.push(tokio::spawn(async move { expect_events(&mut stream, 0, 3).await }));
        }
        for number in 0..3 {
            target.client().put("hot", [value(number), vec![0; 1 << 20]].concat()).await?;
        }
        futures::future::try_join_all(readers).await?.into_iter().collect::<Result<()>>()
    })?;
    let peak_bytes = peak.bytes();
    ensure!(peak_bytes < LIMIT_BYTES, "{} MiB", mib(peak_bytes));
    wait::eventually_blocking("the warning", TIMEOUT, || {
        ensure!(target.cluster.members[0].log().contains("unread responses delay watch events"));
        Ok(())
    })?;
    drop(stalled);
    target.finish()
}

#[test]
fn refused_listing_makes_room_for_its_retry() -> Result<()> {
    // Two listings fill an eighth of this, and no stream waits.
    let target = Target::single(&[&format!("--memory-limit-bytes={}", 256 << 20)])?;
    for prefix in ["large/a", "large/b", "large/c"] {
        target.fill(prefix, 1, &vec![1; 1_000_000], 0)?;
    }
    let list = |want: &[u8; 12]| {
        let (mut stream, mut status) = (TcpStream::connect(("127.0.0.1", target.port()))?, [0; 12]);
        stream.set_read_timeout(Some(TIMEOUT))?;
        stream.write_all(
            b"GET /kv/large?prefix HTTP/1.1\r\nhost: a\r\naccept: application/json\r\n\r\n",
        )?;
        stream.read_exact(&mut status)?;
        ensure!(status == *want, "{}", status.escape_ascii());
        Ok(stream)
    };
    let unread = [list(b"HTTP/1.1 200")?, list(b"HTTP/1.1 200")?];
    list(b"HTTP/1.1 503")?;
    // Sooner than the write timeout would close them.
    wait::eventually_blocking("room", TIMEOUT / 2, || list(b"HTTP/1.1 200"))?;
    drop(unread);
    target.finish()
}

/// Watchers times events exceed what the dispatcher matches at once, so all of them read history.
#[test]
fn revision_with_millions_of_matches_is_delivered_once() -> Result<()> {
    const KEYS: usize = 4_000;
    const OTHERS: usize = 600;
    let target = Target::single(&[])?;
    target.fill("m", KEYS, b"", 0)?;
    target.run(async {
        let (client, key, range_end) = (target.client(), "m/".into(), "m0".into());
        let create = pb::WatchCreateRequest { key, range_end, ..Default::default() };
        let request = |filters| {
            let create = pb::WatchCreateRequest { filters, ..create.clone() };
            WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
        };
        // These filter out every event, and share the reader's connection and so its dispatcher.
        let others = open_ended(vec![request(vec![0, 1]); OTHERS]);
        let mut others = client.watch_service().watch(others).await?.into_inner();
        for _ in 0..OTHERS {
            ensure!(others.message().await?.is_some_and(|it| it.created && !it.canceled));
        }
        let mut reader = open(&client, request(Vec::new())).await?;
        let (key, range_end) = (create.key, create.range_end);
        client
            .kv()
            .delete_range(pb::DeleteRangeRequest { key, range_end, ..Default::default() })
            .await?;
        let deletes = tokio::time::timeout(TIMEOUT, reader.message()).await??;
        assert_eq!(deletes.map(|it| it.events.len()), Some(KEYS));
        client.put("m/next", value(0)).await?;
        expect_events(&mut reader, 0, 1).await
    })?;
    target.finish()
}

/// Number of events written while a watcher is stalled. Exceeds the mailbox, queues and
/// flow-control windows combined.
const BACKLOG: usize = 2_500;

/// One slow watcher resumes and gets every event in order. Another has its history compacted, so it
/// gets a gapless prefix and then a cancellation with the compact revision.
#[test]
fn slow_watcher_catches_up_or_is_canceled_by_compaction() -> Result<()> {
    let target = Target::single(&[])?;
    let probe = target.start_probe();
    let client = target.client();
    target.run(async {
        let mut slow = open(&target.client(), create_request("slow", 0)).await?;
        for number in 0..BACKLOG {
            client.put("slow", value(number)).await?;
        }
        let start = Instant::now();
        expect_events(&mut slow, 0, BACKLOG).await?;
        eprintln!("the slow watcher caught up after {:.1?}", start.elapsed());
        // The watcher receives live events again.
        client.put("slow", value(BACKLOG)).await?;
        expect_events(&mut slow, BACKLOG, 1).await?;

        let mut late = open(&target.client(), create_request("late", 0)).await?;
        for number in 0..BACKLOG {
            client.put("late", value(number)).await?;
        }
        let revision = client.revision().await?;
        client.kv().compact(pb::CompactionRequest { revision, physical: true }).await?;
        let mut next = 0;
        let canceled = loop {
            let message = tokio::time::timeout(TIMEOUT, late.message())
                .await
                .context("timed out waiting for cancellation")??
                .context("the stream ended without a reason")?;
            for event in &message.events {
                ensure!(
                    event_number(event)? == next,
                    "event {} after {next}",
                    event_number(event)?
                );
                next += 1;
            }
            if message.canceled {
                break message;
            }
            ensure!(next < BACKLOG, "everything was held in memory");
        };
        ensure!(canceled.compact_revision == revision, "{canceled:?}, compacted {revision}");
        eprintln!("the late watcher got {next} of {BACKLOG} events before cancellation");
        Ok(())
    })?;
    target.check_probe(probe, "slow watchers")?;
    target.finish()
}

/// Number of watchers created and canceled on one stream, and of streams opened and dropped, as
/// (CI, full).
const CHURN: (usize, usize) = (20_000, 500_000);
const STREAM_CHURN: (usize, usize) = (2_000, 50_000);
const WATCHERS_METRIC: &str = "etcd_debugging_mvcc_watcher_total ";
/// Maximum memory retained afterwards.
const RETAINED_BYTES_MAX: u64 = 96 << 20;

/// Watcher churn must not leak memory or slow down writes (Consul CVE-2020-13250: a cache grew with
/// every new request).
#[test]
fn watcher_churn_does_not_leak() -> Result<()> {
    let target = Target::single(&[])?;
    let probe = target.start_probe();
    let client = target.client();
    let before = target.resident()?;
    let files = target.open_files()?;
    let start = Instant::now();
    let (churn, streams) = (size(CHURN.0, CHURN.1), size(STREAM_CHURN.0, STREAM_CHURN.1));
    target.run(async {
        let requests = (0..churn).flat_map(|number| {
            let watch_id = i64::try_from(number).unwrap_or_default();
            let cancel = pb::WatchCancelRequest { watch_id };
            let cancel = WatchRequest { request_union: Some(RequestUnion::CancelRequest(cancel)) };
            [create_request("churn", 0), cancel]
        });
        let requests = futures::stream::iter(requests);
        let requests = requests.chain(futures::stream::pending());
        let mut stream = client.watch_service().watch(requests).await?.into_inner();
        let (mut created, mut canceled) = (0, 0);
        while canceled < churn {
            let message =
                tokio::time::timeout(TIMEOUT, stream.message()).await??.context("stream ended")?;
            ensure!(message.events.is_empty(), "{message:?}");
            created += usize::from(message.created);
            canceled += usize::from(message.canceled);
        }
        ensure!(created == churn, "{created} created, {canceled} canceled");
        let growth = target.resident()?.saturating_sub(before);
        eprintln!("{} MiB more after {churn} watchers of one stream", mib(growth));
        for _ in 0..streams {
            // Dropping the response stream resets it only if the request stream has ended too.
            let (requests, mut receiver) = tokio::sync::mpsc::channel(1);
            requests.send(create_request("churn", 0)).await?;
            let receiver = futures::stream::poll_fn(move |context| receiver.poll_recv(context));
            let mut stream = client.watch_service().watch(receiver).await?.into_inner();
            let message = stream.message().await?.context("created")?;
            ensure!(message.created && !message.canceled, "{message:?}");
        }
        Ok(())
    })?;
    // The first stream has no watchers left, but the last of the others may still be closing.
    wait::eventually_blocking("all watchers are gone", TIMEOUT, || {
        let text = target.http().get("/metrics")?.text();
        let line = text.lines().find(|line| line.starts_with(WATCHERS_METRIC));
        let watchers = line.and_then(|line| line.rsplit(' ').next()).context("no such metric")?;
        ensure!(watchers == "0", "{watchers} watchers are left");
        Ok(())
    })?;
    let growth = target.resident()?.saturating_sub(before);
    eprintln!(
        "churned {churn} watchers and {streams} streams in {:.1?}, {} MiB retained",
        start.elapsed(),
        mib(growth)
    );
    ensure!(growth < RETAINED_BYTES_MAX, "{} MiB retained", mib(growth));
    ensure!(target.open_files()? <= files + 8, "file descriptors leaked");
    target.check_probe(probe, "watcher churn")?;
    target.finish()
}

/// Sends `count` requests for watchers of different keys on one stream, each padded with an unknown field.
/// Returns the stream and the number that were accepted.
async fn create_padded(
    client: &Client,
    count: usize,
    padding_bytes: usize,
) -> Result<(impl Sized + use<>, usize)> {
    let requests = (0..count).map(move |number| {
        let mut request = create_request(&number.to_string(), 0).encode_to_vec();
        prost::encoding::bytes::encode(15, &vec![0; padding_bytes], &mut request);
        request.into()
    });
    // Dropping the response stream resets it only if the request stream has ended too.
    let (sender, receiver) = oneshot::channel::<()>();
    let requests = futures::stream::iter(requests).chain(futures::stream::pending());
    let mut stream = client.stream(WATCH, requests.take_until(receiver)).await?;
    let mut accepted = 0;
    for _ in 0..count {
        let response = WatchResponse::decode(stream.message().await?.context("the stream ended")?)?;
        ensure!(response.cancel_reason.ends_with("too many requests") == response.canceled);
        accepted += usize::from(!response.canceled);
    }
    Ok(((sender, stream), accepted))
}

#[test]
fn watchers_of_all_streams_take_a_sixteenth_of_the_memory_limit() -> Result<()> {
    const SHARE_BYTES: u64 = 32 << 20;
    let target = Target::single(&[&format!("--memory-limit-bytes={}", 16 * SHARE_BYTES)])?;
    target.run(async {
        let (client, before) = (target.client(), target.resident()?);
        let padded = create_padded(&client, 1_000, 64 << 10).await?;
        let small = create_padded(&target.client(), 40_000, 0).await?;
        let (accepted, growth) = (padded.1 + small.1, target.resident()?.saturating_sub(before));
        eprintln!("{accepted} watchers take {} MiB", mib(growth));
        ensure!((32_000..32_768).contains(&accepted) && growth < SHARE_BYTES * 3 / 2);
        let request = tripod_proto::etcdserverpb::OverviewRequest {};
        let near = client.maintenance().overview(request).await?.into_inner().near_limits;
        ensure!(near.iter().any(|it| it.limit == "watcher_memory" && it.percent >= 99), "{near:?}");
        // The first watcher of a stream is accepted in any case.
        ensure!(create_padded(&client, 2, 0).await?.1 == 1);
        drop((padded, small));
        wait::eventually("room for watchers", TIMEOUT, || async {
            ensure!(create_padded(&client, 100, 0).await?.1 == 100);
            Ok(())
        })
        .await
    })?;
    target.finish()
}

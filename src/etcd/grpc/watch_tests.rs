//! Checks that a client sees the same responses with and without the direct-write fast path, and
//! when its events wait for memory.

use std::{
    collections::BTreeMap,
    future::poll_fn,
    hash::{BuildHasher as _, RandomState},
    sync::Arc,
    task::Poll,
};

use prost::Message as _;
use tripod_net::transport::{
    outbox::{Outbox, OutboxWriter},
    unsent::{Unsent, UnsentBudget},
};
use tripod_proto::{
    etcdserverpb::watch_request::RequestUnion,
    v3electionpb::{LeaderRequest, LeaderResponse},
};

use super::*;
use crate::Tripod;

const OPTIONS: Options = Options {
    slow_request: Duration::MAX,
    watch_progress_interval: Duration::from_secs(600),
    watch_fragment_bytes: 1 << 20,
};

/// A watch stream with a fake transport that follows the [`Outbox`] contract.
struct Stream {
    requests: mpsc::Sender<Bytes>,
    responses: mpsc::Receiver<Bytes>,
    call: LocalBoxFuture<'static, Result<(), Status>>,
    outbox: Arc<Outbox>,
    direct_writer: Option<Arc<OutboxWriter>>,
    seen: Vec<pb::WatchResponse>,
    /// Number of responses that took the fast path.
    direct_count: usize,
}

impl Stream {
    fn open(rpc: &Rpc, use_fast_path: bool, unsent: Unsent) -> Self {
        let (requests, from_client) = mpsc::channel(64);
        let (to_client, responses) = mpsc::channel(4);
        let outbox = Arc::<Outbox>::default();
        let direct_writer = use_fast_path.then(|| OutboxWriter::new(Arc::clone(&outbox), 1, None));
        let context =
            CallContext { direct_writer: direct_writer.clone(), unsent, ..CallContext::default() };
        let call = rpc.streaming("/etcdserverpb.Watch/Watch", from_client, to_client, context);
        Self { requests, responses, call, outbox, direct_writer, seen: vec![], direct_count: 0 }
    }

    fn request(&self, union: RequestUnion) {
        let request = pb::WatchRequest { request_union: Some(union) };
        self.requests.try_send(request.encode_to_vec().into()).unwrap();
    }

    /// Polls the stream until the received responses satisfy the predicate.
    async fn run_until(&mut self, is_done: impl Fn(&[pb::WatchResponse]) -> bool) {
        let run = poll_fn(|context| {
            self.outbox.register(context.waker());
            if let Some(queued) = self.outbox.take() {
                for (_, message) in queued.iter() {
                    self.seen.push(pb::WatchResponse::decode(message).unwrap());
                    self.direct_count += 1;
                }
            }
            assert!(self.call.as_mut().poll(context).is_pending(), "the stream ended");
            while let Poll::Ready(Some(response)) = self.responses.poll_recv(context) {
                // Copied, to return its permit.
                self.seen.push(pb::WatchResponse::decode(&response[..]).unwrap());
            }
            if let Some(direct_writer) = &self.direct_writer {
                direct_writer.set_open(true);
            }
            if is_done(&self.seen) { Poll::Ready(()) } else { Poll::Pending }
        });
        tokio::time::timeout(Duration::from_secs(20), run)
            .await
            .expect("timed out waiting for a response");
    }

    /// Requests progress, waits for the notification, and checks that no event arrived after a
    /// notification covering its revision.
    async fn catch_up(&mut self) {
        let before = self.seen.len();
        self.request(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
        self.run_until(|seen| seen[before..].iter().any(is_progress)).await;
        for index in 0..self.seen.len() {
            if is_progress(&self.seen[index]) {
                let revision = self.seen[index].header.unwrap().revision;
                // A watcher created later may replay older revisions.
                let after = self.seen[index..].iter().take_while(|response| !response.created);
                let late = after.flat_map(|response| &response.events);
                assert!(late.into_iter().all(|e| e.kv.as_ref().unwrap().mod_revision > revision));
            }
        }
    }

    /// Returns each watcher's events in order, ignoring how they were batched.
    fn by_watcher(&self) -> BTreeMap<i64, Vec<String>> {
        let mut by_watcher = BTreeMap::<i64, Vec<String>>::new();
        for response in self.seen.iter().filter(|response| !is_progress(response)) {
            let seen = by_watcher.entry(response.watch_id).or_default();
            if response.created || response.canceled {
                seen.push(format!("created {} canceled {}", response.created, response.canceled));
            }
            seen.extend(response.events.iter().map(|event| format!("{event:?}")));
        }
        by_watcher
    }
}

fn is_progress(response: &pb::WatchResponse) -> bool {
    response.watch_id == -1 && !response.canceled
}

/// A seeded linear congruential generator that uses the high bits.
struct Lcg(u64);

impl Lcg {
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        (self.0 >> 33) % end
    }
}

fn create(watch_id: i64, key: &'static str, options: pb::WatchCreateRequest) -> RequestUnion {
    RequestUnion::CreateRequest(pb::WatchCreateRequest { watch_id, key: key.into(), ..options })
}

fn create_requests() -> Vec<RequestUnion> {
    let default = pb::WatchCreateRequest::default;
    let range = || pb::WatchCreateRequest { range_end: "z".into(), ..default() };
    vec![
        create(1, "a", default()),
        create(2, "a", range()),
        create(3, "a", pb::WatchCreateRequest { prev_kv: true, ..range() }),
        create(4, "b", pb::WatchCreateRequest { filters: vec![1], ..range() }),
        create(5, "a", pb::WatchCreateRequest { filters: vec![0], ..range() }),
        create(
            6,
            "b",
            pb::WatchCreateRequest { fragment: true, progress_notify: true, ..default() },
        ),
        create(7, "a", pb::WatchCreateRequest { start_revision: 2, ..range() }),
    ]
}

async fn random_write(client: &Service, rng: &mut Lcg) {
    let mut key = || match rng.below(4) {
        0 => "a",
        1 => "b",
        2 => "c",
        _ => "d",
    };
    let (first, second) = (key(), key());
    let value = vec![b'v'; if rng.below(8) == 0 { 5000 } else { 10 }];
    match rng.below(4) {
        0 => drop(client.delete(first).await.unwrap()),
        1 if first != second => {
            let put = |key: &'static str| tripod_storage::command::TxnOp::Put(put(key, &value));
            let txn = tripod_storage::command::Txn {
                success: vec![put(first), put(second)],
                ..Default::default()
            };
            client.txn(txn).await.unwrap();
        }
        _ => drop(client.put(put(first, &value)).await.unwrap()),
    }
}

fn put(key: &'static str, value: &[u8]) -> tripod_storage::command::Put {
    let value = Bytes::copy_from_slice(value);
    tripod_storage::command::Put { key: key.into(), value, ..Default::default() }
}

#[tokio::test]
async fn fast_path_delivers_same_responses() {
    let store = Tripod::builder().in_memory().start().await.unwrap();
    let local = tokio::task::LocalSet::new();
    local.run_until(check(&store)).await;
    drop(local);
    store.shutdown().await.unwrap();
}

#[tokio::test]
async fn observer_that_waits_for_memory_gets_every_value() {
    let store = Tripod::builder().in_memory().start().await.unwrap();
    let client = store.client().member_client();
    let rpc = Rpc::new(client.clone(), OPTIONS);
    let unsent = UnsentBudget::new(1).open();
    let context = CallContext { unsent, ..CallContext::default() };
    let ((requests, from_client), (to_client, mut responses)) =
        (mpsc::channel(1), mpsc::channel(9));
    requests.try_send(encode(&LeaderRequest { name: "a".into() })).unwrap();
    let call = rpc.streaming("/v3electionpb.Election/Observe", from_client, to_client, context);
    let proclaim = async |number| client.put(put("a/1", &vec![number; 100_000])).await.unwrap();
    let read = async {
        proclaim(0).await;
        let unread = responses.recv().await;
        for number in 1..5 {
            proclaim(number).await;
        }
        client.delete("a/1").await.unwrap();
        assert!(responses.is_empty());
        drop(unread);
        for number in 1..5 {
            let response = LeaderResponse::decode(responses.recv().await.unwrap()).unwrap();
            assert_eq!(response.kv.unwrap().value[0], number);
        }
    };
    tokio::select! {
        result = call => panic!("the stream ended: {result:?}"),
        result = tokio::time::timeout(Duration::from_secs(20), read) => result.unwrap(),
    }
    store.shutdown().await.unwrap();
}

async fn check(store: &Tripod) {
    let seed = RandomState::new().hash_one(0);
    let mut rng = Lcg(seed);
    let writer = store.client().member_client();
    let client = writer.fork();
    tokio::task::spawn_local(client.submitter().drive());
    tokio::task::spawn_local(client.dispatcher().clone().run());
    let rpc = Rpc::new(client.clone(), OPTIONS);
    // Once its own bytes are used up, this connection has room for one message at a time.
    let narrow = UnsentBudget::new(1).open();
    let _own_bytes = narrow.try_reserve(64 << 10);
    let mut streams = [(true, Unsent::default()), (false, Unsent::default()), (true, narrow)]
        .map(|(use_fast_path, unsent)| Stream::open(&rpc, use_fast_path, unsent));
    for round in 0..6 {
        for stream in &mut streams {
            create_requests().into_iter().for_each(|create| stream.request(create));
            let created = (round + 1) * create_requests().len();
            stream
                .run_until(|seen| {
                    seen.iter().filter(|response| response.created).count() == created
                })
                .await;
        }
        for _ in 0..rng.below(40) {
            random_write(&writer, &mut rng).await;
            // Poll only sometimes, so that the stream alternates between keeping up and lagging.
            if rng.below(2) == 0 {
                streams[0].run_until(|_| true).await;
                streams[2].run_until(|_| true).await;
            }
        }
        for stream in &mut streams {
            stream.catch_up().await;
        }
        for _ in 0..rng.below(10) {
            random_write(&writer, &mut rng).await;
        }
        for stream in &mut streams {
            stream.catch_up().await;
            for watch_id in 1..=7 {
                let cancel = pb::WatchCancelRequest { watch_id };
                stream.request(RequestUnion::CancelRequest(cancel));
            }
            let canceled = (round + 1) * 7;
            stream
                .run_until(|seen| {
                    seen.iter().filter(|response| response.canceled).count() == canceled
                })
                .await;
        }
        assert_eq!(streams[0].by_watcher(), streams[1].by_watcher(), "seed {seed}");
        assert_eq!(streams[2].by_watcher(), streams[1].by_watcher(), "seed {seed}");
    }
    assert!(streams[0].direct_count > 0 && streams[1].direct_count == 0, "seed {seed}");
}

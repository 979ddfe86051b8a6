//! A workload that records its history, and a watcher that fails over between members.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use bytes::Bytes;
use tokio::{
    sync::{RwLock, RwLockWriteGuard},
    task::JoinHandle,
};
use tonic::Status;
use tripod_proto::etcdserverpb as pb;

use crate::{
    client::Client,
    history::{Action, Change, Observed, Operation, Outcome, Pair, Recorder},
    random::Random,
};

/// Number of keys that the clients contend on.
pub const KEYS: usize = 12;
/// Timeout of one operation. An operation that times out has an unknown outcome.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(2);
/// Backoff after an error, to avoid hammering a dead member.
const BACKOFF: Duration = Duration::from_millis(30);

/// A running client workload.
#[derive(Debug)]
pub struct Load {
    shared: Arc<Shared>,
    tasks: Vec<JoinHandle<()>>,
}

#[derive(Debug)]
struct Shared {
    urls: Vec<String>,
    recorder: Recorder,
    next_value: AtomicU64,
    stop: AtomicBool,
    /// Clients hold it for reading during an operation; a check holds it for writing.
    gate: RwLock<()>,
}

impl Load {
    /// Starts `clients` tasks against the members at `urls`.
    pub fn start(urls: Vec<String>, clients: usize, random: &mut Random) -> Self {
        let shared = Arc::new(Shared {
            urls,
            recorder: Recorder::new(),
            next_value: AtomicU64::new(0),
            stop: AtomicBool::new(false),
            gate: RwLock::new(()),
        });
        let tasks = (0..clients)
            .map(|id| tokio::spawn(client(id, random.fork(), Arc::clone(&shared))))
            .collect();
        Self { shared, tasks }
    }

    /// Waits for all running operations and holds back new ones until the guard is dropped.
    pub async fn quiesce(&self) -> RwLockWriteGuard<'_, ()> {
        self.shared.gate.write().await
    }

    /// Returns the operations recorded so far.
    pub fn operations(&self) -> Vec<Operation> {
        self.shared.recorder.operations()
    }

    /// Stops the clients and waits for them.
    pub async fn finish(self) -> Result<Vec<Operation>> {
        self.shared.stop.store(true, Ordering::Relaxed);
        for task in self.tasks {
            task.await?;
        }
        Ok(self.shared.recorder.operations())
    }
}

async fn client(id: usize, mut random: Random, shared: Arc<Shared>) {
    let members: Vec<Client> =
        shared.urls.iter().map(|url| Client::with_timeout(url, OPERATION_TIMEOUT)).collect();
    let mut current = random.below(members.len());
    let mut mod_revisions = [0_i64; KEYS];
    while !shared.stop.load(Ordering::Relaxed) {
        let _gate = shared.gate.read().await;
        let index = random.below(KEYS);
        let number = shared.next_value.fetch_add(1, Ordering::Relaxed);
        let action = choose(&mut random, index, mod_revisions[index], number);
        let prev_kv = random.chance(50);
        let called_ns = shared.recorder.now_ns();
        let response = perform(&members[current], &action, prev_kv).await;
        let returned_ns = shared.recorder.now_ns();
        let outcome = match response {
            Ok((revision, observed)) => {
                mod_revisions[index] = mod_revision_after(revision, &observed);
                Outcome::Completed { revision, observed }
            }
            Err(_) => {
                current = (current + 1) % members.len();
                tokio::time::sleep(BACKOFF).await;
                Outcome::Unknown
            }
        };
        shared.recorder.record(Operation { client: id, called_ns, returned_ns, action, outcome });
        if random.chance(2) {
            current = random.below(members.len());
        }
    }
}

/// Returns a random action on key `index`. `number` must be unique, and becomes the value.
pub fn choose(random: &mut Random, index: usize, mod_revision: i64, number: u64) -> Action {
    let key = format!("key/{index:02}");
    let value = format!("value {number}");
    match random.weighted(&[40, 10, 25, 25]) {
        0 => Action::Put { key, value },
        1 => Action::Delete { key },
        2 => Action::Read { key },
        _ => Action::Swap { key, expected: mod_revision, value },
    }
}

/// Returns the mod revision that a response shows its key to have.
pub fn mod_revision_after(revision: i64, observed: &Observed) -> i64 {
    match observed {
        Observed::Wrote | Observed::Replaced(_) => revision,
        Observed::Deleted(_) => 0,
        Observed::Value(pair) => pair.as_ref().map_or(0, |pair| pair.mod_revision),
    }
}

/// Executes one action and returns the response revision and the observed result.
pub async fn perform(
    member: &Client,
    action: &Action,
    prev_kv: bool,
) -> Result<(i64, Observed), Status> {
    let mut kv = member.kv();
    match action {
        Action::Put { key, value } => {
            let request = put_request(key, value, prev_kv);
            let response = kv.put(request).await?.into_inner();
            let previous = response.prev_kv.as_ref().map(Pair::from);
            let observed = if prev_kv { Observed::Replaced(previous) } else { Observed::Wrote };
            Ok((revision(response.header)?, observed))
        }
        Action::Delete { key } => {
            let response = member.delete(Bytes::from(key.clone())).await?;
            Ok((revision(response.header)?, Observed::Deleted(response.deleted)))
        }
        Action::Read { key } => {
            let response = member.get(Bytes::from(key.clone())).await?;
            Ok((revision(response.header)?, Observed::Value(response.kvs.first().map(Pair::from))))
        }
        Action::Swap { key, expected, value } => {
            let txn = kv.txn(swap_request(key, *expected, value)).await?.into_inner();
            if txn.succeeded {
                return Ok((revision(txn.header)?, Observed::Wrote));
            }
            let response = txn.responses.into_iter().next().and_then(|op| op.response);
            let Some(pb::response_op::Response::ResponseRange(range)) = response else {
                return Err(Status::internal("failed swap did not return a range"));
            };
            Ok((revision(txn.header)?, Observed::Value(range.kvs.first().map(Pair::from))))
        }
    }
}

fn revision(header: Option<pb::ResponseHeader>) -> Result<i64, Status> {
    Ok(header.ok_or_else(|| Status::internal("missing response header"))?.revision)
}

fn put_request(key: &str, value: &str, prev_kv: bool) -> pb::PutRequest {
    pb::PutRequest {
        key: Bytes::from(key.to_owned()),
        value: Bytes::from(value.to_owned()),
        prev_kv,
        ..Default::default()
    }
}

fn swap_request(key: &str, expected: i64, value: &str) -> pb::TxnRequest {
    use pb::{
        compare::{CompareResult, CompareTarget, TargetUnion},
        request_op::Request,
    };
    let compare = pb::Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key: Bytes::from(key.to_owned()),
        target_union: Some(TargetUnion::ModRevision(expected)),
        ..Default::default()
    };
    let read = pb::RangeRequest { key: Bytes::from(key.to_owned()), ..Default::default() };
    let put = Request::RequestPut(put_request(key, value, false));
    pb::TxnRequest {
        compare: vec![compare],
        success: vec![pb::RequestOp { request: Some(put) }],
        failure: vec![pb::RequestOp { request: Some(Request::RequestRange(read)) }],
    }
}

/// Watches all keys. When its member fails, it resumes on another member after the last received
/// revision.
#[derive(Debug)]
pub struct Watcher {
    changes: Arc<std::sync::Mutex<Vec<Change>>>,
    reconnects: Arc<AtomicI64>,
    task: JoinHandle<()>,
}

impl Watcher {
    /// Starts watching at `start_revision`.
    pub fn start(urls: Vec<String>, start_revision: i64) -> Self {
        let changes = Arc::default();
        let reconnects = Arc::new(AtomicI64::new(0));
        let task = tokio::spawn(watch_forever(
            urls,
            start_revision,
            Arc::clone(&changes),
            Arc::clone(&reconnects),
        ));
        Self { changes, reconnects, task }
    }

    /// Returns the changes received so far.
    pub fn changes(&self) -> Vec<Change> {
        self.changes.lock().expect("mutex poisoned").clone()
    }

    /// Returns the number of reconnects.
    pub fn reconnects(&self) -> i64 {
        self.reconnects.load(Ordering::Relaxed)
    }

    /// Checks that exactly `expected` arrived up to its last revision, in this order.
    pub async fn check(&self, expected: &[Change]) -> Result<()> {
        let timeout = Duration::from_secs(20);
        crate::wait::eventually("the watcher has every change", timeout, || async {
            let actual = self.changes();
            ensure!(
                actual.len() >= expected.len(),
                "{} of {} changes",
                actual.len(),
                expected.len()
            );
            Ok(())
        })
        .await?;
        let actual = self.changes();
        let first_mismatch = actual.iter().zip(expected).position(|(actual, want)| actual != want);
        if let Some(index) = first_mismatch {
            anyhow::bail!(
                "change {index} of the watch is {:?}, the store has {:?}",
                actual[index],
                expected[index]
            );
        }
        // A write that timed out may be applied after `expected` was read. The next check compares it.
        let last = expected.last().map_or(0, |change| change.revision);
        let repeated = actual[expected.len()..].iter().find(|change| change.revision <= last);
        ensure!(repeated.is_none(), "the watch has a change that the store lacks: {repeated:?}");
        Ok(())
    }
}

impl Drop for Watcher {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn watch_forever(
    urls: Vec<String>,
    start_revision: i64,
    changes: Arc<std::sync::Mutex<Vec<Change>>>,
    reconnects: Arc<AtomicI64>,
) {
    let mut next = start_revision;
    for url in urls.iter().cycle() {
        // Ignore the error. The test only checks that no event is missed.
        drop(watch_once(url, &mut next, &changes).await);
        reconnects.fetch_add(1, Ordering::Relaxed);
        tokio::time::sleep(BACKOFF).await;
    }
}

async fn watch_once(
    url: &str,
    next: &mut i64,
    changes: &std::sync::Mutex<Vec<Change>>,
) -> Result<()> {
    // If the member is not serving yet, move on to the next one.
    let client = Client::new(url);
    let opened = client.watch_all(*next);
    let mut stream = tokio::time::timeout(Duration::from_secs(1), opened).await??;
    while let Some(message) = stream.message().await? {
        ensure!(!message.canceled, "canceled: {message:?}");
        for event in &message.events {
            let change = Change::from_event(event).context("event has no key")?;
            *next = change.revision + 1;
            changes.lock().expect("mutex poisoned").push(change);
        }
    }
    Ok(())
}

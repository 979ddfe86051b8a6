//! Injects seeded faults into a cluster under load. Checks that no acknowledged write is lost, no
//! read is stale, and all members converge.
//!
//! `CHAOS_SEED` and `CHAOS_SECONDS` configure the run.

#![allow(clippy::unwrap_used, missing_docs)]

#[expect(unreachable_pub, reason = "shared by several test binaries")]
mod common;

use std::{
    collections::BTreeMap,
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::Duration,
};

use common::{Cluster, env_u64, eventually, get, put};
use tripod_raft::RaftNode;

/// An xorshift generator, so that a seed gives the same faults on every platform.
struct Random(u64);

impl Random {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % bound
    }
}

type Nodes = Arc<Mutex<BTreeMap<u64, RaftNode>>>;

/// One client's writes. Each uses a new key, because an unacknowledged write may take effect at any
/// later time and must not overwrite an acknowledged one.
#[derive(Default)]
struct WriteHistory {
    acknowledged: Vec<u64>,
    attempted: u64,
}

fn key(client: u64, number: u64) -> String {
    format!("client-{client}-{number}")
}

/// Writes through each member in turn and reads back linearizably through the next.
async fn client(
    id: u64,
    nodes: Nodes,
    stop: Arc<AtomicBool>,
    history: Arc<Mutex<WriteHistory>>,
    reads: Arc<AtomicU64>,
) {
    let mut member = id;
    while !stop.load(Ordering::SeqCst) {
        member = member % 3 + 1;
        let node = nodes.lock().unwrap().get(&member).cloned();
        let Some(node) = node else {
            tokio::time::sleep(Duration::from_millis(10)).await;
            continue;
        };
        let next = {
            let mut history = history.lock().unwrap();
            history.attempted += 1;
            history.attempted
        };
        let put = node.propose(put(&key(id, next), "x"));
        if let Ok(Ok(_)) = tokio::time::timeout(Duration::from_secs(2), put).await {
            history.lock().unwrap().acknowledged.push(next);
        } else {
            continue;
        }
        let reader = nodes.lock().unwrap().get(&(member % 3 + 1)).cloned();
        let Some(reader) = reader else { continue };
        let read = tokio::time::timeout(Duration::from_secs(2), reader.read_index()).await;
        if let Ok(Ok(())) = read {
            let found = get(&reader, &key(id, next)).is_some();
            assert!(found, "{} was acknowledged before this read began", key(id, next));
            reads.fetch_add(1, Ordering::SeqCst);
        }
    }
}

#[tokio::test]
async fn acknowledged_writes_survive_partitions_crashes_and_delays() {
    let seed = env_u64("CHAOS_SEED", 1);
    let seconds = env_u64("CHAOS_SECONDS", 15);
    let mut random = Random(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1);
    let mut cluster = Cluster::with_config(3, seed, |config| {
        config.snapshot_count = 200;
        config.snapshot_catchup_entries = 50;
        config.flush_interval_ms = 50;
        config.engine_sync_interval_ms = 200;
    })
    .await;
    cluster.network.use_certificates();
    cluster.leader().await;
    let nodes: Nodes =
        Arc::new(Mutex::new(cluster.nodes().map(|(id, node)| (*id, node.clone())).collect()));
    let stop = Arc::new(AtomicBool::new(false));
    let reads = Arc::new(AtomicU64::new(0));
    let mut clients = Vec::new();
    for id in 1..=8 {
        let history = Arc::<Mutex<WriteHistory>>::default();
        let task =
            tokio::spawn(client(id, nodes.clone(), stop.clone(), history.clone(), reads.clone()));
        clients.push((id, history, task));
    }

    let deadline = tokio::time::Instant::now() + Duration::from_secs(seconds);
    let mut counts = [0; 5];
    let mut leader_changes = 0;
    while tokio::time::Instant::now() < deadline {
        let victim = random.below(3) + 1;
        let others: Vec<u64> = (1..=3).filter(|id| *id != victim).collect();
        let kind = random.below(5);
        counts[usize::try_from(kind).unwrap()] += 1;
        let fault_duration = Duration::from_millis(200 + random.below(2_500));
        match kind {
            0 => cluster.network.partition(&[victim], &others),
            1 => cluster.network.partition_one_way(victim, others[0]),
            2 => cluster.network.set_delay(Duration::ZERO, Duration::from_millis(30)),
            3 => cluster.network.set_reset_rate(20_000),
            _ => {
                nodes.lock().unwrap().remove(&victim);
                cluster.kill(victim).await;
            }
        }
        tokio::time::sleep(fault_duration).await;
        cluster.network.heal();
        cluster.network.set_delay(Duration::ZERO, Duration::ZERO);
        cluster.network.set_reset_rate(0);
        if kind == 4 {
            cluster.start(victim);
            nodes.lock().unwrap().insert(victim, cluster.node(victim));
        }
        leader_changes = leader_changes.max(cluster.node(victim).metrics().leader_changes);
        tokio::time::sleep(Duration::from_millis(random.below(800))).await;
    }
    stop.store(true, Ordering::SeqCst);

    let leader = cluster.leader().await;
    let node = cluster.node(leader);
    node.propose(put("end", "x")).await.unwrap();
    node.read_index().await.unwrap();
    let (mut acknowledged, mut attempted) = (0, 0);
    for (id, history, task) in clients {
        task.await.unwrap();
        let history = history.lock().unwrap();
        for &number in &history.acknowledged {
            assert!(get(&node, &key(id, number)).is_some(), "lost: {}", key(id, number));
        }
        acknowledged += history.acknowledged.len();
        attempted += history.attempted;
    }
    let hash = |node: &RaftNode| node.state().read().hash_kv(0).unwrap().unwrap();
    eventually("members converge", || {
        let mut hashes = cluster.nodes().map(|(_, node)| hash(node));
        let first = hashes.next()?;
        hashes.all(|other| other == first).then_some(())
    })
    .await;
    let term = node.status().term;
    eprintln!(
        "seed {seed}: partitions {}, one-way {}, delays {}, resets {}, crashes {}; term \
         {term}, {} reads checked, {acknowledged} writes acknowledged of {attempted}",
        counts[0],
        counts[1],
        counts[2],
        counts[3],
        counts[4],
        reads.load(Ordering::SeqCst)
    );
    nodes.lock().unwrap().clear();
    drop(node);
    cluster.shutdown().await;
}

//! Power loss tests. Each member's log is on a simulated disk that drops, keeps or tears unsynced
//! writes sector by sector.
//!
//! `POWER_SEED` and `POWER_CUTS` configure the run.

#![allow(clippy::unwrap_used, missing_docs)]

#[expect(unreachable_pub, reason = "shared by several test binaries")]
mod common;

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::Duration,
};

use common::{Cluster, env_u64, get, put};
use tripod_raft::{Platform, SystemPlatform};
use tripod_storage::disk::{Disk, FaultDisk, Faults};

/// Maximum number of disk operations before a power loss.
const OPERATIONS_MAX: u64 = 300;
/// Number of concurrent writes.
const CLIENTS: u64 = 8;

/// A platform with simulated disks.
#[derive(Debug, Default)]
struct SimulatedPlatform {
    disks: Mutex<BTreeMap<PathBuf, FaultDisk>>,
    seed: u64,
}

impl Platform for SimulatedPlatform {
    fn unix_time(&self) -> Duration {
        SystemPlatform.unix_time()
    }

    fn random(&self) -> u64 {
        SystemPlatform.random()
    }

    fn disk(&self, path: &Path) -> io::Result<Arc<dyn Disk>> {
        let mut disks = self.disks.lock().unwrap();
        let seed = self.seed + disks.len() as u64;
        Ok(Arc::new(disks.entry(path.to_owned()).or_insert_with(|| FaultDisk::new(seed)).clone()))
    }
}

/// Repeatedly simulates a power loss on all members, each during a disk operation.
async fn run_power_losses(members: u64, rounds: u64) {
    let (seed, rounds) = (env_u64("POWER_SEED", 1), env_u64("POWER_CUTS", rounds));
    let simulated = Arc::new(SimulatedPlatform { seed, ..SimulatedPlatform::default() });
    let platform = simulated.clone();
    let mut cluster = Cluster::with_config(members, seed, move |config| {
        config.platform = platform.clone();
        config.snapshot_count = 50;
        config.snapshot_catchup_entries = 10;
        config.flush_interval_ms = 5;
        config.engine_sync_interval_ms = 10;
        (config.heartbeat_interval_ms, config.election_timeout_ms) = (20, 200);
    })
    .await;
    let (mut random, mut acknowledged, mut number) = (seed, Vec::new(), 0);
    for round in 1..=rounds {
        let leader = cluster.leader().await;
        for disk in simulated.disks.lock().unwrap().values() {
            random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
            let fail_at = Some((random >> 33) % OPERATIONS_MAX + 1);
            disk.set_faults(Faults { power_fails_at_operation: fail_at, ..Faults::default() });
        }
        loop {
            let writes = (number..number + CLIENTS).map(|number| {
                let node = cluster.node(leader);
                async move { (number, node.propose(put(&format!("k{number}"), "v")).await) }
            });
            number += CLIENTS;
            let batch = futures_util::future::join_all(writes);
            let Ok(responses) = tokio::time::timeout(Duration::from_millis(500), batch).await
            else {
                break;
            };
            acknowledged
                .extend(responses.iter().filter(|(_, response)| response.is_ok()).map(|(n, _)| *n));
            if responses.iter().any(|(_, response)| response.is_err()) {
                break;
            }
        }
        for id in 1..=members {
            cluster.kill(id).await;
        }
        for disk in simulated.disks.lock().unwrap().values() {
            disk.power_cycle();
        }
        for id in 1..=members {
            cluster.start(id);
        }
        let node = cluster.node(cluster.leader().await);
        node.read_index().await.unwrap();
        for number in &acknowledged {
            let value = get(&node, &format!("k{number}"));
            assert!(value.is_some(), "round {round}: acknowledged write k{number} was lost");
        }
    }
    eprintln!(
        "power: {members} members, {rounds} power losses, {} writes kept",
        acknowledged.len()
    );
    assert!(acknowledged.len() as u64 > 10 * rounds, "too few acknowledged writes");
    cluster.shutdown().await;
}

#[tokio::test]
async fn single_member_keeps_acknowledged_writes() {
    run_power_losses(1, 40).await;
}

#[tokio::test]
async fn three_members_keep_acknowledged_writes() {
    run_power_losses(3, 12).await;
}

/// Without it, recovery would take damage to the last acknowledged write for a torn write.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_member_keeps_its_watermark_through_a_power_loss() {
    let simulated = Arc::new(SimulatedPlatform::default());
    let platform = simulated.clone();
    let mut cluster = Cluster::with_config(1, 1, move |config| {
        config.platform = platform.clone();
        (config.flush_interval_ms, config.engine_sync_interval_ms) = (5, 10);
    })
    .await;
    for round in 0..8 {
        cluster.node(cluster.leader().await).propose(put("k", "v")).await.unwrap();
        tokio::time::sleep(Duration::from_secs(2)).await;
        let disks: Vec<_> = simulated.disks.lock().unwrap().values().cloned().collect();
        let watermark = || disks.iter().find_map(|disk| disk.contents("synced")).unwrap();
        let written = watermark();
        cluster.kill(1).await;
        disks.iter().for_each(FaultDisk::power_cycle);
        assert_eq!(watermark(), written, "round {round}");
        cluster.start(1);
    }
    cluster.shutdown().await;
}

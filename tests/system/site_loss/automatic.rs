//! Site losses and partitions with a tiebreaker, under writes and a contended lock. The only command is
//! `failback`.

use std::{
    ops::Range,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use parking_lot::Mutex;
use tokio::{task::JoinSet, time::sleep};
use tripod::centers::protocol::{Grant, Phase};
use tripod_proto::etcdserverpb as pb;
use tripod_test_support::{
    client::{CALL_TIMEOUT, Client, open_ended},
    consistency::sleep_between,
    namespaces,
    process::run,
    random::{Random, env_number, seed},
    wait::eventually,
};

use super::{
    TIMEOUT,
    deployment::{
        Deployment, FIRST_SITE, FIRST_SITE_SUBNET, Failover, REMOTE_SITE, REMOTE_SITE_SUBNET,
        TIEBREAKER_ADDRESS, blackhole,
    },
    load::{Load, Write, Writer},
    verify,
};

const WRITER: Writer = (None, Duration::from_millis(20));
/// Longer than the time to go on alone, so that a renewal in the wrong site would matter.
const LOCK_TTL: Duration = Duration::from_secs(5);
/// Pause between renewals, and between attempts to take the lock.
const LOCK_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    PrimaryPowerCut,
    PrimaryPartition,
    RemotePowerCut,
    RemotePartition,
    /// Both sites still reach the tiebreaker.
    Link,
}

impl Fault {
    const ALL: [Self; 5] = [
        Self::PrimaryPowerCut,
        Self::RemotePartition,
        Self::PrimaryPartition,
        Self::RemotePowerCut,
        Self::Link,
    ];

    fn is_takeover(self) -> bool {
        matches!(self, Self::PrimaryPowerCut | Self::PrimaryPartition)
    }

    /// Returns the members that must stop serving, and those that must go on.
    fn sides(self) -> (Range<usize>, Range<usize>) {
        if self.is_takeover() { (FIRST_SITE, REMOTE_SITE) } else { (REMOTE_SITE, FIRST_SITE) }
    }

    /// Adds or deletes the router's rules. A power cut is silent too.
    fn route(self, verb: &str) -> Result<()> {
        if self != Self::Link {
            let lost = if self.is_takeover() { FIRST_SITE_SUBNET } else { REMOTE_SITE_SUBNET };
            blackhole(verb, lost, TIEBREAKER_ADDRESS)?;
        }
        blackhole(verb, FIRST_SITE_SUBNET, REMOTE_SITE_SUBNET)
    }
}

/// The member through which a client held the lock, and the time in which it was entitled to act.
type Tenure = (usize, Range<Instant>);

/// Clients that take one lock whenever they can, and keep it as long as they can. They stop on drop.
struct Lock {
    key: String,
    tenures: Arc<Mutex<Vec<Tenure>>>,
    clients: JoinSet<()>,
}

impl Lock {
    fn contend(&mut self, deployment: &Deployment, member: usize) {
        let client = deployment.machines[member].client.clone();
        let (key, tenures) = (self.key.clone(), Arc::clone(&self.tenures));
        self.clients.spawn(async move {
            loop {
                // A failure ends a tenure when its last renewal runs out.
                let _ = hold(&client, &key, member, &tenures).await;
                sleep(LOCK_INTERVAL).await;
            }
        });
    }

    async fn wait_for_holder(&self, member: usize) -> Result<()> {
        eventually("the lock's next holder", TIMEOUT, || async {
            let tenures = self.tenures.lock();
            ensure!(tenures.iter().any(|it| it.0 == member), "{tenures:?}");
            Ok(())
        })
        .await
    }

    async fn check(mut self) -> Result<()> {
        self.clients.shutdown().await;
        let tenures = self.tenures.lock();
        for (index, (_, earlier)) in tenures.iter().enumerate() {
            let overlaps = |(_, later): &Tenure| later.start < earlier.end.min(later.end);
            ensure!(!tenures[index + 1..].iter().any(overlaps), "two holders: {tenures:?}");
        }
        Ok(())
    }
}

/// Takes the lock if it is free. The holder may act until the TTL has passed since it sent its last
/// successful renewal.
async fn hold(
    client: &Client,
    key: &str,
    member: usize,
    tenures: &Mutex<Vec<Tenure>>,
) -> Result<()> {
    let (ttl, granted) = (i64::try_from(LOCK_TTL.as_secs())?, Instant::now());
    let id = client.lease().lease_grant(pb::LeaseGrantRequest { ttl, id: 0 }).await?.get_ref().id;
    let is_free = pb::Compare {
        key: key.to_owned().into(),
        target: pb::compare::CompareTarget::Create.into(),
        target_union: Some(pb::compare::TargetUnion::CreateRevision(0)),
        ..Default::default()
    };
    let put = pb::PutRequest { key: key.to_owned().into(), lease: id, ..Default::default() };
    let success = vec![pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }];
    let txn = pb::TxnRequest { compare: vec![is_free], success, failure: Vec::new() };
    ensure!(client.kv().txn(txn).await?.get_ref().succeeded, "the lock is taken");
    let index = {
        let mut tenures = tenures.lock();
        tenures.push((member, Instant::now()..granted + LOCK_TTL));
        tenures.len() - 1
    };
    loop {
        let (sent, renewal) = (Instant::now(), open_ended(vec![pb::LeaseKeepAliveRequest { id }]));
        let mut stream = client.lease().lease_keep_alive(renewal).await?.into_inner();
        let response = tokio::time::timeout(CALL_TIMEOUT, stream.message()).await??;
        ensure!(response.is_some_and(|it| it.ttl > 0), "the lease has expired");
        tenures.lock()[index].1.end = sent + LOCK_TTL;
        sleep(LOCK_INTERVAL).await;
    }
}

/// Waits until either site may go on without the other.
async fn wait_until_in_sync(deployment: &Deployment) -> Result<()> {
    for machine in &deployment.machines {
        eventually("both sites in sync", TIMEOUT, || async {
            let report = machine.report().await?;
            let grant = report.tiebreaker.as_ref().and_then(|it| it.grant.as_ref());
            let is_calm = report.raft.as_ref().is_some_and(|raft| {
                raft.alarms.is_empty() && raft.ack_set.len() == REMOTE_SITE.len()
            });
            ensure!(report.has_served && is_calm && grant == Some(&Grant::InSync), "{report:?}");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

async fn fail_back(deployment: &Deployment) -> Result<()> {
    for machine in &deployment.machines[FIRST_SITE] {
        eventually("the first site to fence itself", TIMEOUT, || async {
            let report = machine.report().await?;
            ensure!(report.phase == Phase::Fenced, "{report:?}");
            Ok(())
        })
        .await?;
    }
    let mut command = deployment.center("failback");
    deployment.record(&tokio::task::spawn_blocking(move || run(&mut command)).await??)
}

/// Returns the keys that were acknowledged, and the longest time in which the surviving site had none.
async fn round(
    deployment: &mut Deployment,
    fault: Fault,
    prefix: &str,
    random: &mut Random,
) -> Result<(Vec<String>, Duration)> {
    wait_until_in_sync(deployment).await?;
    let ((lost, surviving), load) = (fault.sides(), Load::start(deployment, prefix, &[WRITER]));
    let mut lock =
        Lock { key: format!("lock/{prefix}"), tenures: Arc::default(), clients: JoinSet::new() };
    lock.contend(deployment, lost.start);
    lock.wait_for_holder(lost.start).await?;
    lock.contend(deployment, surviving.start);
    let survives = |write: &Write| surviving.contains(&write.member);
    let before = load.wait_for("a write before the fault", survives).await?;
    sleep_between(200, 1_200, random).await;

    let started = Instant::now();
    fault.route("add")?;
    let cut = Instant::now();
    if matches!(fault, Fault::PrimaryPowerCut | Fault::RemotePowerCut) {
        deployment.cut_power(lost.clone())?;
    }
    let after =
        load.wait_for("a write after the fault", |it| survives(it) && it.sent > cut).await?;
    let has_taken_over = after.cluster_id != before.cluster_id;
    ensure!(has_taken_over == fault.is_takeover(), "the wrong site went on: {after:?}");
    lock.wait_for_holder(surviving.start).await?;

    let healed = Instant::now();
    fault.route("del")?;
    deployment.machines.iter_mut().try_for_each(super::deployment::Machine::start)?;
    if has_taken_over {
        fail_back(deployment).await?;
    }
    wait_until_in_sync(deployment).await?;
    load.wait_for("a write in the lost site", |it| !survives(it) && it.sent > healed).await?;
    lock.check().await?;
    let writes = load.finish().await;
    let stray = writes.iter().find(|it| !survives(it) && it.sent > cut && it.acknowledged < healed);
    ensure!(stray.is_none(), "both sites acknowledged writes: {stray:?}");
    let times = writes.iter().filter(|it| survives(it)).map(|it| it.acknowledged);
    let times: Vec<_> = times.filter(|at| *at <= after.acknowledged).collect();
    let pauses = times.windows(2).filter(|pair| pair[1] > started).map(|pair| pair[1] - pair[0]);
    Ok((writes.into_iter().map(|write| write.key).collect(), pauses.max().unwrap_or_default()))
}

async fn run_rounds(deployment: &mut Deployment, rounds: u64, seed: u64) -> Result<()> {
    let (mut random, mut ledger) = (Random::new(seed), Vec::new());
    for (number, fault) in (1..=rounds).zip(Fault::ALL.into_iter().cycle()) {
        let prefix = format!("round/{number:04}/");
        let context = || format!("seed {seed}, round {number}, {fault:?}");
        let outcome = round(deployment, fault, &prefix, &mut random).await;
        let (keys, pause) = outcome.with_context(context)?;
        verify::check_members_agree(deployment, &prefix).await.with_context(context)?;
        let count = keys.len();
        ledger.push((prefix, keys));
        for (prefix, keys) in &ledger {
            let stored = verify::read_keys(deployment, prefix).await?;
            let lost: Vec<_> = keys.iter().filter(|key| !stored.contains(*key)).collect();
            ensure!(lost.is_empty(), "{}: acknowledged writes are lost: {lost:?}", context());
        }
        eprintln!("automatic {number}: {fault:?}: no writes for {pause:.2?}; 0 of {count} lost");
        deployment.delete_old_data()?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn either_site_goes_on_without_a_lost_write_or_a_second_lock_holder() -> Result<()> {
    if !namespaces::enter()? {
        return Ok(());
    }
    let (seed, rounds) =
        (seed(), env_number("TRIPOD_SITE_LOSSES").unwrap_or(Fault::ALL.len() as u64));
    eprintln!("automatic: TRIPOD_TEST_SEED={seed} TRIPOD_SITE_LOSSES={rounds}");
    let mut deployment = Deployment::start(Failover::ByTiebreaker)?;
    let result = run_rounds(&mut deployment, rounds, seed).await;
    if result.is_err() {
        deployment.save_logs(&Path::new(env!("CARGO_TARGET_TMPDIR")).join("automatic-failover"))?;
    }
    result
}

//! Power loss: the members' file systems drop unsynced data at critical moments.
//!
//! `TRIPOD_POWER_CUTS=60 cargo test --test system power -- --nocapture` runs 60 power losses per
//! test. If containers may start concurrently, run it under `unshare -m`: a new mount namespace
//! keeps a reference to a shut-down file system, which then stays unusable after a remount.

use std::{ops::Range, sync::Arc};

use anyhow::{Context as _, Result, bail, ensure};
use tripod_proto::etcdserverpb as pb;
use tripod_test_support::{
    client::Client,
    cluster::{Cluster, Member, Options, START_TIMEOUT},
    consistency::{compact, sleep_between, verify},
    namespaces,
    namespaces::NetNs,
    power::LoopDisk,
    random::{Random, env_number, seed},
    wait,
    workload::Load,
};

/// Default for `TRIPOD_POWER_CUTS`, the number of power losses per test.
const ROUNDS: u64 = 8;
/// Number of concurrent client tasks.
const CLIENTS: usize = 8;
/// Maximum number of increasingly long outages used to make a member fall behind the purged log.
const OUTAGES_MAX: i64 = 6;

/// The activity that a power loss interrupts.
#[derive(Clone, Copy, Debug)]
enum Scenario {
    /// Clients are writing.
    Load,
    /// One member loses power while the others keep serving.
    OneMember,
    /// Defragmentation is running or has just finished.
    Defragmentation,
    /// The members are starting.
    Start,
    /// A lagging member is installing a snapshot.
    Install(InstallStep),
}

/// A snapshot installation step, identified by system calls on a file.
#[derive(Clone, Copy, Debug)]
struct InstallStep {
    syscalls: &'static str,
    file: &'static str,
}

/// The snapshot is received but not yet synced.
const RECEIVED: InstallStep = InstallStep { syscalls: "fdatasync", file: "incoming.part" };
/// The store starts importing the snapshot.
const IMPORTING: InstallStep = InstallStep { syscalls: "pread64", file: "install.snap" };
/// The snapshot is imported, but the log is not yet updated.
const IMPORTED: InstallStep = InstallStep { syscalls: "unlink,unlinkat", file: "install.snap" };

/// A cluster with one file system per member.
///
/// Call [`namespaces::enter`] first to keep the mounts private. Otherwise a mount namespace of
/// another test may inherit them, which keeps a failed file system alive across a remount.
pub(crate) struct DiskCluster {
    pub(crate) cluster: Cluster,
    /// One disk per member, in member order.
    pub(crate) disks: Vec<LoopDisk>,
    // Dropped last, because the disks are mounted under it.
    _root: tempfile::TempDir,
}

impl DiskCluster {
    /// Starts `size` members on file systems of type `kind`, inside `namespaces` if any are given.
    pub(crate) async fn start(
        kind: &str,
        size: usize,
        namespaces: Vec<Arc<NetNs>>,
    ) -> Result<Self> {
        let root = tempfile::Builder::new().prefix("tripod-power-").tempdir()?;
        // Snapshot often, so that the log is purged constantly and a lagging member needs a
        // snapshot.
        let mut options = Options::candidate(size)?
            .flag("--snapshot-count=100")
            .flag("--snapshot-catchup-entries=50");
        options.data_root = Some(root.path().to_owned());
        options.namespaces = namespaces;
        let mut cluster = Cluster::prepare(options)?;
        let mut disks = Vec::new();
        for member in &mut cluster.members {
            let disk = LoopDisk::create(kind, &member.data_dir)?;
            member.data_dir = disk.path().join("data");
            disks.push(disk);
        }
        cluster.start_stopped().await?;
        Ok(Self { cluster, disks, _root: root })
    }

    /// Powers off the given members simultaneously and remounts their disks.
    fn power_off(&mut self, members: Range<usize>) -> Result<()> {
        for disk in &self.disks[members.clone()] {
            disk.power_off()?;
        }
        for index in members {
            if self.cluster.members[index].is_started() {
                self.cluster.members[index].kill()?;
            }
            self.disks[index].power_on()?;
        }
        Ok(())
    }

    async fn power_off_during(&mut self, scenario: Scenario, random: &mut Random) -> Result<()> {
        let all = 0..self.disks.len();
        let victim = random.below(self.disks.len());
        match scenario {
            Scenario::Load => sleep_between(300, 1_500, random).await,
            Scenario::OneMember => {
                sleep_between(300, 1_500, random).await;
                return self.power_off(victim..victim + 1);
            }
            Scenario::Defragmentation => {
                let client = self.cluster.members[victim].client();
                let defragmenting = tokio::spawn(async move {
                    client.maintenance().defragment(pb::DefragmentRequest {}).await
                });
                sleep_between(0, 400, random).await;
                self.power_off(all)?;
                // The call may or may not have been interrupted.
                drop(defragmenting.await?);
                return Ok(());
            }
            Scenario::Start => {
                self.power_off(all.clone())?;
                for member in &mut self.cluster.members {
                    member.start()?;
                }
                sleep_between(0, 1_200, random).await;
            }
            Scenario::Install(step) => self.kill_during_install(victim, step, random).await?,
        }
        self.power_off(all)
    }

    /// Keeps a member down until it needs a snapshot, then kills it just before `step`.
    async fn kill_during_install(
        &mut self,
        victim: usize,
        step: InstallStep,
        random: &mut Random,
    ) -> Result<()> {
        let InstallStep { syscalls, file } = step;
        let file = self.cluster.members[victim].data_dir.join("member/snap").join(file);
        let (path, inject) = (file.to_string_lossy(), format!("inject={syscalls}:signal=KILL"));
        let tracer = ["strace", "-D", "-f", "-qq", "-o", "/dev/null", "-P", &path, "-e", &inject];
        for outage in 1..=OUTAGES_MAX {
            self.power_off(victim..victim + 1)?;
            // Wait for more entries than the other members retain.
            sleep_between(2_000 * outage, 3_000 * outage, random).await;
            let member = &mut self.cluster.members[victim];
            member.start_under(&tracer)?;
            if member.wait_healthy(START_TIMEOUT).await.is_err() {
                let status = member.wait_exit(START_TIMEOUT)?;
                ensure!(
                    status.code().is_none() && file.exists(),
                    "member exited at an unexpected point: {status}"
                );
                return Ok(());
            }
        }
        bail!("member never needed a snapshot")
    }
}

async fn run_power_loss_test(kind: &str, size: usize) -> Result<()> {
    if !namespaces::enter()? {
        return Ok(());
    }
    let (seed, rounds) = (seed(), env_number("TRIPOD_POWER_CUTS").unwrap_or(ROUNDS));
    eprintln!("power: {kind}, {size} members, TRIPOD_TEST_SEED={seed} TRIPOD_POWER_CUTS={rounds}");
    let scenarios: &[Scenario] = match size {
        1 => &[Scenario::Load, Scenario::Defragmentation, Scenario::Start],
        _ => &[
            Scenario::Load,
            Scenario::Install(RECEIVED),
            Scenario::Defragmentation,
            Scenario::Install(IMPORTING),
            Scenario::OneMember,
            Scenario::Install(IMPORTED),
            Scenario::Start,
        ],
    };
    let mut random = Random::new(seed);
    let mut fixture = DiskCluster::start(kind, size, Vec::new()).await?;
    let urls: Vec<String> = fixture.cluster.members.iter().map(Member::client_url).collect();
    let first = fixture.cluster.members[0].client().revision().await?;
    let load = Load::start(urls, CLIENTS, &mut random);
    let mut changes = Vec::new();
    let mut completed = 0;
    for round in 0..rounds {
        let scenario = scenarios[usize::try_from(round)? % scenarios.len()];
        let context = || format!("seed {seed}, round {round} at {scenario:?}");
        fixture.power_off_during(scenario, &mut random).await.with_context(context)?;
        fixture.cluster.start_stopped().await.with_context(context)?;
        let guard = load.quiesce().await;
        let checked = verify(&fixture.cluster, first, &mut changes, &load, &mut random).await;
        completed = checked.with_context(context)?.completed;
        if random.chance(40) {
            compact(&fixture.cluster, &changes, &mut random).await.with_context(context)?;
        }
        drop(guard);
        eprintln!("power: round {round} at {scenario:?}: {completed} operations verified so far");
    }
    load.finish().await?;
    ensure!(completed > 100, "too little load to prove anything: {completed} operations");
    fixture.cluster.close()
}

macro_rules! power_loss_tests {
    ($($name:ident: $kind:literal, $size:literal;)*) => {$(
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $name() -> Result<()> {
            run_power_loss_test($kind, $size).await
        }
    )*};
}

power_loss_tests! {
    single_member_survives_power_loss_xfs: "xfs", 1;
    single_member_survives_power_loss_ext4: "ext4", 1;
    three_members_survive_power_loss_xfs: "xfs", 3;
    three_members_survive_power_loss_ext4: "ext4", 3;
}

/// The primary site is lost permanently, and the remote site loses power right after the last
/// response. Every site-durable write must survive, whichever member it was sent to.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn site_durable_writes_survive_remote_power_loss() -> Result<()> {
    const WRITES: u64 = 30;
    if !namespaces::enter()? {
        return Ok(());
    }
    let mut fixture = DiskCluster::start("xfs", 3, Vec::new()).await?;
    for (member, location) in fixture.cluster.members.iter_mut().zip(["home", "home", "away"]) {
        member.stop()?;
        member.add_flag(format!("--center={location}"));
        member.add_flag(format!("--site={location}"));
        member.add_flag("--leader-preference=home");
    }
    fixture.cluster.start_stopped().await?;
    let clients: Vec<_> = fixture.cluster.members.iter().map(Member::client).collect();
    wait::eventually("site durability is available", START_TIMEOUT, || {
        site_durable_put(&clients[0], 0, 0)
    })
    .await?;
    for number in 1..=WRITES {
        for (index, client) in clients.iter().enumerate() {
            site_durable_put(client, index, number).await?;
        }
    }
    fixture.disks[2].power_off()?;
    for member in &mut fixture.cluster.members {
        member.kill()?;
    }
    fixture.disks[2].power_on()?;
    let survivor = &mut fixture.cluster.members[2];
    survivor.add_flag("--force-new-cluster=true");
    survivor.start()?;
    survivor.wait_healthy(START_TIMEOUT).await?;
    for index in 0..clients.len() {
        let found = survivor.client().get(format!("through/{index}")).await?.kvs;
        let found = found.first().map(|pair| String::from_utf8_lossy(&pair.value).into_owned());
        ensure!(found == Some(WRITES.to_string()), "through member {index}: {found:?} of {WRITES}");
    }
    survivor.stop()?;
    Ok(())
}

/// Sends a put that is acknowledged only after the remote site has persisted it.
async fn site_durable_put(client: &Client, index: usize, number: u64) -> Result<()> {
    let (key, value) = (format!("through/{index}").into(), number.to_string().into());
    let mut request =
        tonic::Request::new(pb::PutRequest { key, value, ..pb::PutRequest::default() });
    request.metadata_mut().insert("tripod-durability", "site".parse()?);
    let header = client.kv().put(request).await?.into_inner().header.context("missing header")?;
    ensure!(header.durability() == pb::Durability::Site, "{header:?}");
    Ok(())
}

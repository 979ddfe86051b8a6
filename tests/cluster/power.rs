//! Power cuts: the members' file systems forget what was not synced, at the worst moments.
//!
//! `TRIPOD_POWER_CUTS=60 cargo test --test cluster power -- --nocapture` makes 60 cuts in a row in each
//! test instead of a few. Where containers start meanwhile, run it under `unshare -m`: a new mount namespace
//! holds on to a file system that was shut down, and it stays dead when it is mounted again.

use std::{ops::Range, sync::Arc};

use anyhow::{Context as _, Result, bail, ensure};
use tripod::etcd::proto::etcdserverpb as pb;

use crate::{
    chaos::{compact, pause, verify},
    load::Load,
    support::{
        client::Client,
        cluster::{Cluster, Member, Options, START_LIMIT},
        lab::Room,
        power::{PowerDisk, may_skip},
        random::{Random, number, seed},
        wait,
    },
};

/// Cuts of one test when `TRIPOD_POWER_CUTS` does not say otherwise.
const CUTS: u64 = 8;
/// Tasks that read and write.
const CLIENTS: usize = 8;
/// How often a member stays away, longer each time, until the log of the others has gone past it.
const ABSENCES_MAX: i64 = 6;

/// What happens when the power fails.
#[derive(Clone, Copy, Debug)]
enum Moment {
    /// Clients write.
    Load,
    /// One member of several, the others go on.
    OneMember,
    /// The space of deleted data has just been given back, or is being.
    Defragmentation,
    /// The members are starting.
    Start,
    /// A member that was away is being sent the whole state.
    Install(Step),
}

/// System calls on a file of a received state.
#[derive(Clone, Copy, Debug)]
struct Step {
    calls: &'static str,
    file: &'static str,
}

/// The state has arrived and is not on the disk.
const RECEIVED: Step = Step { calls: "fdatasync", file: "incoming.part" };
/// The store begins to take it in.
const IMPORTING: Step = Step { calls: "pread64", file: "install.snap" };
/// The store has it, and the log does not know yet.
const IMPORTED: Step = Step { calls: "unlink,unlinkat", file: "install.snap" };

/// Members on file systems of their own.
pub(crate) struct Powered {
    pub(crate) cluster: Cluster,
    /// One for each member, in their order.
    pub(crate) disks: Vec<PowerDisk>,
    // Removed last: the disks are mounted in it.
    _root: tempfile::TempDir,
}

impl Powered {
    /// `size` members on file systems of this `kind`, in `rooms` if there are any.
    pub(crate) async fn start(kind: &str, size: usize, rooms: Vec<Arc<Room>>) -> Result<Self> {
        let root = tempfile::Builder::new().prefix("tripod-power-").tempdir()?;
        // Few entries between snapshots: the log is cut all the time, and whoever was away needs the
        // whole state.
        let mut options = Options::candidate(size)?
            .flag("--snapshot-count=100")
            .flag("--snapshot-catchup-entries=50");
        options.data_root = Some(root.path().to_owned());
        options.rooms = rooms;
        let mut cluster = Cluster::prepare(options)?;
        let mut disks = Vec::new();
        for member in &mut cluster.members {
            let disk = PowerDisk::make(kind, &member.data_dir)?;
            member.data_dir = disk.path().join("data");
            disks.push(disk);
        }
        cluster.restart_missing().await?;
        Ok(Self { cluster, disks, _root: root })
    }

    /// Cuts the power of some members at the same moment and mounts what they had on disk.
    fn cut(&mut self, members: Range<usize>) -> Result<()> {
        for disk in &self.disks[members.clone()] {
            disk.cut()?;
        }
        for at in members {
            if self.cluster.members[at].is_started() {
                self.cluster.members[at].kill()?;
            }
            self.disks[at].bring_back()?;
        }
        Ok(())
    }

    async fn cut_at(&mut self, moment: Moment, random: &mut Random) -> Result<()> {
        let all = 0..self.disks.len();
        let one = random.below(self.disks.len());
        match moment {
            Moment::Load => pause(300, 1_500, random).await,
            Moment::OneMember => {
                pause(300, 1_500, random).await;
                return self.cut(one..one + 1);
            }
            Moment::Defragmentation => {
                let client = self.cluster.members[one].client();
                let defragmenting = tokio::spawn(async move {
                    client.maintenance().defragment(pb::DefragmentRequest {}).await
                });
                pause(0, 400, random).await;
                self.cut(all)?;
                // Cut short or not, both are well.
                drop(defragmenting.await?);
                return Ok(());
            }
            Moment::Start => {
                self.cut(all.clone())?;
                for member in &mut self.cluster.members {
                    member.start()?;
                }
                pause(0, 1_200, random).await;
            }
            Moment::Install(step) => self.end_in_install(one, step, random).await?,
        }
        self.cut(all)
    }

    /// Keeps a member away until it needs the whole state, and ends it as it is about to take this step with it.
    async fn end_in_install(&mut self, one: usize, step: Step, random: &mut Random) -> Result<()> {
        let Step { calls, file } = step;
        let file = self.cluster.members[one].data_dir.join("member/snap").join(file);
        let (path, inject) = (file.to_string_lossy(), format!("inject={calls}:signal=KILL"));
        let tracer = ["strace", "-D", "-f", "-qq", "-o", "/dev/null", "-P", &path, "-e", &inject];
        for absence in 1..=ABSENCES_MAX {
            self.cut(one..one + 1)?;
            // Time for more entries than the others keep.
            pause(2_000 * absence, 3_000 * absence, random).await;
            let member = &mut self.cluster.members[one];
            member.start_under(&tracer)?;
            if member.healthy_within(START_LIMIT).await.is_err() {
                let status = member.exit_within(START_LIMIT)?;
                ensure!(status.code().is_none() && file.exists(), "it ended elsewhere: {status}");
                return Ok(());
            }
        }
        bail!("the member never needed the whole state")
    }
}

async fn survives(kind: &str, size: usize) -> Result<()> {
    if may_skip("a power cut")? {
        return Ok(());
    }
    let (seed, cuts) = (seed(), number("TRIPOD_POWER_CUTS").unwrap_or(CUTS));
    eprintln!("power: {kind}, {size} members, TRIPOD_TEST_SEED={seed} TRIPOD_POWER_CUTS={cuts}");
    let moments: &[Moment] = match size {
        1 => &[Moment::Load, Moment::Defragmentation, Moment::Start],
        _ => &[
            Moment::Load,
            Moment::Install(RECEIVED),
            Moment::Defragmentation,
            Moment::Install(IMPORTING),
            Moment::OneMember,
            Moment::Install(IMPORTED),
            Moment::Start,
        ],
    };
    let mut random = Random::new(seed);
    let mut powered = Powered::start(kind, size, Vec::new()).await?;
    let urls: Vec<String> = powered.cluster.members.iter().map(Member::client_url).collect();
    let first = powered.cluster.members[0].client().revision().await?;
    let load = Load::start(urls, CLIENTS, &mut random);
    let mut changes = Vec::new();
    let mut answered = 0;
    for cut in 0..cuts {
        let moment = moments[usize::try_from(cut)? % moments.len()];
        let context = || format!("seed {seed}, cut {cut} at {moment:?}");
        powered.cut_at(moment, &mut random).await.with_context(context)?;
        powered.cluster.restart_missing().await.with_context(context)?;
        let guard = load.quiet().await;
        let checked = verify(&powered.cluster, first, &mut changes, &load, &mut random).await;
        answered = checked.with_context(context)?.answered;
        if random.chance(40) {
            compact(&powered.cluster, &changes, &mut random).await.with_context(context)?;
        }
        drop(guard);
        eprintln!("power: cut {cut} at {moment:?}: {answered} answers kept so far");
    }
    load.finish().await?;
    ensure!(answered > 100, "too little load to prove anything: {answered} answers");
    powered.cluster.close()
}

macro_rules! power_cuts {
    ($($name:ident: $kind:literal, $size:literal;)*) => {$(
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $name() -> Result<()> {
            survives($kind, $size).await
        }
    )*};
}

power_cuts! {
    a_member_alone_keeps_what_it_acknowledged_when_the_power_fails_xfs: "xfs", 1;
    a_member_alone_keeps_what_it_acknowledged_when_the_power_fails_ext4: "ext4", 1;
    three_members_keep_what_they_acknowledged_when_the_power_fails_xfs: "xfs", 3;
    three_members_keep_what_they_acknowledged_when_the_power_fails_ext4: "ext4", 3;
}

/// The home site is lost for good, and the power of the other one fails right after the last answer: what clients were told
/// to be safe there is there. Written through every member.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_the_remote_site_has_confirmed_is_on_its_disks() -> Result<()> {
    const WRITES: u64 = 30;
    if may_skip("a power cut")? {
        return Ok(());
    }
    let mut powered = Powered::start("xfs", 3, Vec::new()).await?;
    for (member, place) in powered.cluster.members.iter_mut().zip(["home", "home", "away"]) {
        member.stop()?;
        member.add_flag(format!("--center={place}"));
        member.add_flag(format!("--site={place}"));
        member.add_flag("--leader-preference=home");
    }
    powered.cluster.restart_missing().await?;
    let clients: Vec<_> = powered.cluster.members.iter().map(Member::client).collect();
    wait::eventually("a write can be that safe", START_LIMIT, || put_for_site(&clients[0], 0, 0))
        .await?;
    for number in 1..=WRITES {
        for (at, client) in clients.iter().enumerate() {
            put_for_site(client, at, number).await?;
        }
    }
    powered.disks[2].cut()?;
    for member in &mut powered.cluster.members {
        member.kill()?;
    }
    powered.disks[2].bring_back()?;
    let left = &mut powered.cluster.members[2];
    left.add_flag("--force-new-cluster=true");
    left.start()?;
    left.healthy_within(START_LIMIT).await?;
    for at in 0..clients.len() {
        let found = left.client().get(format!("through/{at}")).await?.kvs;
        let found = found.first().map(|pair| String::from_utf8_lossy(&pair.value).into_owned());
        ensure!(found == Some(WRITES.to_string()), "through member {at}: {found:?} of {WRITES}");
    }
    left.stop()?;
    Ok(())
}

/// A write that is answered only when the remote site has it.
async fn put_for_site(client: &Client, at: usize, number: u64) -> Result<()> {
    let (key, value) = (format!("through/{at}").into(), number.to_string().into());
    let mut request =
        tonic::Request::new(pb::PutRequest { key, value, ..pb::PutRequest::default() });
    request.metadata_mut().insert("tripod-durability", "site".parse()?);
    let header = client.kv().put(request).await?.into_inner().header.context("a header")?;
    ensure!(header.durability() == pb::Durability::Site, "{header:?}");
    Ok(())
}

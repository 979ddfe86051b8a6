//! What goes wrong. A fault starts, lasts until it is told to end, and then undoes what it can.

use std::time::Duration;

use tripod_test_support::random::Random;

use crate::{
    clients, member, operator,
    os::{
        self, Disk, DiskFault, LinkFault, LinkFaultKind, MILLISECOND, MachineId, Machines, SECOND,
        log_uniform,
    },
    scenario::each,
    world::{self, note, scenario},
};

/// The bytes per second of narrow links, in ascending order.
pub(crate) const NARROW_RATES: [u64; 3] = [250_000, 250_000, 1_250_000];
/// Too short to cause an election, but five times as long as the longest link without a fault.
pub(crate) const STEADY_DELAY: LinkFaultKind =
    LinkFaultKind::Delay(240 * MILLISECOND, 10 * MILLISECOND);

macro_rules! kinds {
    ($($kind:ident = $effect:literal,)*) => {
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub(crate) enum Kind { $($kind,)* }

        impl Kind {
            pub(crate) const ALL: &[Self] = &[$(Self::$kind,)*];

            /// Returns the figure that counts how often it has affected something.
            pub(crate) fn effect(self) -> &'static str {
                match self { $(Self::$kind => $effect,)* }
            }
        }
    };
}

kinds! {
    Partition = "partition",
    OneWay = "one-way partition",
    Partial = "partial partition",
    Delay = "delay",
    Loss = "packet loss",
    Resets = "connection reset",
    Narrow = "narrow link",
    Kill = "kill",
    Stop = "graceful stop",
    Pause = "pause",
    PowerCut = "power cut",
    PowerCutInIo = "power cut during I/O",
    SlowDisk = "slow disk",
    HungDisk = "hung disk",
    FullDisk = "full disk",
    DiskErrors = "disk errors",
    BitFlip = "flipped bit",
    Wipe = "wiped disk",
    Rollback = "older disk",
    ForeignDisk = "another member's disk",
    ClockJump = "clock jump",
    Compact = "compaction",
    Defragment = "defragmentation",
    MoveLeader = "leadership transfer",
    Membership = "membership change",
    Address = "address change",
    SiteLoss = "promotion",
}

/// Returns the figures that a batch must have. Storms leave out the phases that some belong to.
pub(crate) fn effects(
    has_only_storms: bool,
    is_planned: bool,
) -> impl Iterator<Item = &'static str> {
    let others = [
        "lost or torn write",
        "clock drift",
        "killed command",
        "failback",
        "snapshots installed",
        "permissions checked",
        "operations checked",
        "watch events checked",
        "leases checked",
        "locks checked",
    ];
    let later = crate::latent::EFFECTS
        .into_iter()
        .chain(["leaders added during a fault", "safe restarts checked"]);
    Kind::ALL
        .iter()
        // Planned changes need a manifest, in which a member has fixed ports.
        .filter(move |kind| !is_planned || **kind != Kind::Address)
        .map(|kind| kind.effect())
        .chain(crate::planned::EFFECTS.into_iter().filter(move |_| is_planned))
        .chain(others)
        .chain(later.filter(move |_| !has_only_storms))
}

impl Kind {
    /// Returns whether it destroys synced data.
    pub(crate) fn is_damage(self) -> bool {
        matches!(self, Self::BitFlip | Self::Wipe | Self::Rollback | Self::ForeignDisk)
    }
}

/// One fault.
pub(crate) struct Fault {
    pub(crate) id: usize,
    pub(crate) kind: Kind,
    /// The machines that it is aimed at. Not empty.
    pub(crate) targets: Machines,
    pub(crate) random: Random,
}

/// Returns a member, the leader more often than the others.
pub(crate) fn any_member(random: &mut Random) -> MachineId {
    let leaders: Vec<_> = each(member::select(|it| it.is_leader && it.is_wanted)).collect();
    if !leaders.is_empty() && random.chance(40) {
        return *random.pick(&leaders);
    }
    *random.pick(&each(member::wanted()).collect::<Vec<_>>())
}

/// Returns a member, some members, a center, a site or all members.
pub(crate) fn any_targets(random: &mut Random) -> Machines {
    let (scenario, one) = (scenario(), any_member(random));
    let center = scenario.hosts[one].center;
    match random.weighted(&[55, 15, 10, 10, 10]) {
        0 => 1 << one,
        1 => 1 << one | random.bits() as Machines & scenario.all_members(),
        2 => scenario.in_centers(|other| other == center),
        3 => scenario.site_of(center),
        _ => scenario.all_members(),
    }
}

impl Fault {
    /// Injects the fault, and removes it once `end` has resolved. Returns the machines that it hit.
    pub(crate) async fn run(mut self, end: impl Future<Output = ()>) -> Machines {
        let count = u64::from(Kind::ALL[..=Kind::ForeignDisk as usize].contains(&self.kind));
        world::with(|world| world.faults_started += count);
        let random = &mut self.random;
        match self.kind {
            Kind::Partition | Kind::OneWay | Kind::Partial => {
                self.link(LinkFaultKind::Down, end).await
            }
            Kind::Delay => {
                let jitter = log_uniform(random, 10 * MILLISECOND, 1_500 * MILLISECOND);
                // The longer ones outlast link tests and transfers, as behind an overfull buffer.
                let steady = match jitter > 300 * MILLISECOND {
                    true => LinkFaultKind::Delay(jitter, 10 * MILLISECOND),
                    false => STEADY_DELAY,
                };
                let delay = *random.pick(&[LinkFaultKind::Delay(0, jitter), steady]);
                self.link(delay, end).await;
            }
            Kind::Loss => {
                let percent = *random.pick(&[2, 10, 30]);
                self.link(LinkFaultKind::Loss(percent), end).await;
            }
            Kind::Resets => {
                let percent = *random.pick(&[1, 5, 30]);
                self.link(LinkFaultKind::Resets(percent), end).await;
            }
            Kind::Narrow => {
                let rate = *random.pick(&NARROW_RATES);
                self.link(LinkFaultKind::Narrow(rate), end).await;
            }
            Kind::SlowDisk => {
                let delay = *random.pick(&[30, 150, 800, 800, 800]) * MILLISECOND;
                self.disk(DiskFault::Slow(delay), end).await;
            }
            Kind::HungDisk => self.disk(DiskFault::Hung, end).await,
            Kind::FullDisk => self.disk(DiskFault::Full, end).await,
            Kind::DiskErrors => {
                let percent = *random.pick(&[1, 5, 100]);
                self.disk(DiskFault::Errors(percent), end).await;
            }
            Kind::Kill | Kind::Stop | Kind::PowerCut | Kind::PowerCutInIo => self.stop(end).await,
            Kind::Pause => self.pause(end).await,
            Kind::BitFlip | Kind::Wipe | Kind::Rollback | Kind::ForeignDisk => {
                self.damage(end).await
            }
            Kind::ClockJump => {
                let seconds = random.between(-3_600, 3_600);
                self.begin(format_args!("{seconds} s"));
                self.took_effect();
                self.members().for_each(|id| {
                    os::with(|it| it.machines[id].wall_offset = seconds * SECOND as i64)
                });
                end.await;
                self.members().for_each(|id| os::with(|it| it.machines[id].wall_offset = 0));
            }
            Kind::Compact
            | Kind::Defragment
            | Kind::MoveLeader
            | Kind::Membership
            | Kind::Address => {
                if operator::maintain(self.kind, random).await.is_ok() {
                    self.took_effect();
                }
            }
            Kind::SiteLoss => self.lose_site(end).await,
        }
        world::with(|world| world.faults_ended += count);
        self.targets
    }

    fn members(&self) -> impl Iterator<Item = MachineId> + use<> {
        each(self.targets & scenario().all_members())
    }

    fn begin(&self, detail: impl std::fmt::Display) {
        let names = scenario().names(self.targets);
        note(format_args!("fault {}: {:?} of {names} {detail}", self.id, self.kind));
    }

    fn ended(&self) {
        note(format_args!("fault {} ends", self.id));
    }

    fn took_effect(&self) {
        os::with(|kernel| kernel.record_effect(self.kind.effect()));
    }

    async fn link(&mut self, kind: LinkFaultKind, end: impl Future<Output = ()>) {
        let mut others = scenario().in_centers(|_| true) & !self.targets;
        if let Some(tiebreaker) = scenario().tiebreaker().filter(|_| self.random.chance(70)) {
            others |= 1 << tiebreaker;
        }
        if self.kind == Kind::Partial {
            let peers: Vec<_> = each(others & member::wanted()).collect();
            others = if peers.is_empty() { 0 } else { 1 << self.random.pick(&peers) };
        }
        let mut directions = vec![(self.targets, others), (others, self.targets)];
        if self.kind == Kind::OneWay {
            directions.remove(self.random.below(2));
        }
        let (from, to) = directions[0];
        self.begin(format_args!(
            "({kind:?} from {} to {})",
            scenario().names(from),
            scenario().names(to)
        ));
        let set = |kind| {
            for (index, &(from, to)) in directions.iter().enumerate() {
                let fault = LinkFault { from, to, kind, effect: self.kind.effect(), free_at: 0 };
                os::with(|kernel| kernel.net.faults.insert((self.id, index), fault));
            }
        };
        let begin = async {
            // Half of the long delays build up, and leave no gap that would cause an election.
            if let LinkFaultKind::Delay(time, jitter) = kind
                && time > 300 * MILLISECOND
                && time % 4 >= 2
            {
                for step in 1..8 {
                    set(LinkFaultKind::Delay(time * step / 8, jitter));
                    os::sleep(250 * MILLISECOND).await;
                }
            }
            set(kind);
            std::future::pending::<()>().await;
        };
        futures::future::select(std::pin::pin!(begin), std::pin::pin!(end)).await;
        os::with(|kernel| kernel.net.faults.retain(|(id, _), _| *id != self.id));
        self.ended();
    }

    async fn disk(&self, fault: DiskFault, end: impl Future<Output = ()>) {
        self.begin(format_args!("({fault:?})"));
        for id in self.members() {
            os::with(|kernel| kernel.disk_faults.insert((self.id, id), fault));
        }
        end.await;
        os::with(|kernel| kernel.disk_faults.retain(|(id, _), _| *id != self.id));
        self.ended();
    }

    async fn stop(&mut self, end: impl Future<Output = ()>) {
        self.begin("");
        let members = self.targets & scenario().all_members();
        for id in self.members() {
            member::with(id, |member| member.holds += 1);
            let stop = || member::with(id, |member| member.stop.take());
            let has_effect = member::process(id).is_some()
                && match self.kind {
                    Kind::Kill => member::kill(id),
                    Kind::Stop => stop().is_some_and(|stop| stop.send(()).is_ok()),
                    Kind::PowerCutInIo => {
                        let cut = Some((self.random.below(30), members));
                        os::with(|kernel| kernel.machines[id].power_cut_after = cut);
                        false
                    }
                    _ => true,
                };
            if has_effect {
                self.took_effect();
            }
        }
        if self.kind == Kind::PowerCut {
            os::with(|kernel| kernel.cut_power(members));
        }
        end.await;
        for id in self.members() {
            let is_free = member::with(id, |member| {
                member.holds -= 1;
                member.holds == 0
            });
            os::with(|kernel| {
                kernel.machines[id].is_on |= is_free;
                kernel.machines[id].power_cut_after = None;
            });
        }
        self.ended();
    }

    async fn pause(&self, end: impl Future<Output = ()>) {
        self.begin("");
        let processes: Vec<_> = self.members().filter_map(member::process).collect();
        for process in &processes {
            os::with(|kernel| kernel.pause(*process));
            self.took_effect();
        }
        end.await;
        processes.iter().for_each(|process| os::with(|kernel| kernel.resume(*process)));
        self.ended();
    }

    /// Destroys synced data of one member, which the others can replace. Older copies may be put back
    /// on any number of members, which Raft does not allow for. They may be from before the first start.
    async fn damage(&mut self, end: impl Future<Output = ()>) {
        let is_voter = |id: &MachineId| scenario().is_voter(*id);
        let is_safe = each(member::wanted()).filter(is_voter).count() >= 3
            && member::select(|it| it.is_wanted && it.serving.is_none()) == 0
            && world::with(|world| !world.needs_operator);
        if !is_safe {
            return;
        }
        world::with(|world| {
            (world.has_damage, world.needs_operator) = (true, true);
            world.repairs_itself = matches!(self.kind, Kind::BitFlip | Kind::Wipe);
        });
        self.targets &= member::wanted();
        if self.kind != Kind::Rollback || self.targets == 0 {
            self.targets = 1 << any_member(&mut self.random);
        } else if self.random.chance(60) {
            // One member keeps the history that the others lose.
            self.targets = member::wanted() & !(1 << any_member(&mut self.random));
        }
        let others: Vec<_> = each(member::wanted() & !self.targets).collect();
        let mut copies = Vec::new();
        for id in self.members() {
            let source =
                if self.kind == Kind::ForeignDisk { *self.random.pick(&others) } else { id };
            let mut copy: Disk = os::with(|kernel| kernel.machines[source].disk.clone());
            copy.lose_power(&mut self.random);
            copies.push((id, source, copy));
        }
        end.await;
        if self.kind == Kind::Rollback {
            crate::safety::observe_amnesia(self.targets);
            if world::with(|world| world.record.is_forked) && self.random.chance(20) {
                note("the older disks are empty");
                world::with(|world| world.has_discarded_data = true);
                world::count("wiped majorities");
                for (.., copy) in &mut copies {
                    copy.wipe("/data");
                }
            }
        }
        for (id, source, copy) in copies {
            let was_serving = member::kill(id) && member::with(id, |it| it.serving.is_some());
            let detail = os::with(|kernel| {
                let disk = &mut kernel.machines[id].disk;
                match self.kind {
                    // After a power cut, a corrupt last record cannot be told from a torn one.
                    Kind::BitFlip if !was_serving => None,
                    Kind::BitFlip => {
                        disk.write_back();
                        let dirs = ["/data/member/wal", "/data/member/store"];
                        let dirs = [&dirs[..1], &dirs[1..], &dirs[..]]
                            [self.random.weighted(&[60, 25, 15])];
                        let flip = |dir: &&str| {
                            // The tail is the hardest to tell from a torn write.
                            let (name, at) = disk.flip_bit(dir, 70, &mut self.random)?;
                            Some(format!("in {dir}/{name} at {at} "))
                        };
                        dirs.iter().filter_map(flip).reduce(|a, b| a + &b)
                    }
                    Kind::Wipe => {
                        let dir = self.random.pick(&[
                            "/data",
                            "/data",
                            "/data/member/wal",
                            "/data/member/store",
                        ]);
                        disk.wipe(dir).then(|| format!("in {dir}"))
                    }
                    _ => {
                        *disk = copy;
                        Some(format!("from {}", scenario().hosts[source].name))
                    }
                }
            });
            if let Some(detail) = detail {
                self.begin(detail);
                self.took_effect();
            }
        }
    }

    /// Loses the primary site or the link to it, and has the operator promote the remote site.
    async fn lose_site(&mut self, end: impl Future<Output = ()>) {
        if scenario().remote_site() == 0 || world::with(|world| world.has_damage) {
            return;
        }
        world::with(|world| world.needs_operator = true);
        let mut random = self.random.fork();
        self.targets = scenario().primary_site();
        self.kind = *random.pick(&[Kind::Partition, Kind::PowerCut]);
        // The remote site may lose power at the same moment, and return first.
        let remote = scenario().remote_site() & scenario().all_members();
        let outage =
            Self { id: self.id, kind: Kind::PowerCut, targets: remote, random: random.fork() };
        let promote = async {
            if random.chance(45) {
                Box::pin(outage.run(os::sleep(SECOND))).await;
            }
            os::sleep(log_uniform(&mut random, 500 * MILLISECOND, 6 * SECOND)).await;
            operator::run_killed(operator::Command::Promote, 1 + random.below(3), &mut random)
                .await;
            if random.chance(50) {
                let _ = operator::maintain(Kind::Compact, &mut random).await;
            }
            end.await;
        };
        world::with(|world| world.faults_started += 1);
        match self.kind {
            Kind::Partition => self.link(LinkFaultKind::Down, promote).await,
            _ => self.stop(promote).await,
        }
        world::with(|world| world.faults_ended += 1);
        if random.chance(60) {
            os::sleep(log_uniform(&mut random, 500 * MILLISECOND, 6 * SECOND)).await;
            operator::run_killed(operator::Command::Failback, 1 + random.below(3), &mut random)
                .await;
        }
    }
}

/// Gives the links in one direction a fault until `end` has resolved.
pub(crate) async fn disturb_link(
    id: usize,
    from: Machines,
    to: Machines,
    kind: LinkFaultKind,
    end: impl Future<Output = ()>,
) {
    let [source, target] = [from, to].map(|machines| scenario().names(machines));
    note(format_args!("fault {id}: {kind:?} from {source} to {target}"));
    world::with(|world| world.faults_started += 1);
    let fault = LinkFault { from, to, kind, effect: "link between sites", free_at: 0 };
    os::with(|kernel| kernel.net.faults.insert((id, 0), fault));
    end.await;
    os::with(|kernel| kernel.net.faults.remove(&(id, 0)));
    world::with(|world| world.faults_ended += 1);
    note(format_args!("fault {id} ends"));
}

/// Returns a client of any member, for a maintenance request.
pub(crate) fn any_client(random: &mut Random) -> (MachineId, tripod_test_support::client::Client) {
    let member = any_member(random);
    (member, clients::connect(member, Duration::from_secs(10)))
}

//! Members of a manifest that start with an empty, outdated or damaged directory, and get no help.

use std::time::Duration;

use tripod_test_support::random::Random;

use crate::{
    clients,
    director::{Faults, OUTAGES, UNTIL_END},
    faults::{self, Kind},
    health::{self, Write},
    member, operator,
    os::{self, Disk, LinkFault, LinkFaultKind, MachineId, Machines, SECOND, Time},
    planned,
    scenario::each,
    world::{self, note, scenario, violation},
};

/// The figures that a batch of these seeds must have.
pub(crate) const EFFECTS: [&str; 9] = [
    "empty members repaired",
    "outdated members repaired",
    "damaged members repaired",
    "forgotten writes protected",
    "forgotten promotions protected",
    "directories set aside",
    "second clusters prevented",
    "corrupt stores found after the start",
    "snapshots resumed",
];
const STORE: &str = "/data/member/store";
/// The age from which the peers must notice a copy of a directory.
const COPY_AGE: Time = 10 * SECOND;
/// How long a member is watched that must not take part.
const WAIT: Time = 15 * SECOND;

/// Leaves a healthy cluster. It needs at least three voters.
pub(crate) async fn run(random: &mut Random) {
    if scenario().centers > 1 && random.chance(35) {
        operator::repair(random).await;
        world::with(|world| world.needs_operator = true);
        match random.chance(40) {
            true => planned::switch_over(random).await,
            false => forget_promotion(random).await,
        }
    }
    for _ in 0..=random.below(2) {
        operator::repair(random).await;
        match random.weighted(&[20, 15, 65]) {
            0 => forget_writes(random).await,
            1 => unmount_majority(random).await,
            _ => lose_directory(random).await,
        }
    }
    if voters().len() >= 3 && random.chance(30) {
        flip_old_bit(random).await;
    }
    let tuning = &scenario().tuning;
    if voters().len() >= 3 && tuning.snapshot_count + tuning.snapshot_catch_up_entries <= 150 {
        operator::repair(random).await;
        interrupt_snapshot(random).await;
    }
}

/// Writes values that do not compress, each under a key of its own.
async fn fill(through: MachineId, prefix: &str, count: usize, bytes: usize, random: &mut Random) {
    let client = clients::connect(through, Duration::from_secs(5));
    for number in 0..count {
        let value = (0..bytes / 8).flat_map(|_| random.bits().to_le_bytes()).collect();
        let _ = clients::put_at_quorum(&client, format!("{prefix}/{number}"), value).await;
    }
}

/// A member needs a snapshot of several chunks over a narrow link, and the transfer keeps being
/// interrupted. Phase 5 compares what it has received.
async fn interrupt_snapshot(random: &mut Random) {
    const INTERRUPTIONS: [Kind; 6] = [
        Kind::Kill,
        Kind::PowerCut,
        Kind::PowerCutInIo,
        Kind::Resets,
        Kind::MoveLeader,
        Kind::Compact,
    ];
    let (id, mut outage, mut faults) =
        (pick(member::wanted(), random), Faults::default(), Faults::default());
    let through = pick(member::wanted() & !(1 << id), random);
    outage.start(Kind::PowerCut, 1 << id, UNTIL_END, random.fork());
    fill(through, "large", 35, 100_000, random).await;
    // The leader purges its log.
    fill(through, "small", 160, 8, random).await;
    os::sleep(random.bits() % COPY_AGE).await;
    faults.start(Kind::Narrow, 1 << id, UNTIL_END, random.fork());
    outage.end().await;
    for _ in 0..2 + random.below(4) {
        os::sleep(SECOND + random.bits() % (7 * SECOND)).await;
        let target = if random.chance(70) { id } else { faults::any_member(random) };
        faults.start(*random.pick(&INTERRUPTIONS), 1 << target, SECOND, random.fork());
    }
    faults.end().await;
}

/// Flips a bit in a store that is too large for a start to verify, while other faults come and go.
async fn flip_old_bit(random: &mut Random) {
    let (id, mut faults) = (pick(member::wanted(), random), Faults::default());
    fill(voters()[0], "bulk", 30, 100_000, random).await;
    os::sleep(COPY_AGE).await;
    world::with(|it| (it.has_damage, it.repairs_itself) = (true, true));
    member::kill(id);
    let flipped = os::with(|kernel| {
        kernel.machines[id].disk.write_back();
        kernel.machines[id].disk.flip_bit(STORE, 0, random)
    });
    note(format_args!("{} has a flipped bit in {flipped:?}", scenario().hosts[id].name));
    let damage = || {
        let (name, at) = flipped.as_ref()?;
        os::with(|kernel| kernel.machines[id].disk.peek(&format!("{STORE}/{name}"), *at))
    };
    // Nothing verifies padding, which was zero, or what remains of a truncated write after a seal.
    let is_sealed = flipped.as_ref().is_some_and(|(name, _)| {
        let next = u64::from_str_radix(&name[..16], 16).expect("a segment has a number") + 1;
        os::with(|kernel| kernel.machines[id].disk.exists(&format!("{STORE}/{next:016x}.wal")))
    });
    let before = damage().filter(|bytes| is_sealed && bytes[0].count_ones() != 1);
    planned::disturb(&mut faults, random).await;
    os::sleep(random.bits() % (5 * SECOND)).await;
    faults.end().await;
    operator::repair(random).await;
    // Also if nothing reads that part of the store.
    os::sleep(2 * WAIT).await;
    if before.is_some() && damage() == before {
        violation("repair", format_args!("{} keeps its flipped bit", scenario().hosts[id].name));
    }
}

fn pick(machines: Machines, random: &mut Random) -> MachineId {
    *random.pick(&each(machines).collect::<Vec<_>>())
}

fn voters() -> Vec<MachineId> {
    each(member::wanted()).filter(|id| scenario().is_voter(*id)).collect()
}

fn expect_self_repair(id: MachineId) {
    // A primary site that restarts cannot tell an empty remote site from one that was promoted.
    let is_site = scenario().remote_site() & scenario().all_members() == 1 << id;
    world::with(|it| (it.has_damage, it.repairs_itself, it.needs_operator) = (true, true, is_site));
}

async fn older_disk(id: MachineId, random: &mut Random) -> Disk {
    let mut copy: Disk = os::with(|kernel| kernel.machines[id].disk.clone());
    copy.lose_power(random);
    os::sleep(COPY_AGE).await;
    copy
}

/// Loses a member's directory, and may then put a copy from before that back.
async fn lose_directory(random: &mut Random) {
    let (id, kind) = (pick(member::wanted(), random), random.below(3));
    if voters().len() < 3 && scenario().is_voter(id) {
        return;
    }
    let (copy, dir) = (older_disk(id, random).await, *random.pick(&["/data", "/data/member"]));
    let mut disk: Disk = os::with(|kernel| kernel.machines[id].disk.clone());
    match kind {
        0 => drop(disk.wipe(dir)),
        1 => disk = copy.clone(),
        _ if random.chance(25) => {
            disk.wipe("/data/member/wal");
            disk.wipe(STORE);
        }
        _ => disk.garble(dir, random),
    }
    replace_disk(id, disk, EFFECTS[kind], random).await;
    if random.chance(25) {
        os::sleep(COPY_AGE).await;
        replace_disk(id, copy, EFFECTS[1], random).await;
    }
}

/// Checks that a member gets over `disk`, while other faults come and go.
async fn replace_disk(id: MachineId, disk: Disk, figure: &'static str, random: &mut Random) {
    let (name, mut faults) = (&scenario().hosts[id].name, Faults::default());
    note(format_args!("{name} is to be one of the {figure}"));
    expect_self_repair(id);
    member::kill(id);
    let old = member::with(id, |member| member.serving.take());
    os::with(|kernel| kernel.machines[id].disk = disk);
    if figure == EFFECTS[1] {
        // Otherwise it might reach none of the peers that know better.
        os::sleep(SECOND).await;
    } else if random.chance(30) {
        faults.start(
            *random.pick(&OUTAGES),
            member::wanted() & !(1 << id),
            5 * SECOND,
            random.fork(),
        );
        os::sleep(5 * SECOND).await;
    }
    planned::disturb(&mut faults, random).await;
    os::sleep(random.bits() % (5 * SECOND)).await;
    faults.end().await;
    operator::repair(random).await;
    let new = member::with(id, |member| member.serving);
    if new.zip(old).is_none_or(|(new, old)| new.member_id == old.member_id) {
        violation("repair", format_args!("{name} has kept its ID"));
    }
    world::count(figure);
}

/// A voter forgets writes, and meets only voters that never had them. Together they are a majority.
async fn forget_writes(random: &mut Random) {
    let mut others = voters();
    if others.len() < 3 {
        return;
    }
    let count = (others.len() - 1) / 2;
    let mut take = || others.remove(random.below(others.len()));
    let (id, behind) = (take(), (0..count).fold(0, |set: Machines, _| set | 1 << take()));
    let copy = older_disk(id, random).await;
    let (mut first, mut second) = (Faults::default(), Faults::default());
    first.start(Kind::PowerCut, behind, UNTIL_END, random.fork());
    os::sleep(SECOND).await;
    health::check_writes(1 << id, Write::Quorum, "without a minority").await;
    second.start(Kind::PowerCut, member::wanted() & !behind & !(1 << id), UNTIL_END, random.fork());
    first.start(Kind::PowerCut, 1 << id, UNTIL_END, random.fork());
    os::sleep(SECOND).await;
    note(format_args!("{} gets an older disk", scenario().hosts[id].name));
    expect_self_repair(id);
    os::with(|kernel| kernel.machines[id].disk = copy);
    first.end().await;
    let end = os::now() + WAIT;
    while os::now() < end {
        let client = clients::connect(pick(behind, random), Duration::from_secs(1));
        if clients::put_at_quorum(&client, "probe".to_owned(), Vec::new()).await.is_ok() {
            violation("durability", "an outdated member has helped to elect a leader");
        }
        os::sleep(SECOND).await;
    }
    second.end().await;
    operator::repair(random).await;
    world::count(EFFECTS[3]);
}

/// All members but one start without their disks, which return later. That one fails before or after.
pub(crate) async fn unmount_majority(random: &mut Random) {
    let (intact, mut faults) = (1 << pick(member::wanted(), random), Faults::default());
    let others = member::wanted() & !intact;
    os::sleep(COPY_AGE).await;
    note(format_args!("{} start without their disks", scenario().names(others)));
    faults.start(Kind::PowerCut, member::wanted(), UNTIL_END, random.fork());
    os::sleep(SECOND).await;
    let disks: Vec<Disk> =
        each(others).map(|id| os::with(|it| it.machines[id].disk.clone())).collect();
    each(others).for_each(operator::move_data_aside);
    each(others).for_each(|id| member::with(id, |member| member.holds += 1));
    faults.end().await;
    os::with(|kernel| each(others).for_each(|id| kernel.machines[id].is_on = true));
    os::sleep(SECOND).await;
    each(others).for_each(|id| member::with(id, |member| member.holds -= 1));
    os::sleep(*random.pick(&[0, 2 * SECOND])).await;
    faults.start(*random.pick(&OUTAGES), intact, UNTIL_END, random.fork());
    faults.start(
        Kind::Kill,
        others & random.bits() as Machines | 1 << pick(others, random),
        SECOND,
        random.fork(),
    );
    os::sleep(WAIT).await;
    if member::select(|member| member.serving.is_some()) & others != 0 {
        violation("durability", "members without data have founded a second cluster");
    }
    for (id, disk) in each(others).zip(disks) {
        member::kill(id);
        os::with(|kernel| kernel.machines[id].disk = disk);
    }
    faults.end().await;
    operator::repair(random).await;
    world::count(EFFECTS[6]);
}

/// A remote member forgets a promotion, and then reaches only the primary site, which still runs.
async fn forget_promotion(random: &mut Random) {
    let remote = scenario().remote_site() & scenario().all_members();
    let mut faults = Faults::default();
    if remote.count_ones() < 3 {
        return;
    }
    faults.start(Kind::Partition, scenario().primary_site(), UNTIL_END, random.fork());
    operator::promote_or_fail().await;
    let id = pick(remote, random);
    note(format_args!("{} loses its disk, and changes sides", scenario().hosts[id].name));
    world::with(|world| world.has_damage = true);
    operator::move_data_aside(id);
    os::with(|kernel| {
        for fault in kernel.net.faults.values_mut() {
            (fault.from, fault.to) = (fault.from & !(1 << id), fault.to & !(1 << id));
        }
        let others = remote & !(1 << id);
        for (index, (from, to)) in [(others, 1 << id), (1 << id, others)].into_iter().enumerate() {
            let (kind, effect) = (LinkFaultKind::Down, Kind::Partition.effect());
            kernel.net.faults.insert((0, index), LinkFault { from, to, kind, effect, free_at: 0 });
        }
    });
    os::sleep(WAIT).await;
    if member::with(id, |member| member.serving.is_some()) {
        violation("fencing", "a member has forgotten a promotion, and rejoined the old epoch");
    }
    os::with(|kernel| kernel.net.faults.clear());
    faults.end().await;
    world::count(EFFECTS[4]);
}

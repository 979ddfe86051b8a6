//! The checks of liveness, of `status` and of waste.

use std::{collections::BTreeSet, time::Duration};

use anyhow::{Context as _, Result, ensure};
use tripod::{
    centers::deploy::rendered::PEER_PORT,
    deployment::{Health, MemberState},
};
use tripod_proto::etcdserverpb as pb;
use tripod_test_support::random::Random;

use crate::{
    blame::{self, Truth},
    clients,
    faults::{Kind, NARROW_RATES},
    member, operator,
    os::{self, MILLISECOND, MachineId, Machines, SECOND, Time},
    scenario::{WAL_SEGMENT_BYTES_MIN, each},
    world::{self, note, scenario, violation},
};

/// How long after a quorum has become healthy its writes must succeed.
const RECOVERY_TIME_MAX: Time = 25 * SECOND;
/// How long writes must then keep succeeding.
const STABLE_TIME: Time = 5 * SECOND;
/// The longest that such a write may take: several round trips, but not a slow member's sync.
const WRITE_TIME_MAX: Duration = Duration::from_millis(700);
/// How long a fault may last before `status` must show it.
pub(crate) const DETECTION_TIME: Time = 15 * SECOND;
/// How long members get to converge once the clients have stopped.
const CONVERGENCE_TIME_MAX: Time = 40 * SECOND;
/// What is written at once while a member is slow.
const BURST_BYTES: usize = 3_000_000;
/// Bytes per second that a member may receive from its peers without any writes.
const IDLE_BYTES_PER_S: u64 = 60_000;
/// How often a member may receive the data: forwarded, appended, in a snapshot, and once more.
const COPIES_MAX: u64 = 4;
const APPEND_BYTES_MAX: u64 = 2 << 20;
/// What a link test sends to each voter. One test per second is allowed for.
const LINK_TEST_BYTES: u64 = 160 << 10;
/// Connection attempts per second and member, including those of clients.
const CONNECTS_PER_S_MAX: u64 = 40;
/// Polls per second and member that find nothing and do not wait. Each log sync makes one, and a
/// busy loop makes this many in 10 ms.
const BUSY_POLLS_PER_S_MAX: u64 = 10_000;

/// Checks a cluster in which `faults` remain on the members `faulty`, and a quorum is healthy.
/// Returns whether `status` has promised that it would survive another failure too.
pub(crate) async fn check_degraded(faulty: Machines, faults: &[Kind], random: &mut Random) -> bool {
    let (started, before) = (os::now(), traffic());
    let leaders = member::select(|member| member.is_leader);
    let is_voter = |id: &MachineId| scenario().is_voter(*id);
    // As in etcd, a member that is cut off from the leader alone cannot serve.
    let cut_off = os::with(|kernel| {
        let partial = kernel.net.faults.values().filter(|it| it.effect == Kind::Partial.effect());
        partial.fold(0, |machines, fault| machines | fault.to)
    });
    let healthy: Vec<_> = each(member::wanted() & !faulty & !cut_off).filter(is_voter).collect();
    let clients: Vec<_> = healthy.iter().map(|id| clients::connect(*id, WRITE_TIME_MAX)).collect();
    // Heartbeats get through between two resets, but a large entry does not.
    if let (Some(leader), [Kind::Resets]) = (each(leaders & faulty).next(), faults) {
        let client = clients::connect(leader, WRITE_TIME_MAX);
        let _ = clients::put_at_quorum(&client, "bulk/0".to_owned(), vec![1; 1_000_000]).await;
    }
    let (mut stable_since, mut revision) = (started, 0);
    // As in etcd, a change of permissions rejects the writes that it overtakes.
    world::with(|world| world.keeps_permissions = true);
    for (id, client) in healthy.iter().zip(&clients).cycle() {
        match clients::put_at_quorum(client, "probe".to_owned(), Vec::new()).await {
            Ok(written) if os::now() - stable_since >= STABLE_TIME => {
                revision = written;
                break;
            }
            Ok(_) => {}
            Err(error) if os::now() - started > RECOVERY_TIME_MAX => {
                let name = &scenario().hosts[*id].name;
                violation("liveness", format_args!("a write through {name} fails: {error:#}"));
            }
            Err(_) => stable_since = os::now(),
        }
        os::sleep(250 * MILLISECOND).await;
    }
    world::with(|world| world.keeps_permissions = false);
    note("the healthy quorum accepts writes");
    let is_slow = faults.iter().all(|kind| matches!(kind, Kind::Narrow | Kind::SlowDisk));
    if is_slow {
        let value = vec![1; *random.pick(&[100_000, 1_000_000])];
        let put = |number| {
            let client = &clients[number % clients.len()];
            clients::put_at_quorum(client, format!("bulk/{}", number % 8), value.clone())
        };
        futures::future::join_all((0..BURST_BYTES / value.len()).map(put)).await;
    }
    let newest = each(member::wanted()).map(|id| member::with(id, |it| it.revision)).max();
    let handover_deadline = os::now() + RECOVERY_TIME_MAX;
    os::sleep(DETECTION_TIME).await;
    let truth = Truth { faulty, faults, first_leaders: leaders };
    let mut is_healthy =
        scenario().is_managed && check_status(&truth, revision, handover_deadline).await;
    // Each check waits for the members that are unreachable.
    let end = os::now() + DETECTION_TIME;
    for _ in (1..scenario().status_checks).take_while(|_| os::now() < end) {
        if !is_healthy {
            os::sleep(random.bits() % (SECOND / 2)).await;
            is_healthy = check_status(&truth, revision, handover_deadline).await;
        }
    }
    // Repeated resets and restarts make it necessary to send data again, also to a leader's followers.
    let retried = match faults
        .iter()
        .any(|it| matches!(it, Kind::Resets | Kind::DiskErrors | Kind::FullDisk))
    {
        true if faults.contains(&Kind::Resets) && leaders & faulty != 0 => Machines::MAX,
        true => faulty,
        false => 0,
    };
    check_waste(&before, retried);
    check_connections(&before);
    // A slow member may take as long as the data needs on the narrowest link.
    while let behind @ 1.. =
        member::select(|it| is_slow && it.is_wanted && Some(it.revision) < newest)
    {
        check_waste(&before, 0);
        // Each new segment takes several syncs, so such a log can be slower than the clients.
        let is_outpaced = faults.contains(&Kind::SlowDisk)
            && scenario().tuning.wal_segment_bytes == WAL_SEGMENT_BYTES_MIN
            && os::now() - started > 60 * SECOND;
        world::with(|world| world.is_quiet = is_outpaced);
        let bytes = world::with(|world| world.record.bytes_written) * scenario().members as u64;
        if (os::now() - started) / SECOND > 60 + COPIES_MAX * bytes / NARROW_RATES[0] {
            violation("liveness", format_args!("{} do not catch up", scenario().names(behind)));
        }
        os::sleep(SECOND).await;
    }
    if world::with(|world| std::mem::take(&mut world.is_quiet)) {
        world::count("workloads paused for a slow disk");
    }
    let remote = scenario().remote_site() & scenario().all_members();
    if 2 * (faulty & remote).count_ones() < remote.count_ones() {
        check_writes(member::wanted(), Write::Default, "with a majority of the remote site").await;
    } else if scenario().falls_back() || remote == 0 && scenario().centers > 1 {
        check_writes(member::wanted(), Write::Default, "without the remote site").await;
    }
    if is_healthy {
        // `status` answers for the effects of past I/O errors. The next one is another failure.
        os::with(|it| it.disk_faults.retain(|_, fault| !matches!(fault, os::DiskFault::Errors(_))));
    }
    is_healthy
}

/// Checks that a new cluster, which `status` has just called healthy, is ready for `site` writes.
pub(crate) async fn check_ready() {
    let Some(leader) = each(member::select(|member| member.is_leader)).next() else { return };
    if let Err(error) = clients::connect(leader, WRITE_TIME_MAX).put("probe", "").await
        && format!("{error:#}").contains("cannot provide site durability")
    {
        violation("status", format_args!("it is healthy, but a write fails: {error:#}"));
    }
}

/// The durability of a write.
#[derive(Clone, Copy)]
pub(crate) enum Write {
    /// That of the manifest.
    Default,
    Quorum,
}

/// Checks that one of `members` accepts a write in time. `when` completes the violation's message.
pub(crate) async fn check_writes(members: Machines, write: Write, when: &str) {
    check_writes_from(os::now(), members, write, when).await;
}

/// Like [`check_writes`], but `needed` may first have to get a snapshot through a narrow link.
pub(crate) async fn check_writes_after_copy(
    needed: Machines,
    members: Machines,
    write: Write,
    when: &str,
) {
    let bytes = world::with(|world| world.record.bytes_written) * u64::from(needed.count_ones());
    // The clients can write faster than that link carries.
    world::with(|world| world.is_quiet = needed != 0);
    check_writes_from(os::now() + bytes / NARROW_RATES[0] * SECOND, members, write, when).await;
    world::with(|world| world.is_quiet = false);
}

async fn check_writes_from(started: Time, members: Machines, write: Write, when: &str) {
    let write_through = async |id| loop {
        let client = clients::connect(id, 10 * WRITE_TIME_MAX);
        let is_written = match write {
            Write::Default => client.put("probe", "").await.is_ok(),
            Write::Quorum => {
                clients::put_at_quorum(&client, "probe".to_owned(), Vec::new()).await.is_ok()
            }
        };
        if is_written {
            return;
        }
        if os::now() > started + RECOVERY_TIME_MAX {
            violation("liveness", format_args!("no write succeeds {when}"));
        }
        os::sleep(SECOND).await;
    };
    futures::future::select_all(each(members).map(|id| Box::pin(write_through(id)))).await;
}

/// Returns whether it is healthy. `revision` was committed [`DETECTION_TIME`] ago, and a healthy member
/// must lead by `handover_deadline` if writes need that.
async fn check_status(truth: &Truth<'_>, revision: i64, handover_deadline: Time) -> bool {
    let lacks = |member: &member::Member| member.revision < revision;
    // The burst can cut a leader behind a narrow link off from its quorum, until it hands over.
    let may_be_cut_off = || {
        truth.faults.contains(&Kind::Narrow)
            && member::select(|member| member.is_leader) & !truth.faulty == 0
            && os::now() < handover_deadline
    };
    let status = loop {
        let (may_be_cut_off, status) = (may_be_cut_off(), operator::status().await);
        if status.health != Health::Unavailable || !may_be_cut_off {
            break status;
        }
        note("status: the leader has lost its quorum");
        world::count("waits for a handover after a burst");
        os::sleep(SECOND).await;
    };
    let (behind, summary) = (member::select(lacks), format!("{:?}", status.problems));
    note(format_args!("status: {:?} {summary}", status.health));
    if status.health == Health::Healthy && behind != 0 {
        let names = scenario().names(behind);
        violation(
            "status",
            format_args!("it is healthy, but {names} have lacked a write for 15 s"),
        );
    }
    if matches!(status.health, Health::Unavailable | Health::SplitBrain) {
        violation(
            "status",
            format_args!("it is {:?}, but writes succeed: {summary}", status.health),
        );
    }
    for (id, member) in status.members.iter().enumerate() {
        let is_blamed = matches!(member.state, MemberState::Unreachable | MemberState::Unknown);
        if is_blamed && truth.faulty >> id & 1 == 0 {
            violation(
                "status",
                format_args!("it blames the healthy member {}: {summary}", member.name),
            );
        }
    }
    blame::check(&status, truth);
    world::count("status checks under faults");
    status.health == Health::Healthy
}

/// The totals at one time.
pub(crate) struct Traffic {
    at: Time,
    /// The bytes that each member has received from peers.
    received: Vec<u64>,
    /// The bytes that clients have written.
    written: u64,
    connects: u64,
    link_tests: u64,
}

pub(crate) fn traffic() -> Traffic {
    let written = world::with(|world| world.record.bytes_written);
    let link_tests =
        world::with(|world| world.figures.get(world::LINK_TESTS).copied().unwrap_or(0));
    os::with(|kernel| {
        let received =
            |machine: &os::Machine| machine.received.get(&PEER_PORT).copied().unwrap_or(0);
        let received = kernel.machines.iter().map(received).collect();
        Traffic { at: kernel.now, received, written, connects: kernel.net.connects, link_tests }
    })
}

/// The members `retried` may also receive one append again in every second.
pub(crate) fn check_waste(before: &Traffic, retried: Machines) {
    let now = traffic();
    // A member that was paused first receives what its sockets have buffered.
    let seconds = (now.at - before.at).max(DETECTION_TIME) / SECOND;
    let written = now.written - before.written;
    let tested = (now.link_tests - before.link_tests).min(seconds) * LINK_TEST_BYTES;
    for id in each(member::wanted()) {
        let bytes = (now.received[id] - before.received[id]).saturating_sub(tested);
        let again = if retried >> id & 1 == 1 { now.written.min(APPEND_BYTES_MAX) } else { 0 };
        // Earlier data may be in a snapshot, which a new leader sends again.
        if bytes > COPIES_MAX * written + 2 * before.written + (IDLE_BYTES_PER_S + again) * seconds
        {
            let (name, earlier) = (&scenario().hosts[id].name, before.written);
            violation(
                "waste",
                format_args!("{name} received {bytes} bytes for {written} written after {earlier}"),
            );
        }
    }
}

pub(crate) fn check_connections(before: &Traffic) {
    let now = traffic();
    let (connects, seconds) = (now.connects - before.connects, (now.at - before.at) / SECOND);
    if connects > CONNECTS_PER_S_MAX * seconds.max(1) * (scenario().members as u64 + 2) {
        violation("waste", format_args!("{connects} connection attempts in {seconds} s"));
    }
}

/// Checks that no member has been in a loop that retries without a delay.
pub(crate) fn check_busy_loops() {
    for id in each(scenario().all_members()) {
        let polls = os::with(|kernel| kernel.machines[id].busy_polls.clone());
        let busiest = polls.into_iter().max_by_key(|(_, count)| *count);
        if let Some((second, count)) = busiest.filter(|(_, count)| *count > BUSY_POLLS_PER_S_MAX) {
            let name = &scenario().hosts[id].name;
            violation("waste", format_args!("{name} polled {count} times in second {second}"));
        }
    }
}

/// Checks a cluster that is said to be healthy and has no clients. Returns its ID.
pub(crate) async fn check_converged() -> u64 {
    let started = os::now();
    loop {
        match compare_members().await {
            Ok(cluster_id) => return cluster_id,
            Err(error) if os::now() - started > CONVERGENCE_TIME_MAX => {
                violation("convergence", format_args!("{error:#}"))
            }
            Err(_) => os::sleep(SECOND).await,
        }
    }
}

async fn compare_members() -> Result<u64> {
    let connect = |id| clients::connect(id, Duration::from_secs(5));
    let voter = each(member::wanted()).find(|id| scenario().is_voter(*id));
    let voter = connect(voter.context("there is no voter")?);
    let leases = voter.lease().lease_leases(pb::LeaseLeasesRequest {}).await?.into_inner().leases;
    ensure!(leases.is_empty(), "{} leases do not expire", leases.len());
    let (revision, mut states) = (voter.revision().await?, BTreeSet::new());
    for id in each(member::wanted()) {
        let name = &scenario().hosts[id].name;
        let pairs =
            connect(id).range_all(0).await.with_context(|| format!("cannot read {name}"))?;
        let header = pairs.header.context("no header")?;
        ensure!(header.revision == revision, "{name} is at {}, not {revision}", header.revision);
        ensure!(
            member::with(id, |it| it.revision) == revision || revision == 1,
            "the watch on {name} lags"
        );
        let pair = |kv: &tripod_proto::mvccpb::KeyValue| {
            (kv.key.clone(), crc32c::crc32c(&kv.value), kv.mod_revision, kv.version)
        };
        states.insert((header.cluster_id, pairs.kvs.iter().map(pair).collect::<Vec<_>>()));
        ensure!(states.len() == 1, "the data of {name} differs at revision {revision}");
    }
    let listed = voter.cluster().member_list(pb::MemberListRequest { linearizable: true }).await?;
    let listed =
        listed.into_inner().members.into_iter().map(|member| (member.name, member.is_learner));
    let wanted = |id: MachineId| (scenario().hosts[id].name.clone(), !scenario().is_voter(id));
    let wanted: BTreeSet<_> = each(member::wanted()).map(wanted).collect();
    let listed: BTreeSet<_> = listed.collect();
    ensure!(listed == wanted, "the members and learners are {listed:?}, not {wanted:?}");
    Ok(states.pop_first().context("there is no member")?.0)
}

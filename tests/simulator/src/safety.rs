//! The safety checks: what the clients were told, against what the members applied.
//!
//! A promotion starts a cluster with a new ID, whose history shares a prefix with the old one's.
//! Each such history must be linearizable by itself.

use std::{collections::BTreeMap, ops::RangeInclusive};

use tripod_storage::apply::REVISION_JUMP;
use tripod_test_support::{
    checker,
    history::{Action, Change, History, Observed, Operation, Outcome, Pair, text},
};

use crate::{
    member::{self, Serving},
    os::{self, MachineId, Machines, SECOND, Time},
    scenario::each,
    world::{self, scenario, violation},
};

/// Everything that the checks need.
#[derive(Clone, Default)]
pub(crate) struct Record {
    pub(crate) requests: Vec<Request>,
    pub(crate) watched: Vec<Watched>,
    pub(crate) leases: Vec<Held>,
    pub(crate) locks: Vec<Held>,
    /// The highest revision that was asked to be compacted.
    pub(crate) compacted: i64,
    pub(crate) bytes_written: u64,
    /// The keys and revisions in divergence reports, and whether the new epoch may have them.
    pub(crate) reported_lost: BTreeMap<(String, i64), bool>,
    /// Whether the primary site installed a snapshot after a compaction, which lacks that history.
    pub(crate) may_lack_history: bool,
    /// Whether a divergence report said that it is incomplete, and had reason to.
    pub(crate) is_report_incomplete: bool,
    /// In the order in which they were first seen.
    clusters: Vec<Cluster>,
    /// The record until older disks were put in place on voters.
    before_amnesia: Option<Box<Record>>,
    /// Whether that has hit half of the voters, or has been seen to cause a second history.
    pub(crate) is_forked: bool,
}

#[derive(Clone)]
pub(crate) struct Request {
    pub(crate) operation: Operation,
    pub(crate) served_by: Option<Serving>,
    /// Whether the response said that the remote site has the write. Only puts record it.
    pub(crate) is_in_sync: bool,
}

/// A watch response, which claims to hold every event of the revisions `from..=to`.
#[derive(Clone)]
pub(crate) struct Watched {
    pub(crate) cluster_id: u64,
    pub(crate) from: i64,
    pub(crate) to: i64,
    /// Each with the previous pair.
    pub(crate) events: Vec<(Change, Option<Pair>)>,
}

/// The time for which a client was promised a lease, or a lock on it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Held {
    pub(crate) lease: i64,
    pub(crate) cluster_id: u64,
    /// Whether the promise outlasts a promotion, unless that is [excused](excuse_promotion).
    pub(crate) is_confirmed: bool,
    pub(crate) from: Time,
    pub(crate) until: Time,
}

#[derive(Clone)]
struct Cluster {
    id: u64,
    /// When a member first served in it.
    since: Time,
    /// The last revision before each promotion that led to it.
    forks: Vec<i64>,
    /// See [`excuse_promotion`].
    is_excused: bool,
    /// The changes of each revision, and when a member first applied them.
    revisions: BTreeMap<i64, (Vec<Change>, Time)>,
}

impl Cluster {
    fn last(&self) -> i64 {
        self.revisions.last_key_value().map_or(1, |(revision, _)| *revision)
    }

    fn jumps(&self) -> impl Iterator<Item = (i64, i64)> {
        self.forks.iter().map(|fork| (*fork, fork + REVISION_JUMP))
    }

    /// Returns the revisions that promotions took over, and no member was seen to apply.
    fn unobserved(&self) -> Vec<RangeInclusive<i64>> {
        let before = |fork: &i64| {
            let seen = self.revisions.range(..=fork).next_back().map_or(1, |(it, _)| *it);
            let jumps = self.jumps().map(|(_, to)| to).filter(|to| to <= fork);
            jumps.fold(seen, i64::max) + 1..=*fork
        };
        self.forks.iter().map(before).filter(|revisions| !revisions.is_empty()).collect()
    }

    fn changes(&self) -> impl Iterator<Item = &Change> {
        self.revisions.values().flat_map(|(changes, _)| changes)
    }
}

impl Record {
    /// Returns the revision up to which the history of a cluster is known.
    pub(crate) fn observed(&self, cluster_id: u64) -> i64 {
        self.clusters.iter().find(|cluster| cluster.id == cluster_id).map_or(1, Cluster::last)
    }

    fn is_excused(&self, cluster_id: u64) -> bool {
        self.clusters.iter().any(|cluster| cluster.id == cluster_id && cluster.is_excused)
    }

    /// Returns whether what `serving` acknowledges by default must outlast the next promotion.
    fn is_promised(&self, serving: &Serving) -> bool {
        scenario().confirms_writes() && !serving.is_promoted && !self.is_excused(serving.cluster_id)
    }
}

/// Returns a short value that identifies `value`.
pub(crate) fn digest(value: &[u8]) -> String {
    if value.len() <= 64 { text(value) } else { format!("{:08x}", crc32c::crc32c(value)) }
}

/// Returns the earliest time at which a lease may expire that was renewed no sooner than `sent`.
pub(crate) fn expiry(sent: Time, ttl_s: i64) -> Time {
    sent + (ttl_s * (1_000_000 - scenario().drift_ppm_max - 1_000)).unsigned_abs()
        * (SECOND / 1_000_000)
}

/// Records that a member serves in a cluster.
pub(crate) fn observe_cluster(id: u64, forks: Vec<i64>) {
    world::with(|world| {
        let clusters = &mut world.record.clusters;
        if clusters.iter().all(|cluster| cluster.id != id) {
            let (since, revisions) = (os::now(), BTreeMap::new());
            clusters.push(Cluster { id, since, forks, is_excused: false, revisions });
        }
    });
}

/// Records that the operator promotes the remote site without a proof. If the primary site can go on alone,
/// that keeps only the writes which were acknowledged in sync.
pub(crate) fn excuse_promotion() {
    let remote = each(scenario().remote_site() & scenario().all_members());
    let served: Vec<_> = remote.filter_map(|id| member::with(id, |it| it.serving)).collect();
    world::with(|world| {
        let can_be_alone = scenario().falls_back() || world.was_told_to_go_alone;
        for (age, cluster) in world.record.clusters.iter_mut().rev().enumerate() {
            let is_ended = age == 0 || served.iter().any(|it| it.cluster_id == cluster.id);
            cluster.is_excused |= is_ended && can_be_alone;
        }
    });
}

/// Returns the ID of the cluster that was seen last.
pub(crate) fn newest_cluster() -> Option<u64> {
    world::with(|world| world.record.clusters.last().map(|cluster| cluster.id))
}

/// Records one revision that `member` has applied, which must be the same on every member.
pub(crate) fn observe(member: MachineId, cluster_id: u64, changes: Vec<Change>) {
    let conflict = world::with(|world| {
        let cluster = world.record.clusters.iter_mut().find(|cluster| cluster.id == cluster_id)?;
        let entry = cluster.revisions.entry(changes[0].revision);
        let (known, _) = entry.or_insert_with(|| (changes.clone(), os::now()));
        let differs = *known != changes;
        world.members[member].applied.insert(changes[0].revision, differs);
        world.record.is_forked |= differs;
        (differs && world.record.before_amnesia.is_none()).then(|| known.clone())
    });
    if let Some(known) = conflict {
        let name = &scenario().hosts[member].name;
        violation(
            "agreement",
            format_args!("{name} applied {changes:?}, another member {known:?}"),
        );
    }
}

/// Records that `members` are about to get older disks. Even one voter that forgets what it has
/// acknowledged can help to elect a leader that lacks it.
pub(crate) fn observe_amnesia(members: Machines) {
    let voters = |set| each(set).filter(|id| scenario().is_voter(*id)).count();
    let (hit, all) = (voters(members), voters(member::wanted()));
    world::with(|world| {
        world.has_amnesia = true;
        world.record.before_amnesia = (hit > 0).then(|| Box::new(world.record.clone()));
        world.record.is_forked = 2 * hit >= all;
    });
}

/// Checks that no member of a converged cluster has changed its history without stopping.
pub(crate) fn check_no_silent_loss() {
    let mut first = BTreeMap::new();
    for id in each(member::wanted()) {
        for (revision, differs) in member::with(id, |member| member.applied.clone()) {
            let (other, other_differs) = *first.entry(revision).or_insert((id, differs));
            if differs != other_differs {
                let names = scenario().names(1 << id | 1 << other);
                violation(
                    "agreement",
                    format_args!("{names} differed at revision {revision}, and neither stopped"),
                );
            }
        }
    }
}

/// Checks a renewal that was sent at `sent` and succeeded. A promoted site would not know of it.
pub(crate) fn check_renewal(held: &Held, sent: Time) {
    let is_superseded = world::with(|world| {
        let mut later =
            world.record.clusters.iter().skip_while(|it| it.id != held.cluster_id).skip(1);
        later.any(|cluster| cluster.since < sent)
            && !world.has_amnesia
            && !world.record.is_excused(held.cluster_id)
    });
    if held.is_confirmed && is_superseded {
        violation("lease", format_args!("{held:?} was renewed after a promotion"));
    }
}

/// Checks the epoch of a healthy cluster. Each promotion has raised it.
pub(crate) fn check_epoch(epoch: u64) {
    let promotions = world::with(|it| it.record.clusters.iter().map(|it| it.forks.len()).max());
    if epoch < promotions.unwrap_or(0) as u64 && !world::with(|world| world.has_amnesia) {
        violation(
            "status",
            format_args!("it is healthy in epoch {epoch}, which a promotion has ended"),
        );
    }
}

/// Checks the cancellation of a watch that was to continue at revision `from`.
pub(crate) fn check_compacted(from: i64, compact_revision: i64) {
    let is_explained = world::with(|world| {
        let mut forks = world.record.clusters.iter().flat_map(|cluster| &cluster.forks);
        compact_revision <= world.record.compacted
            || forks.any(|fork| fork + REVISION_JUMP == compact_revision)
    });
    if compact_revision <= from || !is_explained {
        violation("watch", format_args!("canceled at {from} as compacted to {compact_revision}"));
    }
}

/// Checks the whole run. `cluster_id` is that of the cluster which remains, if one does.
pub(crate) fn check(mut cluster_id: Option<u64>) {
    let mut record = world::with(|world| std::mem::take(&mut world.record));
    match record.before_amnesia.take() {
        // Acknowledged writes may be gone since then. The members must still have converged.
        Some(before) if record.is_forked => {
            world::count("histories checked only up to an older disk");
            (record, cluster_id) = (*before, None);
        }
        Some(_) => world::count("histories checked across an older disk"),
        None if record.is_forked => {
            violation("agreement", "no voter went back, but a member diverged")
        }
        None => {}
    }
    // A promotion compacts the history that it takes over.
    for index in 0..record.clusters.len() {
        // No member may have been seen to serve in the epochs in between.
        let forks = &record.clusters[index].forks;
        let parent = (0..forks.len()).rev().find_map(|depth| {
            let parent = record.clusters.iter().find(|cluster| cluster.forks == forks[..depth])?;
            Some((parent, forks[depth]))
        });
        let inherited = parent.iter().flat_map(|(parent, fork)| parent.revisions.range(..=fork));
        // The parent may have replaced entries that were uncommitted when they were taken over.
        let is_lost =
            |it: &Change| record.reported_lost.contains_key(&(it.key.clone(), it.revision));
        let inherited = inherited.take_while(|(_, (changes, _))| !changes.iter().any(is_lost));
        let inherited: Vec<_> = inherited.map(|(revision, it)| (*revision, it.clone())).collect();
        record.clusters[index].revisions.extend(inherited);
    }
    for cluster in &record.clusters {
        if !cluster.unobserved().is_empty() {
            world::count("histories checked across unobserved revisions");
        }
        check_linearizable(&record, cluster, Some(cluster.id) == cluster_id);
        check_watches(&record, cluster);
        check_leases(&record, cluster);
    }
    check_locks(&record);
    if scenario().tiebreaker().is_some() {
        check_stale_reads(&record);
    }
    if let Some(last) = record.clusters.iter().find(|cluster| Some(cluster.id) == cluster_id) {
        check_lost_writes(&record, last);
    }
}

fn check_linearizable(record: &Record, cluster: &Cluster, remains: bool) {
    let (jumps, unobserved) = (cluster.jumps().collect(), cluster.unobserved());
    let mut history = History { jumps, unobserved, ..History::default() };
    for Request { operation, served_by, .. } in &record.requests {
        // The last responses of a lost cluster may be for revisions that were never observed.
        let is_known = served_by.is_some_and(|serving| serving.cluster_id == cluster.id)
            && matches!(operation.outcome, Outcome::Completed { revision, .. }
                if remains || revision <= cluster.last());
        let outcome = if is_known { operation.outcome.clone() } else { Outcome::Unknown };
        history.operations.push(Operation { outcome, ..operation.clone() });
    }
    for mut change in cluster.changes().cloned() {
        // Other keys are checked elsewhere. Here, an unknown operation accounts for each change.
        if !change.key.starts_with("key/") {
            let (key, value) = (change.key.clone(), format!("{} {}", change.key, change.revision));
            change.pair.iter_mut().for_each(|pair| pair.value.clone_from(&value));
            let action = if change.pair.is_some() {
                Action::Put { key, value }
            } else {
                Action::Delete { key }
            };
            let (client, called_ns, returned_ns, outcome) = (0, 0, u64::MAX, Outcome::Unknown);
            history.operations.push(Operation { client, called_ns, returned_ns, action, outcome });
        }
        history.changes.push(change);
    }
    match checker::check(&history, 1) {
        Ok(summary) => {
            world::with(|world| world.count("operations checked", summary.completed as u64))
        }
        Err(violations) => violation("linearizability", &violations[0]),
    }
}

fn check_watches(record: &Record, cluster: &Cluster) {
    let (mut state, mut events) = (BTreeMap::new(), Vec::new());
    let unobserved = cluster.unobserved();
    for change in cluster.changes().filter(|change| change.key.starts_with("key/")) {
        let previous = state.insert(&change.key, change);
        let since = previous.map_or(1, |it| it.revision)..change.revision;
        let is_known = !unobserved.iter().any(|gap| since.contains(gap.end()));
        events.push((change, is_known.then(|| previous.and_then(|it| it.pair.as_ref()))));
    }
    let checked =
        record.watched.iter().filter(|it| it.cluster_id == cluster.id && it.to <= cluster.last());
    for Watched { from, to, events: received, .. } in checked {
        let position = |revision| events.partition_point(|(change, _)| change.revision < revision);
        let expected = events.get(position(*from)..position(to + 1)).unwrap_or_default();
        let is_equal = expected.len() == received.len()
            && expected.iter().zip(received).all(|((change, previous), (got, got_previous))| {
                // As in etcd, there is no previous pair once it has been compacted.
                let is_compacted = got_previous.is_none() && change.revision <= record.compacted;
                *change == got
                    && (previous.is_none_or(|it| it == got_previous.as_ref()) || is_compacted)
            });
        if !is_equal {
            let (expected, received) =
                (&expected[..expected.len().min(3)], &received[..received.len().min(3)]);
            violation(
                "watch",
                format_args!("{from}..={to} had {expected:?}, but sent {received:?}"),
            );
        }
        world::with(|world| world.count("watch events checked", received.len() as u64));
    }
}

fn check_leases(record: &Record, cluster: &Cluster) {
    for held in record.leases.iter().filter(|held| held.cluster_id == cluster.id) {
        let key = format!("lease/{0:x}/{0:x}", held.lease);
        let deletes = |change: &Change| change.key == key && change.pair.is_none();
        let deleted = cluster.revisions.values().find(|(changes, _)| changes.iter().any(deletes));
        if let Some((_, at)) = deleted.filter(|(_, at)| *at < held.until) {
            violation("lease", format_args!("{held:?} expired early, at {at}"));
        }
        // Its key has the form of a lock's, whose holder may have moved to the promoted site.
        let mut later = record.clusters.iter().skip_while(|it| it.id != cluster.id).skip(1);
        let is_confirmed = held.is_confirmed && !cluster.is_excused;
        if is_confirmed && deleted.is_some() && later.any(|it| it.since < held.until) {
            violation("lock", format_args!("{held:?} expired after a promotion"));
        }
        world::count("leases checked");
    }
}

fn check_locks(record: &Record) {
    let locks: Vec<_> = record.locks.iter().filter(|held| held.from < held.until).collect();
    for (index, a) in locks.iter().enumerate() {
        for b in &locks[..index] {
            let older =
                record.clusters.iter().find(|it| [a.cluster_id, b.cluster_id].contains(&it.id));
            let older = if older.is_some_and(|it| it.id == a.cluster_id) { a } else { b };
            let excludes = a.cluster_id == b.cluster_id
                || older.is_confirmed && !record.is_excused(older.cluster_id);
            if excludes && a.from < b.until && b.from < a.until {
                violation("lock", format_args!("it had two holders: {a:?} and {b:?}"));
            }
        }
        world::count("locks checked");
    }
}

/// Once a promoted site has acknowledged a write, the cluster that it has replaced must answer no read.
fn check_stale_reads(record: &Record) {
    let completed = || {
        record.requests.iter().filter_map(|it| match &it.operation.outcome {
            Outcome::Completed { observed, .. } => Some((&it.operation, it.served_by?, observed)),
            _ => None,
        })
    };
    for new in &record.clusters {
        let writes = completed().filter(|(_, serving, observed)| {
            serving.cluster_id == new.id && !matches!(observed, Observed::Value(_))
        });
        let Some(written_at) = writes.map(|(write, ..)| write.returned_ns).min() else { continue };
        let is_replaced = |old: &&Cluster| old.id != new.id && new.forks.starts_with(&old.forks);
        for old in record.clusters.iter().filter(is_replaced) {
            let stale = completed().find(|(operation, serving, _)| {
                serving.cluster_id == old.id
                    && record.is_promised(serving)
                    && operation.called_ns > written_at
            });
            if let Some((operation, ..)) = stale {
                violation(
                    "stale read",
                    format_args!("{operation:?} after a write at {written_at}"),
                );
            }
            world::count("replaced epochs checked for stale reads");
        }
    }
}

/// A write that the remaining cluster lacks must not be a `site` write, and must be reported.
fn check_lost_writes(record: &Record, last: &Cluster) {
    for old in record.clusters.iter().filter(|it| last.forks.starts_with(&it.forks)) {
        let Some(fork) = last.forks.get(old.forks.len()) else { continue };
        let is_missing = |change: &&Change| {
            change.revision > *fork
                && !record.reported_lost.contains_key(&(change.key.clone(), change.revision))
        };
        if let Some(change) =
            old.changes().find(is_missing).filter(|_| !record.is_report_incomplete)
        {
            violation("divergence report", format_args!("it lacks {change:?}"));
        }
    }
    for Request { operation, served_by, is_in_sync } in &record.requests {
        let (Some(serving), Outcome::Completed { revision, observed }) =
            (served_by, &operation.outcome)
        else {
            continue;
        };
        let value = match (&operation.action, observed) {
            (_, Observed::Value(_) | Observed::Deleted(0)) => continue,
            (Action::Put { value, .. } | Action::Swap { value, .. }, _) => Some(value),
            _ => None,
        };
        let key = operation.action.key();
        let is_it = |change: &Change| {
            change.key == key && change.pair.as_ref().map(|it| &it.value) == value
        };
        if last.revisions.get(revision).is_some_and(|(changes, _)| changes.iter().any(is_it)) {
            continue;
        }
        let reported = record.reported_lost.get(&(key.to_owned(), *revision));
        let old = record.clusters.iter().find(|cluster| cluster.id == serving.cluster_id);
        let fork = old.and_then(|old| last.forks.get(old.forks.len()));
        if reported == Some(&true) && fork.is_some_and(|fork| revision <= fork) {
            // The promotion took over its revision, but compacted it before a member showed it.
            world::count("uncertain writes reported");
            continue;
        }
        if *is_in_sync || record.is_promised(serving) {
            violation("site durability", format_args!("a promotion lost {operation:?}"));
        }
        if reported.is_some() {
            world::count("lost quorum writes reported");
        } else if !record.is_report_incomplete {
            violation("divergence report", format_args!("it lacks {operation:?}"));
        }
    }
}

//! Collects the divergence report: the writes of earlier epochs that the current one lacks.
//!
//! For each earlier epoch, one member's old data is enough. The most up-to-date log among a majority
//! of that epoch's voters has every committed entry, as in a Raft election.

use std::{cmp::Reverse, collections::BTreeMap, io, time::Duration};

use futures::StreamExt as _;
use tokio::time::{Instant, sleep, timeout};
use tripod_raft::LogSummary;

use super::{Coordinator, MEMBER_TIMEOUT, POLL_INTERVAL, Progress, cluster::Cluster};
use crate::centers::{
    protocol::{
        DivergenceLine, DivergenceRequest, DivergenceSummary, LostWrite, MemberReport, RaftReport,
        RequestError,
    },
    rules::durability::majority,
};

/// How long a member may take to load its old data.
const READ_TIMEOUT: Duration = Duration::from_secs(600);

/// Whether the lost writes come with their values.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Values {
    /// Only keys, operations and revisions.
    Omit,
    /// Also values, except those of Kubernetes Secrets and private keys.
    Include,
}

type Visit<'a> = dyn FnMut(LostWrite) -> io::Result<()> + Send + 'a;

/// A member's data from an earlier epoch.
#[derive(Clone, Copy, Debug)]
struct Source<'a> {
    member: &'a str,
    /// The ID that the member had.
    member_id: u64,
    archive: Option<&'a str>,
    log: &'a LogSummary,
}

/// Returns the old data of `member`: its frozen log, and what it set aside since `since_epoch`.
fn sources(member: &MemberReport, since_epoch: u64) -> impl Iterator<Item = Source<'_>> {
    let frozen = member.log.as_ref().filter(|_| member.has_data);
    let frozen = frozen.map(|log| (member.member_id, None, log));
    let archives = member.archives.iter().filter(move |old| old.rejoined_epoch >= since_epoch);
    let archives = archives.filter_map(|archive| {
        Some((archive.member_id, Some(archive.dir.as_str()), archive.log.as_ref()?))
    });
    let source =
        |(member_id, archive, log)| Source { member: &member.name, member_id, archive, log };
    frozen.into_iter().chain(archives).map(source)
}

/// Returns the sources of each history to read, best first, and the reasons that they may lack
/// writes. Every epoch since the previous failback is such a history, as is every forced cluster.
fn choose<'a>(
    leader: &MemberReport,
    members: &'a [MemberReport],
) -> (Vec<Vec<Source<'a>>>, Vec<String>) {
    let raft = leader.raft.clone().unwrap_or_default();
    let earlier = raft.promotions.iter().filter(|promotion| promotion.epoch < leader.epoch);
    let failed_back = earlier.clone().rfind(|promotion| promotion.is_failed_back);
    let first = failed_back.map_or(0, |promotion| promotion.epoch);
    let lost = earlier.map(|promotion| promotion.epoch).chain([0]);
    let lost = lost.filter(|epoch| (first..leader.epoch).contains(epoch));
    let mut by_epoch: BTreeMap<u64, Vec<Source<'a>>> =
        lost.map(|epoch| (epoch, Vec::new())).collect();
    let (mut histories, mut incomplete) = (Vec::new(), Vec::new());
    let all = members.iter().flat_map(|member| sources(member, first + 1));
    for source in all.filter(|source| source.log.epoch < leader.epoch) {
        let sources = by_epoch.entry(source.log.epoch).or_default();
        if source.log.is_forced { histories.push(vec![source]) } else { sources.push(source) }
    }
    for (epoch, mut sources) in by_epoch {
        sources.sort_by_key(|source| Reverse(source.log.last));
        // A log from before a failback predates that epoch's last membership.
        let is_failed_back = raft.promotions.iter().any(|p| p.epoch == epoch && p.is_failed_back);
        match sources.first().filter(|best| !(is_failed_back && best.log.is_promoted)) {
            Some(best) => incomplete.extend(check_majority(best.log, &sources, &raft)),
            None => {
                incomplete.push(format!("no member has returned with its data from epoch {epoch}"))
            }
        }
        histories.push(sources);
    }
    (histories, incomplete)
}

/// Returns why `best` may lack committed entries, unless a majority of its voters is accounted for.
fn check_majority(best: &LogSummary, sources: &[Source<'_>], raft: &RaftReport) -> Option<String> {
    // A voter that kept its ID had no more than the promoted log.
    let is_known = |id: &&u64| {
        sources.iter().any(|source| source.member_id == **id)
            || raft.members.iter().any(|member| member.id == **id)
    };
    let (known, voters) = (best.voters.iter().filter(is_known).count(), best.voters.len());
    (known < majority(voters)).then(|| {
        format!("only {known} of the {voters} voters of epoch {} have their data", best.epoch)
    })
}

/// Passes the lost writes in the old data of `members` to `visit`.
pub(super) async fn read(
    cluster: &Cluster<'_>,
    members: &[MemberReport],
    values: Values,
    visit: &mut Visit<'_>,
) -> io::Result<DivergenceSummary> {
    let (histories, incomplete) = choose(&cluster.leader, members);
    let mut summary = DivergenceSummary { lost_writes: 0, incomplete };
    let promotions = cluster.leader.raft.clone().unwrap_or_default().promotions;
    for history in histories {
        for Source { member, archive, log, .. } in history {
            let (coordinator, epoch) = (cluster.coordinator, log.epoch);
            coordinator.progress(&Progress::ReadingOldData { member: member.to_owned(), epoch });
            let request = DivergenceRequest {
                archive: archive.map(str::to_owned),
                promotions: promotions.clone(),
                include_values: values == Values::Include,
            };
            let read = read_source(coordinator, member, &request, &mut summary, visit);
            let read = timeout(READ_TIMEOUT, read).await;
            // Old data that is corrupt or deleted must not block the failback.
            let Some(reason) = read.unwrap_or_else(|_| Ok(Some("timed out".to_owned())))? else {
                break;
            };
            summary.incomplete.push(format!("failed to read the old data of {member}: {reason}"));
        }
    }
    Ok(summary)
}

/// Returns why the report of member `name` is incomplete, if it is.
async fn read_source(
    coordinator: &Coordinator,
    name: &str,
    request: &DivergenceRequest,
    summary: &mut DivergenceSummary,
    visit: &mut Visit<'_>,
) -> io::Result<Option<String>> {
    let (member, started) = (coordinator.member(name).map_err(io::Error::other)?, Instant::now());
    let mut lines = loop {
        match coordinator.members.divergence(member, request).await {
            Ok(lines) => break lines,
            // The member may still be reading for a run that was killed.
            Err(RequestError::Rejected { status: 503, .. }) => {}
            Err(error) if error.is_transient() && started.elapsed() < MEMBER_TIMEOUT => {}
            Err(error) => return Ok(Some(error.to_string())),
        }
        sleep(POLL_INTERVAL).await;
    };
    while let Some(line) = lines.next().await {
        match line {
            Ok(DivergenceLine::Write(write)) => {
                summary.lost_writes += 1;
                visit(write)?;
            }
            Ok(DivergenceLine::Summary(last)) => {
                summary.incomplete.extend(last.incomplete);
                return Ok(None);
            }
            Err(error) => return Ok(Some(error.to_string())),
        }
    }
    Ok(Some("the report ended early".to_owned()))
}

#[cfg(test)]
mod tests {
    use crate::centers::protocol::MembershipEntry;
    use tripod_raft::LogPosition;
    use tripod_storage::apply::Promotion;

    use super::*;

    fn old(member_id: u64, epoch: u64, term: u64, voters: &[u64]) -> MemberReport {
        let (last, voters) = (LogPosition { term, index: 9 }, voters.to_vec());
        let is_forced = voters.len() == 1;
        let log = Some(LogSummary { epoch, last, voters, is_forced, ..LogSummary::default() });
        MemberReport { member_id, has_data: true, log, ..MemberReport::default() }
    }

    /// Returns the members that are read, and whether the report is complete. Member 5 was promoted.
    fn plan(epoch: u64, members: &[MemberReport]) -> (Vec<u64>, bool) {
        let raft = RaftReport {
            members: vec![MembershipEntry { id: 5, ..MembershipEntry::default() }],
            promotions: (1..=epoch)
                .map(|epoch| Promotion { epoch, ..Promotion::default() })
                .collect(),
            ..RaftReport::default()
        };
        let leader = MemberReport { epoch, raft: Some(raft), ..MemberReport::default() };
        let (histories, incomplete) = choose(&leader, members);
        let best = histories.iter().filter_map(|sources| sources.first());
        (best.map(|source| source.member_id).collect(), incomplete.is_empty())
    }

    #[test]
    fn report_needs_a_majority_of_the_voters_of_every_lost_epoch() {
        let voters = [1, 2, 3, 4, 5];
        let (first, second) = (old(1, 0, 2, &voters), old(2, 0, 3, &voters));
        assert_eq!(plan(1, &[first.clone(), second.clone()]), (vec![2], true));
        assert_eq!(plan(1, std::slice::from_ref(&first)), (vec![1], false), "two of five voters");
        assert_eq!(plan(1, &[]), (vec![], false));
        let forced = old(3, 0, 4, &[3]);
        assert_eq!(plan(1, &[first.clone(), second, forced.clone()]), (vec![3, 2], true));
        assert_eq!(plan(1, &[first, forced]), (vec![3, 1], false), "a forced log does not count");
        assert_eq!(plan(2, &[old(6, 1, 5, &[5, 6, 7])]), (vec![6], false), "epoch 0 is missing");
    }
}

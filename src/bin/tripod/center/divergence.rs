//! Collects the divergence report: the writes of earlier epochs that the current one lacks.
//!
//! For each earlier epoch, one member's old data is enough. The most up-to-date log among a majority
//! of that epoch's voters has every committed entry, as in a Raft election.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    fs::{self, File},
    io::{self, BufWriter, Write},
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
    time::Duration,
};

use anyhow::{Context as _, anyhow, bail, ensure};
use http_body_util::BodyExt as _;
use tokio::time::{Instant, sleep, timeout};
use tripod::centers::{
    planning::durability::majority,
    recovery::{
        DivergenceLine, DivergenceRequest, DivergenceSummary, LostWrite, MemberReport, RaftReport,
        RequestError,
    },
};
use tripod_raft::LogSummary;

use super::deployment::{Deployment, MEMBER_TIMEOUT, POLL_INTERVAL};
use crate::output;

/// Number of lost writes printed. The file has all of them.
const PRINTED_MAX: usize = 10;
/// Number of Kubernetes resources whose lost writes are counted.
const RESOURCES_MAX: usize = 100;
/// Number of characters printed per key.
const KEY_CHARS_MAX: usize = 80;
/// How long a member may take to load its old data.
const READ_TIMEOUT: Duration = Duration::from_secs(600);
/// Maximum size of a line: a key and a value, encoded.
const LINE_BYTES_MAX: usize = 64 << 20;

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

/// Prints a summary of the lost writes, and durably saves all of them to `path`.
pub(super) async fn report(
    deployment: &Deployment,
    leader: &MemberReport,
    members: &[MemberReport],
    include_values: bool,
    path: Option<&Path>,
) -> anyhow::Result<()> {
    let (histories, incomplete) = choose(leader, members);
    let context = || format!("failed to write {}", path.unwrap_or(Path::new("")).display());
    let part = path.map(|path| path.with_extension(format!("part{}", std::process::id())));
    let file = part.as_deref().map(create_private).transpose().with_context(context)?;
    let summary = DivergenceSummary { lost_writes: 0, incomplete };
    let mut report = Report {
        file: file.map(BufWriter::new),
        printed: Vec::new(),
        by_resource: BTreeMap::new(),
        summary,
    };
    let promotions = leader.raft.clone().unwrap_or_default().promotions;
    for history in histories {
        for Source { member, archive, log, .. } in history {
            deployment.progress(&format!("reading the data of {member} from epoch {}", log.epoch));
            let (archive, promotions) = (archive.map(str::to_owned), promotions.clone());
            let request = DivergenceRequest { archive, promotions, include_values };
            let read = timeout(READ_TIMEOUT, report.read(deployment, member, &request)).await;
            match read.unwrap_or_else(|_| Err(anyhow!("timed out"))) {
                Ok(()) => break,
                Err(error) if error.is::<io::Error>() => return Err(error).with_context(context),
                // Old data that is corrupt or deleted must not block the failback.
                Err(error) => {
                    let reason = format!("failed to read the old data of {member}: {error:#}");
                    report.summary.incomplete.push(reason);
                }
            }
        }
    }
    if let (Some(part), Some(path)) = (part, path) {
        report.save(&part, path).with_context(context)?;
    }
    report.print(deployment, path);
    Ok(())
}

fn create_private(path: &Path) -> io::Result<File> {
    File::options().write(true).create(true).truncate(true).mode(0o600).open(path)
}

struct Report {
    file: Option<BufWriter<File>>,
    /// The first lost writes outside `/registry/`.
    printed: Vec<LostWrite>,
    /// The number of lost writes by Kubernetes resource. Heartbeats would crowd out the others.
    by_resource: BTreeMap<String, u64>,
    summary: DivergenceSummary,
}

impl Report {
    async fn read(
        &mut self,
        deployment: &Deployment,
        name: &str,
        request: &DivergenceRequest,
    ) -> anyhow::Result<()> {
        let (mut client, started) = (deployment.client(name)?, Instant::now());
        let mut body = loop {
            match client.divergence(request).await {
                Ok(body) => break body,
                // The member may still be reading for a run that was killed.
                Err(RequestError::Rejected { status: 503, .. }) => {}
                Err(error) if error.is_transient() && started.elapsed() < MEMBER_TIMEOUT => {}
                Err(error) => return Err(error.into()),
            }
            sleep(POLL_INTERVAL).await;
        };
        let mut line = Vec::new();
        while let Some(frame) = body.frame().await {
            let data = frame?.into_data().unwrap_or_default();
            for piece in data.split_inclusive(|byte| *byte == b'\n') {
                line.extend_from_slice(piece);
                ensure!(line.len() <= LINE_BYTES_MAX, "a line of the report is too long");
                if line.ends_with(b"\n") && self.add(&std::mem::take(&mut line))? {
                    return Ok(());
                }
            }
        }
        bail!("the report ended early")
    }

    /// Adds a line, and returns whether it was the last.
    fn add(&mut self, line: &[u8]) -> anyhow::Result<bool> {
        match serde_json::from_slice(line)? {
            DivergenceLine::Write(write) => {
                if let Some(file) = &mut self.file {
                    file.write_all(line)?;
                }
                self.summary.lost_writes += 1;
                let resource = write.key.strip_prefix("/registry/").filter(|_| write.api == "v3");
                if let Some((resource, _)) = resource.and_then(|path| path.split_once('/'))
                    && (self.by_resource.len() < RESOURCES_MAX
                        || self.by_resource.contains_key(resource))
                {
                    *self.by_resource.entry(resource.to_owned()).or_default() += 1;
                } else if self.printed.len() < PRINTED_MAX {
                    self.printed.push(write);
                }
                Ok(false)
            }
            DivergenceLine::Summary(summary) => {
                self.summary.incomplete.extend(summary.incomplete);
                Ok(true)
            }
        }
    }

    /// Moves the report into place. A different, earlier one is kept under a numbered name.
    fn save(&mut self, part: &Path, path: &Path) -> anyhow::Result<()> {
        let Some(mut file) = self.file.take() else { return Ok(()) };
        writeln!(file, "{}", serde_json::to_string(&self.summary)?)?;
        let file = file.into_inner()?;
        file.sync_all()?;
        let bytes = file.metadata()?.len();
        if fs::metadata(path).is_ok_and(|earlier| earlier.len() != bytes) {
            let mut names =
                (1..=u16::MAX).map(|number| path.with_extension(format!("{number}.jsonl")));
            fs::rename(path, names.find(|name| !name.exists()).context("too many reports")?)?;
        }
        fs::rename(part, path)?;
        let path = path.canonicalize()?;
        Ok(File::open(path.parent().unwrap_or(&path))?.sync_all()?)
    }

    fn print(&self, deployment: &Deployment, path: Option<&Path>) {
        let DivergenceSummary { lost_writes, incomplete } = &self.summary;
        let saved = path.map(|path| format!("; saved to {}", path.display())).unwrap_or_default();
        deployment.progress(&format!("divergence report: {lost_writes} lost writes{saved}"));
        let row = |write: &LostWrite| {
            let key = write.key.chars().take(KEY_CHARS_MAX).flat_map(char::escape_debug).collect();
            vec![key, write.api.clone(), write.operation.clone(), write.revision.to_string()]
        };
        let rows: Vec<_> = self.printed.iter().map(row).collect();
        if !rows.is_empty() {
            output::print_line(&output::table(&["key", "API", "operation", "revision"], &rows));
        }
        let others = lost_writes - rows.len() as u64 - self.by_resource.values().sum::<u64>();
        if others > 0 {
            output::print_line(&format!("... and {others} more"));
        }
        if !self.by_resource.is_empty() {
            let count =
                |(resource, count): (&String, &u64)| format!("{} {count}", resource.escape_debug());
            let counts: Vec<_> = self.by_resource.iter().map(count).collect();
            output::print_line(&format!(
                "Lost writes of Kubernetes objects: {}.\nHeartbeats (leases), Events, status and \
                 controller writes never use site durability, and are written again.",
                counts.join(", ")
            ));
        }
        for reason in incomplete {
            output::print_line(&format!("The report is INCOMPLETE: {reason}."));
        }
    }
}

#[cfg(test)]
mod tests {
    use tripod::centers::recovery::MembershipEntry;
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

//! Collects the divergence report: the writes of earlier epochs that the current one lacks.
//!
//! For each earlier epoch, one member's old data is enough. The most advanced log among a majority
//! of that epoch's voters has every committed entry, as in a Raft election.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::{self, BufWriter, Write},
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
    time::Duration,
};

use anyhow::{Context as _, bail, ensure};
use http_body_util::BodyExt as _;
use tokio::time::{Instant, sleep, timeout};
use tripod::{
    bench::output,
    centers::{
        planning::durability::majority,
        recovery::{
            DivergenceLine, DivergenceRequest, DivergenceSummary, LostWrite, MemberReport,
            RequestError,
        },
    },
};
use tripod_raft::LogSummary;

use super::deployment::{Deployment, POLL_INTERVAL};

/// Number of lost writes printed. The file has all of them.
const PRINTED_MAX: usize = 10;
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

/// Returns the old data of `member` that the cluster in `epoch` has replaced or will replace.
fn sources(member: &MemberReport, epoch: u64) -> impl Iterator<Item = Source<'_>> {
    let frozen = member.log.as_ref().filter(|_| member.has_data);
    let frozen = frozen.map(|log| (member.member_id, None, log));
    let archives = member.archives.iter().filter(move |archive| archive.rejoined_epoch == epoch);
    let archives = archives.filter_map(|archive| {
        Some((archive.member_id, Some(archive.dir.as_str()), archive.log.as_ref()?))
    });
    let source =
        |(member_id, archive, log)| Source { member: &member.name, member_id, archive, log };
    frozen.into_iter().chain(archives).map(source).filter(move |source| source.log.epoch < epoch)
}

/// Returns the source to read for each earlier epoch, and the reasons that they may lack writes.
fn choose<'a>(
    leader: &MemberReport,
    members: &'a [MemberReport],
) -> (Vec<Source<'a>>, Vec<String>) {
    let raft = leader.raft.clone().unwrap_or_default();
    let mut by_epoch: BTreeMap<u64, Vec<Source<'a>>> = BTreeMap::new();
    if leader.epoch > 0 {
        let previous = raft.promotions.iter().rev().nth(1).map_or(0, |previous| previous.epoch);
        by_epoch.insert(previous, Vec::new());
    }
    for source in members.iter().flat_map(|member| sources(member, leader.epoch)) {
        by_epoch.entry(source.log.epoch).or_default().push(source);
    }
    let (mut chosen, mut incomplete) = (Vec::new(), Vec::new());
    for (epoch, sources) in by_epoch {
        let Some(best) = sources.iter().max_by_key(|source| source.log.last) else {
            incomplete.push(format!("no member has returned with its data from epoch {epoch}"));
            continue;
        };
        // A voter that kept its ID had no more than the promoted log.
        let is_known = |id: &&u64| {
            sources.iter().any(|source| source.member_id == **id)
                || raft.members.iter().any(|member| member.id == **id)
        };
        let (known, voters) =
            (best.log.voters.iter().filter(is_known).count(), best.log.voters.len());
        // A log from before a failback predates that epoch's last membership.
        let is_failed_back = raft.promotions.iter().any(|p| p.epoch == epoch && p.is_failed_back);
        if is_failed_back && best.log.is_promoted {
            incomplete.push(format!("no member has returned with recent data from epoch {epoch}"));
        } else if known < majority(voters) {
            incomplete.push(format!(
                "only {known} of the {voters} voters of epoch {epoch} have their data, which is no \
                 majority"
            ));
        }
        chosen.push(*best);
    }
    (chosen, incomplete)
}

/// Prints a summary of the lost writes, and durably saves all of them to `path`.
pub(super) async fn report(
    deployment: &Deployment,
    leader: &MemberReport,
    members: &[MemberReport],
    include_values: bool,
    path: Option<&Path>,
) -> anyhow::Result<()> {
    let (sources, incomplete) = choose(leader, members);
    let part = path.map(|path| path.with_extension(format!("part{}", std::process::id())));
    let context = || format!("failed to write {}", path.unwrap_or(Path::new("")).display());
    let file = part.as_deref().map(create_private).transpose().with_context(context)?;
    let summary = DivergenceSummary { lost_writes: 0, incomplete };
    let mut report = Report { file: file.map(BufWriter::new), printed: Vec::new(), summary };
    let collected = async {
        for source in sources {
            let (name, epoch) = (source.member, source.log.epoch);
            deployment.progress(&format!("reading the data of {name} from epoch {epoch}"));
            let request = DivergenceRequest {
                archive: source.archive.map(str::to_owned),
                promotions: leader.raft.clone().unwrap_or_default().promotions,
                include_values,
            };
            let read = timeout(READ_TIMEOUT, report.read(deployment, name, &request)).await;
            let read = read.map_err(anyhow::Error::from).flatten();
            read.with_context(|| format!("failed to read the old data of {name}"))?;
        }
        anyhow::Ok(())
    };
    let collected = collected.await;
    if let (Some(part), Some(path)) = (part, path) {
        if collected.is_ok() {
            report.save(&part, path).with_context(context)?;
        } else {
            fs::remove_file(&part).with_context(context)?;
        }
    }
    collected?;
    report.print(deployment, path);
    Ok(())
}

fn create_private(path: &Path) -> io::Result<File> {
    File::options().write(true).create(true).truncate(true).mode(0o600).open(path)
}

struct Report {
    file: Option<BufWriter<File>>,
    printed: Vec<LostWrite>,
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
                Err(error)
                    if error.is_transient()
                        && started.elapsed() < super::deployment::MEMBER_TIMEOUT => {}
                // Corrupt or deleted old data must not block the failback.
                Err(RequestError::Rejected { status: 409 | 500, message }) => {
                    self.summary.incomplete.push(format!("{name}: {message}"));
                    return Ok(());
                }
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
                if self.printed.len() < PRINTED_MAX {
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

    /// Moves the report into place. An earlier one is kept if this one may list less.
    fn save(&mut self, part: &Path, path: &Path) -> anyhow::Result<()> {
        let Some(mut file) = self.file.take() else { return Ok(()) };
        writeln!(file, "{}", serde_json::to_string(&self.summary)?)?;
        file.into_inner()?.sync_all()?;
        let earlier = path.with_extension("earlier.jsonl");
        if !self.summary.incomplete.is_empty() && path.exists() && !earlier.exists() {
            fs::rename(path, earlier)?;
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
        if *lost_writes > rows.len() as u64 {
            output::print_line(&format!("... and {} more", lost_writes - rows.len() as u64));
        }
        for reason in incomplete {
            output::print_line(&format!("The report is INCOMPLETE: {reason}."));
        }
    }
}

#[cfg(test)]
mod tests {
    use tripod::centers::recovery::{MembershipEntry, RaftReport};
    use tripod_raft::LogPosition;

    use super::*;

    #[test]
    fn reads_most_advanced_log_and_needs_a_majority_of_the_old_voters() {
        let members = vec![MembershipEntry { id: 5, ..MembershipEntry::default() }];
        let raft = Some(RaftReport { members, ..RaftReport::default() });
        let leader = MemberReport { epoch: 1, raft, ..MemberReport::default() };
        let old = |member_id: u64, term, index| {
            let (last, voters) = (LogPosition { term, index }, vec![1, 2, 3, 4, 5]);
            let log = Some(LogSummary { last, voters, ..LogSummary::default() });
            MemberReport { member_id, has_data: true, log, ..MemberReport::default() }
        };
        let choose = |members: &[MemberReport]| {
            let (sources, incomplete) = choose(&leader, members);
            (sources.first().map(|source| source.member_id), incomplete.is_empty())
        };
        assert_eq!(choose(&[old(1, 2, 90), old(2, 3, 80)]), (Some(2), true));
        assert_eq!(choose(&[old(1, 2, 90)]), (Some(1), false), "two of five voters");
        assert_eq!(choose(&[]), (None, false));
    }
}

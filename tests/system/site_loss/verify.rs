//! Checks a round's acknowledged writes against the cluster and the divergence report.

use std::{
    collections::BTreeSet,
    fmt, fs,
    ops::Range,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, bail, ensure};
use tripod::centers::protocol::DivergenceLine;
use tripod_proto::{etcdserverpb as pb, mvccpb::KeyValue};
use tripod_test_support::wait::eventually;

use super::{
    TIMEOUT,
    deployment::{Deployment, Machine, VOTERS},
    load::Write,
};

/// When the steps of a round happened.
pub(super) struct Timeline {
    /// The ID of the cluster that the round started with.
    pub(super) old_cluster_id: u64,
    /// A time at which the first site was without power.
    pub(super) power_cut: Option<Instant>,
    /// From the first start of `promote` to the first write of the new epoch.
    pub(super) promotion: Range<Instant>,
    /// Whether that first run was killed.
    pub(super) is_promotion_killed: bool,
    /// From the first start of `failback` to its completion.
    pub(super) failback: Range<Instant>,
}

/// The measurements of a round that passed.
pub(super) struct Outcome {
    prefix: String,
    /// The number of keys under the prefix.
    keys: usize,
    site_writes: usize,
    quorum_writes: usize,
    lost_quorum_writes: usize,
    promotion: Duration,
    is_promotion_killed: bool,
    /// The longest time during failback in which no write was acknowledged.
    failback_pause: Duration,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} site writes, {} quorum writes ({} lost); first write {:.2?} after promote; longest \
             pause in failback {:.2?}",
            self.site_writes,
            self.quorum_writes,
            self.lost_quorum_writes,
            self.promotion,
            self.failback_pause
        )
    }
}

/// Verifies a round after its failback. `writes` are in order of acknowledgment.
pub(super) async fn round(
    deployment: &Deployment,
    prefix: &str,
    writes: &[Write],
    timeline: &Timeline,
) -> Result<Outcome> {
    let is_old = |write: &Write| write.cluster_id == timeline.old_cluster_id;
    for write in writes.iter().filter(|write| is_old(write)) {
        // The fence completes at some point of the promotion. No remote member was reachable before.
        let is_fenced = write.is_site && write.sent > timeline.promotion.start;
        ensure!(!is_fenced, "the old epoch acknowledged a site write after its fence: {write:?}");
        let is_cold_start = timeline.power_cut.is_some_and(|cut| write.sent > cut);
        ensure!(!is_cold_start, "the first site served after a cold start: {write:?}");
    }
    let revisions =
        |old| writes.iter().filter(move |w| is_old(w) == old).map(|write| write.revision);
    ensure!(revisions(true).max() < revisions(false).min(), "the new epoch reused revisions");

    let (stored, reported) = (read_keys(deployment, prefix).await?, read_report(deployment).await?);
    let lost: Vec<&Write> = writes.iter().filter(|write| !stored.contains(&write.key)).collect();
    for write in &lost {
        ensure!(!write.is_site, "a site write was lost: {write:?}");
        ensure!(is_old(write), "a write of the new epoch was lost: {write:?}");
        let is_reported = reported.contains(&(write.key.clone(), write.revision));
        ensure!(is_reported, "a lost write is not in the divergence report: {write:?}");
    }
    ensure!(!lost.is_empty(), "no quorum write was lost, so the report was not tested");
    check_members_agree(deployment, prefix).await?;

    let Range { start, end } = timeline.failback;
    let times =
        writes.iter().map(|write| write.acknowledged).filter(|at| (start..end).contains(at));
    let times: Vec<Instant> = [start].into_iter().chain(times).chain([end]).collect();
    let site_writes = writes.iter().filter(|write| write.is_site).count();
    Ok(Outcome {
        prefix: prefix.to_owned(),
        keys: stored.len(),
        site_writes,
        quorum_writes: writes.len() - site_writes,
        lost_quorum_writes: lost.len(),
        promotion: timeline.promotion.end - timeline.promotion.start,
        is_promotion_killed: timeline.is_promotion_killed,
        failback_pause: times.windows(2).map(|pair| pair[1] - pair[0]).max().unwrap_or_default(),
    })
}

/// Checks that later rounds lost none of the keys that earlier ones verified.
pub(super) async fn earlier_rounds(deployment: &Deployment, outcomes: &[Outcome]) -> Result<()> {
    for Outcome { prefix, keys, .. } in outcomes {
        // A put that was in flight when its writer stopped may have added a key.
        let found = read_keys(deployment, prefix).await?.len();
        ensure!(found >= *keys, "{prefix} had {keys} keys, and now has {found}");
    }
    Ok(())
}

/// Selects the keys under `prefix`, which ends with a slash.
fn range_request(prefix: &str) -> pb::RangeRequest {
    let range_end = format!("{}0", prefix.trim_end_matches('/')).into();
    pb::RangeRequest { key: prefix.to_owned().into(), range_end, ..Default::default() }
}

async fn read(machine: &Machine, request: &pb::RangeRequest) -> Result<Vec<KeyValue>> {
    let read = || async { Ok(machine.client.kv().range(request.clone()).await?.into_inner().kvs) };
    eventually(&format!("a read from {}", machine.name), TIMEOUT, read).await
}

/// Returns the keys under `prefix`, after checking their values.
pub(super) async fn read_keys(deployment: &Deployment, prefix: &str) -> Result<BTreeSet<String>> {
    let pairs = read(&deployment.machines[0], &range_request(prefix)).await?;
    ensure!(pairs.iter().all(|pair| pair.key == pair.value), "a value differs from its put");
    Ok(pairs.iter().map(|pair| String::from_utf8_lossy(&pair.key).into_owned()).collect())
}

/// Returns the keys and revisions in the current epoch's report, which must be complete.
async fn read_report(deployment: &Deployment) -> Result<BTreeSet<(String, i64)>> {
    let epoch = eventually("a report", TIMEOUT, || deployment.machines[0].report()).await?.epoch;
    let path = deployment.dir().join(format!("divergence-{epoch}.jsonl"));
    let text = fs::read_to_string(&path).with_context(|| path.display().to_string())?;
    let mut writes = BTreeSet::new();
    for line in text.lines() {
        match serde_json::from_str(line)? {
            DivergenceLine::Write(write) => drop(writes.insert((write.key, write.revision.get()))),
            DivergenceLine::Summary(summary) => {
                ensure!(summary.incomplete.is_empty(), "the report is incomplete: {summary:?}");
                return Ok(writes);
            }
        }
    }
    bail!("{} has no summary", path.display())
}

/// Compares the voters' hashes. Learners refuse that call, so their keys under `prefix` are read.
pub(super) async fn check_members_agree(deployment: &Deployment, prefix: &str) -> Result<()> {
    let machines = &deployment.machines;
    let revision = eventually("the revision", TIMEOUT, || machines[0].client.revision()).await?;
    let mut hashes = Vec::new();
    for machine in &machines[VOTERS] {
        let response = eventually("a hash", TIMEOUT, || machine.client.hash_kv(revision)).await?;
        hashes.push((response.hash, response.compact_revision));
    }
    ensure!(hashes.iter().all(|hash| *hash == hashes[0]), "hashes at {revision}: {hashes:x?}");
    let request = pb::RangeRequest { revision, serializable: true, ..range_request(prefix) };
    let expected = read(&machines[0], &request).await?;
    for learner in &machines[VOTERS.end..] {
        let pairs = read(learner, &request).await?;
        ensure!(pairs == expected, "{} differs at revision {revision}", learner.name);
    }
    Ok(())
}

/// Returns the totals of all rounds.
pub(super) fn summary(outcomes: &[Outcome]) -> String {
    let total = |count: fn(&Outcome) -> usize| outcomes.iter().map(count).sum::<usize>();
    let spread = |time: fn(&Outcome) -> Option<Duration>| {
        let mut times: Vec<Duration> = outcomes.iter().filter_map(time).collect();
        times.sort();
        let at = |index: usize| times.get(index).copied().unwrap_or_default();
        let (median, max) = (at(times.len() / 2), at(times.len().saturating_sub(1)));
        format!("median {median:.2?}, maximum {max:.2?}, in {} rounds", times.len())
    };
    format!(
        "{} site losses:\n  site writes: {} acknowledged, none lost\n  quorum writes: {} \
         acknowledged, {} lost, all of them in the divergence reports\n  first write after \
         promote: {}\n  the same, if promote was killed and run again: {}\n  \
         longest write pause in failback: {}",
        outcomes.len(),
        total(|outcome| outcome.site_writes),
        total(|outcome| outcome.quorum_writes),
        total(|outcome| outcome.lost_quorum_writes),
        spread(|outcome| (!outcome.is_promotion_killed).then_some(outcome.promotion)),
        spread(|outcome| outcome.is_promotion_killed.then_some(outcome.promotion)),
        spread(|outcome| Some(outcome.failback_pause)),
    )
}

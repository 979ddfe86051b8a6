//! The last step of a promotion, which moves the votes of the new epoch to the remote site.

use std::time::Duration;

use futures::future::select_all;
use tokio::time::timeout;

use super::{Cause, Goal, MEMBER_TIMEOUT, Progress, Promoted, cluster::Cluster};
use crate::centers::{
    protocol::{Action, MemberReport},
    rules::durability::majority,
};

/// How long to wait for another member to serve in the new epoch once enough do.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(30);
/// That wait is extended by the time to transfer the store at this many bytes per second.
const CATCH_UP_RATE_MIN: u64 = 2_000_000;

/// Makes every reachable remote member a voter, and a seed from the primary site a learner.
pub(super) async fn complete(
    mut cluster: Cluster<'_>,
    reports: &[MemberReport],
) -> Result<Promoted, Cause> {
    let (coordinator, epoch) = (cluster.coordinator, cluster.leader.epoch);
    let sites = coordinator.sites();
    let (mut remote, mut primary): (Vec<_>, Vec<_>) =
        reports.iter().cloned().partition(|member| sites.is_remote(member));
    primary.retain(|member| !cluster.is_stale(member));
    if primary.iter().flat_map(|member| &member.archives).any(|old| old.rejoined_epoch == epoch) {
        return Err(Cause::FailbackInProgress);
    }
    // Waiting for these would only delay the other members' votes.
    for MemberReport { name, .. } in remote.clone() {
        let leader = &cluster.leader.name;
        let mut is_linked =
            |member: &MemberReport| Ok(member.name == *leader || member.reaches(leader));
        if timeout(MEMBER_TIMEOUT, coordinator.wait_for(&name, Goal::CatchUp, &mut is_linked))
            .await
            .is_err()
        {
            remote.retain(|other| other.name != name);
            let reason = format!("it cannot reach {leader}; repair the link and promote again");
            coordinator.progress(&Progress::Skipped { member: name, reason });
        }
    }
    let successor = add_voters(&mut cluster, &remote).await?.first().copied();
    if let (Some(seed), Some(successor)) = (primary.first(), successor) {
        if cluster.leader.name == seed.name {
            cluster.act("transfer leadership", Action::TransferLeader(successor)).await?;
        }
        let step = format!("make {} a learner", seed.name);
        cluster.act(&step, Action::DemoteVoter(seed.member_id)).await?;
    }
    Ok(Promoted { epoch, leader: cluster.leader.name })
}

/// Makes the `remote` members voters as they catch up, and returns their IDs. The new epoch depends
/// only on a majority of them, so the others are skipped if their links are too poor.
async fn add_voters(cluster: &mut Cluster<'_>, remote: &[MemberReport]) -> Result<Vec<u64>, Cause> {
    let coordinator = cluster.coordinator;
    let skip = |name: &str, reason: String| {
        coordinator.progress(&Progress::Skipped { member: name.to_owned(), reason });
    };
    let (mut pending, mut failures, mut voters) = (Vec::new(), Vec::new(), Vec::new());
    for member in remote {
        match leave_old_epoch(cluster, member).await {
            Ok(true) => pending.push(member),
            Ok(false) => {
                let reason = "it has not recorded the promotion; check its disk and its log";
                skip(&member.name, reason.to_owned());
            }
            Err(cause) => failures.push((member, check_is_transient(cause)?)),
        }
    }
    let needed = majority(coordinator.sites().remote_members);
    let bytes = cluster.leader.raft.as_ref().and_then(|raft| raft.store_bytes).unwrap_or(0);
    let straggler_timeout = CATCH_UP_TIMEOUT + Duration::from_secs(bytes / CATCH_UP_RATE_MIN);
    while !pending.is_empty() {
        let limit = if voters.len() < needed { Duration::MAX } else { straggler_timeout };
        let mut waits = Vec::new();
        for member in &pending {
            waits.push(Box::pin(cluster.wait_until_serving(&member.name)));
        }
        let first =
            timeout(limit, select_all(waits)).await.map(|(report, index, _)| (report, index));
        let Ok((report, index)) = first else { break };
        let member = pending.remove(index);
        let promote = async {
            let id = report?.member_id;
            if cluster.is_stale(member) {
                coordinator.progress(&Progress::CaughtUp { member: member.name.clone() });
            }
            let step = format!("make {} a voter", member.name);
            cluster.act(&step, Action::PromoteLearner(id)).await.map(|_| id)
        };
        match promote.await {
            Ok(id) => voters.push(id),
            Err(cause) => failures.push((member, check_is_transient(cause)?)),
        }
    }
    for (member, cause) in failures {
        if voters.len() < needed {
            return Err(cause);
        }
        skip(&member.name, format!("{cause}; promote again once it serves"));
    }
    for member in pending {
        let reason = "it has not caught up; check its link, and promote again once it serves";
        skip(&member.name, reason.to_owned());
    }
    Ok(voters)
}

/// Fails with `cause` unless a poor link explains it.
fn check_is_transient(cause: Cause) -> Result<Cause, Cause> {
    match &cause {
        Cause::StoppedResponding { .. } => Ok(cause),
        Cause::Request { error, .. } if error.is_transient() => Ok(cause),
        _ => Err(cause),
    }
}

/// Has `member` start to rejoin if it is stale. Returns `false` if it does not fence itself.
async fn leave_old_epoch(cluster: &mut Cluster<'_>, member: &MemberReport) -> Result<bool, Cause> {
    let coordinator = cluster.coordinator;
    if cluster.is_stale(member) {
        cluster.check_not_foreign(member)?;
        let mut is_fenced = |member: &MemberReport| Ok(member.is_fenced() || member.member_id == 0);
        let fenced = coordinator.wait_for(&member.name, Goal::Stop, &mut is_fenced);
        if !matches!(timeout(MEMBER_TIMEOUT, fenced).await, Ok(Ok(_))) {
            return Ok(false);
        }
        coordinator.wait_until_stopped(&member.name).await?;
        cluster.begin_rejoin(member).await?;
    }
    Ok(true)
}

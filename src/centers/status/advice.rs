//! The advice of those rules of the [table](super::table) whose next command depends on the case.
//!
//! A suggestion never includes `--confirm`, `--primary-is-down` or `--accept-data-loss`, so that
//! pasting it cannot lose data without a further question.

use serde::Serialize;

use super::{
    Failover, MemberState, Problem, ProblemKind, SyncState, TiebreakerState,
    evidence::{in_state, lost_data, unexpected_members},
    sites,
    view::View,
};
use crate::centers::{
    protocol::{MemberReport, Phase},
    rules::{
        durability::majority,
        promotion::{check_remote, resumable_decision},
        switchover::may_promote_primary,
    },
};

/// A command and the reason to run it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct NextStep {
    /// When and where to run the command.
    pub reason: String,
    /// A shell command.
    pub command: String,
}

/// The problem that advice is wanted for.
pub(super) struct Case<'a> {
    pub(super) kind: ProblemKind,
    /// What its finding names.
    pub(super) evidence: &'a [String],
    /// All problems of the same layer, including this one.
    pub(super) problems: &'a [Problem],
}

impl Case<'_> {
    fn also_has(&self, kind: ProblemKind) -> bool {
        self.problems.iter().any(|problem| problem.kind == kind)
    }
}

pub(super) fn step(reason: impl Into<String>, command: impl Into<String>) -> NextStep {
    NextStep { reason: reason.into(), command: command.into() }
}

pub(super) fn read_log(case: &Case<'_>) -> Option<NextStep> {
    // A learner that was removed waits until it is added again.
    let is_explained = case.kind == ProblemKind::Starting && case.also_has(ProblemKind::Layout);
    let reason = format!("If this persists, read the log on {}.", case.evidence.join(", "));
    (!is_explained).then(|| step(reason, "journalctl -u tripod"))
}

pub(super) fn raise_limit(view: &View<'_>) -> NextStep {
    let reason =
        "Before requests are rejected, use less of it or raise the limit. Then check again.";
    if view.observations.primary_site.is_empty() {
        return step(reason, "tripod status");
    }
    step(reason, center_command(view, "status"))
}

pub(super) fn finish_switchover(view: &View<'_>) -> NextStep {
    step(
        "Unless the switchover is still running, finish it. You can name either site.",
        center_command(view, &format!("switchover {}", view.observations.primary_site)),
    )
}

/// Returns `tripod center ARGS` for this deployment.
pub(super) fn center_command(view: &View<'_>, args: &str) -> String {
    match &view.observations.dir {
        Some(dir) => format!("tripod center {args} --dir {dir}"),
        None => format!("tripod center {args}"),
    }
}

pub(super) fn stop(view: &View<'_>, names: &[String]) -> NextStep {
    let names = names.join(", ");
    let mut reason = format!("Stop {names}, so that clients cannot use them. Their data is kept.");
    let outdated = missed_restore(view);
    if !outdated.is_empty() {
        let names = outdated.iter().map(|it| &*it.name).collect::<Vec<_>>().join(", ");
        // A member that merely stays down would be taken for one that may still help.
        reason += &format!(
            " The data of {names} is from before a restore: move it aside, and start them again."
        );
    }
    // Empty members can only rejoin a cluster that has kept its quorum.
    if let Some(leader) = outdated.iter().find(|it| it.is_leader()) {
        let restored = view.reports().filter(|it| leader.predates_restore_of(it));
        let names = restored.map(|it| &*it.name).collect::<Vec<_>>().join(", ");
        reason = format!(
            "If the restore of {names} was a mistake, stop all of them, move the data of each \
             aside, and only then start them. If it was intended: {reason}"
        );
    }
    step(reason, "systemctl stop tripod")
}

/// Returns the members that have data from before a restore of the others.
pub(super) fn missed_restore<'a>(view: &'a View<'_>) -> Vec<&'a MemberReport> {
    let is_outdated = |report: &&MemberReport| {
        report.has_data && view.reports().any(|other| report.predates_restore_of(other))
    };
    view.reports().filter(is_outdated).collect()
}

/// Returns the step for members that are fenced while the cluster has a leader.
pub(super) fn unfence(view: &View<'_>) -> NextStep {
    // A decided epoch may have started on a member that is down, so `failback` cannot abandon it.
    let decided = view.reachable().find_map(|(member, report)| {
        let decision = report.decision.as_ref().filter(|it| Some(it.epoch) > view.epoch)?;
        (member.state == MemberState::Fenced).then_some(&decision.site)
    });
    match decided {
        Some(site) => step(
            "The promotion is decided. Unless it is still running, resume it, and then fail back. \
             Until then, the quorum writes that the old leader accepts will be lost.",
            center_command(view, &format!("promote {site}")),
        ),
        None => step(
            "Rejoin the fenced members to the running cluster.",
            center_command(view, "failback"),
        ),
    }
}

pub(super) fn restore_layout(view: &View<'_>) -> NextStep {
    match unexpected_members(view).first() {
        Some(id) => step(
            format!("Add {} to the manifest, or else remove it.", view.name_of(*id)),
            format!("tripod ctl member remove {id:x}"),
        ),
        None => {
            step("Restore the manifest's voters and learners.", center_command(view, "failback"))
        }
    }
}

pub(super) fn check_network(view: &View<'_>) -> NextStep {
    let reason = "Repair the network between the members, then check again.";
    if view.observations.primary_site.is_empty() {
        return step(reason, "tripod ctl endpoint status --cluster");
    }
    step(reason, center_command(view, "status"))
}

pub(super) fn check_unreachable(view: &View<'_>) -> Option<NextStep> {
    let names = view.names(MemberState::Unreachable).join(", ");
    let reason = format!(
        "Check the machine, the network and the service of {names}. If a member's log says that \
         it was removed, move its data directory aside, start it and check again."
    );
    (!names.is_empty()).then(|| step(reason, "systemctl status tripod"))
}

pub(super) fn clear_alarm(view: &View<'_>, case: &Case<'_>) -> Option<NextStep> {
    let is_active = |name: &str| view.alarms().iter().any(|alarm| alarm == name);
    // A member that has been wiped has no hash to compare, and must be added again first.
    let is_replacing = case.also_has(ProblemKind::LostData);
    if is_active("CORRUPT") && !is_replacing {
        let reason = "Find the member whose hash differs and replace it, then disarm the alarm. \
                      If the only voter has logged a corrupt store, restore a backup instead.";
        return Some(step(reason, "tripod ctl endpoint hashkv --cluster"));
    }
    if is_active("MIGRATING") && !is_active("NOSPACE") {
        let reason = "Finish the migration when its clients can be redirected.";
        return Some(step(reason, "tripod migrate cutover --from ETCD_ENDPOINTS"));
    }
    // Any other problem may be the reason that backups fail.
    if case.problems.len() == 1 && view.alarms() == ["BACKUP"] {
        let reason = "Look for the cause of the failed backups on each member.";
        return Some(step(reason, "journalctl -u tripod --grep backup"));
    }
    let reason = "Compact the history, delete keys or raise --quota-backend-bytes. Then clear the \
                  alarm.";
    is_active("NOSPACE").then(|| step(reason, "tripod ctl alarm disarm")).or_else(|| go_alone(view))
}

/// A remote site that runs could be promoted, so it is the link to it that must be repaired.
fn go_alone(view: &View<'_>) -> Option<NextStep> {
    let running = view.at_remote_site().filter(|member| member.state != MemberState::Unreachable);
    let is_down = running.count() < majority(view.sites().remote_members);
    let reason = "Check the remote site, and bring it back if you can. Only if it is down, and \
                  has not been promoted, go on without it.";
    let next = match sites::tiebreaker(view) {
        Some(TiebreakerState::Promoted) => step(
            "The tiebreaker has let the remote site take over. Check it from a machine that can reach it.",
            center_command(view, "status"),
        ),
        _ => step(reason, center_command(view, "go-alone")),
    };
    (is_down && sites::state(view) == SyncState::RefusingWrites).then_some(next)
}

pub(super) fn fail_back(view: &View<'_>, case: &Case<'_>) -> NextStep {
    let site = &view.observations.primary_site;
    let missing = view.at_primary_site().filter(|member| member.state == MemberState::Unreachable);
    let missing: Vec<&str> = missing.map(|member| member.name.as_str()).collect();
    let skipped = view.at_remote_site().find(|member| member.state == MemberState::Fenced);
    if let Some(member) = skipped.filter(|_| view.is_primary_site_lost()) {
        let reason = format!("Add {}, which the promotion has skipped.", member.name);
        return step(reason, center_command(view, &format!("promote {}", member.center)));
    }
    let reason = if missing.is_empty() && case.also_has(ProblemKind::Link) {
        format!("Once the links to site {site} are repaired, restore the original layout.")
    } else if missing.is_empty() {
        format!("Site {site} is back. Report its lost writes and restore the original layout.")
    } else {
        format!("Once {} can be reached again, restore the original layout.", missing.join(", "))
    };
    step(reason, center_command(view, "failback"))
}

/// Returns the step for a switchover that has left the quorum in a site that is now lost.
fn promote_primary(view: &View<'_>) -> Option<NextStep> {
    let site = &view.observations.primary_site;
    let reports: Vec<MemberReport> = view.reports().cloned().collect();
    let is_decided = reports.iter().any(|report| report.decision.is_some());
    let is_alone = view.at_remote_site().all(|member| member.state == MemberState::Unreachable);
    let reason = "A switchover has not finished. If the other site is down, and not just partitioned \
                  from here, promote this one, with all of its members running.";
    (may_promote_primary(site, &reports) && (is_decided || is_alone))
        .then(|| step(reason, center_command(view, &format!("promote {site}"))))
}

/// Returns the step for a cluster without a leader.
pub(super) fn restore_quorum(view: &View<'_>) -> NextStep {
    if let Some(next) = promote_primary(view) {
        return next;
    }
    let outdated: Vec<_> = missed_restore(view).iter().map(|it| it.name.clone()).collect();
    if !outdated.is_empty() {
        return stop(view, &outdated);
    }
    let is_own = |state| !matches!(state, MemberState::Unreachable | MemberState::Foreign);
    let (site, is_spread) =
        (&view.observations.primary_site, view.observations.durability.is_spread);
    let (is_lost, is_pending) = (view.is_primary_site_lost(), view.pending_epoch().is_some());
    let remote_center = view.at_remote_site().find(|member| is_own(member.state));
    let remote_center = remote_center.filter(|_| !is_spread || is_lost || is_pending);
    let (failover, _, cost) = sites::cost(view, site);
    let promote =
        remote_center.map(|member| center_command(view, &format!("promote {}", member.center)));
    let remote_members = view.at_remote_site().count();
    let confirming = view
        .reachable()
        .filter(|(member, report)| member.site != *site && is_own(member.state) && report.has_data);
    // Whether every majority that could have decided a promotion has a member that would say so.
    let has_witness = confirming.count() + majority(remote_members) > remote_members;
    let is_gated = !view.names(MemberState::Waiting).is_empty()
        && view.names(MemberState::Fenced).is_empty()
        && !has_witness;
    match promote {
        Some(_) if is_lost && failover == Failover::Automatic && view.promoted_site().is_none() => {
            let reason = format!(
                "Unless site {site} is only partitioned from here, the remote site takes over by \
                 itself. {cost} If it has not within a minute, its members log the cause. Check again."
            );
            step(reason, center_command(view, "status"))
        }
        Some(command) if is_pending => end_promotion(view, command, has_witness),
        Some(command) if is_lost && view.promoted_site().is_none() => {
            let reason = format!(
                "If site {site} is down, and not just partitioned from here, promote the remote \
                 site. {cost}"
            );
            step(reason, command)
        }
        _ if is_gated => step(
            "Restore the link to the remote site. Only if you are certain that it has not been \
             promoted, or has lost its data, start without it.",
            center_command(view, "start --without-remote"),
        ),
        None if !view.names(MemberState::Fenced).is_empty() => step(
            "The remote site has been promoted. Check it from a machine that can reach it.",
            center_command(view, "status"),
        ),
        promote => {
            let Some(mut next) = find_lost_disks(view).or_else(|| check_unreachable(view)) else {
                return check_network(view);
            };
            if let Some(command) = promote {
                next.reason += &format!(" If they are lost for good, run '{command}' instead.");
            }
            next
        }
    }
}

/// Returns the step for a cluster in which the voters that still have their data are no quorum.
fn find_lost_disks(view: &View<'_>) -> Option<NextStep> {
    let (lost, learners) = (lost_data(view), view.observations.learners.iter().flatten());
    let voters: Vec<&String> = match view.raft() {
        Some(raft) => raft.members.iter().filter(|it| !it.is_learner).map(|it| &it.name).collect(),
        None => {
            let names = view.members.iter().map(|member| &member.name);
            names.filter(|name| learners.clone().all(|it| it != *name)).collect()
        }
    };
    let intact = voters.iter().filter(|name| !lost.contains(name));
    let reason = format!(
        "Too few voters have their data for a quorum. Mount the disks of {} and restart them. Otherwise, \
         restore a snapshot of an intact member, or a backup, with 'tripod backup restore'.",
        lost.join(", ")
    );
    (!lost.is_empty() && intact.count() < majority(voters.len()))
        .then(|| step(reason, "lsblk --fs"))
}

/// Returns the step for an interrupted promotion, while the old cluster has no leader.
///
/// Once all members respond, no other one can return to help. The step must then work as it is.
fn end_promotion(view: &View<'_>, promote: String, has_witness: bool) -> NextStep {
    let foreign = in_state(view, MemberState::Foreign);
    if !foreign.is_empty() {
        return stop(view, &foreign);
    }
    let resume = "Unless the promotion is still running, resume it.";
    let reports: Vec<MemberReport> = view.own_reports().cloned().collect();
    let Err(shortfall) = check_remote(view.sites(), &reports) else {
        let (failover, _, cost) = sites::promotion(view, &reports);
        let needs_no_flag = matches!(failover, Failover::Automatic | Failover::Promote)
            || resumable_decision(view.sites(), &reports).is_some();
        return step(
            if needs_no_flag { resume.to_owned() } else { format!("{resume} {cost}") },
            promote,
        );
    };
    if view.reachable().count() < view.members.len() {
        let mut reason = format!("{resume} Even site writes may be lost, because {shortfall}.");
        let unreachable = view.names(MemberState::Unreachable).join(", ");
        if !unreachable.is_empty() {
            reason += &format!(" First start those of {unreachable} that are not lost for good.");
        }
        return step(reason, promote);
    }
    let waiting = || view.reports().filter(|it| it.phase == Phase::Waiting && it.has_data);
    let epoch = waiting().map(|report| report.epoch).max().or(view.epoch);
    let obstacle = match view.reports().any(|report| Some(report.decided_epoch()) > epoch) {
        true => Some("it may have been decided"),
        false => needs_fenced_voters(view).then_some("too few unfenced voters remain for a quorum"),
    };
    match obstacle {
        Some(obstacle) if !has_remote_data(view) => step(
            format!(
                "The promotion cannot finish, because no remote member has its data. It cannot be \
                 abandoned either, because {obstacle}. Mount the missing disks. Otherwise, restore a \
                 snapshot of an intact member, or a backup, with 'tripod backup restore'."
            ),
            "lsblk --fs",
        ),
        Some(obstacle) => step(
            format!(
                "The promotion refuses to finish, because {shortfall}. It cannot be abandoned either, \
                 because {obstacle}. Unless it is still running or you can mount a missing disk, add \
                 --accept-data-loss, which may lose site writes."
            ),
            promote,
        ),
        None if waiting().next().is_none() => check_network(view),
        None => {
            let mut reason = format!(
                "The promotion cannot finish safely, because {shortfall}. Unless it is still running, \
                 abandon it: start the primary site, and then fail back."
            );
            if !has_witness {
                reason += " But if remote disks are only missing, mount them instead. They may hold a \
                           promoted cluster, whose return would discard all writes made meanwhile.";
            }
            step(reason, center_command(view, "start --without-remote"))
        }
    }
}

fn has_remote_data(view: &View<'_>) -> bool {
    view.reports().any(|it| it.site != view.observations.primary_site && it.has_data)
}

/// Returns whether the old cluster has no quorum without its fenced members. All members respond.
fn needs_fenced_voters(view: &View<'_>) -> bool {
    let intact = || view.reports().filter(|report| report.has_data);
    let best = intact().filter_map(|it| it.log.as_ref()).max_by_key(|log| (log.epoch, log.last));
    let mut voters = best.map(|log| log.voters.clone()).unwrap_or_default();
    if voters.is_empty() {
        let primary = view.reports().filter(|it| it.site == view.observations.primary_site);
        voters.extend(primary.map(|report| report.member_id));
    }
    let unfenced = intact().filter(|it| !it.is_fenced() && voters.contains(&it.member_id));
    unfenced.count() < majority(voters.len())
}

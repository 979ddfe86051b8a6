//! `tripod center promote`: starts a new epoch on the remote site after the primary site is lost.
//!
//! The rules are in [`tripod::centers::planning::promotion`]. Everything that can be checked
//! beforehand is, so that a refused promotion changes nothing.

use std::{io::Write as _, path::PathBuf, time::Duration};

use anyhow::{Context as _, bail, ensure};
use futures::{
    StreamExt as _,
    future::{join_all, select_ok},
    stream::FuturesUnordered,
};
use tokio::time::{Instant, timeout};
use tripod::centers::{
    planning::{
        deploy,
        promotion::{self, Shortfall, Sites},
    },
    recovery::{Action, Decision, MemberReport, Phase, RequestError},
};
use tripod_raft::LogSummary;

use super::deployment::{Cluster, Deployment, POLL_INTERVAL, REPORT_TIMEOUT, Survey};
use crate::output;

/// Timeout for the reports of the primary site. It is presumed lost, and writes wait meanwhile.
const PRIMARY_SITE_TIMEOUT: Duration = Duration::from_secs(1);
/// A member reports a lost leader for two election timeouts.
const DETECTION_ELECTION_TIMEOUTS: u32 = 3;
/// How long to wait for another member to read its log once enough have.
const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(15);
/// How long a voter that has loaded its data waits for a leader.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(120);

/// Arguments of `center promote`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct PromoteArgs {
    /// Center to promote, together with the rest of its site
    center: String,
    /// Name of the promoted site, instead of typing it at the prompt
    #[arg(long, value_name = "SITE")]
    confirm: Option<String>,
    /// Proceed with too few remote members, which can lose writes made with site durability
    #[arg(long)]
    accept_data_loss: bool,
    /// Show what would happen and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Directory created by 'render' or 'up'
    #[arg(long, value_name = "DIR", default_value = super::DEFAULT_DIR)]
    dir: PathBuf,
}

pub(super) async fn run(args: &PromoteArgs) -> anyhow::Result<()> {
    let mut deployment = Deployment::load(&args.dir)?;
    let site = promoted_site(&deployment, &args.center)?;
    let survey = survey_after_detection(&deployment).await?;
    let is_under_way = survey.reports.iter().any(|member| member.decision.is_some());
    let result = run_with_survey(args, &mut deployment, &site, survey).await;
    // The members of an interrupted promotion may have completed it since they were surveyed.
    if result.is_err() && is_under_way {
        let survey = survey_members(&deployment).await?;
        if promoted_leader(&survey).is_some() {
            return run_with_survey(args, &mut deployment, &site, survey).await;
        }
    }
    result
}

/// Surveys the members once they have had time to notice a failure that has only just happened.
async fn survey_after_detection(deployment: &Deployment) -> anyhow::Result<Survey> {
    let election_timeout = Duration::from_millis(deploy::election_timeout_ms(&deployment.manifest));
    let deadline = Instant::now() + DETECTION_ELECTION_TIMEOUTS * election_timeout;
    let has_leader =
        |member: &MemberReport| deployment.sites().is_remote(member) && member.leader().is_some();
    loop {
        let is_last = Instant::now() >= deadline;
        let survey = survey_members(deployment).await?;
        if is_last || promoted_leader(&survey).is_some() || !survey.reports.iter().any(has_leader) {
            return Ok(survey);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

fn promoted_leader(survey: &Survey) -> Option<&MemberReport> {
    survey.leader().filter(|leader| leader.raft.iter().any(|raft| raft.promoted_site().is_some()))
}

async fn run_with_survey(
    args: &PromoteArgs,
    deployment: &mut Deployment,
    site: &str,
    mut survey: Survey,
) -> anyhow::Result<()> {
    if let Some(leader) = promoted_leader(&survey) {
        output::print_line(&format!("The cluster is already promoted, in epoch {}.", leader.epoch));
        if args.dry_run {
            return Ok(());
        }
        check_confirmation(args.confirm.as_deref().unwrap_or(site), site)?;
        return complete(deployment, leader, &survey.reports).await;
    }
    let shortfall = check(deployment, &survey, args.accept_data_loss)?;
    output::print_line(&preview(deployment, site, &survey, shortfall));
    if args.dry_run {
        output::print_line("Dry run: nothing was changed.");
        return Ok(());
    }
    if let Some(confirmation) = &args.confirm {
        check_confirmation(confirmation, site)?;
    } else {
        check_confirmation(&prompt(site)?, site)?;
        // The operator may have taken a while.
        survey = survey_members(deployment).await?;
        check(deployment, &survey, args.accept_data_loss)?;
        deployment.started = Instant::now();
    }
    let promoted = promote(deployment, site, &survey.reports, args.accept_data_loss).await;
    let leader = promoted.context(
        "the promotion is incomplete; run this command again to resume it. If the primary site is \
         serving again, run 'tripod center failback' to return the fenced members to it",
    )?;
    deployment.progress(&format!("site {site} accepts writes in epoch {}", leader.epoch));
    let is_up = |name: &str| survey.reports.iter().any(|member| member.name == name);
    let survey = deployment.survey(|member| is_up(&member.name).then_some(REPORT_TIMEOUT)).await?;
    complete(deployment, &leader, &survey.reports).await
}

fn promoted_site(deployment: &Deployment, name: &str) -> anyhow::Result<String> {
    let primary = deployment.sites().primary;
    let remote = || deployment.manifest.centers().filter(|center| center.site != primary);
    if let Some(center) = remote().find(|center| center.name == name || center.site == name) {
        return Ok(center.site.clone());
    }
    let names: Vec<&str> = remote().map(|center| center.name.as_str()).collect();
    ensure!(!names.is_empty(), "the manifest has only one site, so there is nothing to promote");
    bail!(
        "{name} is not a center outside the primary site {primary}; expected one of: {}. Failover \
         within a site is automatic, and 'tripod center failback' returns to the primary site",
        names.join(", ")
    )
}

async fn survey_members(deployment: &Deployment) -> anyhow::Result<Survey> {
    let primary = deployment.sites().primary;
    let timeout = |site: &str| if site == primary { PRIMARY_SITE_TIMEOUT } else { REPORT_TIMEOUT };
    deployment.survey(|member| Some(timeout(&member.site))).await
}

/// Refuses a promotion that is unnecessary or unsafe. Returns the shortfall that the operator has
/// accepted, if any.
fn check(
    deployment: &Deployment,
    survey: &Survey,
    accept_data_loss: bool,
) -> anyhow::Result<Option<Shortfall>> {
    let (sites, reports) = (deployment.sites(), &survey.reports[..]);
    let remote = || reports.iter().filter(|member| sites.is_remote(member) && member.has_data);
    ensure!(
        remote().next().is_some(),
        "promotion refused: no remote member is reachable with its data; check --dir and start the \
         remote members. Nothing was changed.{}",
        survey.describe_unreachable()
    );
    let has_leader = |member: &&MemberReport| sites.is_remote(member) && member.leader().is_some();
    if !promotion::is_irrevocable(sites, reports)
        && let Some(member) = reports.iter().find(has_leader)
    {
        bail!(
            "promotion refused: remote member {} still has a leader, so the cluster is working; \
             see 'tripod center status'. Nothing was changed.",
            member.name
        );
    }
    let is_foreign = |a: &MemberReport, b: &MemberReport| {
        a.has_data && b.has_data && a.epoch == b.epoch && a.cluster_id != b.cluster_id
    };
    for member in reports {
        if let Some(other) = remote().find(|other| is_foreign(member, other)) {
            bail!(
                "promotion refused: {} and {} belong to different clusters ({:x} and {:x}); stop \
                 the one that was restored or reinstalled. Nothing was changed.",
                member.name,
                other.name,
                member.cluster_id,
                other.cluster_id
            );
        }
    }
    let result = match remote().filter_map(expected_log).max_by_key(|log| (log.epoch, log.last)) {
        Some(log) => promotion::check_fence(sites, reports, &log),
        None => promotion::check_majority(sites, reports),
    };
    accept(result, accept_data_loss).map_err(|error| {
        anyhow::anyhow!(
            "promotion refused: {error}. Nothing was changed.{}",
            survey.describe_unreachable()
        )
    })
}

/// Returns the member's frozen log, or else what it is likely to be.
fn expected_log(member: &MemberReport) -> Option<LogSummary> {
    member.log.clone().or_else(|| {
        let raft = member.raft.as_ref()?;
        let ack_set = Some(raft.ack_set.clone()).filter(|ids| !ids.is_empty());
        Some(LogSummary {
            epoch: raft.promotions.last().map_or(0, |promotion| promotion.epoch),
            is_promoted: raft.promoted_site().is_some(),
            last: tripod_raft::LogPosition { term: raft.term, index: raft.last_log_index },
            revision: raft.revision,
            is_ack_set_applied: ack_set.is_some(),
            ack_sets: ack_set.into_iter().collect(),
            ..LogSummary::default()
        })
    })
}

fn accept(
    result: Result<(), Shortfall>,
    accept_data_loss: bool,
) -> anyhow::Result<Option<Shortfall>> {
    match result {
        Err(shortfall) if !accept_data_loss => bail!(
            "{shortfall}, so writes made with site durability could be lost; start the other \
             remote members, or pass --accept-data-loss"
        ),
        result => Ok(result.err()),
    }
}

/// Describes the members and what may be lost.
fn preview(
    deployment: &Deployment,
    site: &str,
    survey: &Survey,
    shortfall: Option<Shortfall>,
) -> String {
    let (cluster, primary) = (&deployment.manifest.cluster.value, deployment.sites().primary);
    let row = |member: &tripod::config::CenterMember| {
        let report = survey.reports.iter().find(|report| report.name == member.name);
        let state = report.map_or("unreachable".to_owned(), |report| {
            match reason_to_skip(deployment.sites(), report, &survey.reports) {
                _ if !report.has_data => "no data".to_owned(),
                Some(reason) => format!("not usable: {reason}"),
                None => report.phase.name().to_owned(),
            }
        });
        let log = report.and_then(expected_log);
        let index = log.as_ref().map_or("?".to_owned(), |log| log.last.index.to_string());
        let revision = log.map_or("?".to_owned(), |log| log.revision.to_string());
        vec![member.name.clone(), member.site.clone(), state, index, revision]
    };
    let rows: Vec<_> = deployment.members.iter().map(row).collect();
    let table = output::table(&["member", "site", "state", "last log index", "revision"], &rows);
    let remote = survey.reports.iter().filter(|member| member.site != primary);
    let contacts = remote.flat_map(|member| &member.peers).filter(|peer| peer.site == primary);
    let last_contact = match contacts.filter_map(|peer| peer.last_contact_ms).min() {
        Some(ms) => format!("{} s ago", ms / 1_000),
        None => "before the remote members last started".to_owned(),
    };
    let site_writes = match shortfall {
        None => "none is lost".to_owned(),
        Some(shortfall) => format!("SOME MAY BE LOST: {shortfall}"),
    };
    format!(
        "Promoting site {site} of cluster {cluster}.\n\n{table}\n\n\
         Last contact with site {primary}: {last_contact}.\n\
         Writes with site durability: {site_writes}.\n\
         Writes with quorum durability: an unknown number may be lost. Failback lists them.\n\
         If {primary} is only partitioned, it accepts quorum writes until it reaches {site} again, \
         and those are lost too.\n"
    )
}

fn prompt(site: &str) -> anyhow::Result<String> {
    eprint!("Type the name of the promoted site ({site}) to continue: ");
    std::io::stderr().flush()?;
    let mut line = String::new();
    std::io::stdin().read_line(&mut line).context("failed to read the confirmation")?;
    Ok(line.trim().to_owned())
}

fn check_confirmation(confirmation: &str, site: &str) -> anyhow::Result<()> {
    ensure!(
        confirmation == site,
        "promotion not confirmed: expected {site:?} at the prompt or in --confirm, got \
         {confirmation:?}. Nothing was changed."
    );
    Ok(())
}

/// Runs the three phases and returns the report of the new leader.
async fn promote(
    deployment: &Deployment,
    site: &str,
    reports: &[MemberReport],
    accept_data_loss: bool,
) -> anyhow::Result<MemberReport> {
    let sites = deployment.sites();
    let resumed = promotion::resumable_decision(sites, reports);
    let (decision, members) = if let Some(decision) = resumed {
        deployment.progress(&format!("resuming the promotion to epoch {}", decision.epoch));
        (decision.clone(), reports.to_vec())
    } else {
        let epoch = promotion::next_epoch(reports);
        let fenced = fence(deployment, epoch, reports).await?;
        let (seed, log) = promotion::choose_seed(sites, &fenced).context("no member has a log")?;
        accept(promotion::check_fence(sites, &fenced, log), accept_data_loss)?;
        let (name, last) = (&seed.name, log.last);
        deployment.progress(&format!(
            "chose the log of {name} (term {}, index {})",
            last.term, last.index
        ));
        (promotion::decide(sites, site, epoch, &fenced).context("no member has a log")?, fenced)
    };
    let is_voter = |member: &MemberReport| decision.voters.iter().any(|v| v.name == member.name);
    let acceptors = members.iter().filter(|member| sites.is_remote(member) || is_voter(member));
    let decide = Action::Decide(decision.clone());
    let (accepted, rejection) = act_on_all(deployment, acceptors, &decide).await;
    let has_seed = accepted.iter().any(|member| member.member_id == decision.seed);
    let majority = promotion::check_majority(sites, &accepted);
    if let Some(rejection) = rejection.filter(|_| !has_seed || majority.is_err()) {
        return Err(rejection);
    }
    accept(majority, accept_data_loss)?;
    ensure!(has_seed, "the member with the chosen log stopped responding");
    deployment.progress(&format!("persisted the decision on {}", names(&accepted)));

    let activate = Action::Activate { epoch: decision.epoch };
    let voters = accepted.iter().filter(|member| is_voter(member));
    let (started, rejection) = act_on_all(deployment, voters, &activate).await;
    let has_seed = started.iter().any(|member| member.member_id == decision.seed);
    if !has_seed || started.len() * 2 <= decision.voters.len() {
        return Err(rejection.unwrap_or_else(|| anyhow::anyhow!("too few voters are responding")));
    }
    deployment.progress(&format!("starting epoch {} on {}", decision.epoch, names(&started)));
    wait_for_leader(deployment, &decision, &started).await
}

/// Fences the remote members and then any survivors of the primary site. Returns the reports of
/// those whose frozen logs can be used.
async fn fence(
    deployment: &Deployment,
    epoch: u64,
    reports: &[MemberReport],
) -> anyhow::Result<Vec<MemberReport>> {
    let sites = deployment.sites();
    let mut fenced = Vec::new();
    for is_remote in [true, false] {
        let members = reports.iter().filter(|member| sites.is_remote(member) == is_remote);
        let ignore_leader = !is_remote || promotion::is_irrevocable(sites, reports);
        let fence = Action::Fence { epoch, ignore_leader };
        let (done, rejection) = act_on_all(deployment, members, &fence).await;
        rejection.map_or(Ok(()), Err)?;
        fenced.extend(done);
    }
    let stopped = fenced.iter().map(|member| deployment.wait_until_stopped(&member.name));
    let mut stopped: FuturesUnordered<_> = stopped.collect();
    let mut frozen = Vec::new();
    loop {
        let is_enough = promotion::choose_seed(sites, &frozen)
            .is_some_and(|(_, log)| promotion::check_fence(sites, &frozen, log).is_ok());
        let limit = if is_enough { STRAGGLER_TIMEOUT } else { Duration::MAX };
        let Ok(Some(report)) = timeout(limit, stopped.next()).await else { break };
        match report {
            Ok(report) => {
                ensure!(report.fenced_epoch == epoch, "another promotion is in progress");
                match reason_to_skip(sites, &report, reports) {
                    Some(reason) => deployment
                        .progress(&format!("not using the log of {}: {reason}", report.name)),
                    None => frozen.push(report),
                }
            }
            Err(error) => deployment.progress(&format!("{error:#}")),
        }
    }
    frozen.sort_by(|a, b| a.name.cmp(&b.name));
    deployment.progress(&format!("fenced {} for epoch {epoch}", names(&fenced)));
    Ok(frozen)
}

/// Returns why the log of a fenced member cannot be the seed. `before` has the reports from before
/// the fence, which briefly interrupts the members' polls.
fn reason_to_skip(
    sites: Sites<'_>,
    member: &MemberReport,
    before: &[MemberReport],
) -> Option<String> {
    if member.log.as_ref().is_some_and(|log| log.is_forced) {
        return Some("it was started with --force-new-cluster".to_owned());
    }
    let mut remote = before.iter().filter(|other| sites.is_remote(other) && other.has_data);
    let partitioned = remote.find(|other| !sites.is_remote(member) && !other.reaches(&member.name));
    member.error.clone().or(partitioned.map(|other| format!("{} cannot reach it", other.name)))
}

/// Returns the members that performed `action`, and the first rejection.
async fn act_on_all(
    deployment: &Deployment,
    members: impl Iterator<Item = &MemberReport>,
    action: &Action,
) -> (Vec<MemberReport>, Option<anyhow::Error>) {
    let act =
        async |member: &MemberReport| (member.clone(), deployment.act(&member.name, action).await);
    let (mut done, mut rejection) = (Vec::new(), None);
    for (member, result) in join_all(members.map(act)).await {
        match result {
            Ok(()) => done.push(member),
            Err(RequestError::Unreachable(error)) => {
                deployment.progress(&format!("skipping {}: {error}", member.name));
            }
            Err(error) => {
                rejection
                    .get_or_insert_with(|| anyhow::anyhow!("{} refused: {error}", member.name));
            }
        }
    }
    (done, rejection)
}

async fn wait_for_leader(
    deployment: &Deployment,
    decision: &Decision,
    voters: &[MemberReport],
) -> anyhow::Result<MemberReport> {
    let wait = async |voter: &MemberReport| {
        let loaded = std::cell::OnceCell::new();
        let leads = |member: &MemberReport| {
            ensure!(!member.is_fenced(), "another promotion has superseded this one");
            let waited = member.raft.as_ref().map(|_| loaded.get_or_init(Instant::now).elapsed());
            ensure!(waited < Some(ELECTION_TIMEOUT), "no leader was elected");
            Ok(member.epoch == decision.epoch
                && member.phase == Phase::Serving
                && member.is_leader())
        };
        deployment.wait_for(&voter.name, "load its data and elect a leader", leads).await
    };
    Ok(select_ok(voters.iter().map(|voter| Box::pin(wait(voter)))).await?.0)
}

/// Makes every reachable remote member a voter, and a seed from the primary site a learner.
async fn complete(
    deployment: &Deployment,
    leader: &MemberReport,
    reports: &[MemberReport],
) -> anyhow::Result<()> {
    let (sites, mut cluster) = (deployment.sites(), Cluster::new(deployment, leader));
    let (remote, primary): (Vec<_>, Vec<_>) = reports.iter().partition(|m| sites.is_remote(m));
    let has_rejoined = |member: &&MemberReport| {
        !cluster.is_stale(member)
            && member.archives.iter().any(|a| a.rejoined_epoch == leader.epoch)
    };
    ensure!(
        !primary.iter().any(has_rejoined),
        "a failback is in progress; run 'tripod center failback' to complete it"
    );
    let stale: Vec<_> = remote.iter().copied().filter(|member| cluster.is_stale(member)).collect();
    for member in &stale {
        cluster.check_not_foreign(member)?;
        deployment.wait_until_stopped(&member.name).await?;
    }
    cluster.rejoin(&stale).await?;
    let mut successor = None;
    for member in remote {
        let id = cluster.wait_until_serving(&member.name).await?.member_id;
        cluster.act(&format!("make {} a voter", member.name), Action::PromoteLearner(id)).await?;
        successor.get_or_insert(id);
    }
    let seed = primary.into_iter().find(|member| !cluster.is_stale(member));
    if let (Some(seed), Some(successor)) = (seed, successor) {
        if cluster.leader.name == seed.name {
            cluster.act("transfer leadership", Action::TransferLeader(successor)).await?;
        }
        let step = format!("make {} a learner", seed.name);
        cluster.act(&step, Action::DemoteVoter(seed.member_id)).await?;
    }
    deployment.progress("promotion complete");
    output::print_line(&format!(
        "\nWrites use quorum durability until failback. When site {} is back, run 'tripod center \
         failback'.",
        sites.primary
    ));
    Ok(())
}

fn names(members: &[MemberReport]) -> String {
    members.iter().map(|member| member.name.as_str()).collect::<Vec<_>>().join(", ")
}

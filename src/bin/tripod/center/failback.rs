//! `tripod center failback`: returns to the manifest's layout after a promotion, while writes
//! continue. Also `tripod center start`, for a primary site that returns without one.

use std::{path::PathBuf, time::Duration};

use anyhow::{Context as _, bail, ensure};
use tokio::time::{Instant, sleep};
use tripod::{
    centers::{
        planning::{preference::rank, promotion::check_majority},
        recovery::{Action, ActionResult, MemberReport, Phase},
    },
    config::CenterMember,
};

use super::{
    deployment::{Cluster, Deployment, POLL_INTERVAL, REPORT_TIMEOUT, Survey},
    divergence,
};
use crate::output;

/// How long members that have just returned may take to reach the others and fence themselves.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of attempts to hash all members between two compactions.
const HASH_ATTEMPTS: usize = 5;

/// Arguments of `center failback`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct FailbackArgs {
    /// Include values in the divergence report, except those of Secrets and private keys
    #[arg(long)]
    values: bool,
    /// Path of the divergence report [default: DIR/divergence-EPOCH.jsonl, or none in a dry run]
    #[arg(long, value_name = "FILE")]
    report: Option<PathBuf>,
    /// Unreachable members to leave out of the cluster; run failback again as soon as they return
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    without: Vec<String>,
    /// Show the lost writes and the steps, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Directory created by 'render' or 'up'
    #[arg(long, value_name = "DIR", default_value = super::DEFAULT_DIR)]
    dir: PathBuf,
}

pub(super) async fn run(args: &FailbackArgs) -> anyhow::Result<()> {
    let deployment = Deployment::load(&args.dir)?;
    for name in &args.without {
        deployment.client(name).context("invalid --without")?;
    }
    let (leader, mut reports) = wait_for_contact(&deployment, &args.without).await?;
    let mut cluster = Cluster::new(&deployment, &leader);
    for member in reports.iter_mut().filter(|member| cluster.is_stale(member)) {
        *member = deployment.wait_until_stopped(&member.name).await?;
    }
    let stale: Vec<_> = reports.iter().filter(|member| cluster.is_stale(member)).collect();
    let is_promoted = leader.raft.as_ref().is_some_and(|raft| raft.promoted_site().is_some());
    let has_rejoined = reports.iter().any(|member| !member.archives.is_empty());
    ensure!(
        leader.epoch > 0 || !stale.is_empty() || has_rejoined,
        "failback refused: no site was promoted; see 'tripod center status'. Nothing was changed."
    );

    let default_path = deployment.dir.join(format!("divergence-{}.jsonl", leader.epoch));
    let path = args.report.clone().or((!args.dry_run).then_some(default_path));
    divergence::report(&deployment, &leader, &reports, args.values, path.as_deref()).await?;
    if args.dry_run {
        let names: Vec<&str> = stale.iter().map(|member| member.name.as_str()).collect();
        let names = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
        output::print_line(&format!(
            "\nMembers that would set their data aside and rejoin: {names}.\nFailback would then \
             compare hashes, and restore the manifest's voters and leader.\nDry run: nothing was \
             changed."
        ));
        return Ok(());
    }
    let steps = async {
        remove_absent(&mut cluster, &args.without).await?;
        cluster.rejoin(&stale).await?;
        let mut members = Vec::new();
        for member in &reports {
            members.push(cluster.wait_until_serving(&member.name).await?);
        }
        compare_hashes(&deployment, &mut cluster, &members).await?;
        restore_layout(&deployment, &mut cluster, &members).await?;
        if is_promoted {
            wait_for_ack_set(&deployment, &members).await?;
            let complete = Action::CompleteFailback { epoch: leader.epoch };
            cluster.act("clear the PROMOTED alarm", complete).await?;
        }
        anyhow::Ok(())
    };
    steps.await.context("the failback is incomplete; run this command again to resume it")?;
    deployment.progress("failback complete");
    output::print_line(
        "\nThe old data is in diverged-* in each rejoined member's data directory. Delete it when \
         you no longer need it.",
    );
    Ok(())
}

/// Returns the leader and all members' reports once [`check`] passes.
async fn wait_for_contact(
    deployment: &Deployment,
    without: &[String],
) -> anyhow::Result<(MemberReport, Vec<MemberReport>)> {
    let deadline = Instant::now() + CONTACT_TIMEOUT;
    loop {
        let survey = deployment.survey(|_| Some(REPORT_TIMEOUT)).await?;
        match check(deployment, &survey, without) {
            Ok(leader) => return Ok((leader.clone(), survey.reports)),
            Err(error) if Instant::now() >= deadline => {
                bail!("failback refused: {error}\nNothing was changed.")
            }
            Err(_) => sleep(POLL_INTERVAL).await,
        }
    }
}

/// Returns the leader, if every member is either in its cluster or ready to rejoin it.
fn check<'a>(
    deployment: &Deployment,
    survey: &'a Survey,
    without: &[String],
) -> anyhow::Result<&'a MemberReport> {
    let leader = survey.leader().with_context(|| {
        let unreachable = survey.describe_unreachable();
        format!(
            "no member has a leader. Complete the promotion, or abandon it with 'tripod center \
                 start --without-remote'; see 'tripod center status'.{unreachable}"
        )
    })?;
    let cluster = Cluster::new(deployment, leader);
    for member in &survey.reports {
        let MemberReport { name, .. } = member;
        let decided = member.decision.as_ref().map_or(0, |decision| decision.epoch);
        let newest = member.newest_epoch.max(decided);
        ensure!(
            newest <= leader.epoch,
            "{name} knows of epoch {newest}, which has no leader; start the remote members or run \
             'tripod center promote' again. If that promotion was abandoned, stop {name}, move its \
             data directory aside and start it again."
        );
        ensure!(!without.contains(name), "{name} is reachable; remove it from --without.");
        ensure!(
            *name == leader.name || leader.reaches(name),
            "the leader {} cannot reach {name}; repair the network between them.",
            leader.name
        );
        cluster.check_not_foreign(member)?;
        ensure!(
            !cluster.is_stale(member) || member.is_fenced() || member.member_id == 0,
            "{name} has not learned of the promotion; check that it reaches the remote site."
        );
    }
    ensure!(
        survey.unreachable.iter().all(|(name, _)| without.contains(name)),
        "some members are unreachable; start them, or leave them out with --without.{}",
        survey.describe_unreachable()
    );
    // The absent members may have been promoted, and removing them would let this epoch confirm
    // writes without them.
    let sites = deployment.sites();
    let is_absent =
        |member: &CenterMember| member.site != sites.primary && without.contains(&member.name);
    let is_promoted = leader.raft.as_ref().is_some_and(|raft| raft.promoted_site().is_some());
    if !is_promoted && deployment.members.iter().any(is_absent) {
        check_majority(sites, &survey.reports).map_err(|shortfall| {
            anyhow::anyhow!("{shortfall}, so the others may have been promoted; start them.")
        })?;
    }
    let is_present = |name: &&String| !without.contains(name) && deployment.is_voter(name);
    let voters = deployment.members.iter().filter(|member| deployment.is_voter(&member.name));
    let present = voters.clone().map(|member| &member.name).filter(is_present).count();
    let primary = deployment.sites().primary;
    ensure!(
        present * 2 > voters.count() && survey.reports.iter().any(|member| member.site == primary),
        "--without must leave a majority of the manifest's voters, and a member of site {primary}."
    );
    Ok(leader)
}

async fn remove_absent(cluster: &mut Cluster<'_>, without: &[String]) -> anyhow::Result<()> {
    let members = cluster.leader.raft.clone().unwrap_or_default().members;
    for member in members.iter().filter(|member| without.contains(&member.name)) {
        cluster.act(&format!("remove {}", member.name), Action::Remove(member.id)).await?;
    }
    Ok(())
}

async fn compare_hashes(
    deployment: &Deployment,
    cluster: &mut Cluster<'_>,
    members: &[MemberReport],
) -> anyhow::Result<()> {
    for _ in 0..HASH_ATTEMPTS {
        let result = cluster.act("hash the members' data", Action::Hash).await?;
        let ActionResult::Hashes { revision, hashes } = result else {
            bail!("unexpected {result:?}")
        };
        let hash =
            |member: &MemberReport| Some((member.name.clone(), *hashes.get(&member.member_id)?));
        let Some(hashes) = members.iter().map(hash).collect::<Option<Vec<_>>>() else { continue };
        let first = hashes.first().map_or(0, |(_, hash)| *hash);
        ensure!(
            hashes.iter().all(|(_, hash)| *hash == first),
            "the members' hashes differ at revision {revision}: {hashes:08x?}; stop the member \
             that differs, remove it from the cluster and move its data directory aside"
        );
        let count = hashes.len();
        deployment
            .progress(&format!("all {count} members have hash {first:08x} at revision {revision}"));
        return Ok(());
    }
    bail!("some members returned no hash; see 'tripod center status'")
}

/// Adds voters before it removes any, so the quorum never depends on fewer members.
async fn restore_layout(
    deployment: &Deployment,
    cluster: &mut Cluster<'_>,
    members: &[MemberReport],
) -> anyhow::Result<()> {
    let (voters, learners): (Vec<_>, Vec<_>) =
        members.iter().partition(|member| deployment.is_voter(&member.name));
    for MemberReport { name, member_id, .. } in &voters {
        cluster.act(&format!("make {name} a voter"), Action::PromoteLearner(*member_id)).await?;
    }
    let order: Vec<String> = deployment.manifest.preference().into_iter().map(Into::into).collect();
    let preferred = voters
        .iter()
        .min_by_key(|member| (rank(&order, &member.center), member.name != cluster.leader.name));
    let preferred = preferred.context("no voter is reachable")?;
    cluster.act("transfer leadership", Action::TransferLeader(preferred.member_id)).await?;
    deployment
        .progress(&format!("{} in center {} is the leader", preferred.name, preferred.center));
    for MemberReport { name, member_id, .. } in &learners {
        cluster.act(&format!("make {name} a learner"), Action::DemoteVoter(*member_id)).await?;
    }
    deployment.progress(&format!(
        "restored {} voters and {} learners",
        voters.len(),
        learners.len()
    ));
    Ok(())
}

/// Waits until every remote member knows the full ack set. The next promotion relies on that.
async fn wait_for_ack_set(deployment: &Deployment, members: &[MemberReport]) -> anyhow::Result<()> {
    let remote = || members.iter().filter(|member| deployment.sites().is_remote(member));
    let is_complete = |member: &MemberReport| {
        let ack_set = member.raft.as_ref().map_or(&[][..], |raft| &raft.ack_set);
        Ok(remote().all(|remote| ack_set.contains(&remote.member_id)))
    };
    for member in remote() {
        deployment.wait_for(&member.name, "learn the new ack set", is_complete).await?;
    }
    Ok(())
}

/// Arguments of `center start`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct StartArgs {
    /// Assert that the remote site, which is unreachable or fenced, has not been promoted. If it has, both sites accept
    /// writes until they reach each other, and those of the primary site are lost
    #[arg(long, required = true)]
    without_remote: bool,
    /// Directory created by 'render' or 'up'
    #[arg(long, value_name = "DIR", default_value = super::DEFAULT_DIR)]
    dir: PathBuf,
}

/// Starts the members of the primary site that wait for the remote site.
pub(super) async fn start(args: &StartArgs) -> anyhow::Result<()> {
    let deployment = Deployment::load(&args.dir)?;
    let survey = deployment.survey(|_| Some(REPORT_TIMEOUT)).await?;
    let waiting: Vec<_> =
        survey.reports.iter().filter(|member| member.phase == Phase::Waiting).collect();
    let epoch = waiting.iter().map(|member| member.epoch).max();
    let newest = |member: &MemberReport| {
        member.newest_epoch.max(member.decision.as_ref().map_or(0, |decision| decision.epoch))
    };
    let epoch = epoch.with_context(|| {
        let unreachable = survey.describe_unreachable();
        format!(
            "no member is waiting for the remote site; see 'tripod center status'.{unreachable}"
        )
    })?;
    // Epochs start again at a restore, so those of older data say nothing about this cluster.
    let restored_us = waiting.iter().filter_map(|member| member.restored_us).max().unwrap_or(0);
    let is_current = |member: &&MemberReport| member.restored_us.is_none_or(|us| us >= restored_us);
    let mut current = survey.reports.iter().filter(is_current);
    if let Some(member) = current.find(|member| newest(member) > epoch) {
        bail!(
            "start refused: {} knows of a promotion to epoch {}; repair the network and run 'tripod \
             center failback'. Nothing was changed.",
            member.name,
            newest(member)
        );
    }
    for MemberReport { name, .. } in waiting {
        let started = deployment.act(name, &Action::StartWithoutRemote).await;
        started.with_context(|| format!("failed to start {name}"))?;
        deployment.progress(&format!("starting {name} without the remote site"));
    }
    Ok(())
}

//! `tripod center promote`: starts a new epoch on the remote site after the primary site is lost.

use std::path::PathBuf;

use anyhow::ensure;
use tripod::deployment::{Coordinator, DataLoss, Doubt, MemberPlan, PromotionPlan, Proof};

use super::deployment;
use crate::output;

/// Arguments of `center promote`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct PromoteArgs {
    /// Center to promote, together with the rest of its site
    center: String,
    /// Name of the promoted site, instead of typing it at the prompt
    #[arg(long, value_name = "SITE")]
    confirm: Option<String>,
    /// Vouch that the primary site is down and had not gone on alone. Otherwise, acknowledged writes are
    /// lost, and a lock can have two holders
    #[arg(long)]
    primary_is_down: bool,
    /// Proceed although acknowledged writes may be lost, as with too few remote members
    #[arg(long)]
    accept_data_loss: bool,
    /// Show what would happen and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Directory created by 'apply', 'render' or 'up'
    #[arg(long, value_name = "DIR", default_value = super::DEFAULT_DIR)]
    dir: PathBuf,
}

pub(super) async fn run(args: &PromoteArgs) -> anyhow::Result<()> {
    let (coordinator, stopwatch) = deployment::open(&args.dir)?;
    let data_loss = match args {
        PromoteArgs { accept_data_loss: true, .. } => DataLoss::Accept,
        PromoteArgs { primary_is_down: true, .. } => DataLoss::PrimaryIsDown,
        _ => DataLoss::Refuse,
    };
    let plan = coordinator.plan_promotion(&args.center, data_loss).await?;
    output::print_line(&match plan.promoted_epoch() {
        Some(epoch) => format!("The cluster is already promoted, in epoch {epoch}."),
        None => preview(&coordinator, &plan),
    });
    if args.dry_run {
        output::print_line("Dry run: nothing was changed.");
        return Ok(());
    }
    if let Some(confirmation) = &args.confirm {
        check_confirmation(confirmation, plan.site())?;
    } else if plan.promoted_epoch().is_none() {
        let question =
            format!("Type the name of the promoted site ({}) to continue: ", plan.site());
        check_confirmation(&deployment::prompt(&question)?, plan.site())?;
        stopwatch.restart();
    }
    let (site, lost) = (plan.site().to_owned(), plan.lost_site().to_owned());
    plan.run().await?;
    stopwatch.print("promotion complete");
    output::print_line(&format!(
        "\nWrites use quorum durability until failback. When site {lost} is back, run 'tripod center \
         failback'."
    ));
    deployment::print_context(coordinator.manifest(), &site);
    Ok(())
}

/// Describes the members and what may be lost.
fn preview(coordinator: &Coordinator, plan: &PromotionPlan<'_>) -> String {
    let cluster = coordinator.manifest().name();
    let (site, primary) = (plan.site(), plan.lost_site());
    let row = |member: MemberPlan| {
        let state = match (member.phase, member.unusable) {
            (None, _) => "unreachable".to_owned(),
            _ if !member.has_data => "no data".to_owned(),
            (_, Some(reason)) => format!("not usable: {reason}"),
            (Some(phase), None) => phase.name().to_owned(),
        };
        let index = member.last_log_index.map_or("?".to_owned(), |index| index.to_string());
        let revision = member.revision.map_or("?".to_owned(), |revision| revision.to_string());
        vec![member.name, member.site, state, index, revision]
    };
    let rows: Vec<_> = plan.members().into_iter().map(row).collect();
    let table = output::table(&["member", "site", "state", "last log index", "revision"], &rows);
    let last_contact = match plan.last_contact() {
        Some(age) => format!("{} s ago", age.as_secs()),
        None => "before the remote members last started".to_owned(),
    };
    let site_writes = match (plan.shortfall(), plan.proof()) {
        (Some(shortfall), _) => format!("SOME MAY BE LOST: {shortfall}"),
        (_, Err(doubt)) if doubt.can_be_vouched_for() && doubt != Doubt::Settings => {
            format!("SOME MAY BE LOST unless {primary} is down and had not gone on alone: {doubt}")
        }
        (_, Err(doubt)) => format!("SOME MAY BE LOST: {doubt}"),
        (_, Ok(Proof::Tiebreaker)) => "none is lost, as the tiebreaker confirms".to_owned(),
        (_, Ok(Proof::NeverAlone)) => {
            "none is lost, unless someone has run 'tripod center go-alone' since that contact"
                .to_owned()
        }
        _ if plan.may_have_older_disks() => {
            "SOME MAY BE LOST if a member has restarted from an older disk".to_owned()
        }
        (_, Ok(Proof::NotPromised)) => "none that the remote site has confirmed is lost".to_owned(),
        (_, Ok(_)) => "none is lost".to_owned(),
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

fn check_confirmation(confirmation: &str, site: &str) -> anyhow::Result<()> {
    ensure!(
        confirmation == site,
        "promotion not confirmed: expected {site:?} at the prompt or in --confirm, got \
         {confirmation:?}. Nothing was changed."
    );
    Ok(())
}

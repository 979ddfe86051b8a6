//! `tripod center switchover`: the planned move of the quorum and the leader to the other site.

use std::path::PathBuf;

use tripod::centers::deploy::plan::Plan;

use super::deployment::{self, Consent};
use crate::output;

/// Arguments of `center switchover`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct SwitchoverArgs {
    /// Site that becomes the primary one, or one of its centers
    site: String,
    #[command(flatten)]
    consent: Consent,
    /// Directory created by 'apply', 'render' or 'up'
    #[arg(long, value_name = "DIR", default_value = super::DEFAULT_DIR)]
    dir: PathBuf,
}

pub(super) async fn run(args: &SwitchoverArgs) -> anyhow::Result<()> {
    let (coordinator, stopwatch) = deployment::open(&args.dir)?;
    let plan = coordinator.plan_switchover(&args.site).await?;
    let manifest = plan.manifest().clone();
    let site = manifest.primary_site();
    if plan.is_complete() {
        output::print_line(&format!("Site {site} is already the primary site."));
        return Ok(());
    }
    let voters = manifest.members().filter(|(_, member)| !member.learner);
    let voters: Vec<_> = voters.map(|(_, member)| member.name.as_str()).collect();
    let (voters, failures) = (voters.join(", "), Plan::new(&manifest));
    output::print_line(&format!(
        "After the switchover to site {site}, the voters are {voters}. Clients need the \
         endpoint of one of them for writes and linearizable reads.\n\n{failures}"
    ));
    if args.consent.ask()? {
        stopwatch.restart();
        plan.run().await?;
        stopwatch.print("switchover complete");
        deployment::print_context(&manifest, site);
    }
    Ok(())
}

//! `tripod center failback`: returns to the manifest's layout after a promotion, while writes
//! continue. Also `tripod center start`, for a primary site that returns without one.

use std::path::PathBuf;

use tripod::deployment::Values;

use super::{deployment, divergence};
use crate::output;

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
    /// Directory created by 'apply', 'render' or 'up'
    #[arg(long, value_name = "DIR", default_value = super::DEFAULT_DIR)]
    dir: PathBuf,
}

pub(super) async fn run(args: &FailbackArgs) -> anyhow::Result<()> {
    let (coordinator, stopwatch) = deployment::open(&args.dir)?;
    let without: Vec<&str> = args.without.iter().map(String::as_str).collect();
    let plan = coordinator.plan_failback(&without).await?;
    let default_path = args.dir.join(format!("divergence-{}.jsonl", plan.epoch()));
    let path = args.report.clone().or((!args.dry_run).then_some(default_path));
    let values = if args.values { Values::Include } else { Values::Omit };
    divergence::report(&plan, values, path.as_deref(), &stopwatch).await?;
    if args.dry_run {
        let names = plan.rejoining();
        let names = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
        output::print_line(&format!(
            "\nMembers that would set their data aside and rejoin: {names}.\nFailback would then \
             compare hashes, and restore the manifest's voters and leader.\nDry run: nothing was \
             changed."
        ));
        return Ok(());
    }
    plan.run().await?;
    stopwatch.print("failback complete");
    output::print_line(
        "\nThe old data is in diverged-* in each rejoined member's data directory. Delete it when \
         you no longer need it.",
    );
    Ok(())
}

/// Arguments of `center start`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct StartArgs {
    /// Assert that the remote site, which is unreachable or fenced, has not been promoted. If it has, both sites accept
    /// writes until they reach each other, and those of the primary site are lost
    #[arg(long, required = true)]
    without_remote: bool,
    /// Directory created by 'apply', 'render' or 'up'
    #[arg(long, value_name = "DIR", default_value = super::DEFAULT_DIR)]
    dir: PathBuf,
}

/// Starts the members of the primary site that wait for the remote site.
pub(super) async fn start(args: &StartArgs) -> anyhow::Result<()> {
    Ok(deployment::open(&args.dir)?.0.start_without_remote().await?)
}

/// Arguments of `center go-alone`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct GoAloneArgs {
    /// Directory created by 'apply', 'render' or 'up'
    #[arg(long, value_name = "DIR", default_value = super::DEFAULT_DIR)]
    dir: PathBuf,
}

/// Lets a primary site that refuses writes go on without the remote site.
pub(super) async fn go_alone(args: &GoAloneArgs) -> anyhow::Result<()> {
    deployment::open(&args.dir)?.0.go_alone().await?;
    output::print_line(
        "Writes are acknowledged without the remote site, until it has returned and caught up.\nDo \
         not promote it before the ALONE alarm has cleared: it lacks those writes.",
    );
    Ok(())
}

//! `tripod center`: manages clusters that span several data centers, described by a manifest.
//!
//! Parsing and planning are in the library. This module handles files, processes and requests to
//! members.

mod apply;
mod copied_files;
mod deployment;
mod divergence;
mod encryption_keys;
mod expiry;
mod failback;
#[cfg(feature = "agent")]
mod fence;
mod kubernetes;
mod lab;
mod observe;
mod pki;
mod promote;
mod render;
mod restart;
mod status;
mod switchover;

use std::{
    fs,
    path::{Path, PathBuf},
    process::ExitCode,
};

use anyhow::Context as _;
use tripod::centers::deploy::{lifetime::Lifetime, manifest::Manifest, plan::Plan, rendered};

use self::lab::{control, drill, local_cluster};
pub(crate) use self::{render::machines_in_order, status::StatusArgs};
use super::{DEFAULT_DIR, EXIT_FAILURE, output, runtime};
#[cfg(not(feature = "agent"))]
use crate::kubernetes::fence;
use crate::output::note;

/// Subcommands of `center`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum CenterCommand {
    /// Show the expected RTO and RPO of each failure scenario
    Plan {
        /// Path to the manifest
        file: PathBuf,
        /// Print the full plan as JSON, including double failures
        #[arg(long)]
        json: bool,
        /// Write an interactive HTML map for exploring failures
        #[arg(long, value_name = "FILE", conflicts_with = "json")]
        html: Option<PathBuf>,
        /// Show the plan after a switchover to this site
        #[arg(long, value_name = "SITE")]
        primary: Option<String>,
    },
    /// Install or change a cluster over SSH, so that it matches the manifest
    Apply(apply::ApplyArgs),
    /// Generate the configuration, certificates and systemd unit for each machine
    Render {
        /// Path to the manifest
        file: PathBuf,
        /// Output directory; rerun with the same directory to update it
        #[arg(long, visible_alias = "out", value_name = "DIR", default_value = DEFAULT_DIR)]
        dir: PathBuf,
        /// Validity period of the certificates, such as 730d or 12h; overrides the manifest
        #[arg(long, value_name = "DURATION")]
        lifetime: Option<Lifetime>,
    },
    /// Run all members and nodes locally, simulating the latencies in the manifest (requires root)
    Up {
        /// Path to the manifest
        file: PathBuf,
        /// OCI or 'docker save' archive to import on every node, since the simulated machines
        /// reach no registry; may be repeated
        #[arg(long = "image-archive", value_name = "FILE")]
        image_archives: Vec<PathBuf>,
        /// Directory for member configuration and data
        #[arg(long, value_name = "DIR", default_value = DEFAULT_DIR)]
        dir: PathBuf,
    },
    /// Show members, versions, links, RPO and what to do next; fails unless the cluster is healthy
    Status(status::StatusArgs),
    /// Temporarily fail a center or a site and measure RTO and RPO; it is restored automatically
    Drill(drill::DrillArgs),
    /// Move the quorum and the leader to the other site, without losing a write
    Switchover(switchover::SwitchoverArgs),
    /// Serve from the remote site after the primary site is lost
    Promote(promote::PromoteArgs),
    /// Report the writes that a promotion lost, resync the primary site and restore the layout
    Failback(failback::FailbackArgs),
    /// Start a primary site that waits because the remote site is unreachable
    Start(failback::StartArgs),
    /// Acknowledge writes without the remote site until it returns. Run this only while that site is down
    /// and has not been promoted
    GoAlone(failback::GoAloneArgs),
    /// Fail a site, center or member of a cluster started by 'up', until 'heal'
    Fail {
        /// Name of a site, center or member, or 'tiebreaker'; write site/NAME or center/NAME if it is ambiguous
        target: String,
        /// Fault to inject; move-leader applies only to 'drill'
        #[arg(long, value_enum, default_value = "kill")]
        fault: control::FaultKind,
        /// Directory created by 'up'
        #[arg(long, value_name = "DIR", default_value = DEFAULT_DIR)]
        dir: PathBuf,
    },
    /// Bring back the machines that 'fail' took down
    Heal {
        /// Name of a site, center or member, or 'tiebreaker' [default: all machines]
        target: Option<String>,
        /// Directory created by 'up'
        #[arg(long, value_name = "DIR", default_value = DEFAULT_DIR)]
        dir: PathBuf,
    },
    /// Taint a lost center's nodes as out-of-service, so that StatefulSet pods are rescheduled
    Fence(fence::FenceArgs),
    /// Print the JSON schema of the manifest
    Schema,
}

/// Runs a subcommand.
pub(crate) fn run(command: CenterCommand) -> ExitCode {
    let result = match command {
        CenterCommand::Plan { file, json, html, primary } => {
            plan(&file, json, html.as_deref(), primary.as_deref())
        }
        CenterCommand::Render { file, dir, lifetime } => render(&file, &dir, lifetime),
        CenterCommand::Up { file, image_archives, dir } => runtime()
            .and_then(|runtime| runtime.block_on(local_cluster::run(&file, &dir, &image_archives))),
        CenterCommand::Apply(args) => {
            runtime().and_then(|runtime| runtime.block_on(apply::run(&args)))
        }
        CenterCommand::Status(args) => {
            runtime().and_then(|runtime| runtime.block_on(status::show(&args)))
        }
        CenterCommand::Drill(args) => {
            runtime().and_then(|runtime| runtime.block_on(drill::run(&args)))
        }
        CenterCommand::Switchover(args) => {
            runtime().and_then(|runtime| runtime.block_on(switchover::run(&args)))
        }
        CenterCommand::Promote(args) => {
            runtime().and_then(|runtime| runtime.block_on(promote::run(&args)))
        }
        CenterCommand::Failback(args) => {
            runtime().and_then(|runtime| runtime.block_on(failback::run(&args)))
        }
        CenterCommand::Start(args) => {
            runtime().and_then(|runtime| runtime.block_on(failback::start(&args)))
        }
        CenterCommand::GoAlone(args) => {
            runtime().and_then(|runtime| runtime.block_on(failback::go_alone(&args)))
        }
        CenterCommand::Fail { target, fault, dir } => {
            send_to_up(&dir, &control::Request::Fail { target, fault })
        }
        CenterCommand::Heal { target, dir } => send_to_up(&dir, &control::Request::Heal { target }),
        CenterCommand::Fence(args) => {
            runtime().and_then(|runtime| runtime.block_on(fence::run(&args)))
        }
        CenterCommand::Schema => {
            output::print_line(&Manifest::schema());
            Ok(())
        }
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            note!("{error:#}");
            ExitCode::from(EXIT_FAILURE)
        }
    }
}

fn send_to_up(dir: &Path, request: &control::Request) -> anyhow::Result<()> {
    output::print_line(&runtime()?.block_on(control::send(dir, request))?);
    Ok(())
}

/// Returns the manifest and the operator's client environment of a rendered directory.
pub(crate) fn read_deployment(dir: &Path) -> anyhow::Result<(Manifest, Vec<(String, String)>)> {
    let env = render::read_client_env(dir)?;
    Ok((render::load_manifest(dir)?, env))
}

/// Returns the directory of a command that also works without one: `dir`, or else the default, unless that
/// has no manifest or `ETCDCTL_ENDPOINTS` names none of its members.
pub(crate) fn deployment_dir(dir: Option<&Path>) -> Option<&Path> {
    let default = Path::new(DEFAULT_DIR);
    // An invalid manifest is reported by the command.
    let is_other_cluster = |listed: String| {
        render::load_manifest(default).is_ok_and(|manifest| {
            let own = rendered::endpoints(&manifest);
            !listed
                .split(',')
                .any(|it| own.iter().any(|url| url == it || url.ends_with(&format!("/{it}"))))
        })
    };
    let is_meant = || {
        default.join(rendered::MANIFEST_FILE).exists()
            && !std::env::var("ETCDCTL_ENDPOINTS").is_ok_and(is_other_cluster)
    };
    dir.or_else(|| is_meant().then_some(default))
}

fn plan(file: &Path, json: bool, html: Option<&Path>, primary: Option<&str>) -> anyhow::Result<()> {
    let mut manifest = Manifest::read(file)?;
    if let Some(site) = primary.filter(|site| *site != manifest.primary_site()) {
        let sites = manifest.sites().join(", ");
        let reversed = manifest.reversed().filter(|reversed| reversed.primary_site() == site);
        manifest = reversed.with_context(|| {
            format!("--primary must be one of exactly two sites, but the manifest has: {sites}")
        })?;
    }
    let plan = Plan::new(&manifest);
    if let Some(html) = html {
        fs::write(html, plan.to_html(&manifest))
            .with_context(|| format!("cannot write {}", html.display()))?;
        output::print_line(&format!("wrote {}; open it in a browser", html.display()));
        return Ok(());
    }
    if json {
        output::print_line(&serde_json::to_string_pretty(&plan)?);
        return Ok(());
    }
    output::print_line(plan.to_string().trim_end());
    Ok(())
}

fn render(file: &Path, out: &Path, lifetime: Option<Lifetime>) -> anyhow::Result<()> {
    let (mut manifest, text) = Manifest::read_with_text(file)?;
    if manifest.kubernetes {
        crate::kubernetes::require("a manifest with 'kubernetes: true'")?;
    }
    manifest.certificate_lifetime = lifetime.unwrap_or(manifest.certificate_lifetime);
    if let Some(change) = render::durability_change(&manifest, out) {
        output::print_line(&format!("Warning: {change}.\n"));
    }
    if render::write(&manifest, &text, out)? == tripod::config::ClusterState::Existing {
        output::print_line(
            "These files are for a cluster that has already started; for a new one, use another \
             directory.\nOnce they are installed, 'tripod center status' says how to complete a \
             change of members.\n",
        );
    }
    output::print_line(&render::instructions(&manifest, out));
    Ok(())
}

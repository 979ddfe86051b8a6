//! `tripod center apply`: installs or changes a cluster over SSH, so that it matches a manifest.

mod machines;
mod ssh;
mod tiebreaker;

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, bail, ensure};
use tokio::time::{Instant, sleep};
use tripod::{
    centers::deploy::{
        apply::{Step, StepKind, TiebreakerPlan},
        coordinator::{ApplyPlan, Downtime},
        rendered,
    },
    config::ClusterState,
    deployment::{Coordinator, Health, HttpMembers, Manifest},
};

use self::machines::SshMachines;
use super::{
    deployment::{Consent, Stopwatch},
    render,
};
use crate::output;

/// How long the cluster may take to become healthy once its members have caught up.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(40);
/// No rendered file is larger. Logs and backups in the directory may be.
const RENDERED_BYTES_MAX: u64 = 1 << 20;

/// The last manifest that was applied completely. It shows that the cluster exists.
const APPLIED_FILE: &str = "applied.yaml";

/// Arguments of `center apply`.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct ApplyArgs {
    /// Path to the manifest
    file: PathBuf,
    #[command(flatten)]
    consent: Consent,
    /// Also take steps during which writes fail, such as the restart of a sole voter
    #[arg(long)]
    accept_downtime: bool,
    /// Configuration file for ssh, instead of ~/.ssh/config. The user must be root, or have sudo
    /// without a password
    #[arg(long, value_name = "FILE")]
    ssh_config: Option<PathBuf>,
    /// Directory for the CA, the client certificates and the rendered files
    #[arg(long, value_name = "DIR", default_value = super::DEFAULT_DIR)]
    dir: PathBuf,
}

pub(super) async fn run(args: &ApplyArgs) -> anyhow::Result<()> {
    let ((manifest, text), dir) = (Manifest::read_with_text(&args.file)?, &args.dir);
    if manifest.kubernetes {
        crate::kubernetes::require("a manifest with 'kubernetes: true'")?;
    }
    render::check_output_dir(&manifest, dir)?;
    let (rendered, applied) =
        (render::load_manifest(dir).ok(), Manifest::read(dir.join(APPLIED_FILE)).ok());
    let manifests: Vec<_> = applied.iter().chain(&rendered).cloned().collect();
    let previous: Vec<_> = manifests.iter().flat_map(rendered::center_members).collect();
    let mut machines = SshMachines::new(&manifest, &manifests, args.ssh_config.clone())?;
    let coordinator = preview(&manifest, &text, dir, &mut machines)?;
    output::print_line(&format!("Checking the machines of cluster {}.", manifest.name()));
    let downtime = if args.accept_downtime { Downtime::Accept } else { Downtime::Refuse };
    let plan = coordinator.plan_apply(&machines, &previous, downtime);
    let plan = Box::pin(plan).await?;
    let is_new = plan.steps.iter().any(|step| step.kind == StepKind::Bootstrap);
    ensure!(
        !is_new || applied.is_none(),
        "apply refused: the cluster of {} has run before, but no machine has its data; check their \
         disks, or restore a backup. For a new cluster, use another --dir. Nothing was changed.",
        dir.display()
    );
    let around = tiebreaker::plan(&manifest, &manifests, applied.as_ref(), &machines).await?;
    let steps = around.update.iter().map(|it| &it.0).chain(&plan.steps);
    let steps: Vec<_> = steps.chain(around.removals.iter().map(|it| &it.0)).collect();
    output::print_line(&describe(&steps, &plan, &around));
    let last = fs::read(dir.join(rendered::MANIFEST_FILE)).unwrap_or_default();
    if let Some(host) = machines.with_other_manifest([text.as_bytes(), &last]) {
        output::print_line(&format!(
            "Warning: {host} has a manifest that is neither this one nor the last one of {}. This plan \
             may undo another operator's change; compare its /var/lib/tripod/manifest.yaml.\n",
            dir.display()
        ));
    }
    if (args.consent.dry_run || !steps.is_empty()) && !args.consent.ask()? {
        return Ok(());
    }
    render::write_files(&manifest, &text, dir, ClusterState::Existing)?;
    if rendered.is_none() {
        render::write_manifest(&text, dir)?;
    }
    machines.load(dir)?;
    let stopwatch = Stopwatch::start();
    let coordinator = Coordinator::new(&manifest, HttpMembers::rendered(&manifest, dir)?);
    let coordinator = stopwatch.follow(coordinator);
    tiebreaker::update(&around, &machines, &stopwatch).await?;
    Box::pin(coordinator.apply(&machines, &plan)).await?;
    tiebreaker::retire(&around, &machines, &stopwatch).await?;
    record(&manifest, &text, dir, &manifests)?;
    let kubeconfig = super::kubernetes::kubeconfig_path(dir);
    if manifest.kubernetes && !kubeconfig.exists() {
        tripod_common::fs::replace_file(
            &kubeconfig,
            machines.kubeconfig().await?.as_bytes(),
            0o600,
        )?;
        stopwatch.print(format_args!("saved the admin kubeconfig as {}", kubeconfig.display()));
    }
    wait_until_healthy(&coordinator, &stopwatch).await?;
    if is_new {
        output::print_line(&render::usage(&manifest, dir));
    }
    Ok(())
}

/// Deletes the keys of former members, and records the manifest. Until now, the old one has named the
/// machines that an interrupted run must still remove.
fn record(
    manifest: &Manifest,
    text: &str,
    dir: &Path,
    previous: &[Manifest],
) -> anyhow::Result<()> {
    let previous = previous.iter().flat_map(Manifest::machines);
    for former in previous.filter(|it| manifest.machines().all(|own| own.name != it.name)) {
        let path = dir.join(&former.name);
        // 'up' and 'backup restore' leave data there.
        if path.exists() && !path.join("data").exists() {
            fs::remove_dir_all(&path)
                .with_context(|| format!("cannot delete {}", path.display()))?;
        }
    }
    render::write_manifest(text, dir)?;
    Ok(tripod_common::fs::replace_file(&dir.join(APPLIED_FILE), text.as_bytes(), 0o644)?)
}

/// Renders into a copy of `dir`, so that a plan changes nothing. Gives the result to `machines`, and
/// returns a coordinator with its certificate.
fn preview(
    manifest: &Manifest,
    text: &str,
    dir: &Path,
    machines: &mut SshMachines,
) -> anyhow::Result<Coordinator> {
    let mut private = tempfile::Builder::new();
    private.permissions(fs::Permissions::from_mode(0o700));
    // The copy has the CA's key, which should not reach another disk.
    let copy = private.tempdir_in("/dev/shm").or_else(|_| private.tempdir())?;
    let copy = copy.path();
    if dir.exists() {
        copy_rendered(dir, copy, 1).with_context(|| format!("cannot read {}", dir.display()))?;
    }
    render::write_files(manifest, text, copy, ClusterState::Existing).map_err(|error| {
        anyhow::anyhow!(
            format!("{error:#}").replace(&*copy.to_string_lossy(), &dir.to_string_lossy())
        )
    })?;
    machines.load(copy)?;
    Ok(Coordinator::new(manifest, HttpMembers::rendered(manifest, copy)?))
}

/// Copies the small files of `from`, and of `depth` levels below it.
fn copy_rendered(from: &Path, to: &Path, depth: u8) -> std::io::Result<()> {
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        let (source, target) = (from.join(&name), to.join(&name));
        if source.is_dir() && depth > 0 {
            fs::create_dir(&target)?;
            copy_rendered(&source, &target, depth - 1)?;
        } else if source.is_file() && source.metadata()?.len() <= RENDERED_BYTES_MAX {
            fs::copy(source, target)?;
        }
    }
    Ok(())
}

fn describe(steps: &[&Step], plan: &ApplyPlan, tiebreaker: &TiebreakerPlan) -> String {
    let mut text = String::from(if steps.is_empty() { "Nothing to do.\n" } else { "\n" });
    for (number, step) in (1..).zip(steps) {
        let cost = step.downtime.map(|reason| format!("; WRITES FAIL, because {reason}"));
        text += &format!("{number:3}. {step}{}\n", cost.unwrap_or_default());
    }
    for member in &plan.abandoned {
        let (name, host) = (&member.name, member.client_url.host());
        text += &format!(
            "\nThe former machine of {name} at {host} is unreachable, and keeps its data and keys.\n"
        );
    }
    for warning in tiebreaker.warnings.iter().chain(&plan.durability_change) {
        text += &format!("\nWarning: {warning}.\n");
    }
    text
}

async fn wait_until_healthy(
    coordinator: &Coordinator,
    stopwatch: &Stopwatch,
) -> anyhow::Result<()> {
    let (deadline, mut printed) = (Instant::now() + HEALTH_TIMEOUT, String::new());
    loop {
        let status = coordinator.status().await;
        if status.health == Health::Healthy {
            stopwatch.print("the cluster matches the manifest, and is healthy");
            return Ok(());
        }
        let problems: Vec<_> = status.problems.into_iter().map(|problem| problem.message).collect();
        let problems = problems.join(" ");
        if Instant::now() >= deadline || status.promoted_site.is_some() {
            bail!(
                "the manifest is applied, but the cluster is not healthy: {problems} See 'tripod center status'."
            );
        }
        if std::mem::replace(&mut printed, problems) != printed {
            stopwatch.print(format_args!("waiting for a healthy cluster: {printed}"));
        }
        sleep(Duration::from_secs(1)).await;
    }
}

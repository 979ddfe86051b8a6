//! `tripod center`: clusters over several data centers, from one manifest.
//!
//! What a manifest means is decided in `tripod-centers`; here are files, processes and questions to members.

mod control;
mod drill;
mod local_cluster;
mod render;
mod status;
mod wan;

use std::{
    fs,
    path::{Path, PathBuf},
    process::ExitCode,
};

use anyhow::{Context as _, bail};
use tripod::{
    bench::output,
    centers::planning::{manifest::Manifest, plan::Plan},
};

use super::{EXIT_FAILURE, runtime};

/// Bytes of a manifest; a real one has a few thousand.
const MANIFEST_BYTES_MAX: u64 = 1 << 20;
/// Where `up` keeps the members, and `status` looks for them.
const DEFAULT_DIR: &str = "tripod-centers";

/// Subcommands of `center`.
#[derive(Debug, clap::Subcommand)]
pub(crate) enum CenterCommand {
    /// Show what each failure costs
    Plan {
        /// The manifest
        file: PathBuf,
        /// Print everything as JSON, pairs of failures too
        #[arg(long)]
        json: bool,
        /// Write a page with a map, on which one clicks what is lost
        #[arg(long, value_name = "FILE", conflicts_with = "json")]
        html: Option<PathBuf>,
    },
    /// Write what each machine needs: configuration, certificates, systemd unit
    Render {
        /// The manifest
        file: PathBuf,
        /// A folder; again to change what is there
        #[arg(long, value_name = "DIR")]
        out: PathBuf,
        /// Members that join a running cluster, after 'tripod ctl member add'; all others found a new one
        #[arg(long, value_name = "NAMES", value_delimiter = ',')]
        joining: Vec<String>,
    },
    /// Run all members on this machine, with the distances of the manifest between them (as root)
    Up {
        /// The manifest
        file: PathBuf,
        /// Folder of the members and their data
        #[arg(long, value_name = "DIR", default_value = DEFAULT_DIR)]
        dir: PathBuf,
    },
    /// Show who leads, who lags, and what the loss of a site would take with it
    Status {
        /// What 'render' or 'up' wrote
        #[arg(long, value_name = "DIR", default_value = DEFAULT_DIR)]
        dir: PathBuf,
    },
    /// Take a center away for a while and measure what it costs; it comes back by itself
    Drill(drill::DrillArgs),
    /// Print the JSON schema of the manifest
    Schema,
}

/// Runs a subcommand.
pub(crate) fn run(command: CenterCommand) -> ExitCode {
    let result = match command {
        CenterCommand::Plan { file, json, html } => plan(&file, json, html.as_deref()),
        CenterCommand::Render { file, out, joining } => render(&file, &out, &joining),
        CenterCommand::Up { file, dir } => {
            runtime().and_then(|runtime| runtime.block_on(local_cluster::run(&file, &dir)))
        }
        CenterCommand::Status { dir } => {
            runtime().and_then(|runtime| runtime.block_on(status::show(&dir)))
        }
        CenterCommand::Drill(args) => {
            runtime().and_then(|runtime| runtime.block_on(drill::run(&args)))
        }
        CenterCommand::Schema => {
            output::print_line(&Manifest::schema());
            Ok(())
        }
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error:#}");
            ExitCode::from(EXIT_FAILURE)
        }
    }
}

/// Reads a manifest; also its text.
fn read_manifest(file: &Path) -> anyhow::Result<(Manifest, String)> {
    let context = || format!("cannot read {}", file.display());
    let bytes = fs::metadata(file).with_context(context)?.len();
    if bytes > MANIFEST_BYTES_MAX {
        bail!("{} has {bytes} bytes, more than {MANIFEST_BYTES_MAX}", file.display());
    }
    let text = fs::read_to_string(file).with_context(context)?;
    let manifest = Manifest::parse(&text).with_context(|| file.display().to_string())?;
    Ok((manifest, text))
}

fn plan(file: &Path, json: bool, html: Option<&Path>) -> anyhow::Result<()> {
    let (manifest, _) = read_manifest(file)?;
    let plan = Plan::new(&manifest);
    if let Some(html) = html {
        fs::write(html, plan.to_html(&manifest))
            .with_context(|| format!("cannot write {}", html.display()))?;
        output::print_line(&format!("{}: open it in a browser", html.display()));
        return Ok(());
    }
    if json {
        output::print_line(&serde_json::to_string_pretty(&plan)?);
        return Ok(());
    }
    output::print_line(plan.to_string().trim_end());
    output::print_line(
        "\nA write also takes the time that the members' disks need. The loss of a center with most of the votes \
         stops all writes:\nwhat is left of the data can be read there, and a new cluster begun with it \
         (docs/three-center.md).",
    );
    Ok(())
}

fn render(file: &Path, out: &Path, joining: &[String]) -> anyhow::Result<()> {
    let (manifest, text) = read_manifest(file)?;
    render::write(&manifest, &text, out, joining)?;
    output::print_line(&render::instructions(&manifest, out));
    Ok(())
}

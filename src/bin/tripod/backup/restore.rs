//! `tripod backup restore`: restores every member of a rendered deployment from one backup.

use std::path::{Path, PathBuf};

use tripod::{
    centers::deploy::{manifest::Manifest, rendered},
    operations::restore::{Plan, Restored, SCRIPT_FILE},
};

use super::SourceArgs;
use crate::{DEFAULT_DIR, center::read_deployment, output::print_line};

/// Arguments of `backup restore`.
#[derive(Debug, clap::Args)]
pub(crate) struct RestoreArgs {
    /// Directory created by 'center render' or 'center up'
    #[arg(long, default_value = DEFAULT_DIR)]
    dir: PathBuf,
    #[command(flatten)]
    source: SourceArgs,
    /// Move existing data aside, instead of refusing to replace it
    #[arg(long)]
    move_aside: bool,
    /// Keep the cluster ID. A member with old data can then join and corrupt the cluster
    #[arg(long)]
    keep_cluster_id: bool,
    /// Add this to the revision and mark all earlier ones as compacted, so that watchers relist; 0
    /// keeps the revision and the history [default: past the time in microseconds and earlier
    /// restores]
    #[arg(long, value_name = "AMOUNT")]
    bump_revision: Option<u64>,
}

pub(super) async fn run(args: RestoreArgs) -> anyhow::Result<()> {
    let RestoreArgs { ref dir, source, move_aside, keep_cluster_id, bump_revision } = args;
    let (manifest, _) = read_deployment(dir)?;
    let restore =
        Plan { dir, manifest: &manifest, move_aside, keep_cluster_id, bump_revision }.lock()?;
    let backup = Box::pin(source.fetch(Some(dir))).await?;
    print_line(&format!("verified {} at revision {}", backup.name, backup.revision));
    let Restored { cluster_id, summary, aside } =
        restore.run(&backup, |progress| print_line(&progress.to_string()))?;
    print_line(&format!(
        "restored cluster {cluster_id:x} at revision {}: {} changes, {} leases, {} v2 keys, {} users",
        summary.revision, summary.changes, summary.leases, summary.v2_nodes, summary.users,
    ));
    if let Some(aside) = aside {
        print_line(&format!("the previous data is in {}", aside.display()));
    }
    print_line(&instructions(&manifest, dir, move_aside));
    Ok(())
}

fn instructions(manifest: &Manifest, dir: &Path, move_aside: bool) -> String {
    let (dir, flag) =
        (crate::output::shell_quote(dir), if move_aside { " --move-aside" } else { "" });
    let (mut stop, mut start) = (Vec::new(), Vec::new());
    for member in crate::center::machines_in_order(manifest) {
        let (name, address) = (&member.name, member.address);
        let host = if address.is_ipv6() { format!("[{address}]") } else { address.to_string() };
        let copy = format!(
            "  ssh {address} rm -rf tripod-{name} && scp -r {dir}/{name} {host}:tripod-{name} && \
             scp \"$(command -v tripod)\" {host}:tripod-{name}/"
        );
        stop.push(match manifest.is_tiebreaker(name) {
            true => copy,
            false => format!("{copy} && ssh {address} sh tripod-{name}/{SCRIPT_FILE}{flag}"),
        });
        start.push(format!(
            "  ssh {address} sh tripod-{name}/{} --no-wait && ssh {address} rm -rf tripod-{name}",
            rendered::INSTALL_FILE
        ));
    }
    format!(
        "\nFor a local cluster, run 'tripod center up' again. For real machines, run this as root. \
         It stops all members and replaces their data, then starts them:\n\n{}\n\n\
         Then check 'tripod center status --dir {dir}'.",
        [stop, start].concat().join(" && \\\n")
    )
}

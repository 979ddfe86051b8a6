//! `tripod backup restore`: restores every member of a rendered deployment from one backup.
//!
//! Invariants:
//! - no member's directory changes until the data of all members has been built;
//! - data that a member may have used is moved aside, never deleted;
//! - [`INCOMPLETE_FILE`] exists while only some members have the new data.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    time::UNIX_EPOCH,
};

use anyhow::{Context as _, ensure};
use tripod::{
    backup::Name,
    centers::deploy::{manifest::Manifest, rendered},
    encryption::{KeyFile, key_id},
    server::restore::{ClusterRestore, default_bump},
};
use tripod_common::fs::replace_file;
use tripod_storage::{
    Revision,
    bbolt::Reader,
    disk::sync_ancestors,
    etcd::{ImportSummary, RevisionBump, read_compact_revision, read_origin, read_pairs},
};

use super::{LocalBackup, SourceArgs};
use crate::{
    DEFAULT_DIR,
    center::{INCOMPLETE_FILE, read_deployment},
    output::print_line,
};

/// A member's data directory, as in its rendered configuration.
const DATA_DIR: &str = "data";
/// Where the data of all members is built.
const STAGING_DIR: &str = "restore.part";
/// Identifies the restore that created a data directory.
const ID_FILE: &str = "restore-id";
/// The highest revision that a restore in this directory started at.
const REVISION_FILE: &str = "restored-revision";
/// Replaces the data on a real machine.
const SCRIPT_FILE: &str = "restore.sh";
const SCRIPT: &str = include_str!("restore.sh");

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
    let dir = &args.dir;
    let (manifest, _) = read_deployment(dir)?;
    let _lock = lock(dir)?.context("another restore is running in this directory")?;
    check_rendered(&manifest, dir)?;
    let backup = Box::pin(args.source.fetch(Some(dir))).await?;
    print_line(&format!("verified {} at revision {}", backup.name, backup.revision));
    warn_if_foreign(&backup, &manifest);
    check_encryption_keys(&backup, &manifest, dir)?;
    let names: Vec<&str> = manifest.members().map(|(_, member)| member.name.as_str()).collect();
    let _stopped = check_members(&args, &names)?;
    let restore = describe(&args, &manifest, &backup)?;
    let staging = dir.join(STAGING_DIR);
    remove_staging(&staging)?;
    let summary = build(&restore, &names, &staging)
        .and_then(|summary| record_revision(dir, summary.revision).map(|()| summary))
        .inspect_err(|_| drop(remove_staging(&staging)))
        .context("the restore failed, and no member was changed")?;
    let aside = dir.join(format!("before-restore.{}", restore.time_us));
    replace(dir, &names, &aside, restore.time_us)
        .context("cannot replace the members' data; start no member, and restore again")?;
    print_line(&format!(
        "restored cluster {:x} at revision {}: {} changes, {} leases, {} v2 keys, {} users",
        restore.restored_cluster_id(),
        summary.revision,
        summary.changes,
        summary.leases,
        summary.v2_nodes,
        summary.users,
    ));
    if aside.exists() {
        print_line(&format!("the previous data is in {}", aside.display()));
    }
    print_line(&instructions(&manifest, dir, args.move_aside));
    Ok(())
}

/// An `apply` that has not finished leaves the members' files for other machines than the manifest has.
fn check_rendered(manifest: &Manifest, dir: &Path) -> anyhow::Result<()> {
    let members = rendered::center_members(manifest);
    let mut rendered = members.iter().map(|it| dir.join(&it.name).join(rendered::MANIFEST_FILE));
    ensure!(
        rendered.all(|path| Manifest::read(path)
            .ok()
            .is_none_or(|it| rendered::center_members(&it) == members)),
        "a change of the members in {} has not finished; run 'tripod center render' with the manifest to restore",
        dir.display()
    );
    Ok(())
}

/// A wrong `--target` is as likely as a deliberate copy into another cluster.
fn warn_if_foreign(backup: &LocalBackup, manifest: &Manifest) {
    let cluster = &manifest.cluster.value;
    let own = manifest.backup.as_ref().map_or(cluster.clone(), |it| it.value.name_or(cluster));
    let name = backup.name.rsplit('/').next().and_then(Name::parse);
    if let Some(other) = name.map(|name| name.series.name).filter(|name| *name != own) {
        print_line(&format!(
            "warning: this is a backup of {other}, not of {own}; check --backup and --target before \
             you start the members"
        ));
    }
}

/// Locks a file or directory. Returns `None` if another process holds the lock.
fn lock(path: &Path) -> anyhow::Result<Option<File>> {
    let file = File::open(path).with_context(|| format!("cannot open {}", path.display()))?;
    Ok(file.try_lock().is_ok().then_some(file))
}

/// Fails if a member runs here or has data that must stay. Returns the locks of their directories.
fn check_members(args: &RestoreArgs, names: &[&str]) -> anyhow::Result<Vec<File>> {
    let interrupted = fs::read_to_string(args.dir.join(INCOMPLETE_FILE)).unwrap_or_default();
    let mut locks = Vec::new();
    for name in names {
        let data = args.dir.join(name).join(DATA_DIR);
        let lock_file = data.join("member/lock");
        if lock_file.exists() {
            let running = || format!("member {name} is running; stop all members first");
            locks.push(lock(&lock_file)?.with_context(running)?);
        }
        let is_leftover = fs::read_to_string(data.join(ID_FILE))
            .is_ok_and(|id| interrupted.lines().any(|line| line == id.trim()));
        ensure!(
            args.move_aside || is_leftover || !data.exists(),
            "{} exists; add --move-aside to keep it under another name and restore",
            data.display()
        );
    }
    Ok(locks)
}

fn open(backup: &LocalBackup) -> anyhow::Result<Reader<File>> {
    Ok(Reader::open(File::open(&backup.path)?)?)
}

fn describe(
    args: &RestoreArgs,
    manifest: &Manifest,
    backup: &LocalBackup,
) -> anyhow::Result<ClusterRestore> {
    let time_us = u64::try_from(UNIX_EPOCH.elapsed()?.as_micros())?;
    let reader = open(backup)?;
    // After a jump, the revision is ahead of the last change.
    let revision = backup.revision.max(read_compact_revision(&reader)?);
    let recorded = read_origin(&reader)?.map(|origin| origin.cluster_id);
    ensure!(
        recorded.is_some() || !args.keep_cluster_id,
        "cannot keep the cluster ID: etcd or an earlier release wrote the backup without it"
    );
    let learners = rendered::peers(manifest, true);
    Ok(ClusterRestore {
        file: backup.path.clone(),
        token: manifest.cluster.value.clone(),
        voters: rendered::peers(manifest, false).parse()?,
        learners: if learners.is_empty() { Default::default() } else { learners.parse()? },
        time_us,
        cluster_id: recorded.filter(|_| args.keep_cluster_id),
        bump: match args.bump_revision {
            None => Some(default_bump(revision, restored_revision(&args.dir)?, time_us)),
            Some(0) => None,
            Some(amount) => Some(RevisionBump { amount }),
        },
    })
}

/// Returns the highest revision that a restore in `dir` started at, or 0.
fn restored_revision(dir: &Path) -> anyhow::Result<Revision> {
    let path = dir.join(REVISION_FILE);
    let text = match fs::read_to_string(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(0),
        text => text.with_context(|| format!("failed to read {}", path.display()))?,
    };
    text.trim().parse().with_context(|| {
        format!("{} does not hold a revision; write the last one in use to it", path.display())
    })
}

fn record_revision(dir: &Path, revision: Revision) -> anyhow::Result<()> {
    let revision = revision.max(restored_revision(dir)?);
    Ok(replace_file(&dir.join(REVISION_FILE), format!("{revision}\n").as_bytes(), 0o644)?)
}

fn remove_staging(staging: &Path) -> anyhow::Result<()> {
    match fs::remove_dir_all(staging) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result.with_context(|| format!("cannot remove {}", staging.display())),
    }
}

/// Builds the data of each member in `staging`.
fn build(
    restore: &ClusterRestore,
    names: &[&str],
    staging: &Path,
) -> anyhow::Result<ImportSummary> {
    let mut summary = ImportSummary::default();
    for (index, name) in names.iter().enumerate() {
        print_line(&format!("[{} of {}] restoring {name}", index + 1, names.len()));
        let alarms;
        (summary, alarms) = restore.create_member(name, &staging.join(name))?;
        append(&staging.join(name).join(ID_FILE), restore.time_us)?;
        for alarm in alarms.iter().filter(|_| index == 0) {
            print_line(&format!("warning: the backup was taken during a {} alarm", alarm.name()));
        }
    }
    Ok(summary)
}

/// Durably appends a line with `id`.
fn append(path: &Path, id: u64) -> io::Result<()> {
    let mut file = File::options().create(true).append(true).open(path)?;
    file.write_all(format!("{id}\n").as_bytes())?;
    file.sync_all()?;
    sync_ancestors(path)
}

/// Moves each member's data to `aside`, and the staged data into its place.
fn replace(dir: &Path, names: &[&str], aside: &Path, id: u64) -> anyhow::Result<()> {
    let rename = |from: &Path, to: &Path| {
        fs::rename(from, to)
            .and_then(|()| sync_ancestors(to))
            .and_then(|()| File::open(from.parent().unwrap_or(dir))?.sync_all())
            .with_context(|| format!("cannot move {} to {}", from.display(), to.display()))
    };
    let (marker, staging) = (dir.join(INCOMPLETE_FILE), dir.join(STAGING_DIR));
    append(&marker, id)?;
    for name in names {
        let data = dir.join(name).join(DATA_DIR);
        if data.exists() {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(aside)?;
            rename(&data, &aside.join(name))?;
        }
        rename(&staging.join(name), &data)?;
        replace_file(&dir.join(name).join(SCRIPT_FILE), SCRIPT.as_bytes(), 0o644)?;
    }
    fs::remove_dir(staging)?;
    fs::remove_file(&marker)?;
    Ok(File::open(dir)?.sync_all()?)
}

/// Fails unless every member can decrypt the cluster's private keys, which the Kubernetes API needs.
fn check_encryption_keys(
    backup: &LocalBackup,
    manifest: &Manifest,
    dir: &Path,
) -> anyhow::Result<()> {
    if !manifest.kubernetes {
        return Ok(());
    }
    let (pairs, _) =
        read_pairs(&open(backup)?, b"/registry/tripod.io/", b"/registry/tripod.io0", 1 << 20)?;
    let ids: BTreeSet<_> = pairs.iter().filter_map(|pair| key_id(&pair.value)).collect();
    let source = dir.join(rendered::ENCRYPTION_KEY_FILE);
    for id in ids {
        ensure!(
            manifest.is_encrypted(),
            "the backup is encrypted with key {id}, but the manifest turns 'encryption' off; turn \
             it on, put that key in {}, and run 'tripod center render' again",
            source.display()
        );
        for (_, member) in manifest.members() {
            let path = dir.join(member.name.as_str()).join(rendered::ENCRYPTION_KEY_FILE);
            ensure!(
                KeyFile::read(&path)?.keys().iter().any(|key| key.id() == id),
                "the backup is encrypted with key {id}, which {} lacks, so the Kubernetes API \
                 would not start; nothing was changed. Copy the key's line from {source}.retired \
                 or from your copy of the key file to the top of {source}, run 'tripod center \
                 render' again, and restore again",
                path.display(),
                source = source.display()
            );
        }
    }
    Ok(())
}

fn instructions(manifest: &Manifest, dir: &Path, move_aside: bool) -> String {
    let (dir, flag) =
        (crate::output::shell_quote(dir), if move_aside { " --move-aside" } else { "" });
    let (mut stop, mut start) = (Vec::new(), Vec::new());
    for (_, member) in manifest.members() {
        let (name, address) = (&member.name, member.address);
        let host = if address.is_ipv6() { format!("[{address}]") } else { address.to_string() };
        stop.push(format!(
            "  ssh {address} rm -rf tripod-{name} && scp -r {dir}/{name} {host}:tripod-{name} && \
             scp \"$(command -v tripod)\" {host}:tripod-{name}/ && \
             ssh {address} sh tripod-{name}/{SCRIPT_FILE}{flag}"
        ));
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

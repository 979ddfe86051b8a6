//! Restores every member of a rendered deployment from one backup.
//!
//! Invariants:
//! - no member's directory changes until the data of all members has been built;
//! - data that a member may have used is moved aside, never deleted;
//! - [`INCOMPLETE_FILE`] exists while only some members have the new data.

mod error;

use std::{
    collections::BTreeSet,
    fmt,
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    time::UNIX_EPOCH,
};

use tripod_common::fs::replace_file;
use tripod_storage::{
    Revision,
    bbolt::Reader,
    command::AlarmKind,
    disk::sync_ancestors,
    etcd::{ImportSummary, RevisionBump, read_compact_revision, read_origin, read_pairs},
};

pub use self::error::Error;
use self::error::Result;
use super::backup::LocalBackup;
use crate::{
    backup::Name,
    centers::deploy::{manifest::Manifest, rendered},
    encryption::{KeyFile, key_id},
    server::restore::{ClusterRestore, default_bump},
};

/// Exists while a restore has replaced the data of only some members.
pub const INCOMPLETE_FILE: &str = "restore.incomplete";
/// A member's data directory, as in its rendered configuration.
const DATA_DIR: &str = "data";
/// Where the data of all members is built.
const STAGING_DIR: &str = "restore.part";
/// Identifies the restore that created a data directory.
const ID_FILE: &str = "restore-id";
/// The highest revision that a restore in this directory started at.
const REVISION_FILE: &str = "restored-revision";
/// Replaces the data on a real machine.
pub const SCRIPT_FILE: &str = "restore.sh";
const SCRIPT: &str = include_str!("restore/restore.sh");

/// What to restore, and how.
#[derive(Clone, Copy)]
pub struct Plan<'a> {
    /// The rendered directory.
    pub dir: &'a Path,
    pub manifest: &'a Manifest,
    /// Whether existing data is moved aside. Otherwise the restore is refused.
    pub move_aside: bool,
    pub keep_cluster_id: bool,
    /// How far the revision jumps, or `None` for as far as [`default_bump`] says.
    pub bump_revision: Option<u64>,
}

/// A step of a restore. It displays as one line for an operator.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Progress {
    /// The backup has the name of the `other` cluster instead of its `own`.
    Foreign { other: String, own: String },
    /// The data of `member` is being built. `number` counts from 1.
    Building { member: String, number: usize, count: usize },
    /// The cluster had this alarm when the backup was taken.
    Alarm(AlarmKind),
}

impl fmt::Display for Progress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Foreign { other, own } => write!(
                f,
                "warning: this is a backup of {other}, not of {own}; check --backup and --target \
                 before you start the members"
            ),
            Self::Building { member, number, count } => {
                write!(f, "[{number} of {count}] restoring {member}")
            }
            Self::Alarm(alarm) => {
                write!(f, "warning: the backup was taken during a {} alarm", alarm.name())
            }
        }
    }
}

/// The new cluster.
#[derive(Debug)]
pub struct Restored {
    pub cluster_id: u64,
    pub summary: ImportSummary,
    /// The directory with the previous data, if there was any.
    pub aside: Option<PathBuf>,
}

/// A plan whose directory is locked against other restores.
pub struct Restore<'a> {
    plan: Plan<'a>,
    _lock: File,
}

impl<'a> Plan<'a> {
    /// Makes the checks that need no backup, which may take long to fetch.
    pub fn lock(self) -> Result<Restore<'a>> {
        let lock = lock(self.dir)?.ok_or(Error::Locked)?;
        check_rendered(self.manifest, self.dir)?;
        Ok(Restore { plan: self, _lock: lock })
    }
}

impl Restore<'_> {
    /// Gives every member the data of `backup`. This blocks. It may be killed, and run again.
    pub fn run(self, backup: &LocalBackup, on_progress: impl Fn(Progress)) -> Result<Restored> {
        let Plan { dir, manifest, .. } = self.plan;
        warn_if_foreign(backup, manifest, &on_progress);
        check_encryption_keys(backup, manifest, dir)?;
        let names: Vec<&str> = manifest.members().map(|(_, member)| member.name.as_str()).collect();
        let _stopped = check_members(&self.plan, &names)?;
        let restore = describe(&self.plan, backup)?;
        let staging = dir.join(STAGING_DIR);
        remove_staging(&staging)?;
        let summary = build(&restore, &names, &staging, &on_progress)
            .and_then(|summary| record_revision(dir, summary.revision).map(|()| summary))
            .inspect_err(|_| drop(remove_staging(&staging)))
            .map_err(|error| Error::Build(Box::new(error)))?;
        let aside = dir.join(format!("before-restore.{}", restore.time_us));
        replace(dir, &names, &aside, restore.time_us)
            .map_err(|error| Error::Incomplete(Box::new(error)))?;
        let cluster_id = restore.restored_cluster_id();
        Ok(Restored { cluster_id, summary, aside: aside.exists().then_some(aside) })
    }
}

/// An `apply` that has not finished leaves the members' files for other machines than the manifest has.
fn check_rendered(manifest: &Manifest, dir: &Path) -> Result<()> {
    let members = rendered::center_members(manifest);
    let mut rendered = members.iter().map(|it| dir.join(&it.name).join(rendered::MANIFEST_FILE));
    let differs = |manifest: Manifest| rendered::center_members(&manifest) != members;
    if rendered.any(|path| Manifest::read(path).is_ok_and(differs)) {
        return Err(Error::UnfinishedChange(dir.to_owned()));
    }
    Ok(())
}

/// A wrong `--target` is as likely as a deliberate copy into another cluster.
fn warn_if_foreign(backup: &LocalBackup, manifest: &Manifest, on_progress: impl Fn(Progress)) {
    let cluster = &manifest.cluster.value;
    let own = manifest.backup.as_ref().map_or(cluster.clone(), |it| it.value.name_or(cluster));
    let name = backup.name.rsplit('/').next().and_then(Name::parse);
    if let Some(other) = name.map(|name| name.series.name).filter(|name| *name != own) {
        on_progress(Progress::Foreign { other, own });
    }
}

/// Locks a file or directory. Returns `None` if another process holds the lock.
fn lock(path: &Path) -> Result<Option<File>> {
    let file = File::open(path).map_err(|error| Error::Open(path.to_owned(), error))?;
    Ok(file.try_lock().is_ok().then_some(file))
}

/// Fails if a member runs here or has data that must stay. Returns the locks of their directories.
fn check_members(plan: &Plan<'_>, names: &[&str]) -> Result<Vec<File>> {
    let interrupted = fs::read_to_string(plan.dir.join(INCOMPLETE_FILE)).unwrap_or_default();
    let mut locks = Vec::new();
    for name in names {
        let data = plan.dir.join(name).join(DATA_DIR);
        let lock_file = data.join("member/lock");
        if lock_file.exists() {
            locks.push(lock(&lock_file)?.ok_or_else(|| Error::Running((*name).to_owned()))?);
        }
        let is_leftover = fs::read_to_string(data.join(ID_FILE))
            .is_ok_and(|id| interrupted.lines().any(|line| line == id.trim()));
        if data.exists() && !plan.move_aside && !is_leftover {
            return Err(Error::DataExists(data));
        }
    }
    Ok(locks)
}

fn open(backup: &LocalBackup) -> Result<Reader<File>> {
    Ok(Reader::open(File::open(&backup.path)?)?)
}

fn describe(plan: &Plan<'_>, backup: &LocalBackup) -> Result<ClusterRestore> {
    let manifest = plan.manifest;
    let time_us = u64::try_from(UNIX_EPOCH.elapsed()?.as_micros()).unwrap_or(u64::MAX);
    let reader = open(backup)?;
    // After a jump, the revision is ahead of the last change.
    let revision = backup.revision.max(read_compact_revision(&reader)?);
    let recorded = read_origin(&reader)?.map(|origin| origin.cluster_id);
    if plan.keep_cluster_id && recorded.is_none() {
        return Err(Error::NoClusterId);
    }
    let learners = rendered::peers(manifest, true);
    Ok(ClusterRestore {
        file: backup.path.clone(),
        token: manifest.cluster.value.clone(),
        voters: rendered::peers(manifest, false).parse()?,
        learners: if learners.is_empty() { Default::default() } else { learners.parse()? },
        time_us,
        cluster_id: recorded.filter(|_| plan.keep_cluster_id),
        bump: match plan.bump_revision {
            None => Some(default_bump(revision, restored_revision(plan.dir)?, time_us)),
            Some(0) => None,
            Some(amount) => Some(RevisionBump { amount }),
        },
    })
}

/// Returns the highest revision that a restore in `dir` started at, or 0.
fn restored_revision(dir: &Path) -> Result<Revision> {
    let path = dir.join(REVISION_FILE);
    let text = match fs::read_to_string(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(0),
        text => text.map_err(|error| Error::Read(path.clone(), error))?,
    };
    text.trim().parse().map_err(|error| Error::InvalidRevision(path, error))
}

fn record_revision(dir: &Path, revision: Revision) -> Result<()> {
    let revision = revision.max(restored_revision(dir)?);
    Ok(replace_file(&dir.join(REVISION_FILE), format!("{revision}\n").as_bytes(), 0o644)?)
}

fn remove_staging(staging: &Path) -> Result<()> {
    match fs::remove_dir_all(staging) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result.map_err(|error| Error::Remove(staging.to_owned(), error)),
    }
}

/// Builds the data of each member in `staging`.
fn build(
    restore: &ClusterRestore,
    names: &[&str],
    staging: &Path,
    on_progress: impl Fn(Progress),
) -> Result<ImportSummary> {
    let mut summary = ImportSummary::default();
    for (index, name) in names.iter().enumerate() {
        on_progress(Progress::Building {
            member: (*name).to_owned(),
            number: index + 1,
            count: names.len(),
        });
        let alarms;
        (summary, alarms) = restore.create_member(name, &staging.join(name))?;
        append(&staging.join(name).join(ID_FILE), restore.time_us)?;
        for alarm in alarms.iter().filter(|_| index == 0) {
            on_progress(Progress::Alarm(*alarm));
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
fn replace(dir: &Path, names: &[&str], aside: &Path, id: u64) -> Result<()> {
    let rename = |from: &Path, to: &Path| {
        fs::rename(from, to)
            .and_then(|()| sync_ancestors(to))
            .and_then(|()| File::open(from.parent().unwrap_or(dir))?.sync_all())
            .map_err(|source| Error::Move { from: from.to_owned(), to: to.to_owned(), source })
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
fn check_encryption_keys(backup: &LocalBackup, manifest: &Manifest, dir: &Path) -> Result<()> {
    if !manifest.kubernetes {
        return Ok(());
    }
    let (pairs, _) =
        read_pairs(&open(backup)?, b"/registry/tripod.io/", b"/registry/tripod.io0", 1 << 20)?;
    let ids: BTreeSet<_> = pairs.iter().filter_map(|pair| key_id(&pair.value)).collect();
    let keys = dir.join(rendered::ENCRYPTION_KEY_FILE);
    for id in ids {
        if !manifest.is_encrypted() {
            return Err(Error::EncryptionOff { id, keys });
        }
        for (_, member) in manifest.members() {
            let copy = dir.join(member.name.as_str()).join(rendered::ENCRYPTION_KEY_FILE);
            if !KeyFile::read(&copy)?.keys().iter().any(|key| key.id() == id) {
                return Err(Error::MissingKey { id, copy, keys });
            }
        }
    }
    Ok(())
}

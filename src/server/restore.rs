//! Creates a member's data directory from an etcd-format snapshot file.
//!
//! Each member of the new cluster restores the same file under its own name. All of them start with
//! the same state and membership, as if the first log entry had produced both.
//!
//! Invariants:
//! - the directory is created atomically, and an interrupted restore starts over;
//! - the cluster ID depends on the file and the restore options, so members that were restored
//!   differently, or not at all, reject each other instead of diverging;
//! - by default, no revision of the old cluster, or of an earlier restore, is used again;
//! - the file is never modified.

mod cluster;

use std::{
    fs::{self, File},
    io::{self, Read, Seek, SeekFrom},
    path::{Path, PathBuf},
    sync::Arc,
};

use sha2::{Digest, Sha256};
use tripod_storage::{
    auth::Caller,
    bbolt::{self, Reader},
    command::Command,
    disk::{DirDisk, sync_ancestors},
    engine::{DiskEngine, Engine},
    etcd::{self, FileStatus, ImportError, ImportSummary, RevisionBump},
};

pub use self::cluster::{ClusterRestore, default_bump};
use super::{
    MEMBER_DIR, Member, StartError, identity, initial_cluster::initial_peers, publish,
    startup::raft_config, store, supervisor,
};
use crate::config::{Config, ConfigError, member_id};

/// Size of the checksum that follows the database.
const CHECKSUM_BYTES: u64 = 32;
/// The database size is a multiple of this, so any remainder is the checksum.
const SECTOR_BYTES: u64 = 512;
const READ_BYTES: usize = 1 << 20;
/// A higher revision comes from a restore, which takes the time in microseconds.
const TIMED_REVISION_MIN: i64 = 1_000_000_000_000_000;
/// The temporary directory used during the restore.
const PART_DIR: &str = "member.part";

/// Restore options.
#[derive(Clone, Debug)]
pub struct RestoreOptions {
    /// The snapshot file.
    pub file: PathBuf,
    /// Skips the checksum, for a database copied from a data directory.
    pub skip_hash_check: bool,
    /// How far the revision jumps, or `None` for as far as [`default_bump`] says at the first start.
    /// Unless it is 0, all earlier revisions are marked as compacted.
    pub bump: Option<u64>,
}

/// The reason a restore failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// The new cluster's configuration is invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The target directory is not empty.
    #[error("data-dir {0:?} not empty or could not be read; specify a new directory")]
    Exists(PathBuf),
    /// The file has no checksum.
    #[error(
        "snapshot missing hash but --skip-hash-check=false; files from `snapshot save` \
         include a hash, but a copied database needs --skip-hash-check"
    )]
    NoChecksum,
    /// The checksum does not match.
    #[error("expected sha256 {expected}, got {found}: the file was changed; save it again")]
    Checksum {
        /// The checksum stored in the file.
        expected: String,
        /// The computed checksum.
        found: String,
    },
    /// The file is not a valid database.
    #[error(transparent)]
    File(#[from] bbolt::Error),
    /// Writing to the engine failed.
    #[error(transparent)]
    Engine(#[from] tripod_storage::Error),
    /// Creating the log failed.
    #[error(transparent)]
    Log(#[from] tripod_raft::Error),
    /// An I/O operation failed.
    #[error("cannot {action}")]
    Io {
        /// The operation that failed.
        action: String,
        /// The underlying error.
        #[source]
        source: io::Error,
    },
}

impl From<ImportError> for RestoreError {
    fn from(error: ImportError) -> Self {
        match error {
            ImportError::File(error) => Self::File(error),
            ImportError::Engine(error) => Self::Engine(error),
            other => Self::Io { action: "restore".into(), source: io::Error::other(other) },
        }
    }
}

fn io_error(action: &str, path: &Path) -> impl FnOnce(io::Error) -> RestoreError {
    let action = format!("{action} {}", path.display());
    move |source| RestoreError::Io { action, source }
}

/// Returns the hash and counts of a snapshot file. Blocks while it reads the whole file.
///
/// # Errors
/// Returns [`RestoreError::Io`] if the file cannot be opened, and [`RestoreError::File`] if it is
/// not a valid etcd database.
pub fn file_status(path: &Path) -> Result<FileStatus, RestoreError> {
    let file = File::open(path).map_err(io_error("open", path))?;
    Ok(etcd::file_status(&Reader::open(file)?)?)
}

/// Creates a data directory from a snapshot file. `config` must be completed and describes the
/// member and the new cluster; no ports are opened. Blocks while it reads the file twice.
///
/// # Errors
/// Returns a [`RestoreError`] and leaves no directory that a member could start from.
pub fn restore(config: &Config, restore: &RestoreOptions) -> Result<ImportSummary, RestoreError> {
    config.validate_bootstrap()?;
    let mut config = config.clone();
    if config.wal_dir == config.data_dir.join(MEMBER_DIR).join("wal") {
        // This is the default location, so the log is moved into place with the member directory.
        config.wal_dir = PathBuf::new();
    }
    let config = &config;
    config.initial_cluster.check_duplicates().map_err(ConfigError::Cluster)?;
    ensure_empty(&config.data_dir)?;
    if let Some(dir) = config.separate_wal_dir() {
        ensure_empty(dir)?;
    }
    let mut file = File::open(&restore.file).map_err(io_error("open", &restore.file))?;
    let digest = verify_checksum(&mut file, restore)?;
    let reader = Reader::open(file)?;
    let temp_dir = config.data_dir.join(PART_DIR);
    match fs::remove_dir_all(&temp_dir) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            return Err(io_error("remove", &temp_dir)(error));
        }
        _ => {}
    }
    super::dirs::create_private(&temp_dir).map_err(io_error("create", &temp_dir))?;
    let result = populate(config, restore, &reader, &digest, &temp_dir);
    if result.is_err() {
        // Best-effort cleanup; the original error takes precedence.
        let _ = fs::remove_dir_all(&temp_dir);
        let _ = config.separate_wal_dir().map(clear);
        return result;
    }
    let member = config.data_dir.join(MEMBER_DIR);
    fs::rename(&temp_dir, &member).map_err(io_error("rename", &temp_dir))?;
    sync_ancestors(&member).map_err(io_error("sync", &member))?;
    result
}

fn populate(
    config: &Config,
    restore: &RestoreOptions,
    reader: &Reader<File>,
    digest: &[u8],
    temp_dir: &Path,
) -> Result<ImportSummary, RestoreError> {
    let members = initial_peers(config);
    let ids: Vec<u64> = members.keys().copied().collect();
    let cluster_id = restored_cluster_id(&ids, digest, restore);
    let identity = DirDisk::open(temp_dir)
        .and_then(|disk| identity::write_restored(config, &disk, cluster_id))
        .map_err(io_error("write", temp_dir))?;
    let last_applied =
        tripod_raft::bootstrap_restored(&raft_config(config, &identity, temp_dir.into()), members)?;
    let engine = DiskEngine::open(&temp_dir.join(store::DIR))?;
    let engine: Arc<dyn Engine> = Arc::new(engine);
    // The clock does the rest of the default. A constant on top of an earlier restore's time would
    // overtake it, and give two restores the same revisions.
    let is_timed = etcd::read_compact_revision(reader)? >= TIMED_REVISION_MIN;
    let amount = restore.bump.unwrap_or(if is_timed { 1 } else { default_bump(0, 0, 0).amount });
    let bump = RevisionBump { amount };
    let imported =
        etcd::import(reader, &engine, &last_applied, Some(bump).filter(|it| it.amount > 0))?;
    if restore.bump.is_none() {
        etcd::mark_restoring(reader, &*engine)?;
    }
    Ok(imported)
}

/// Opens a store that [`restore`] has left to its members, with the time as its revision.
pub(super) async fn open(member: &Member) -> Result<(), StartError> {
    let floor = supervisor::now_us(&*member.node.config().platform).cast_signed();
    loop {
        let Some(step) = member.node.state().read().restore_step(floor) else { return Ok(()) };
        for part in step.to_parts(member.client.part_bytes_max()) {
            let command = Command::As {
                caller: Caller::System,
                command: Box::new(Command::Migrate(Box::new(part))),
            };
            publish::retry(member, || member.node.propose(command.clone())).await?;
        }
    }
}

fn restored_cluster_id(ids: &[u64], digest: &[u8], restore: &RestoreOptions) -> u64 {
    let mut fingerprint = digest.to_vec();
    fingerprint.extend_from_slice(&restore.bump.unwrap_or(u64::MAX).to_be_bytes());
    member_id::restored_cluster_id(ids, &fingerprint)
}

/// Empties a directory but keeps it, since it may be a mount point.
fn clear(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() { fs::remove_dir_all(path)? } else { fs::remove_file(path)? }
    }
    Ok(())
}

/// Fails unless `dir` is missing or empty, as in etcd.
fn ensure_empty(dir: &Path) -> Result<(), RestoreError> {
    let mut entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        Err(_) => return Err(RestoreError::Exists(dir.to_owned())),
        Ok(entries) => entries,
    };
    let is_leftover = |entry: &fs::DirEntry| entry.file_name() == PART_DIR;
    match entries.all(|entry| entry.is_ok_and(|entry| is_leftover(&entry))) {
        true => Ok(()),
        false => Err(RestoreError::Exists(dir.to_owned())),
    }
}

/// Returns the database's SHA-256 after verifying it against the trailing checksum.
fn verify_checksum(file: &mut File, restore: &RestoreOptions) -> Result<Vec<u8>, RestoreError> {
    let read_error = io_error("read", &restore.file);
    let len = file.metadata().map(|meta| meta.len());
    let (len, digest, trailer) = match len.and_then(|len| digest(file, len)) {
        Ok(result) => result,
        Err(error) => return Err(read_error(error)),
    };
    if restore.skip_hash_check {
        return Ok(digest);
    }
    if len % SECTOR_BYTES != CHECKSUM_BYTES {
        return Err(RestoreError::NoChecksum);
    }
    if digest != trailer {
        return Err(RestoreError::Checksum { expected: hex(&trailer), found: hex(&digest) });
    }
    Ok(digest)
}

/// Returns the file's length, the SHA-256 of the database, and the trailing checksum.
fn digest(file: &mut File, len: u64) -> io::Result<(u64, Vec<u8>, Vec<u8>)> {
    let has_trailer = len % SECTOR_BYTES == CHECKSUM_BYTES;
    let mut remaining = if has_trailer { len - CHECKSUM_BYTES } else { len };
    let mut hash = Sha256::new();
    let mut buffer = vec![0; READ_BYTES];
    file.seek(SeekFrom::Start(0))?;
    while remaining > 0 {
        let chunk_len = usize::try_from(remaining).unwrap_or(READ_BYTES).min(READ_BYTES);
        file.read_exact(&mut buffer[..chunk_len])?;
        hash.update(&buffer[..chunk_len]);
        remaining -= chunk_len as u64;
    }
    let mut trailer = Vec::new();
    file.read_to_end(&mut trailer)?;
    Ok((len, hash.finalize().to_vec(), trailer))
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

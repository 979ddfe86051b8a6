//! A new member's data directory from a file of etcd's format.
//!
//! Each member of the new cluster restores the same file with its own name. All of them then
//! begin with the same state and membership, as if the log's first entry had brought both.
//!
//! Invariants:
//! - the directory appears whole or not at all: what was cut short is begun anew;
//! - the cluster's id depends on the file and how it was restored, so members that were restored
//!   differently, or not at all, refuse each other instead of diverging;
//! - the file is only read.

use std::{
    fs::{self, File},
    io::{self, Read, Seek, SeekFrom},
    path::{Path, PathBuf},
    sync::Arc,
};

use sha2::{Digest, Sha256};
use tripod_storage::{
    bbolt::{self, Reader},
    disk::{DirDisk, sync_ancestors},
    engine::{DiskEngine, Engine},
    etcd::{self, FileStatus, ImportError, ImportSummary, RevisionBump},
};

use super::{MEMBER_DIR, identity, initial_cluster::initial_peers, startup::raft_config, store};
use crate::config::{Config, ConfigError, member_id};

/// Bytes of a checksum behind the database.
const CHECKSUM_BYTES: u64 = 32;
/// A database is of whole pages, and they of whole sectors; what is beyond is a checksum.
const SECTOR_BYTES: u64 = 512;
const READ_BYTES: usize = 1 << 20;
/// The directory while it is being filled.
const PART_DIR: &str = "member.part";

/// What to restore, and how.
#[derive(Clone, Debug)]
pub struct RestoreOptions {
    /// The file.
    pub file: PathBuf,
    /// Do not ask for a checksum: for a database copied from a data directory.
    pub skip_hash_check: bool,
    /// Raises the revision and counts everything below as compacted.
    pub bump: Option<RevisionBump>,
}

/// Why a file was not restored.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// The new cluster cannot be like this.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// Something is there already.
    #[error("data-dir {0:?} not empty or could not be read; specify a new directory")]
    Exists(PathBuf),
    /// No checksum.
    #[error(
        "snapshot missing hash but --skip-hash-check=false; a file of `snapshot save` has one, a \
         copied database needs --skip-hash-check"
    )]
    NoChecksum,
    /// A wrong one.
    #[error("expected sha256 {expected}, got {found}: the file was changed; save it again")]
    Checksum {
        /// In the file.
        expected: String,
        /// Of the file.
        found: String,
    },
    /// The file is no sound database.
    #[error(transparent)]
    File(#[from] bbolt::Error),
    /// The engine could not take it.
    #[error(transparent)]
    Engine(#[from] tripod_storage::Error),
    /// The log could not be made.
    #[error(transparent)]
    Log(#[from] tripod_raft::Error),
    /// The system refused.
    #[error("cannot {action}")]
    Io {
        /// What was attempted.
        action: String,
        /// The system's reason.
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

/// Hash and counts of a file. Blocks: reads all of it.
///
/// # Errors
/// [`RestoreError::Io`] where it cannot be opened, [`RestoreError::File`] where it is no sound
/// etcd database.
pub fn file_status(path: &Path) -> Result<FileStatus, RestoreError> {
    let file = File::open(path).map_err(io_error("open", path))?;
    Ok(etcd::file_status(&Reader::open(file)?)?)
}

/// Makes the data directory of `config` (completed) from a file. `config` names the member and
/// the new cluster; ports are not used. Blocks: reads the file twice.
///
/// # Errors
/// [`RestoreError`]; there is no data directory that a member would start from then.
pub fn restore(config: &Config, restore: &RestoreOptions) -> Result<ImportSummary, RestoreError> {
    config.validate_bootstrap()?;
    let mut config = config.clone();
    if config.wal_dir == config.data_dir.join(MEMBER_DIR).join("wal") {
        // Where the log lies in any case: it comes there with the rest.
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
        // The reason matters more than what is left behind.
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
    let mark =
        tripod_raft::bootstrap_restored(&raft_config(config, &identity, temp_dir.into()), members)?;
    let engine = DiskEngine::open(&temp_dir.join(store::DIR))?;
    let engine: Arc<dyn Engine> = Arc::new(engine);
    let imported = etcd::import(reader, &engine, &mark, restore.bump)?;
    Ok(imported)
}

fn restored_cluster_id(ids: &[u64], digest: &[u8], restore: &RestoreOptions) -> u64 {
    let mut fingerprint = digest.to_vec();
    fingerprint.extend_from_slice(&restore.bump.map_or(0, |bump| bump.amount).to_be_bytes());
    member_id::restored_cluster_id(ids, &fingerprint)
}

/// Removes what is in a directory that was empty before. It may be a disk of its own, so it stays itself.
fn clear(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() { fs::remove_dir_all(path)? } else { fs::remove_file(path)? }
    }
    Ok(())
}

/// etcd takes an empty directory, too.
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

/// SHA-256 of the database, compared with the one behind it.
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

/// Length of the file, SHA-256 of what is before its checksum, and the checksum.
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

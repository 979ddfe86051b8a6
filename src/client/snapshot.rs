//! The whole state as a file in etcd's format, for `Maintenance.Snapshot`.
//!
//! The file is written first, so that its size is known before the first byte goes out, then read
//! while it is sent. It has no name and is gone with the last handle, or with the process.
//!
//! Invariants:
//! - it is of one revision: the state's when it was begun;
//! - the state's lock is held for one page of changes at a time;
//! - at most [`SNAPSHOTS_MAX`] such files exist, and none goes on being written for nobody.

use std::{
    fs::{self, File},
    io::{self, BufWriter, Read, Seek, SeekFrom, Write},
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use sha2::{Digest, Sha256};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::Instant,
};
use tripod_raft::RaftNode;
use tripod_storage::{
    Revision,
    auth::AccessRequest,
    bbolt,
    disk::create_private_file,
    etcd::{Backup, BackupMember, BackupMetadata, BackupWriter},
};

use super::{Client, Error};

/// Snapshots that a member writes and sends at once: each takes as much disk as the data.
pub const SNAPSHOTS_MAX: usize = 4;

/// Cluster version in the file: from 3.5 on etcd starts from it.
const CLUSTER_VERSION: &str = "3.5.0";

/// Bytes of the file read at once.
const READ_BYTES: usize = 1 << 20;
const WRITE_BUFFER_BYTES: usize = 256 << 10;

/// Which snapshots are under way. Shared by all clients of a member.
#[derive(Clone, Debug)]
pub(crate) struct Slots {
    free: Arc<Semaphore>,
    next_id: Arc<AtomicU64>,
}

impl Default for Slots {
    fn default() -> Self {
        Self { free: Arc::new(Semaphore::new(SNAPSHOTS_MAX)), next_id: Arc::default() }
    }
}

/// A finished snapshot on its way out.
#[derive(Debug)]
pub struct Snapshot {
    file: File,
    revision: Revision,
    size_bytes: u64,
    remaining: u64,
    hash: Sha256,
    _slot: OwnedSemaphorePermit,
}

impl Snapshot {
    /// Revision of the state in it.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Bytes of the file, without a checksum behind it.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// The next bytes, 1 MiB but for the last; empty at the end.
    ///
    /// # Errors
    /// [`Error::Snapshot`]: the file cannot be read.
    pub async fn next(mut self) -> Result<(Self, Vec<u8>), Error> {
        let read = tokio::task::spawn_blocking(move || {
            let len = usize::try_from(self.remaining).unwrap_or(READ_BYTES).min(READ_BYTES);
            let mut bytes = vec![0; len];
            self.file.read_exact(&mut bytes)?;
            self.hash.update(&bytes);
            self.remaining -= len as u64;
            Ok::<_, io::Error>((self, bytes))
        });
        read.await.map_err(|_| Error::Stopped)?.map_err(|error| snapshot_error(&error))
    }

    /// SHA-256 of what was read so far: of all of it, at the end.
    #[must_use]
    pub fn checksum(&self) -> [u8; 32] {
        self.hash.clone().finalize().into()
    }
}

impl Client {
    /// Writes the state, users included, as of now into a file of etcd's format. Local: serves on
    /// every member.
    ///
    /// # Errors
    /// [`Error::Rejected`] for anybody but root while authentication is on: the file holds every
    /// key and password hash; [`Error::Reserved`] for the same reason. [`Error::TooManyRequests`] while [`SNAPSHOTS_MAX`] are under way,
    /// [`Error::Snapshot`] where the file cannot be written.
    pub async fn snapshot(&self) -> Result<Snapshot, Error> {
        self.check_permission(&AccessRequest::Admin)?;
        self.check_reserved_access()?;
        let start = Instant::now();
        let slot = self.snapshots.free.clone().try_acquire_owned();
        let slot = slot.map_err(|_| Error::TooManyRequests)?;
        let id = self.snapshots.next_id.fetch_add(1, Ordering::Relaxed);
        let node = self.node.clone();
        let is_active = Arc::new(AtomicBool::new(true));
        let guard = CancelOnDrop(is_active.clone());
        let task = tokio::task::spawn_blocking(move || write(&node, id, &is_active, slot));
        let snapshot = task.await.map_err(|_| Error::Stopped)?;
        drop(guard);
        if snapshot.is_ok() {
            self.maintenance_metrics().snapshot.observe_time(start.elapsed());
        }
        snapshot
    }
}

/// Tells the writer that nobody waits for it any more.
struct CancelOnDrop(Arc<AtomicBool>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}

fn snapshot_error(error: &dyn std::error::Error) -> Error {
    tracing::warn!(%error, "a snapshot failed");
    Error::Snapshot
}

/// Writes the file. Blocks.
fn write(
    node: &RaftNode,
    id: u64,
    is_active: &AtomicBool,
    slot: OwnedSemaphorePermit,
) -> Result<Snapshot, Error> {
    if node.is_installing_snapshot() {
        return Err(Error::Snapshot);
    }
    let file =
        create_unlinked(&node.config().data_dir, id).map_err(|error| snapshot_error(&error))?;
    let metadata = backup_metadata(node);
    let mut backup = node.state().write().backup();
    let out = BufWriter::with_capacity(WRITE_BUFFER_BYTES, file);
    let mut writer =
        BackupWriter::begin(out, &backup, &metadata).map_err(|e| snapshot_error(&e))?;
    while let Some(page) = next_page(node, &mut backup)? {
        if !is_active.load(Ordering::Relaxed) || node.is_stopped() {
            return Err(Error::Stopped);
        }
        writer.write_page(&page).map_err(|error| snapshot_error(&error))?;
    }
    let (out, size_bytes) =
        writer.finish(&backup, &metadata).map_err(|error| snapshot_error(&error))?;
    let rewind = |out: BufWriter<File>| {
        let mut file = out.into_inner().map_err(io::IntoInnerError::into_error)?;
        file.flush()?;
        file.seek(SeekFrom::Start(0))?;
        Ok::<_, io::Error>(file)
    };
    let file = rewind(out).map_err(|error| snapshot_error(&bbolt::Error::from(error)))?;
    let revision = backup.revision();
    Ok(Snapshot {
        file,
        revision,
        size_bytes,
        remaining: size_bytes,
        hash: Sha256::new(),
        _slot: slot,
    })
}

fn next_page(
    node: &RaftNode,
    backup: &mut Backup,
) -> Result<Option<tripod_storage::etcd::Page>, Error> {
    let state = node.state().read();
    if !backup.belongs_to(&state) {
        // The leader's snapshot has replaced the state under way.
        return Err(Error::Snapshot);
    }
    backup.next_page(&state).map_err(|error| {
        node.fail(&error);
        Error::Stopped
    })
}

/// A file in `dir` without a name, which was never anybody else's to open.
fn create_unlinked(dir: &Path, id: u64) -> io::Result<File> {
    let path = dir.join(format!("backup-{id}.part"));
    let file = create_private_file(&path)?;
    fs::remove_file(&path)?;
    Ok(file)
}

fn backup_metadata(node: &RaftNode) -> BackupMetadata {
    let status = node.status();
    let members = status.members.into_iter().map(|(id, member)| BackupMember {
        id,
        peer_urls: member.peer.peer_urls,
        is_learner: member.is_learner,
    });
    BackupMetadata {
        term: status.term,
        cluster_version: CLUSTER_VERSION.to_owned(),
        members: members.collect(),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    fn mode(file: &File) -> u32 {
        file.metadata().unwrap().permissions().mode() & 0o777
    }

    #[test]
    fn snapshot_file_is_private_from_creation() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s.part");
        assert_eq!(mode(&create_private_file(&path).unwrap()), 0o600);
        // The remains of an earlier attempt, open to all and still held open by somebody.
        fs::set_permissions(&path, fs::Permissions::from_mode(0o666)).unwrap();
        let mut attacker = File::open(&path).unwrap();
        let mut file = create_private_file(&path).unwrap();
        assert_eq!(mode(&file), 0o600);
        file.write_all(b"secret").unwrap();
        let mut seen = Vec::new();
        attacker.read_to_end(&mut seen).unwrap();
        assert!(seen.is_empty(), "the old file was written into");
        // A link that somebody has put there is not followed.
        let victim = dir.path().join("victim");
        fs::write(&victim, "kept").unwrap();
        fs::remove_file(&path).unwrap();
        std::os::unix::fs::symlink(&victim, &path).unwrap();
        create_private_file(&path).unwrap().write_all(b"secret").unwrap();
        assert_eq!(fs::read(&victim).unwrap(), b"kept");
        let unlinked = create_unlinked(dir.path(), 7).unwrap();
        assert_eq!(mode(&unlinked), 0o600);
        assert!(!dir.path().join("backup-7.part").exists());
    }
}

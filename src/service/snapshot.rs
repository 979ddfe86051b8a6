//! Snapshots in etcd's file format, for `Maintenance.Snapshot`.
//!
//! The file is written completely before it is streamed, so its size is known up front. It is
//! unlinked on creation and disappears when it is closed or the process exits.
//!
//! Invariants:
//! - a snapshot reflects the revision at which it was started;
//! - the state lock is held for one page of changes at a time;
//! - at most [`SNAPSHOTS_MAX`] files exist, and writing stops when the call is canceled.

use std::{
    fs::{self, File},
    io::{self, BufWriter, Read, Seek, Write},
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

use super::{Error, Service};

/// Maximum concurrent snapshots per member. Each needs as much disk space as the data.
pub const SNAPSHOTS_MAX: usize = 4;

/// Cluster version recorded in the file, so that etcd 3.5 and later can restore it.
const CLUSTER_VERSION: &str = "3.5.0";

/// Size of the chunks read from the file.
const READ_BYTES: usize = 1 << 20;
const WRITE_BUFFER_BYTES: usize = 256 << 10;

/// Limits concurrent snapshots. Shared by all clients of a member.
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

/// A completed snapshot file, read in chunks.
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
    /// Returns the revision of the snapshot.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.revision
    }

    /// Returns the file size, excluding the trailing checksum.
    #[must_use]
    pub fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// Reads the next chunk of up to 1 MiB. An empty chunk marks the end.
    ///
    /// # Errors
    /// Returns [`Error::Snapshot`] if the file cannot be read.
    pub async fn next(mut self) -> Result<(Self, Vec<u8>), Error> {
        // Allocate on the thread that frees the chunk. mimalloc is slow to reuse large blocks that
        // another thread freed.
        let len = usize::try_from(self.remaining).unwrap_or(READ_BYTES).min(READ_BYTES);
        let mut bytes = vec![0; len];
        let read = tokio::task::spawn_blocking(move || {
            self.file.read_exact(&mut bytes)?;
            self.hash.update(&bytes);
            self.remaining -= len as u64;
            Ok::<_, io::Error>((self, bytes))
        });
        read.await.map_err(|_| Error::Stopped)?.map_err(|error| snapshot_error(&error))
    }

    /// Returns the SHA-256 of the bytes read so far.
    #[must_use]
    pub fn checksum(&self) -> [u8; 32] {
        self.hash.clone().finalize().into()
    }
}

impl Service {
    /// Creates a snapshot of this member's current state, including users, in etcd's file format.
    /// Works on any member.
    ///
    /// # Errors
    /// The file contains every key and password hash, so this returns [`Error::Rejected`] for
    /// non-root callers when authentication is enabled, and [`Error::Reserved`] for anonymous
    /// callers when keys are reserved. Returns [`Error::TooManyRequests`] if [`SNAPSHOTS_MAX`]
    /// snapshots are in progress, and [`Error::Snapshot`] if the file cannot be written.
    pub async fn snapshot(&self) -> Result<Snapshot, Error> {
        self.check_permission(&AccessRequest::Admin)?;
        self.check_reserved_access()?;
        // Restoring it would open a partial copy.
        self.check_open().await?;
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

/// Stops the writer when the call is canceled.
struct CancelOnDrop(Arc<AtomicBool>);

impl Drop for CancelOnDrop {
    fn drop(&mut self) {
        self.0.store(false, Ordering::Relaxed);
    }
}

fn snapshot_error(error: &dyn std::error::Error) -> Error {
    tracing::warn!(%error, "failed to write or read snapshot file");
    Error::Snapshot
}

/// Writes the snapshot file. This blocks.
fn write(
    node: &RaftNode,
    id: u64,
    is_active: &AtomicBool,
    slot: OwnedSemaphorePermit,
) -> Result<Snapshot, Error> {
    let write = || {
        let mut file = create_unlinked(&node.config().data_dir, id)?;
        let revision = export(node, &mut file, READ_BYTES, is_active)?;
        file.rewind()?;
        Ok::<_, io::Error>((file.metadata()?.len(), revision, file))
    };
    let (size_bytes, revision, file) = write().map_err(|error| {
        let is_canceled = !is_active.load(Ordering::Relaxed) || node.is_stopped();
        if is_canceled || node.has_failed() { Error::Stopped } else { snapshot_error(&error) }
    })?;
    Ok(Snapshot {
        file,
        revision,
        size_bytes,
        remaining: size_bytes,
        hash: Sha256::new(),
        _slot: slot,
    })
}

/// Writes the database of a snapshot to `out`, and returns its revision. Blocks, and holds the state
/// lock for about `page_bytes` at a time but never while writing, so `out` may be slow.
pub(crate) fn export(
    node: &RaftNode,
    out: impl Write + Seek,
    page_bytes: usize,
    is_active: &AtomicBool,
) -> io::Result<Revision> {
    let interrupted = || io::Error::other("the member stopped or received a Raft snapshot");
    let write_error = |error| match error {
        bbolt::Error::Io(error) => error,
        error => io::Error::other(error),
    };
    if node.is_installing_snapshot() {
        return Err(interrupted());
    }
    let metadata = backup_metadata(node);
    let mut backup = node.state().write().backup();
    let out = BufWriter::with_capacity(WRITE_BUFFER_BYTES, out);
    let mut writer = BackupWriter::begin(out, &backup, &metadata).map_err(write_error)?;
    while let Some(page) = next_page(node, &mut backup, page_bytes).map_err(|_| interrupted())? {
        if !is_active.load(Ordering::Relaxed) || node.is_stopped() {
            return Err(interrupted());
        }
        writer.write_page(&page).map_err(write_error)?;
    }
    writer.finish(&backup, &metadata).map_err(write_error)?.0.flush()?;
    Ok(backup.revision())
}

fn next_page(
    node: &RaftNode,
    backup: &mut Backup,
    page_bytes: usize,
) -> Result<Option<tripod_storage::etcd::Page>, Error> {
    let state = node.state().read();
    if !backup.belongs_to(&state) {
        // A Raft snapshot from the leader replaced the state mid-backup.
        return Err(Error::Snapshot);
    }
    backup.next_page_of(&state, page_bytes).map_err(|error| {
        node.fail(&error);
        Error::Stopped
    })
}

/// Creates an owner-only file in `dir` and unlinks it.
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
        cluster_id: node.config().cluster_id,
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
        // Simulate a world-readable leftover file that an attacker holds open.
        fs::set_permissions(&path, fs::Permissions::from_mode(0o666)).unwrap();
        let mut attacker = File::open(&path).unwrap();
        let mut file = create_private_file(&path).unwrap();
        assert_eq!(mode(&file), 0o600);
        file.write_all(b"secret").unwrap();
        let mut seen = Vec::new();
        attacker.read_to_end(&mut seen).unwrap();
        assert!(seen.is_empty(), "the old file was reused");
        // A planted symlink must not be followed.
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

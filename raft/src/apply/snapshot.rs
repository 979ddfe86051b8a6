//! Snapshot export, staging and installation.
//!
//! A snapshot is streamed in chunks from the live state. The receiver verifies each chunk and
//! appends it to a file, which is renamed to [`INSTALL_FILE`] once it is complete and synced. The
//! rename is the commit point: the file is imported into a new engine that replaces the old one,
//! and a restart that finds the file repeats the import. A crash therefore leaves either the old
//! state or the new one.
//!
//! The file of an interrupted transfer stays, even across a restart, and a later snapshot from any
//! member continues it.

use std::{
    io::{self, BufReader, Read},
    ops::Bound,
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tripod_storage::{
    Error,
    apply::{LastApplied, StateMachine},
    disk::{Disk, DiskFile, FileCursor},
    engine::{Engine, WriteBatch},
    snapshot::{self, CHUNK_BYTES_MAX, Export, Header, Importer, Progress},
};

use crate::{
    apply::transfers::{Transfer, Transfers},
    config::Config,
    log::{applied::AppliedState, landmarks::Landmarks},
    platform::{open_disk, run_blocking},
    types::{NodeId, SnapshotMeta, Vote},
};

/// Name of the snapshot directory inside the data directory.
const DIR: &str = "snap";
/// A partially received snapshot.
const PART_FILE: &str = "incoming.part";
/// A complete snapshot that will be installed.
const INSTALL_FILE: &str = "install.snap";

/// How long a partially received snapshot is kept without a transfer.
const PART_TIME: Duration = Duration::from_secs(600);
/// Bytes received between syncs. One long sync at the end would hold up every other one on the disk.
const SYNC_BYTES: u64 = 16 << 20;
/// Length of the prefix of each chunk in a file.
const LENGTH_BYTES: u64 = 4;
/// A transfer that ends within this many chunks is not worth resuming.
const RESUME_CHUNKS_MIN: u64 = 3;

/// First message of a transfer.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotBegin {
    pub(crate) vote: Vote,
    pub(crate) meta: SnapshotMeta,
}

/// The response to each message of a transfer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Reply {
    /// The receiver is ready for the next message.
    Continue,
    /// The snapshot was installed or not needed. Holds the receiver's vote.
    Done(Vote),
    /// The sender is no longer the leader.
    HigherVote(Vote),
    /// The receiver rejected the transfer. The sender may retry.
    Rejected(String),
    /// The receiver is ready for the first chunk. Holds what the receiver already has.
    Resume(Option<Progress>),
}

/// A member's snapshot directory.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotDir {
    disk: Arc<dyn Disk>,
    pub(crate) transfers: Transfers,
    part: Arc<Mutex<PartState>>,
}

/// The state of [`PART_FILE`].
#[derive(Debug)]
struct PartState {
    /// Since when the file, if any, has been unused. `None` while it is in use, or known not to exist.
    idle_since: Option<Instant>,
    /// Saves verifying the file again.
    parked: Option<Part>,
}

/// The verified contents of [`PART_FILE`].
#[derive(Debug)]
struct Part {
    file: Arc<dyn DiskFile>,
    len: u64,
    /// Verifies each chunk by importing it into a [`NullEngine`].
    verifier: Importer,
}

/// Marks [`PART_FILE`] as in use, and parks it when dropped.
#[derive(Debug)]
struct PartGuard {
    dir: SnapshotDir,
    part: Option<Part>,
}

impl Drop for PartGuard {
    fn drop(&mut self) {
        *self.dir.part.lock() =
            PartState { idle_since: Some(Instant::now()), parked: self.part.take() };
    }
}

fn io_error(action: impl Into<String>) -> impl FnOnce(io::Error) -> Error {
    let action = action.into();
    move |source| Error::Io { action, source }
}

fn corrupt(detail: &str) -> Error {
    Error::Corrupt { subject: "received snapshot".into(), detail: detail.into() }
}

impl SnapshotDir {
    /// Creates the directory if necessary.
    pub(crate) fn open(config: &Config) -> Result<Self, Error> {
        let disk = open_disk(&*config.platform, &config.data_dir.join(DIR))?;
        let part = PartState { idle_since: Some(Instant::now()), parked: None };
        Ok(Self { disk, transfers: Transfers::default(), part: Arc::new(Mutex::new(part)) })
    }

    /// Frees the space of a partially received snapshot, unless a transfer is using it.
    pub(crate) fn discard(&self) {
        let mut part = self.part.lock();
        if part.idle_since.take().is_some() {
            part.parked = None;
            if let Err(error) = self.remove(PART_FILE) {
                tracing::warn!(%error, "failed to discard a partially received snapshot");
            }
        }
    }

    /// Gives up the transfers that were interrupted long ago.
    pub(crate) async fn expire(&self) {
        self.transfers.expire(Instant::now());
        if self.part.lock().idle_since.is_some_and(|since| since.elapsed() >= PART_TIME) {
            let dir = self.clone();
            let _ = self.run_blocking(move || dir.discard()).await;
        }
    }

    /// Runs blocking work off the calling thread.
    pub(crate) async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        run_blocking(&*self.disk, work).await
    }

    fn remove(&self, name: &str) -> Result<(), Error> {
        match self.disk.remove(name) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(self.io_error("remove", name)(error))
            }
            _ => Ok(()),
        }
    }

    /// Makes renames and removals durable.
    fn sync(&self) -> Result<(), Error> {
        self.disk.sync().map_err(self.io_error("sync", ""))
    }

    fn io_error(&self, action: &str, name: &str) -> impl FnOnce(io::Error) -> Error {
        io_error(format!("{action} {}/{name}", self.disk.path()))
    }

    /// Completes an installation that a crash interrupted. Call this before using the engine.
    /// Returns whether there was one.
    pub(crate) fn recover(&self, engine: &Arc<dyn Engine>) -> Result<bool, Error> {
        let files = self.disk.list().map_err(self.io_error("list", ""))?;
        let is_pending = files.iter().any(|name| name == INSTALL_FILE);
        if is_pending {
            tracing::info!("installing a snapshot that was received before this start");
            self.import(engine)?;
            self.finish()?;
        }
        Ok(is_pending)
    }

    /// Imports the committed snapshot into `engine` and syncs it.
    pub(crate) fn import(&self, engine: &Arc<dyn Engine>) -> Result<Header, Error> {
        let file = self.disk.open(INSTALL_FILE).map_err(self.io_error("open", INSTALL_FILE))?;
        let mut file = BufReader::with_capacity(256 << 10, FileCursor::new(file));
        let mut importer = Importer::new(engine.clone())?;
        while let Some(chunk) = read_chunk(&mut file)? {
            importer.add_chunk(&chunk)?;
        }
        importer.finish()
    }

    /// Removes the snapshot file after installation.
    pub(crate) fn finish(&self) -> Result<(), Error> {
        self.remove(INSTALL_FILE)?;
        self.sync()
    }

    /// Starts or continues receiving a snapshot. The caller must ensure that only one is received at a
    /// time. After a restart, this reads what was received before.
    pub(crate) fn receive(&self) -> Result<Incoming, Error> {
        let unused = PartState { idle_since: None, parked: None };
        let parked = std::mem::replace(&mut *self.part.lock(), unused).parked;
        let guard = PartGuard { dir: self.clone(), part: parked.or_else(|| self.recover_part()) };
        Ok(Incoming { guard, has_header: false, parts: Vec::new() })
    }

    /// Returns the valid beginning of [`PART_FILE`].
    fn recover_part(&self) -> Option<Part> {
        let file = self.disk.open(PART_FILE).ok()?;
        let mut reader = BufReader::with_capacity(256 << 10, FileCursor::new(file.clone()));
        let mut part = Part { file, len: 0, verifier: Importer::new(Arc::new(NullEngine)).ok()? };
        let mut progress = None;
        while let Ok(Some(chunk)) = read_chunk(&mut reader)
            && part.verifier.add_chunk(&chunk).is_ok()
        {
            part.len += LENGTH_BYTES + chunk.len() as u64;
            progress = part.verifier.progress();
        }
        // A chunk that fails halfway would leave a gap.
        progress.filter(|it| Some(it) == part.verifier.progress().as_ref())?;
        part.file.set_len(part.len).and_then(|()| part.file.sync()).ok().map(|()| part)
    }

    fn create_part(&self) -> Result<Part, Error> {
        self.remove(PART_FILE)?;
        let file = self.disk.create(PART_FILE).map_err(self.io_error("create", PART_FILE))?;
        Ok(Part { file, len: 0, verifier: Importer::new(Arc::new(NullEngine))? })
    }
}

/// Reads one length-prefixed chunk, or returns `None` at the end of the file.
fn read_chunk(file: &mut impl Read) -> Result<Option<Vec<u8>>, Error> {
    let mut len = [0; 4];
    match file.read_exact(&mut len) {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        result => result.map_err(io_error("read the received snapshot"))?,
    }
    let len = u32::from_le_bytes(len) as usize;
    if len > CHUNK_BYTES_MAX {
        return Err(corrupt("a chunk is too long"));
    }
    let mut chunk = Vec::new();
    let read = file
        .take(len as u64)
        .read_to_end(&mut chunk)
        .map_err(io_error("read the received snapshot"))?;
    if read < len { Err(corrupt("truncated chunk")) } else { Ok(Some(chunk)) }
}

/// The reason a snapshot export failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ExportError {
    /// A snapshot from the leader replaced the state. This is not fatal.
    #[error("state was replaced during the export")]
    Replaced,
    #[error(transparent)]
    Storage(#[from] Error),
    /// The blocking task failed.
    #[error(transparent)]
    Thread(#[from] io::Error),
}

/// A consistent view of the live state that is being sent to a peer.
pub(crate) struct Outgoing {
    dir: SnapshotDir,
    export: Export,
    state: Arc<RwLock<StateMachine>>,
    /// The number of chunks so far, while an interruption could be resumed.
    resumable_chunks: Option<u64>,
    is_compressed: bool,
}

impl Drop for Outgoing {
    fn drop(&mut self) {
        if self.resumable_chunks >= Some(RESUME_CHUNKS_MIN) {
            self.dir.transfers.interrupt(self.export.pin(), Instant::now());
        }
    }
}

impl Outgoing {
    /// Starts an export of the current state.
    pub(crate) fn new(dir: SnapshotDir, state: Arc<RwLock<StateMachine>>) -> Self {
        let export = state.write().export();
        Self { dir, export, state, resumable_chunks: None, is_compressed: false }
    }

    /// Returns the approximate size of the snapshot.
    pub(crate) fn store_bytes(&self) -> u64 {
        self.state.read().size_in_use_bytes()
    }

    /// Omits what member `to` has according to `progress`, if that belongs to
    /// the history with these `landmarks`.
    pub(crate) fn resume(
        &mut self,
        to: NodeId,
        progress: Option<&Progress>,
        landmarks: &Landmarks,
        is_compressed: bool,
    ) {
        let progress = progress.filter(|progress| {
            let applied = AppliedState::from_last_applied(Some(&progress.last_applied()));
            let log_id = applied.ok().and_then(|applied| applied.log_id);
            log_id.is_some_and(|it| landmarks.lack(it, &Landmarks::default()) == Some(false))
        });
        let progress = progress.filter(|it| self.dir.transfers.advances(to, it, Instant::now()));
        if self.export.resume(&self.state.read(), progress) {
            tracing::info!(to, "resuming an interrupted snapshot transfer");
        }
        (self.resumable_chunks, self.is_compressed) = (Some(0), is_compressed);
    }

    /// Retains the log for the receiver. One that is down must not keep it from being purged.
    pub(crate) fn start_transfer(&self) -> Transfer {
        self.dir.transfers.start(Instant::now())
    }

    /// Returns the next chunk, or `None` at the end. Blocks on engine reads.
    pub(crate) fn next_chunk(&mut self) -> Result<Option<Vec<u8>>, ExportError> {
        let state = self.state.read();
        // The remaining chunks would come from a different state.
        if !self.export.belongs_to(&state) {
            return Err(ExportError::Replaced);
        }
        let chunk = self.export.next_chunk(&state)?;
        drop(state);
        self.resumable_chunks = self.resumable_chunks.map(|count| count + 1);
        Ok(if self.is_compressed { chunk.map(snapshot::compress) } else { chunk })
    }

    /// Lets pruning go on, because the receiver has every chunk.
    pub(crate) fn finish(mut self) {
        self.resumable_chunks = None;
    }

    /// Runs [`Outgoing::next_chunk`] off the calling thread and returns `self` with the chunk.
    pub(crate) async fn next(
        mut self: Box<Self>,
    ) -> Result<(Box<Self>, Option<Vec<u8>>), ExportError> {
        let dir = self.dir.clone();
        let next = dir.run_blocking(move || {
            let chunk = self.next_chunk();
            (self, chunk)
        });
        let (outgoing, chunk) = next.await?;
        Ok((outgoing, chunk?))
    }
}

impl std::fmt::Debug for Outgoing {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Outgoing").field("header", self.export.header()).finish_non_exhaustive()
    }
}

/// A snapshot that is being received. If it is dropped before [`Incoming::complete`], the next one can
/// continue it.
#[derive(Debug)]
pub(crate) struct Incoming {
    guard: PartGuard,
    /// Whether this transfer's first chunk has arrived.
    has_header: bool,
    /// The leading parts of the next chunk.
    parts: Vec<u8>,
}

impl Incoming {
    /// Returns what the sender may omit.
    pub(crate) fn progress(&self) -> Option<Progress> {
        self.guard.part.as_ref()?.verifier.progress()
    }

    /// Buffers a leading part of the next chunk.
    pub(crate) fn write_part(&mut self, part: &[u8]) -> Result<(), Error> {
        if self.parts.len() + part.len() > CHUNK_BYTES_MAX {
            return Err(corrupt("a chunk is too long"));
        }
        self.parts.extend_from_slice(part);
        Ok(())
    }

    /// Completes the next chunk with `rest`, verifies it and appends it to the file.
    pub(crate) fn write_chunk(&mut self, rest: &[u8]) -> Result<(), Error> {
        let mut parts = std::mem::take(&mut self.parts);
        let chunk = if parts.is_empty() {
            rest
        } else {
            parts.extend_from_slice(rest);
            &parts[..]
        };
        let starts_over =
            !std::mem::replace(&mut self.has_header, true) && !snapshot::is_continuation(chunk);
        let PartGuard { dir, part } = &mut self.guard;
        let mut append = || {
            let mut part =
                part.take().filter(|_| !starts_over).map_or_else(|| dir.create_part(), Ok)?;
            part.verifier.add_chunk(chunk)?;
            let len = u32::try_from(chunk.len()).map_err(|_| corrupt("a chunk is too long"))?;
            let written = part.file.write_at(&len.to_le_bytes(), part.len);
            let written = written.and_then(|()| part.file.write_at(chunk, part.len + LENGTH_BYTES));
            written.map_err(io_error("write the received snapshot"))?;
            let len = part.len + LENGTH_BYTES + u64::from(len);
            if len / SYNC_BYTES > part.len / SYNC_BYTES {
                part.file.sync().map_err(io_error("sync the received snapshot"))?;
            }
            Ok(Part { len, ..part })
        };
        // The disk may be full.
        *part = Some(append().or_else(|error| dir.remove(PART_FILE).and(Err(error)))?);
        Ok(())
    }

    /// Verifies that the snapshot is complete, syncs it and returns its header.
    pub(crate) fn complete(mut self) -> Result<(Received, Header), Error> {
        let part = self.guard.part.take().filter(|_| self.has_header);
        let Part { file, verifier, .. } = part.ok_or_else(|| corrupt("it is empty"))?;
        let header = verifier.finish()?;
        // After a failure, the page cache has data that the disk may never get.
        let synced = file.sync().map_err(io_error("sync the received snapshot"));
        synced.or_else(|error| self.guard.dir.remove(PART_FILE).and(Err(error)))?;
        Ok((Received(Box::new(self.guard)), header))
    }
}

/// A complete, verified snapshot that is not committed yet.
#[derive(Debug)]
pub(crate) struct Received(Box<PartGuard>);

impl Drop for Received {
    /// It may have been rejected for its history, so no later snapshot may continue it.
    fn drop(&mut self) {
        if let Err(error) = self.0.dir.remove(PART_FILE) {
            tracing::warn!(%error, "failed to discard an unused snapshot");
        }
    }
}

impl Received {
    /// Commits the snapshot, so that it is installed even after a crash.
    pub(crate) fn commit(self) -> Result<SnapshotDir, Error> {
        let dir = &self.0.dir;
        dir.disk.rename(PART_FILE, INSTALL_FILE).map_err(dir.io_error("rename", PART_FILE))?;
        dir.sync()?;
        Ok(dir.clone())
    }
}

/// An engine that discards all writes, for verifying a snapshot without storing it.
#[derive(Debug)]
struct NullEngine;

impl Engine for NullEngine {
    fn get(&self, _key: &[u8]) -> Result<Option<Bytes>, Error> {
        Ok(None)
    }

    fn scan(
        &self,
        _range: (Bound<&[u8]>, Bound<&[u8]>),
        _limit: usize,
    ) -> Result<Vec<(Bytes, Bytes)>, Error> {
        Ok(Vec::new())
    }

    fn last_at_or_below(&self, _key: &[u8]) -> Result<Option<(Bytes, Bytes)>, Error> {
        Ok(None)
    }

    fn write(&self, _batch: WriteBatch) -> Result<(), Error> {
        Ok(())
    }

    fn sync(&self) -> Result<(), Error> {
        Ok(())
    }

    fn size_bytes(&self) -> Result<u64, Error> {
        Ok(0)
    }

    fn clear(&self) -> Result<(), Error> {
        Ok(())
    }
}

/// Returns whether the snapshot is at the log position that its sender announced.
pub(crate) fn matches_meta(header: &Header, meta: &SnapshotMeta) -> bool {
    let index = header.last_applied.as_ref().map(|last_applied: &LastApplied| last_applied.index);
    index == meta.last_log_id.map(|log_id| log_id.index)
}

#[cfg(test)]
mod tests {
    use tripod_storage::{
        command::{Command, Put, Range},
        engine::MemoryEngine,
    };

    use super::*;

    fn populated_state() -> StateMachine {
        let engine = Arc::new(MemoryEngine::new());
        let mut state = StateMachine::open(engine, Default::default()).unwrap();
        for index in 0..100_u64 {
            let put = Put {
                key: format!("key-{index}").into(),
                value: vec![7; 30_000].into(),
                ..Put::default()
            };
            let last_applied = LastApplied { index, payload: Bytes::from_static(b"mark") };
            state.apply(last_applied, vec![Command::Put(put)]).unwrap();
        }
        state
    }

    fn chunks() -> Vec<Vec<u8>> {
        let mut state = populated_state();
        let mut export = state.export();
        let mut chunks = Vec::new();
        while let Some(chunk) = export.next_chunk(&state).unwrap() {
            chunks.push(chunk);
        }
        assert!(chunks.len() > 3, "{}", chunks.len());
        chunks
    }

    #[test]
    fn export_fails_if_state_is_replaced() {
        let data = tempfile::tempdir().unwrap();
        let dir = SnapshotDir::open(&Config::new(1, 1, data.path())).unwrap();
        let state = Arc::new(RwLock::new(populated_state()));
        let mut outgoing = Outgoing::new(dir, state.clone());
        assert!(outgoing.next_chunk().unwrap().is_some());
        // Simulate the installation of a snapshot from the leader.
        state.write().replace(populated_state(), Arc::new(MemoryEngine::new()));
        assert!(matches!(outgoing.next_chunk(), Err(ExportError::Replaced)));
    }

    fn key_count(engine: Arc<MemoryEngine>) -> i64 {
        let state = StateMachine::open(engine, Default::default()).unwrap();
        let range = Range {
            key: Bytes::from_static(b"\0"),
            range_end: Bytes::from_static(b"\0"),
            ..Range::default()
        };
        state.range(&range).unwrap().unwrap().count
    }

    #[test]
    fn installation_is_crash_safe() {
        let chunks = chunks();
        let data = tempfile::tempdir().unwrap();
        let dir = SnapshotDir::open(&Config::new(1, 1, data.path())).unwrap();
        let engine = Arc::new(MemoryEngine::new());
        let dyn_engine: Arc<dyn Engine> = engine.clone();

        let mut incoming = dir.receive().unwrap();
        incoming.write_chunk(&chunks[0]).unwrap();
        drop(incoming);
        let dir = SnapshotDir::open(&Config::new(1, 1, data.path())).unwrap();
        dir.recover(&dyn_engine).unwrap();
        assert_eq!(key_count(engine.clone()), 0, "partial snapshot is discarded");

        let mut incoming = dir.receive().unwrap();
        for chunk in &chunks {
            incoming.write_chunk(chunk).unwrap();
        }
        let (received, header) = incoming.complete().unwrap();
        assert_eq!(header.last_applied.unwrap().index, 99);
        let dir = received.commit().unwrap();
        // Crash after the engine was cleared and partially imported.
        let mut importer = Importer::new(dyn_engine.clone()).unwrap();
        importer.add_chunk(&chunks[0]).unwrap();
        importer.add_chunk(&chunks[1]).unwrap();
        drop(importer);
        engine.crash();
        drop(dir);
        let dir = SnapshotDir::open(&Config::new(1, 1, data.path())).unwrap();
        dir.recover(&dyn_engine).unwrap();
        assert_eq!(key_count(engine.clone()), 100);
        dir.recover(&dyn_engine).unwrap();
        assert_eq!(key_count(engine), 100, "recovery is idempotent");
    }

    #[test]
    fn rejects_corrupt_missing_or_duplicate_chunks() {
        let chunks = chunks();
        let data = tempfile::tempdir().unwrap();
        let dir = SnapshotDir::open(&Config::new(1, 1, data.path())).unwrap();
        let mut corrupted = chunks[1].clone();
        corrupted[100] ^= 1;
        for bad in [&corrupted, &chunks[2], &chunks[0]] {
            let mut incoming = dir.receive().unwrap();
            incoming.write_chunk(&chunks[0]).unwrap();
            assert!(incoming.write_chunk(bad).is_err());
        }
        let mut incoming = dir.receive().unwrap();
        for chunk in &chunks[..chunks.len() - 1] {
            incoming.write_chunk(chunk).unwrap();
        }
        assert!(incoming.complete().is_err(), "last chunk is missing");
    }
}

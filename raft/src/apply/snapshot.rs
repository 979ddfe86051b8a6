//! Snapshot export, staging and installation.
//!
//! A snapshot is streamed in chunks from the live state. The receiver verifies each chunk and
//! appends it to a file, which is renamed to [`INSTALL_FILE`] once it is complete and synced. The
//! rename is the commit point: the file is imported into a new engine that replaces the old one,
//! and a restart that finds the file repeats the import. A crash therefore leaves either the old
//! state or the new one.

use std::{
    io::{self, BufReader, BufWriter, Read, Write},
    ops::Bound,
    sync::Arc,
};

use bytes::Bytes;
use parking_lot::RwLock;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tripod_storage::{
    Error,
    apply::{LastApplied, StateMachine},
    disk::{Disk, FileCursor},
    engine::{Engine, WriteBatch},
    snapshot::{CHUNK_BYTES_MAX, Export, Header, Importer},
};

use crate::{
    apply::transfers::{Transfer, Transfers},
    config::Config,
    platform::{open_disk, run_blocking},
    types::{SnapshotMeta, Vote},
};

/// Name of the snapshot directory inside the data directory.
const DIR: &str = "snap";
/// A partially received snapshot. Discarded on restart.
const PART_FILE: &str = "incoming.part";
/// A complete snapshot that will be installed.
const INSTALL_FILE: &str = "install.snap";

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
}

/// A member's snapshot directory.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotDir {
    disk: Arc<dyn Disk>,
    pub(crate) transfers: Transfers,
}

fn io_error(action: impl Into<String>) -> impl FnOnce(io::Error) -> Error {
    let action = action.into();
    move |source| Error::Io { action, source }
}

fn corrupt(detail: &str) -> Error {
    Error::Corrupt { subject: "received snapshot".into(), detail: detail.into() }
}

impl SnapshotDir {
    /// Creates the directory if necessary and removes any partial snapshot.
    pub(crate) fn open(config: &Config) -> Result<Self, Error> {
        let disk = open_disk(&*config.platform, &config.data_dir.join(DIR))?;
        let dir = Self { disk, transfers: Transfers::default() };
        dir.remove(PART_FILE)?;
        Ok(dir)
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
    pub(crate) fn recover(&self, engine: &Arc<dyn Engine>) -> Result<(), Error> {
        let files = self.disk.list().map_err(self.io_error("list", ""))?;
        if files.iter().any(|name| name == INSTALL_FILE) {
            tracing::warn!("snapshot installation was interrupted; installing it again");
            self.import(engine)?;
            self.finish()?;
        }
        Ok(())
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

    /// Starts receiving a snapshot. The caller must ensure that only one is received at a time.
    pub(crate) fn receive(&self) -> Result<Incoming, Error> {
        self.remove(PART_FILE)?;
        let file = self.disk.create(PART_FILE).map_err(self.io_error("create", PART_FILE))?;
        let verifier = Importer::new(Arc::new(NullEngine))?;
        let file = BufWriter::new(FileCursor::new(file));
        Ok(Incoming { dir: self.clone(), file, verifier, parts: Vec::new() })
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
}

impl Outgoing {
    /// Starts an export of the current state.
    pub(crate) fn new(dir: SnapshotDir, state: Arc<RwLock<StateMachine>>) -> Self {
        let export = state.write().export();
        Self { dir, export, state }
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
        Ok(self.export.next_chunk(&state)?)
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

/// A snapshot that is being received. It is discarded if dropped before [`Incoming::complete`].
#[derive(Debug)]
pub(crate) struct Incoming {
    dir: SnapshotDir,
    file: BufWriter<FileCursor>,
    /// Verifies each chunk by importing it into a [`NullEngine`].
    verifier: Importer,
    /// The leading parts of the next chunk.
    parts: Vec<u8>,
}

impl Incoming {
    /// Returns the header, once the first chunk is complete.
    pub(crate) fn header(&self) -> Option<&Header> {
        self.verifier.header()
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
        self.verifier.add_chunk(chunk)?;
        let len = u32::try_from(chunk.len()).map_err(|_| corrupt("a chunk is too long"))?;
        self.file
            .write_all(&len.to_le_bytes())
            .and_then(|()| self.file.write_all(chunk))
            .map_err(io_error("write the received snapshot"))
    }

    /// Verifies that the snapshot is complete, syncs it and returns its header.
    pub(crate) fn complete(self) -> Result<(Received, Header), Error> {
        let header = self.verifier.finish()?;
        let file = self
            .file
            .into_inner()
            .map_err(|error| io_error("write the received snapshot")(error.into_error()))?;
        file.file().sync().map_err(io_error("sync the received snapshot"))?;
        Ok((Received { dir: self.dir }, header))
    }
}

/// A complete, verified snapshot that is not committed yet.
#[derive(Debug)]
pub(crate) struct Received {
    dir: SnapshotDir,
}

impl Received {
    /// Commits the snapshot, so that it is installed even after a crash.
    pub(crate) fn commit(self) -> Result<SnapshotDir, Error> {
        let renamed = self.dir.disk.rename(PART_FILE, INSTALL_FILE);
        renamed.map_err(self.dir.io_error("rename", PART_FILE))?;
        self.dir.sync()?;
        Ok(self.dir)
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

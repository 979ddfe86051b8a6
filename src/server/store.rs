//! Opens a member's store, and recovers a corrupt one from a peer's snapshot.

use std::{collections::BTreeMap, fs, io, path::Path, sync::Arc};

use tokio::sync::watch;
use tripod_raft::{
    Bootstrap, Config as RaftConfig, Error as RaftError, FatalHook, NodeId, Peer, PeerTransport,
    RaftNode, fetch_snapshot,
};
use tripod_storage::engine::{DiskEngine, Engine, MemoryEngine};

use super::{EngineKind, StartError, State, identity};

/// Name of the store directory inside the member directory.
pub(super) const DIR: &str = "store";

/// The arguments for starting Raft, apart from the store.
pub(super) struct RaftStarter {
    pub(super) raft: RaftConfig,
    pub(super) bootstrap: Bootstrap,
    /// The peers to fetch a snapshot from if the log has no membership.
    pub(super) initial_members: BTreeMap<NodeId, Peer>,
    pub(super) transport: Arc<dyn PeerTransport>,
    pub(super) fatal: FatalHook,
}

impl RaftStarter {
    /// Opens the store and starts Raft. If the store is corrupt, first fetches a snapshot from a
    /// peer. Blocks.
    pub(super) fn run(
        self,
        kind: EngineKind,
        state: &watch::Sender<State>,
    ) -> Result<(RaftNode, Arc<dyn Engine>), StartError> {
        let detail = match self.try_start(kind) {
            Err(RaftError::CorruptState(detail)) => detail,
            Err(error @ RaftError::ForeignLog { .. }) => {
                let path = self.raft.data_dir.join(identity::FILE);
                return Err(StartError::CorruptIdentity { path, detail: error.to_string() });
            }
            result => return Ok(result?),
        };
        if self.bootstrap == Bootstrap::ForceNewCluster {
            return Err(StartError::CorruptStore { detail });
        }
        tracing::error!(%detail, "store is corrupt; fetching a snapshot from a peer");
        state.send_replace(State::WaitingForRepair);
        match fetch_snapshot(&self.raft, &self.initial_members, self.transport.clone()) {
            Err(RaftError::NoPeers) => return Err(StartError::CorruptStore { detail }),
            fetched => fetched?,
        }
        // The snapshot is staged durably, so the corrupt store can be removed.
        remove(&self.raft.data_dir.join(DIR))?;
        Ok(self.try_start(kind)?)
    }

    fn try_start(&self, kind: EngineKind) -> Result<(RaftNode, Arc<dyn Engine>), RaftError> {
        let engine: Arc<dyn Engine> = match kind {
            EngineKind::Memory => Arc::new(MemoryEngine::new()),
            EngineKind::Disk => open(&self.raft.data_dir)?,
        };
        let (raft, bootstrap) = (self.raft.clone(), self.bootstrap.clone());
        let (transport, fatal) = (self.transport.clone(), self.fatal.clone());
        let node = RaftNode::start(raft, bootstrap, engine.clone(), transport, fatal)?;
        Ok((node, engine))
    }
}

pub(super) fn open(member_dir: &Path) -> Result<Arc<dyn Engine>, RaftError> {
    let opened = DiskEngine::open(&member_dir.join(DIR)).map(Arc::new);
    match opened {
        Ok(engine) => Ok(engine),
        Err(error) if error.is_corruption() => Err(RaftError::CorruptState(error.to_string())),
        Err(error) => Err(error.into()),
    }
}

fn remove(dir: &Path) -> Result<(), StartError> {
    match fs::remove_dir_all(dir) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => {
            Err(StartError::Io { action: format!("remove {}", dir.display()), source })
        }
        _ => Ok(()),
    }
}

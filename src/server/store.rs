//! Opens a member's store, and recovers a corrupt one from a peer's snapshot.

use std::{collections::BTreeMap, fs, io, path::Path, sync::Arc, time::Duration};

use tokio::sync::watch;
use tripod_raft::{
    Bootstrap, Config as RaftConfig, Error as RaftError, FatalHook, NodeId, Peer, PeerTransport,
    RaftNode, fetch_snapshot, replace_log,
};
use tripod_storage::{
    apply::StateMachine,
    engine::{DiskEngine, DiskOptions, Engine, MemoryEngine},
};

use super::{EngineKind, StartError, State, identity};

/// Name of the store directory inside the member directory.
pub(super) const DIR: &str = "store";
/// How long a member with corrupt data waits for its peers.
pub(super) const REPAIR_TIMEOUT: Duration = Duration::from_secs(600);

/// The arguments for starting Raft, apart from the store.
pub(super) struct RaftStarter {
    pub(super) raft: RaftConfig,
    pub(super) options: DiskOptions,
    pub(super) bootstrap: Bootstrap,
    /// The peers to fetch a snapshot from if the log has no membership.
    pub(super) initial_members: BTreeMap<NodeId, Peer>,
    pub(super) transport: Arc<dyn PeerTransport>,
    pub(super) fatal: FatalHook,
}

impl RaftStarter {
    /// Opens the store, unless it is `loaded`, and starts Raft. If the store or the log is corrupt, first fetches a snapshot
    /// from a peer. Blocks. It can be repeated after [`RaftError::NoSnapshot`].
    pub(super) fn run(
        self,
        kind: EngineKind,
        loaded: Option<StateMachine>,
        state: &watch::Sender<State>,
    ) -> Result<(RaftNode, Arc<dyn Engine>), StartError> {
        let (detail, is_log_lost) = match self.try_start(kind, loaded) {
            Err(RaftError::CorruptState(detail)) => (detail, false),
            Err(RaftError::LostLog(detail)) => (detail, true),
            Err(error @ RaftError::ForeignLog { .. }) => {
                let path = self.raft.data_dir.join(identity::FILE);
                return Err(StartError::CorruptIdentity { path, detail: error.to_string() });
            }
            result => return Ok(result?),
        };
        if self.bootstrap == Bootstrap::ForceNewCluster {
            return Err(StartError::CorruptStore { detail });
        }
        state.send_replace(State::WaitingForRepair);
        let (members, transport) = (&self.initial_members, self.transport.clone());
        let mut fetched = Err(RaftError::LostLog(detail.clone()));
        if !is_log_lost {
            tracing::error!(%detail, "store is corrupt; fetching a snapshot from a peer");
            fetched = fetch_snapshot(&self.raft, members, transport.clone());
        }
        if let Err(RaftError::LostLog(detail)) = fetched {
            tracing::error!(%detail, "log is lost; recovering it from a quorum of the other members");
            fetched = replace_log(&self.raft, self.engine(kind).ok(), members, transport);
        }
        match fetched {
            Err(RaftError::NoPeers) => return Err(StartError::CorruptStore { detail }),
            fetched => fetched?,
        }
        // The snapshot is staged durably, so the corrupt store can be removed.
        remove(&self.raft.data_dir.join(DIR))?;
        Ok(self.try_start(kind, None)?)
    }

    fn engine(&self, kind: EngineKind) -> Result<Arc<dyn Engine>, RaftError> {
        match kind {
            EngineKind::Memory => Ok(Arc::new(MemoryEngine::new())),
            EngineKind::Disk => open(&self.raft.data_dir, self.options),
        }
    }

    fn try_start(
        &self,
        kind: EngineKind,
        loaded: Option<StateMachine>,
    ) -> Result<(RaftNode, Arc<dyn Engine>), RaftError> {
        let (raft, bootstrap) = (self.raft.clone(), self.bootstrap.clone());
        let (transport, fatal) = (self.transport.clone(), self.fatal.clone());
        if let Some(state) = loaded {
            tracing::info!(revision = state.revision(), "continuing with the store in memory");
            let engine = state.engine().clone();
            return Ok((RaftNode::resume(raft, bootstrap, state, transport, fatal)?, engine));
        }
        let engine = self.engine(kind)?;
        let node = RaftNode::start(raft, bootstrap, engine.clone(), transport, fatal)?;
        Ok((node, engine))
    }
}

pub(super) fn open(member_dir: &Path, options: DiskOptions) -> Result<Arc<dyn Engine>, RaftError> {
    let opened = DiskEngine::open_with(&member_dir.join(DIR), options).map(Arc::new);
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

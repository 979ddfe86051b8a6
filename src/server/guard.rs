//! Ties the lifetime of a Raft node to its owner.

use std::{fs, ops::Deref};

use futures::FutureExt as _;
use tripod_raft::RaftNode;

/// Starts shutting down the Raft node when dropped, for example after a canceled start.
pub(super) struct RaftGuard {
    pub(super) node: RaftNode,
    /// Holds the lock on the data directory.
    pub(super) dir_lock: Option<fs::File>,
}

impl Deref for RaftGuard {
    type Target = RaftNode;

    fn deref(&self) -> &RaftNode {
        &self.node
    }
}

impl Drop for RaftGuard {
    fn drop(&mut self) {
        let (node, dir_lock) = (self.node.clone(), self.dir_lock.take());
        let mut shutdown = Box::pin(async move {
            node.shutdown().await;
            drop(dir_lock);
        });
        if (&mut shutdown).now_or_never().is_none() {
            // Finish in the background. If the spawn fails, the node still stops, but the lock is
            // released early.
            let finish = move || futures::executor::block_on(shutdown);
            let _ = std::thread::Builder::new().name("tripod-shutdown".to_owned()).spawn(finish);
        }
    }
}

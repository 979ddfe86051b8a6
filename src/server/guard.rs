//! Consensus of a member, which ends with its owner.

use std::{fs, ops::Deref};

use futures::FutureExt as _;
use tripod_raft::RaftNode;

/// Consensus of a member. It begins to stop when this is dropped, by whoever gave up a start or forgot a shutdown.
pub(super) struct RaftGuard {
    pub(super) node: RaftNode,
    /// The data directory is ours while this is open.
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
            // Nobody waits here. Without a thread it ends all the same, and the directory is free a little early.
            let finish = move || futures::executor::block_on(shutdown);
            let _ = std::thread::Builder::new().name("tripod-end".to_owned()).spawn(finish);
        }
    }
}

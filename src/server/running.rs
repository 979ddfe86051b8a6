//! Consensus of a member, which ends with its owner.

use std::{fs, ops::Deref};

use futures::FutureExt as _;
use tripod_raft::Node;

/// Consensus of a member. It begins to stop when this is dropped, by whoever gave up a start or forgot a shutdown.
pub(super) struct Running {
    pub(super) node: Node,
    /// The data directory is ours while this is open.
    pub(super) dir: Option<fs::File>,
}

impl Deref for Running {
    type Target = Node;

    fn deref(&self) -> &Node {
        &self.node
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let (node, dir) = (self.node.clone(), self.dir.take());
        let mut ending = Box::pin(async move {
            node.shutdown().await;
            drop(dir);
        });
        if (&mut ending).now_or_never().is_none() {
            // Nobody waits here. Without a thread it ends all the same, and the directory is free a little early.
            let see_through = move || futures::executor::block_on(ending);
            let _ = std::thread::Builder::new().name("tripod-end".to_owned()).spawn(see_through);
        }
    }
}

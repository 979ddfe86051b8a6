//! Keeps a member's data aside before a snapshot replaces it that cannot be compared with it.

use std::{
    fs, io,
    sync::{Arc, atomic::AtomicBool},
};

use parking_lot::Mutex;
use tripod_common::fs::rename_synced;
use tripod_raft::RaftNode;
use tripod_storage::disk::create_private_file;

use crate::service::snapshot;

/// Starts the names of the copies in the member directory.
const PREFIX: &str = "unchecked-";
/// Number of copies that are kept. Each is as large as the store.
const COPIES_MAX: usize = 2;
const PAGE_BYTES: usize = 1 << 20;

/// Must be called before the member serves its peers.
pub(super) fn register(node: &RaftNode) {
    // The node owns the handler. A sender that tires of waiting calls it again.
    let (weak, turn) = (node.downgrade(), Arc::new(Mutex::new(())));
    node.on_unchecked_snapshot(move || {
        let (node, turn) = (weak.upgrade(), Arc::clone(&turn));
        let keep = move || {
            let _turn = turn.lock();
            node.map_or(Ok(()), |node| keep(&node))
        };
        Box::pin(async { tokio::task::spawn_blocking(keep).await? })
    });
}

fn keep(node: &RaftNode) -> io::Result<()> {
    let dir = &node.config().data_dir;
    let index = node.state().read().last_applied().map_or(0, |applied| applied.index);
    let (part, path) = (dir.join("unchecked.part"), dir.join(format!("{PREFIX}{index:020}.db")));
    if !path.try_exists()? {
        let _ = fs::remove_file(&part);
        let mut file = create_private_file(&part)?;
        let written = snapshot::export(node, &mut file, PAGE_BYTES, &AtomicBool::new(true));
        written.and_then(|_| file.sync_all()).inspect_err(|_| drop(fs::remove_file(&part)))?;
        rename_synced(&part, &path)?;
        tracing::warn!(path = %path.display(), "kept this member's data as a snapshot file");
    }
    let mut copies: Vec<_> = fs::read_dir(dir)?.flatten().map(|entry| entry.file_name()).collect();
    copies.retain(|name| name.as_encoded_bytes().starts_with(PREFIX.as_bytes()));
    copies.sort_unstable();
    copies.iter().rev().skip(COPIES_MAX).try_for_each(|name| fs::remove_file(dir.join(name)))
}

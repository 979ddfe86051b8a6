//! Turns the changes in a snapshot or from a watch into [`Step`]s.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use bytes::Bytes;

use crate::{
    KeyValue, Rejected, Revision,
    apply::migration::{check, check_pair, check_users},
    bbolt::{self, Reader, Source},
    etcd::{ImportError, read_auth, read_compact_revision},
    etcd_wire::{bucket, decode_change, decode_rev_key},
    history::ChangeRef,
    migration::{Change, STEP_BYTES_MAX, Step},
    mvcc::NEVER_COMPACTED,
};

/// The size from which a step takes no further revision. Most then fit into one part.
const BATCH_BYTES: usize = 768 << 10;
/// Upper bound for the encoded size of a change without its key and value.
const CHANGE_OVERHEAD_BYTES: usize = 48;

/// Groups consecutive changes into steps.
#[derive(Debug)]
pub struct Batcher {
    after: Revision,
    changes: Vec<Change>,
    bytes: usize,
}

impl Batcher {
    /// Creates a batcher for the changes that follow revision `after`.
    #[must_use]
    pub fn new(after: Revision) -> Self {
        Self { after, changes: Vec::new(), bytes: 0 }
    }

    /// Returns the revision of the last change, or else the one that the batch follows.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.changes.last().map_or(self.after, |last| last.kv.mod_revision)
    }

    /// Returns whether the batch should end with its current revision.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.bytes >= BATCH_BYTES
    }

    /// Adds a change. Its `sub` is the next in its revision, unless it is given.
    pub fn push(&mut self, kv: KeyValue, sub: Option<u32>) {
        let last = self.changes.last().filter(|last| last.kv.mod_revision == kv.mod_revision);
        let sub = sub.unwrap_or(last.map_or(0, |last| last.sub.saturating_add(1)));
        self.bytes += kv.key.len() + kv.value.len() + CHANGE_OVERHEAD_BYTES;
        self.changes.push(Change { sub, kv });
    }

    /// Returns the step for the changes so far, and starts the next one.
    pub fn take(&mut self, compact_revision: Revision) -> Step {
        let Self { after, changes, .. } = std::mem::replace(self, Self::new(self.revision()));
        Step::Changes { after, changes, compact_revision }
    }
}

/// The keys that have a change at or before a snapshot's compact revision. Takes 8 bytes for each.
#[derive(Debug)]
pub struct RetainedKeys(Vec<u64>);

impl RetainedKeys {
    /// Reads them from the file.
    ///
    /// # Errors
    /// Fails if it is corrupt.
    pub fn read<S: Source>(reader: &Reader<S>) -> Result<Self, ImportError> {
        let (compacted, mut hashes) = (read_compact_revision(reader)?, Vec::new());
        for_each_change(reader, |change| {
            hashes.extend((change.rev.main <= compacted).then(|| hash(change.key)));
            change.rev.main <= compacted
        })?;
        hashes.sort_unstable();
        Ok(Self(hashes))
    }

    /// Returns whether `key` is among them. A collision would fail the cutover's comparison.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        self.0.binary_search(&hash(key)).is_ok()
    }
}

fn hash(key: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    key.hash(&mut hasher);
    hasher.finish()
}

fn for_each_change<S: Source>(
    reader: &Reader<S>,
    mut visit: impl FnMut(ChangeRef<'_>) -> bool,
) -> Result<(), ImportError> {
    let malformed = || bbolt::Error::NotEtcd("a change is malformed".into());
    reader.pairs(bucket::KEY, |key, value| {
        let change = decode_change(key, value).ok_or_else(malformed)?;
        // `etcdutl snapshot restore --bump-revision` leaves a revision without a key.
        Ok::<_, ImportError>(change.key.is_empty() || visit(change))
    })?;
    Ok(())
}

/// Returns the revision to which a restore has last bumped the snapshot's cluster, or 0.
///
/// # Errors
/// Fails if the file is corrupt.
pub fn read_bump<S: Source>(reader: &Reader<S>) -> Result<Revision, ImportError> {
    let (compacted, mut bump) = (read_compact_revision(reader)?, 0);
    reader.pairs(bucket::KEY, |key, value| {
        let main = decode_rev_key(key).map_or(0, |(rev, _)| rev.main);
        bump = if value.is_empty() { main } else { bump };
        Ok::<_, ImportError>(main <= compacted)
    })?;
    Ok(bump)
}

/// Returns why a store with `quota_bytes` could not take a snapshot, if that is certain.
///
/// # Errors
/// Fails if the file is corrupt.
pub fn check_snapshot<S: Source>(
    reader: &Reader<S>,
    quota_bytes: u64,
) -> Result<Result<(), Rejected>, ImportError> {
    let mut verdict = check_users(&read_auth(reader)?).map(drop);
    let (mut total, mut revision, mut revision_bytes) = (0, 0, 0);
    for_each_change(reader, |change| {
        let bytes = change.key.len() + change.value.len();
        let is_same = std::mem::replace(&mut revision, change.rev.main) == change.rev.main;
        (total, revision_bytes) =
            (total + bytes as u64, if is_same { revision_bytes + bytes } else { bytes });
        if verdict.is_ok() {
            verdict = check_pair(change.key, change.value).and(check(
                revision_bytes <= STEP_BYTES_MAX,
                "one revision exceeds 256 MiB; compact the source",
            ));
        }
        verdict.is_ok()
    })?;
    let reason = format!(
        "the source has {total} bytes of keys and history; give the new cluster a higher --quota-backend-bytes, or compact the source"
    );
    Ok(verdict.and(check(total < quota_bytes, &reason)))
}

/// Calls `emit` with the steps that take a store from revision `after` to the state of a snapshot,
/// until it returns false.
///
/// If the snapshot is compacted past `after`, it lacks some deletes. `stale` must then be the store's
/// keys that are not [`RetainedKeys`]. They are deleted in the next revision, which is compacted too.
///
/// # Errors
/// Fails if the file is corrupt.
pub fn plan<S: Source>(
    reader: &Reader<S>,
    after: Revision,
    mut stale: Vec<Bytes>,
    mut emit: impl FnMut(Step) -> bool,
) -> Result<(), ImportError> {
    let (mut batcher, mut is_wanted) = (Batcher::new(after), true);
    let mut delete_stale = |batcher: &mut Batcher| {
        for key in std::mem::take(&mut stale) {
            batcher.push(KeyValue { key, mod_revision: after + 1, ..KeyValue::default() }, None);
        }
    };
    for_each_change(reader, |change| {
        let revision = change.rev.main;
        if revision > after + 1 {
            delete_stale(&mut batcher);
        }
        if revision > batcher.revision() && batcher.is_full() {
            is_wanted = emit(batcher.take(NEVER_COMPACTED));
        }
        if revision > after {
            batcher.push(change.to_key_value(), Some(change.rev.sub));
        }
        is_wanted
    })?;
    if is_wanted {
        delete_stale(&mut batcher);
        emit(batcher.take(read_compact_revision(reader)?));
    }
    Ok(())
}

#[cfg(test)]
mod tests;

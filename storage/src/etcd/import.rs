//! Imports an etcd backend into an engine.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::{AuthTables, Role, User, read_origin};
use crate::{
    LeaseId, Revision,
    apply::LastApplied,
    auth::Auth,
    bbolt::{self, Reader, Source},
    codec,
    command::{AlarmKind, Command},
    engine::{Engine, WriteBatch},
    etcd_wire::{bucket, decode_change, decode_rev_key, decode_three_ints},
    history::{BlockBuilder, ChangeRef, History},
    keys::{self, rev_key},
    migration::{Migration, RESTORE_ID},
    mvcc::{FIRST_REVISION, NEVER_COMPACTED},
    quota::Quotas,
    snapshot::{mark_complete, mark_incomplete},
    types::Rev,
    v2::{ExportedNode, FIRST_INDEX, Tree, counters_without_history},
    version::{FORMAT_VERSION_MIN, FormatVersion, VERSION_MEMBER_ID},
};

/// Approximate size of a write batch.
const BATCH_BYTES: usize = 2 << 20;
/// Bytes written between syncs. Bounds the engine's memory use.
const SYNC_BYTES: usize = 64 << 20;

/// A revision increase applied on restore, so that revisions that clients have already seen are not
/// reused for different data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RevisionBump {
    /// The amount to add, also to the v2 index. The store is marked as compacted at the resulting
    /// revision.
    pub amount: u64,
}

/// An error importing an etcd backend.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ImportError {
    /// The file is invalid or unreadable.
    #[error(transparent)]
    File(#[from] bbolt::Error),
    /// The engine failed.
    #[error(transparent)]
    Engine(#[from] crate::Error),
}

/// The result of an import.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ImportSummary {
    /// The resulting revision, including any bump.
    pub revision: Revision,
    /// The compact revision, or -1 if the store was never compacted.
    pub compact_revision: Revision,
    /// Number of changes, including old versions and deletes.
    pub changes: u64,
    /// Number of leases.
    pub leases: u64,
    /// Number of keys detached from a lease that no longer exists.
    pub orphans: u64,
    /// Number of v2 keys and directories.
    pub v2_nodes: u64,
    /// Number of users.
    pub users: u64,
    /// Whether authentication is enabled.
    pub auth_enabled: bool,
}

/// Writes rows to the engine in batches.
struct RowWriter<'a> {
    engine: &'a dyn Engine,
    batch: WriteBatch,
    bytes: usize,
    unsynced: usize,
}

impl RowWriter<'_> {
    fn put(&mut self, key: Vec<u8>, row: Vec<u8>) -> Result<(), ImportError> {
        self.bytes += key.len() + row.len();
        self.batch.put(key, row);
        if self.bytes >= BATCH_BYTES { self.write() } else { Ok(()) }
    }

    fn write(&mut self) -> Result<(), ImportError> {
        self.engine.write(std::mem::take(&mut self.batch))?;
        self.unsynced += std::mem::take(&mut self.bytes);
        if self.unsynced >= SYNC_BYTES {
            self.engine.sync()?;
            self.unsynced = 0;
        }
        Ok(())
    }
}

/// Imports a backend into `engine` and records `last_applied`. On success the engine is durable and
/// ready to open. Members, promotions and Raft metadata are skipped, because a restored cluster has
/// its own.
///
/// Holds only the lease IDs, the auth tables, the v2 tree and one batch in memory.
///
/// # Errors
/// Returns [`ImportError`]. The engine is then unusable and must be removed.
pub fn import<S: Source>(
    reader: &Reader<S>,
    engine: &Arc<dyn Engine>,
    last_applied: &LastApplied,
    bump: Option<RevisionBump>,
) -> Result<ImportSummary, ImportError> {
    mark_incomplete(&**engine)?;
    let mut summary = ImportSummary::default();
    let mut rows =
        RowWriter { engine: &**engine, batch: WriteBatch::default(), bytes: 0, unsynced: 0 };
    let leases = import_leases(reader, &mut rows)?;
    summary.leases = leases.len() as u64;
    for (member_id, alarm) in read_alarms(reader)? {
        rows.put(keys::alarm_key(member_id, alarm.number()), Vec::new())?;
    }
    let tables = read_auth(reader)?;
    let auth =
        Auth::from_backend(&tables).ok_or_else(|| invalid_backend("invalid user or role"))?;
    for (key, row) in auth.rows() {
        rows.put(key, row)?;
    }
    (summary.users, summary.auth_enabled) = (tables.users.len() as u64, tables.enabled);
    summary.v2_nodes = import_extension(reader, &mut rows, bump)?;
    let compacted = read_compact_revision(reader)?;
    let changes = import_history(reader, &mut rows, &leases)?;
    summary.changes = changes.count;
    summary.revision = changes.revision.max(compacted).max(FIRST_REVISION);
    summary.compact_revision = compacted;
    if let Some(bump) = bump {
        let amount = i64::try_from(bump.amount).ok();
        let bumped = amount.and_then(|amount| summary.revision.checked_add(amount));
        let bumped = bumped.filter(|&bumped| bumped < i64::MAX / 2);
        summary.revision = bumped.ok_or_else(|| invalid_backend("revision bump is too large"))?;
        summary.compact_revision = summary.revision;
    }
    if summary.compact_revision > NEVER_COMPACTED {
        rows.put(keys::COMPACT_ROW.to_vec(), summary.compact_revision.to_le_bytes().to_vec())?;
    }
    rows.write()?;
    for rev in &changes.orphans {
        clear_lease(&**engine, *rev)?;
    }
    summary.orphans = changes.orphans.len() as u64;
    mark_complete(&**engine, Some(last_applied))?;
    Ok(summary)
}

fn invalid_backend(detail: &str) -> ImportError {
    ImportError::File(bbolt::Error::NotEtcd(detail.to_owned()))
}

/// Imports the cluster version, the quotas and the v2 tree. Returns the number of v2 nodes.
fn import_extension<S: Source>(
    reader: &Reader<S>,
    rows: &mut RowWriter<'_>,
    bump: Option<RevisionBump>,
) -> Result<u64, ImportError> {
    let Some(origin) = read_origin(reader)? else { return Ok(0) };
    if origin.cluster_version > FORMAT_VERSION_MIN {
        rows.put(keys::member_key(VERSION_MEMBER_ID), version_row(origin.cluster_version))?;
    }
    let mut quotas = Quotas::default();
    reader.pairs(bucket::TRIPOD_QUOTAS, |_, row| {
        let key = quotas.load(row).map_err(|_| invalid_backend("a quota is malformed"))?;
        rows.put(key, row.to_vec()).map(|()| true)
    })?;
    let index = origin.v2_index.checked_add(bump.map_or(0, |bump| bump.amount));
    let index = index.filter(|index| *index < u64::MAX / 2);
    let index = index.ok_or_else(|| invalid_backend("revision bump is too large"))?;
    if index > FIRST_INDEX {
        rows.put(keys::V2_ROW.to_vec(), counters_without_history(index))?;
    }
    // Loading the nodes here finds what would otherwise stop the member when it starts.
    let (mut tree, mut count, mut last) = (Tree::default(), 0, Vec::new());
    reader.pairs(bucket::TRIPOD_V2, |_, value| {
        let node = ExportedNode::to_row(value);
        let node = node.filter(|(key, row)| *key > last && tree.load_node(key, row).is_ok());
        let (key, row) = node.ok_or_else(|| invalid_backend("a v2 key is malformed"))?;
        last.clone_from(&key);
        count += 1;
        rows.put(key, row).map(|()| true)
    })?;
    Ok(count)
}

/// Makes an imported store reject its clients until it is opened. See [`RESTORE_ID`].
///
/// # Errors
/// Same as [`import`].
pub fn mark_restoring<S: Source>(
    reader: &Reader<S>,
    engine: &dyn Engine,
) -> Result<(), ImportError> {
    let needed = Command::Migrate(Box::default()).min_cluster_version();
    let version = read_origin(reader)?.map_or(needed, |origin| origin.cluster_version.max(needed));
    let migration = Migration { source_id: RESTORE_ID, ..Migration::default() };
    let mut batch = WriteBatch::default();
    batch.put(keys::member_key(VERSION_MEMBER_ID), version_row(version));
    batch.put(keys::MIGRATION_ROW.to_vec(), codec::encode(&migration));
    engine.write(batch)?;
    Ok(engine.sync()?)
}

fn version_row(version: FormatVersion) -> Vec<u8> {
    codec::encode(&(version.to_string(), Vec::<String>::new()))
}

/// Durably removes the alarms that [`import`] took from `reader`, and returns their kinds.
///
/// # Errors
/// Same as [`import`].
pub fn clear_alarms<S: Source>(
    reader: &Reader<S>,
    engine: &dyn Engine,
) -> Result<BTreeSet<AlarmKind>, ImportError> {
    let (alarms, mut batch) = (read_alarms(reader)?, WriteBatch::default());
    for (member_id, alarm) in &alarms {
        batch.delete(keys::alarm_key(*member_id, alarm.number()));
    }
    if !alarms.is_empty() {
        engine.write(batch)?;
        engine.sync()?;
    }
    Ok(alarms.into_iter().map(|(_, alarm)| alarm).collect())
}

fn import_leases<S: Source>(
    reader: &Reader<S>,
    rows: &mut RowWriter<'_>,
) -> Result<BTreeSet<LeaseId>, ImportError> {
    let mut ids = BTreeSet::new();
    reader.pairs(bucket::LEASE, |key, value| {
        let id = key
            .try_into()
            .map(i64::from_be_bytes)
            .map_err(|_| invalid_backend("malformed lease ID"))?;
        let [stored_id, ttl_s, remaining_s] =
            decode_three_ints(value).ok_or_else(|| invalid_backend("a lease is malformed"))?;
        if id == 0 || stored_id != id {
            return Err(invalid_backend("lease ID does not match its key"));
        }
        ids.insert(id);
        let remaining_s = if (1..ttl_s).contains(&remaining_s) { remaining_s } else { 0 };
        let row = [ttl_s.to_le_bytes(), remaining_s.to_le_bytes()].concat();
        rows.put(keys::lease_key(id), row)?;
        Ok(true)
    })?;
    Ok(ids)
}

fn read_alarms<S: Source>(reader: &Reader<S>) -> Result<Vec<(u64, AlarmKind)>, ImportError> {
    let mut alarms = Vec::new();
    reader.pairs(bucket::ALARM, |key, _| {
        let [member_id, alarm, _] =
            decode_three_ints(key).ok_or_else(|| invalid_backend("an alarm is malformed"))?;
        // Skip alarm types added by later etcd releases.
        if let Some(alarm) = u8::try_from(alarm).ok().and_then(AlarmKind::from_number) {
            alarms.push((member_id.cast_unsigned(), alarm));
        }
        Ok::<_, ImportError>(true)
    })?;
    Ok(alarms)
}

/// Returns the users and roles.
///
/// # Errors
/// Returns [`ImportError::File`] if the file is corrupt, or they are too large.
pub fn read_auth<S: Source>(reader: &Reader<S>) -> Result<AuthTables, ImportError> {
    let mut tables = AuthTables::default();
    let mut bytes = 0;
    let mut check_size = |value: &[u8]| {
        bytes += value.len();
        if bytes > crate::auth::AUTH_BYTES_MAX {
            Err(invalid_backend("auth tables are too large"))
        } else {
            Ok(())
        }
    };
    reader.pairs(bucket::AUTH, |key, value| {
        match key {
            b"authEnabled" => tables.enabled = value == [1],
            b"authRevision" => {
                let revision = value.try_into().map(u64::from_be_bytes);
                tables.revision =
                    revision.map_err(|_| invalid_backend("authRevision is malformed"))?;
            }
            _ => {}
        }
        Ok::<_, ImportError>(true)
    })?;
    reader.pairs(bucket::AUTH_USERS, |_, value| {
        check_size(value)?;
        tables
            .users
            .push(User::decode(value).ok_or_else(|| invalid_backend("a user is malformed"))?);
        Ok::<_, ImportError>(true)
    })?;
    reader.pairs(bucket::AUTH_ROLES, |_, value| {
        check_size(value)?;
        tables
            .roles
            .push(Role::decode(value).ok_or_else(|| invalid_backend("a role is malformed"))?);
        Ok::<_, ImportError>(true)
    })?;
    Ok(tables)
}

/// Returns the later of the finished and scheduled compactions, because etcd would resume the
/// scheduled one.
///
/// # Errors
/// Returns [`ImportError::File`] if the file is corrupt.
pub fn read_compact_revision<S: Source>(reader: &Reader<S>) -> Result<Revision, ImportError> {
    let mut revision = NEVER_COMPACTED;
    reader.pairs(bucket::META, |key, value| {
        if key == b"finishedCompactRev" || key == b"scheduledCompactRev" {
            let decoded = decode_rev_key(value)
                .ok_or_else(|| invalid_backend("malformed compact revision"))?;
            revision = revision.max(decoded.0.main);
        }
        Ok::<_, ImportError>(true)
    })?;
    Ok(revision)
}

struct HistoryStats {
    count: u64,
    revision: Revision,
    /// Revisions of current keys that reference a missing lease.
    orphans: BTreeSet<Rev>,
}

fn import_history<S: Source>(
    reader: &Reader<S>,
    rows: &mut RowWriter<'_>,
    leases: &BTreeSet<LeaseId>,
) -> Result<HistoryStats, ImportError> {
    let mut stats = HistoryStats { count: 0, revision: 0, orphans: BTreeSet::new() };
    let mut orphans: BTreeMap<Vec<u8>, Rev> = BTreeMap::new();
    let mut builder = BlockBuilder::default();
    let mut last = Rev::default();
    let has_keys = reader.pairs(bucket::KEY, |key, value| {
        let change =
            decode_change(key, value).ok_or_else(|| invalid_backend("a change is malformed"))?;
        if change.rev <= last {
            return Err(invalid_backend("revisions are out of order"));
        }
        last = change.rev;
        stats.revision = change.rev.main;
        if change.key.is_empty() {
            // Left by `etcdutl snapshot restore --bump-revision`: a revision without a key.
            return Ok(true);
        }
        stats.count += 1;
        if change.lease != 0 && !leases.contains(&change.lease) {
            orphans.insert(change.key.to_vec(), change.rev);
        } else if !orphans.is_empty() {
            orphans.remove(change.key);
        }
        if builder.must_seal_before(&change) {
            write_block(&mut builder, rows)?;
        }
        builder.push(change);
        Ok::<_, ImportError>(true)
    })?;
    if !has_keys {
        return Err(invalid_backend("missing bucket `key`"));
    }
    write_block(&mut builder, rows)?;
    stats.orphans = orphans.into_values().collect();
    Ok(stats)
}

fn write_block(builder: &mut BlockBuilder, rows: &mut RowWriter<'_>) -> Result<(), ImportError> {
    let Some(block) = builder.take() else { return Ok(()) };
    rows.put(rev_key(keys::HISTORY, block.first()), block.bytes().to_vec())
}

/// Clears the lease of the stored change at `rev`.
fn clear_lease(engine: &dyn Engine, rev: Rev) -> Result<(), ImportError> {
    let last = engine.last_at_or_below(&rev_key(keys::HISTORY, rev))?;
    let first = last.map(|(key, _)| keys::decode_rev_key(&key)).transpose()?;
    let block = first.map(|first| History::load(engine, first)).transpose()?.flatten();
    let block = block.ok_or_else(|| invalid_backend("imported change not found"))?;
    let mut builder = BlockBuilder::default();
    for i in 0..block.len() {
        let change = block.change_at(i)?;
        let lease = if change.rev == rev { 0 } else { change.lease };
        builder.push(ChangeRef { lease, ..change });
    }
    let mut batch = WriteBatch::default();
    if let Some(block) = builder.take() {
        batch.put(rev_key(keys::HISTORY, block.first()), block.bytes().clone());
    }
    Ok(engine.write(batch)?)
}

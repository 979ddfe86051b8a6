//! Loads a state machine from its engine.

use std::{
    collections::BTreeMap,
    ops::{Bound, RangeInclusive},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;

use super::{LastApplied, Options, StateMachine, flush::Maintenance, pin::Pins, tables::Tables};
use crate::{
    Error, Revision,
    auth::{Auth, LoginFeed},
    engine::{self, Bounds, Engine, Stored},
    history::{Block, DeletionVector, Outline},
    keys::{self, corrupt},
    lease::LeaseFeed,
    mvcc::{FIRST_REVISION, RangeEnd, Store, compact::PruneState, entry::Version},
    types::Rev,
    v2::Tree,
    watch::EventRing,
};

/// Version of the data layout in the engine. A new version must still read the previous one.
pub(crate) const FORMAT: u8 = 1;

/// Page size for engine scans.
const ROWS_PER_SCAN: usize = 1024;

impl StateMachine {
    /// Loads the state from `engine`, or creates a new state if the engine is empty.
    ///
    /// The result is the state as of the stored applied index; replay the log from there. Reads the
    /// key of every retained change, but only the values that the engine has no outlines for.
    ///
    /// # Errors
    /// Returns [`Error::Corrupt`] if the stored data is inconsistent, or an engine error.
    pub fn open(engine: Arc<dyn Engine>, options: Options) -> Result<Self, Error> {
        check_format(&*engine)?;
        let mut tables = Tables::default();
        let ring = EventRing::new(0, options.events_max, options.events_bytes_max);
        let mut store = Store::new(Arc::clone(&engine), ring);

        for_each_row(&*engine, keys::LEASE, |key, row| store.leases.load(key, row))?;
        for_each_row(&*engine, keys::ALARM, |key, row| tables.load(key, row))?;
        for_each_row(&*engine, keys::MEMBER, |key, row| tables.load(key, row))?;
        if let Some(row) = engine.get(keys::REMOTE_MEMBERS_ROW)? {
            tables.load_remote_members(&row)?;
        }
        if let Some(row) = engine.get(keys::PROMOTIONS_ROW)? {
            tables.load_promotions(&row)?;
        }
        if let Some(row) = engine.get(keys::MIGRATION_ROW)? {
            tables.load_migration(keys::MIGRATION_ROW, &row)?;
        }
        for_each_row(&*engine, keys::STAGED, |key, row| tables.load_migration(key, row))?;
        for_each_row(&*engine, keys::QUOTA, |_, row| store.index.quotas.load(row).map(drop))?;
        let mut auth = Auth::default();
        for_each_row(&*engine, keys::USER, |key, row| auth.load(key, row))?;
        for_each_row(&*engine, keys::ROLE, |key, row| auth.load(key, row))?;
        if let Some(row) = engine.get(keys::AUTH_ROW)? {
            auth.load(keys::AUTH_ROW, &row)?;
        }
        auth.finish_load();
        let mut v2 = Tree::default();
        if let Some(row) = engine.get(keys::V2_ROW)? {
            v2.load_counters(&row)?;
        }
        for_each_row(&*engine, keys::V2_NODE, |key, row| v2.load_node(key, row))?;
        for_each_row(&*engine, keys::V2_EVENT, |_, row| v2.load_event(row))?;
        v2.finish_load();
        if let Some(revision) = load_revision(&*engine, keys::COMPACT_ROW, "compact revision")? {
            store.compact_revision = revision;
        }
        let held_from = load_revision(&*engine, keys::RELEASED_ROW, "released revision")?;
        let last_applied =
            engine.get(keys::LAST_APPLIED_ROW)?.map(|row| decode_last_applied(&row)).transpose()?;

        let cold = load_history(&mut store, &*engine, options.cache_bytes)?;
        store.index.quotas.compact(store.compact_revision);
        store.revision = store.revision.max(store.compact_revision).max(FIRST_REVISION);
        store.ring.set_floor(store.revision + 1);
        let mut machine = Self {
            store,
            term_offset: Arc::new(tables.migration().map_or(0, |it| it.term_offset).into()),
            tables,
            auth_enabled_flag: Arc::new(AtomicBool::new(auth.is_enabled())),
            auth,
            login_feed: LoginFeed::default(),
            v2,
            options,
            last_applied,
            last_applied_dirty: false,
            pruning: PruneState::default(),
            maintenance: Maintenance::default(),
            lease_feed: LeaseFeed::default(),
            pins: Pins::default(),
            cold,
        };
        let block_starts: Vec<Rev> = machine.store.history.blocks.keys().copied().collect();
        for first in block_starts {
            machine.queue_cleanup(first);
        }
        machine.maintenance.held_from = held_from;
        machine.release_history(held_from.unwrap_or(Revision::MAX));
        machine.prune_all();
        machine.attach_leases()?;
        Ok(machine)
    }

    /// Returns the engine that holds this state.
    #[must_use]
    pub fn engine(&self) -> &Arc<dyn Engine> {
        self.store.history.engine()
    }

    /// Prepares the state of a stopped member for another start, at a cost that does not depend on
    /// its size. Returns `None` unless its engine works and has all its changes.
    #[must_use]
    pub fn reopen(mut self) -> Option<Self> {
        if self.last_applied_dirty || self.pending_bytes() > 0 {
            return None;
        }
        self.engine().reopen().and_then(|()| self.engine().sync()).ok()?;
        // The next readers have seen none of the earlier changes.
        (self.lease_feed, self.login_feed) = Default::default();
        Some(self)
    }

    /// Replaces this state with `new`, which then reads its history from `engine`, and returns the
    /// old state. The lock-free values, listeners and counters carry over. This
    /// is cheap.
    pub fn replace(&mut self, mut new: Self, engine: Arc<dyn Engine>) -> Self {
        new.store.history.set_engine(engine);
        new.store.counters = self.store.counters;
        let flag = Arc::clone(&self.auth_enabled_flag);
        flag.store(new.auth.is_enabled(), Ordering::Release);
        new.auth_enabled_flag = flag;
        self.term_offset.store(new.term_offset.load(Ordering::Acquire), Ordering::Release);
        new.term_offset = Arc::clone(&self.term_offset);
        new.store.ring.inherit_listeners(&self.store.ring);
        std::mem::replace(self, new)
    }

    /// Prunes everything that has been released, finishing any pass that a crash interrupted.
    fn prune_all(&mut self) {
        self.pruning.start_full_pass();
        while self.prune(usize::MAX) {}
    }

    fn attach_leases(&mut self) -> Result<(), Error> {
        let Store { index, leases, .. } = &mut self.store;
        for (key, entry) in index.live_range(&[], RangeEnd::Unbounded) {
            let lease = entry.newest.lease;
            if lease == 0 {
                continue;
            }
            if !leases.contains(lease) {
                return Err(corrupt(
                    format!("lease {lease:x}"),
                    "referenced by a key but not found",
                ));
            }
            leases.attach(lease, key);
        }
        Ok(())
    }
}

fn check_format(engine: &dyn Engine) -> Result<(), Error> {
    if engine.get(keys::IMPORTING_ROW)?.is_some() {
        return Err(corrupt("state", "snapshot import was interrupted"));
    }
    match engine.get(keys::FORMAT_ROW)?.as_deref() {
        None if engine.scan((Bound::Unbounded, Bound::Unbounded), 1)?.is_empty() => Ok(()),
        Some([FORMAT]) => Ok(()),
        None => Err(corrupt("state", "missing format version")),
        Some(other) => {
            Err(corrupt("state", format!("unknown format {other:?}, this version reads {FORMAT}")))
        }
    }
}

fn load_revision(engine: &dyn Engine, key: &[u8], name: &str) -> Result<Option<Revision>, Error> {
    let Some(row) = engine.get(key)? else { return Ok(None) };
    let row = row[..].try_into().map_err(|_| corrupt(name, "invalid row length"))?;
    Ok(Some(Revision::from_le_bytes(row)))
}

/// Returns the changes whose values it has skipped.
fn load_history(
    store: &mut Store,
    engine: &dyn Engine,
    cache_bytes: u64,
) -> Result<Option<RangeInclusive<Rev>>, Error> {
    let mut dead = BTreeMap::new();
    for_each_row(engine, keys::DELETION_VECTOR, |key, row| {
        dead.insert(keys::decode_rev_key(key)?, row.to_vec());
        Ok(())
    })?;
    let mut cold: Option<RangeInclusive<Rev>> = None;
    engine.visit_history(&mut |key, stored| {
        let first = keys::decode_rev_key(key)?;
        let dead = dead.remove(&first);
        let mut load = |outline: Option<Outline<'_>>| {
            load_block(store, first, outline, dead.as_deref(), cache_bytes)
        };
        match stored {
            Stored::Value(value) => load(Some(Block::decode(first, value)?.outline()?)),
            Stored::Outline(outline) => {
                cold = Some(cold.as_ref().map_or(first, |it| *it.start())..=first);
                load(Outline::decode(&outline))
            }
        }
    })?;
    if let Some(first) = dead.keys().next() {
        let subject = format!("deletion vector {}.{}", first.main, first.sub);
        return Err(corrupt(subject, "history block not found"));
    }
    Ok(cold)
}

fn load_block(
    store: &mut Store,
    first: Rev,
    outline: Option<Outline<'_>>,
    dead: Option<&[u8]>,
    cache_bytes: u64,
) -> Result<(), Error> {
    let corrupt = |detail| corrupt(format!("history block {}.{}", first.main, first.sub), detail);
    let Outline { block_bytes, changes } = outline.ok_or_else(|| corrupt("malformed outline"))?;
    let dead = dead.map(|row| DeletionVector::decode(row, changes.iter().map(|(it, _)| it.rev)));
    let (dead, mut last) = (dead.transpose()?.unwrap_or_default(), Rev::default());
    for (change, value_len) in &changes {
        if change.rev.main < store.revision || change.rev <= last {
            return Err(corrupt("revisions are out of order"));
        }
        (store.revision, last) = (change.rev.main, change.rev);
        if dead.contains(change.rev) {
            continue;
        }
        let has_value = !change.tombstone && change.value.len() == *value_len;
        let version = match has_value && store.index.cached_bytes < cache_bytes {
            true => Version::new(change, Some([change.key, change.value].concat().into())),
            false => Version::uncached(change, *value_len),
        };
        store.index.insert(change.key, version);
    }
    store.history.register_stored(first, changes.len(), block_bytes, dead);
    Ok(())
}

fn for_each_row(
    engine: &dyn Engine,
    table: u8,
    mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), Error>,
) -> Result<(), Error> {
    let scan = |range: Bounds<'_>| engine.scan(range, ROWS_PER_SCAN);
    engine::for_each_row(table, scan, |key, row| visit(key, &row))
}

/// Encodes the applied state for storage.
pub(crate) fn encode_last_applied(last_applied: &LastApplied) -> Vec<u8> {
    [&last_applied.index.to_le_bytes()[..], &last_applied.payload].concat()
}

pub(crate) fn decode_last_applied(row: &[u8]) -> Result<LastApplied, Error> {
    let (index, payload) =
        row.split_first_chunk::<8>().ok_or_else(|| corrupt("applied state", "truncated row"))?;
    Ok(LastApplied { index: u64::from_le_bytes(*index), payload: Bytes::copy_from_slice(payload) })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::command::Command;

    #[test]
    fn reopens_only_a_flushed_state_and_reports_all_leases_again() {
        let dir = tempfile::tempdir().unwrap();
        let open = || crate::engine::DiskEngine::open(dir.path());
        let mut machine =
            StateMachine::open(Arc::new(open().unwrap()), Options::default()).unwrap();
        let grant = |machine: &mut StateMachine, id: i64| {
            let applied = LastApplied { index: id.cast_unsigned(), payload: Bytes::new() };
            machine.apply(applied, vec![Command::LeaseGrant { id, ttl_s: 5 }]).unwrap();
        };
        grant(&mut machine, 1);
        let flush = machine.begin_flush().unwrap();
        flush.write(&**machine.engine()).unwrap();
        machine.end_flush(flush);
        machine.take_lease_changes();
        machine.engine().close();

        let mut machine = machine.reopen().unwrap();
        assert_eq!(machine.take_lease_changes(), None);
        assert!(open().is_err(), "the directory is locked again");
        grant(&mut machine, 2);
        machine.engine().close();
        assert!(machine.reopen().is_none());
    }
}

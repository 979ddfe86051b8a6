//! Applies the [steps of a migration](crate::migration).

use std::{
    collections::BTreeMap,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use bytes::Bytes;

use super::StateMachine;
use crate::{
    LeaseId, Rejected, Revision,
    auth::{AUTH_BYTES_MAX, Auth, LoginChange},
    codec,
    etcd_wire::auth::AuthTables,
    history::ChangeRef,
    lease::LeaseFeed,
    migration::{Change, Migration, Part, RESTORE_ID, STEP_BYTES_MAX, Step},
    mvcc::{FIRST_REVISION, entry::Version},
    types::Rev,
};

/// Upper bound for revisions and terms, which leaves room for a store's own.
const COUNTER_MAX: i64 = i64::MAX / 2;
/// Upper bound for the position of a change in its revision, well within what the index stores.
const SUB_MAX: u32 = 1 << 30;
/// Maximum size of a key and its value. A member accepts no larger request.
const PAIR_BYTES_MAX: usize = 10 << 20;
/// Maximum sum of the permissions of all users. Each user gets a copy of those of its roles.
const GRANTED_MAX: usize = 1 << 20;
/// Maximum number of parts of a step.
const PARTS_MAX: u32 = 1 << 16;
/// The TTL of a lease that is only known from its keys so far.
const TTL_UNKNOWN: i64 = 0;
/// etcd's longest TTL, for a lease that keys refer to although the source has lost it. They would
/// never expire there either.
const TTL_FOREVER_S: i64 = 9_000_000_000;

pub(crate) fn check(holds: bool, reason: &str) -> Result<(), Rejected> {
    if holds { Ok(()) } else { Err(Rejected::Migration { reason: reason.to_owned() }) }
}

/// Checks that a store can hold a key and its value.
pub(crate) fn check_pair(key: &[u8], value: &[u8]) -> Result<(), Rejected> {
    check(
        key.len() + value.len() <= PAIR_BYTES_MAX,
        "a value exceeds 10 MiB; delete its key at the source, and compact",
    )
}

/// Converts the source's users and roles, if a store can hold them.
pub(crate) fn check_users(tables: &AuthTables) -> Result<Auth, Rejected> {
    let sizes: BTreeMap<_, _> =
        tables.roles.iter().map(|it| (&it.name[..], it.permissions.len())).collect();
    let grants = tables.users.iter().flat_map(|user| &user.roles);
    let granted: usize = grants.filter_map(|role| sizes.get(role.as_bytes())).sum();
    check(granted <= GRANTED_MAX, "the users have too many permissions; grant prefixes instead")?;
    check(tables.revision < COUNTER_MAX.cast_unsigned(), "the auth revision is too high")?;
    let reason = "the name of a user or role is not UTF-8".to_owned();
    let auth = Auth::from_backend(tables).ok_or(Rejected::Migration { reason })?;
    check(auth.bytes() <= AUTH_BYTES_MAX, "users and roles exceed 64 MiB; delete unused ones")?;
    Ok(auth)
}

impl StateMachine {
    /// Returns the migration that has filled this store, or is filling it.
    #[must_use]
    pub fn migration(&self) -> Option<Migration> {
        self.tables.migration()
    }

    /// Returns whether the store rejects its clients until the cutover of a migration.
    #[must_use]
    pub fn is_migrating(&self) -> bool {
        self.migration().is_some_and(|migration| migration.opened_at.is_none())
    }

    /// Returns whether the store is restored, and has not been opened. See [`RESTORE_ID`].
    pub(super) fn is_restoring(&self) -> bool {
        self.is_migrating() && self.migration().is_some_and(|it| it.source_id == RESTORE_ID)
    }

    /// Returns the next step that opens a restored store at revision `floor` or above, or `None` if it
    /// is open. Any number of members may propose theirs.
    #[must_use]
    pub fn restore_step(&self, floor: Revision) -> Option<Step> {
        let (revision, fence) =
            (self.store.revision, self.migration().filter(|_| self.is_restoring())?.fence);
        if revision < floor {
            return Some(Step::Changes {
                after: revision,
                changes: Vec::new(),
                compact_revision: floor,
            });
        }
        let leases = self.leases().into_iter().map(|it| (it.id, it.ttl_s.clamp(1, TTL_FOREVER_S)));
        let auth = (self.auth.revision(), self.auth.is_enabled());
        Some(Step::Open { fence, revision, auth, term: 0, leases: leases.collect() })
    }

    /// Returns [`Migration::term_offset`] in a form that can be read without the lock.
    #[must_use]
    pub fn term_offset(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.term_offset)
    }

    pub(super) fn migrate(&mut self, part: Part) -> Result<(), Rejected> {
        let Some(bytes) = self.stage(part)? else { return Ok(()) };
        let step = codec::decode(&bytes)
            .map_err(|error| Rejected::Migration { reason: format!("malformed step: {error}") })?;
        let Some(mut migration) = self.migration() else {
            let Step::Begin { source_id } = step else { return check(false, "it has not begun") };
            check(
                self.store.revision == FIRST_REVISION,
                "this cluster has been written to; start a new one, without Kubernetes",
            )?;
            self.tables.set_migration(Migration { source_id, ..Migration::default() });
            return Ok(());
        };
        match step {
            Step::Begin { source_id } => check(
                source_id == migration.source_id,
                "this cluster has the data of another etcd cluster; check --from, or start a new one",
            ),
            // The response shows that the cutover has happened.
            _ if migration.opened_at.is_some() => Ok(()),
            Step::Changes { after, .. } if after != self.store.revision => Ok(()),
            Step::Changes { changes, compact_revision, .. } => {
                self.append(&changes, compact_revision)
            }
            Step::Users(tables) => self.replace_users(&tables),
            Step::Fence => {
                migration.fence += 1;
                self.tables.set_migration(migration);
                Ok(())
            }
            Step::Open { fence, revision, auth, term, leases } => {
                check(fence == migration.fence, "another cutover or a cancel has taken over")?;
                check(revision == self.store.revision, "the source has accepted another write")?;
                let is_same = auth == (self.auth.revision(), self.auth.is_enabled());
                check(is_same, "another command has replaced the users meanwhile; run this again")?;
                check(term < COUNTER_MAX.cast_unsigned(), "the term is too high")?;
                self.replace_leases(leases.into_iter().collect())?;
                if migration.source_id == RESTORE_ID {
                    self.v2.skip_indexes(revision.cast_unsigned().saturating_sub(self.v2.index()));
                }
                (migration.opened_at, migration.term_offset) = (Some(revision), term);
                self.term_offset.store(term, Ordering::Release);
                self.tables.take_staged();
                self.tables.set_migration(migration);
                Ok(())
            }
        }
    }

    /// Returns the whole step once its last part has arrived.
    fn stage(&mut self, part: Part) -> Result<Option<Bytes>, Rejected> {
        let Part { checksum, index, count, data } = part;
        check(
            index < count && count <= PARTS_MAX,
            "a step has too many parts; raise --max-request-bytes",
        )?;
        if count == 1 {
            return Ok(Some(data));
        }
        let Some(migration) = self.migration().filter(|_| self.is_migrating()) else {
            return Ok(None);
        };
        if checksum != migration.staged_checksum && index == 0 {
            self.tables.take_staged();
            self.tables.set_migration(Migration { staged_checksum: checksum, ..migration });
        } else if checksum != migration.staged_checksum {
            return Ok(None);
        }
        // Like a part of another step, a repeated one has no effect.
        if index as usize != self.tables.staged().len() {
            return Ok(None);
        }
        let bytes = self.tables.staged().iter().chain([&data]).map(Bytes::len).sum::<usize>();
        check(bytes <= STEP_BYTES_MAX, "one revision exceeds 256 MiB; start a new cluster")?;
        if index + 1 < count {
            self.tables.stage(data);
            return Ok(None);
        }
        let mut parts = self.tables.take_staged();
        parts.push(data);
        let step = parts.concat();
        Ok((crc32c::crc32c(&step) == checksum).then(|| step.into()))
    }

    fn append(&mut self, changes: &[Change], compact_revision: Revision) -> Result<(), Rejected> {
        let mut last = Rev { main: self.store.revision, sub: u32::MAX };
        for Change { sub, kv } in changes {
            let rev = Rev { main: kv.mod_revision, sub: *sub };
            let is_valid = std::mem::replace(&mut last, rev) < rev
                && rev.main < COUNTER_MAX
                && rev.sub < SUB_MAX
                && !kv.key.is_empty()
                && (kv.version == 0
                    || kv.version > 0 && (1..=rev.main).contains(&kv.create_revision));
            check(is_valid, "a change is malformed or out of order")?;
            check_pair(&kv.key, &kv.value)?;
        }
        check(compact_revision < COUNTER_MAX, "the compact revision is too high")?;
        changes.iter().for_each(|change| self.append_change(change));
        self.store.revision = last.main.max(compact_revision);
        self.store.ring.set_floor(self.store.revision + 1);
        if compact_revision > self.store.compact_revision {
            self.store.set_compact_revision(compact_revision);
            self.tables.set_compact_revision(compact_revision);
        }
        Ok(())
    }

    fn append_change(&mut self, Change { sub, kv }: &Change) {
        let (rev, key) = (Rev { main: kv.mod_revision, sub: *sub }, &kv.key[..]);
        let mut change = ChangeRef { rev, tombstone: true, key, ..ChangeRef::default() };
        if kv.version != 0 {
            (change.tombstone, change.value, change.lease) = (false, &kv.value, kv.lease);
            (change.create_revision, change.version) = (kv.create_revision, kv.version);
        }
        self.store.history.push(change);
        let data = (!change.tombstone).then(|| [key, change.value].concat().into());
        let previous = self.store.index.insert(key, Version::new(&change, data));
        // A watch does not report leases, but a store does not open with a key whose lease is missing.
        let (leases, old) = (&mut self.store.leases, previous.map_or(0, |previous| previous.lease));
        if old == change.lease {
            return;
        }
        leases.detach(old, key);
        if old != 0 && leases.key_count(old) == 0 {
            leases.remove(old);
            self.tables.set_lease(old, None);
        }
        if change.lease != 0 && leases.grant(change.lease, TTL_UNKNOWN) {
            self.tables.set_lease(change.lease, leases.row(change.lease));
        }
        leases.attach(change.lease, key);
    }

    fn replace_users(&mut self, tables: &AuthTables) -> Result<(), Rejected> {
        let auth = check_users(tables)?;
        let (old, new) = (self.auth.rows(), auth.rows());
        if old != new {
            old.into_iter().for_each(|(key, _)| self.tables.set(key, None));
            new.into_iter().for_each(|(key, row)| self.tables.set(key, Some(row)));
            self.login_feed.push(LoginChange::AllRevoked);
            self.auth_enabled_flag.store(auth.is_enabled(), Ordering::Release);
            self.auth = auth;
        }
        Ok(())
    }

    fn replace_leases(&mut self, mut ttls: BTreeMap<LeaseId, i64>) -> Result<(), Rejected> {
        let is_valid =
            |(id, ttl_s): (&LeaseId, &i64)| *id != 0 && (1..=TTL_FOREVER_S).contains(ttl_s);
        check(ttls.iter().all(is_valid), "a lease is malformed")?;
        for lease in self.leases() {
            if self.store.leases.key_count(lease.id) > 0 {
                ttls.entry(lease.id).or_insert(TTL_FOREVER_S);
            } else {
                self.store.leases.remove(lease.id);
                self.tables.set_lease(lease.id, None);
            }
        }
        for (id, ttl_s) in ttls {
            self.store.leases.set_ttl(id, ttl_s);
            self.tables.set_lease(id, self.store.leases.row(id));
        }
        self.lease_feed = LeaseFeed::default();
        Ok(())
    }
}

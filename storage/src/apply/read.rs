//! Read-only operations of the state machine.

use std::sync::{Arc, atomic::AtomicBool};

use bytes::Bytes;

use super::{LastApplied, MemberAttributes, Options, StateMachine};
use crate::{
    Error, KeyValue, LeaseId, Rejected, Revision,
    auth::{AccessRequest, Caller, LoginChanges, PasswordHash, Permission},
    command::{AlarmKind, DeleteRange, Event, EventKind, Range, RangeResponse, Txn, TxnResponse},
    history::ChangeRef,
    lease::LeaseInfo,
    mvcc::{OpCounters, RangeEnd, RangePage, compact::HashState, validate::LEASE_GRANT_BYTES},
    types::{KeyRange, Rev},
    v2::{Tree, Write},
    watch::Listener,
};

/// Maximum number of changes, matching or not, that one [`StateMachine::history`] call scans.
/// Bounds how long a reader holds the lock.
const HISTORY_CHANGES_MAX: usize = 20_000;
/// Key and value bytes after which a history page ends at the next revision boundary.
const HISTORY_PAGE_BYTES: usize = 128 << 10;

/// A page of past events for a watcher that has fallen behind the ring buffer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HistoryPage {
    /// Events in ascending order. A revision is never split across pages.
    pub events: Vec<Event>,
    /// First revision of the next page. Exceeds the current revision on the last page.
    pub next: Revision,
}

/// An in-progress hash of the keyspace. Later compactions are not pruned until it is dropped.
#[derive(Debug)]
pub struct HashKv {
    state: HashState,
    _pin: super::Pin,
}

impl HashKv {
    /// Hashes like an etcd that was once restored with a bump to `revision`. Call it before any step.
    pub fn include_bump(&mut self, revision: Revision) {
        self.state.include_bump(revision);
    }

    /// Hashes up to `changes_max` more changes. `machine` must be the one that started the hash,
    /// and may change between steps. Returns `(hash, hashed revision, compact revision)` when done.
    ///
    /// # Errors
    /// Any [`Error`] is fatal.
    pub fn step(
        &mut self,
        machine: &StateMachine,
        changes_max: u64,
    ) -> Result<Option<(u32, Revision, Revision)>, Error> {
        let Self { state, .. } = self;
        let is_done = machine.store.hash_step(state, changes_max)?;
        Ok(is_done.then_some((state.hash, state.revision, state.compact_revision)))
    }
}

impl StateMachine {
    /// Returns the index and Raft metadata of the last applied entry, if any.
    #[must_use]
    pub fn last_applied(&self) -> Option<&LastApplied> {
        self.last_applied.as_ref()
    }

    /// Returns the options passed to `open`.
    #[must_use]
    pub fn options(&self) -> &Options {
        &self.options
    }

    /// Returns the current revision, which is 1 for a new store.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.store.revision
    }

    /// Returns the oldest readable revision, or -1 if the store was never compacted.
    #[must_use]
    pub fn compact_revision(&self) -> Revision {
        self.store.compact_revision
    }

    /// Serves a range request from the local state.
    ///
    /// Cost: O(pairs returned), and O(log keys) for the count and for each key in the range that has
    /// changed after the revision. Filters, and sorting by anything but the key, visit the whole
    /// range. Uncached values are read from the engine.
    ///
    /// # Errors
    /// The outer [`Error`] is fatal. The inner error is [`Rejected::FutureRevision`],
    /// [`Rejected::Compacted`] or [`Rejected::InvalidSortOption`].
    pub fn range(&self, range: &Range) -> Result<Result<RangeResponse, Rejected>, Error> {
        self.store.range(range, self.store.revision)
    }

    /// Returns one page of a large read: up to `keys_max` pairs of `range` at `revision` (current
    /// if not positive), starting at `from_key` (the start of the range if empty). Later pages must
    /// pass the revision of the first.
    ///
    /// # Errors
    /// Same as [`StateMachine::range`].
    pub fn range_page(
        &self,
        range: &KeyRange,
        revision: Revision,
        from_key: &[u8],
        keys_max: usize,
    ) -> Result<Result<RangePage, Rejected>, Error> {
        self.store.range_page(range, revision, from_key, keys_max)
    }

    /// Serves a read-only transaction
    /// ([`validate::is_read_only`](crate::mvcc::validate::is_read_only)) from the local state.
    ///
    /// # Errors
    /// Same as [`StateMachine::range`].
    pub fn read_txn(&self, txn: &Txn) -> Result<Result<TxnResponse, Rejected>, Error> {
        self.store.read_txn(txn)
    }

    /// Estimates the size of a transaction's response in the current state.
    ///
    /// Cost: O(keys in its ranges); values that are not in memory are read from the engine.
    ///
    /// # Errors
    /// The outer [`Error`] is fatal. The inner error is [`Rejected::ResponseTooLarge`].
    pub fn txn_response_bytes(&self, txn: &Txn) -> Result<Result<u64, Rejected>, Error> {
        self.store.txn_response_bytes(txn)
    }

    /// Estimates the size of the previous values that a delete would return in the current state.
    ///
    /// Cost and errors are the same as for [`StateMachine::txn_response_bytes`].
    pub fn delete_response_bytes(
        &self,
        delete: &DeleteRange,
    ) -> Result<Result<u64, Rejected>, Error> {
        self.store.delete_response_bytes(delete)
    }

    /// Computes etcd's HashKV at `revision` (current if 0) and returns `(hash, hashed revision,
    /// compact revision)`. The hash matches etcd's for the same history. Members with the same
    /// revision and compact revision have the same hash, regardless of pruning progress.
    ///
    /// Reads the entire history. [`StateMachine::begin_hash`] does so incrementally.
    ///
    /// # Errors
    /// Same as [`StateMachine::range`].
    pub fn hash_kv(
        &self,
        revision: Revision,
    ) -> Result<Result<(u32, Revision, Revision), Rejected>, Error> {
        let mut hash = match self.begin_hash(revision) {
            Ok(hash) => hash,
            Err(rejected) => return Ok(Err(rejected)),
        };
        loop {
            if let Some(result) = hash.step(self, u64::MAX)? {
                return Ok(Ok(result));
            }
        }
    }

    /// Starts an incremental [`StateMachine::hash_kv`], so that the lock is never held for long.
    ///
    /// # Errors
    /// [`Rejected::FutureRevision`], [`Rejected::Compacted`].
    pub fn begin_hash(&self, revision: Revision) -> Result<HashKv, Rejected> {
        let state = self.store.begin_hash(revision)?;
        Ok(HashKv { state, _pin: self.pins.add(self.store.compact_revision) })
    }

    /// Returns the lease with this ID, if it exists.
    #[must_use]
    pub fn lease(&self, id: LeaseId) -> Option<LeaseInfo> {
        self.store.leases.info(id)
    }

    /// Returns the keys attached to a lease, sorted.
    #[must_use]
    pub fn lease_keys(&self, id: LeaseId) -> Vec<Bytes> {
        self.store.leases.keys_owned(id)
    }

    /// Returns the size of the keys that start with `prefix` and of their values. Visits those keys
    /// in the index.
    #[must_use]
    pub fn prefix_bytes(&self, prefix: &[u8]) -> u64 {
        let keys = self.store.index.live_range(prefix, RangeEnd::Unbounded);
        let keys = keys.take_while(|(key, _)| key.starts_with(prefix));
        keys.filter_map(|(key, it)| Some(key.len() as u64 + u64::from(it.newest.value_len()?)))
            .sum()
    }

    /// Returns whether a key attached to the lease starts with `prefix`. Cost: O(log keys).
    #[must_use]
    pub fn lease_has_prefix(&self, id: LeaseId, prefix: &str) -> bool {
        self.store.leases.has_prefix(id, prefix.as_bytes())
    }

    /// Returns whether the lease holds one of etcd's locks or elections: it has a key that ends in a
    /// slash and its ID in hexadecimal, and no key under that prefix is older. A key that cannot be
    /// read counts as held. Cost: O(keys of the lease and under those prefixes).
    #[must_use]
    pub fn lease_holds_lock(&self, id: LeaseId) -> bool {
        let name = format!("{}{:x}", if id < 0 { "-" } else { "" }, id.unsigned_abs());
        let first = |range: Range| {
            let range = Range { limit: 1, keys_only: true, ..range };
            self.range(&range).ok()?.ok()?.kvs.pop()
        };
        self.store.leases.keys(id).any(|key| {
            let prefix = key.strip_suffix(name.as_bytes()).filter(|it| it.ends_with(b"/"));
            let Some(prefix) = prefix.map(Bytes::copy_from_slice) else { return false };
            let own = first(Range { key: Bytes::copy_from_slice(key), ..Range::default() });
            let Some(max_create_revision) = own.map(|kv| kv.create_revision - 1) else {
                return true;
            };
            let range_end = crate::prefix_end(&prefix);
            first(Range { key: prefix, range_end, max_create_revision, ..Range::default() })
                .is_none()
        })
    }

    /// Returns all leases, sorted by ID.
    #[must_use]
    pub fn leases(&self) -> Vec<LeaseInfo> {
        self.store.leases.iter().collect()
    }

    /// Returns the active alarms, sorted by member ID.
    #[must_use]
    pub fn alarms(&self) -> Vec<(u64, AlarmKind)> {
        let promoted = self.promoted_site().map(|_| (0, AlarmKind::Promoted));
        let migrating = self.is_migrating().then_some((0, AlarmKind::Migrating));
        promoted.into_iter().chain(migrating).chain(self.tables.alarms()).collect()
    }

    /// Checks whether `caller` is permitted to perform `request`.
    ///
    /// # Errors
    /// [`Rejected::UserEmpty`], [`Rejected::InvalidAuthToken`], [`Rejected::AuthOldRevision`],
    /// [`Rejected::PermissionDenied`], [`Rejected::Migrating`].
    pub fn authorize(&self, caller: &Caller, request: &AccessRequest<'_>) -> Result<(), Rejected> {
        use AccessRequest::{LeaseKeys, LeaseList, LeaseRenew, Watch};
        if matches!(request, Watch { .. } | LeaseRenew(_) | LeaseKeys(_) | LeaseList)
            && self.is_migrating()
        {
            return Err(Rejected::Migrating);
        }
        self.auth.authorize(&self.store.leases, caller, request)
    }

    /// Returns true if authentication is enabled.
    #[must_use]
    pub fn is_auth_enabled(&self) -> bool {
        self.auth.is_enabled()
    }

    /// Returns a flag that shows whether authentication is enabled without taking the lock. It is
    /// set as soon as authentication is enabled, and may be cleared slightly late.
    #[must_use]
    pub fn auth_enabled_flag(&self) -> Arc<AtomicBool> {
        Arc::clone(&self.auth_enabled_flag)
    }

    /// Returns the auth revision, which starts at 1 and counts changes to users and roles.
    #[must_use]
    pub fn auth_revision(&self) -> u64 {
        self.auth.revision()
    }

    /// Returns the size of the users and roles that counts toward
    /// [`AUTH_BYTES_MAX`](crate::auth::AUTH_BYTES_MAX). Cost: O(users, grants and permissions).
    #[must_use]
    pub fn auth_bytes(&self) -> usize {
        self.auth.bytes()
    }

    /// Returns the password hash of a user.
    ///
    /// # Errors
    /// [`Rejected::AuthNotEnabled`], [`Rejected::AuthFailed`] for no such user,
    /// [`Rejected::NoPasswordUser`].
    pub fn password_hash(&self, user: &str) -> Result<PasswordHash, Rejected> {
        self.auth.password_hash(user)
    }

    /// Returns all user names, sorted.
    #[must_use]
    pub fn users(&self) -> Vec<String> {
        self.auth.user_names()
    }

    /// Returns the roles of a user, sorted.
    ///
    /// # Errors
    /// [`Rejected::UserNotFound`].
    pub fn user_roles(&self, user: &str) -> Result<Vec<String>, Rejected> {
        self.auth.user_roles(user)
    }

    /// Returns all role names, sorted.
    #[must_use]
    pub fn roles(&self) -> Vec<String> {
        self.auth.role_names()
    }

    /// Returns the permissions of a role, sorted by key.
    ///
    /// # Errors
    /// [`Rejected::RoleNotFound`].
    pub fn role_permissions(&self, role: &str) -> Result<Vec<Permission>, Rejected> {
        self.auth.permissions(role)
    }

    /// Returns a hash of the users, roles and auth status. Members at the same applied index have
    /// the same hash.
    #[must_use]
    pub fn auth_hash(&self) -> u32 {
        self.auth.rows().iter().fold(0, |hash, (key, row)| {
            let hash = crc32c::crc32c_append(hash, key);
            crc32c::crc32c_append(hash, row)
        })
    }

    /// Returns true if login changes are pending.
    #[must_use]
    pub fn has_login_changes(&self) -> bool {
        self.login_feed.has_pending()
    }

    /// Drains the login changes applied since the last call, for this member's token store.
    pub fn take_login_changes(&mut self) -> LoginChanges {
        self.login_feed.take()
    }

    /// Returns the members outside the primary site that acknowledge its writes.
    #[must_use]
    pub fn remote_members(&self) -> &[u64] {
        self.tables.remote_members()
    }

    /// Returns the attributes of a member, if it has published them.
    #[must_use]
    pub fn member_attributes(&self, member_id: u64) -> Option<&MemberAttributes> {
        self.tables.member(member_id)
    }

    /// Returns the highest format version that members may use.
    #[must_use]
    pub fn cluster_version(&self) -> crate::version::FormatVersion {
        self.tables.cluster_version()
    }

    /// Returns the v2 tree.
    #[must_use]
    pub fn v2(&self) -> &Tree {
        &self.v2
    }

    /// Returns the ID, name and client URLs of every member that has published attributes.
    #[must_use]
    pub fn all_member_attributes(&self) -> Vec<(u64, String, Vec<String>)> {
        let rows = self.tables.members();
        rows.map(|(id, member)| (id, member.name.clone(), member.client_urls.clone())).collect()
    }

    /// Returns the approximate size of current and historical data, for the quota and status.
    #[must_use]
    pub fn size_in_use_bytes(&self) -> u64 {
        let leases = self.store.leases.len() as u64 * LEASE_GRANT_BYTES;
        self.store.history.live_bytes + self.v2.bytes() + leases
    }

    /// Returns true if `cost_bytes` more
    /// ([`validate::quota_cost_bytes`](crate::mvcc::validate::quota_cost_bytes)) would reach the
    /// quota. The result is local to this member and only used to raise the NOSPACE alarm; apply
    /// checks just the alarm.
    #[must_use]
    pub fn is_over_quota(&self, cost_bytes: u64) -> bool {
        self.reaches_quota(self.size_in_use_bytes() + cost_bytes)
    }

    /// Returns true if the v2 tree alone would reach the quota after `write`. As in etcd, v3 keys
    /// and the NOSPACE alarm do not block v2 writes. etcd has no equivalent of this limit.
    #[must_use]
    pub fn is_v2_over_quota(&self, write: &Write) -> bool {
        let cost_bytes = self.v2.cost_bytes(write);
        cost_bytes > 0 && self.reaches_quota(self.v2.bytes() + cost_bytes)
    }

    pub(super) fn reaches_quota(&self, bytes: u64) -> bool {
        u64::try_from(self.options.quota_bytes).is_ok_and(|quota| quota > 0 && bytes >= quota)
    }

    /// Returns this member's operation counters.
    #[must_use]
    pub fn counters(&self) -> OpCounters {
        self.store.counters
    }

    /// Returns the number of leases.
    #[must_use]
    pub fn leases_count(&self) -> usize {
        self.store.leases.len()
    }

    /// Returns the number of keys in the index, including deleted keys not yet compacted.
    #[must_use]
    pub fn keys_count(&self) -> usize {
        self.store.index.len()
    }

    /// Returns the number of keys, excluding deleted ones.
    #[must_use]
    pub fn live_keys_count(&self) -> usize {
        self.store.index.live_len()
    }

    /// Returns the bytes of current keys and values held in memory.
    #[must_use]
    pub fn cached_bytes(&self) -> u64 {
        self.store.index.cached_bytes
    }

    /// Buffers events from the next change until the returned listener is dropped.
    #[must_use]
    pub fn listen(&self) -> Listener {
        self.store.ring.listen()
    }

    /// Returns roughly `max` events with `mod_revision >= from` from the ring buffer, without
    /// splitting a revision. Returns `None` if the buffer does not reach back to `from`. Nothing is
    /// buffered without a [listener](Self::listen).
    ///
    /// Compaction does not affect the buffer, so a listener sees a change even if it is compacted
    /// immediately. `history` is what rejects compacted revisions.
    ///
    /// `prev_kv` is unset if the previous value was not cached; see
    /// [`StateMachine::event_prev_kv`].
    #[must_use]
    pub fn recent_events(&self, from: Revision, max: usize) -> Option<Vec<Arc<Event>>> {
        self.store.ring.since(from, max)
    }

    /// Returns the version that `event` replaced, or `None` if the event created the key or that
    /// version is compacted.
    ///
    /// # Errors
    /// Any [`Error`] is fatal.
    pub fn event_prev_kv(&self, event: &Event) -> Result<Option<KeyValue>, Error> {
        let is_create = event.kind == EventKind::Put && event.kv.version == 1;
        if is_create || event.prev_kv.is_some() {
            return Ok(event.prev_kv.clone());
        }
        self.version_at(&event.kv.key, event.kv.mod_revision - 1)
    }

    /// Returns the version of `key` visible at `revision`, or `None` if it is absent or compacted.
    ///
    /// # Errors
    /// Any [`Error`] is fatal.
    pub fn version_at(&self, key: &[u8], revision: Revision) -> Result<Option<KeyValue>, Error> {
        self.store.version_at(key, revision)
    }

    /// Reads events in `range` from history, for watchers that have fallen behind the ring buffer.
    /// Returns up to roughly `max` uncompacted events with `mod_revision >= from`, without
    /// splitting a revision. Work per call is bounded, so an empty page is not necessarily the
    /// last.
    ///
    /// # Errors
    /// The outer [`Error`] is fatal. The inner error is [`Rejected::Compacted`] if `from` is below
    /// the compact revision.
    pub fn history(
        &self,
        range: &KeyRange,
        from: Revision,
        max: usize,
        prev_kv: bool,
    ) -> Result<Result<HistoryPage, Rejected>, Error> {
        let compact_revision = self.store.compact_revision;
        if from < compact_revision {
            return Ok(Err(Rejected::Compacted { compact_revision }));
        }
        let end = RangeEnd::new(&range.end);
        let mut page = HistoryPage { events: Vec::new(), next: self.store.revision + 1 };
        let mut last = Rev::default();
        let (mut scanned, mut bytes) = (0, 0);
        self.store.history.scan(Rev { main: from, sub: 0 }, |change| {
            let is_full = page.events.len() >= max.max(1)
                || scanned >= HISTORY_CHANGES_MAX
                || bytes >= HISTORY_PAGE_BYTES;
            if is_full && change.rev.main != last.main {
                page.next = change.rev.main;
                return Ok(false);
            }
            last = change.rev;
            scanned += 1;
            if end.contains(&range.key, change.key)
                && (self.store.is_retained(&change, compact_revision))
            {
                let event = to_event(&change);
                bytes += event.kv.key.len() + event.kv.value.len();
                page.events.push(event);
            }
            Ok(true)
        })?;
        if prev_kv {
            for event in &mut page.events {
                event.prev_kv = self.event_prev_kv(event)?;
            }
        }
        page.next = page.next.max(from);
        Ok(Ok(page))
    }
}

fn to_event(change: &ChangeRef<'_>) -> Event {
    let kind = if change.tombstone { EventKind::Delete } else { EventKind::Put };
    Event { kind, kv: change.to_key_value(), prev_kv: None }
}

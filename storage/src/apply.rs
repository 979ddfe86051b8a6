//! The replicated state machine: applies commands and serves reads.
//!
//! Invariants:
//! - `apply` is total and deterministic: the same state and commands produce the same responses,
//!   events and state on every member, and no client request can make it fail;
//! - data, metadata tables and the applied state are written to the engine in one atomic batch;
//! - a crash loses only unflushed changes, which replaying the log from the applied index restores.
//!
//! The engine is updated write-behind: `begin_flush` under the write lock (cheap), [`Flush::write`]
//! without a lock, then `end_flush` under the write lock.

mod delete_limit;
mod flush;
pub(crate) mod migration;
mod open;
mod pin;
mod promotion;
mod quota;
mod read;
mod tables;
mod warm;

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU64, Ordering},
};

use bytes::Bytes;

pub(crate) use self::open::{FORMAT, encode_last_applied};
pub use self::{
    flush::Flush,
    pin::Pin,
    promotion::{Promotion, REVISION_JUMP},
    quota::QuotaLedger,
    read::{HashKv, HistoryPage},
    warm::ColdBlocks,
};
use self::{flush::Maintenance, pin::Pins, tables::Tables};
use crate::{
    Error, LeaseId, Rejected,
    auth::{AccessRequest, Auth, AuthChange, Caller, LoginFeed},
    command::{AlarmAction, AlarmKind, Applied, Command, Response},
    lease::{LeaseChange, LeaseFeed},
    mvcc::{
        Outcome, Store, compact::PruneState, index::PREFETCH_KEYS_MAX, txn, validate, write::Writer,
    },
    types::Rev,
    v2,
    version::{FORMAT_VERSION_MIN, LIMITS_VERSION, VERSION_MEMBER_ID},
};

/// Memory limits and the storage quota of the state machine.
#[derive(Clone, Debug)]
pub struct Options {
    /// Maximum bytes of current keys and values cached in memory. Other values are read from the
    /// engine.
    pub cache_bytes: u64,
    /// Maximum number of events buffered for watchers.
    pub events_max: usize,
    /// Maximum total size of the buffered events.
    pub events_bytes_max: usize,
    /// Database quota in bytes. Zero or negative disables the quota.
    pub quota_bytes: i64,
    /// Whether compacted history is pruned only after [`StateMachine::release_history`].
    pub holds_history: bool,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            cache_bytes: 1 << 30,
            events_max: 10_000,
            events_bytes_max: 8 << 20,
            quota_bytes: 2 << 30,
            holds_history: false,
        }
    }
}

/// The applied index, plus the log ID and membership as encoded by the raft crate. Stored in the
/// same engine batch as the data.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LastApplied {
    /// Log index of the last applied entry.
    pub index: u64,
    /// Raft metadata, opaque to this crate.
    pub payload: Bytes,
}

/// The attributes that a member publishes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberAttributes {
    /// Human-readable name.
    pub name: String,
    /// Advertised client URLs.
    pub client_urls: Vec<String>,
}

/// The replicated state of one member.
#[derive(Debug)]
pub struct StateMachine {
    store: Store,
    tables: Tables,
    v2: v2::Tree,
    options: Options,
    last_applied: Option<LastApplied>,
    /// Whether the applied state has changed since the last flush started.
    last_applied_dirty: bool,
    pruning: PruneState,
    maintenance: Maintenance,
    lease_feed: LeaseFeed,
    auth: Auth,
    /// Whether authentication is enabled, readable without the lock.
    auth_enabled_flag: Arc<AtomicBool>,
    /// The same for the term offset of a migration.
    term_offset: Arc<AtomicU64>,
    login_feed: LoginFeed,
    pins: Pins,
    /// The changes whose values have not been read since the start.
    cold: Option<std::ops::RangeInclusive<Rev>>,
}

impl StateMachine {
    /// Returns true if lease changes are pending.
    #[must_use]
    pub fn has_lease_changes(&self) -> bool {
        self.lease_feed.has_pending()
    }

    /// Drains the lease changes applied since the last call, for the leader's lessor. Returns
    /// `None` if changes were dropped; the caller must then reload [`StateMachine::leases`].
    pub fn take_lease_changes(&mut self) -> Option<Vec<LeaseChange>> {
        self.lease_feed.take()
    }

    /// Applies the commands of one Raft entry independently and in order. Returns one result per
    /// command.
    ///
    /// # Errors
    /// Returns a fatal [`Error`] if the engine fails or is corrupt. A command cannot cause one.
    pub fn apply(
        &mut self,
        last_applied: LastApplied,
        commands: Vec<Command>,
    ) -> Result<Vec<Applied>, Error> {
        let mut responses = Vec::with_capacity(commands.len());
        let mut commands = commands.into_iter();
        while commands.len() > 0 {
            let next = commands.as_slice().iter().take(PREFETCH_KEYS_MAX);
            self.store.index.prefetch(next.filter_map(put_key));
            for command in commands.by_ref().take(PREFETCH_KEYS_MAX) {
                let outcome = self.authorize_and_apply(command, last_applied.index)?;
                responses.push(Applied { revision: self.store.revision, outcome });
            }
        }
        self.last_applied = Some(last_applied);
        self.last_applied_dirty = true;
        Ok(responses)
    }

    /// Unwraps [`Command::As`], authorizes the caller and applies the command.
    fn authorize_and_apply(&mut self, command: Command, index: u64) -> Outcome<Response> {
        let (caller, command) = match command {
            Command::As { caller, command } => (caller, *command),
            command => (Caller::Anonymous, command),
        };
        if let Err(rejected) = self.authorize(&caller, &AccessRequest::Command(&command)) {
            return Ok(Err(rejected));
        }
        self.apply_command(command, index)
    }

    fn apply_command(&mut self, command: Command, index: u64) -> Outcome<Response> {
        if let Err(rejected) = self.check_alarms(&command) {
            return Ok(Err(rejected));
        }
        match command {
            Command::Put(put) => {
                if let Err(rejected) = self.store.check_put(&put) {
                    return Ok(Err(rejected));
                }
                let mut writer = Writer::new(&mut self.store);
                let response = writer.put(&put)?;
                writer.finish();
                Ok(Ok(Response::Put(response)))
            }
            Command::DeleteRange(delete) => {
                if let Err(rejected) = self.store.delete_response_bytes(&delete)? {
                    return Ok(Err(rejected));
                }
                let mut writer = Writer::new(&mut self.store);
                let response = writer.delete_range(&delete)?;
                writer.finish();
                Ok(Ok(Response::DeleteRange(response)))
            }
            Command::Txn(txn) => Ok(txn::apply(&mut self.store, &txn)?.map(Response::Txn)),
            Command::Compact(compact) => {
                let result = self.store.compact(compact);
                if result.is_ok() {
                    self.tables.set_compact_revision(compact.revision);
                }
                Ok(result.map(|()| Response::Done))
            }
            Command::LeaseGrant { id, ttl_s } => Ok(self.grant_lease(id, ttl_s)),
            Command::LeaseRevoke { id } => self.revoke_lease(id),
            Command::LeaseExpire { id, .. } => {
                let result = self.revoke_lease(id)?;
                self.store.counters.leases_expired += u64::from(result.is_ok());
                Ok(result)
            }
            Command::LeaseCheckpoint { remaining_s, .. } => {
                for (id, remaining_s) in remaining_s {
                    if self.store.leases.checkpoint(id, remaining_s) {
                        self.lease_feed.push(LeaseChange::Checkpointed { id, remaining_s });
                        self.tables.set_lease(id, self.store.leases.row(id));
                    }
                }
                Ok(Ok(Response::Done))
            }
            Command::Alarm { action, member_id, alarm } => {
                Ok(Ok(Response::Alarm(self.apply_alarm(action, member_id, alarm))))
            }
            Command::MemberAttributes { member_id: VERSION_MEMBER_ID, name, .. } => {
                self.tables.raise_cluster_version(name.parse().unwrap_or(FORMAT_VERSION_MIN));
                Ok(Ok(Response::Done))
            }
            Command::MemberAttributes { member_id, name, client_urls } => {
                self.tables.set_member(member_id, MemberAttributes { name, client_urls });
                Ok(Ok(Response::Done))
            }
            Command::RemoteMembers { ids } => {
                self.tables.set_remote_members(ids);
                Ok(Ok(Response::Done))
            }
            Command::Promote(promote) => {
                self.promote(*promote, index);
                Ok(Ok(Response::Done))
            }
            Command::CompleteFailback { epoch } => {
                self.complete_failback(epoch);
                Ok(Ok(Response::Done))
            }
            Command::Alone(is_alone) => {
                self.set_alone(is_alone);
                Ok(Ok(Response::Done))
            }
            Command::OverQuota { member_id } => {
                self.tables.raise_alarm(member_id, AlarmKind::NoSpace);
                Ok(Err(Rejected::NoSpace))
            }
            Command::SetQuota(quota) => Ok(self.set_quota(&quota).map(|()| Response::Done)),
            Command::OverReserve => Ok(Err(Rejected::SpaceReserved)),
            Command::Migrate(part) => Ok(self.migrate(*part).map(|()| Response::Done)),
            Command::Noop => Ok(Ok(Response::Done)),
            Command::Auth(change) => Ok(self.apply_auth(change, index)),
            // `authorize_and_apply` has unwrapped the outer `As` and rejected a nested one.
            Command::As { .. } => Ok(Err(Rejected::PermissionDenied)),
            Command::InTerm { .. } => Ok(Err(Rejected::StaleTerm)),
            Command::V2(change) => Ok(Ok(match *change {
                v2::Change::Write(write) => Response::V2(Box::new(self.v2.write(&write))),
                v2::Change::Expire { cutoff_ns } => {
                    self.v2.expire(cutoff_ns);
                    Response::Done
                }
            })),
        }
    }

    /// Rejects commands that an active alarm blocks. Alarms are replicated, so all members agree.
    fn check_alarms(&self, command: &Command) -> Result<(), Rejected> {
        if let Command::Txn(txn) = command
            && txn::depth(txn) > txn::TXN_DEPTH_MAX
        {
            return Err(Rejected::TooManyOps);
        }
        let is_data = matches!(
            command,
            Command::Put(_)
                | Command::DeleteRange(_)
                | Command::Txn(_)
                | Command::Compact(_)
                | Command::LeaseGrant { .. }
                | Command::LeaseRevoke { .. }
                | Command::LeaseExpire { .. }
                | Command::V2(_)
        );
        let changes_users =
            matches!(command, Command::Auth(change) if !matches!(change, AuthChange::Login { .. }));
        if (is_data || changes_users) && self.is_migrating() {
            return Err(Rejected::Migrating);
        }
        if is_data && self.tables.has_alarm(AlarmKind::Corrupt) {
            return Err(Rejected::Corrupt);
        }
        if self.tables.has_alarm(AlarmKind::NoSpace)
            && validate::quota_cost_bytes(command) > 0
            && !self.is_restoring()
        {
            return Err(Rejected::NoSpace);
        }
        Ok(())
    }

    fn grant_lease(&mut self, id: LeaseId, ttl_s: i64) -> Result<Response, Rejected> {
        // The leader replaces ID 0 before proposing. Handle it anyway so that apply is total.
        if id == 0 {
            return Err(Rejected::LeaseNotFound);
        }
        if !self.store.leases.grant(id, ttl_s) {
            return Err(Rejected::LeaseExists);
        }
        self.store.counters.leases_granted += 1;
        self.tables.set_lease(id, self.store.leases.row(id));
        self.lease_feed.push(LeaseChange::Granted { id, ttl_s });
        Ok(Response::LeaseGrant { id, ttl_s })
    }

    fn revoke_lease(&mut self, id: LeaseId) -> Outcome<Response> {
        if !self.store.leases.contains(id) {
            return Ok(Err(Rejected::LeaseNotFound));
        }
        let mut writer = Writer::new(&mut self.store);
        writer.delete_attached(id)?;
        writer.finish();
        self.store.counters.leases_revoked += 1;
        self.store.leases.remove(id);
        self.tables.set_lease(id, None);
        self.lease_feed.push(LeaseChange::Revoked { id });
        Ok(Ok(Response::Done))
    }

    fn apply_auth(&mut self, change: AuthChange, index: u64) -> Result<Response, Rejected> {
        if self.cluster_version() >= LIMITS_VERSION {
            self.auth.check_size(&change)?;
        }
        let effect = self.auth.apply(change, index)?;
        for (key, row) in effect.rows {
            self.tables.set(key, row);
        }
        if let Some(change) = effect.login {
            self.login_feed.push(change);
        }
        self.auth_enabled_flag.store(self.auth.is_enabled(), Ordering::Release);
        Ok(Response::Done)
    }

    fn apply_alarm(
        &mut self,
        action: AlarmAction,
        member_id: u64,
        alarm: AlarmKind,
    ) -> Vec<(u64, AlarmKind)> {
        let is_affected = match action {
            _ if alarm.is_state() => false,
            AlarmAction::Activate => {
                self.tables.raise_alarm(member_id, alarm);
                true
            }
            AlarmAction::Deactivate => self.tables.clear_alarm(member_id, alarm),
        };
        if is_affected { vec![(member_id, alarm)] } else { Vec::new() }
    }
}

/// Returns the key if `command` is a put.
fn put_key(command: &Command) -> Option<&[u8]> {
    let command = if let Command::As { command, .. } = command { command } else { command };
    if let Command::Put(put) = command { Some(&put.key) } else { None }
}

#[cfg(test)]
pub(crate) mod tests;

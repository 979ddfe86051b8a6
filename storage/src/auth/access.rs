//! Authorization. All permission checks are made here.
//!
//! | operation | requires |
//! |---|---|
//! | range, watch | READ on the whole range |
//! | put | WRITE; READ with `prev_kv`; WRITE on all keys attached to its lease |
//! | delete | WRITE on the whole range; READ with `prev_kv` |
//! | transaction | READ for compares; the above for **both** branches, recursively |
//! | lease revoke, keep-alive | WRITE on all attached keys |
//! | lease keys, lease list | READ on all keys attached to the lease, or to any lease |
//! | lease grant, TTL, status, members, alarm list | any authenticated user |
//! | get user, get role | being that user, or having that role |
//! | everything else | the root role |

use super::{Auth, AuthChange, Caller, ROOT, tables::User};
use crate::{
    Command, LeaseId, Rejected,
    command::{DeleteRange, Put, Range, Txn, TxnOp},
    lease::LeaseTable,
    mvcc::txn,
    v2,
};

/// An operation to authorize.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum AccessRequest<'a> {
    /// Apply a command.
    Command(&'a Command),
    /// Read a range.
    Range(&'a Range),
    /// Run a read-only transaction.
    Txn(&'a Txn),
    /// Watch a key or range.
    Watch {
        /// First key.
        key: &'a [u8],
        /// Exclusive end. Empty selects a single key; `\0` means unbounded.
        range_end: &'a [u8],
    },
    /// Keep a lease alive.
    LeaseRenew(LeaseId),
    /// List the keys attached to a lease.
    LeaseKeys(LeaseId),
    /// List all leases.
    LeaseList,
    /// An operation open to any authenticated user.
    Authenticated,
    /// An operation that requires root: membership, maintenance, or user and role management.
    Admin,
    /// Get the roles of a user.
    User(&'a str),
    /// Get the permissions of a role.
    Role(&'a str),
}

/// Permission checks for an authenticated user.
struct UserAccess<'a> {
    auth: &'a Auth,
    leases: &'a LeaseTable,
    user: &'a User,
    name: &'a str,
    auth_revision: u64,
}

impl Auth {
    /// Checks whether `caller` is permitted to perform `request`.
    ///
    /// # Errors
    /// [`Rejected::UserEmpty`], [`Rejected::InvalidAuthToken`], [`Rejected::AuthOldRevision`],
    /// [`Rejected::PermissionDenied`].
    pub(crate) fn authorize(
        &self,
        leases: &LeaseTable,
        caller: &Caller,
        request: &AccessRequest<'_>,
    ) -> Result<(), Rejected> {
        if let AccessRequest::Command(command) = request {
            match (command, caller) {
                // Internal commands never run on behalf of a caller.
                (internal, Caller::Anonymous) if is_internal(internal) => return Ok(()),
                (internal, _) if is_internal(internal) => return Err(Rejected::PermissionDenied),
                (Command::As { .. }, _) => return Err(Rejected::PermissionDenied),
                // A login has no identity yet. The password is already verified, and applying the
                // login checks that the auth revision is unchanged.
                (Command::Auth(AuthChange::Login { .. }), _) => return Ok(()),
                _ => {}
            }
        }
        if !self.enabled {
            return Ok(());
        }
        match caller {
            Caller::System => Ok(()),
            Caller::Anonymous => Err(Rejected::UserEmpty),
            Caller::InvalidToken => Err(Rejected::InvalidAuthToken),
            Caller::User { name, auth_revision } => {
                let user = self.users.get(&**name).ok_or(Rejected::PermissionDenied);
                if accesses_keys(request) && *auth_revision < self.revision {
                    return Err(Rejected::AuthOldRevision);
                }
                let access = UserAccess {
                    auth: self,
                    leases,
                    user: user?,
                    name,
                    auth_revision: *auth_revision,
                };
                access.check(request)
            }
        }
    }
}

/// Returns true for commands that only members propose.
fn is_internal(command: &Command) -> bool {
    match command {
        Command::LeaseExpire { .. }
        | Command::LeaseCheckpoint { .. }
        | Command::MemberAttributes { .. }
        | Command::RemoteMembers { .. }
        | Command::Promote(_)
        | Command::CompleteFailback { .. }
        | Command::Alone(_)
        | Command::OverQuota { .. }
        | Command::OverReserve
        | Command::Noop => true,
        Command::V2(change) => matches!(**change, v2::Change::Expire { .. }),
        _ => false,
    }
}

/// Returns true for requests that need credentials from the current auth revision. As in etcd,
/// other requests are checked against the current tables regardless of revision.
fn accesses_keys(request: &AccessRequest<'_>) -> bool {
    match request {
        AccessRequest::Command(command) => matches!(
            command,
            Command::Put(_)
                | Command::DeleteRange(_)
                | Command::Txn(_)
                | Command::LeaseRevoke { .. }
        ),
        AccessRequest::Range(_)
        | AccessRequest::Txn(_)
        | AccessRequest::Watch { .. }
        | AccessRequest::LeaseRenew(_)
        | AccessRequest::LeaseKeys(_)
        | AccessRequest::LeaseList => true,
        AccessRequest::Authenticated
        | AccessRequest::Admin
        | AccessRequest::User(_)
        | AccessRequest::Role(_) => false,
    }
}

impl UserAccess<'_> {
    fn check(&self, request: &AccessRequest<'_>) -> Result<(), Rejected> {
        debug_assert!(!accesses_keys(request) || self.auth_revision >= self.auth.revision);
        if self.user.has_role(ROOT) {
            return Ok(());
        }
        match request {
            AccessRequest::Command(command) => self.check_command(command),
            AccessRequest::Range(range) => self.check_read(&range.key, &range.range_end),
            AccessRequest::Txn(txn) => self.check_txn(txn),
            AccessRequest::Watch { key, range_end } => self.check_read(key, range_end),
            AccessRequest::LeaseRenew(id) => self.check_lease_write(*id),
            AccessRequest::LeaseKeys(id) => self.check_lease_read(*id),
            AccessRequest::LeaseList => {
                self.leases.iter().try_for_each(|lease| self.check_lease_read(lease.id))
            }
            AccessRequest::Authenticated => Ok(()),
            AccessRequest::User(name) if *name == self.name => Ok(()),
            AccessRequest::Role(name) if self.user.has_role(name) => Ok(()),
            AccessRequest::Admin | AccessRequest::User(_) | AccessRequest::Role(_) => {
                Err(Rejected::PermissionDenied)
            }
        }
    }

    fn check_command(&self, command: &Command) -> Result<(), Rejected> {
        match command {
            Command::Put(put) => self.check_put(put),
            Command::DeleteRange(delete) => self.check_delete(delete),
            Command::Txn(txn) => self.check_txn(txn),
            Command::LeaseGrant { .. } => Ok(()),
            Command::LeaseRevoke { id } => self.check_lease_write(*id),
            _ => Err(Rejected::PermissionDenied),
        }
    }

    /// Rejects transactions nested deeper than apply allows, which bounds the recursion.
    fn check_txn(&self, txn: &Txn) -> Result<(), Rejected> {
        if txn::depth(txn) > txn::TXN_DEPTH_MAX {
            return Err(Rejected::TooManyOps);
        }
        self.check_nested_txn(txn)
    }

    fn check_nested_txn(&self, txn: &Txn) -> Result<(), Rejected> {
        for compare in &txn.compare {
            self.check_read(&compare.key, &compare.range_end)?;
        }
        txn.success.iter().chain(&txn.failure).try_for_each(|op| match op {
            TxnOp::Range(range) => self.check_read(&range.key, &range.range_end),
            TxnOp::Put(put) => self.check_put(put),
            TxnOp::DeleteRange(delete) => self.check_delete(delete),
            TxnOp::Txn(child) => self.check_nested_txn(child),
            TxnOp::Empty => Ok(()),
        })
    }

    fn check_put(&self, put: &Put) -> Result<(), Rejected> {
        self.check_write(&put.key, b"")?;
        if put.prev_kv {
            self.check_read(&put.key, b"")?;
        }
        // Otherwise the user could share a lease with keys it may not write.
        if put.lease != 0 { self.check_lease_write(put.lease) } else { Ok(()) }
    }

    fn check_delete(&self, delete: &DeleteRange) -> Result<(), Rejected> {
        self.check_write(&delete.key, &delete.range_end)?;
        if delete.prev_kv { self.check_read(&delete.key, &delete.range_end) } else { Ok(()) }
    }

    fn check_lease_write(&self, id: LeaseId) -> Result<(), Rejected> {
        self.leases.keys(id).try_for_each(|key| self.check_write(key, b""))
    }

    fn check_lease_read(&self, id: LeaseId) -> Result<(), Rejected> {
        self.leases.keys(id).try_for_each(|key| self.check_read(key, b""))
    }

    fn check_read(&self, key: &[u8], range_end: &[u8]) -> Result<(), Rejected> {
        allow_if(self.user.readable.covers(key, range_end))
    }

    fn check_write(&self, key: &[u8], range_end: &[u8]) -> Result<(), Rejected> {
        allow_if(self.user.writable.covers(key, range_end))
    }
}

fn allow_if(is_granted: bool) -> Result<(), Rejected> {
    if is_granted { Ok(()) } else { Err(Rejected::PermissionDenied) }
}

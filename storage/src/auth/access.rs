//! May this caller do that? The only place that decides it.
//!
//! | what | needs |
//! |---|---|
//! | range, watch | READ on all of it |
//! | put | WRITE; READ with `prev_kv`; WRITE on what else hangs on its lease |
//! | delete | WRITE on all of it; READ with `prev_kv` |
//! | transaction | READ for compares; the above for the operations of **both** branches, nested ones too |
//! | lease revoke, keep-alive | WRITE on all its keys |
//! | lease keys, lease list | READ on all its keys, on all keys of all leases |
//! | lease grant, TTL, status, members, alarm list | any user |
//! | own user, own role | the user |
//! | all else | the role root |

use super::{Auth, AuthChange, Caller, ROOT, tables::User};
use crate::{
    Command, LeaseId, Rejected,
    command::{DeleteRange, Put, Range, Txn, TxnOp},
    lease::LeaseTable,
    mvcc::txn,
    v2,
};

/// What somebody wants.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum AccessRequest<'a> {
    /// To run a command.
    Command(&'a Command),
    /// To read.
    Range(&'a Range),
    /// To run a transaction of reads.
    Txn(&'a Txn),
    /// To see the changes of a key or range (in etcd's convention) from now on.
    Watch {
        /// First key.
        key: &'a [u8],
        /// Exclusive end; empty: one key; `\0`: no end.
        range_end: &'a [u8],
    },
    /// To keep a lease alive.
    LeaseRenew(LeaseId),
    /// To see the keys of a lease.
    LeaseKeys(LeaseId),
    /// To see all leases.
    LeaseList,
    /// Something open to every user.
    Authenticated,
    /// Something for root only: members, maintenance, users and roles.
    Admin,
    /// To see the roles of a user.
    User(&'a str),
    /// To see the permissions of a role.
    Role(&'a str),
}

/// A caller that is a user, while authentication is on.
struct UserAccess<'a> {
    auth: &'a Auth,
    leases: &'a LeaseTable,
    user: &'a User,
    name: &'a str,
    auth_revision: u64,
}

impl Auth {
    /// Decides whether `caller` may do `ask`.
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
                // What members do by themselves is never done for somebody.
                (internal, Caller::Anonymous) if is_internal(internal) => return Ok(()),
                (internal, _) if is_internal(internal) => return Err(Rejected::PermissionDenied),
                (Command::As { .. }, _) => return Err(Rejected::PermissionDenied),
                // Who logs in has no name yet; the password was checked, and the change checks
                // that nothing has changed since.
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

/// Commands that no client sends.
fn is_internal(command: &Command) -> bool {
    match command {
        Command::LeaseExpire { .. }
        | Command::LeaseCheckpoint { .. }
        | Command::MemberAttributes { .. }
        | Command::RemoteMembers { .. }
        | Command::Noop => true,
        Command::V2(change) => matches!(**change, v2::Change::Expire { .. }),
        _ => false,
    }
}

/// Rights on keys are those of the revision that the caller has proven himself at; what needs
/// root or any user goes by the present tables, as in etcd.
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
            AccessRequest::Command(command) => self.command(command),
            AccessRequest::Range(range) => self.check_read(&range.key, &range.range_end),
            AccessRequest::Txn(txn) => self.txn(txn),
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

    fn command(&self, command: &Command) -> Result<(), Rejected> {
        match command {
            Command::Put(put) => self.put(put),
            Command::DeleteRange(delete) => self.delete(delete),
            Command::Txn(txn) => self.txn(txn),
            Command::LeaseGrant { .. } => Ok(()),
            Command::LeaseRevoke { id } => self.check_lease_write(*id),
            _ => Err(Rejected::PermissionDenied),
        }
    }

    /// Deeper transactions than apply runs are refused, so the recursion is bounded.
    fn txn(&self, txn: &Txn) -> Result<(), Rejected> {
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
            TxnOp::Put(put) => self.put(put),
            TxnOp::DeleteRange(delete) => self.delete(delete),
            TxnOp::Txn(child) => self.check_nested_txn(child),
            TxnOp::Empty => Ok(()),
        })
    }

    fn put(&self, put: &Put) -> Result<(), Rejected> {
        self.check_write(&put.key, b"")?;
        if put.prev_kv {
            self.check_read(&put.key, b"")?;
        }
        // Otherwise the lease would delete what this user may not write.
        if put.lease != 0 { self.check_lease_write(put.lease) } else { Ok(()) }
    }

    fn delete(&self, delete: &DeleteRange) -> Result<(), Rejected> {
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

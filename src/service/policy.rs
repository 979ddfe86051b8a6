//! Restrictions on network clients that apply whether or not etcd authentication is enabled.
//!
//! A request must pass both this policy and `Auth::authorize`. The policy is a pure function of
//! the request, the certificate and the keys attached to a lease. It runs on the member that
//! receives the request, so a role is never replicated.

use tripod_common::role::ClientRole;
use tripod_storage::{
    LeaseId,
    auth::{AccessRequest, Caller},
    command::{Command, Range, Txn, TxnOp},
};

use super::{Error, reserved};
use crate::config::{Config, Orchestrator};

/// Reports whether a lease has a key with the given prefix.
pub(super) type LeaseHasPrefix<'a> = &'a dyn Fn(LeaseId, &str) -> bool;

/// What a client may do, in addition to the limits of its etcd user.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum AccessPolicy {
    /// No restrictions, as in etcd.
    #[default]
    Open,
    /// Anonymous callers may not use Kubernetes objects. See [`reserved`].
    ReservedKeys {
        /// Whether they may still manage members and users, and read all but the secrets.
        allows_admin: bool,
        /// Whether this is the development cluster, where a listing omits secrets instead of failing,
        /// and errors name the owner's certificate.
        is_dev: bool,
    },
    /// The client is limited to the role of its certificate. Without a role, it may do nothing.
    Role(Option<ClientRole>),
}

impl AccessPolicy {
    /// Returns the policy of the client port for a connection whose role is not known yet.
    pub(crate) fn from_config(config: &Config) -> Self {
        if config.client_cert_roles {
            Self::Role(None)
        } else if config.orchestrator.listen.is_empty() {
            Self::Open
        } else {
            let Orchestrator { allow_anonymous_admin, is_demo, .. } = config.orchestrator;
            Self::ReservedKeys { allows_admin: allow_anonymous_admin, is_dev: is_demo }
        }
    }

    /// Returns `error`, or what takes its place in the development cluster.
    pub(super) fn refusal(self, error: Error) -> Error {
        if matches!(self, Self::ReservedKeys { is_dev: true, .. }) {
            Error::OwnerOnly
        } else {
            error
        }
    }

    /// Returns whether `caller` gets `range` without its secrets. [`Self::check`] still refuses it, so
    /// that a path that does not omit them cannot reveal them.
    pub(super) fn omits_secrets(self, caller: &Caller, range: &Range) -> bool {
        matches!(self, Self::ReservedKeys { is_dev: true, .. })
            && !reserved::is_authenticated(caller)
            && reserved::secrets_within(range).next().is_some()
    }

    /// Checks whether `caller` may change members or users, either of which leads to all keys.
    ///
    /// # Errors
    /// Returns [`Error::ReservedAdmin`] or [`Error::OwnerOnly`].
    pub(crate) fn check_admin(self, caller: &Caller) -> Result<(), Error> {
        if matches!(self, Self::ReservedKeys { allows_admin: false, .. })
            && !reserved::is_authenticated(caller)
        {
            return Err(self.refusal(Error::ReservedAdmin));
        }
        Ok(())
    }

    /// Checks whether `caller` may perform `access`. The system is never restricted.
    ///
    /// # Errors
    /// Returns [`Error::Reserved`], [`Error::ReservedAdmin`], [`Error::OwnerOnly`] or
    /// [`Error::Role`].
    pub(super) fn check(
        self,
        caller: &Caller,
        access: &AccessRequest<'_>,
        lease_has_prefix: LeaseHasPrefix<'_>,
    ) -> Result<(), Error> {
        match self {
            Self::Open | Self::Role(Some(ClientRole::Operator)) => Ok(()),
            _ if *caller == Caller::System => Ok(()),
            Self::ReservedKeys { .. } if reserved::is_authenticated(caller) => Ok(()),
            Self::ReservedKeys { allows_admin, is_dev } => match access {
                AccessRequest::Command(Command::Auth(_) | Command::SetQuota(_)) => {
                    self.check_admin(caller)
                }
                _ if reserved::is_restricted(
                    access,
                    if allows_admin || is_dev {
                        &reserved::SECRET_PREFIXES
                    } else {
                        &[reserved::ROOT]
                    },
                    lease_has_prefix,
                ) =>
                {
                    Err(self.refusal(Error::Reserved))
                }
                _ => Ok(()),
            },
            Self::Role(role) => Ok(required_role(access, lease_has_prefix).require(role)?),
        }
    }
}

/// Returns the lowest role that may perform `access`. Anything not listed needs the operator.
fn required_role(access: &AccessRequest<'_>, lease_has_prefix: LeaseHasPrefix<'_>) -> ClientRole {
    let lease = |id, role| operator_if(lease_has_prefix(id, reserved::ROOT), role);
    match *access {
        AccessRequest::Authenticated => ClientRole::Member,
        AccessRequest::Range(range) => to_read(&range.key, &range.range_end),
        AccessRequest::Watch { key, range_end } => to_read(key, range_end),
        AccessRequest::Txn(txn) => to_run(txn),
        AccessRequest::LeaseList => ClientRole::Viewer,
        AccessRequest::LeaseKeys(id) => lease(id, ClientRole::Viewer),
        AccessRequest::LeaseRenew(id) => lease(id, ClientRole::Application),
        AccessRequest::Command(command) => match command {
            Command::Put(put) => to_write(&put.key, b""),
            Command::DeleteRange(delete) => to_write(&delete.key, &delete.range_end),
            // Even a transaction that only reads takes space in the log.
            Command::Txn(txn) => to_run(txn).max(ClientRole::Application),
            Command::LeaseGrant { .. } => ClientRole::Application,
            Command::LeaseRevoke { id } => lease(*id, ClientRole::Application),
            _ => ClientRole::Operator,
        },
        _ => ClientRole::Operator,
    }
}

fn operator_if(is_reserved: bool, otherwise: ClientRole) -> ClientRole {
    if is_reserved { ClientRole::Operator } else { otherwise }
}

fn to_read(key: &[u8], range_end: &[u8]) -> ClientRole {
    operator_if(reserved::is_reserved(key, range_end), ClientRole::Viewer)
}

fn to_write(key: &[u8], range_end: &[u8]) -> ClientRole {
    operator_if(reserved::is_reserved(key, range_end), ClientRole::Application)
}

/// Covers the compares and both branches. Recursion is safe because validation limits nesting.
fn to_run(txn: &Txn) -> ClientRole {
    let compares = txn.compare.iter().map(|compare| to_read(&compare.key, &compare.range_end));
    let operations = txn.success.iter().chain(&txn.failure).map(|operation| match operation {
        TxnOp::Range(range) => to_read(&range.key, &range.range_end),
        TxnOp::Put(put) => to_write(&put.key, b""),
        TxnOp::DeleteRange(delete) => to_write(&delete.key, &delete.range_end),
        TxnOp::Txn(nested) => to_run(nested),
        TxnOp::Empty => ClientRole::Viewer,
    });
    compares.chain(operations).fold(ClientRole::Viewer, Ord::max)
}

#[cfg(test)]
mod tests {
    use ClientRole::{Application, Member, Operator, Viewer};
    use tripod_storage::command::{Compact, Compare, CompareTarget, DeleteRange, Put, Range};

    use super::*;

    /// A lease with a key under `/registry/`.
    const RESERVED_LEASE: LeaseId = 7;

    /// Returns the lowest role that the policy admits, and checks that it admits all higher ones.
    fn lowest_role(access: AccessRequest<'_>) -> ClientRole {
        let has_prefix = |id, prefix: &str| id == RESERVED_LEASE && prefix == "/registry/";
        let admits =
            |role| AccessPolicy::Role(role).check(&Caller::Anonymous, &access, &has_prefix).is_ok();
        assert!(!admits(None), "{access:?} is open to certificates without a role");
        let lowest = ClientRole::ALL.into_iter().find(|role| admits(Some(*role))).unwrap();
        assert!(ClientRole::ALL.into_iter().all(|role| admits(Some(role)) == (role >= lowest)));
        lowest
    }

    #[test]
    fn ranges_that_overlap_the_registry_need_the_operator() {
        for (key, end, is_reserved) in [
            ("a", "", false),
            ("a", "\0", false),
            ("/registry", "", false),
            ("/", "/registry/", false),
            ("/registry0", "\0", false),
            ("/registry/pods/default/a", "", true),
            ("/registry/x", "/registry/y", true),
            ("/", "0", true),
            ("\0", "\0", true),
        ] {
            let (read, write) =
                if is_reserved { (Operator, Operator) } else { (Viewer, Application) };
            let count = Range {
                key: key.into(),
                range_end: end.into(),
                count_only: true,
                ..Range::default()
            };
            assert_eq!(lowest_role(AccessRequest::Range(&count)), read, "{key:?} {end:?}");
            let watch = AccessRequest::Watch { key: key.as_bytes(), range_end: end.as_bytes() };
            assert_eq!(lowest_role(watch), read, "{key:?} {end:?}");
            let target = CompareTarget::Version(1);
            let compare = Compare { result: 0, target, key: key.into(), range_end: end.into() };
            let txn = Txn { compare: vec![compare], ..Txn::default() };
            assert_eq!(lowest_role(AccessRequest::Txn(&txn)), read, "{key:?} {end:?}");
            let delete = DeleteRange { key: key.into(), range_end: end.into(), prev_kv: false };
            let inner = Txn { failure: vec![TxnOp::DeleteRange(delete.clone())], ..Txn::default() };
            let nested = Txn { success: vec![TxnOp::Txn(inner)], ..Txn::default() };
            for command in [Command::DeleteRange(delete), Command::Txn(nested)] {
                assert_eq!(lowest_role(AccessRequest::Command(&command)), write, "{command:?}");
            }
        }
    }

    #[test]
    fn each_operation_has_a_lowest_role() {
        for (command, want) in [
            (Command::Put(Put::new("a", "")), Application),
            (Command::Put(Put::new("/registry/a", "")), Operator),
            (Command::Txn(Txn::default()), Application),
            (Command::LeaseGrant { id: 1, ttl_s: 1 }, Application),
            (Command::LeaseRevoke { id: 1 }, Application),
            (Command::LeaseRevoke { id: RESERVED_LEASE }, Operator),
            (Command::Compact(Compact { revision: 1 }), Operator),
        ] {
            assert_eq!(lowest_role(AccessRequest::Command(&command)), want, "{command:?}");
        }
        for (access, want) in [
            (AccessRequest::Authenticated, Member),
            (AccessRequest::LeaseList, Viewer),
            (AccessRequest::LeaseKeys(1), Viewer),
            (AccessRequest::LeaseKeys(RESERVED_LEASE), Operator),
            (AccessRequest::LeaseRenew(1), Application),
            (AccessRequest::LeaseRenew(RESERVED_LEASE), Operator),
            (AccessRequest::User("a"), Operator),
            (AccessRequest::Role("a"), Operator),
            (AccessRequest::Admin, Operator),
        ] {
            assert_eq!(lowest_role(access), want, "{access:?}");
        }
    }
}

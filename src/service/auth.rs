//! The auth API, and authorization of client calls.
//!
//! Every [`Service`] operation is authorized for its [`Caller`]. Writes are checked at apply time,
//! using the caller that [`Service::attach_caller`] adds to the command, and reads are checked under
//! the read lock. An embedding application's client acts as the system, which has full access.

use std::sync::Arc;

use futures::future::BoxFuture;
use tripod_common::role::ClientRole;
use tripod_raft::ProposeResponse;
use tripod_storage::{
    Rejected,
    apply::StateMachine,
    auth::{AccessRequest, AuthChange, Caller, PasswordHash, Permission},
    command::Command,
};

use super::{AccessPolicy, ClientResult, Error, Header, Service, reserved};
use crate::auth::{Busy, Credentials, TokenError};

/// Maximum password checks per login. A concurrent auth change forces a retry.
const LOGIN_ATTEMPTS_MAX: usize = 10;
/// Shorter passwords log a warning. They are still accepted, because etcd clients rely on that and
/// the length of a pre-hashed password is unknown.
const PASSWORD_BYTES_RECOMMENDED: usize = 8;
/// Maximum length of a user or role name. Names are keys in etcd's database, so a snapshot could
/// not hold a longer one.
const NAME_BYTES_MAX: usize = 32 << 10;

/// Authentication status (etcd `AuthStatusResponse`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AuthStatus {
    /// Whether authentication is enabled.
    pub enabled: bool,
    /// The auth revision. It starts at 1 and increases with every user or role change.
    pub revision: u64,
}

impl From<Busy> for Error {
    fn from(_: Busy) -> Self {
        Self::TooManyRequests
    }
}

impl From<TokenError> for Error {
    fn from(error: TokenError) -> Self {
        Self::Token(error)
    }
}

fn check_name_length(name: &str) -> Result<(), Error> {
    if name.len() > NAME_BYTES_MAX { Err(Error::TooLarge) } else { Ok(()) }
}

impl Service {
    /// Returns a client that acts as `caller`.
    #[must_use]
    pub fn with_caller(&self, caller: Caller) -> Self {
        Self { caller, ..self.clone() }
    }

    /// Returns a client that is restricted by `policy` unless it acts as the system.
    #[must_use]
    pub(crate) fn with_policy(&self, policy: AccessPolicy) -> Self {
        Self { policy, ..self.clone() }
    }

    pub(crate) fn policy(&self) -> AccessPolicy {
        self.policy
    }

    /// Returns the caller that this client acts as.
    #[must_use]
    pub fn caller(&self) -> &Caller {
        &self.caller
    }

    /// Returns whether authentication is enabled in this member's applied state.
    #[must_use]
    pub fn auth_enabled(&self) -> bool {
        self.auth.is_enabled()
    }

    /// Resolves credentials to a caller.
    pub(crate) async fn resolve_caller(&self, credentials: Credentials<'_>) -> Caller {
        self.auth.caller(credentials).await
    }

    /// Authorizes `access` against this member's current state.
    ///
    /// # Errors
    /// Returns [`Error::Rejected`], [`Error::Reserved`] or [`Error::Role`] if access is denied.
    pub(crate) fn check_permission(&self, access: &AccessRequest<'_>) -> Result<(), Error> {
        self.authorize(&self.node.state().read(), access)
    }

    /// Like [`Service::check_permission`], for callers that already hold the state lock.
    pub(super) fn authorize(
        &self,
        state: &StateMachine,
        access: &AccessRequest<'_>,
    ) -> Result<(), Error> {
        state.authorize(&self.caller, access)?;
        self.policy.check(&self.caller, access, &|id, prefix| state.lease_has_prefix(id, prefix))
    }

    /// Checks only the access policy. Takes the state lock only for requests about a lease.
    fn check_policy(&self, access: &AccessRequest<'_>) -> Result<(), Error> {
        let has_prefix = |id, prefix: &str| self.node.state().read().lease_has_prefix(id, prefix);
        self.policy.check(&self.caller, access, &has_prefix)
    }

    /// Waits for a ReadIndex if the policy depends on the keys attached to a lease, because
    /// a lagging member would miss a reserved key.
    pub(super) async fn sync_lease_keys(&self) -> Result<(), Error> {
        if self.policy == AccessPolicy::Role(Some(ClientRole::Application)) {
            self.submitter.read_index().await?;
        }
        Ok(())
    }

    /// Denies anonymous callers access to reserved keys.
    pub(super) fn check_reserved_access(&self) -> Result<(), Error> {
        if matches!(self.policy, AccessPolicy::ReservedKeys { .. })
            && !reserved::is_authenticated(&self.caller)
        {
            Err(self.policy.refusal(Error::Reserved))
        } else {
            Ok(())
        }
    }

    /// Like [`Service::check_permission`], but on denial waits for a ReadIndex and checks
    /// again, since the permission may have just been granted through another member.
    pub(super) async fn check_permission_synced(
        &self,
        access: &AccessRequest<'_>,
    ) -> Result<(), Error> {
        if self.check_permission(access).is_ok() {
            return Ok(());
        }
        Box::pin(self.submitter.read_index()).await?;
        self.check_permission(access)
    }

    /// Wraps `command` with the caller's identity if the caller is the system or authentication is
    /// enabled. Unauthorized commands fail here and never reach the log.
    pub(super) async fn attach_caller(&self, command: &mut Command) -> Result<(), Error> {
        if self.caller != Caller::System {
            if !self.auth.is_enabled() {
                return self.check_policy(&AccessRequest::Command(command));
            }
            self.check_permission_synced(&AccessRequest::Command(command)).await?;
        }
        let inner = Box::new(std::mem::replace(command, Command::Noop));
        *command = Command::As { caller: self.caller.clone(), command: inner };
        Ok(())
    }

    /// Proposes a command as the system, regardless of this client's caller. It is queued before
    /// this returns, and dropping the future does not cancel it.
    pub(crate) fn propose_as_system(
        &self,
        command: Command,
    ) -> BoxFuture<'static, Result<ProposeResponse, Error>> {
        let command = Command::As { caller: Caller::System, command: Box::new(command) };
        let response = self.submitter.propose(command);
        Box::pin(async move { Ok(response.await?) })
    }

    async fn change_auth(&self, change: AuthChange) -> ClientResult<()> {
        let (header, _) = self.propose(Command::Auth(change)).await?;
        Ok((header, ()))
    }

    /// Performs a linearizable read of the auth tables or the quotas.
    pub(super) async fn read_auth<T>(
        &self,
        access: AccessRequest<'_>,
        read: impl FnOnce(&StateMachine) -> Result<T, Rejected>,
    ) -> ClientResult<T> {
        self.check_not_learner()?;
        self.submitter.read_index().await?;
        let (revision, response) = {
            let state = self.node.state().read();
            self.authorize(&state, &access)?;
            (state.revision(), read(&state))
        };
        Ok((self.header(revision), response?))
    }

    /// Enables authentication. The root user must exist and have the root role.
    ///
    /// # Errors
    /// Returns [`Rejected::RootUserMissing`] or [`Rejected::RootRoleMissing`], or fails if the
    /// cluster is unavailable.
    pub async fn auth_enable(&self) -> ClientResult<()> {
        self.change_auth(AuthChange::Enable).await
    }

    /// Disables authentication and invalidates all tokens.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable.
    pub async fn auth_disable(&self) -> ClientResult<()> {
        self.change_auth(AuthChange::Disable).await
    }

    /// Returns the authentication status.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable.
    pub async fn auth_status(&self) -> ClientResult<AuthStatus> {
        self.check_not_learner()?;
        self.submitter.read_index().await?;
        self.check_policy(&AccessRequest::Authenticated)?;
        let state = self.node.state().read();
        // As in etcd 3.7, a client may ask whether it must log in. A bad token still fails.
        if self.caller != Caller::Anonymous {
            state.authorize(&self.caller, &AccessRequest::Authenticated)?;
        }
        let (enabled, revision) = (state.is_auth_enabled(), state.auth_revision());
        Ok((self.header(state.revision()), AuthStatus { enabled, revision }))
    }

    /// Verifies a password and returns a token that is valid on every member.
    ///
    /// # Errors
    /// Returns [`Rejected::AuthFailed`], [`Rejected::AuthNotEnabled`] or
    /// [`Rejected::NoPasswordUser`], and [`Error::TooManyRequests`] if too many logins are pending.
    /// Also fails if the cluster is unavailable.
    pub async fn authenticate(&self, name: &str, password: &str) -> ClientResult<String> {
        self.check_not_learner()?;
        self.check_policy(&AccessRequest::Authenticated)?;
        self.submitter.read_index().await?;
        let (name, password): (Arc<str>, Arc<str>) = (name.into(), password.into());
        for _ in 0..LOGIN_ATTEMPTS_MAX {
            let (auth_revision, hash) = {
                let state = self.node.state().read();
                (state.auth_revision(), state.password_hash(&name)?)
            };
            if !self.auth.hasher().verify(password.clone(), hash).await? {
                return Err(Rejected::AuthFailed.into());
            }
            let pending = self.auth.issue(&name, auth_revision)?;
            let (name, token) = (name.clone(), pending.digest);
            let login = Command::Auth(AuthChange::Login { name, auth_revision, token });
            let ProposeResponse { applied, term, index } = self.submitter.propose(login).await?;
            match applied.outcome {
                Ok(_) => {
                    let header = Header {
                        raft_term: self.node.client_term(term),
                        ..self.header(applied.revision)
                    };
                    return Ok((header, pending.token(index)));
                }
                Err(Rejected::AuthOldRevision) => {}
                Err(rejected) => return Err(rejected.into()),
            }
        }
        Err(Error::TooManyRequests)
    }

    /// Adds a user. A user without a password can authenticate only by certificate.
    ///
    /// # Errors
    /// Returns [`Rejected::UserExists`], [`Rejected::UserEmpty`] or [`Error::TooLarge`], or fails
    /// if the cluster is unavailable.
    pub async fn user_add(&self, name: &str, password: Option<&str>) -> ClientResult<()> {
        check_name_length(name)?;
        let password = match password {
            Some(password) => Some(self.hash_password(name, password).await?),
            None => None,
        };
        self.change_auth(AuthChange::UserAdd { name: name.to_owned(), password }).await
    }

    /// Changes a user's password and invalidates their tokens.
    ///
    /// # Errors
    /// Returns [`Rejected::UserNotFound`], or fails if the cluster is unavailable.
    pub async fn user_change_password(&self, name: &str, password: &str) -> ClientResult<()> {
        let hash = self.hash_password(name, password).await?;
        self.user_set_password_hash(name, Some(hash)).await
    }

    /// Like [`Service::user_change_password`], but takes a bcrypt hash. `None` represents an
    /// undecodable hash.
    ///
    /// # Errors
    /// Returns [`Rejected::UserNotFound`], or [`Rejected::NoPasswordUser`] for `None`. Also fails
    /// if the cluster is unavailable.
    pub async fn user_set_password_hash(
        &self,
        name: &str,
        password: Option<PasswordHash>,
    ) -> ClientResult<()> {
        self.change_auth(AuthChange::UserChangePassword { name: name.to_owned(), password }).await
    }

    /// Hashes a password. Permission is checked first so that unauthorized callers cannot consume
    /// CPU.
    async fn hash_password(&self, name: &str, password: &str) -> Result<PasswordHash, Error> {
        self.check_permission_synced(&AccessRequest::Admin).await?;
        if password.len() < PASSWORD_BYTES_RECOMMENDED {
            tracing::warn!(
                name,
                "weak password set for user; use at least {PASSWORD_BYTES_RECOMMENDED} bytes"
            );
        }
        Ok(self.auth.hasher().hash(password.to_owned()).await?)
    }

    /// Deletes a user and invalidates their tokens.
    ///
    /// # Errors
    /// Returns [`Rejected::UserNotFound`], or [`Rejected::InvalidAuthManagement`] for root while
    /// authentication is enabled. Also fails if the cluster is unavailable.
    pub async fn user_delete(&self, name: &str) -> ClientResult<()> {
        self.change_auth(AuthChange::UserDelete { name: name.to_owned() }).await
    }

    /// Returns the names of a user's roles.
    ///
    /// # Errors
    /// Returns [`Rejected::UserNotFound`], or fails if the cluster is unavailable.
    pub async fn user_get(&self, name: &str) -> ClientResult<Vec<String>> {
        self.read_auth(AccessRequest::User(name), |state| state.user_roles(name)).await
    }

    /// Returns the names of all users.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable.
    pub async fn user_list(&self) -> ClientResult<Vec<String>> {
        self.read_auth(AccessRequest::Admin, |state| Ok(state.users())).await
    }

    /// Grants a role to a user.
    ///
    /// # Errors
    /// Returns [`Rejected::UserNotFound`] or [`Rejected::RoleNotFound`], or fails if the cluster is
    /// unavailable.
    pub async fn user_grant_role(&self, user: &str, role: &str) -> ClientResult<()> {
        let (user, role) = (user.to_owned(), role.to_owned());
        self.change_auth(AuthChange::UserGrantRole { user, role }).await
    }

    /// Revokes a role from a user.
    ///
    /// # Errors
    /// Returns [`Rejected::UserNotFound`], [`Rejected::RoleNotGranted`] or
    /// [`Rejected::InvalidAuthManagement`], or fails if the cluster is unavailable.
    pub async fn user_revoke_role(&self, user: &str, role: &str) -> ClientResult<()> {
        let (user, role) = (user.to_owned(), role.to_owned());
        self.change_auth(AuthChange::UserRevokeRole { user, role }).await
    }

    /// Adds a role with no permissions.
    ///
    /// # Errors
    /// Returns [`Rejected::RoleExists`], [`Rejected::RoleEmpty`] or [`Error::TooLarge`], or fails
    /// if the cluster is unavailable.
    pub async fn role_add(&self, name: &str) -> ClientResult<()> {
        check_name_length(name)?;
        self.change_auth(AuthChange::RoleAdd { name: name.to_owned() }).await
    }

    /// Deletes a role and revokes it from all users.
    ///
    /// # Errors
    /// Returns [`Rejected::RoleNotFound`] or [`Rejected::InvalidAuthManagement`], or fails if the
    /// cluster is unavailable.
    pub async fn role_delete(&self, name: &str) -> ClientResult<()> {
        self.change_auth(AuthChange::RoleDelete { name: name.to_owned() }).await
    }

    /// Returns a role's permissions, sorted by key.
    ///
    /// # Errors
    /// Returns [`Rejected::RoleNotFound`], or fails if the cluster is unavailable.
    pub async fn role_get(&self, name: &str) -> ClientResult<Vec<Permission>> {
        self.read_auth(AccessRequest::Role(name), |state| state.role_permissions(name)).await
    }

    /// Returns the names of all roles.
    ///
    /// # Errors
    /// Fails if the cluster is unavailable.
    pub async fn role_list(&self) -> ClientResult<Vec<String>> {
        self.read_auth(AccessRequest::Admin, |state| Ok(state.roles())).await
    }

    /// Grants a permission to a role.
    ///
    /// # Errors
    /// Returns [`Rejected::RoleNotFound`], [`Rejected::PermissionNotGiven`] for `None`, or
    /// [`Rejected::InvalidAuthManagement`] for an empty range. Also fails if the cluster is
    /// unavailable.
    pub async fn role_grant_permission(
        &self,
        name: &str,
        permission: Option<Permission>,
    ) -> ClientResult<()> {
        let name = name.to_owned();
        self.change_auth(AuthChange::RoleGrantPermission { name, permission }).await
    }

    /// Revokes the permission with exactly this `key` and `range_end` from a role.
    ///
    /// # Errors
    /// Returns [`Rejected::RoleNotFound`] or [`Rejected::PermissionNotGranted`], or fails if the
    /// cluster is unavailable.
    pub async fn role_revoke_permission(
        &self,
        name: &str,
        key: impl Into<bytes::Bytes>,
        range_end: impl Into<bytes::Bytes>,
    ) -> ClientResult<()> {
        let (name, key, range_end) = (name.to_owned(), key.into(), range_end.into());
        self.change_auth(AuthChange::RoleRevokePermission { name, key, range_end }).await
    }
}

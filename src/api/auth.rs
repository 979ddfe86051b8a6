//! Users, roles and permissions, which apply to the clients of the member's network ports.

use std::ops::Bound;

use bytes::Bytes;
use tripod_storage::auth;

use super::{
    Client, Error,
    connection::MemberClient,
    error::Operation::{Read, Write},
    request::{Keys, key_selectors},
};

/// What a [`Permission`] allows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Access {
    /// Reads and watches.
    Read = 0,
    /// Puts and deletes.
    Write = 1,
    /// Both.
    ReadWrite = 2,
}

/// Access to a key or range (etcd `Permission`). It allows reading unless [`Permission::allow`]
/// says otherwise.
///
/// # Examples
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
/// # let client = tripod.client();
/// use tripod::admin::{Access, Permission};
///
/// let jobs = Permission::prefix("jobs/").allow(Access::ReadWrite);
/// client.role_add("worker").await?;
/// client.role_grant_permission("worker", jobs.clone()).await?;
/// assert_eq!(client.role_permissions("worker").await?, [jobs]);
/// # Ok(tripod.shutdown().await?) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
#[must_use]
pub struct Permission {
    access: Access,
    key: Bytes,
    range_end: Bytes,
}

impl Permission {
    key_selectors!();

    fn select(Keys { key, range_end }: Keys) -> Self {
        Self { access: Access::Read, key, range_end }
    }

    /// Sets what the permission allows.
    pub fn allow(self, access: Access) -> Self {
        Self { access, ..self }
    }

    /// Returns what the permission allows.
    #[must_use]
    pub fn access(&self) -> Access {
        self.access
    }

    /// Returns the first key and the end of the range.
    #[must_use]
    pub fn bounds(&self) -> (&[u8], Bound<&[u8]>) {
        let end = match &self.range_end[..] {
            [] => Bound::Included(&self.key[..]),
            [0] => Bound::Unbounded,
            end => Bound::Excluded(end),
        };
        (&self.key, end)
    }

    /// Returns `None` for a type that etcd clients can store, but that allows nothing.
    fn from_wire(auth::Permission { kind, key, range_end }: auth::Permission) -> Option<Self> {
        let all = [Access::Read, Access::Write, Access::ReadWrite];
        let access = all.into_iter().find(|access| *access as i32 == kind)?;
        Some(Self { access, key, range_end })
    }
}

/// How a user logs in. The password is left out of debug output.
#[derive(Clone, Copy)]
#[non_exhaustive]
pub enum Login<'a> {
    /// With this password, or with a client certificate.
    Password(&'a str),
    /// Only with a client certificate whose common name is the user's name.
    CertificateOnly,
}

impl std::fmt::Debug for Login<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Password(_) => "Password(..)",
            Self::CertificateOnly => "CertificateOnly",
        })
    }
}

/// # Users and roles
///
/// All of these calls fail if the cluster is unavailable. They fail with
/// [`NotFound`](super::ErrorKind::NotFound) for a user, role or grant that does not exist, and with
/// [`AlreadyExists`](super::ErrorKind::AlreadyExists) for a name that is taken.
impl Client {
    /// Requires network clients to authenticate. This client keeps its full access.
    ///
    /// # Errors
    /// Fails unless the user `root` exists and has the role `root`.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// use tripod::admin::Login;
    ///
    /// client.user_add("root", Login::CertificateOnly).await?;
    /// client.user_grant_role("root", "root").await?;
    /// client.auth_enable().await?;
    /// assert!(client.is_auth_enabled().await?);
    /// client.auth_disable().await?;
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub async fn auth_enable(&self) -> Result<(), Error> {
        let call = async |member: MemberClient| member.auth_enable().await;
        self.call(Write("enable authentication"), call).await.map(drop)
    }

    /// Disables authentication and invalidates all tokens.
    pub async fn auth_disable(&self) -> Result<(), Error> {
        let call = async |member: MemberClient| member.auth_disable().await;
        self.call(Write("disable authentication"), call).await.map(drop)
    }

    /// Returns whether authentication is enabled.
    pub async fn is_auth_enabled(&self) -> Result<bool, Error> {
        let call = async |member: MemberClient| member.auth_status().await;
        Ok(self.call(Read("read authentication status"), call).await?.1.enabled)
    }

    /// Adds a user without roles.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// use tripod::admin::Login;
    ///
    /// client.user_add("alice", Login::Password("correct horse")).await?;
    /// assert_eq!(client.user_list().await?, ["alice"]);
    /// client.user_change_password("alice", "battery staple").await?;
    /// client.user_delete("alice").await?;
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub async fn user_add(&self, name: &str, login: Login<'_>) -> Result<(), Error> {
        let name = name.to_owned();
        let password = match login {
            Login::Password(password) => Some(password.to_owned()),
            Login::CertificateOnly => None,
        };
        let call =
            async move |member: MemberClient| member.user_add(&name, password.as_deref()).await;
        self.call(Write("add user"), call).await.map(drop)
    }

    /// Changes a user's password and invalidates their tokens.
    pub async fn user_change_password(&self, name: &str, password: &str) -> Result<(), Error> {
        let (name, password) = (name.to_owned(), password.to_owned());
        let call =
            async move |member: MemberClient| member.user_change_password(&name, &password).await;
        self.call(Write("change password"), call).await.map(drop)
    }

    /// Deletes a user and invalidates their tokens. `root` cannot be deleted while authentication
    /// is enabled.
    pub async fn user_delete(&self, name: &str) -> Result<(), Error> {
        let name = name.to_owned();
        let call = async move |member: MemberClient| member.user_delete(&name).await;
        self.call(Write("delete user"), call).await.map(drop)
    }

    /// Returns the names of all users.
    pub async fn user_list(&self) -> Result<Vec<String>, Error> {
        let call = async |member: MemberClient| member.user_list().await;
        Ok(self.call(Read("list users"), call).await?.1)
    }

    /// Returns the names of a user's roles.
    pub async fn user_roles(&self, name: &str) -> Result<Vec<String>, Error> {
        let name = name.to_owned();
        let call = async move |member: MemberClient| member.user_get(&name).await;
        Ok(self.call(Read("read user"), call).await?.1)
    }

    /// Grants a role to a user.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// client.user_add("alice", tripod::admin::Login::CertificateOnly).await?;
    /// client.role_add("worker").await?;
    /// client.user_grant_role("alice", "worker").await?;
    /// assert_eq!(client.user_roles("alice").await?, ["worker"]);
    ///
    /// client.user_revoke_role("alice", "worker").await?;
    /// client.role_delete("worker").await?;
    /// assert!(client.role_list().await?.is_empty());
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub async fn user_grant_role(&self, user: &str, role: &str) -> Result<(), Error> {
        let (user, role) = (user.to_owned(), role.to_owned());
        let call = async move |member: MemberClient| member.user_grant_role(&user, &role).await;
        self.call(Write("grant role"), call).await.map(drop)
    }

    /// Revokes a role from a user.
    pub async fn user_revoke_role(&self, user: &str, role: &str) -> Result<(), Error> {
        let (user, role) = (user.to_owned(), role.to_owned());
        let call = async move |member: MemberClient| member.user_revoke_role(&user, &role).await;
        self.call(Write("revoke role"), call).await.map(drop)
    }

    /// Adds a role without permissions. See [`Permission`] for an example.
    pub async fn role_add(&self, name: &str) -> Result<(), Error> {
        let name = name.to_owned();
        let call = async move |member: MemberClient| member.role_add(&name).await;
        self.call(Write("add role"), call).await.map(drop)
    }

    /// Deletes a role and revokes it from all users.
    pub async fn role_delete(&self, name: &str) -> Result<(), Error> {
        let name = name.to_owned();
        let call = async move |member: MemberClient| member.role_delete(&name).await;
        self.call(Write("delete role"), call).await.map(drop)
    }

    /// Returns the names of all roles.
    pub async fn role_list(&self) -> Result<Vec<String>, Error> {
        let call = async |member: MemberClient| member.role_list().await;
        Ok(self.call(Read("list roles"), call).await?.1)
    }

    /// Returns the permissions of a role, in key order.
    pub async fn role_permissions(&self, name: &str) -> Result<Vec<Permission>, Error> {
        let name = name.to_owned();
        let call = async move |member: MemberClient| member.role_get(&name).await;
        let (_, permissions) = self.call(Read("read role"), call).await?;
        Ok(permissions.into_iter().filter_map(Permission::from_wire).collect())
    }

    /// Grants a permission to a role, replacing one for the same keys.
    pub async fn role_grant_permission(
        &self,
        role: &str,
        permission: Permission,
    ) -> Result<(), Error> {
        let (role, Permission { access, key, range_end }) = (role.to_owned(), permission);
        let permission = Some(auth::Permission { kind: access as i32, key, range_end });
        let call =
            async move |member: MemberClient| member.role_grant_permission(&role, permission).await;
        self.call(Write("grant permission"), call).await.map(drop)
    }

    /// Revokes the permission for exactly the keys of `permission`, whatever it allows.
    ///
    /// # Examples
    /// ```
    /// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
    /// # let tripod = tripod::Tripod::builder().in_memory().start().await?;
    /// # let client = tripod.client();
    /// use tripod::admin::Permission;
    ///
    /// client.role_add("viewer").await?;
    /// client.role_grant_permission("viewer", Permission::key("motd")).await?;
    /// client.role_revoke_permission("viewer", Permission::key("motd")).await?;
    /// assert_eq!(client.role_permissions("viewer").await?, []);
    /// # Ok(tripod.shutdown().await?) }
    /// ```
    pub async fn role_revoke_permission(
        &self,
        role: &str,
        permission: Permission,
    ) -> Result<(), Error> {
        let (role, Permission { key, range_end, .. }) = (role.to_owned(), permission);
        let call = async move |member: MemberClient| {
            member.role_revoke_permission(&role, key, range_end).await
        };
        self.call(Write("revoke permission"), call).await.map(drop)
    }
}

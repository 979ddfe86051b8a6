//! Users, roles and permissions: the replicated auth store and the authorization check for every
//! request.
//!
//! | module | contents |
//! |---|---|
//! | `tables` | users, roles, auth status and revision, and the commands that change them |
//! | `backend` | conversion to and from an etcd backend |
//! | `access` | `Auth::authorize` |
//! | `size` | the limit on the total size of the tables |
//! | `spans` | the merged key ranges granted to a user |
//! | `feed` | the queue of login changes |
//!
//! Invariants:
//! - changing a user or role, or disabling authentication, increments the auth revision; a no-op
//!   does not;
//! - the tables hold only bcrypt hashes and token digests, never passwords or tokens;
//! - while authentication is disabled, clients may do everything except send internal commands;
//! - the `root` user and role cannot be removed while authentication is enabled.
//!
//! Out of scope: tokens and their lifetimes (local to each member) and password hashing (slow, so
//! it runs before a command is proposed).
//!
//! Source: etcd's auth guide, <https://etcd.io/docs/latest/learning/design-auth-v3/>. Responses
//! match etcd 3.5.1, with the security fixes of later releases.

mod access;
mod backend;
mod feed;
mod size;
mod spans;
mod tables;
#[cfg(test)]
mod tests;

use std::{fmt, sync::Arc};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use self::{
    access::AccessRequest,
    feed::{LoginChange, LoginChanges},
    size::AUTH_BYTES_MAX,
};
pub(crate) use self::{feed::LoginFeed, tables::Auth};

/// Name of the superuser and of its role.
pub const ROOT: &str = "root";

/// Initial auth revision.
pub(crate) const FIRST_REVISION: u64 = 1;

/// The identity behind a request. Replicated with the command so that all members authorize it
/// identically.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Caller {
    /// A client without credentials.
    #[default]
    Anonymous,
    /// A client whose token is not recognized.
    InvalidToken,
    /// An authenticated user.
    User {
        /// User name.
        name: Arc<str>,
        /// Auth revision at which the user was authenticated.
        auth_revision: u64,
    },
    /// The process that hosts the member.
    System,
}

/// SHA-256 of the random part of a token.
pub type TokenDigest = [u8; 32];

/// An encoded bcrypt hash. Redacted in debug output.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PasswordHash(Bytes);

impl PasswordHash {
    /// Wraps an encoded hash without validating it. No password matches an invalid hash.
    #[must_use]
    pub fn new(hash: impl Into<Bytes>) -> Self {
        Self(hash.into())
    }

    /// Returns the encoded hash, or `None` if it is not UTF-8.
    #[must_use]
    pub fn as_str(&self) -> Option<&str> {
        std::str::from_utf8(&self.0).ok()
    }
}

impl fmt::Debug for PasswordHash {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PasswordHash(..)")
    }
}

/// A permission on a key or key range (etcd `authpb.Permission`).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Permission {
    /// `Permission.Type` number: 0 read, 1 write, 2 both; any other grants nothing.
    pub kind: i32,
    /// First key.
    pub key: Bytes,
    /// Exclusive end. Empty selects a single key; `\0` means unbounded.
    pub range_end: Bytes,
}

impl Permission {
    fn allows_read(&self) -> bool {
        matches!(self.kind, 0 | 2)
    }

    fn allows_write(&self) -> bool {
        matches!(self.kind, 1 | 2)
    }

    fn is_same_range(&self, key: &[u8], range_end: &[u8]) -> bool {
        self.key == key && self.range_end == range_end
    }

    /// Returns true if the range cannot contain a key. etcd rejects such ranges since 3.5.8.
    fn is_empty(&self) -> bool {
        let is_inverted = !matches!(&self.range_end[..], [] | [0]) && self.range_end <= self.key;
        self.key.is_empty() || is_inverted
    }
}

/// A change to the auth tables.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum AuthChange {
    /// Enable authentication.
    Enable,
    /// Disable authentication.
    Disable,
    /// Record that a member has verified a user's password and is issuing a token.
    Login {
        /// User name.
        name: Arc<str>,
        /// Auth revision at which the password was verified. If it is stale, the check must be
        /// repeated.
        auth_revision: u64,
        /// Digest of the token, or `None` for self-contained tokens (JWT).
        token: Option<TokenDigest>,
    },
    /// Add a user.
    UserAdd {
        /// User name, not empty.
        name: String,
        /// `None`: the user has no password and can use certificates only.
        password: Option<PasswordHash>,
    },
    /// Remove a user.
    UserDelete {
        /// User name.
        name: String,
    },
    /// Change a password.
    UserChangePassword {
        /// User name.
        name: String,
        /// `None` if the client sent a malformed hash.
        password: Option<PasswordHash>,
    },
    /// Grant a role to a user.
    UserGrantRole {
        /// User name.
        user: String,
        /// Role name.
        role: String,
    },
    /// Revoke a role from a user.
    UserRevokeRole {
        /// User name.
        user: String,
        /// Role name.
        role: String,
    },
    /// Add a role.
    RoleAdd {
        /// Role name, not empty.
        name: String,
    },
    /// Delete a role and revoke it from all users.
    RoleDelete {
        /// Role name.
        name: String,
    },
    /// Grant a permission to a role.
    RoleGrantPermission {
        /// Role name.
        name: String,
        /// The permission to grant.
        permission: Option<Permission>,
    },
    /// Revoke a permission from a role.
    RoleRevokePermission {
        /// Role name.
        name: String,
        /// First key of the permission's range.
        key: Bytes,
        /// End of the permission's range.
        range_end: Bytes,
    },
}

//! The size limit of users and roles, which the quota does not cover.

use super::{AuthChange, PasswordHash, Permission, tables::Auth};
use crate::Rejected;

/// Maximum total size of users and roles. It is also the most that a restore reads from a backup.
pub const AUTH_BYTES_MAX: usize = 64 << 20;
/// Size counted per name and permission, in addition to its bytes. Covers any encoding of it.
const ITEM_BYTES: usize = 32;

impl Auth {
    /// Rejects a change that would grow the tables beyond [`AUTH_BYTES_MAX`]. The size depends only
    /// on their contents. Cost: O(users, grants and permissions) for a change that grows them.
    pub(crate) fn check_size(&self, change: &AuthChange) -> Result<(), Rejected> {
        let growth = match change {
            AuthChange::UserAdd { name, password } => {
                name_bytes(name) + password_bytes(password.as_ref())
            }
            AuthChange::UserChangePassword { name, password } => {
                let old = self.users.get(name).and_then(|user| user.password.as_ref());
                password_bytes(password.as_ref()).saturating_sub(password_bytes(old))
            }
            AuthChange::UserGrantRole { role: name, .. } | AuthChange::RoleAdd { name } => {
                name_bytes(name)
            }
            AuthChange::RoleGrantPermission { permission, .. } => {
                permission.as_ref().map_or(0, permission_bytes)
            }
            AuthChange::Enable
            | AuthChange::Disable
            | AuthChange::Login { .. }
            | AuthChange::UserDelete { .. }
            | AuthChange::UserRevokeRole { .. }
            | AuthChange::RoleDelete { .. }
            | AuthChange::RoleRevokePermission { .. } => 0,
        };
        if growth > 0 && self.bytes() + growth > AUTH_BYTES_MAX {
            return Err(Rejected::AuthTooLarge);
        }
        Ok(())
    }

    pub(crate) fn bytes(&self) -> usize {
        let grants = self.users.values().flat_map(|user| &user.roles);
        let names = self.users.keys().chain(self.roles.keys()).chain(grants);
        let passwords = self.users.values().map(|user| password_bytes(user.password.as_ref()));
        let permissions = self.roles.values().flatten().map(permission_bytes);
        names.map(|name| name_bytes(name)).chain(passwords).chain(permissions).sum()
    }
}

fn name_bytes(name: &str) -> usize {
    ITEM_BYTES + name.len()
}

fn password_bytes(password: Option<&PasswordHash>) -> usize {
    password.map_or(0, |hash| hash.0.len())
}

fn permission_bytes(permission: &Permission) -> usize {
    ITEM_BYTES + permission.key.len() + permission.range_end.len()
}

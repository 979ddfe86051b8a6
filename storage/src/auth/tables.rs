//! The auth tables and the commands that change them.

use std::collections::BTreeMap;

use super::{
    AuthChange, FIRST_REVISION, LoginChange, PasswordHash, Permission, ROOT, spans::Spans,
};
use crate::{
    Error, Rejected, codec,
    keys::{self, corrupt},
};

/// Engine rows to write. A `None` value deletes the key.
pub(crate) type Rows = Vec<(Vec<u8>, Option<Vec<u8>>)>;

/// A user and the key ranges that its roles grant.
#[derive(Debug, Default)]
pub(super) struct User {
    /// `None`: no password.
    pub(super) password: Option<PasswordHash>,
    /// Sorted by name.
    pub(super) roles: Vec<String>,
    pub(super) readable: Spans,
    pub(super) writable: Spans,
}

impl User {
    pub(super) fn has_role(&self, role: &str) -> bool {
        self.roles.binary_search_by(|existing| existing.as_str().cmp(role)).is_ok()
    }
}

/// The replicated auth store: users, roles, the enabled flag and the auth revision.
#[derive(Debug)]
pub(crate) struct Auth {
    pub(super) users: BTreeMap<String, User>,
    /// Each role's permissions, sorted by key. See [`sort_like_go`] for the order of ties.
    pub(super) roles: BTreeMap<String, Vec<Permission>>,
    pub(super) enabled: bool,
    pub(super) revision: u64,
}

impl Default for Auth {
    fn default() -> Self {
        Self {
            users: BTreeMap::new(),
            roles: BTreeMap::new(),
            enabled: false,
            revision: FIRST_REVISION,
        }
    }
}

/// Side effects of a change, for the caller to carry out.
#[derive(Debug, Default)]
pub(crate) struct Effect {
    /// Rows to write.
    pub(crate) rows: Rows,
    /// The effect on tokens.
    pub(crate) login: Option<LoginChange>,
}

impl Auth {
    pub(crate) fn is_enabled(&self) -> bool {
        self.enabled
    }

    pub(crate) fn revision(&self) -> u64 {
        self.revision
    }

    /// Returns true if the user may write no key but those for which `prefix_of` finds a prefix.
    pub(crate) fn writes_only_below<'a>(
        &self,
        name: &str,
        prefix_of: impl Fn(&[u8]) -> Option<&'a [u8]>,
    ) -> bool {
        let user = self.users.get(name).filter(|user| !user.has_role(ROOT));
        user.is_some_and(|user| user.writable.are_below(prefix_of))
    }

    pub(crate) fn user_names(&self) -> Vec<String> {
        self.users.keys().cloned().collect()
    }

    pub(crate) fn role_names(&self) -> Vec<String> {
        self.roles.keys().cloned().collect()
    }

    pub(crate) fn user_roles(&self, name: &str) -> Result<Vec<String>, Rejected> {
        Ok(self.users.get(name).ok_or(Rejected::UserNotFound)?.roles.clone())
    }

    pub(crate) fn permissions(&self, role: &str) -> Result<Vec<Permission>, Rejected> {
        self.roles.get(role).cloned().ok_or(Rejected::RoleNotFound)
    }

    pub(crate) fn password_hash(&self, name: &str) -> Result<PasswordHash, Rejected> {
        if !self.enabled {
            return Err(Rejected::AuthNotEnabled);
        }
        let user = self.users.get(name).ok_or(Rejected::AuthFailed)?;
        user.password.clone().ok_or(Rejected::NoPasswordUser)
    }

    /// Applies the change at log index `index`. A rejected change has no effect.
    pub(crate) fn apply(&mut self, change: AuthChange, index: u64) -> Result<Effect, Rejected> {
        let mut effect = Effect::default();
        match change {
            AuthChange::Enable => self.enable()?,
            AuthChange::Disable => {
                if self.enabled {
                    self.enabled = false;
                    self.revision += 1;
                    effect.login = Some(LoginChange::AllRevoked);
                }
            }
            AuthChange::Login { name, auth_revision, token } => {
                self.check_login(&name, auth_revision)?;
                effect.login = token.map(|token| LoginChange::Issued { name, token, index });
                return Ok(effect);
            }
            AuthChange::UserAdd { name, password } => self.add_user(name, password, &mut effect)?,
            AuthChange::UserDelete { name } => {
                self.check_not_root(&name)?;
                self.users.remove(&name).ok_or(Rejected::UserNotFound)?;
                effect.rows.push((keys::user_key(&name), None));
                effect.login = Some(LoginChange::Revoked { name });
                self.revision += 1;
            }
            AuthChange::UserChangePassword { name, password } => {
                let user = self.users.get_mut(&name).ok_or(Rejected::UserNotFound)?;
                // As in etcd, this succeeds without setting a password on a no-password user.
                if user.password.is_some() {
                    user.password = Some(password.ok_or(Rejected::NoPasswordUser)?);
                }
                self.update_user(&name, &mut effect);
                effect.login = Some(LoginChange::Revoked { name });
                self.revision += 1;
            }
            AuthChange::UserGrantRole { user, role } => {
                self.grant_role(&user, role, &mut effect)?;
            }
            AuthChange::UserRevokeRole { user, role } => {
                self.revoke_role(&user, &role, &mut effect)?;
            }
            AuthChange::RoleAdd { name } => {
                if name.is_empty() {
                    return Err(Rejected::RoleEmpty);
                }
                if self.roles.contains_key(&name) {
                    return Err(Rejected::RoleExists);
                }
                self.roles.insert(name.clone(), Vec::new());
                self.update_role(&name, &mut effect);
                self.revision += 1;
            }
            AuthChange::RoleDelete { name } => self.delete_role(&name, &mut effect)?,
            AuthChange::RoleGrantPermission { name, permission } => {
                self.grant_permission(&name, permission, &mut effect)?;
            }
            AuthChange::RoleRevokePermission { name, key, range_end } => {
                let role = self.roles.get_mut(&name).ok_or(Rejected::RoleNotFound)?;
                let before = role.len();
                role.retain(|permission| !permission.is_same_range(&key, &range_end));
                if role.len() == before {
                    return Err(Rejected::PermissionNotGranted);
                }
                self.update_role(&name, &mut effect);
                self.revision += 1;
            }
        }
        effect.rows.push((keys::AUTH_ROW.to_vec(), Some(self.status_row())));
        Ok(effect)
    }

    fn enable(&mut self) -> Result<(), Rejected> {
        if self.enabled {
            return Ok(());
        }
        let root = self.users.get(ROOT).ok_or(Rejected::RootUserMissing)?;
        if !root.has_role(ROOT) {
            return Err(Rejected::RootRoleMissing);
        }
        self.enabled = true;
        Ok(())
    }

    fn check_login(&self, name: &str, auth_revision: u64) -> Result<(), Rejected> {
        if !self.enabled {
            return Err(Rejected::AuthNotEnabled);
        }
        if auth_revision != self.revision {
            return Err(Rejected::AuthOldRevision);
        }
        if self.users.contains_key(name) { Ok(()) } else { Err(Rejected::AuthFailed) }
    }

    fn add_user(
        &mut self,
        name: String,
        password: Option<PasswordHash>,
        effect: &mut Effect,
    ) -> Result<(), Rejected> {
        if name.is_empty() {
            return Err(Rejected::UserEmpty);
        }
        if self.users.contains_key(&name) {
            return Err(Rejected::UserExists);
        }
        self.users.insert(name.clone(), User { password, ..User::default() });
        self.update_user(&name, effect);
        self.revision += 1;
        Ok(())
    }

    /// Protects the root user and role while authentication is enabled.
    fn check_not_root(&self, name: &str) -> Result<(), Rejected> {
        if self.enabled && name == ROOT { Err(Rejected::InvalidAuthManagement) } else { Ok(()) }
    }

    fn grant_role(
        &mut self,
        name: &str,
        role: String,
        effect: &mut Effect,
    ) -> Result<(), Rejected> {
        let user = self.users.get_mut(name).ok_or(Rejected::UserNotFound)?;
        // The root role is valid even if it is not in the table.
        if role != ROOT && !self.roles.contains_key(&role) {
            return Err(Rejected::RoleNotFound);
        }
        let Err(i) = user.roles.binary_search(&role) else { return Ok(()) };
        user.roles.insert(i, role);
        self.update_user(name, effect);
        self.revision += 1;
        Ok(())
    }

    fn revoke_role(&mut self, name: &str, role: &str, effect: &mut Effect) -> Result<(), Rejected> {
        if name == ROOT && role == ROOT {
            self.check_not_root(name)?;
        }
        let user = self.users.get_mut(name).ok_or(Rejected::UserNotFound)?;
        if !user.has_role(role) {
            return Err(Rejected::RoleNotGranted);
        }
        user.roles.retain(|existing| existing != role);
        self.update_user(name, effect);
        self.revision += 1;
        Ok(())
    }

    fn delete_role(&mut self, name: &str, effect: &mut Effect) -> Result<(), Rejected> {
        self.check_not_root(name)?;
        self.roles.remove(name).ok_or(Rejected::RoleNotFound)?;
        effect.rows.push((keys::role_key(name), None));
        for user in self.users_with_role(name) {
            if let Some(user) = self.users.get_mut(&user) {
                user.roles.retain(|existing| existing != name);
            }
            self.update_user(&user, effect);
        }
        self.revision += 1;
        Ok(())
    }

    /// As in every etcd release, only the first permission with the same key can be updated, and
    /// the list is sorted by key only.
    fn grant_permission(
        &mut self,
        name: &str,
        permission: Option<Permission>,
        effect: &mut Effect,
    ) -> Result<(), Rejected> {
        let permission = permission.ok_or(Rejected::PermissionNotGiven)?;
        if permission.is_empty() {
            return Err(Rejected::InvalidAuthManagement);
        }
        let role = self.roles.get_mut(name).ok_or(Rejected::RoleNotFound)?;
        let first = role.partition_point(|existing| existing.key < permission.key);
        let (key, range_end) = (&permission.key, &permission.range_end);
        match role.get_mut(first).filter(|existing| existing.is_same_range(key, range_end)) {
            Some(existing) => existing.kind = permission.kind,
            None => {
                role.push(permission);
                sort_like_go(role);
            }
        }
        self.update_role(name, effect);
        self.revision += 1;
        Ok(())
    }

    fn users_with_role(&self, role: &str) -> Vec<String> {
        let has_role = |(_, user): &(&String, &User)| user.has_role(role);
        self.users.iter().filter(has_role).map(|(name, _)| name.clone()).collect()
    }

    /// Rebuilds the spans of a changed user and queues its row.
    fn update_user(&mut self, name: &str, effect: &mut Effect) {
        self.rebuild_spans(name);
        if let Some(user) = self.users.get(name) {
            effect.rows.push((keys::user_key(name), Some(user_row(user))));
        }
    }

    fn update_role(&mut self, name: &str, effect: &mut Effect) {
        let row = self.roles.get(name).map(codec::encode);
        effect.rows.push((keys::role_key(name), row));
        for user in self.users_with_role(name) {
            self.rebuild_spans(&user);
        }
    }

    fn rebuild_spans(&mut self, name: &str) {
        let Self { users, roles, .. } = self;
        let Some(user) = users.get_mut(name) else { return };
        let granted = |predicate: fn(&Permission) -> bool| {
            let permissions = user.roles.iter().filter_map(|role| roles.get(role)).flatten();
            Spans::from_ranges(permissions.filter(|p| predicate(p)).map(|p| (&p.key, &p.range_end)))
        };
        let (readable, writable) =
            (granted(Permission::allows_read), granted(Permission::allows_write));
        (user.readable, user.writable) = (readable, writable);
    }

    fn status_row(&self) -> Vec<u8> {
        codec::encode(&(self.enabled, self.revision))
    }

    /// Returns all rows for a snapshot, or no rows if the tables were never changed.
    pub(crate) fn rows(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        if self.revision == FIRST_REVISION && !self.enabled {
            return Vec::new();
        }
        let users = self.users.iter().map(|(name, user)| (keys::user_key(name), user_row(user)));
        let roles = self.roles.iter().map(|(name, r)| (keys::role_key(name), codec::encode(r)));
        let status = (keys::AUTH_ROW.to_vec(), self.status_row());
        users.chain(roles).chain([status]).collect()
    }

    /// Loads a stored row. Call [`Auth::finish_load`] after the last one.
    ///
    /// # Errors
    /// [`Error::Corrupt`].
    pub(crate) fn load(&mut self, key: &[u8], row: &[u8]) -> Result<(), Error> {
        let corrupt_row = |detail: String| corrupt("auth row", detail);
        let malformed = |error: codec::Error| corrupt_row(error.to_string());
        let (&table, name) =
            key.split_first().ok_or_else(|| corrupt_row("empty key".to_owned()))?;
        let name = || {
            let name = std::str::from_utf8(name).map_err(|error| corrupt_row(error.to_string()))?;
            Ok::<_, Error>(name.to_owned())
        };
        match table {
            keys::USER => {
                let (password, roles) = codec::decode(row).map_err(malformed)?;
                self.users.insert(name()?, User { password, roles, ..User::default() });
            }
            keys::ROLE => {
                let permissions = codec::decode(row).map_err(malformed)?;
                self.roles.insert(name()?, permissions);
            }
            _ => (self.enabled, self.revision) = codec::decode(row).map_err(malformed)?,
        }
        Ok(())
    }

    /// Builds the spans of all users after the last row is loaded.
    pub(crate) fn finish_load(&mut self) {
        for name in self.user_names() {
            self.rebuild_spans(&name);
        }
    }
}

/// Sorts by key. Clients can see the order of ties, so this reproduces Go's sort for short slices:
/// one Shell sort pass with gap 6, then insertion sort.
fn sort_like_go(role: &mut [Permission]) {
    const GAP: usize = 6;
    let less = |role: &[Permission], i: usize, other: usize| {
        role.get(i).zip(role.get(other)).is_some_and(|(a, b)| a.key < b.key)
    };
    for i in GAP..role.len() {
        if less(role, i, i - GAP) {
            role.swap(i, i - GAP);
        }
    }
    for start in 1..role.len() {
        let mut i = start;
        while i > 0 && less(role, i, i - 1) {
            role.swap(i, i - 1);
            i -= 1;
        }
    }
}

fn user_row(user: &User) -> Vec<u8> {
    codec::encode(&(&user.password, &user.roles))
}

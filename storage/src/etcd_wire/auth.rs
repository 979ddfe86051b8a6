//! Users and roles in an etcd backend.

use serde::{Deserialize, Serialize};

use super::{Value, for_each_field, put_bytes, put_number};

/// The auth tables of a backend, sorted by name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthTables {
    /// Whether authentication is enabled.
    pub enabled: bool,
    /// The auth revision.
    pub revision: u64,
    /// Users.
    pub users: Vec<User>,
    /// Roles.
    pub roles: Vec<Role>,
}

impl AuthTables {
    /// Returns true if authentication is disabled and there are no users or roles.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        !self.enabled && self.users.is_empty() && self.roles.is_empty()
    }
}

/// A user (etcd `authpb.User`).
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// Name.
    pub name: Vec<u8>,
    /// bcrypt hash of the password.
    pub password_hash: Vec<u8>,
    /// Names of roles.
    pub roles: Vec<String>,
    /// Whether the user can authenticate only by certificate.
    pub no_password: bool,
    /// Whether the message has an `options` field. Needed for byte-exact round trips.
    pub has_options: bool,
}

impl std::fmt::Debug for User {
    /// Omits the password hash to keep it out of logs.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("User").field("roles", &self.roles.len()).finish_non_exhaustive()
    }
}

impl User {
    /// Encodes the user as protobuf.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_bytes(&mut out, 1, &self.name);
        put_bytes(&mut out, 2, &self.password_hash);
        for role in &self.roles {
            put_bytes(&mut out, 3, role.as_bytes());
        }
        match (self.has_options, self.no_password) {
            (_, true) => out.extend_from_slice(&[4 << 3 | 2, 2, 1 << 3, 1]),
            (true, false) => out.extend_from_slice(&[4 << 3 | 2, 0]),
            (false, false) => {}
        }
        out
    }

    /// Decodes a protobuf message. Returns `None` if it is malformed.
    #[must_use]
    pub fn decode(message: &[u8]) -> Option<Self> {
        let mut user = Self::default();
        for_each_field(message, |field, value| {
            match (field, value) {
                (1, Value::Bytes(name)) => user.name = name.to_vec(),
                (2, Value::Bytes(hash)) => user.password_hash = hash.to_vec(),
                (3, Value::Bytes(role)) => user.roles.push(parse_utf8(role)?),
                (4, Value::Bytes(options)) => {
                    user.has_options = true;
                    for_each_field(options, |field, value| {
                        user.no_password |= field == 1 && value == Value::Number(1);
                        Some(())
                    })?;
                }
                (1..=4, _) => return None,
                _ => {}
            }
            Some(())
        })?;
        Some(user)
    }
}

/// A role (etcd `authpb.Role`).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Role {
    /// Name.
    pub name: Vec<u8>,
    /// The permissions that the role grants.
    pub permissions: Vec<Permission>,
}

/// A permission of a role (etcd `authpb.Permission`).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Permission {
    /// 0 read, 1 write, 2 both.
    pub kind: i64,
    /// First key.
    pub key: Vec<u8>,
    /// Exclusive end in etcd's convention.
    pub range_end: Vec<u8>,
}

impl Role {
    /// Encodes the role as protobuf.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        put_bytes(&mut out, 1, &self.name);
        for permission in &self.permissions {
            let mut inner = Vec::new();
            put_number(&mut inner, 1, permission.kind);
            put_bytes(&mut inner, 2, &permission.key);
            put_bytes(&mut inner, 3, &permission.range_end);
            if inner.is_empty() {
                out.extend_from_slice(&[2 << 3 | 2, 0]);
            } else {
                put_bytes(&mut out, 2, &inner);
            }
        }
        out
    }

    /// Decodes a protobuf message. Returns `None` if it is malformed.
    #[must_use]
    pub fn decode(message: &[u8]) -> Option<Self> {
        let mut role = Self::default();
        for_each_field(message, |field, value| {
            match (field, value) {
                (1, Value::Bytes(name)) => role.name = name.to_vec(),
                (2, Value::Bytes(permission)) => {
                    role.permissions.push(decode_permission(permission)?);
                }
                (1..=2, _) => return None,
                _ => {}
            }
            Some(())
        })?;
        Some(role)
    }
}

fn decode_permission(message: &[u8]) -> Option<Permission> {
    let mut permission = Permission::default();
    for_each_field(message, |field, value| {
        match (field, value) {
            (1, Value::Number(kind)) => permission.kind = kind,
            (2, Value::Bytes(key)) => permission.key = key.to_vec(),
            (3, Value::Bytes(end)) => permission.range_end = end.to_vec(),
            (1..=3, _) => return None,
            _ => {}
        }
        Some(())
    })?;
    Some(permission)
}

fn parse_utf8(bytes: &[u8]) -> Option<String> {
    String::from_utf8(bytes.to_vec()).ok()
}

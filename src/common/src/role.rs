//! The role of a client certificate, which `--client-cert-roles` enforces.
//!
//! A role is an Organization in the certificate's subject. Roles are ordered: on the client port,
//! each one may do everything that the lower ones may.

use std::fmt;

/// What the holder of a certificate may do on the client port, in ascending order of privilege.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, serde::Serialize, serde::Deserialize,
)]
#[cfg_attr(feature = "schemars", derive(schemars::JsonSchema))]
#[serde(rename_all = "lowercase")]
pub enum ClientRole {
    /// Reads status, the member list and alarms. The only role that the peer port accepts.
    Member,
    /// Also reads and watches keys outside `/registry/`.
    Viewer,
    /// Also writes those keys, and uses leases, locks and elections.
    Application,
    /// Unrestricted.
    Operator,
}

impl ClientRole {
    /// Every role, in ascending order of privilege.
    pub const ALL: [Self; 4] = [Self::Member, Self::Viewer, Self::Application, Self::Operator];

    /// Returns the subject Organization that grants this role.
    #[must_use]
    pub const fn organization(self) -> &'static str {
        match self {
            Self::Member => "tripod:members",
            Self::Viewer => "tripod:viewers",
            Self::Application => "tripod:applications",
            Self::Operator => "tripod:operators",
        }
    }

    /// Returns the highest role that a certificate's `organizations` grant, if any.
    #[must_use]
    pub fn from_organizations(organizations: &[String]) -> Option<Self> {
        let is_granted = |role: &Self| organizations.iter().any(|name| name == role.organization());
        Self::ALL.into_iter().rfind(is_granted)
    }

    /// Checks that `role`, which is `None` for a certificate without one, is at least this role.
    ///
    /// # Errors
    /// Returns `RoleDenied` if it is lower.
    pub fn require(self, role: Option<Self>) -> Result<(), RoleDenied> {
        if role >= Some(self) { Ok(()) } else { Err(RoleDenied { role, required: self }) }
    }
}

impl fmt::Display for ClientRole {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Member => "member",
            Self::Viewer => "viewer",
            Self::Application => "application",
            Self::Operator => "operator",
        })
    }
}

/// A request needs a higher role than the client certificate has. Nothing was changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "etcdserver: permission denied: the request requires the {required} role, but the client \
     certificate has {}; use a certificate with O={} (see 'tripod center render')",
    role.map_or("no role".to_owned(), |role| format!("the {role} role")),
    required.organization()
)]
pub struct RoleDenied {
    /// The certificate's role, if it has one.
    pub role: Option<ClientRole>,
    /// The lowest role that may make the request.
    pub required: ClientRole,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn highest_known_organization_is_the_role() {
        let cases: [(&[&str], _); 5] = [
            (&[], None),
            (&["system:masters", "tripod:operator", "TRIPOD:OPERATORS"], None),
            (&["tripod:members"], Some(ClientRole::Member)),
            (&["acme", "tripod:applications"], Some(ClientRole::Application)),
            (&["tripod:operators", "tripod:viewers"], Some(ClientRole::Operator)),
        ];
        for (organizations, want) in cases {
            let organizations: Vec<String> = organizations.iter().map(|&o| o.into()).collect();
            assert_eq!(ClientRole::from_organizations(&organizations), want, "{organizations:?}");
        }
    }
}

//! Format versions, and the commands that each one adds.
//!
//! One number covers the commands in the log, the stored rows and the peer protocol. The *cluster
//! version* is the highest one that members may use. It is replicated, and it never decreases.
//!
//! | version | adds |
//! |---|---|
//! | 1 | the initial formats |
//! | 2 | version negotiation; promotion and failback |
//! | 3 | [`Command::OverQuota`]; a size limit for users and roles; the `BACKUP` alarm; encrypted Secrets; rotation of the Kubernetes keys |
//! | 4 | [`Command::SetQuota`], [`Command::OverReserve`] |
//! | 5 | resumable and compressed [snapshots](crate::snapshot) |
//! | 6 | [`Command::Migrate`] |
//! | 7 | [`Command::Alone`]; the `TIEBREAKER` alarm |

use crate::command::{AlarmKind, Command};

/// A format version.
pub type FormatVersion = u16;

/// The version of a cluster that has never raised it.
pub const FORMAT_VERSION_MIN: FormatVersion = 1;
/// The highest version that this build supports.
pub const FORMAT_VERSION_MAX: FormatVersion = 7;
/// The format version of the oldest build that this one connects to. Older data still opens.
pub const PEER_VERSION_MIN: FormatVersion = 6;
/// The version from which the leader enforces the quota, and users and roles have a size limit.
pub(crate) const LIMITS_VERSION: FormatVersion = 3;

/// The pseudo member whose name is the cluster version, in decimal. Version 1 decodes, stores and
/// transfers this form without knowing its meaning, so raising the version never stops a member.
pub(crate) const VERSION_MEMBER_ID: u64 = u64::MAX;

impl Command {
    /// Returns the command that raises the cluster version to `version`, unless it is higher.
    #[must_use]
    pub fn raise_cluster_version(version: FormatVersion) -> Self {
        let (name, client_urls) = (version.to_string(), Vec::new());
        Self::MemberAttributes { member_id: VERSION_MEMBER_ID, name, client_urls }
    }

    /// Returns the lowest cluster version at which every member can apply this command.
    #[must_use]
    pub fn min_cluster_version(&self) -> FormatVersion {
        // No wildcards, so that a new variant does not compile without a version.
        match self {
            Self::As { command, .. } | Self::InTerm { command, .. } => {
                command.min_cluster_version()
            }
            Self::Alarm { alarm, .. } => match alarm {
                AlarmKind::NoSpace | AlarmKind::Corrupt | AlarmKind::Remote => 1,
                AlarmKind::Promoted => 2,
                AlarmKind::Backup => 3,
                AlarmKind::Migrating => 6,
                AlarmKind::Alone | AlarmKind::Tiebreaker => 7,
            },
            Self::Put(_)
            | Self::DeleteRange(_)
            | Self::Txn(_)
            | Self::Compact(_)
            | Self::LeaseGrant { .. }
            | Self::LeaseRevoke { .. }
            | Self::LeaseExpire { .. }
            | Self::LeaseCheckpoint { .. }
            | Self::MemberAttributes { .. }
            | Self::Noop
            | Self::Auth(_)
            | Self::V2(_)
            | Self::RemoteMembers { .. } => 1,
            Self::Promote(_) | Self::CompleteFailback { .. } => 2,
            Self::OverQuota { .. } => LIMITS_VERSION,
            Self::SetQuota(_) | Self::OverReserve => 4,
            Self::Migrate(_) => 6,
            Self::Alone(_) => 7,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::{
        apply::{LastApplied, Options, StateMachine},
        auth::Caller,
        codec,
        command::Promote,
        engine::MemoryEngine,
    };

    #[test]
    fn cluster_version_never_decreases_and_survives_a_restart() {
        let engine = Arc::new(MemoryEngine::new());
        let mut machine = StateMachine::open(engine.clone(), Options::default()).unwrap();
        assert_eq!(machine.cluster_version(), 1);
        let commands = [3, 2].map(Command::raise_cluster_version).into();
        machine.apply(LastApplied { index: 1, payload: "".into() }, commands).unwrap();
        assert_eq!(machine.cluster_version(), 3);
        machine.begin_flush().unwrap().write(&*engine).unwrap();
        assert_eq!(StateMachine::open(engine, Options::default()).unwrap().cluster_version(), 3);
    }

    #[test]
    fn promotion_raises_the_cluster_version() {
        let engine = Arc::new(MemoryEngine::new());
        let mut machine = StateMachine::open(engine, Options::default()).unwrap();
        let promote = Command::Promote(Box::new(Promote { epoch: 1, ..Promote::default() }));
        machine.apply(LastApplied { index: 1, payload: "".into() }, vec![promote]).unwrap();
        assert_eq!(machine.cluster_version(), 2);
    }

    #[test]
    fn wrapped_commands_keep_their_version() {
        let command = Box::new(Command::CompleteFailback { epoch: 1 });
        let command = Box::new(Command::InTerm { term: 1, command });
        assert_eq!(Command::As { caller: Caller::System, command }.min_cluster_version(), 2);
    }

    /// Variant 9 is `MemberAttributes` in version 1.
    #[test]
    fn raising_the_version_is_a_version_1_command() {
        let command = Command::raise_cluster_version(2);
        assert_eq!(command.min_cluster_version(), 1);
        let want = [&[1, 9, 253][..], &[0xff; 8], &[1, b'2', 0]].concat();
        assert_eq!(codec::encode(&command), want);
    }
}

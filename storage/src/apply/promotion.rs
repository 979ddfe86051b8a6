//! Site promotions in the replicated state.
//!
//! A promotion starts a new epoch on the log of the previous one. The previous epoch may have issued
//! revisions that this log lacks, so the revision jumps past them and the gap is marked compacted.
//! Watchers then relist instead of waiting for revisions that they have already seen.

use serde::{Deserialize, Serialize};

use super::StateMachine;
use crate::{
    Revision,
    command::{AlarmKind, Promote},
    lease::LeaseChange,
};

/// How far the revision and the v2 index jump. Source: the `--bump-revision` value that etcd's
/// recovery guide recommends.
pub const REVISION_JUMP: Revision = 1_000_000_000;
/// Number of promotions that the state remembers.
const PROMOTIONS_MAX: usize = 64;

/// An applied promotion: where its epoch forked from the previous one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Promotion {
    /// The epoch that it started.
    pub epoch: u64,
    /// The promoted site.
    pub site: String,
    /// Raft term of the last entry taken from the previous epoch.
    pub fork_term: u64,
    /// Log index of that entry.
    pub fork_index: u64,
    /// The revision after that entry, before the jump.
    pub fork_revision: Revision,
    /// The last revision that the previous epoch is known to have committed. Later ones up to
    /// `fork_revision` may differ on the lost site.
    pub committed_revision: Revision,
    /// The v2 index before the jump.
    pub fork_v2_index: u64,
    /// The auth revision at the fork.
    pub fork_auth_revision: u64,
    /// Whether the original layout has been restored.
    pub is_failed_back: bool,
}

impl StateMachine {
    /// Returns the most recent promotions, oldest first.
    #[must_use]
    pub fn promotions(&self) -> &[Promotion] {
        self.tables.promotions()
    }

    /// Returns the epoch, which is 0 until the first promotion.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.promotions().last().map_or(0, |promotion| promotion.epoch)
    }

    /// Returns the promoted site, from its promotion until failback.
    #[must_use]
    pub fn promoted_site(&self) -> Option<&str> {
        let promotion = self.promotions().last().filter(|promotion| !promotion.is_failed_back)?;
        Some(&promotion.site)
    }

    /// Applies the promotion in log entry `index`. Does nothing unless its epoch is newer.
    pub(super) fn promote(&mut self, promote: Promote, index: u64) {
        let Promote { epoch, site, fork_term, committed_revision } = promote;
        if epoch <= self.epoch() {
            return;
        }
        // A promotion is appended to the log directly, so no leader may have raised the version.
        self.tables.raise_cluster_version(2);
        let promotion = Promotion {
            epoch,
            site,
            fork_term,
            fork_index: index.saturating_sub(1),
            fork_revision: self.store.revision,
            committed_revision,
            fork_v2_index: self.v2.index(),
            fork_auth_revision: self.auth.revision(),
            is_failed_back: false,
        };
        let kept = self.promotions().len().saturating_sub(PROMOTIONS_MAX - 1);
        self.tables.set_promotions([&self.promotions()[kept..], &[promotion]].concat());

        // No change has the new revision, so it is restored from the compact revision at startup.
        let revision = self.store.revision.saturating_add(REVISION_JUMP);
        self.store.revision = revision;
        self.store.set_compact_revision(revision);
        self.tables.set_compact_revision(revision);
        self.store.ring.set_floor(revision.saturating_add(1));
        self.v2.skip_indexes(REVISION_JUMP.cast_unsigned());

        // Clients could not renew their leases during the outage.
        for lease in self.leases() {
            if self.store.leases.checkpoint(lease.id, 0) {
                self.lease_feed.push(LeaseChange::Checkpointed { id: lease.id, remaining_s: 0 });
                self.tables.set_lease(lease.id, self.store.leases.row(lease.id));
            }
        }
        self.tables.set_remote_members(Vec::new());
        self.set_alone(false);
    }

    /// Returns whether any member has raised the stored alarm of this `kind`.
    #[must_use]
    pub fn has_alarm(&self, kind: AlarmKind) -> bool {
        self.tables.has_alarm(kind)
    }

    pub(super) fn set_alone(&mut self, is_alone: bool) {
        for alarm in [AlarmKind::Remote, AlarmKind::Alone] {
            if is_alone {
                self.tables.raise_alarm(0, alarm);
            } else {
                self.tables.clear_alarm(0, alarm);
            }
        }
    }

    /// Ends the promotion that started `epoch`, if it is the current one.
    pub(super) fn complete_failback(&mut self, epoch: u64) {
        let mut promotions = self.promotions().to_vec();
        if let Some(current) = promotions.last_mut().filter(|current| current.epoch == epoch) {
            current.is_failed_back = true;
            self.tables.set_promotions(promotions);
        }
    }
}

//! Client side of site durability: selects a write's durability level and waits for it.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::time::Instant;
use tripod_common::durability::{Durability, WhenSiteLost};
use tripod_raft::{CallError, ProposeResponse};
use tripod_storage::{
    Rejected, Revision,
    apply::Promotion,
    command::{AlarmKind, Command, Txn},
};

use super::{Error, Service};
use crate::centers::{
    member::durability::{
        CALL_NOT_PROMOTED, CALL_SITE, CONFIRMED, SitePolicy, is_alone, refuses_writes,
        remote_member_ids,
    },
    rules::{durability::commits_in_two_sites, tiebreaker::Timing},
};

/// Backoff between leader RPCs for a write that goes on waiting.
const RETRY_BACKOFF: Duration = Duration::from_millis(50);

/// How long a request waits for the remote site before it leaves compacted history in place.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
/// The size of a store without a quota up to which it holds history for the remote site.
const HELD_BYTES_MAX: u64 = 1 << 30;

/// Returns whether the configured default durability applies to `command`.
///
/// Compaction and alarms must work without the remote site. A lease grant is confirmed with the
/// first site-durable key attached to it, and a lease whose revocation is lost expires.
fn follows_default(command: &Command) -> bool {
    match command {
        Command::InTerm { command, .. } => follows_default(command),
        Command::Put(_)
        | Command::DeleteRange(_)
        | Command::Txn(_)
        | Command::V2(_)
        | Command::SetQuota(_)
        | Command::Auth(_) => true,
        _ => false,
    }
}

/// Returns whether a client that retries a change takes this rejection as proof that its first
/// attempt succeeded.
fn may_acknowledge_retry(rejected: &Rejected) -> bool {
    matches!(
        rejected,
        Rejected::UserExists
            | Rejected::UserNotFound
            | Rejected::RoleExists
            | Rejected::RoleNotFound
            | Rejected::RoleNotGranted
            | Rejected::PermissionNotGranted
    )
}

impl Service {
    /// Returns a client whose writes wait for `durability`.
    #[must_use]
    pub fn with_durability(&self, durability: Durability) -> Self {
        Self { durability: Some(durability), ..self.clone() }
    }

    /// Returns a client whose writes use the configured default durability.
    pub(crate) fn with_default_durability(&self) -> Self {
        Self { durability: None, ..self.clone() }
    }

    pub(crate) fn with_site_policy(self, site_policy: Arc<SitePolicy>) -> Self {
        Self { site_policy, ..self }
    }

    /// Returns the durability of writes that do not specify one.
    pub(crate) fn default_durability(&self) -> Durability {
        self.site_policy.policy.default
    }

    /// Returns the promoted site, from its promotion until failback.
    #[must_use]
    pub fn promoted_site(&self) -> Option<String> {
        self.node.state().read().promoted_site().map(str::to_owned)
    }

    /// Returns the most recent promotions, oldest first.
    #[must_use]
    pub fn promotions(&self) -> Vec<Promotion> {
        self.node.state().read().promotions().to_vec()
    }

    /// Returns whether a leader preference is configured.
    pub(crate) fn is_multi_center(&self) -> bool {
        !self.site_policy.layout.get().preference.is_empty()
    }

    /// Returns the durability to wait for, or rejects the write before it is proposed if that
    /// cannot be reached.
    pub(super) fn effective_durability(&self, command: &Command) -> Result<Durability, Error> {
        let policy = self.site_policy.policy;
        match self.durability {
            None if policy.default == Durability::Quorum || !follows_default(command) => {
                return Ok(Durability::Quorum);
            }
            Some(Durability::Quorum) => return Ok(Durability::Quorum),
            Some(Durability::Unknown) => return Err(Error::UnknownDurability),
            None | Some(Durability::Site) => {}
        }
        let (is_promoted, is_alone, is_lost, is_ready) = {
            let state = self.node.state().read();
            let is_lost = state.has_alarm(AlarmKind::Remote);
            let is_ready = !state.remote_members().is_empty();
            (state.promoted_site().is_some(), is_alone(&state, policy), is_lost, is_ready)
        };
        if is_promoted && self.durability.is_some() {
            return Err(Error::Promoted);
        }
        // Only the state after the write can excuse it from waiting.
        if is_alone && self.may_go_alone() {
            return Ok(Durability::Site);
        }
        let (layout, falls_back) = (self.site_policy.layout.get(), self.falls_back());
        if layout.is_spread {
            let members = self.node.status().members;
            let voters = members.values().filter(|member| !member.is_learner);
            return match commits_in_two_sites(voters.map(|voter| voter.peer.site.as_str())) {
                true => Ok(Durability::Site),
                false if falls_back => Ok(Durability::Quorum),
                false => Err(Error::RemoteSiteNotReady),
            };
        }
        if !(falls_back && layout.remote_members > 0) && self.is_single_site() {
            // Just after the first start, the members have not published their sites yet.
            let members = self.node.status().members;
            let is_starting = layout.remote_members > 0
                && members.values().any(|member| member.peer.site.is_empty());
            let error = if is_starting { Error::RemoteSiteNotReady } else { Error::NoRemoteSite };
            return if falls_back { Ok(Durability::Quorum) } else { Err(error) };
        }
        match policy.when_site_lost {
            WhenSiteLost::Block => Ok(Durability::Site),
            _ if !is_ready && !falls_back => Err(Error::RemoteSiteNotReady),
            _ if is_lost => Err(Error::RemoteSiteLost),
            _ => Ok(Durability::Site),
        }
    }

    /// Returns whether this client's writes are acknowledged while the cluster goes on alone. One that
    /// asks for `site` insists on it, unless there is no other way to ask for a fall-back.
    fn may_go_alone(&self) -> bool {
        let policy = self.site_policy.policy;
        self.durability.is_none() || policy.falls_back() && policy.default == Durability::Quorum
    }

    fn falls_back(&self) -> bool {
        self.site_policy.policy.falls_back() && self.may_go_alone()
    }

    /// Returns whether this client need not wait for the remote site to confirm what this member has applied.
    fn is_alone(&self) -> bool {
        self.may_go_alone() && is_alone(&self.node.state().read(), self.site_policy.policy)
    }

    /// Returns whether writes that name no durability fail or wait, because the remote site is lost.
    pub(crate) fn refuses_writes(&self) -> bool {
        refuses_writes(&self.node.state().read(), self.site_policy.policy)
    }

    /// Returns whether a request that began at `started` asks the leader again, because the cluster may be
    /// about to go on alone.
    fn is_patient(&self, started: Instant) -> bool {
        let timing = Timing(self.node.config().election_timeout());
        self.falls_back() && started.elapsed() < timing.write_timeout()
    }

    /// Like [`Service::effective_durability`], for an operation that writes at quorum in several
    /// steps and then calls [`Service::confirm_applied`].
    pub(crate) fn operation_durability(&self) -> Result<Durability, Error> {
        self.effective_durability(&Command::Txn(Txn::default()))
    }

    /// Waits until everything that this member has applied has the requested durability, and
    /// returns the level reached. That covers every write and read that has returned on it.
    pub(crate) async fn confirm_applied(&self, requested: Durability) -> Result<Durability, Error> {
        let (index, revision) = {
            let state = self.node.state().read();
            (state.last_applied().map_or(0, |applied| applied.index), state.revision())
        };
        self.wait_for_durability(requested, index, revision).await
    }

    /// Waits until the remote site has what a proposal's outcome acknowledges, and returns the level
    /// reached.
    pub(super) async fn confirm_proposal(
        &self,
        ProposeResponse { applied, index, .. }: &ProposeResponse,
    ) -> Result<Durability, Error> {
        let site = Durability::Site;
        match &applied.outcome {
            Ok(_) => self.wait_for_durability(site, *index, applied.revision).await,
            Err(rejected) if may_acknowledge_retry(rejected) => {
                self.confirm_rejection(site, *index).await.map(|()| site)
            }
            Err(_) => Ok(Durability::Quorum),
        }
    }

    /// Waits until the state that rejected the command at `index` has the requested durability.
    pub(super) async fn confirm_rejection(
        &self,
        requested: Durability,
        index: u64,
    ) -> Result<(), Error> {
        // The usual error would claim that the command has taken effect.
        self.wait_for_durability(requested, index, 0).await.map(drop).map_err(|_| Error::Timeout)
    }

    /// Returns whether [`Service::confirm_renewal`] needs the remote site.
    pub(super) fn confirms_renewals(&self) -> bool {
        !self.site_policy.layout.get().is_spread
            && matches!(
                self.operation_durability(),
                Ok(Durability::Site) | Err(Error::RemoteSiteLost | Error::RemoteSiteNotReady)
            )
    }

    /// Waits until a lease renewal that has just succeeded is known to outlast a promotion, if this
    /// client's writes do.
    pub(super) async fn confirm_renewal(&self) -> Result<(), Error> {
        if self.site_policy.layout.get().is_spread
            || self.operation_durability()? != Durability::Site
        {
            return Ok(());
        }
        let started = Instant::now();
        loop {
            // This member may lag behind the end of that state.
            if self.is_alone() {
                self.submitter.read_index().await?;
                if self.is_alone() {
                    return Ok(());
                }
            }
            let call = || Box::pin(self.node.call_leader(CALL_NOT_PROMOTED, Bytes::new()));
            match self.site_policy.renewal_calls.get_or_call(call).await {
                Ok(response) if response == CONFIRMED => return Ok(()),
                Ok(_) | Err(CallError::Timeout) if self.is_patient(started) => {}
                Ok(_) => return Err(Error::RemoteSiteLost),
                Err(error) => return Err(error.into()),
            }
            tokio::time::sleep(RETRY_BACKOFF).await;
        }
    }

    /// Lets this member prune its compacted history, unless a divergence report may need it. Returns
    /// whether it may.
    ///
    /// A report lists what the remote site lacks. That is worth half of the quota, but not an outage.
    pub(crate) async fn release_history(&self) -> bool {
        let quota_bytes = u64::try_from(self.limits.quota_bytes).ok().filter(|bytes| *bytes > 0);
        let (index, revision, has_room, is_ready) = {
            let state = self.node.state().read();
            if state.held_from().is_none() {
                return true;
            }
            let has_room =
                state.size_in_use_bytes() < quota_bytes.map_or(HELD_BYTES_MAX, |it| it / 2);
            let index = state.last_applied().map_or(0, |applied| applied.index);
            let is_ready =
                !state.has_alarm(AlarmKind::Remote) && !state.remote_members().is_empty();
            (index, state.revision(), has_room, is_ready)
        };
        let is_needed = has_room && !self.is_promoted_site_alone();
        let is_confirmed = async {
            let response = self.node.call_leader(CALL_SITE, index.to_le_bytes().to_vec().into());
            response.await.as_deref() == Ok(CONFIRMED)
        };
        // The manifest's remote site can be promoted even if the membership does not show it.
        let layout = self.site_policy.layout.get();
        let has_no_remote = layout.is_spread || self.is_single_site() && layout.remote_members == 0;
        let may_prune = !is_needed || has_no_remote || is_ready && is_confirmed.await;
        if may_prune {
            self.node.state().write().release_history(revision);
        }
        may_prune
    }

    /// Waits until this member has pruned its compacted history, except what it must hold.
    pub(super) async fn wait_pruned(&self) {
        // A remote site that has just been lost must not use up the client's deadline.
        let _ = tokio::time::timeout(RELEASE_TIMEOUT, self.release_history()).await;
        self.node.wait_compacted().await;
    }

    /// Returns whether a promoted site has all the voters. That ends before the promotion does: in
    /// the last steps of a failback, the primary site already commits by itself.
    fn is_promoted_site_alone(&self) -> bool {
        self.promoted_site().is_some_and(|site| {
            let mut voters = self.node.status().members.into_values().filter(|it| !it.is_learner);
            // A failback adds members with their site, so one without it was promoted.
            voters.all(|voter| voter.peer.site == site || voter.peer.site.is_empty())
        })
    }

    fn is_single_site(&self) -> bool {
        remote_member_ids(&self.node.status(), &self.site_policy.layout.get().preference).is_empty()
    }

    /// Waits until the write at `index` has the requested durability, and returns the level
    /// reached.
    pub(super) async fn wait_for_durability(
        &self,
        requested: Durability,
        index: u64,
        revision: Revision,
    ) -> Result<Durability, Error> {
        if requested != Durability::Site || self.site_policy.layout.get().is_spread {
            return Ok(requested);
        }
        let started = Instant::now();
        while !self.is_alone() {
            let call = || {
                let request = Bytes::copy_from_slice(&index.to_le_bytes());
                // Boxed, because most writes never make the call.
                Box::pin(self.node.call_leader(CALL_SITE, request))
            };
            let response = self.site_policy.calls.get_or_call(index, call).await;
            if response.as_deref() == Ok(CONFIRMED) {
                return Ok(Durability::Site);
            }
            // The write is committed, but the remote site may not have it.
            let blocks = self.site_policy.policy.when_site_lost == WhenSiteLost::Block;
            let waits = self.is_patient(started) || blocks && !self.is_single_site();
            if !self.is_alone() {
                if !waits || response == Err(CallError::Stopped) {
                    return Err(Error::RemoteSiteUnconfirmed { revision });
                }
                tokio::time::sleep(RETRY_BACKOFF).await;
            }
        }
        Ok(Durability::Quorum)
    }
}

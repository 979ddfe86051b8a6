//! Client side of site durability: selects a write's durability level and waits for it.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use tokio::time::Instant;
use tripod_raft::{CallError, SiteLoss};
use tripod_storage::{
    Revision,
    command::{AlarmKind, Command},
};

use super::{Client, Error};
use crate::{
    centers::durability::{CALL_SITE, REACHED, SitePolicy, remote},
    durability::{Durability, WhenSiteLost},
};

/// Pause before the leader is asked again, where a write may wait for ever.
const RETRY: Duration = Duration::from_millis(100);

impl Client {
    /// The same client, whose writes wait for this much.
    #[must_use]
    pub fn with_durability(&self, durability: Durability) -> Self {
        Self { durability: Some(durability), ..self.clone() }
    }

    /// The same client, whose writes wait for what the configuration says.
    pub(crate) fn with_usual_durability(&self) -> Self {
        Self { durability: None, ..self.clone() }
    }

    /// Does for writes what the configuration says.
    pub(crate) fn under(self, sites: Arc<SitePolicy>) -> Self {
        Self { sites, ..self }
    }

    /// What writes of clients wait for that do not say it themselves.
    pub(crate) fn usual_durability(&self) -> Durability {
        self.sites.usual
    }

    /// Somebody has said which center should lead.
    pub(crate) fn has_several_centers(&self) -> bool {
        !self.sites.order.is_empty()
    }

    /// What a write waits for now. Refuses what could never be reached, before anything has changed.
    pub(super) fn durability_now(&self, command: &Command) -> Result<Durability, Error> {
        let is_data =
            matches!(command, Command::Put(_) | Command::DeleteRange(_) | Command::Txn(_));
        match self.durability {
            // The cluster's word is for data: compaction, users and alarms are to work in any case.
            None if self.sites.usual == Durability::Quorum || !is_data => {
                return Ok(Durability::Quorum);
            }
            Some(Durability::Quorum) => return Ok(Durability::Quorum),
            Some(Durability::Unknown) => return Err(Error::UnknownDurability),
            None | Some(Durability::Site) => {}
        }
        let falls_back = self.sites.when_lost == WhenSiteLost::FallBack;
        if self.has_no_other_site() {
            return if falls_back { Ok(Durability::Quorum) } else { Err(Error::NoRemoteSite) };
        }
        let state = self.node.state().read();
        let is_ready = !state.remote_members().is_empty();
        let is_lost = state.alarms().iter().any(|(_, alarm)| *alarm == AlarmKind::Remote);
        match self.sites.when_lost {
            WhenSiteLost::Fail if !is_ready => Err(Error::RemoteSiteNotReady),
            WhenSiteLost::Fail if is_lost => Err(Error::RemoteSiteLost),
            WhenSiteLost::FallBack if is_lost || !is_ready => Ok(Durability::Quorum),
            _ => Ok(Durability::Site),
        }
    }

    fn has_no_other_site(&self) -> bool {
        remote(&self.node.status(), &self.sites.order).is_empty()
    }

    /// Waits until the write at `index` is as safe as its caller wants; how safe it is then.
    pub(super) async fn reach_durability(
        &self,
        wanted: Durability,
        index: u64,
        revision: Revision,
    ) -> Result<Durability, Error> {
        if wanted != Durability::Site {
            return Ok(wanted);
        }
        loop {
            let question = Bytes::copy_from_slice(&index.to_le_bytes());
            let answer = self.node.call_leader(CALL_SITE, question).await;
            if answer.as_deref() == Ok(REACHED) {
                return Ok(Durability::Site);
            }
            // Whatever went wrong: the write is there, and the remote site may not have it.
            match self.sites.when_lost {
                WhenSiteLost::FallBack => return Ok(Durability::Quorum),
                WhenSiteLost::Block
                    if !matches!(answer, Err(CallError::Stopped)) && !self.has_no_other_site() =>
                {
                    tokio::time::sleep(RETRY).await;
                }
                _ => return Err(Error::SiteNotReached { revision }),
            }
        }
    }

    /// What the loss of each site would take with it, as the leader knows it; without a leader, what the silent home site
    /// has most likely taken.
    pub(crate) fn site_losses(&self) -> Vec<SiteLoss> {
        let now = self.node.site_losses();
        if !now.is_empty() || self.node.live_leader().is_some() {
            return now;
        }
        let own = self.node.status().last_log_index;
        self.sites.heard.lack(own, Instant::now()).into_iter().collect()
    }
}

//! Cluster membership changes.

use std::sync::atomic::Ordering;

use tripod_raft::Peer;
use tripod_storage::auth::AccessRequest;

use super::{ClientResult, Error, MemberInfo, Service, error::MembershipError};
use crate::config::{URLS_MAX, Url, member_id};

impl Service {
    fn check_membership_permission(&self) -> Result<(), Error> {
        self.check_permission(&AccessRequest::Admin)?;
        self.policy.check_admin(&self.caller)
    }

    /// Adds a member, which must then be started. Returns it and the new member list.
    ///
    /// A voter remains a learner until it has caught up, so the quorum never depends on a member
    /// that is not running.
    ///
    /// # Errors
    /// Returns a [`MembershipError`], or fails if the cluster is unavailable.
    pub async fn member_add(
        &self,
        peer_urls: Vec<String>,
        is_learner: bool,
    ) -> ClientResult<(MemberInfo, Vec<MemberInfo>)> {
        let peer = parse_peer(peer_urls)?;
        self.check_membership_permission()?;
        let now_s = self.node.unix_time().as_secs();
        let id = member_id::added_member_id(&peer.peer_urls, now_s);
        if is_learner {
            self.node().add_learner(id, peer).await?;
        } else {
            self.node().add_voter(id, peer).await?;
        }
        let members = self.members();
        let added = members.iter().find(|member| member.id == id).cloned().unwrap_or_default();
        Ok((self.current_header(), (added, members)))
    }

    /// Permanently removes a member.
    ///
    /// # Errors
    /// Same as [`Service::member_add`].
    pub async fn member_remove(&self, id: u64) -> ClientResult<Vec<MemberInfo>> {
        self.check_membership_permission()?;
        self.node().remove(id).await?;
        Ok((self.current_header(), self.members()))
    }

    /// Updates a member's peer URLs without changing whether it votes.
    ///
    /// # Errors
    /// Same as [`Service::member_add`].
    pub async fn member_update(
        &self,
        id: u64,
        peer_urls: Vec<String>,
    ) -> ClientResult<Vec<MemberInfo>> {
        self.check_membership_permission()?;
        // As in etcd, an unknown member takes precedence over invalid URLs.
        if !self.members().iter().any(|member| member.id == id) {
            return Err(MembershipError::NotFound.into());
        }
        // Only validate the URLs. Unlike those of a new member, they are stored unsorted.
        parse_peer(peer_urls.clone())?;
        self.node().update_urls(id, peer_urls).await?;
        Ok((self.current_header(), self.members()))
    }

    /// Promotes a learner that has caught up to a voter.
    ///
    /// # Errors
    /// Same as [`Service::member_add`].
    pub async fn member_promote(&self, id: u64) -> ClientResult<Vec<MemberInfo>> {
        self.check_membership_permission()?;
        self.node().promote(id).await?;
        self.maintenance_metrics().promotions.fetch_add(1, Ordering::Relaxed);
        Ok((self.current_header(), self.members()))
    }
}

/// Validates and sorts peer URLs as etcd does.
fn parse_peer(peer_urls: Vec<String>) -> Result<Peer, Error> {
    let urls: Result<Vec<Url>, _> = peer_urls.iter().map(|url| url.parse()).collect();
    let mut urls = urls.map_err(|_| MembershipError::InvalidUrls)?;
    if urls.is_empty() || urls.len() > URLS_MAX {
        return Err(MembershipError::InvalidUrls.into());
    }
    urls.sort();
    Ok(Peer {
        peer_urls: urls.iter().map(|url| url.as_str().to_owned()).collect(),
        ..Peer::default()
    })
}

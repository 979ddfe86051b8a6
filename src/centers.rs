//! Background tasks for multi-center clusters.
//!
//! Every member publishes its location. The leader also applies leader preference, adds the
//! configured learners and maintains the remote ack set.

pub mod assessment;
pub(crate) mod durability;
pub(crate) mod history;
mod learners;
#[cfg(feature = "kubernetes")]
pub(crate) mod lost;
mod placement;
pub mod planning;
mod preference;
pub(crate) mod reachability;
pub mod recovery;
mod remote;

use std::{collections::BTreeMap, sync::Arc};

use tripod_raft::{Peer, RaftNode};

use crate::{centers::durability::SitePolicy, config::Config};

/// Runs all tasks until the member stops. They are nearly free if no center is configured.
pub(super) fn run(
    node: &RaftNode,
    member_id: u64,
    config: &Config,
    initial_learners: BTreeMap<u64, (String, Peer)>,
    site_policy: Arc<SitePolicy>,
) -> impl Future<Output = ()> + Send + 'static {
    let (center, site) = (config.center.clone(), config.site.clone());
    let leader_preference: Arc<[String]> = config.leader_preference.clone().into();
    let preference = preference::run(node.clone(), center.clone(), leader_preference);
    let learners = learners::add(node.clone(), initial_learners);
    let placement = placement::publish(node.clone(), member_id, center, site);
    let remote = remote::run(node.clone(), site_policy);
    async move {
        tokio::join!(preference, learners, placement, remote);
    }
}

//! Background tasks for multi-center clusters.
//!
//! Every member publishes its location. The leader also applies leader preference, adds the
//! configured learners, maintains the remote ack set and decides when to go on without it.

pub(crate) mod alone;
pub(crate) mod durability;
pub(crate) mod history;
pub(crate) mod layout;
mod learners;
#[cfg(feature = "kubernetes")]
pub(crate) mod lost;
mod placement;
mod preference;
pub(crate) mod reachability;
mod remote;
pub(crate) mod tiebreaker;

use std::{collections::BTreeMap, sync::Arc};

use tripod_raft::{Peer, RaftNode};

use crate::{centers::member::layout::SharedLayout, config::Config};

/// Runs all tasks until the member stops. They are nearly free if no center is configured.
pub(crate) fn run(
    node: &RaftNode,
    member_id: u64,
    config: &Config,
    initial_learners: BTreeMap<u64, (String, Peer)>,
    layout: SharedLayout,
    tiebreaker: Option<Arc<tiebreaker::Tiebreaker>>,
) -> impl Future<Output = ()> + Send + 'static {
    let (center, site) = (config.center.clone(), config.site.clone());
    let preference = preference::run(node.clone(), center.clone(), layout.clone());
    let learners = learners::add(node.clone(), initial_learners);
    let placement = placement::publish(node.clone(), member_id, center, site);
    let remote = remote::run(node.clone(), layout, config.policy(), tiebreaker);
    async move {
        tokio::join!(preference, learners, placement, remote);
    }
}

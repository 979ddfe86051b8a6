//! How a member begins and ends, and what its consensus thread is given to do.

use std::collections::BTreeMap;

use futures_util::future::LocalBoxFuture;

use crate::{
    state_machine::StateStore,
    types::{NodeId, Peer, TypeConfig},
};

/// openraft's handle with our types.
pub(crate) type Raft = openraft::Raft<TypeConfig, StateStore>;

/// A task for the consensus thread.
pub(crate) type Job = Box<dyn FnOnce() -> LocalBoxFuture<'static, ()> + Send>;

/// How a member ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StopMode {
    Graceful,
    Kill,
}

/// How a member comes into being.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Bootstrap {
    /// A new cluster of these voters. Every one of them starts with the same map. A member whose
    /// log already exists goes on from it.
    New {
        /// All voters of the new cluster.
        members: BTreeMap<NodeId, Peer>,
    },
    /// Waits to be added to a running cluster. A member whose log already exists goes on from it.
    Join,
    /// The log exists; it is an error if it does not.
    Existing,
    /// The log exists, and this member goes on alone: everybody else is removed. For a cluster
    /// that lost its quorum for good; never start two survivors so.
    ForceNewCluster,
}
